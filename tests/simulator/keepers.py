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
from tests.simulator.settings import DELETE_MAX_KEYS
from tests.simulator.virtual_loop import Clock, Link, NoContext, VirtualLoop

KEPT = "/kept/"
"""Everything that they write is below this."""
LOCKS = f"{KEPT}locks/"
FENCED = f"{KEPT}fenced/"
"""What the locks protect. A value is the token of its writer."""
NAMES = ("a", "b")
"""Of the locks, and of the keys that go together."""
MANY = (DELETE_MAX_KEYS + 1, 4 * DELETE_MAX_KEYS)
"""Keys that one delete finds."""
PREFIXES = ("/k/", "/", KEPT)
"""What the mirrors show."""
TTL_MS = (300, 3_000)
PAUSE_S = 0.2
LOOKS, LOOK_S = 100, 0.05
"""How often a mirror is compared with its reports in the end, and the pause between two looks."""
ABANDON_S = 60
"""More than any request or lease of theirs takes to end by itself."""


class Seen:
    def __init__(self, prefix):
        self.prefix = prefix
        self.contents = []
        """At some moments: its revision, and the records then."""
        self.told = {}
        """What its reports of changes make of it."""
        self.reported = 0
        """The last revision that it has reported."""

    def changed(self, events):
        """The mirror reports changes. The first report may be empty."""
        for event in events:
            before = None if event.previous is None else event.previous.mod_revision
            if self.told.pop(event.key, None) != before:
                raise Violation(f"a mirror reported the wrong previous record for {event}")
            if event.kind == "put":
                self.told[event.key] = event.revision
        revision = max([event.revision for event in events], default=1)
        if revision <= self.reported:
            raise Violation(f"a mirror has reported revision {revision} after {self.reported}")
        self.reported = revision

    def has_told(self):
        """Whether the reports lead to the last contents."""
        return self.told == self.contents[-1][1]

    def look(self, mirror):
        """Remember what the mirror shows now."""
        shown = {key: record.mod_revision for key, record in mirror.items()}
        self.contents.append((mirror.revision, shown))


