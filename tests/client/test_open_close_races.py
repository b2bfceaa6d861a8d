"""Several callers open, enter, close and reuse one managed object, in a seeded order and with interrupts.

For every object: at most one caller opens it, and it stays open until a caller closes it. A caller that is rejected or
interrupted never closes it for another. Afterwards, the node has no key or watch of it, and the process no task, thread
or descriptor. Only a grant that was interrupted in flight may leave a lease, which has no keys and is not renewed.
"""

import asyncio
import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from danube_raft import AsyncMetadataStore, State, errors
from danube_raft.client.core.link import yield_control
from danube_raft.client.sync import managed
from tests.support.client.interrupts import Interrupt, assert_no_leaks, every_interrupt
from tests.support.nodes.real_node import RealNode, run_command, until
from tests.support.suite.seeds import series

TTL_MS = 600_000
LIMIT_S = 20
ROUNDS = 12

OPENED_ONCE = {
    "lease": lambda store: store.lease(TTL_MS),
    "lock": lambda store: store.lock("/held", ttl_ms=TTL_MS),
    "election": lambda store: store.election("/held").campaign("me", ttl_ms=TTL_MS),
    "mirror": lambda store: store.mirror("/held"),
    "connection": lambda store: store.connection(),
}
OPEN_FROM_CREATION = {"watch": lambda store: store.watch("/held"), "leadership": lambda store: store.leadership()}
RESOURCES = OPENED_ONCE | OPEN_FROM_CREATION


class Abort(BaseException):
    """Like `gevent.Timeout` and `GreenletExit`, it is no Exception, KeyboardInterrupt or SystemExit."""


class Model:
    """What the callers of one object have done, and therefore what they must see."""

    def __init__(self, store, kind):
        self.resource = RESOURCES[kind](store)
        self.is_opened_once = kind in OPENED_ONCE
        self.lock_name = "/held" if kind in ("lock", "election") else None
        self.openers = []
        """One item for each caller that has opened or entered the object."""
        self.may_be_closed = False

    def check_still_open(self):
        if self.is_opened_once:
            assert len(self.openers) == 1, "two callers have opened the object"
            assert self.resource.state is not State.LOST or self.may_be_closed, "a failed caller has closed the object"

    def check_queue(self, keys):
        if self.lock_name:
            assert self.resource.key in keys or self.may_be_closed


def check_node_is_clean(observer, models, interrupt_count):
    until(lambda: not observer.keys("/held/"), "the release of all locks")
    until(lambda: not observer.status()["watchers"], "the end of all watches")
    known_ids = {getattr(model.resource, "id", 0) for model in models}
    until(lambda: not known_ids & {lease.lease for lease in observer.lease_list()}, "the revocation of all leases")
    leftovers = observer.lease_list()
    assert len(leftovers) <= interrupt_count
    for lease in leftovers:
        observer.lease_revoke(lease.lease)


def wait_briefly(watch_or_handle):
    return (watch_or_handle.changes if hasattr(watch_or_handle, "closed") else watch_or_handle.wait)(1)


async def pause(rng):
    """Let other tasks advance by a few steps, or by a few round trips."""
    for _ in range(rng.choice((0, 1, 2, 3, rng.randrange(200)))):
        await yield_control()


async def act_in_task(store, model, action, rng):
    resource = model.resource
    await pause(rng)
    if action == "close":
        model.may_be_closed = True
        await resource.aclose()
        return
    with suppress(errors.Rejected):
        if action == "open" and model.is_opened_once:
            await resource.open()
            model.openers += [None]
            return
        async with resource:
            try:
                model.openers += [None]
                await pause(rng)
                if not model.is_opened_once:
                    await wait_briefly(resource)
                elif rng.random() < 0.5:
                    model.check_queue(await store.keys("/held/"))
                model.check_still_open()
            finally:
                model.may_be_closed = True


