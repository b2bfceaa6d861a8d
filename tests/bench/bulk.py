"""`scripts/bench bulk`: the rates of `put_many` and `get_many`, with every value verified."""

import time

from real_cluster import RealCluster

from danube_raft import MetadataStore
from tests.bench.promises import BrokenPromise
from tests.bench.scenarios import Measure

KEYS = 1_000_000
VALUE_BYTES = 256


def bulk(directory, scale):
    """one Python thread writes a million keys with put_many, and reads them with get_many"""
    numbers = range(scale.of(KEYS))
    with (
        RealCluster(directory, log_level="warning") as cluster,
        MetadataStore(cluster.endpoints, raw=True) as store,
    ):
        cluster.await_leader()
        started = time.monotonic()
        store.put_many((key_of(number), value_of(number)) for number in numbers)
        yield Measure("put_many", len(numbers) / (time.monotonic() - started), "keys/s")
        started = time.monotonic()
        for number, record in zip(numbers, store.get_many(map(key_of, numbers)), strict=True):
            if record is None or (record.raw, record.version) != (value_of(number), 1):
                raise BrokenPromise(f"{key_of(number)} was not written exactly once: {record}")
        yield Measure("get_many", len(numbers) / (time.monotonic() - started), "keys/s")


def key_of(number):
    return f"/bulk/{number:08}"


def value_of(number):
    return b"%0*d" % (VALUE_BYTES, number)
