"""Applications that use the features of level 2 from the start, even while a rolling upgrade is incomplete.

Until the feature level rises, each such request fails with the error that reports this. Afterwards, it works on every
node. The applications use:

- Keys that are not valid UTF-8, and keys under `/users/`, which is no longer reserved.
- Relational and range conditions, nested transactions, range deletes, and ranges with a sort order.
- Leases with client-chosen IDs, and puts that keep the key's lease or value.

`checks/transactions.py` defines what each transaction must do, and `checks/levels.py` what the log may contain before
the level rises.
"""

from collections import Counter

from tests.simulator.history import OK
from tests.simulator.schedule import MS

NEW = "/new/"
"""Everything that they write is below this, but for `TAKEN`."""
PUT = (f"{NEW}k/a", f"{NEW}k/\u00e9", b"/new/k/\x80", b"/new/k/\xff")
"""Each transaction that changes anything puts one of these."""
INNER = f"{NEW}inner/"
"""What transactions in transactions write."""
SWEPT = f"{NEW}swept/"
"""What is deleted by ranges."""
TAKEN = "/users/taken"
"""A key that was reserved."""
PAUSE_US = 100 * MS
TTL_MS = (300, 2_500)
FIRST_LEASES = (1 << 60, 1 << 63)
"""Lease IDs from these on need feature levels 2 and 3."""
REFUSED = "refused_for_level"


class Pioneers:
    """All of them. Without clients nothing happens."""

    def __init__(self, schedule, source, clients):
        self.counts = Counter()
        self.served = set()
        """Whose new requests have worked since somebody has emptied this."""
        self._schedule = schedule
        self._random = source
        self._clients = {client.number: client for client in clients}
        self._leases = dict.fromkeys(self._clients, 0)
        self._written = 0
        self._running = True

    def __contains__(self, client):
        return client in self._clients

    def begin(self):
        for client in self._clients.values():
            self._plan(client)

    def stop(self):
        self._running = False

    def are_served(self):
        """Whether all of them are in `served`."""
        return self.served == self._clients.keys()

    def ended(self, operation):
        number = operation.client
        if operation.outcome == OK:
            self.counts["new_requests"] += 1
            self.served.add(number)
            if operation.kind == "lease_grant":
                self._leases[number] = operation.result[0]
        elif operation.error.startswith("LeaseNotFound"):
            self._leases[number] = 0
        self.counts[REFUSED] += operation.error.startswith("ProtocolVersion")
        self._plan(self._clients[number])

    def _plan(self, client):
        self._schedule.after(round(self._random.expovariate(1 / PAUSE_US)), self._next, client)

    def _next(self, client):
        if self._running and not client.busy:
            steps = (self._compare, self._sweep, self._fill, self._take, self._lease)
            op, *arguments = self._random.choices(steps, (40, 15, 15, 15, 15))[0](client)
            client.begin(op, tuple(arguments), None, self._random.choice((300, 1_000, 5_000)))

    def _value(self, client):
        self._written += 1
        return b"%d.%d" % (client.number, self._written)

    # ---------------------------------------------------------------- requests

    def _compare(self, client):
        """Put a key if it, or a range, is as expected.

        In the same revision, another transaction changes or keeps what is below `INNER`.
        """
        choice = self._random.choice
        start, end = sorted(self._random.sample(PUT, 2), key=_bytes_of)
        relation, number = choice(("<", ">", "!=", "=")), self._random.randrange(20)
        condition = choice(
            (
                ("version", relation, choice(PUT), None, number),
                ("version", relation, start, choice((end, "")), number),
                ("value", choice(("!=", "<")), start, end, self._value(client)),
            )
        )
        look = ("range", NEW, choice((None, 2)), choice((False, True)), start, choice((None, end)), None)
        look = (
            *look,
            choice(("key", "version", "mod_revision")),
            choice((False, True)),
            0,
            None,
            0,
            None,
            True,
        )
        key, lease = f"{INNER}{client.number}", self._leases[client.number]
        kept = (
            "put",
            key,
            self._value(client),
            False,
            0,
            *choice(((True, False), (False, True), (True, True))),
        )
        inner = (
            "txn",
            (("exists", key, True), ("version", "<", key, None, 4)),
            (kept,),
            (("put", key, self._value(client), False, lease),),
        )
        return "txn", (condition,), (("put", choice(PUT), self._value(client)), inner, look), (look,)

    def _fill(self, client):
        return "put", choice_of(self._random, SWEPT), self._value(client)

    def _sweep(self, client):
        """Delete some or all keys below `SWEPT`."""
        start = self._random.choice((SWEPT, choice_of(self._random, SWEPT)))
        end = self._random.choice((f"{NEW}t", choice_of(self._random, SWEPT)))
        put = ("put", self._random.choice(PUT), self._value(client))
        return (
            "txn",
            (),
            (put, ("delete_range", start, end, self._random.random() < 0.5), ("range", SWEPT)),
            (),
        )

    def _take(self, client):
        return self._random.choice((("get", TAKEN), ("put", TAKEN, self._value(client))))

    def _lease(self, client):
        self._written += 1
        return "lease_grant", self._random.randrange(*TTL_MS), FIRST_LEASES[self._written % 2] + self._written


def choice_of(source, prefix):
    """One of a few keys with this prefix. Some are no UTF-8."""
    return source.choice((f"{prefix}a", f"{prefix}\u0394", prefix.encode() + b"\x80", prefix.encode() + b"\xce\xff"))


def _bytes_of(key):
    return key.encode() if isinstance(key, str) else key
