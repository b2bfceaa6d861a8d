"""Password hashes, and the order and rate of logins."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from real_node import WAIT_S

from danube_raft.errors import InvalidArgument
from danube_raft.node.etcd.auth import logins
from danube_raft.node.etcd.records import EtcdError
from danube_raft.wire.passwords import hash_password, is_usable, verify_password
from tests.etcd.test_watch import eventually


def test_only_the_first_72_bytes_of_a_password_count():
    password_hash = hash_password(b"p" * 72)
    assert password_hash.startswith(b"$2a$10$")
    assert [verify_password(b"p" * size, password_hash) for size in (71, 72, 100)] == [False, True, True]
    with pytest.raises(InvalidArgument, match="72 bytes"):
        hash_password(b"p" * 73)


@pytest.mark.parametrize(
    "password_hash",
    [
        None,
        b"",
        b"$2a$10$short",
        b"$2a$31$" + b"." * 53,
        b"$2a$03$" + b"." * 53,
        b"$2a$10$" + b"z" * 53,
        b"\xff" * 60,
    ],
)
def test_an_unusable_hash_matches_no_password(password_hash):
    assert (is_usable(password_hash), verify_password(b"", password_hash)) == (False, False)


class SlowerThanTheLoop(ThreadPoolExecutor):
    """Holds each job until the next event-loop iteration, because a real hash takes longer than an iteration.

    On Python 3.14, awaiting a job that has already finished does not suspend the task, so no queue would form.
    """

    def submit(self, work):
        iterated = threading.Event()
        asyncio.get_running_loop().call_soon(iterated.set)

        def run():
            assert iterated.wait(WAIT_S)
            return work()

        return super().submit(run)


@pytest.fixture
def hashed(monkeypatch):
    """The passwords in the order in which they were hashed.

    A hash is the password itself, and a slowed lane never continues.
    """
    order = []

    def verify(password, password_hash):
        assert threading.current_thread() is not threading.main_thread()
        order.append(password)
        return password == password_hash

    monkeypatch.setattr(logins, "verify_password", verify)
    monkeypatch.setattr(logins, "ThreadPoolExecutor", SlowerThanTheLoop)
    for name, value in (("THREADS", 1), ("GUESS_INTERVAL_S", 1_000), ("FAILURE_EXPIRY_S", 1_000)):
        monkeypatch.setattr(logins, name, value)
    return order


async def is_delayed(attempt):
    task = asyncio.ensure_future(attempt)
    _, pending = await asyncio.wait([task], timeout=0.05)
    task.cancel()
    return bool(pending)


async def test_guesses_slow_down_only_their_own_host_and_user(hashed):
    port = logins.Logins()
    assert await port.verify("home", "root", b"right", b"right")
    for guess in range(logins.FREE_FAILURES):
        assert not await port.verify("evil", "root", b"%d" % guess, b"right")
    # Even the cached password waits, or the cache would test guesses at full speed.
    assert await is_delayed(port.verify("evil", "root", b"right", b"right"))
    assert await port.verify("home", "root", b"right", b"right")
    assert await port.verify("evil", "app", b"its own", b"its own")
    assert await port.verify("evil", "root", b"right", b"right", has_token=True)


async def test_repeated_logins_cost_one_hash_until_the_password_changes(hashed):
    port = logins.Logins()
    attempts = [port.verify("host", "app", password, b"new") for password in (b"old", b"new") * 50]
    assert await asyncio.gather(*attempts) == [False, True] * 50
    assert not await port.verify("host", "app", b"new", b"newer")
    assert hashed == [b"old", b"new", b"new"]


async def test_hosts_take_turns(hashed):
    port = logins.Logins()
    flood = [port.verify("evil", f"user{number}", b"guess", None) for number in range(50)]
    await asyncio.gather(*flood, port.verify("home", "root", b"right", b"right"))
    assert hashed.index(b"right") == 1


@pytest.mark.parametrize(("limit", "users"), [("LANE_MAX", "aaa"), ("HOST_HASHES_MAX", "abc"), ("WAITING_MAX", "abc")])
async def test_a_full_queue_rejects_only_its_own_host(hashed, monkeypatch, limit, users):
    monkeypatch.setattr(logins, limit, 2)
    port = logins.Logins()
    flood = [port.verify("evil", user, b"guess", None) for user in users]
    *_, rejected, other = await asyncio.gather(*flood, port.verify("home", "a", b"p", b"p"), return_exceptions=True)
    assert (type(rejected), other) == (EtcdError, True)


async def test_failures_are_forgotten(hashed, monkeypatch):
    monkeypatch.setattr(logins, "FAILURE_EXPIRY_S", 0)
    port = logins.Logins()
    await port.verify("host", "app", b"guess", None)
    await eventually(lambda: not port._failures)
    assert not port._failures