@pytest.mark.parametrize("seed", series(1, long=50))
@pytest.mark.parametrize("kind", RESOURCES)
async def test_tasks_race_to_open_close_and_reuse(danube_node, danube_store, kind, seed):
    rng, models, cancel_count = random.Random(f"{kind} {seed}"), [], 0
    async with AsyncMetadataStore(danube_node.endpoint) as store, asyncio.timeout(LIMIT_S):
        await store.revision()
        tasks_before = asyncio.all_tasks()
        for _ in range(3 * ROUNDS):
            models.append(model := Model(store, kind))
            actions = rng.choices(("open", "enter", "close"), (2, 3, 1), k=rng.randint(1, 4))
            tasks = [asyncio.create_task(act_in_task(store, model, a, random.Random(rng.random()))) for a in actions]
            for task in rng.choices(tasks, k=rng.randrange(3)):
                await pause(rng)
                cancel_count += task.cancel()
            await asyncio.wait(tasks)
            for task in tasks:
                assert task.cancelled() or task.result() is None
            if model.openers:
                model.check_still_open()
            elif model.is_opened_once:
                assert model.resource.state is State.LOST, "the object is open, but no caller knows"
            await model.resource.aclose()
            if model.is_opened_once:
                with pytest.raises(errors.Rejected):
                    await model.resource.open()
            while asyncio.all_tasks() != tasks_before:
                await store.revision()
        await asyncio.to_thread(check_node_is_clean, danube_store, models, cancel_count)


@pytest.fixture(scope="module")
def separate_node(tmp_path_factory):
    """A node in its own processes, whose threads and descriptors do not count as leaks."""
    with RealNode(tmp_path_factory.mktemp("races") / "data") as node:
        yield node


def act_in_thread(store, model, action):
    resource = model.resource
    if action == "close":
        model.may_be_closed = True
        resource.close()
        return
    with suppress(errors.Rejected):
        if action == "open" and model.is_opened_once:
            resource.open()
            model.openers += [None]  # no call, so no interrupt
            return
        with resource:
            try:
                # Save the interrupt for the exit.
                profile = sys.getprofile()
                sys.setprofile(None)
                model.openers += [None]
                if model.is_opened_once:
                    model.check_queue(store.keys("/held/"))
                else:
                    wait_briefly(resource)
                model.check_still_open()
                sys.setprofile(profile)
            finally:
                model.may_be_closed = True


@pytest.mark.process
@pytest.mark.parametrize("seed", series(1, long=50))
@pytest.mark.parametrize("kind", RESOURCES)
def test_threads_race_to_open_close_and_reuse(separate_node, kind, seed):
    rng, models, interrupts = random.Random(f"{kind} {seed}"), [], []

    def act(action, interrupt):
        barrier.wait(LIMIT_S)
        if interrupt is None:
            act_in_thread(store, model, action)
        else:
            interrupt.run(act_in_thread, store, model, action)

    with assert_no_leaks(), separate_node.store() as store, ThreadPoolExecutor(4) as threads:
        for _ in range(ROUNDS):
            models.append(model := Model(store, kind))
            actions = rng.choices(("open", "enter", "close"), (2, 3, 1), k=rng.randint(2, 4))
            barrier = threading.Barrier(len(actions))
            # A long run counts the skipped points with `visited`, and a short run with `stride`.
            point = rng.randrange(1, 150)
            interrupts.append(Interrupt(point, set(range(point)), Abort, stride=point))
            interrupts[-1].exclude_return_of(managed.ManagedResource.open)
            futures = [threads.submit(act, action, None) for action in actions[1:]]
            act(actions[0], interrupts[-1])
            for future in futures:
                future.result(LIMIT_S)
            if model.openers:
                model.check_still_open()
            elif model.is_opened_once:
                until(lambda model=model: model.resource.state is State.LOST, f"the close after {interrupts[-1]}")
            model.resource.close()
            if model.is_opened_once:
                with pytest.raises(errors.Rejected):
                    model.resource.open()
        check_node_is_clean(store, models, sum(len(interrupt.raised) for interrupt in interrupts))


@pytest.mark.parametrize("kind", OPENED_ONCE)
async def test_second_task_is_rejected_while_first_is_opening(danube_node, kind):
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        resource = OPENED_ONCE[kind](store)
        first, second = await asyncio.gather(resource.open(), resource.open(), return_exceptions=True)
        assert (first, first.state) == (resource, State.CONNECTED)
        assert isinstance(second, errors.Rejected)
        assert "was opened before: create a new object" in str(second)
        await resource.aclose()
        assert await store.lease_list() == []


