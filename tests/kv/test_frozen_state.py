"""A frozen state encodes to the bytes of the moment at which it was frozen, whatever is applied between its steps."""

import random
import sys

import pytest

from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.record import record_state_bytes
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import FrozenState
from tests.support.kv.kv_driver import Driver, request
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.suite.seeds import series


def apply_random_entry(rng, driver):
    machine, requests = driver.machine, []
    for _ in range(rng.randrange(1, 6)):
        key, value = f"/{rng.choice('abc')}/{rng.randrange(40)}", b"v" * rng.randrange(4)
        lease = rng.choice([0, *(lease.id for lease in machine.leases.all() if not lease.private)])
        frequent = [
            ("put", key, value, rng.random() < 0.3),
            ("put", key.encode() + b"\xff", value),
            ("put", key, value, False, lease),
            ("put", key, value, False, lease),
            ("put_with_ttl", key, value, rng.randrange(1, 2_000)),
            ("delete", key),
            ("lease_keep_alive", (lease or 1,)),
        ]
        rare = [
            ("lease_grant", rng.randrange(500, 5_000)),
            ("lease_grant", 5_000),
            ("lease_revoke", lease or 1),
            ("delete_prefix", key[: rng.choice((3, 4))]),
            ("compact", rng.randint(max(1, machine.history.compaction_revision), machine.revision)),
            ("compact", machine.revision),
        ]
        serial = driver.seq * 10 + len(requests) + 1
        session = {
            "client_id": rng.randrange(1, 9),
            "serial": serial,
            "low_water": max(1, serial - rng.choice((0, 99))),
        }
        requests.append(request(*rng.choice(rare if rng.random() < 0.1 else frequent), **session))
    driver.now += rng.choice((0, 5, 60))
    driver.batch(requests)
    driver.expire()


@pytest.mark.parametrize("seed", series(4, long=300))
def test_overlapping_frozen_states_ignore_later_entries(seed):
    rng, driver, jobs = random.Random(seed), Driver(level=FEATURE_LEVEL), []
    for entry_count in range(sys.maxsize):
        if entry_count < 200 and entry_count % 20 == 19:
            jobs.append((FrozenState(driver.machine, rng.choice((1, 3, 16))), [], encode_snapshot(driver.twin)))
        elif entry_count > 200 and not jobs:
            break
        apply_random_entry(rng, driver)
        for job in list(jobs):
            state, chunks, expected_bytes = job
            chunks += [next(state, None) for _ in range(rng.choice((0, 1, 2, 20)))]
            if None in chunks:
                assert b"".join(filter(None, chunks)) == expected_bytes
                assert encode_snapshot(restore([expected_bytes])) == expected_bytes
                jobs.remove(job)
    assert driver.machine.history.observers == driver.machine.leases._captures == []


def test_versions_are_pinned_from_their_compaction_until_they_are_encoded():
    driver = Driver(level=FEATURE_LEVEL)

    def overwrite_all():
        driver.batch([request("put", f"/{number}", bytes(100_000)) for number in range(10)])

    overwrite_all()
    driver.execute("compact", driver.machine.revision)
    frozen_bytes = sum(map(record_state_bytes, driver.machine.history.records.values()))
    state = FrozenState(driver.machine, 1)
    overwrite_all()
    overwrite_all()
    assert state.pinned_bytes == 0
    driver.execute("compact", driver.machine.revision)
    assert state.pinned_bytes == frozen_bytes
    sizes = [state.pinned_bytes for _ in state]
    assert (sizes[-1], len(set(sizes))) == (0, 11)


@pytest.mark.parametrize("step_count", [0, 1])
def test_closed_state_stops_observing_the_machine(step_count):
    driver = Driver()
    state = FrozenState(driver.machine)
    for _ in range(step_count):
        next(state)
    state.close()
    assert driver.machine.history.observers == driver.machine.leases._captures == []
