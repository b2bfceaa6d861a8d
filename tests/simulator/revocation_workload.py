"""Clients that authenticate with a user's access keys. Each repeatedly writes its own key, while an admin revokes
access keys and permissions.

The admin makes one change at a time, and retries each until it succeeds. A revocation is scheduled as a fault and
overlaps other faults, so writes are forwarded, retried and applied concurrently with it. The admin soon restores what
it revoked. `checks/revocation.py` defines which writes may be applied.

All other clients in such a simulation use the admin's access key.
"""

from collections import Counter, deque

from danube_raft.wire.credentials import ClusterKey, NodeKeys
from tests.simulator.history import OK
from tests.simulator.schedule import MS, SECOND
from tests.simulator.settings import ACCESS_KEY_OWNER_COUNT, REVOKING_ADMIN_CLIENT_NUMBER
from tests.simulator.snapshot_faults import NO_TARGET

NODE_KEYS = NodeKeys((ClusterKey(bytes(32), b"a" * 32),), b"n" * 32)
(ADMIN_PUBLIC_KEY,) = NODE_KEYS.admin_keys
REVOKED_USER = "held"
REVOKED_USER_KEY_PREFIX = "/held/"
"""Each key owner writes one key under this prefix, named after its client number."""
MEAN_WRITE_INTERVAL_US = 60 * MS
ADMIN_RETRY_DELAY_US = 100 * MS
MAX_ACCESS_RESTORE_DELAY_US = 2 * SECOND
"""The maximum delay until the admin restores what it revoked."""
WRITES_DENIED_COUNTER_NAME = "writes_denied"


def public_key_for(envelope):
    """The public key of this connection."""
    return _PUBLIC_KEYS.get(envelope[0], ADMIN_PUBLIC_KEY)


def _owner_public_key(client_number):
    return f"holder-{client_number}-".ljust(40, "x")


_PUBLIC_KEYS = {
    b"client-%d" % number: _owner_public_key(number)
    for number in range(REVOKING_ADMIN_CLIENT_NUMBER + 1, REVOKING_ADMIN_CLIENT_NUMBER + ACCESS_KEY_OWNER_COUNT + 1)
}


class RevocationWorkload:
    """Drives the admin, which is the first of `clients`, and the key owners. It does nothing without clients."""

    def __init__(self, scheduler, rng, clients):
        self.clients_by_number = {client.number: client for client in clients}
        self.counts = Counter()
        self._schedule = scheduler
        self._rng = rng
        self._admin = clients[0] if clients else None
        self._access_key_owners = clients[1:]
        self._admin_requests = deque()
        """The admin's pending requests, in order."""
        self._write_count = 0
        self._running = True

    def start(self):
        """Create the user and its access keys, and start the key owners' writes."""
        if self._admin is None:
            return
        self._queue_admin_requests(
            ("user_set", REVOKED_USER, (), (REVOKED_USER_KEY_PREFIX,)),
            *map(_build_add_access_key_request, self._access_key_owners),
        )
        for key_owner in self._access_key_owners:
            self._schedule.after(self._rng.randrange(SECOND), self._write, key_owner)

    def stop(self):
        """Stop all writes and admin requests."""
        self._running = False
        self._admin_requests.clear()

    def revoke(self, rng):
        """Revoke one access key or the user's write permission, and restore it later. Returns a description."""
        if self._admin_requests or not self._access_key_owners:
            return NO_TARGET
        key_owner = rng.choice(self._access_key_owners)
        revoke_request = ("user_key_remove", REVOKED_USER, str(key_owner.number))
        restore_request = _build_add_access_key_request(key_owner)
        if rng.random() < 0.3:
            revoke_request, restore_request = (
                ("user_set", REVOKED_USER, (REVOKED_USER_KEY_PREFIX,), ()),
                ("user_set", REVOKED_USER, (), (REVOKED_USER_KEY_PREFIX,)),
            )
        self._queue_admin_requests(revoke_request)
        self._schedule.after(rng.randrange(MAX_ACCESS_RESTORE_DELAY_US), self._queue_admin_requests, restore_request)
        return " ".join(map(str, revoke_request))

    # ---------------------------------------------------------------- requests

    def _queue_admin_requests(self, *requests):
        if self._running:
            self._admin_requests.extend(requests)
            self._send_admin_request()

    def _send_admin_request(self):
        if self._admin_requests and self._admin is not None and not self._admin.is_busy:
            op, *arguments = self._admin_requests[0]
            self._admin.invoke(op, tuple(arguments), None, 5_000)

    def _write(self, key_owner):
        if self._running and not key_owner.is_busy:
            self._write_count += 1
            key, value = (
                f"{REVOKED_USER_KEY_PREFIX}{key_owner.number}",
                b"%d.%d" % (key_owner.number, self._write_count),
            )
            key_owner.invoke("put", (key, value), None, 3_000)

    def on_complete(self, operation):
        client = self.clients_by_number[operation.client]
        if client is self._admin:
            # A retried `user_key_add` fails with InvalidArgument if the first attempt succeeded, so it is complete too.
            if self._admin_requests and (operation.outcome == OK or operation.error.startswith("InvalidArgument")):
                self._admin_requests.popleft()
            self._schedule.after(ADMIN_RETRY_DELAY_US, self._send_admin_request)
            return
        self.counts["key_owner_writes"] += operation.outcome == OK
        self.counts[WRITES_DENIED_COUNTER_NAME] += operation.error.startswith(("PermissionDenied", "Unauthenticated"))
        self._schedule.after(round(self._rng.expovariate(1 / MEAN_WRITE_INTERVAL_US)), self._write, client)


def _build_add_access_key_request(key_owner):
    return "user_key_add", REVOKED_USER, str(key_owner.number), _owner_public_key(key_owner.number)
