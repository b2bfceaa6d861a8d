"""The access keys of a client, and the diagnosis of failed handshakes.

With an access key, every connection is encrypted and mutually authenticated (CURVE): the node as a member of the
cluster, and the client by its access key. Without one, nothing is encrypted (NULL). A port accepts only one mechanism.

While the cluster key is being rotated, a key file has two lines, and each node matches one of them. The keyring
therefore remembers which key to use next for each endpoint.

After a rejection, of a handshake or a request, the keyring reloads the key file, so that no rotation needs a restart.
A file that is missing or invalid changes nothing. If the file has another access key, the open links have an *old key*,
and are replaced. Nodes deduplicate writes per access key, so a write that may be applied never changes it (`call.py`).

A port usually rejects a client by closing the connection, for which ZeroMQ reports no reason. A node that is stopping,
hung or at its connection limit also closes the connection, and only then can a retry help. `port_diagnosis.py`
distinguishes the causes.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from zmq.utils import z85

from danube_raft.client.core.endpoints import QUOTES_AND_WHITESPACE
from danube_raft.client.core.port_diagnosis import CurveKey, PortState, diagnose_client_port
from danube_raft.client.runtime.shield import run_shielded
from danube_raft.errors import ConfigInvalid, InvalidArgument
from danube_raft.net import is_unix_endpoint
from danube_raft.wire import credentials
from danube_raft.wire.byte_key import to_plain_string
from danube_raft.wire.credentials import UserKey

KEY_ENV_VAR = "DANUBE_RAFT_KEY"
"""The environment variable that may contain the text of an access key."""
KEY_FILE_ENV_VAR = "DANUBE_RAFT_KEY_FILE"
DEFAULT_KEY_FILE = os.path.expanduser("~/.config/danube-raft/key")  # noqa: PTH111 -- `Path` fails for a user without a home

_ZAP_STATUS_UNKNOWN_KEY = 400
"""The status with which a node rejects an unknown access key (ZAP, RFC 27)."""
_PORT_FAILURES = {
    PortState.HUNG: "accepts connections but does not respond, so the node may be hung or overloaded",
    PortState.CONNECTION_LIMIT: "rejects new clients because it has reached its connection limit (connections_max)",
}


class HandshakeFailure(NamedTuple):
    """Why a handshake failed. At most one reason is set; none if the cause is unknown."""

    auth_failure: str = ""
    """Why the port does not accept this client's access key, or its lack of one."""
    port_failure: str = ""
    """Why the port accepts no new client now. A retry may succeed."""
    has_new_key: bool = False
    """Whether the key file has replaced the access key of this handshake."""


UNKNOWN_FAILURE = HandshakeFailure()


