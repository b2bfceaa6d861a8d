"""The client workload: writes and reads of every kind on a few keys, so that they conflict.

- Every value is written once, so a value identifies the operation that wrote it. A renewal repeats its key's value.
- The keys `/k/…` are registers, used with put, compare_and_swap (also on absent keys), delete, delete_prefix and reads
  at every consistency level.
- Each key `/ttl/…` has one TTL and one owner, which is its only writer and reader. Sometimes the owner clears the TTL
  and later deletes the key, or deletes it while the TTL is active. Swaps also grant and clear TTLs.
- `ids` is a counter. Listings of all these keys are paginated.
- Half of the leases are renewed at the last moment and read immediately afterwards, so that expiry and renewal race.
- Each client runs one operation at a time, with pauses. Several clients run concurrently, and may share a session.
"""

from danube_raft.wire.client import LINEARIZABLE, STALE
from tests.simulator.history import OK
from tests.simulator.schedule import MS, SECOND

ID_COUNTER_NAME = "ids"
MAX_TTL_MS = 3_000

_OPERATION_WEIGHTS = (
    ("put", 22), ("get", 12), ("get linearizable", 18), ("get stale", 5), ("swap", 15), ("delete", 5),
    ("allocate", 8), ("ttl", 18), ("create", 4), ("delete prefix", 3), ("list", 5), ("past", 4),
)  # fmt: skip


