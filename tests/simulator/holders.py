"""Clients that authenticate with a user's access keys. Each repeatedly writes its own key, while an admin revokes
access keys and permissions.

The admin makes one change at a time, and retries each until it succeeds. A revocation is scheduled as a fault and
overlaps other faults, so writes are forwarded, retried and applied concurrently with it. The admin soon restores what
it revoked. `checks/rights.py` defines which writes may be applied.

All other clients in such a simulation use the admin's access key.
"""

from collections import Counter, deque

from danube_raft.wire.credentials import ClusterKey, NodeKeys
from tests.simulator.history import OK
from tests.simulator.schedule import MS, SECOND
from tests.simulator.settings import HOLDERS, HOLDING
from tests.simulator.snapshot_faults import NOTHING

KEYS = NodeKeys((ClusterKey(bytes(32), b"a" * 32),), b"n" * 32)
(ADMIN,) = KEYS.admin_keys
USER = "held"
HELD = "/held/"
"""Each holder writes the key of its name below this."""
PAUSE_US = 60 * MS
AGAIN_US = 100 * MS
BACK_US = 2 * SECOND
"""After this time at most, the admin gives back what it took."""
REFUSED = "refused_for_rights"


def key_of(envelope):
    """The public key of this connection."""
    return _KEYS.get(envelope[0], ADMIN)


def _key(number):
    return f"holder-{number}-".ljust(40, "x")


_KEYS = {b"client-%d" % number: _key(number) for number in range(HOLDING + 1, HOLDING + HOLDERS + 1)}


class Holders:
    """The admin, which is the first of `clients`, and the holders. Without clients nothing happens."""

    def __init__(self, schedule, source, clients):
        self.numbers = {client.number: client for client in clients}
        self.counts = Counter()
        self._schedule = schedule
        self._random = source
        self._admin = clients[0] if clients else None
        self._holders = clients[1:]
        self._requests = deque()
        """What the admin does next."""
        self._written = 0
        self._running = True

    def begin(self):
        """The admin adds the user and the keys; the holders write as soon as they may."""
        if self._admin is None:
            return
        self._request(("user_set", USER, (), (HELD,)), *map(_giving, self._holders))
        for holder in self._holders:
            self._schedule.after(self._random.randrange(SECOND), self._write, holder)

    def stop(self):
        """No writes and no changes from now on."""
        self._running = False
        self._requests.clear()

    def change(self, source):
        """Take the key of a holder, or the rights of all, and give them back later. Returns what it was."""
        if self._requests or not self._holders:
            return NOTHING
        holder = source.choice(self._holders)
        taking = ("user_key_remove", USER, str(holder.number))
        giving = _giving(holder)
        if source.random() < 0.3:
            taking, giving = ("user_set", USER, (HELD,), ()), ("user_set", USER, (), (HELD,))
        self._request(taking)
        self._schedule.after(source.randrange(BACK_US), self._request, giving)
        return " ".join(map(str, taking))

    # ---------------------------------------------------------------- one thing after the other

    def _request(self, *requests):
        if self._running:
            self._requests.extend(requests)
            self._go_on()

    def _go_on(self):
        if self._requests and self._admin is not None and not self._admin.busy:
            op, *arguments = self._requests[0]
            self._admin.begin(op, tuple(arguments), None, 5_000)

    def _write(self, holder):
        if self._running and not holder.busy:
            self._written += 1
            key, value = f"{HELD}{holder.number}", b"%d.%d" % (holder.number, self._written)
            holder.begin("put", (key, value), None, 3_000)

    def ended(self, operation):
        client = self.numbers[operation.client]
        if client is self._admin:
            # Twice does no harm: whoever has a key keeps it, and that is an error which ends the request as well.
            if self._requests and (operation.outcome == OK or operation.error.startswith("InvalidArgument")):
                self._requests.popleft()
            self._schedule.after(AGAIN_US, self._go_on)
            return
        self.counts["holders_wrote"] += operation.outcome == OK
        self.counts[REFUSED] += operation.error.startswith(("PermissionDenied", "Unauthenticated"))
        self._schedule.after(round(self._random.expovariate(1 / PAUSE_US)), self._write, client)


def _giving(holder):
    return "user_key_add", USER, str(holder.number), _key(holder.number)
