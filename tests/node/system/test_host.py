"""Host facts, read from kernel files and from a connection's descriptor."""

import socket

import psutil

from danube_raft.node.system import host


def test_looking_up_socket_peer_address_leaks_no_file_descriptor(tmp_path):
    with (
        socket.create_server(("127.0.0.1", 0)) as port,
        socket.create_connection(port.getsockname()) as client,
        port.accept()[0] as connection,
        (tmp_path / "file").open("w") as file,
    ):
        before = psutil.Process().num_fds()
        assert host.peer_address(connection.fileno()) == client.getsockname()
        # The connection is closed, and its descriptor number has been reused.
        assert host.peer_address(file.fileno()) == host.peer_address(-1) == ("", 0)
        assert psutil.Process().num_fds() <= before
        assert connection.getpeername() == client.getsockname(), "the descriptor stays open"
