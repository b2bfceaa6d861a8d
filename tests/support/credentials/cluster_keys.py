"""Test credentials: a cluster key file and the admin's access key."""

import secrets

from danube_raft.testing.key_files import write_key_file
from danube_raft.wire.credentials import (
    CLIENT_PORT_LABEL,
    derive_secret,
    make_access_key,
    make_cluster_key,
    public_key,
)


class ClusterKeys:
    """A cluster key in the file `path`, and the admin's secret key."""

    def __init__(self, path):
        self.path = path
        self.admin = secrets.token_bytes(32)
        self.cluster = make_cluster_key(secrets.token_bytes(32), self.admin)
        self.write(self.cluster)

    def write_admin(self, path, *lines):
        """Write the admin's key file, for the given cluster keys or the current one."""
        return write_key_file(path, [make_access_key(line, self.admin) for line in lines or (self.cluster,)])

    def write(self, *lines):
        write_key_file(self.path, lines)

    def authenticate(self, socket, secret, label=CLIENT_PORT_LABEL):
        """Configure `socket` to authenticate with this secret key to ports that use the key `label`."""
        socket.curve_secretkey, socket.curve_publickey = secret, public_key(secret).encode()
        socket.curve_serverkey = public_key(derive_secret(self.cluster.secret, label)).encode()
