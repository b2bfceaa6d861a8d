"""Watches and mirrors that cannot open a connection back off, report it, and recover."""

import os
import subprocess
import sys

import psutil
import pytest

from danube_raft import MetadataStore, State, errors
from danube_raft.client.aio import mirror as async_mirror
from danube_raft.client.core import link
from tests.support.nodes.real_node import run_command, until


class Shortage:
    """While it is active, no link can be opened."""

    def __init__(self, monkeypatch):
        self.is_active = False
        self.attempt_times = []
        open_link = link.Link._open

        def open_unless_active(new_link, context):
            if self.is_active:
                self.attempt_times.append(link.now_ms())
                raise errors.Overloaded("Too many open files")
            open_link(new_link, context)

        monkeypatch.setattr(link.Link, "_open", open_unless_active)

    def measure_attempts_ms(self, count):
        until(lambda: len(self.attempt_times) >= count, f"{count} attempts")
        return self.attempt_times[count - 1] - self.attempt_times[0]


@pytest.fixture
def shortage(monkeypatch):
    return Shortage(monkeypatch)


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "danube_raft.client"]


def test_new_watch_raises_with_pauses_and_recovers(danube_node, open_store, shortage, caplog):
    with open_store(danube_node.endpoint) as store:
        watch = store.watch("/a", from_revision=store.put("/a", 1).revision)
        shortage.is_active = True
        for _ in range(4):
            with pytest.raises(errors.Overloaded):
                watch.changes()
        assert shortage.measure_attempts_ms(4) >= 20 + 40 + 80
        assert not watch.connected

        shortage.is_active = False
        assert next(watch).value == 1
        (message,) = list_warnings(caplog)
        assert "Too many open files" in message


@pytest.mark.slow
def test_reconnecting_watch_waits_for_descriptors(node, store, shortage, caplog):
    watch = store.watch("/a")
    until(lambda: not watch.changes(10) and watch.connected, "the connection")
    shortage.is_active = True
    node.close_port()
    node.open_port()
    until(lambda: not watch.changes(10) and len(shortage.attempt_times) >= 3, "three attempts")
    assert shortage.measure_attempts_ms(3) >= 40 + 80
    assert not watch.connected

    shortage.is_active = False
    until(lambda: not watch.changes(10) and watch.connected, "the new connection")
    assert len(list_warnings(caplog)) == 1


def test_mirror_without_a_watch_is_suspended_and_reloads_with_pauses(danube_node, shortage, monkeypatch):
    monkeypatch.setattr(async_mirror, "FAILOVER_GRACE_MS", 200)
    with MetadataStore(danube_node.endpoint) as store, store.lease():
        store.put("/other", 1)
        shortage.is_active = True
        states = []
        with store.mirror("/a") as mirror:
            mirror.add_listener(states.append)
            assert shortage.measure_attempts_ms(4) >= 50 + 200
            until(lambda: states, "a call of the listener")
            mirror.wait(store.put("/a", 1).revision)
            assert mirror["/a"].value == 1
            assert mirror.state is State.SUSPENDED

            shortage.is_active = False
            until(lambda: states == [State.SUSPENDED, State.CONNECTED], "the recovery")


def test_further_watches_mirrors_and_locks_need_no_descriptors(danube_store, shortage):
    with danube_store.mirror("/other") as other, danube_store.lock("/other-lock"):
        other.wait(danube_store.put("/elsewhere", 1).revision)
        until(lambda: danube_store.status()["watchers"] == 2, "both watches")
        shortage.is_active = True
        with danube_store.mirror("/a") as mirror, danube_store.watch("/a") as watch, danube_store.lock("/l"):
            mirror.wait(danube_store.put("/a", 1).revision)
            assert mirror["/a"].value == next(watch).value == 1
    assert shortage.attempt_times == []


def test_lock_without_a_watch_notices_the_deletion_of_its_key(danube_node, shortage):
    with MetadataStore(danube_node.endpoint) as store, store.lease():
        store.put("/a", 1)
        shortage.is_active = True
        lock = store.lock("/locks/a").open()
        until(lambda: shortage.attempt_times, "the failure of the lock's watch")
        store.delete(lock.key)
        until(lambda: lock.state is State.LOST, "the loss of the lock")
        shortage.is_active = False


@pytest.mark.parametrize("free_count", range(4))
def test_real_limit_is_logged_whichever_descriptor_is_missing(danube_node, free_count):
    """With three free descriptors, only the TCP socket is missing, which ZeroMQ reports as a refused connection."""
    program = f"""
import contextlib, logging, os, resource
from danube_raft import MetadataStore, errors
messages = []
logging.getLogger("danube_raft.client").addFilter(messages.append)
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
with MetadataStore({danube_node.endpoint!r}) as store:
    store.lease().open()
    watch = store.watch("/a", from_revision=store.put("/a", 1).revision)
    files = []
    with contextlib.suppress(OSError):
        while True:
            files.append(os.dup(0))
    for _ in range({free_count}):
        os.close(files.pop())
    while not messages:
        with contextlib.suppress(errors.Overloaded):
            assert not watch.changes(10)
    for descriptor in files:
        os.close(descriptor)
    assert next(watch).value == 1
"""
    subprocess.run([sys.executable, "-c", program], stdin=subprocess.DEVNULL, timeout=60, check=True)


def test_first_watch_raises_until_its_thread_has_enough_descriptors(danube_node):
    """libzmq would abort the process."""
    program = f"""
import contextlib, os, resource
from danube_raft import MetadataStore, errors
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
with MetadataStore({danube_node.endpoint!r}) as store:
    watch = store.watch("/a", from_revision=store.put("/a", 1).revision)
    files = []
    with contextlib.suppress(OSError):
        while True:
            files.append(os.dup(0))
    while files:
        try:
            print(next(watch).value)
            break
        except errors.Overloaded:
            os.close(files.pop())
"""
    assert run_command(sys.executable, "-c", program).stdout == "1\n"


def test_client_with_a_watch_closes_without_free_descriptors(danube_node):
    program = f"""
import faulthandler, resource
from danube_raft import MetadataStore
faulthandler.dump_traceback_later(30, exit=True)
with MetadataStore({danube_node.endpoint!r}) as store:
    next(store.watch("/a", from_revision=store.put("/a", 1).revision))
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
"""
    completed = run_command(sys.executable, "-c", program)
    assert (completed.returncode, completed.stderr) == (0, "")


def test_check_for_descriptors_lists_no_directory_and_leaks_nothing(monkeypatch):
    descriptor_count = psutil.Process().num_fds()
    with monkeypatch.context() as patch:
        patch.delattr(os, "listdir")
        shortages = [link.find_descriptor_shortage() for _ in range(100)]
    assert shortages == [None] * 100
    assert psutil.Process().num_fds() < descriptor_count + 100
