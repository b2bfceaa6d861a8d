"""The load of `scripts/bench spike` through a Python client or the REQ example, of any version.

    spike.py asyncio|sync|req EXAMPLE_FILE ENDPOINTS KEY RATE CLIENTS

../sick_node/native_spike.py describes the other arguments, and the output. A blocking client needs a thread
per put, so it skips a put while `CONCURRENCY` puts are in flight.
"""

import asyncio
import itertools
import math
import os
import queue
import runpy
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import zmq

from danube_raft import AsyncMetadataStore, MetadataStore, State
from danube_raft.errors import DanubeRaftError

TIMEOUT_S, TTL_MS, CONCURRENCY, VALUE = 5, 10_000, 600, bytes(100)
TICK_S, MAX_CATCH_UP_S = 0.01, 0.1
"""A program that lags further skips puts, or its own backlog would stall the renewals."""


def report(*fields):
    sys.stdout.buffer.write(f"{' '.join(map(str, fields))}\n".encode())  # unlike the text stream, it is thread-safe


def report_put(started_at, error):
    is_late = time.time() > started_at + TIMEOUT_S
    report("put", started_at, time.time(), "uncertain" if error or is_late else "ok", 0, 0, error)


def report_loss(state):
    if state is State.LOST:
        report("lost", time.time(), 0)


def count_due_puts(rate, stopping):
    """Announce the start, and then yield the number of puts that have become due."""
    threading.Thread(target=lambda: (sys.stdin.read(), stopping.set())).start()
    report("ready")
    started_at, count = time.monotonic(), 0
    while not stopping.is_set():
        sys.stdout.flush()
        previous_count, count = count, int((time.monotonic() - started_at) * rate)
        yield min(count - previous_count, math.ceil(MAX_CATCH_UP_S * rate))


async def run_asyncio(endpoint_lists, key, rate, stopping):
    stores = [AsyncMetadataStore(endpoints, 1_000 * TIMEOUT_S, raw=True) for endpoints in endpoint_lists]
    for lease in await asyncio.gather(*(store.lease(TTL_MS).open() for store in stores)):
        lease.add_listener(report_loss)

    async def put(store):
        started_at, error = time.time(), ""
        try:
            await store.put(key, VALUE)
        except DanubeRaftError as failure:
            error = failure.message
        report_put(started_at, error)

    async def put_repeatedly(store):
        while not stopping.is_set():
            await put(store)

    store_cycle = itertools.cycle(stores)
    async with asyncio.TaskGroup() as tasks:
        for _ in range(0 if rate else CONCURRENCY):
            tasks.create_task(put_repeatedly(next(store_cycle)))
        for count in count_due_puts(rate, stopping):
            for _ in range(count):
                tasks.create_task(put(next(store_cycle)))
            await asyncio.sleep(TICK_S)
    finish()


def run_threads(connect, errors, rate, stopping):
    """`connect` returns the put function of a thread."""
    turns = queue.SimpleQueue()

    def work(put):
        while (not rate or turns.get()) and not stopping.is_set():
            started_at, error = time.time(), ""
            try:
                put()
            except errors as failure:
                error = str(failure)
            report_put(started_at, error)

    thread_count = min(CONCURRENCY, int(rate * TIMEOUT_S) or CONCURRENCY)
    threads = [threading.Thread(target=work, args=[connect()]) for _ in range(thread_count)]
    for thread in threads:
        thread.start()
    for count in count_due_puts(rate, stopping):
        for _ in range(min(count, CONCURRENCY - turns.qsize())):
            turns.put(True)
        time.sleep(TICK_S)
    for _ in threads:
        turns.put(False)
    for thread in threads:
        thread.join()
    finish()


def run_sync(endpoint_lists, key, rate, stopping):
    stores = [MetadataStore(endpoints, 1_000 * TIMEOUT_S, raw=True) for endpoints in endpoint_lists]
    leases = [store.lease(TTL_MS).open() for store in stores]
    for lease in leases:
        lease.add_listener(report_loss)
    store_cycle = itertools.cycle(stores)
    run_threads(lambda: partial(next(store_cycle).put, key, VALUE), DanubeRaftError, rate, stopping)


def run_req(endpoint_lists, key, rate, stopping):
    example, endpoint_cycle = SimpleNamespace(**runpy.run_path(sys.argv[2])), itertools.cycle(endpoint_lists)
    errors = example.Rejected, example.Uncertain
    zmq.Context.instance().set(zmq.MAX_SOCKETS, 16_384)

    def renew(client, lease):
        while True:
            time.sleep(TTL_MS / 3_000)
            with suppress(*errors):
                if not client.call("lease_keep_alive", [lease])[0][0]:
                    return report_loss(State.LOST)

    for client in map(example.Client, endpoint_lists):
        threading.Thread(target=renew, args=[client, client.call("lease_grant", TTL_MS)[0]]).start()
    run_threads(lambda: partial(example.Client(next(endpoint_cycle)).call, "put", key, VALUE), errors, rate, stopping)


def finish():
    sys.stdout.flush()
    os._exit(0)  # Closing a client would wait for its node.


def main(client, _example_file, endpoint_list, key, rate, client_count):
    endpoints = endpoint_list.split(",")
    firsts = [number % len(endpoints) for number in range(int(client_count))]
    arguments = [endpoints[first:] + endpoints[:first] for first in firsts], key, float(rate), threading.Event()
    if client == "asyncio":
        asyncio.run(run_asyncio(*arguments))
    else:
        (run_req if client == "req" else run_sync)(*arguments)


if __name__ == "__main__":
    main(*sys.argv[1:])
