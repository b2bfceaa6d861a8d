"""A program whose callbacks use asyncio and Django. Arguments: the endpoint, a seed, and `gevent` or not.

It tries each action alone and then random sequences of actions, in the first call of `on_change`, in a later call and
in a listener. Each action must record its name exactly once per call. It prints one line per sequence.
"""

# ruff: noqa: TID251 -- the sleeps only yield

import sys

if "gevent" in sys.argv:
    from gevent import monkey

    monkey.patch_all()

import asyncio
import logging
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import django
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connection

from danube_raft import MetadataStore, State

LIMIT_S = 20

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
records, failures = [], []
shared_executor = ThreadPoolExecutor(1)


async def record(name):
    await asyncio.sleep(0)
    records.append(name)


def query(name):
    with connection.cursor() as cursor:
        records.append(cursor.execute("SELECT %s", [name]).fetchone()[0])


async def query_in_task(name):
    try:
        query("a query in a task")
    except SynchronousOnlyOperation:
        records.append(name)


async def use_executor(name):
    await asyncio.get_running_loop().run_in_executor(shared_executor, int)
    with ThreadPoolExecutor(1) as executor:
        await asyncio.get_running_loop().run_in_executor(executor, records.append, name)


def expect_no_loop(name):
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        records.append(name)


def get_or_create_loop(name):
    try:
        loop = asyncio.get_event_loop()
    except RuntimeError:
        loop = asyncio.new_event_loop()
        asyncio.set_event_loop(loop)
    loop.run_until_complete(asyncio.gather(record(name)))
    asyncio.set_event_loop(None)
    loop.close()


ACTIONS = {
    "no loop": expect_no_loop,
    "Django": query,
    "asyncio.run": lambda name: asyncio.run(record(name)),
    "async_to_sync": lambda name: async_to_sync(record)(name),  # noqa: PLW0108 -- created inside the callback
    "get or create a loop": get_or_create_loop,
}
ASYNC_ACTIONS = {
    "async def": record,
    "create_task": lambda name: asyncio.create_task(record(name)),
    "to_thread": lambda name: asyncio.to_thread(records.append, name),
    "executor": use_executor,
    "Django protects tasks": query_in_task,
}


def check_sequence(names):
    def callback(argument):
        if argument not in (State.CONNECTED, State.SUSPENDED):
            for name in names:
                ACTIONS[name](name)

    async def async_callback(argument):
        if argument not in (State.CONNECTED, State.SUSPENDED):
            await ASYNC_ACTIONS[names[0]](names[0])

    check_callback(async_callback if names[0] in ASYNC_ACTIONS else callback, names)


def check_callback(callback, names):
    records.clear()
    failures.clear()
    key, deadline = f"/callbacks/{os.getpid()}", time.monotonic() + LIMIT_S
    with store.mirror(key, on_change=callback):
        store.put(key, 1)
        lock = store.lock("/locks" + key).open()
        lock.add_listener(callback)
        store.lease_revoke(lock)
        while len(records) < 3 * len(names) and not failures and time.monotonic() < deadline:
            time.sleep(0.002)
        lock.close()
    assert (sorted(records), failures) == (sorted(3 * names), []), (records, failures)


logging.getLogger("asyncio").addFilter(lambda entry: entry.exc_info and failures.append(entry.exc_info[1]))
generator = random.Random(int(sys.argv[2]))
sequences = [[name] for name in ACTIONS | ASYNC_ACTIONS]
with MetadataStore(sys.argv[1], timeout_ms=1_000 * LIMIT_S) as store:
    for sequence in sequences + [generator.choices(list(ACTIONS), k=6) for _ in range(3)]:
        try:
            check_sequence(sequence)
            print(f"{' + '.join(sequence)}: ok")
        except Exception as error:  # noqa: BLE001 -- the test shows the output
            print(f"{' + '.join(sequence)}: {error!r}")
