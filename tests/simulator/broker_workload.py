"""Applications that coordinate through shared topics, leases and locks.

- Each topic is a key `topic/owner` under `TOPICS_PREFIX`. One transaction moves it to a new owner and allocates an ID
  for the move. Another transaction increments a count: it compares the value that the broker last read, and puts the
  next.
- A broker has one lease at a time, attached to some keys and to its waiter in a lock's queue. It either keeps the lease
  alive or lets it expire.
- A broker that holds a lock writes the protected key in a transaction that compares the fencing token. Sometimes it
  first pauses for longer than its lease's TTL, and then attempts the write anyway.
- Some brokers give up while waiting for a lock. They delete their queue key and ignore the response.

Every value is written by only one request, as in `workload.py`. The corresponding checks are `checks/transactions.py`,
`checks/leases.py` and `checks/locks.py`.
"""

from collections import Counter

from tests.simulator.history import OK
from tests.simulator.schedule import MS

BROKER_PREFIX = "/shared/"
"""The prefix of all keys that the brokers write."""
TOPICS_PREFIX = f"{BROKER_PREFIX}topics/"
SHARED_COUNT_KEY = f"{BROKER_PREFIX}count"
LEASED_KEYS_PREFIX = f"{BROKER_PREFIX}held/"
LOCKS_PREFIX = f"{BROKER_PREFIX}locks/"
FENCED_PREFIX = f"{BROKER_PREFIX}fenced/"
"""The prefix of the keys that the locks protect. Each value starts with its writer's fencing token."""
TOPIC_MOVES_COUNTER = "moves"
"""The counter that allocates an ID for each topic move."""
TOPIC_AND_LOCK_NAMES = ("a", "b")
"""Each name is used for one topic and one lock."""
KEYS_PER_LEASE = 3
"""The number of keys that a broker attaches to its lease, apart from lock queue keys."""
MEAN_THINK_TIME_US = 100 * MS
TTL_RANGE_MS = (300, 2_500)


class Broker:
    def __init__(self, client):
        self.client = client
        self.owner_key_by_topic = {}
        """By topic: the last known owner key."""
        self.cached_shared_count = b""
        """The last known value of `SHARED_COUNT_KEY`. Empty if the key did not exist."""
        self.lease = 0
        self.ttl_ms = 0
        self.held_lock = None
        """(name, queue key, token) of the last lock that the broker acquired. The broker may have lost it since."""


