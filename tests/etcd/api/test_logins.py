"""Password hashes, and the order and rate of logins."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from danube_raft.errors import InvalidArgument
from danube_raft.etcd.api.auth import logins
from danube_raft.etcd.api.records import EtcdError
from danube_raft.wire.passwords import hash_password, is_usable, verify_password
from tests.etcd.api.event_loop import wait_until
from tests.support.nodes.real_node import WAIT_S


@pytest.mark.slow
def test_only_first_72_password_bytes_are_significant():
    password_hash = hash_password(b"p" * 72)
    assert password_hash.startswith(b"$2a$10$")
    assert [verify_password(b"p" * size, password_hash) for size in (71, 72, 100)] == [False, True, True]
    with pytest.raises(InvalidArgument, match="72 bytes"):
        hash_password(b"p" * 73)


@pytest.mark.slow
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
def test_unusable_password_hash_matches_no_password(password_hash):
    assert (is_usable(password_hash), verify_password(b"", password_hash)) == (False, False)


class DelayedExecutor(ThreadPoolExecutor):
    """Holds each job until the next event-loop iteration, because a real hash takes longer than an iteration.

    On Python 3.14, awaiting a job that has already finished does not suspend the task, so no queue would form.
    """

    def submit(self, work):
        has_loop_iterated = threading.Event()
        asyncio.get_running_loop().call_soon(has_loop_iterated.set)

        def run():
            assert has_loop_iterated.wait(WAIT_S)
            return work()

        return super().submit(run)


@pytest.fixture
def hashed_passwords(monkeypatch):
    """The passwords in the order in which they were hashed.

    A hash is the password itself, and a throttled queue never continues.
    """
    order = []

    def verify(password, password_hash):
        assert threading.current_thread() is not threading.main_thread()
        order.append(password)
        return password == password_hash

    monkeypatch.setattr(logins, "verify_password", verify)
    monkeypatch.setattr(logins, "ThreadPoolExecutor", DelayedExecutor)
    for name, value in (("HASH_THREAD_COUNT", 1), ("GUESS_INTERVAL_S", 1_000), ("FAILURE_EXPIRY_S", 1_000)):
        monkeypatch.setattr(logins, name, value)
    return order


async def is_delayed(attempt):
    task = asyncio.ensure_future(attempt)
    _, pending = await asyncio.wait([task], timeout=0.05)
    task.cancel()
    return bool(pending)


async def test_failed_logins_throttle_only_their_host_and_user(hashed_passwords):
    verifier = logins.Logins()
    assert await verifier.verify("home", "root", b"right", b"right")
    for guess in range(logins.FAILURES_BEFORE_THROTTLING):
        assert not await verifier.verify("evil", "root", b"%d" % guess, b"right")
    # Even the cached password waits, or the cache would test guesses at full speed.
    assert await is_delayed(verifier.verify("evil", "root", b"right", b"right"))
    assert await verifier.verify("home", "root", b"right", b"right")
    assert await verifier.verify("evil", "app", b"its own", b"its own")
    assert await verifier.verify("evil", "root", b"right", b"right", has_token=True)


async def test_login_result_is_cached_until_password_changes(hashed_passwords):
    verifier = logins.Logins()
    attempts = [verifier.verify("host", "app", password, b"new") for password in (b"old", b"new") * 50]
    assert await asyncio.gather(*attempts) == [False, True] * 50
    assert not await verifier.verify("host", "app", b"new", b"newer")
    assert hashed_passwords == [b"old", b"new", b"new"]


async def test_password_hashing_threads_are_shared_fairly_among_hosts(hashed_passwords):
    verifier = logins.Logins()
    flood = [verifier.verify("evil", f"user{number}", b"guess", None) for number in range(50)]
    await asyncio.gather(*flood, verifier.verify("home", "root", b"right", b"right"))
    assert hashed_passwords.index(b"right") == 1


@pytest.mark.parametrize("users", [["app"] * 1_100, [f"app{number}" for number in range(300)]], ids=["one", "many"])
async def test_burst_of_logins_from_one_host_is_served(hashed_passwords, users):
    verifier = logins.Logins()
    assert all(await asyncio.gather(*[verifier.verify("proxy", user, b"p", b"p") for user in users]))


@pytest.mark.parametrize("users", ["aaa", "abc"])
async def test_full_login_queue_rejects_only_its_own_host(hashed_passwords, monkeypatch, users):
    monkeypatch.setattr(logins, "MAX_QUEUED_LOGINS", 2)
    verifier = logins.Logins()
    flood = [verifier.verify("evil", user, b"guess", None) for user in users]
    *_, rejected, other_host_result = await asyncio.gather(
        *flood, verifier.verify("home", "a", b"p", b"p"), return_exceptions=True
    )
    assert (type(rejected), other_host_result) == (EtcdError, True)


async def test_login_failures_expire(hashed_passwords, monkeypatch):
    monkeypatch.setattr(logins, "FAILURE_EXPIRY_S", 0)
    verifier = logins.Logins()
    await verifier.verify("host", "app", b"guess", None)
    await wait_until(lambda: not verifier._failure_counts)
    assert not verifier._failure_counts
