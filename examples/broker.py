"""A broker of a messaging system that keeps its metadata in danube-raft.

    python broker.py NAME ENDPOINTS [SPEED]

A broker has one lease for its registration, its leadership and its locks, so it loses them together, and never leads or
holds a lock while it is unregistered. It saves the cursors of its topics, reports its load, and mirrors the metadata
that it needs. The elected leader reassigns the topics of dead brokers. With SPEED 8, leases expire and periodic work
runs eight times as fast.

    /brokers/BROKER         the registration of a live broker, deleted when its lease expires
    /topics/BROKER/TOPIC    assigns the topic to the broker
    /cursors/TOPIC          the read position of the subscribers
    /load/BROKER            the latest load report
    /policies/NAMESPACE     settings that operators change
    /leader/LEASE           the candidates in the election; the leader adds the number of brokers that it manages
    /locks/offload/LEASE    the queue for cold storage, which takes one upload at a time
    /offloads/BROKER        the time of the broker's latest upload
    /moved-topics           how many topics the leaders have reassigned
"""

from __future__ import annotations

import asyncio
import logging
import random
import sys
import time
from contextlib import AsyncExitStack, aclosing
from functools import partial
from itertools import count
from operator import add

from danube_raft import AsyncLease, AsyncLock, AsyncMetadataStore, AsyncMirror, Key, errors, when

LEASE_S = 32.0
REPORT_S = 30.0
CURSOR_S = 10.0
OFFLOAD_S = 5.0
TIMEOUT_MS = 30_000
REPORT_BYTES = 200_000
CURSOR_GROUPS = 100
"""Cursors are saved in this many staggered groups, rather than all at once."""
TOPICS_PER_MOVE = 20
"""The number of topics that one transaction moves."""


class Broker:
    """One broker, for the lifetime of its registration."""

    def __init__(self, name: str, store: AsyncMetadataStore, speed: float) -> None:
        self.name = name
        self.store = store
        self.speed = speed
        self.election = store.election("/leader")
        self.ttl_ms = round(LEASE_S / speed * 1_000)

    async def run(self) -> None:
        """Serve until the registration is lost or a request fails. Errors of tasks are raised as a group."""
        async with AsyncExitStack() as stack:
            lease = await stack.enter_async_context(self.store.lease(self.ttl_ms))
            await self.register(lease)
            prefixes = ("/brokers/", "/topics/", "/load/", "/policies/")
            brokers, topics, *_ = [await stack.enter_async_context(self.store.mirror(prefix)) for prefix in prefixes]
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.save_cursors(topics))
                tasks.create_task(self.offload(lease))
                tasks.create_task(self.lead(lease, brokers, topics))
                tasks.create_task(self.follow_leader())
                await self.report_load()

    async def register(self, lease: AsyncLease) -> None:
        """Wait until the name is free, and take it. A plain put would unregister a predecessor that may still lead."""
        key = Key(f"/brokers/{self.name}")
        registration = when(key.is_absent()).then(key.put("serving", lease=lease))
        while not await self.store.txn(registration):  # noqa: ASYNC110 -- only after a restart
            await asyncio.sleep(1 / self.speed)

    async def report_load(self) -> None:
        """Publish this broker's load periodically."""
        while True:
            await self.store.put(f"/load/{self.name}", random.randbytes(REPORT_BYTES // 2).hex())
            await asyncio.sleep(REPORT_S / self.speed)

    async def save_cursors(self, topics: AsyncMirror) -> None:
        """Save the cursor of each topic every CURSOR_S seconds."""
        async with asyncio.TaskGroup() as saves:
            for tick in count():
                for key in topics.children(f"/topics/{self.name}")[tick % CURSOR_GROUPS :: CURSOR_GROUPS]:
                    saves.create_task(self.store.put(f"/cursors/{key.split('/')[3]}", time.time_ns()))
                await asyncio.sleep(CURSOR_S / CURSOR_GROUPS)

    async def offload(self, lease: AsyncLease) -> None:
        """Upload old messages to cold storage periodically, in turn with the other brokers."""
        while True:
            async with self.store.lock("/locks/offload", value={"broker": self.name}, lease=lease) as lock:
                await asyncio.sleep(OFFLOAD_S / self.speed)  # the upload
                await self.store.txn(when(lock.fence).then(Key(f"/offloads/{self.name}").put(time.time_ns())))
            await asyncio.sleep(OFFLOAD_S / self.speed)

    async def follow_leader(self) -> None:
        """Log each change of the leader, and of what it proclaims."""
        async with aclosing(self.election.observe()) as leaders:
            async for leader in leaders:
                logging.info("broker %s sees the leader %s", self.name, None if leader is None else leader.value)

    async def lead(self, lease: AsyncLease, brokers: AsyncMirror, topics: AsyncMirror) -> None:
        """Campaign for leadership, and reassign topics while this broker is the leader."""
        async with self.election.campaign({"broker": self.name}, lease=lease) as leadership:
            proclaimed_count = None
            while True:
                live_brokers = [key.split("/")[2] for key in brokers]
                if len(live_brokers) != proclaimed_count:
                    proclaimed_count = len(live_brokers)
                    await leadership.proclaim({"broker": self.name, "manages": proclaimed_count})
                if moved_count := await self.move_topics(leadership, live_brokers, topics):
                    await self.store.update("/moved-topics", partial(add, moved_count), default=0)
                await asyncio.sleep(1 / self.speed)

    async def move_topics(self, leadership: AsyncLock, live_brokers: list[str], topics: AsyncMirror) -> int:
        """Reassign the topics of dead brokers, and return their number. The fence stops a deposed leader."""
        if not live_brokers:
            return 0
        moved_count = 0
        orphans = [key for key in topics if key.split("/")[2] not in live_brokers]
        for start in range(0, len(orphans), TOPICS_PER_MOVE):
            new_owner = random.choice(live_brokers)
            moves = [
                (Key(key), Key(f"/topics/{new_owner}/{key.split('/')[3]}"))
                for key in orphans[start : start + TOPICS_PER_MOVE]
            ]
            outcome = await self.store.txn(
                when(leadership.fence, Key(f"/brokers/{new_owner}").exists(), *(old.exists() for old, _ in moves)).then(
                    *(old.delete() for old, _ in moves), *(new.put("moved") for _, new in moves)
                )
            )
            if outcome:
                moved_count += len(moves)
        return moved_count


async def main(name: str, endpoints: str, speed: str = "1") -> None:
    """Run one broker, and register it again after a lost lease or an outage of any length."""
    async with AsyncMetadataStore(endpoints, timeout_ms=TIMEOUT_MS) as store:
        while True:
            try:
                await Broker(name, store, float(speed)).run()
            except* (errors.Unauthenticated, errors.PermissionDenied, errors.InvalidArgument):
                raise  # a retry cannot fix the configuration
            except* errors.DanubeRaftError as failures:
                logging.warning("broker %s registers again after %r", name, failures.exceptions[0])
            await asyncio.sleep(1 / float(speed))


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    asyncio.run(main(*sys.argv[1:]))
