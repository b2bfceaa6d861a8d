"""The states of a call in the multiplexer, also after an interrupt at any line."""

import itertools
import math
import sys

import pytest

from danube_raft import errors
from danube_raft.client.core import call as call_module
from danube_raft.client.core import call_states, multiplexer, pending_call
from danube_raft.client.core.call import Call
from danube_raft.client.core.call_states import (
    ATTEMPT_QUEUED,
    BETWEEN_ATTEMPTS,
    DONE,
    ENCODED,
    HEDGE_QUEUED,
    IN_FLIGHT,
    PARKED,
    WAITING,
)
from tests.support.client.model_cluster import A, B, World


@pytest.fixture(autouse=True)
def short_attempt_timeout():
    """Override the fixture to keep the default timeout, because these tests use a simulated clock."""


@pytest.fixture
def new_world(monkeypatch):
    def create():
        world = World()
        world.latency_ms = lambda endpoint: math.inf if endpoint == A else 5
        monkeypatch.setattr(multiplexer, "now_ms", lambda: world.now)
        return world

    return create


def read_states(pending):
    return pending.state, pending.call._state


def queue_hedge(world):
    """Send a write to a node that does not reply, and advance to its hedge."""
    world.start()
    pending = world.calls[-1]
    world.multiplexer.flush(world.links[A])
    world.now = pending.call.hedge_at
    world.multiplexer.expire(world.now)
    return pending


def test_call_passes_through_the_documented_states(new_world):
    world = new_world()
    world.start()
    (pending,) = world.calls
    assert read_states(pending) == (ATTEMPT_QUEUED, ENCODED)

    world.multiplexer.flush(world.links[A])
    assert read_states(pending) == (WAITING, IN_FLIGHT)

    parked_calls = world.multiplexer.park(A)
    world.multiplexer.expire(pending.due_at)
    assert read_states(pending) == (PARKED, IN_FLIGHT)

    world.multiplexer.resume(parked_calls)
    assert (*read_states(pending), pending.link_name) == (ATTEMPT_QUEUED, ENCODED, B)

    world.run()
    assert (pending.state, pending.error) == (DONE, None)


def test_hedge_stays_queued_while_its_call_backs_off(new_world):
    world = new_world()
    world.serve = lambda endpoint, request: world.reply(0, endpoint, request, errors.NoLeader.code, "", None)
    pending = queue_hedge(world)
    assert read_states(pending) == (HEDGE_QUEUED, IN_FLIGHT)

    world._events.pop()[2]()
    world.multiplexer.receive(world.links[A])
    assert read_states(pending) == (HEDGE_QUEUED, BETWEEN_ATTEMPTS)


def test_parked_call_that_is_cancelled_does_not_resume(new_world):
    world = new_world()
    pending = queue_hedge(world)
    parked_calls = world.multiplexer.park(A)
    world.multiplexer.cancel(pending)
    world.multiplexer.resume(parked_calls)
    assert pending.state == DONE
    assert not any(world.multiplexer.queues.values())


def test_invalid_event_names_itself_and_the_state(new_world):
    world = new_world()
    world.start()
    (pending,) = world.calls
    with pytest.raises(AssertionError, match="'resume' is invalid in the state 'attempt queued'"):
        pending.transition(call_states.RESUME)
    assert pending in world.multiplexer.queues[A]

    world.multiplexer.flush(world.links[A])
    with pytest.raises(AssertionError, match="'send attempt' is invalid in the state 'in flight'"):
        pending.call.on_sent(world.now)


def run_hedges_and_failover(world):
    world.after(0, world.start)
    world.after(1, world.start)
    world.after(300, world.start, "get", ("/k",))
    world.after(400, lambda: world.multiplexer.resume(world.multiplexer.park(A)))
    world.run()


def test_only_call_assigns_its_fields(new_world, monkeypatch):
    writer_files = set()

    def record_writer(call, name, value):
        writer_files.add(sys._getframe(1).f_code.co_filename)
        object.__setattr__(call, name, value)

    monkeypatch.setattr(Call, "__setattr__", record_writer)
    run_hedges_and_failover(new_world())
    assert writer_files == {call_module.__file__}


def interrupt_at_line(line_number, function, *args):
    """Raise KeyboardInterrupt at the n-th line that runs in a file with transitions. Returns whether there was one."""
    files = {module.__file__ for module in (call_module, multiplexer, pending_call)}
    line_numbers = itertools.count(1)

    def trace(frame, event, _argument):
        if frame.f_code.co_filename not in files or frame.f_code.co_name == "__init__":
            return None
        if event == "line" and next(line_numbers) == line_number:
            raise KeyboardInterrupt
        return trace

    previous_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        function(*args)
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(previous_trace)
    return False


@pytest.mark.slow
def test_interrupt_at_any_line_causes_no_invalid_transition(new_world):
    """The asynchronous store keeps its multiplexer if an interrupt ends a callback of the event loop."""
    for line_number in itertools.count(1):
        world = new_world()
        if not interrupt_at_line(line_number, run_hedges_and_failover, world):
            break
        world.run()
        for pending in world.calls:
            world.multiplexer.cancel(pending)
        assert not world.multiplexer.pending_calls
    assert line_number > 500