class BrokerWorkload:
    def __init__(self, scheduler, rng, clients):
        self.counts = Counter()
        self._schedule = scheduler
        self._rng = rng
        self._brokers = {client.number: Broker(client) for client in clients}
        self._write_count = 0
        self._running = True
        self._result_handlers = {
            "txn": self._on_txn_result,
            "lease_grant": self._on_lease_granted,
            "lease_keep_alive": self._on_keep_alive_result,
            "lease_confirm": self._on_lease_confirmed,
            "lock": self._on_lock_result,
        }

    def __contains__(self, client):
        return client in self._brokers

    def start(self):
        for broker in self._brokers.values():
            self._schedule_next_request(broker)

    def stop(self):
        self._running = False

    def on_complete(self, operation):
        broker = self._brokers[operation.client]
        if operation.error.startswith("LeaseNotFound"):
            broker.lease = 0
        pause_ms = 0
        if operation.outcome == OK and operation.kind in self._result_handlers:
            self._result_handlers[operation.kind](broker, operation)
            if operation.kind == "lock" and self._rng.random() < 0.2:
                pause_ms = broker.ttl_ms
        self._schedule_next_request(broker, pause_ms)

    def _schedule_next_request(self, broker, pause_ms=0):
        delay_us = pause_ms * MS + round(self._rng.expovariate(1 / MEAN_THINK_TIME_US))
        self._schedule.after(delay_us, self._send_next_request, broker)

    def _send_next_request(self, broker):
        if not self._running or broker.client.is_busy:
            return
        if broker.held_lock is not None and self._rng.random() < 0.5:
            self._write_fenced_or_release_lock(broker, *broker.held_lock)
        elif not broker.lease:
            broker.ttl_ms = self._rng.randrange(*TTL_RANGE_MS)
            self._send(broker, "lease_grant", broker.ttl_ms)
        else:
            request_senders = (
                self._move_topic,
                self._increment_shared_count,
                self._put_leased_key,
                self._keep_alive,
                self._request_lock,
                self._revoke_lease,
                self._confirm_lease,
            )
            self._rng.choices(request_senders, (25, 15, 20, 25, 12, 3, 10))[0](broker)

    def _send(self, broker, op, *arguments):
        broker.client.invoke(op, arguments, None, self._rng.choice((300, 1_000, 5_000)))

    def _unique_value(self, broker, prefix=b""):
        self._write_count += 1
        return b"%s%d.%d" % (prefix, broker.client.number, self._write_count)

    # ---------------------------------------------------------------- transactions

    def _move_topic(self, broker):
        """Move a topic to a random owner, or create it. If the known owner is outdated, read the current owner."""
        topic_prefix = f"{TOPICS_PREFIX}{self._rng.choice(TOPIC_AND_LOCK_NAMES)}/"
        new_owner_key = f"{topic_prefix}{self._rng.choice(list(self._brokers))}"
        current_owner_key = broker.owner_key_by_topic.get(topic_prefix)
        if current_owner_key == new_owner_key:
            self._increment_shared_count(broker)
            return
        condition = ("empty", topic_prefix, True) if current_owner_key is None else ("exists", current_owner_key, True)
        delete_steps = () if current_owner_key is None else (("delete", current_owner_key),)
        then_steps = (
            ("put", new_owner_key, self._unique_value(broker)),
            *delete_steps,
            ("allocate_id", TOPIC_MOVES_COUNTER, 1),
            ("range", topic_prefix),
        )
        self._send(broker, "txn", (condition,), then_steps, (("range", topic_prefix),))

    def _increment_shared_count(self, broker):
        previous_value = broker.cached_shared_count
        condition = (
            ("value", SHARED_COUNT_KEY, previous_value) if previous_value else ("exists", SHARED_COUNT_KEY, False)
        )
        new_count = int(previous_value.partition(b" ")[0] or 0) + 1
        put_step = ("put", SHARED_COUNT_KEY, self._unique_value(broker, b"%d " % new_count))
        self._send(broker, "txn", (condition,), (put_step, ("get", SHARED_COUNT_KEY)), (("get", SHARED_COUNT_KEY),))

    def _on_txn_result(self, broker, operation):
        succeeded, step_results = operation.result
        steps = operation.args[1 if succeeded else 2]
        self.counts["transactions_succeeded" if succeeded else "transactions_failed"] += 1
        last_step, result = steps[-1], step_results[-1]
        if last_step[0] == "range":
            broker.owner_key_by_topic = (
                {**broker.owner_key_by_topic, last_step[1]: result[0][0][0]} if result[0] else broker.owner_key_by_topic
            )
        elif last_step[1] == SHARED_COUNT_KEY:
            broker.cached_shared_count = b"" if result[0] is None else result[0][1]
        else:
            self.counts["fenced_writes" if succeeded else "fenced_off"] += 1

    # ---------------------------------------------------------------- leases

    def _on_lease_granted(self, broker, operation):
        broker.lease = operation.result[0]

    def _put_leased_key(self, broker):
        key = f"{LEASED_KEYS_PREFIX}{broker.client.number}/{self._rng.randrange(KEYS_PER_LEASE)}"
        self._send(broker, "put", key, self._unique_value(broker), False, broker.lease)

    def _keep_alive(self, broker):
        self._send(broker, "lease_keep_alive", (broker.lease,))

    def _on_keep_alive_result(self, broker, operation):
        if not operation.result[0][0]:
            broker.lease = 0

    def _confirm_lease(self, broker):
        self._send(broker, "lease_confirm", broker.lease)

    def _on_lease_confirmed(self, broker, operation):
        """Sometimes let the lease expire, which tests the confirmed time."""
        self.counts["leases_confirmed"] += operation.result[0] > 0
        if self._rng.random() < 0.3:
            broker.lease = 0

    def _revoke_lease(self, broker):
        lease, broker.lease = broker.lease, 0
        self._send(broker, "lease_revoke", lease)

    # ---------------------------------------------------------------- locks

    def _request_lock(self, broker):
        name = LOCKS_PREFIX + self._rng.choice(TOPIC_AND_LOCK_NAMES)
        wait_ms = self._rng.choice((0, 500, 2_000))
        value = self._unique_value(broker)
        broker.client.invoke("lock", (name, broker.lease, wait_ms, value), None, 1_000)
        if self._rng.random() < 0.3:
            abandon_after_us = self._rng.randrange(5, 600) * MS
            self._schedule.after(abandon_after_us, self._abandon_lock_request, broker, value)

    def _abandon_lock_request(self, broker, value):
        """Leave the lock's queue. The lease is not revoked, so a wrongly recreated queue key stays visible."""
        client = broker.client
        if not client.is_busy or client.operations[-1].args[-1] != value:
            return
        name, lease, *_ = client.operations[-1].args
        broker.lease = 0
        client.abandon_operation()
        self.counts["lock_requests_abandoned"] += 1
        self._send(broker, "delete", f"{name}/{lease}")

    def _on_lock_result(self, broker, operation):
        name, lease, *_ = operation.args
        fencing_token, queue_position = operation.result
        self.counts["queued_for_locks"] += queue_position > 0
        if not queue_position:
            self.counts["locks_held"] += 1
            broker.held_lock = (name, f"{name}/{lease}", fencing_token)

    def _write_fenced_or_release_lock(self, broker, name, queue_key, fencing_token):
        """Write the key that the lock protects, or release the lock."""
        if self._rng.random() < 0.3:
            broker.held_lock = None
            self._send(broker, "delete", queue_key)
            return
        key = name.replace(LOCKS_PREFIX, FENCED_PREFIX)
        put_step = ("put", key, self._unique_value(broker, b"%d " % fencing_token))
        self._send(broker, "txn", (("create_revision", queue_key, fencing_token),), (put_step,), (("get", queue_key),))
