"""Binds the URLs of the etcd port, and removes its Unix sockets afterward.

URLs of one setting that differ only in their scheme share a socket, which then accepts clients with and without TLS.
A file at the path of a Unix socket is replaced only if it is a socket on which no process listens.
"""

from __future__ import annotations

import errno
import os
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from danube_raft.config import Config, split_listen_address
from danube_raft.config.etcd_urls import EtcdUrl
from danube_raft.errors import ConfigInvalid, PortInUse
from danube_raft.etcd.grpc.exchange import RequestHandler
from danube_raft.etcd.grpc.port import GrpcPort
from danube_raft.net import MAX_SOCKET_PATH_BYTES, bind_tcp_socket


async def listen_on_urls(
    port: GrpcPort,
    config: Config,
    setting_name: str,
    serve: RequestHandler,
    get_tls_context: Callable[[], ssl.SSLContext | None],
    exit_stack: ExitStack,
) -> list[str]:
    """Serve the URLs of a setting, and return them with their actual ports. Raises PortInUse, ConfigInvalid.

    `exit_stack` removes the socket files.
    """
    urls_by_socket: dict[tuple[bool, str], list[EtcdUrl]] = {}
    for url in config.parse_etcd_urls(setting_name):
        urls_by_socket.setdefault((url.is_unix, url.address), []).append(url)

    bound_urls = []
    for (is_unix, address), urls in urls_by_socket.items():
        uses_tls = any(url.uses_tls for url in urls)
        if uses_tls and get_tls_context() is None:
            raise ConfigInvalid(f"{setting_name} = {urls[0].text!r} uses TLS, but there is no certificate")

        try:
            if is_unix:
                bound_socket = exit_stack.enter_context(_bind_unix_socket(Path(address), config.etcd_socket_mode))
            else:
                bound_socket = exit_stack.enter_context(bind_tcp_socket(*split_listen_address(setting_name, address)))
            await port.listen(
                bound_socket,
                get_tls_context if uses_tls else None,
                allows_plaintext={url.uses_tls for url in urls} == {False, True},
                serve=serve,
                is_local=urls[0].is_local,
            )
        except OSError as error:
            remedy = "free the port" if error.errno == errno.EADDRINUSE else f"check {setting_name}"
            cause = f"cannot listen on {urls[0].text} for etcd clients: {error.strerror}"
            raise PortInUse(cause, remedy=remedy) from None

        bound_urls += [
            url.text if is_unix else f"{url.advertised_form.rpartition(':')[0]}:{bound_socket.getsockname()[1]}"
            for url in urls
        ]
    return bound_urls


@contextmanager
def _bind_unix_socket(path: Path, mode: str) -> Iterator[socket.socket]:
    """`mode` is in octal; if it is empty, the umask applies. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as bound_socket:
        with _shorten(path) as address:
            _remove_stale_socket(path, address)
            bound_socket.bind(address)
        bound_file = path.stat()
        try:
            if mode:
                path.chmod(int(mode, 8))
            yield bound_socket
        finally:
            with suppress(OSError):
                if os.path.samestat(path.stat(), bound_file):
                    path.unlink()


@contextmanager
def _shorten(path: Path) -> Iterator[str]:
    """Yield an address for `path`. A relative path that fit the limit may exceed it after it was made absolute."""
    if len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES:
        yield str(path)
        return
    directory_fd = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        address = f"/proc/self/fd/{directory_fd}/{path.name}"
        if len(os.fsencode(address)) > MAX_SOCKET_PATH_BYTES:
            raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
        yield address
    finally:
        os.close(directory_fd)


def _remove_stale_socket(path: Path, address: str) -> None:
    if path.is_socket():
        with socket.socket(socket.AF_UNIX) as client_socket:
            client_socket.setblocking(False)
            if client_socket.connect_ex(address) == errno.ECONNREFUSED:
                path.unlink()
    elif os.path.lexists(path):
        raise FileExistsError(errno.EEXIST, "the path exists and is not a socket")
