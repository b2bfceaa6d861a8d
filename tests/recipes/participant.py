"""A process that uses one recipe until it is killed: `python participant.py ENDPOINTS RECIPE threads|tasks`.

Its fenced writes under `/log/` tell the test when it has held the recipe.
"""

import asyncio
import itertools
import sys
from contextlib import suppress

from danube_raft import AsyncMetadataStore, DanubeRaftError, Key, MetadataStore, recipes, when

NAME = "/recipe"
TTL_MS = 2_000
SIZE = 2
"""The limit of the semaphore, and the count of the barrier."""
WRITES_PER_BLOCK = 3
ROLES = {"Semaphore": ["slot"], "ReadWriteLock": ["reader", "reader", "writer"], "Barrier": ["participant"]}


def create_recipe(store, kind, class_prefix):
    arguments = [SIZE] if kind in ("Semaphore", "Barrier") else []
    return getattr(recipes, class_prefix + kind)(store, NAME, *arguments)


def build_write(lock, role, number):
    return when(lock.fence).then(Key(f"/log/{lock.token}/{number}").put([role, lock.key]))


def build_result(task):
    if task.value == "bad":
        raise ValueError("a bad task")
    return Key(f"/log/{task.id}").put(task.attempt)


def run_thread(endpoints, kind):
    store = MetadataStore(endpoints, key_file="")
    recipe = create_recipe(store, kind, "")
    if kind == "TaskQueue":
        recipe.work(lambda task: task.complete(build_result(task)), ttl_ms=TTL_MS, retry_delay_ms=50)
    for role in itertools.cycle(ROLES[kind]):
        with suppress(DanubeRaftError):
            with getattr(recipe, role)(ttl_ms=TTL_MS) as lock:
                for number in range(WRITES_PER_BLOCK):
                    store.txn(build_write(lock, role, number))
            store.put(f"/left/{lock.token}", lock.key)


async def run_task(endpoints, kind):
    store = AsyncMetadataStore(endpoints, key_file="")
    recipe = create_recipe(store, kind, "Async")
    if kind == "TaskQueue":
        await recipe.work(lambda task: task.complete(build_result(task)), ttl_ms=TTL_MS, retry_delay_ms=50)
    for role in itertools.cycle(ROLES[kind]):
        with suppress(DanubeRaftError):
            async with getattr(recipe, role)(ttl_ms=TTL_MS) as lock:
                for number in range(WRITES_PER_BLOCK):
                    await store.txn(build_write(lock, role, number))
            await store.put(f"/left/{lock.token}", lock.key)


if __name__ == "__main__":
    endpoints, kind, client = sys.argv[1:]
    if client == "threads":
        run_thread(endpoints, kind)
    else:
        asyncio.run(run_task(endpoints, kind))
