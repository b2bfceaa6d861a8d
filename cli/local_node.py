"""`--data-dir`: finds the Unix socket of the node that runs on a data directory.

Only a connection shows whether the node runs. The process ID in the lock file does not, because the directory may be a
volume of a container, which has its own process IDs.
"""

from __future__ import annotations

import json
import socket
from contextlib import suppress
from pathlib import Path

from danube_raft.config.addresses import local_socket_path
from danube_raft.config.broker_dir import check_is_not_broker_dir
from danube_raft.errors import InvalidArgument, NoConnection, PermissionDenied
from danube_raft.net import UNIX_PREFIX, ipc_url
from danube_raft.storage.ownership import describe_wrong_owner


def find_local_endpoint(data_dir: str) -> str:
    """Return the endpoint of the node in `data_dir`.

    Raises ConfigInvalid, InvalidArgument, NoConnection or PermissionDenied.
    """
    if not data_dir:
        raise InvalidArgument("--data-dir is empty: specify the data directory of a running node")

    path = local_socket_path(data_dir)
    endpoint = f"{UNIX_PREFIX}{path}"
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.setblocking(False)
            connection.connect(ipc_url(endpoint).removeprefix("ipc://"))
    except BlockingIOError:
        pass  # the node is running, with a full backlog
    except PermissionError as error:
        raise PermissionDenied(
            f"cannot connect to the node in {data_dir}: {describe_wrong_owner(path) or error.strerror}; run this "
            "command as the node's user or as root"
        ) from None
    except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError):
        raise _missing_socket_error(Path(data_dir)) from None
    return endpoint


def _missing_socket_error(data_dir: Path) -> InvalidArgument | NoConnection:
    # That module needs fcntl, and this one must load on Windows.
    from danube_raft.storage.data_dir import locate_store

    if not data_dir.is_dir():
        return InvalidArgument(f"--data-dir {data_dir}: no such directory")
    lock_path = locate_store(data_dir) / "lock"
    if not lock_path.is_file():
        check_is_not_broker_dir("--data-dir", data_dir)
        return InvalidArgument(f"--data-dir {data_dir}: no danube-raft node has run in this directory")
    with suppress(ValueError, TypeError, KeyError):
        if client_address := json.loads(lock_path.read_bytes())["client_address"]:
            return InvalidArgument(
                f"the node in {data_dir} was started with a client port instead of client_listen = local: use "
                f"--endpoints {client_address}"
            )
    return NoConnection(
        f"no node is serving in {data_dir}. Start the node if it is stopped. If it is running, its log shows what it "
        "is waiting for"
    )
