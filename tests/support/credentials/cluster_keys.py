"""Test credentials: a cluster key file and the admin's access key."""

import secrets

from zmq.utils import z85

from danube_raft.wire.credentials import (
    CLIENT_PORT_LABEL,
    ClusterKey,
    UserKey,
    derive_secret,
    encode_key_line,
    public_key,
)


class ClusterKeys:
    """A cluster key in the file `path`, and the admin's secret key."""

    def __init__(self, path):
        self.path = path
        self.admin = secrets.token_bytes(32)
        self.cluster = ClusterKey(secrets.token_bytes(32), z85.decode(public_key(self.admin).encode()))
        self.write(self.cluster)

    def write_admin(self, path, *lines):
        """Write the admin's key file, for the given cluster keys or the current one."""
        ports = [derive_secret(line.secret, CLIENT_PORT_LABEL) for line in lines or (self.cluster,)]
        path.touch(0o600)
        path.write_text(
            "".join(
                f"{encode_key_line(UserKey(z85.decode(public_key(port).encode()), self.admin))}\n" for port in ports
            )
        )
        return path

    def write(self, *lines):
        self.path.touch(0o600)
        self.path.write_text("".join(f"{encode_key_line(line)}\n" for line in lines))

    def authenticate(self, socket, secret, label=CLIENT_PORT_LABEL):
        """Configure `socket` to authenticate with this secret key to ports that use the key `label`."""
        socket.curve_secretkey, socket.curve_publickey = secret, public_key(secret).encode()
        socket.curve_serverkey = public_key(derive_secret(self.cluster.secret, label)).encode()