class Keeper:
    def __init__(self, number, endpoints, schedule, connections, source, held):
        self.counts = Counter()
        self.seen = []
        self.running = True
        self._number = number
        self._random = source
        self._held = held
        self._loop = VirtualLoop(schedule)
        self._store = AsyncMetadataStore(endpoints, timeout_ms=source.choice((1_000, 5_000)), key_file="")
        pool = self._store._pool
        pool.session = ClientSession(rng=source)
        pool.channel.context.term()
        pool.channel.context = NoContext()
        pool.channel.connect = partial(Link, connections, number, self._loop)
        # The garbage collector runs at arbitrary times, so it must not schedule anything in the simulation.
        pool.channel.abandon = lambda: False
        self._task = None

    def abandon(self, schedule):
        """Cancel the program. What it still does happens in this schedule."""
        self.running = False
        self._loop.move_to(schedule)
        if self._task is not None:
            self._loop.call_soon(self._task.cancel)

    def begin(self):
        self._loop.call_soon(self._start)

    def _start(self):
        self._task = self._loop.create_task(self._run())

    @property
    def is_over(self):
        if self._task is None or not self._task.done():
            return False
        self._task.result()
        return True

    async def _run(self):
        async with self._store:
            while self.running:
                # A program starts again, as long as there are no nodes for it.
                with suppress(errors.DanubeRaftError):
                    await self._work()

    async def _work(self):
        seen = Seen(self._random.choice(PREFIXES))
        self.seen.append(seen)
        async with self._store.mirror(seen.prefix, on_change=seen.changed) as mirror:
            self.counts["mirrors"] += 1
            while self.running:
                seen.look(mirror)
                await self._loop.passes(self._random.expovariate(1 / PAUSE_S))
                with suppress(errors.DanubeRaftError):
                    await self._random.choice((self._write, self._sweep, self._lock, self._empty))(mirror)
                if mirror.state is State.LOST:
                    raise Violation(f"a mirror failed: {mirror._contents.error}")
                self.counts["mirrors_suspended"] += mirror.state is State.SUSPENDED
            await self._finish(mirror, seen)

    async def _finish(self, mirror, seen):
        """In the end every mirror shows everything, and has reported it."""
        while not self.counts["mirrors_complete"]:
            # A node may have little room for reads.
            with suppress(errors.DanubeRaftError):
                await mirror.wait(await self._store.revision(consistency="linearizable"))
                self.counts["mirrors_complete"] += 1
        for _ in range(LOOKS):
            # A report comes a moment after its revision, and others may still change something.
            seen.look(mirror)
            if seen.has_told():
                return
            await self._loop.passes(LOOK_S)
        raise Violation(f"a mirror reported {seen.told} but contains {seen.contents[-1][1]}")

    async def _write(self, mirror):
        """Write something, and find it in the mirror."""
        key = f"{KEPT}{self._number}"
        written = await self._store.put(key, self.counts["mirror_waits"])
        await mirror.wait(written.revision, 3_000)
        self.counts["mirror_waits"] += 1
        if mirror.revision < written.revision or (mirror._contents.prefix == KEPT and key not in mirror):
            raise Violation(f"{mirror} does not show revision {written.revision}, after waiting for it")

    async def _sweep(self, _mirror):
        """Two keys end with their lease, in one revision, which a mirror reports as a whole."""
        lease = await self._store.lease_grant(TTL_MS[1])
        for name in NAMES:
            await self._store.put(f"{KEPT}{self._number}/{name}", name, lease=lease)
        await self._store.lease_revoke(lease)

    async def _empty(self, _mirror):
        """Delete the same keys twice, each time with one request."""
        self.counts["keepers_emptied"] += 1
        prefix = f"{KEPT}{self._store._pool.session.client_id}/{self.counts['keepers_emptied']}/"
        for _ in range(2):
            count = self._random.randrange(*MANY)
            for number in range(count):
                await self._store.put(f"{prefix}{number}", number)
            await self._loop.passes(self._random.expovariate(1 / PAUSE_S))
            removed = await self._store.delete_prefix(prefix)
            if removed != count:
                raise Violation(f"{removed} of {count} keys below {prefix} were deleted")
            self.counts["large_deletes"] += 1

    async def _lock(self, _mirror):
        """Take a lock, and write what it protects."""
        name = self._random.choice(NAMES)
        ttl_ms = self._random.randrange(*TTL_MS)
        lock = self._store.lock(LOCKS + name, ttl_ms=ttl_ms, wait_ms=5_000)
        try:
            if self._random.random() < 0.5:
                async with lock:
                    await self._use(name, lock)
            else:
                # Nothing cancels this one. It finds out when its writes have no effect.
                async with aclosing(await lock.open()):
                    await self._use(name, lock)
        except errors.LeaseNotFound:
            self.counts["kept_locks_lost"] += 1

    async def _use(self, name, lock):
        self._check_alone(name, lock)
        self.counts["kept_locks"] += 1
        for _ in range(self._random.randrange(5)):
            if self._random.random() < 0.2:
                # The next request is made, and leaves when the program goes on.
                self._loop.stop_for(self._random.randrange(3 * lock.ttl_ms) * MS)
                self.counts["keepers_stopped"] += 1
            await self._write_fenced(name, lock)
            await self._loop.passes(self._random.random() * lock.ttl_ms / 1_000)

    async def _write_fenced(self, name, lock):
        outcome = await self._store.txn(when(lock.fence).then(Key(FENCED + name).put(lock.token)))
        self.counts["kept_fenced_off"] += not outcome
        if not outcome and self._held.get(name) is lock and lock.state is State.CONNECTED:
            raise Violation(f"{lock.key} is gone, but its owner still considers the lock held")

    def _check_alone(self, name, lock):
        other = self._held.get(name)
        if other is not None and other.state is not State.LOST and lock.state is not State.LOST:
            raise Violation(f"{other.key} and {lock.key} both consider the lock held")
        self._held[name] = lock


class Keepers:
    def __init__(self, count, machines, endpoints, schedule, connections, source_of):
        self._schedule = schedule
        held = {}
        self.all = [
            Keeper(number % machines, endpoints, schedule, connections, source_of(f"keeper {number}"), held)
            for number in range(count)
        ]

    def begin(self):
        for keeper in self.all:
            keeper.begin()

    def stop(self):
        for keeper in self.all:
            keeper.running = False

    def are_over(self):
        return all(keeper.is_over for keeper in self.all)

    def abandon(self):
        """Let all of them end that have not, in a time of their own, in which no node answers."""
        schedule = Schedule()
        schedule.now = self._schedule.now
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(link, "time", Clock(schedule))
            for keeper in self.all:
                keeper.abandon(schedule)
            schedule.run_until(schedule.now + ABANDON_S * SECOND)

    @property
    def counts(self):
        return sum((keeper.counts for keeper in self.all), Counter())