@pytest.mark.parametrize("kind", ["lease", "lock", "mirror"])
def test_open_can_be_retried_if_nothing_was_started(danube_store, monkeypatch, kind):
    async def fail(*_, **__):
        raise errors.NoConnection("no node responded")

    resource = OPENED_ONCE[kind](danube_store)
    with monkeypatch.context() as patch:
        patch.setattr(AsyncMetadataStore, "_call", fail)
        with pytest.raises(errors.NoConnection), resource:
            pass
    with resource:
        assert resource.state is State.CONNECTED


@pytest.mark.parametrize("kind", ["mirror", "connection"])
async def test_closing_before_background_task_starts_closes_watch(danube_node, kind):
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        async with OPENED_ONCE[kind](store) as resource:
            pass
        assert resource._watch.closed


async def test_mirror_closed_while_opening_does_not_call_on_change(danube_node):
    calls = []
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        mirror = store.mirror("/", on_change=calls.append)
        error, _ = await asyncio.gather(mirror.open(), mirror.aclose(), return_exceptions=True)
    assert (type(error), calls) == (errors.Rejected, [])


@pytest.fixture
def idle_store(danube_store):
    """A store whose background thread has started, so that `open` is the only code to interrupt."""
    danube_store.connection()
    return danube_store


def test_any_base_exception_in_open_releases_lock(idle_store):
    for interrupt in every_interrupt(twice=False, kind=Abort):
        lock = OPENED_ONCE["lock"](idle_store)
        interrupt.exclude_return_of(managed.ManagedResource.open)
        if interrupt.run(lock.open) is lock:
            lock.close()
        until(lambda lock=lock: lock.state is State.LOST, f"the close after {interrupt}")
        until(lambda: not idle_store.keys("/held/"), f"the release after {interrupt}")


def test_interrupted_second_caller_leaves_lock_with_first(idle_store):
    def enter():
        with suppress(errors.Rejected), lock:
            pytest.fail("the lock has two holders")

    with OPENED_ONCE["lock"](idle_store) as lock:
        for interrupt in every_interrupt(twice=False):
            interrupt.run(enter)
            assert idle_store.keys("/held/") == [lock.key], interrupt


async def test_abandoned_open_that_starts_late_opens_nothing(danube_node):
    """The cleanup of an interrupt can overtake its job, and find the object claimed by a caller that then fails."""
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        lock = OPENED_ONCE["lock"](store)
        attempt, rival = managed._OpenAttempt(lock), asyncio.create_task(lock.open())
        await asyncio.wait([rival], timeout=0)
        await attempt.abandon()
        rival.cancel()
        await asyncio.wait([rival])
        await attempt.open()
        assert lock.state is State.LOST


GEVENT_SCRIPT = """
from gevent import monkey; monkey.patch_all()
import random, sys, time
import gevent
from danube_raft import MetadataStore, State

rng, interrupted = random.Random(0), []

def open_lock(lock, opened):
    opened.append(lock.open())

with MetadataStore(sys.argv[1]) as store:
    for number in range(80):
        lock, opened = store.lock(f"/held/{number}", ttl_ms=600_000), []
        if number % 4 == 0:
            started_at = time.monotonic()
            open_lock(lock, opened)
            duration_s = time.monotonic() - started_at
        elif number % 4 == 1:
            greenlet = gevent.spawn(open_lock, lock, opened)
            greenlet.join(rng.uniform(0, 1.5 * duration_s))
            greenlet.kill()
        else:
            with gevent.Timeout(rng.uniform(0, 1.5 * duration_s), False):
                open_lock(lock, opened)
        lock.close() if opened else interrupted.append(lock)
    with gevent.Timeout(20):
        while store.keys("/held/") or any(lock.state is not State.LOST for lock in interrupted):
            gevent.sleep(0.01)
print(bool(interrupted))
"""


@pytest.mark.process
def test_gevent_timeout_or_kill_in_open_releases_lock(danube_node):
    process = run_command(sys.executable, "-c", GEVENT_SCRIPT, danube_node.endpoint)
    assert (process.stdout, process.stderr) == ("True\n", "")
