"""The sockets of the etcd port, without a node: shared ports, and the files of Unix sockets."""

import asyncio
import socket
import stat
from contextlib import ExitStack, asynccontextmanager

import pytest

from danube_raft.config import Config
from danube_raft.errors import PortInUse
from danube_raft.etcd.api.gateway import respond
from danube_raft.etcd.api.sockets import listen_on_urls
from danube_raft.etcd.api.tls import Certificates
from danube_raft.etcd.grpc.port import GrpcPort
from danube_raft.net import MAX_SOCKET_PATH_BYTES
from tests.support.credentials.certificates import client_context, issue, settings
from tests.support.etcd.endpoint import Endpoint


def serve(exchange):
    body = b"tls" if exchange.caller.uses_tls else b"plain"
    exchange.on_end = lambda: respond(exchange, 200, body, {})


@asynccontextmanager
async def listening(urls, **values):
    config, port = Config(etcd_listen=urls, **values), GrpcPort(serve, 10)
    get_context = Certificates(config).context_for_connection
    with ExitStack() as exit_stack:
        try:
            yield await listen_on_urls(port, config, "etcd_listen", serve, get_context, exit_stack)
        finally:
            await port.drain(0)


async def get(url, context=None):
    return (await asyncio.to_thread(Endpoint(url, context).request, "/"))[1]


@pytest.mark.needs_tools
@pytest.mark.parametrize(
    ("urls", "expected"),
    [
        ("http://127.0.0.1:0", ["plain", ""]),
        ("https://127.0.0.1:0", ["", "tls"]),
        ("https://localhost:0,http://127.0.0.1:0", ["plain", "tls"]),
    ],
)
async def test_port_serves_exactly_the_listed_schemes(tmp_path, urls, expected):
    issue(tmp_path, "ca", is_ca=True)
    issue(tmp_path, "host1", "ca")
    async with listening(urls, **settings(tmp_path) | {"etcd_client_ca_file": ""}) as bound_urls:
        (port,) = {url.rpartition(":")[2] for url in bound_urls}
        context = client_context(tmp_path)
        assert [await get(f"{scheme}://127.0.0.1:{port}", context) for scheme in ("http", "https")] == expected


async def test_stale_socket_is_replaced_and_removed_afterward(tmp_path):
    path = tmp_path / "s"
    with socket.socket(socket.AF_UNIX) as stale_socket:
        stale_socket.bind(str(path))
    async with listening(f"unix://{path}", etcd_socket_mode="660"):
        assert await get(f"unix://{path}") == "plain"
        assert stat.S_IMODE(path.stat().st_mode) == 0o660
    assert not path.exists()


async def test_socket_of_a_running_listener_is_kept(tmp_path):
    url = f"unix://{tmp_path}/s"
    async with listening(url):
        with pytest.raises(PortInUse, match="already in use"):
            async with listening(url):
                pass
        assert await get(url) == "plain"


async def test_regular_file_at_the_socket_path_is_kept(tmp_path):
    (tmp_path / "s").write_text("data")
    with pytest.raises(PortInUse, match="is not a socket"):
        async with listening(f"unix://{tmp_path}/s"):
            pass
    assert (tmp_path / "s").read_text() == "data"


async def test_file_that_replaced_the_socket_is_not_removed(tmp_path):
    async with listening(f"unix://{tmp_path}/s"):
        (tmp_path / "other").write_text("data")
        (tmp_path / "other").replace(tmp_path / "s")
    assert (tmp_path / "s").read_text() == "data"


async def test_socket_in_a_deep_directory_is_reachable(tmp_path, monkeypatch):
    directory = tmp_path / ("d" * MAX_SOCKET_PATH_BYTES)
    directory.mkdir()
    async with listening(f"unix://{directory}/s"):
        monkeypatch.chdir(directory)
        assert await get("unix://s") == "plain"
