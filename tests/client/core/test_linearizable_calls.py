"""A linearizable read outlasts an election as a write does, and its failure names the level that needs no quorum."""

import pytest

from danube_raft import errors
from danube_raft.wire import client as wire
from tests.client.core.test_call import CallDriver, short_attempt_timeout  # noqa: F401 -- a fixture


def start_read(consistency=wire.LINEARIZABLE):
    driver = CallDriver("get", "/k", timeout_ms=2_000, consistency=consistency)
    return driver, driver.send()


def test_read_waits_at_its_node_as_long_as_a_write():
    _, read = start_read()
    write = CallDriver(timeout_ms=2_000).send()
    assert read[wire.TIMEOUT_MS] == write[wire.TIMEOUT_MS] > 1_900


def test_first_node_completes_read_while_retry_waits_at_frozen_leader():
    driver, first = start_read()
    driver.wait()
    driver.send()
    driver.now = 1_500
    driver.reply(first, 0, None)
    assert driver.call.result == (None,)


@pytest.mark.parametrize("hint", ["", f". {wire.STALE_READ_HINT}"], ids=["node of 0.11.0", "current node"])
def test_late_rejection_becomes_the_error_and_names_stale_once(hint):
    driver, first = start_read()
    driver.wait()
    driver.send()
    driver.now = 1_950
    driver.reject(first, errors.NoLeader(f"no leader{hint}"))
    error = driver.run_until_error()
    assert type(error) is errors.NoLeader
    assert error.message == f"no leader. {wire.STALE_READ_HINT}"


@pytest.mark.parametrize("consistency", [wire.LINEARIZABLE, wire.SESSION, wire.STALE])
def test_only_unanswered_linearizable_read_names_stale(consistency):
    driver, _ = start_read(consistency)
    assert (wire.STALE_READ_HINT in driver.run_until_error().message) == (consistency == wire.LINEARIZABLE)
