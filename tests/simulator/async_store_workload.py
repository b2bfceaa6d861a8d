"""asyncio applications that use the real store's mirrors and locks (`client/aio/mirror.py`, `client/aio/lease.py`).

- Each has a mirror. It writes a key, and waits until the mirror shows the write.
- All compete for the same locks. The holder writes the protected key in a transaction with the lock's fence. Sometimes
  the whole application pauses for longer than the lock's TTL, and then continues unaware.
- Each deletes many of its own keys, which takes several revisions. The response must have the exact count, whichever
  nodes took part, and keys written later must survive.

No two applications may believe that they hold the same lock at the same time. `checks/mirrors.py` compares the mirror
states with the log.
"""

from collections import Counter
from contextlib import aclosing, suppress
from functools import partial

import pytest

from danube_raft import AsyncMetadataStore, Key, errors, when
from danube_raft.client.core import link
from danube_raft.client.core.session import ClientSession
from danube_raft.client.state import State
from tests.simulator.checks.facts import Violation
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.simulator.settings import MAX_DELETE_KEYS
from tests.simulator.virtual_loop import SimulatedLink, StubContext, VirtualLoop, VirtualTimeModule

ASYNC_STORE_PREFIX = "/kept/"
"""The prefix of all keys that this workload writes."""
LOCKS_PREFIX = f"{ASYNC_STORE_PREFIX}locks/"
FENCED_PREFIX = f"{ASYNC_STORE_PREFIX}fenced/"
"""The prefix of the keys that the locks protect. Each value is its writer's fencing token."""
LOCK_NAMES = ("a", "b")
"""The names of the locks, and of the keys that share a lease."""
LARGE_DELETE_KEY_COUNT_RANGE = (MAX_DELETE_KEYS + 1, 4 * MAX_DELETE_KEYS)
"""The range of the number of keys in a large delete."""
MIRROR_PREFIXES = ("/k/", "/", ASYNC_STORE_PREFIX)
"""The prefixes that a mirror may cover."""
TTL_RANGE_MS = (300, 3_000)
MEAN_THINK_TIME_S = 0.2
FINAL_MIRROR_POLL_COUNT, POLL_INTERVAL_S = 100, 0.05
"""The number of final comparisons of a mirror with its change reports, and the pause between them."""
CANCELLATION_TIMEOUT_S = 60
"""An upper bound on the time until any request of this workload times out, or any lease expires."""


class MirrorHistory:
    def __init__(self, prefix):
        self.prefix = prefix
        self.samples = []
        """(revision, {key: mod_revision}) of the mirror at each sampled moment."""
        self.contents_from_events = {}
        """{key: mod_revision}, as reconstructed from the mirror's change reports."""
        self.last_event_revision = 0
        """The last revision that the mirror has reported."""

    def on_change(self, events):
        """Check and record a change report of the mirror. The first report may be empty."""
        for event in events:
            previous_revision = None if event.previous is None else event.previous.mod_revision
            if self.contents_from_events.pop(event.key, None) != previous_revision:
                raise Violation(f"a mirror reported the wrong previous record for {event}")
            if event.kind == "put":
                self.contents_from_events[event.key] = event.revision
        revision = max([event.revision for event in events], default=1)
        if revision <= self.last_event_revision:
            raise Violation(f"a mirror has reported revision {revision} after {self.last_event_revision}")
        self.last_event_revision = revision

    def do_events_match_last_sample(self):
        """Whether the change reports add up to the last sample."""
        return self.contents_from_events == self.samples[-1][1]

    def sample(self, mirror):
        """Record the mirror's current revision and contents."""
        mod_revisions = {key: record.mod_revision for key, record in mirror.items()}
        self.samples.append((mirror.revision, mod_revisions))


