"""The load of `scripts/bench sick-node` through a Python client, of this checkout or of a release.

The first argument is `sync` or `asyncio`. ../sick_node/client_log.py describes the others, and the output.
"""

import asyncio
import itertools
import os
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from danube_raft import AsyncMetadataStore, MetadataStore, State
from danube_raft.errors import DanubeRaftError, Uncertain

TIMEOUT_MS = TTL_MS = 5_000
WATCH_WAIT_S = 20
MAX_THREADS = 1_000


class Load:
    """The schedule and the output, which all Python clients share."""

    def __init__(self, endpoints, key, rate, worker_count):
        self.endpoints, self.key, self.worker_count = endpoints.split(","), key, int(worker_count)
        self.acknowledged_revision = 0
        self._watched_revision = 0
        self._interval_s = 1 / float(rate)
        self._numbers = itertools.count(1)
        self._stopping = threading.Event()
        self._progress = threading.Condition()

    def create_locks(self, store_class):
        for index in range(len(self.endpoints)):
            store = store_class(self.endpoints[index:] + self.endpoints[:index], TIMEOUT_MS)
            lock = store.lock(f"{self.key}-lock{index}", ttl_ms=TTL_MS)
            lock.add_listener(lambda state, index=index: state is State.LOST and self.record_loss(index))
            yield lock

    def record_loss(self, index):
        self._print("lost", time.time(), index)

    def announce_ready(self):
        assert self.acknowledged_revision, "the first put failed"
        threading.Thread(target=lambda: (sys.stdin.read(), self._stopping.set())).start()
        self._print("ready", flush=True)

    def take_numbers(self):
        return itertools.takewhile(lambda _: not self._stopping.is_set(), self._numbers)

    def schedule_requests(self):
        """Yield the number of each request of an open loop, and the time until it is due."""
        started_at = time.monotonic()
        for number in self.take_numbers():
            yield number, max(0, started_at + number * self._interval_s - time.monotonic())

    @contextmanager
    def record_request(self, number):
        """Time the block, which passes its response to the function that this yields."""
        verb, started_at, responses = "get" if number % 2 else "put", time.time(), []
        try:
            yield responses.append
        except DanubeRaftError as error:
            result = "uncertain" if isinstance(error, Uncertain) else "rejected", number, 0, repr(error)
        else:
            (response,) = responses
            value, revision = (response.value, response.mod_revision) if number % 2 else (number, response.revision)
            self.acknowledged_revision = max(self.acknowledged_revision, revision)
            result = "ok", value, revision
        self._print(verb, started_at, time.time(), *result)

    def record_event(self, event):
        with self._progress:
            self._print("event", time.time(), event.value, event.revision)
            self._watched_revision = event.revision
            self._progress.notify()

    def finish(self):
        """Wait for the watch, and exit without releasing the locks, which may take long after a fault."""
        with self._progress:
            self._progress.wait_for(lambda: self._watched_revision >= self.acknowledged_revision, WATCH_WAIT_S)
            sys.stdout.flush()
            os._exit(0)

    def _print(self, *fields, flush=False):
        with self._progress:
            print(*fields, flush=flush)


@contextmanager
def exit_on_error():
    """End the program from any thread or task."""
    try:
        yield
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)


def run_sync(load):
    store, watcher = (MetadataStore(load.endpoints, TIMEOUT_MS) for _ in range(2))

    def send(numbers):
        with exit_on_error():
            for number in numbers:
                with load.record_request(number) as record:
                    record(
                        store.get(load.key, consistency="linearizable") if number % 2 else store.put(load.key, number)
                    )

    def watch(revision):
        with exit_on_error():
            for event in watcher.watch(load.key, exact=True, from_revision=revision):
                load.record_event(event)

    _locks = [lock.open() for lock in load.create_locks(MetadataStore)]
    send_from_threads(load, send, watch)
    load.finish()


def send_from_threads(load, send, watch):
    send([0])
    threading.Thread(target=watch, args=[load.acknowledged_revision]).start()
    load.announce_ready()
    with ThreadPoolExecutor(MAX_THREADS) as threads:
        for _ in range(load.worker_count):
            threads.submit(send, load.take_numbers())
        if not load.worker_count:
            for number, delay_s in load.schedule_requests():
                time.sleep(delay_s)
                threads.submit(send, [number])


async def run_asyncio(load):
    store, watcher = (AsyncMetadataStore(load.endpoints, TIMEOUT_MS) for _ in range(2))

    async def send(numbers):
        for number in numbers:
            with load.record_request(number) as record:
                request = store.get(load.key, consistency="linearizable") if number % 2 else store.put(load.key, number)
                record(await request)

    async def watch(revision):
        with exit_on_error():
            async for event in watcher.watch(load.key, exact=True, from_revision=revision):
                load.record_event(event)

    _locks = [await lock.open() for lock in load.create_locks(AsyncMetadataStore)]
    await send([0])
    watch_task = asyncio.create_task(watch(load.acknowledged_revision))
    load.announce_ready()
    async with asyncio.TaskGroup() as tasks:
        for _ in range(load.worker_count):
            tasks.create_task(send(load.take_numbers()))
        if not load.worker_count:
            for number, delay_s in load.schedule_requests():
                await asyncio.sleep(delay_s)
                tasks.create_task(send([number]))
    await asyncio.gather(watch_task, asyncio.to_thread(load.finish))


if __name__ == "__main__":
    with exit_on_error():
        if sys.argv[1] == "asyncio":
            asyncio.run(run_asyncio(Load(*sys.argv[2:])))
        else:
            run_sync(Load(*sys.argv[2:]))
