"""Applications that use the features of etcd's data model during a rolling upgrade:

- Keys that are not valid UTF-8, and keys under `/users/`.
- Relational and range conditions, nested transactions, range deletes, and ranges with a sort order.
- Leases with client-chosen IDs, and puts that keep the key's lease or value.

`checks/transactions.py` defines what each transaction must do.
"""

from collections import Counter

from tests.simulator.history import OK
from tests.simulator.schedule import MS

LEVEL_2_PREFIX = "/new/"
"""The prefix of all keys that this workload writes, except `FORMERLY_RESERVED_KEY`."""
TXN_PUT_KEYS = (f"{LEVEL_2_PREFIX}k/a", f"{LEVEL_2_PREFIX}k/\u00e9", b"/new/k/\x80", b"/new/k/\xff")
"""Each transaction that changes anything puts one of these keys."""
NESTED_TXN_PREFIX = f"{LEVEL_2_PREFIX}inner/"
"""The prefix of the keys that nested transactions write."""
RANGE_DELETE_PREFIX = f"{LEVEL_2_PREFIX}swept/"
"""The prefix of the keys that range deletes remove."""
FORMERLY_RESERVED_KEY = "/users/taken"
"""A key that is reserved at feature level 1."""
MEAN_REQUEST_INTERVAL_US = 100 * MS
TTL_RANGE_MS = (300, 2_500)
MIN_CLIENT_CHOSEN_LEASE_IDS = (1 << 60, 1 << 63)


class FeatureLevelWorkload:
    """Drives these clients. It does nothing if `clients` is empty."""

    def __init__(self, scheduler, rng, clients):
        self.counts = Counter()
        self.successful_clients = set()
        """The clients that have had a successful request since the simulation last cleared this set."""
        self._schedule = scheduler
        self._rng = rng
        self._clients = {client.number: client for client in clients}
        self._leases = dict.fromkeys(self._clients, 0)
        self._write_count = 0
        self._running = True

    def __contains__(self, client):
        return client in self._clients

    def start(self):
        for client in self._clients.values():
            self._schedule_next_request(client)

    def stop(self):
        self._running = False

    def have_all_clients_succeeded(self):
        """Whether every client is in `successful_clients`."""
        return self.successful_clients == self._clients.keys()

    def on_complete(self, operation):
        client_number = operation.client
        if operation.outcome == OK:
            self.counts["level_2_requests"] += 1
            self.successful_clients.add(client_number)
            if operation.kind == "lease_grant":
                self._leases[client_number] = operation.result[0]
        elif operation.error.startswith("LeaseNotFound"):
            self._leases[client_number] = 0
        self._schedule_next_request(self._clients[client_number])

    def _schedule_next_request(self, client):
        self._schedule.after(
            round(self._rng.expovariate(1 / MEAN_REQUEST_INTERVAL_US)), self._send_next_request, client
        )

    def _send_next_request(self, client):
        if self._running and not client.is_busy:
            request_builders = (
                self._conditional_txn,
                self._range_delete_txn,
                self._put_key_in_delete_range,
                self._use_formerly_reserved_key,
                self._grant_lease_with_id,
            )
            op, *arguments = self._rng.choices(request_builders, (40, 15, 15, 15, 15))[0](client)
            client.invoke(op, tuple(arguments), None, self._rng.choice((300, 1_000, 5_000)))

    def _unique_value(self, client):
        self._write_count += 1
        return b"%d.%d" % (client.number, self._write_count)

    # ---------------------------------------------------------------- requests

    def _conditional_txn(self, client):
        """Build a transaction that puts a key if a condition on a key or range holds.

        In the same revision, a nested transaction puts a key under `NESTED_TXN_PREFIX`, and may keep its value or
        lease.
        """
        random_choice = self._rng.choice
        start_key, end_key = sorted(self._rng.sample(TXN_PUT_KEYS, 2), key=_key_bytes)
        compare_operator, version = random_choice(("<", ">", "!=", "=")), self._rng.randrange(20)
        condition = random_choice(
            (
                ("version", compare_operator, random_choice(TXN_PUT_KEYS), None, version),
                ("version", compare_operator, start_key, random_choice((end_key, "")), version),
                ("value", random_choice(("!=", "<")), start_key, end_key, self._unique_value(client)),
            )
        )
        range_read_op = (
            "range",
            LEVEL_2_PREFIX,
            random_choice((None, 2)),
            random_choice((False, True)),
            start_key,
            random_choice((None, end_key)),
            None,
        )
        range_read_op = (
            *range_read_op,
            random_choice(("key", "version", "mod_revision")),
            random_choice((False, True)),
            0,
            None,
            0,
            None,
            True,
        )
        key, lease = f"{NESTED_TXN_PREFIX}{client.number}", self._leases[client.number]
        put_keeping_value_or_lease = (
            "put",
            key,
            self._unique_value(client),
            False,
            0,
            *random_choice(((True, False), (False, True), (True, True))),
        )
        nested_txn = (
            "txn",
            (("exists", key, True), ("version", "<", key, None, 4)),
            (put_keeping_value_or_lease,),
            (("put", key, self._unique_value(client), False, lease),),
        )
        return (
            "txn",
            (condition,),
            (("put", random_choice(TXN_PUT_KEYS), self._unique_value(client)), nested_txn, range_read_op),
            (range_read_op,),
        )

    def _put_key_in_delete_range(self, client):
        return "put", _choose_key(self._rng, RANGE_DELETE_PREFIX), self._unique_value(client)

    def _range_delete_txn(self, client):
        """Build a transaction that deletes some or all keys under `RANGE_DELETE_PREFIX`."""
        start_key = self._rng.choice((RANGE_DELETE_PREFIX, _choose_key(self._rng, RANGE_DELETE_PREFIX)))
        end_key = self._rng.choice((f"{LEVEL_2_PREFIX}t", _choose_key(self._rng, RANGE_DELETE_PREFIX)))
        put_op = ("put", self._rng.choice(TXN_PUT_KEYS), self._unique_value(client))
        return (
            "txn",
            (),
            (put_op, ("delete_range", start_key, end_key, self._rng.random() < 0.5), ("range", RANGE_DELETE_PREFIX)),
            (),
        )

    def _use_formerly_reserved_key(self, client):
        return self._rng.choice(
            (("get", FORMERLY_RESERVED_KEY), ("put", FORMERLY_RESERVED_KEY, self._unique_value(client)))
        )

    def _grant_lease_with_id(self, client):
        self._write_count += 1
        return (
            "lease_grant",
            self._rng.randrange(*TTL_RANGE_MS),
            MIN_CLIENT_CHOSEN_LEASE_IDS[self._write_count % 2] + self._write_count,
        )


def _choose_key(rng, prefix):
    """Choose one of a few keys with this prefix. Some are not valid UTF-8."""
    return rng.choice((f"{prefix}a", f"{prefix}\u0394", prefix.encode() + b"\x80", prefix.encode() + b"\xce\xff"))


def _key_bytes(key):
    return key.encode() if isinstance(key, str) else key