class AsyncStoreApplication:
    def __init__(self, host, endpoints, scheduler, connections, rng, lock_holders):
        self.counts = Counter()
        self.mirror_histories = []
        self.running = True
        self._host = host
        self._rng = rng
        self._lock_holders = lock_holders
        self._loop = VirtualLoop(scheduler)
        self._store = AsyncMetadataStore(endpoints, timeout_ms=rng.choice((1_000, 5_000)), key_file="")
        connection_pool = self._store._pool
        connection_pool.session = ClientSession(rng=rng)
        connection_pool.channel.context.term()
        connection_pool.channel.context = StubContext()
        connection_pool.channel.connect = partial(SimulatedLink, connections, host, self._loop)
        # The garbage collector runs at arbitrary times, so it must not schedule anything in the simulation.
        connection_pool.channel.abandon = lambda: False
        self._task = None

    def abandon(self, schedule):
        """Cancel the application. Its cleanup runs in `schedule`."""
        self.running = False
        self._loop.move_to_schedule(schedule)
        if self._task is not None:
            self._loop.call_soon(self._task.cancel)

    def start(self):
        self._loop.call_soon(self._create_task)

    def _create_task(self):
        self._task = self._loop.create_task(self._run())

    @property
    def is_finished(self):
        if self._task is None or not self._task.done():
            return False
        self._task.result()
        return True

    async def _run(self):
        async with self._store:
            while self.running:
                # Restart the application whenever it fails because the cluster is unavailable.
                with suppress(errors.DanubeRaftError):
                    await self._run_with_mirror()

    async def _run_with_mirror(self):
        mirror_history = MirrorHistory(self._rng.choice(MIRROR_PREFIXES))
        self.mirror_histories.append(mirror_history)
        async with self._store.mirror(mirror_history.prefix, on_change=mirror_history.on_change) as mirror:
            self.counts["mirrors"] += 1
            while self.running:
                mirror_history.sample(mirror)
                await self._loop.sleep_virtual_time(self._rng.expovariate(1 / MEAN_THINK_TIME_S))
                with suppress(errors.DanubeRaftError):
                    await self._rng.choice(
                        (
                            self._write_and_await_mirror,
                            self._revoke_leased_keys,
                            self._acquire_lock,
                            self._delete_many_keys,
                        )
                    )(mirror)
                if mirror.state is State.LOST:
                    raise Violation(f"a mirror failed: {mirror._contents.error}")
                self.counts["mirrors_suspended"] += mirror.state is State.SUSPENDED
            await self._check_final_mirror(mirror, mirror_history)

    async def _check_final_mirror(self, mirror, mirror_history):
        """Check that the mirror reaches the final revision, and that it has reported all of its contents."""
        while not self.counts["mirrors_complete"]:
            # A node with a small queue may reject the read as overloaded.
            with suppress(errors.DanubeRaftError):
                await mirror.wait(await self._store.revision(consistency="linearizable"))
                self.counts["mirrors_complete"] += 1
        for _ in range(FINAL_MIRROR_POLL_COUNT):
            # A report slightly lags its revision, and other clients may still be writing.
            mirror_history.sample(mirror)
            if mirror_history.do_events_match_last_sample():
                return
            await self._loop.sleep_virtual_time(POLL_INTERVAL_S)
        raise Violation(
            f"a mirror reported {mirror_history.contents_from_events} but contains {mirror_history.samples[-1][1]}"
        )

    async def _write_and_await_mirror(self, mirror):
        """Write a key, and check that the mirror contains it after `wait`."""
        key = f"{ASYNC_STORE_PREFIX}{self._host}"
        put_result = await self._store.put(key, self.counts["mirror_waits"])
        await mirror.wait(put_result.revision, 3_000)
        self.counts["mirror_waits"] += 1
        if mirror.revision < put_result.revision or (
            mirror._contents.prefix == ASYNC_STORE_PREFIX and key not in mirror
        ):
            raise Violation(f"{mirror} does not show revision {put_result.revision}, after waiting for it")

    async def _revoke_leased_keys(self, _mirror):
        """Revoke a lease with two keys. They are deleted in one revision, which a mirror must report atomically."""
        lease = await self._store.lease_grant(TTL_RANGE_MS[1])
        for key_suffix in LOCK_NAMES:
            await self._store.put(f"{ASYNC_STORE_PREFIX}{self._host}/{key_suffix}", key_suffix, lease=lease)
        await self._store.lease_revoke(lease)

    async def _delete_many_keys(self, _mirror):
        """Create many keys and delete them with one request, twice under the same prefix."""
        self.counts["large_delete_rounds"] += 1
        prefix = f"{ASYNC_STORE_PREFIX}{self._store._pool.session.client_id}/{self.counts['large_delete_rounds']}/"
        for _ in range(2):
            key_count = self._rng.randrange(*LARGE_DELETE_KEY_COUNT_RANGE)
            for key_number in range(key_count):
                await self._store.put(f"{prefix}{key_number}", key_number)
            await self._loop.sleep_virtual_time(self._rng.expovariate(1 / MEAN_THINK_TIME_S))
            # The client tries an atomic delete first, so the count also shows that its rejection deleted nothing.
            deleted_count = await self._store.delete_prefix(prefix, atomic=False)
            if deleted_count != key_count:
                raise Violation(f"{deleted_count} of {key_count} keys below {prefix} were deleted")
            self.counts["large_deletes"] += 1

    async def _acquire_lock(self, _mirror):
        """Acquire a lock, and write the key that it protects."""
        name = self._rng.choice(LOCK_NAMES)
        ttl_ms = self._rng.randrange(*TTL_RANGE_MS)
        lock = self._store.lock(LOCKS_PREFIX + name, ttl_ms=ttl_ms, wait_ms=5_000)
        try:
            if self._rng.random() < 0.5:
                async with lock:
                    await self._write_while_holding_lock(name, lock)
            else:
                # With `open`, losing the lock does not cancel the task. Only its fenced writes fail.
                async with aclosing(await lock.open()):
                    await self._write_while_holding_lock(name, lock)
        except errors.LeaseNotFound:
            self.counts["store_locks_lost"] += 1

    async def _write_while_holding_lock(self, name, lock):
        self._check_mutual_exclusion(name, lock)
        self.counts["store_locks_acquired"] += 1
        for _ in range(self._rng.randrange(5)):
            if self._rng.random() < 0.2:
                # The next request is created now, but is sent only when the application resumes.
                self._loop.pause_for(self._rng.randrange(3 * lock.ttl_ms) * MS)
                self.counts["lock_holders_paused"] += 1
            await self._write_with_fencing_token(name, lock)
            await self._loop.sleep_virtual_time(self._rng.random() * lock.ttl_ms / 1_000)

    async def _write_with_fencing_token(self, name, lock):
        txn_result = await self._store.txn(when(lock.fence).then(Key(FENCED_PREFIX + name).put(lock.token)))
        self.counts["store_writes_fenced_off"] += not txn_result
        if not txn_result and self._lock_holders.get(name) is lock and lock.state is State.CONNECTED:
            raise Violation(f"{lock.key} is gone, but its owner still considers the lock held")

    def _check_mutual_exclusion(self, name, lock):
        previous_holder = self._lock_holders.get(name)
        if previous_holder is not None and previous_holder.state is not State.LOST and lock.state is not State.LOST:
            raise Violation(f"{previous_holder.key} and {lock.key} both consider the lock held")
        self._lock_holders[name] = lock


class AsyncStoreWorkload:
    def __init__(self, application_count, host_count, endpoints, scheduler, connections, make_rng):
        self._schedule = scheduler
        lock_holders = {}
        self.applications = [
            AsyncStoreApplication(
                application_number % host_count,
                endpoints,
                scheduler,
                connections,
                make_rng(f"keeper {application_number}"),
                lock_holders,
            )
            for application_number in range(application_count)
        ]

    def start(self):
        for application in self.applications:
            application.start()

    def stop(self):
        for application in self.applications:
            application.running = False

    def is_finished(self):
        return all(application.is_finished for application in self.applications)

    def mirror_revisions(self):
        """Return the last revision that each application's newest mirror has reported."""
        return [
            application.mirror_histories[-1].last_event_revision
            for application in self.applications
            if application.mirror_histories
        ]

    def abandon(self):
        """Cancel the applications that are still running, in a separate schedule in which no node responds."""
        schedule = Schedule()
        schedule.now = self._schedule.now
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(link, "time", VirtualTimeModule(schedule))
            for application in self.applications:
                application.abandon(schedule)
            schedule.run_until(schedule.now + CANCELLATION_TIMEOUT_S * SECOND)

    @property
    def counts(self):
        return sum((application.counts for application in self.applications), Counter())
