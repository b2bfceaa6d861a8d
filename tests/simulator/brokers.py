"""Applications that coordinate through shared topics, leases and locks.

- Each topic is a key `TOPICS/topic/owner`. One transaction moves it to a new owner and allocates an ID for the move.
  Another transaction increments a count: it compares the value that the broker last read, and puts the next.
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

SHARED = "/shared/"
"""Everything of the brokers is below this."""
TOPICS = f"{SHARED}topics/"
COUNT = f"{SHARED}count"
HELD = f"{SHARED}held/"
LOCKS = f"{SHARED}locks/"
FENCED = f"{SHARED}fenced/"
"""What the locks protect: `FENCED/lock`. Each value begins with the token of its writer."""
MOVES = "moves"
"""A counter."""
NAMES = ("a", "b")
"""Of the topics, and of the locks."""
KEYS = 3
"""Keys of one lease, besides its places."""
PAUSE_US = 100 * MS
TTL_MS = (300, 2_500)


class Broker:
    def __init__(self, client):
        self.client = client
        self.owners = {}
        """By topic: who had it last."""
        self.count = b""
        """The value of `COUNT`; empty: there was none."""
        self.lease = 0
        self.ttl_ms = 0
        self.held = None
        """The lock that it has got last, its place, and the token. It may have lost it since."""


class Brokers:
    def __init__(self, schedule, source, clients):
        self.counts = Counter()
        self._schedule = schedule
        self._random = source
        self._brokers = {client.number: Broker(client) for client in clients}
        self._written = 0
        self._running = True
        self._answers = {
            "txn": self._after_txn,
            "lease_grant": self._granted,
            "lease_keep_alive": self._kept_alive,
            "lock": self._after_lock,
        }

    def __contains__(self, client):
        return client in self._brokers

    def begin(self):
        for broker in self._brokers.values():
            self._plan(broker)

    def stop(self):
        self._running = False

    def ended(self, operation):
        broker = self._brokers[operation.client]
        if operation.error.startswith("LeaseNotFound"):
            broker.lease = 0
        pause_ms = 0
        if operation.outcome == OK and operation.kind in self._answers:
            self._answers[operation.kind](broker, operation)
            if operation.kind == "lock" and self._random.random() < 0.2:
                pause_ms = broker.ttl_ms
        self._plan(broker, pause_ms)

    def _plan(self, broker, pause_ms=0):
        delay = pause_ms * MS + round(self._random.expovariate(1 / PAUSE_US))
        self._schedule.after(delay, self._next, broker)

    def _next(self, broker):
        if not self._running or broker.client.busy:
            return
        if broker.held is not None and self._random.random() < 0.5:
            self._use_lock(broker, *broker.held)
        elif not broker.lease:
            broker.ttl_ms = self._random.randrange(*TTL_MS)
            self._request(broker, "lease_grant", broker.ttl_ms)
        else:
            steps = (self._move, self._add, self._hold, self._keep_alive, self._lock, self._revoke)
            self._random.choices(steps, (25, 15, 20, 25, 12, 3))[0](broker)

    def _request(self, broker, op, *arguments):
        broker.client.begin(op, arguments, None, self._random.choice((300, 1_000, 5_000)))

    def _value(self, broker, begin=b""):
        self._written += 1
        return b"%s%d.%d" % (begin, broker.client.number, self._written)

    # ---------------------------------------------------------------- transactions

    def _move(self, broker):
        """Take a topic from its owner, or make it. If somebody else was faster, see who has it."""
        topic = f"{TOPICS}{self._random.choice(NAMES)}/"
        new = f"{topic}{self._random.choice(list(self._brokers))}"
        owner = broker.owners.get(topic)
        if owner == new:
            self._add(broker)
            return
        compare = ("empty", topic, True) if owner is None else ("exists", owner, True)
        taken = () if owner is None else (("delete", owner),)
        then = (("put", new, self._value(broker)), *taken, ("allocate_id", MOVES, 1), ("range", topic))
        self._request(broker, "txn", (compare,), then, (("range", topic),))

    def _add(self, broker):
        before = broker.count
        condition = ("value", COUNT, before) if before else ("exists", COUNT, False)
        number = int(before.partition(b" ")[0] or 0) + 1
        put = ("put", COUNT, self._value(broker, b"%d " % number))
        self._request(broker, "txn", (condition,), (put, ("get", COUNT)), (("get", COUNT),))

    def _after_txn(self, broker, operation):
        held, results = operation.result
        steps = operation.args[1 if held else 2]
        self.counts["transactions_held" if held else "transactions_refused"] += 1
        last, result = steps[-1], results[-1]
        if last[0] == "range":
            broker.owners = {**broker.owners, last[1]: result[0][0][0]} if result[0] else broker.owners
        elif last[1] == COUNT:
            broker.count = b"" if result[0] is None else result[0][1]
        else:
            self.counts["fenced_writes" if held else "fenced_off"] += 1

    # ---------------------------------------------------------------- leases

    def _granted(self, broker, operation):
        broker.lease = operation.result[0]

    def _hold(self, broker):
        key = f"{HELD}{broker.client.number}/{self._random.randrange(KEYS)}"
        self._request(broker, "put", key, self._value(broker), False, broker.lease)

    def _keep_alive(self, broker):
        self._request(broker, "lease_keep_alive", (broker.lease,))

    def _kept_alive(self, broker, operation):
        if not operation.result[0][0]:
            broker.lease = 0

    def _revoke(self, broker):
        lease, broker.lease = broker.lease, 0
        self._request(broker, "lease_revoke", lease)

    # ---------------------------------------------------------------- locks

    def _lock(self, broker):
        name = LOCKS + self._random.choice(NAMES)
        wait_ms = self._random.choice((0, 500, 2_000))
        value = self._value(broker)
        broker.client.begin("lock", (name, broker.lease, wait_ms, value), None, 1_000)
        if self._random.random() < 0.3:
            patience = self._random.randrange(5, 600) * MS
            self._schedule.after(patience, self._lose_patience, broker, value)

    def _lose_patience(self, broker, value):
        """Leave the queue. The lease is left to itself, so a place that comes back stays for long enough to be seen."""
        client = broker.client
        if not client.busy or client.operations[-1].args[-1] != value:
            return
        name, lease, *_ = client.operations[-1].args
        broker.lease = 0
        client.give_up()
        self.counts["locks_given_up"] += 1
        self._request(broker, "delete", f"{name}/{lease}")

    def _after_lock(self, broker, operation):
        name, lease, *_ = operation.args
        token, ahead = operation.result
        self.counts["queued_for_locks"] += ahead > 0
        if not ahead:
            self.counts["locks_held"] += 1
            broker.held = (name, f"{name}/{lease}", token)

    def _use_lock(self, broker, name, place, token):
        """Write what it protects, or let it go."""
        if self._random.random() < 0.3:
            broker.held = None
            self._request(broker, "delete", place)
            return
        key = name.replace(LOCKS, FENCED)
        put = ("put", key, self._value(broker, b"%d " % token))
        self._request(broker, "txn", (("create_revision", place, token),), (put,), (("get", place),))
