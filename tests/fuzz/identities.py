"""The identities under which the fuzzer connects.

With authentication enabled, the fuzzer has everything except other parties' secrets, including the public keys of both
ports.

    anonymous      connects without encryption
    stranger       has its own access key, which no node recognizes
    user           is authenticated, but has no permissions
    removed node   has the node key of a recently removed member
    joining node   has the key for nodes that are not members yet, like anyone who has the cluster key file
"""

import secrets
import subprocess
import sys
from typing import NamedTuple

import zmq
from zmq.utils import z85

from danube_raft import MetadataStore
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire import credentials
from danube_raft.wire.client import REPLY_STATUS, pack_request, unpack_replies

RESPONSE_TIMEOUT_MS = 60_000


class Identity(NamedTuple):
    """A CURVE secret key, and the public keys of the client port and the peer port.

    An identity without a secret key connects without encryption.
    """

    name: str
    secret: bytes = b""
    server_keys: tuple[str, ...] = ()

    def connect(self, socket, address, peer_port=False):
        if self.secret:
            socket.curve_secretkey = z85.encode(self.secret)
            socket.curve_publickey = credentials.public_key(self.secret).encode()
            socket.curve_serverkey = self.server_keys[peer_port].encode()
        socket.connect(f"tcp://{address}")

    def send_requests(self, address, requests, batch_size=1_000):
        """Send `(operation, *arguments)` requests in batches, and assert that all of them succeed."""
        with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
            dealer.linger = 0
            dealer.rcvtimeo = RESPONSE_TIMEOUT_MS
            self.connect(dealer, address)
            for start in range(0, len(requests), batch_size):
                packed = [pack_request(op, 1, *arguments) for op, *arguments in requests[start : start + batch_size]]
                dealer.send_multipart([b"", b"".join(packed)])
                pending_count = len(packed)
                while pending_count:
                    replies = list(unpack_replies(dealer.recv_multipart()[-1]))
                    assert not any(reply[REPLY_STATUS] for reply in replies), replies[0]
                    pending_count -= len(replies)


ANONYMOUS = Identity("anonymous")


def make_keys(directory):
    """Generate a cluster's keys with the CLI. Returns the identities of the admin and of a joining node."""
    command = [sys.executable, "-m", "danube_raft_cli", "key", "new"]
    subprocess.run(command, cwd=directory, check=True, stdout=subprocess.DEVNULL, timeout=60)
    ((secret, _),) = credentials.read_file(directory / "cluster.key", credentials.ClusterKey)
    ((_, admin_secret),) = credentials.read_file(directory / "admin.key", credentials.UserKey)
    client_port, peer_port = (
        credentials.derive_secret(secret, label)
        for label in (credentials.CLIENT_PORT_LABEL, credentials.PEER_PORT_LABEL)
    )
    server_keys = (credentials.public_key(client_port), credentials.public_key(peer_port))
    return Identity("admin", admin_secret, server_keys), Identity(
        "joining node", credentials.derive_secret(secret, credentials.JOINING_NODE_KEY_LABEL), server_keys
    )


def create_unprivileged_identities(cluster, admin):
    """Return the anonymous, unknown, permissionless and removed identities. Removes the cluster's last node."""
    unknown_client, user = (Identity(name, secrets.token_bytes(32), admin.server_keys) for name in ("stranger", "user"))
    public_key = credentials.public_key(user.secret)
    admin.send_requests(
        cluster.endpoints[0], [("user_set", "guest", (), ()), ("user_key_add", "guest", "fuzzer", public_key)]
    )
    removed_node = cluster.nodes.pop()
    cluster.endpoints.remove(removed_node.endpoint)
    with MetadataStore(cluster.endpoints) as store:
        store.remove_member(removed_node.raft_endpoint)
    removed_node.__exit__(None, None, None)
    data_dir = DataDir(removed_node.data_dir)
    data_dir.acquire(wait_ms=RESPONSE_TIMEOUT_MS)
    secret = data_dir.read_secret_key()
    data_dir.release()
    return ANONYMOUS, unknown_client, user, Identity("removed node", secret, admin.server_keys)