class Keyring:
    """The access keys of one client, as located by `load_keys`.

    Thread-safe without a lock, because each update is a single assignment. After a race, a connection may try a key
    that was already rejected.
    """

    def __init__(self, key: str | None = None, key_file: str | Path | None = None) -> None:
        user_keys, self._key_source, self._key_path = run_shielded(_load_keys_and_path, key, to_plain_string(key_file))
        self._curve_keys: list[CurveKey | None] = (
            _to_curve_keys(user_keys, user_keys[0].secret) if user_keys else [None]
        )
        """One access key, for each cluster key. None stands for an unencrypted connection."""
        self._next_key_by_endpoint: dict[str, CurveKey | None] = {}

    def __reduce__(self) -> str:
        """Reject pickling with a clear error, for example when a client is passed to `multiprocessing`."""
        raise TypeError("a store cannot be pickled: open a new store in the other process")

    def key_for_endpoint(self, endpoint: str) -> CurveKey | None:
        """Return the key for the next connection to an endpoint, or None for an unencrypted connection."""
        if is_unix_endpoint(endpoint):
            return None
        keys = self._curve_keys
        next_key = self._next_key_by_endpoint.get(endpoint)
        return next_key if next_key in keys else keys[0]

    def is_old_key(self, key: CurveKey) -> bool:
        """Whether the key file has replaced this access key."""
        current_key = self._curve_keys[0]
        return current_key is not None and current_key.public != key.public

    def reload(self) -> None:
        """Read the key file again. The access key stays the same while the file contains it. Must run shielded."""
        try:
            # A pipe can be read only once, and a second read may block forever.
            if self._key_path is None or not self._key_path.is_file():
                return
            user_keys = credentials.read_file(self._key_path, UserKey)
        except (ConfigInvalid, OSError):
            return
        current_key = self._curve_keys[0]
        assert current_key is not None
        current_keys = _to_curve_keys(user_keys, z85.decode(current_key.secret))
        self._curve_keys = current_keys or _to_curve_keys(user_keys, user_keys[0].secret)

    def diagnose_handshake(
        self, endpoint: str, address: str, key: CurveKey | None, zap_status: int
    ) -> HandshakeFailure:
        """Return why the handshake with this key failed. If the key is the cause, select the endpoint's next key.

        `address` is the resolved form of `endpoint`. `zap_status` is 0 if the node has sent no status. This method
        then connects to `address` and may block briefly.

        Not every failed handshake is diagnosed. `aio/channel.py` skips a link on which no call waits, and `link.py`
        skips its probes.
        """
        port_state = PortState.UNKNOWN if zap_status else diagnose_client_port(address, key)
        if port_state in _PORT_FAILURES:
            return HandshakeFailure(port_failure=f"{endpoint} {_PORT_FAILURES[port_state]}")

        if zap_status == _ZAP_STATUS_UNKNOWN_KEY:
            reason = (
                f"rejected the access key ({self._key_source}): it was removed, or belongs to another cluster; "
                "an admin can generate a new key: danube-raft user key add USER HOLDER"
            )
        else:
            reason = self._describe_auth_mismatch(port_state)
        if not reason:
            return UNKNOWN_FAILURE

        self._select_next_key(endpoint, key)
        return HandshakeFailure(
            auth_failure=f"{endpoint} {reason}", has_new_key=key is not None and self.is_old_key(key)
        )

    def _select_next_key(self, endpoint: str, rejected_key: CurveKey | None) -> None:
        """Reload the keys, and let the next connection to an endpoint use the key after the rejected one."""
        self.reload()
        keys = self._curve_keys
        next_index = (keys.index(rejected_key) + 1) % len(keys) if rejected_key in keys else 0
        self._next_key_by_endpoint[endpoint] = keys[next_index]

    def _describe_auth_mismatch(self, port_state: PortState) -> str:
        if port_state is PortState.REQUIRES_KEY:
            return f"requires an access key: set {KEY_FILE_ENV_VAR} or --key-file"
        if port_state is PortState.OTHER_SERVER_KEY:
            return (
                f"failed to authenticate as a node of the cluster that {self._key_source} is for: check that this is a "
                "client port (default 7750), not a Raft port (7650). Otherwise the access key belongs to another "
                "cluster, or the cluster key was rotated; an admin can update it (danube-raft key refresh FILE "
                "--cluster-key-file cluster.key) or generate a new one: danube-raft user key add USER HOLDER"
            )
        if port_state is PortState.UNENCRYPTED:
            return (
                f"does not use access keys, but this client has one ({self._key_source}) and will not connect "
                f"unencrypted; to use none, set {KEY_FILE_ENV_VAR} or --key-file to ''"
            )
        return ""


def _to_curve_keys(user_keys: Sequence[UserKey], secret: bytes) -> list[CurveKey | None]:
    """Return the lines of a key file that have this secret, in ZeroMQ's form."""
    public_key = credentials.public_key(secret).encode()
    return [CurveKey(z85.encode(key.port), public_key, z85.encode(secret)) for key in user_keys if key.secret == secret]


def load_keys(key: str | None, key_file: str | Path | None) -> tuple[Sequence[UserKey], str]:
    """Return the access keys and their source: the arguments, else the environment, else the user's default file.

    `key` is the text of an access key, and `key_file` is a path. An empty path, as an argument or in the environment,
    selects an unencrypted connection. Raises ConfigInvalid if the selected source has no valid access key.
    """
    user_keys, key_source, _ = _load_keys_and_path(key, key_file)
    return user_keys, key_source


def _load_keys_and_path(key: str | None, key_file: str | Path | None) -> tuple[Sequence[UserKey], str, Path | None]:
    """Like `load_keys`, with the path of the file. It is absolute, but keeps its symlinks, which may be swapped."""
    if key is not None and key_file is not None:
        raise InvalidArgument("key and key_file are mutually exclusive")

    key_source = "the given key"
    if key is None and key_file is None:
        key_source = KEY_ENV_VAR
        key = os.environ.get(KEY_ENV_VAR, "").strip(QUOTES_AND_WHITESPACE) or None
        key_file = os.environ.get(KEY_FILE_ENV_VAR)
    if key is not None:
        return credentials.parse_keys(key, UserKey, key_source), key_source, None

    if key_file is None:
        if not os.access(DEFAULT_KEY_FILE, os.F_OK):
            return (), "", None
        key_file = DEFAULT_KEY_FILE
    path = _normalize_path(str(key_file))
    if not path:
        return (), "", None
    return credentials.read_file(path, UserKey), path, Path(path).absolute()


def _normalize_path(path: str) -> str:
    """Strip surrounding quotes from a path and expand `~`, unless the path exists as written."""
    if os.access(path, os.F_OK):
        return path
    return os.path.expanduser(path.strip(QUOTES_AND_WHITESPACE))  # noqa: PTH111 -- see above
