"""Host facts, read from kernel files and from a connection's descriptor."""

import socket

import psutil

from danube_raft.node.system import host


def make_cgroup(path, limit, used, stat=b""):
    path.mkdir()
    (path / "memory.max").write_text(f"{limit}\n")
    (path / "memory.current").write_text(f"{used}\n")
    (path / "memory.stat").write_bytes(stat)
    return path


def test_available_memory_is_lowest_cgroup_headroom_including_page_cache(tmp_path):
    assert host.available_memory(tmp_path) > 1 << 20
    outer = make_cgroup(tmp_path / "outer", 10_000, 9_000, b"anon 8700\ninactive_file 200\nactive_file 100\n")
    assert host.available_memory(make_cgroup(outer / "unlimited", "max", 5_000)) == 1_300
    assert host.available_memory(make_cgroup(outer / "tight", 6_000, 5_500)) == 500


def test_kernel_file_with_invalid_utf8_is_parsed(tmp_path):
    """The kernel truncates a process name, even in the middle of a character."""
    (tmp_path / "status").write_bytes(b"Name:\tgr\xc3\nVmRSS:\t  12 kB\n")
    assert host._read_counters(tmp_path / "status") == {"VmRSS": 12}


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
        assert psutil.Process().num_fds() == before