class Workload:
    """Keeps all clients busy until `stop` is called. `operations_per_s` is the total rate of all clients."""

    def __init__(self, scheduler, rng, key_count, operations_per_s, padding_bytes):
        self.keys = tuple(f"/k/{number}" for number in range(key_count))
        self._schedule = scheduler
        self._rng = rng
        self._operations_per_s = operations_per_s
        self._padding_bytes = padding_bytes
        self._clients = {}
        self._sessionless_client = None
        self._last_read_records = {}
        self._ttl_put_args_by_client = {}
        self._cleared_ttl_args_by_client = {}
        """By client: the (key, value, TTL) with which its key was written before the TTL was cleared."""
        self._timer_generations = {}
        self._clients_with_pending_read_back = set()
        """The clients that have just renewed their TTL key, and read it next."""
        self._write_count = 0
        self._running = True

    def add_client(self, client):
        self._clients[client.number] = client
        self._schedule_action(client, self._random_request_delay_us(), self._send_next_request)

    def add_sessionless_client(self, client):
        """Add a client that only puts keys, without a session."""
        self._sessionless_client = client
        self._schedule.after(self._random_request_delay_us(), self._send_sessionless_put)

    def stop(self):
        self._running = False

    def unique_value(self, client):
        self._write_count += 1
        padding = b"." * (self._rng.randrange(self._padding_bytes) if self._padding_bytes else 0)
        return b"%d.%d" % (client.number, self._write_count) + padding

    def on_complete(self, operation):
        if self._sessionless_client is not None and operation.client == self._sessionless_client.number:
            self._schedule.after(self._random_request_delay_us(), self._send_sessionless_put)
        if operation.client not in self._clients:
            return
        client = self._clients[operation.client]
        self._record_result(client, operation)
        if not self._running:
            return
        if client.number in self._clients_with_pending_read_back:
            self._clients_with_pending_read_back.remove(client.number)
            self._schedule_action(client, self._rng.randrange(100, 5 * MS), self._read_back_ttl_key)
        elif operation.kind == "range" and operation.outcome == OK and operation.result[1] is not None:
            self._schedule_action(client, self._random_request_delay_us() // 4, self._list_next_page)
        else:
            self._schedule_action(client, self._random_request_delay_us(), self._send_next_request)

    def _schedule_action(self, client, delay_us, action):
        timer_generation = self._timer_generations[client.number] = self._timer_generations.get(client.number, 0) + 1
        self._schedule.after(delay_us, self._run_action, client, timer_generation, action)

    def _run_action(self, client, timer_generation, action):
        # A client that has become busy schedules its next action when its operation completes.
        if self._running and not client.is_busy and self._timer_generations[client.number] == timer_generation:
            action(client)

    def _random_request_delay_us(self):
        return round(self._rng.expovariate(self._operations_per_s / max(1, len(self._clients))) * SECOND)

    def _record_result(self, client, operation):
        if operation.outcome != OK:
            return
        if operation.kind == "put_with_ttl":
            if self._rng.random() < 0.5:
                renew_at = operation.invoked_at + operation.args[2] * MS - self._rng.randrange(-5 * MS, 20 * MS)
                self._schedule.at(max(renew_at, self._schedule.now), self._renew_ttl, client, operation.args)
        elif operation.kind == "compare_and_swap" and operation.key.startswith("/ttl/"):
            if not operation.result[0]:
                # The key has already expired, so the client switches to a new key.
                self._cleared_ttl_args_by_client.pop(operation.client, None)
        elif operation.kind == "get" and operation.requested_revision is None:
            record = operation.result[0]
            if operation.key.startswith("/k/"):
                self._last_read_records[operation.client, operation.key] = record
            elif record is None:
                # The key is absent, so the client switches to a new key.
                self._ttl_put_args_by_client.pop(operation.client, None)
                self._cleared_ttl_args_by_client.pop(operation.client, None)

    # ---------------------------------------------------------------- the next operation

    def _send_next_request(self, client):
        operation_names = [operation_name for operation_name, _ in _OPERATION_WEIGHTS]
        operation_name = self._rng.choices(operation_names, [weight for _, weight in _OPERATION_WEIGHTS])[0]
        key = self._rng.choice(self.keys)
        timeout_ms = self._rng.choice((300, 1_000, 5_000, 5_000))
        if operation_name == "put":
            client.invoke("put", (key, self.unique_value(client)), None, timeout_ms)
        elif operation_name == "delete":
            client.invoke("delete", (key,), None, timeout_ms)
        elif operation_name == "allocate":
            client.invoke("allocate_id", (ID_COUNTER_NAME, self._rng.randrange(1, 4)), None, timeout_ms)
        elif operation_name == "delete prefix":
            client.invoke("delete_prefix", (self._rng.choice((key, "/k/")),), None, timeout_ms)
        elif operation_name == "create":
            client.invoke("compare_and_swap", (key, None, self.unique_value(client)), None, timeout_ms)
        elif operation_name == "list":
            self._list_first_page(client, timeout_ms)
        elif operation_name == "swap":
            self._send_compare_and_swap(client, key, timeout_ms)
        elif operation_name == "ttl":
            self._send_ttl_key_request(client, timeout_ms)
        elif operation_name == "past":
            self._read_past_revision(client, key, timeout_ms)
        else:
            consistency = None
            if operation_name == "get linearizable":
                consistency = LINEARIZABLE
            elif operation_name == "get stale":
                consistency = STALE
            # Sometimes read from a random node, which may lag behind what this client has seen.
            endpoint_index = self._rng.randrange(client.endpoint_count) if self._rng.random() < 0.4 else None
            client.invoke("get", (key,), consistency, timeout_ms, endpoint=endpoint_index)

    def _send_sessionless_put(self):
        if self._running and self._sessionless_client is not None and not self._sessionless_client.is_busy:
            timeout_ms = self._rng.choice((100, 1_000, 5_000))
            self._sessionless_client.put(
                self._rng.choice(self.keys), self.unique_value(self._sessionless_client), timeout_ms
            )

    def _send_compare_and_swap(self, client, key, timeout_ms):
        """Swap against the last record read, by value or by revision. The history always records the expected value."""
        record = self._last_read_records.get((client.number, key))
        new_value = self.unique_value(client)
        last_read_value = None if record is None else record[1]
        expected_value_or_revision = record[3] if record is not None and self._rng.random() < 0.4 else last_read_value
        client.invoke(
            "compare_and_swap",
            (key, expected_value_or_revision, new_value),
            None,
            timeout_ms,
            (key, last_read_value, new_value),
        )

    def _read_past_revision(self, client, key, timeout_ms):
        """Read a key or a listing at a recent revision that the client has already seen."""
        revision = max(1, client.application.seen_revision - self._rng.randrange(30))
        if self._rng.random() < 0.5:
            client.invoke("get", (key, revision), None, timeout_ms)
        else:
            client.invoke("range", ("/k/", None, None, revision, False, False, False), None, timeout_ms)

    def _list_first_page(self, client, timeout_ms):
        random_choice = self._rng.choice
        prefix = random_choice(("/k/", "/k/", "/ttl/", "/counters/", ""))
        consistency = random_choice((None, LINEARIZABLE, LINEARIZABLE, STALE))
        client.list_prefix(
            prefix, random_choice((None, 1, 2)), consistency, timeout_ms, reverse=random_choice((False, True))
        )

    def _list_next_page(self, client):
        client.list_next_page(5_000)

    def _renew_ttl(self, client, ttl_args):
        if self._running and not client.is_busy and self._ttl_put_args_by_client.get(client.number) == ttl_args:
            self._clients_with_pending_read_back.add(client.number)
            client.invoke("put_with_ttl", ttl_args, None, 1_000)

    def _read_back_ttl_key(self, client):
        if client.number in self._ttl_put_args_by_client:
            client.invoke("get", (self._ttl_put_args_by_client[client.number][0],), LINEARIZABLE, 1_000)
        else:
            self._send_next_request(client)

    def _send_ttl_key_request(self, client, timeout_ms):
        ttl_args = self._ttl_put_args_by_client.get(client.number)
        if client.number in self._cleared_ttl_args_by_client:
            self._send_cleared_ttl_key_request(client, timeout_ms)
            return
        if ttl_args is None:
            value = self.unique_value(client)
            ttl_args = (f"/ttl/{client.number}/{self._write_count}", value, self._rng.randrange(200, MAX_TTL_MS))
            self._ttl_put_args_by_client[client.number] = ttl_args
            if self._rng.random() < 0.25:
                swap_args = (ttl_args[0], None, value, ttl_args[2])
                client.invoke("compare_and_swap", swap_args, None, timeout_ms)
                return
        elif self._rng.random() < 0.5:
            consistency = LINEARIZABLE if self._rng.random() < 0.5 else None
            client.invoke("get", (ttl_args[0],), consistency, timeout_ms)
            return
        elif self._rng.random() < 0.5:
            self._clear_ttl_or_delete(client, ttl_args, timeout_ms)
            return
        client.invoke("put_with_ttl", ttl_args, None, timeout_ms)

    def _clear_ttl_or_delete(self, client, ttl_args, timeout_ms):
        """Clear the key's TTL, or delete the key while its TTL is active."""
        key, value, _ = self._ttl_put_args_by_client.pop(client.number)
        random_fraction = self._rng.random()
        if random_fraction < 0.2:
            client.invoke("delete", (key,), None, timeout_ms)
            return
        self._cleared_ttl_args_by_client[client.number] = ttl_args
        new_value = self.unique_value(client)
        # The short forms do not say that the key becomes permanent, so feature level 10 rejects them.
        if random_fraction < 0.55:
            client.invoke("put", (key, new_value, False, 0), None, timeout_ms)
        elif random_fraction < 0.6:
            client.invoke("put", (key, new_value), None, timeout_ms)
        elif random_fraction < 0.95:
            client.invoke("compare_and_swap", (key, value, new_value, None), None, timeout_ms)
        else:
            client.invoke("compare_and_swap", (key, value, new_value), None, timeout_ms)

    def _send_cleared_ttl_key_request(self, client, timeout_ms):
        """Read the key whose TTL was cleared, grant it a TTL again, or delete it."""
        key, _, ttl_ms = self._cleared_ttl_args_by_client[client.number]
        random_fraction = self._rng.random()
        if random_fraction < 0.6:
            client.invoke("get", (key,), None if random_fraction < 0.3 else LINEARIZABLE, timeout_ms)
            return
        del self._cleared_ttl_args_by_client[client.number]
        if random_fraction < 0.8:
            client.invoke("delete", (key,), None, timeout_ms)
        else:
            ttl_args = self._ttl_put_args_by_client[client.number] = (key, self.unique_value(client), ttl_ms)
            client.invoke("put_with_ttl", ttl_args, None, timeout_ms)
