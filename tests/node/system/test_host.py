"""Host facts, read from kernel files and from a connection's descriptor."""

import socket

import psutil

from danube_raft.node.system import host


def group(path, limit, used, stat=b""):
    path.mkdir()
    (path / "memory.max").write_text(f"{limit}\n")
    (path / "memory.current").write_text(f"{used}\n")
    (path / "memory.stat").write_bytes(stat)
    return path


def test_the_tightest_control_group_counts_and_cached_files_are_free(tmp_path):
    assert host.available_memory(tmp_path) > 1 << 20
    outer = group(tmp_path / "outer", 10_000, 9_000, b"anon 8700\ninactive_file 200\nactive_file 100\n")
    assert host.available_memory(group(outer / "unlimited", "max", 5_000)) == 1_300
    assert host.available_memory(group(outer / "tight", 6_000, 5_500)) == 500


def test_a_file_of_the_kernel_may_have_any_bytes(tmp_path):
    """The kernel truncates a process name, even in the middle of a character."""
    (tmp_path / "status").write_bytes(b"Name:\tgr\xc3\nVmRSS:\t  12 kB\n")
    assert host._read_counters(tmp_path / "status") == {"VmRSS": 12}


def test_the_address_of_a_client_costs_no_descriptor(tmp_path):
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
        assert psutil.Process().num_fds() == before
