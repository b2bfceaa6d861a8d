"""A kv-server with authentication enabled and users in its state. The test acts as the cluster and commits its
proposals.
"""

from danube_raft.node.handler import CLIENTS, OpenPort
from danube_raft.wire import local
from danube_raft.wire.credentials import ClusterKey, NodeKeys
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_kv import NO_AUTOMATIC_SNAPSHOTS, SteppedKv, batch

KEYS = NodeKeys((ClusterKey(b"c" * 32, b"a" * 32),), b"n" * 32)
(ADMIN,) = KEYS.admin_keys
"""The admin's public key, which every node accepts."""


class AuthenticatedKv(SteppedKv):
    """Serves from the start. Entry 1 is a no-op of the leader."""

    def __init__(self, directory, **settings):
        super().__init__(directory, NO_AUTOMATIC_SNAPSHOTS, keys=KEYS, **settings)
        self.serve()

    def write(self, op, *args):
        """Commit an admin's write that another node received."""
        self.commit(batch(self.machine.applied_index + 1, payload(op, *args)))

    def add_user(self, user, read=(), write=(), admin=False):
        """Add a user with an access key. Returns the public key."""
        key = user.ljust(40, "x")
        self.write("user_set", user, read, write, admin)
        self.write("user_key_add", user, "host", key)
        return key

    def settle(self):
        """Commit what this node has proposed, until it proposes nothing more."""
        while proposals := self.pop_sent(local.Propose):
            for proposal in proposals:
                origin = (1, 1, proposal.seq)
                self.commit(batch(self.machine.applied_index + 1, proposal.payload, origin))

    def bodies(self):
        """Remove and return all that was sent to clients."""
        sent_bodies = [item[1] for edge, item in self.sent if edge == CLIENTS and not isinstance(item, OpenPort)]
        self.sent = [(edge, item) for edge, item in self.sent if edge != CLIENTS]
        return sent_bodies
