"""A program whose synchronous callbacks use asyncio and Django. Arguments: the endpoint, a seed, and `gevent` or not.

It tries each action alone and then random sequences of actions, in the first call of `on_change`, in a later call and
in a listener. Each action must record its name exactly once per call. It prints one line per sequence.
"""

# ruff: noqa: TID251 -- the sleeps only yield

import sys

if "gevent" in sys.argv:
    from gevent import monkey

    monkey.patch_all()

import asyncio
import contextvars
import logging
import os
import random
import threading
import time
from asyncio import create_task
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial

import django
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connection

from danube_raft import MetadataStore, State

LIMIT_S = 20
GETTERS = asyncio.get_running_loop, asyncio.events.get_running_loop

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


def create_task_in_block(name):
    with nullcontext():
        return create_task(record(name))


def get_loop_in_block(name):
    try:
        with nullcontext():
            return asyncio.get_running_loop().create_task(record(name))
    except Exception as error:  # noqa: BLE001 -- as an application logs any error
        failures.append(error)


def get_or_create_loop(name):
    try:
        loop = asyncio.get_event_loop()
    except RuntimeError:
        loop = asyncio.new_event_loop()
        asyncio.set_event_loop(loop)
    loop.run_until_complete(asyncio.gather(record(name)))
    asyncio.set_event_loop(None)
    loop.close()


def run_in_any_loop(name, should_close=False, wrap=lambda _, coroutine: coroutine):
    try:
        loop = asyncio.get_event_loop()
    except Exception:  # noqa: BLE001 -- the idiom under test
        loop = asyncio.new_event_loop()
        asyncio.set_event_loop(loop)
    count = records.count(name)
    loop.run_until_complete(wrap(loop, record(name)))
    assert records.count(name) == count + 1
    asyncio.set_event_loop(None)
    if should_close:
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()


async def await_task(loop, coroutine):
    await loop.create_task(coroutine)


def leave_task_behind(name):
    async def record_later():
        await asyncio.sleep(0.02)
        records.append(name)

    async def start(loop):
        return loop.create_task(record_later())

    asyncio.get_event_loop().run_until_complete(start(asyncio.get_event_loop()))


def check_other_thread(name):
    def try_to_create_task():
        try:
            create_task(None).cancel()
        except RuntimeError:
            records.append(name)

    thread = threading.Thread(target=contextvars.copy_context().run, args=(try_to_create_task,))
    thread.start()
    thread.join()


def check_task_starts_later(name):
    task = create_task(asyncio.sleep(0))
    store.revision()
    records.append("an early task" if task.done() else name)


ACTIONS = {
    "create_task": lambda name: asyncio.create_task(record(name)),
    "create_task in a block": create_task_in_block,
    "ensure_future": lambda name: asyncio.ensure_future(record(name)),
    "gather": lambda name: asyncio.gather(asyncio.sleep(0)).add_done_callback(lambda _: records.append(name)),
    "get_running_loop": lambda name: asyncio.get_running_loop().create_task(record(name)),
    "get_running_loop in a block": get_loop_in_block,
    "get_event_loop": lambda name: asyncio.get_event_loop().call_later(0.001, records.append, name),
    "run_coroutine_threadsafe": lambda name: asyncio.run_coroutine_threadsafe(record(name), asyncio.get_event_loop()),
    "to_thread": lambda name: create_task(asyncio.to_thread(records.append, name)),
    "executor": lambda name: create_task(use_executor(name)),
    "task starts later": check_task_starts_later,
    "Django protects tasks": lambda name: create_task(query_in_task(name)),
    "other threads get no loop": check_other_thread,
    "Django": query,
    "asyncio.run": lambda name: asyncio.run(record(name)),
    "async_to_sync": lambda name: async_to_sync(record)(name),  # noqa: PLW0108 -- created inside the callback
    "get or create a loop": get_or_create_loop,
    "except Exception": run_in_any_loop,
    "except Exception, then close": lambda name: run_in_any_loop(name, should_close=True),
}
WRAPPERS = {
    "gather": lambda _, coroutine: asyncio.gather(asyncio.gather(coroutine), asyncio.sleep(0.001)),
    "create_task": lambda loop, coroutine: loop.create_task(coroutine),
    "wait": lambda _, coroutine: asyncio.wait([asyncio.ensure_future(coroutine)], timeout=LIMIT_S / 10),
    "wait_for": lambda _, coroutine: asyncio.wait_for(asyncio.gather(coroutine), None),
    "an inner task": await_task,
}
ACTIONS |= {f"except Exception, {name}": partial(run_in_any_loop, wrap=wrap) for name, wrap in WRAPPERS.items()}


def check_sequence(names):
    def callback(argument):
        if argument not in (State.CONNECTED, State.SUSPENDED):
            for name in names:
                ACTIONS[name](name)

    async def async_callback(argument):
        if argument not in (State.CONNECTED, State.SUSPENDED):
            await record("async def")

    def leaving_callback(argument):
        if argument not in (State.CONNECTED, State.SUSPENDED):
            leave_task_behind("task left behind")

    check_callback({"async def": async_callback, "task left behind": leaving_callback}.get(names[0], callback), names)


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
sequences = [[name] for name in ACTIONS] + [["Django", "create_task", "Django"], ["async def"], ["task left behind"]]
with MetadataStore(sys.argv[1], timeout_ms=1_000 * LIMIT_S) as store:
    for sequence in sequences + [generator.choices(list(ACTIONS), k=6) for _ in range(3)]:
        try:
            check_sequence(sequence)
            print(f"{' + '.join(sequence)}: ok")
        except Exception as error:  # noqa: BLE001 -- the test shows the output
            print(f"{' + '.join(sequence)}: {error!r}")
assert (asyncio.get_running_loop, asyncio.events.get_running_loop) == GETTERS
