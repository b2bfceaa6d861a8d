"""`scripts/bench bulk`: the rates of `put_many` and `get_many`, with every value verified."""

import time

from danube_raft import MetadataStore
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.scenarios import Measurement
from tests.support.nodes.real_cluster import RealCluster

KEYS = 1_000_000
VALUE_BYTES = 256


def bulk(directory, scale):
    """one Python thread writes a million keys with put_many, and reads them with get_many"""
    numbers = range(scale.apply(KEYS))
    with (
        RealCluster(directory, log_level="warning") as cluster,
        MetadataStore(cluster.endpoints, raw=True) as store,
    ):
        cluster.await_leader()
        started_at = time.monotonic()
        store.put_many((make_key(number), make_value(number)) for number in numbers)
        yield Measurement("put_many", len(numbers) / (time.monotonic() - started_at), "keys/s")
        started_at = time.monotonic()
        for number, record in zip(numbers, store.get_many(map(make_key, numbers)), strict=True):
            if record is None or (record.raw, record.version) != (make_value(number), 1):
                raise GuaranteeViolation(f"{make_key(number)} was not written exactly once: {record}")
        yield Measurement("get_many", len(numbers) / (time.monotonic() - started_at), "keys/s")


def make_key(number):
    return f"/bulk/{number:08}"


def make_value(number):
    return b"%0*d" % (VALUE_BYTES, number)
