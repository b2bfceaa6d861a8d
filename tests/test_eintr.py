"""A signal whose handler returns, such as a profiler's, causes no error, no leak and no wrong timeout.

Few signals arrive during a system call, so each test repeats its operation under a fast timer.
"""

import operator
import signal
import statistics
import sys
import time
from contextlib import contextmanager
from functools import wraps

import pytest
import zmq

from danube_raft.client.core import link
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.runtime.poller import new_poller
from danube_raft.eintr import retry_on_eintr
from danube_raft.node.transport import local_edge
from tests.support.client.interrupts import Alarm, assert_no_leaks
from tests.support.nodes.ports import free_ports
from tests.support.nodes.warm_cli import run_warm

SIGNAL_INTERVAL_S = 0.000_05
TIMEOUT_S = 240


def run_in_subprocess(test):
    """Isolate a test, because one of pytest's threads could receive the last signal after the handler is removed."""

    @wraps(test)
    def run(**arguments):
        code = f"import runpy; runpy.run_path({__file__!r})[{test.__name__!r}].__wrapped__(**{arguments!r})"
        result = run_warm([sys.executable, "-c", f"import sys; sys.path[:] = {sys.path!r}; {code}"], timeout=TIMEOUT_S)
        assert result.returncode == 0, result.stderr

    return run


@contextmanager
def alarm_timer(handler=operator.is_, interval_s=SIGNAL_INTERVAL_S):
    """Send SIGALRM periodically. The default handler is a builtin, because a Python function could nest endlessly."""
    signal.signal(signal.SIGALRM, handler)
    try:
        signal.setitimer(signal.ITIMER_REAL, interval_s, interval_s)
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


@pytest.fixture
def unused_address():
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.mark.slow
@run_in_subprocess
def test_link_opened_under_signals_reports_refused_connection(unused_address):
    keyring = Keyring(key_file="")
    with link.open_context() as context, alarm_timer():
        for _ in range(2_000):
            connection = link.Link(context, unused_address, keyring)
            connection.wait_connected(link.now_ms() + 30_000)
            assert connection.is_lost
            connection.close()


@run_in_subprocess
@pytest.mark.slow
def test_disconnect_is_retried_after_signal_but_not_after_error(unused_address):
    url = f"tcp://{unused_address}"
    with link.open_context() as context, link.open_dealer(context, None) as dealer, alarm_timer():
        for _ in range(2_000):
            dealer.connect(url)
            # This empties the socket's command queue. A system call that finds a command is never interrupted.
            dealer.getsockopt(zmq.EVENTS)
            retry_on_eintr(dealer.disconnect, url)
        with pytest.raises(zmq.ZMQError, match="No such file"):
            retry_on_eintr(dealer.disconnect, url)


@pytest.mark.slow
@pytest.mark.parametrize("owner", ["client", "node"])
@run_in_subprocess
def test_context_closed_under_signals_leaks_nothing(owner):
    open_context = link.open_context if owner == "client" else local_edge.open_context
    with assert_no_leaks(), alarm_timer():
        for _ in range(50):
            with open_context() as context:
                context.socket(zmq.DEALER).close()


@run_in_subprocess
@pytest.mark.slow
def test_interrupt_during_term_is_raised_and_signal_mask_is_restored(unused_address):
    def interrupt_term(_, frame):
        if frame.f_code.co_name == "term":
            signal.setitimer(signal.ITIMER_REAL, 0)
            raise Alarm

    signal_mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    with assert_no_leaks(), link.open_context() as context:
        dealer = context.socket(zmq.DEALER)
        dealer.connect(f"tcp://{unused_address}")
        dealer.send(b"keeps the socket lingering")
        with pytest.raises(Alarm), alarm_timer(interrupt_term, 0.01):
            context.destroy(linger=1_000)
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == signal_mask


@run_in_subprocess
@pytest.mark.slow
def test_poll_under_signals_times_out_neither_early_nor_late():
    """The polls span more than a second, because pyzmq would return whenever the clock reaches a whole second."""
    durations_s = []
    with link.open_context() as context, link.open_dealer(context, None) as dealer, alarm_timer(interval_s=0.001):
        poller = new_poller()
        poller.register(dealer, zmq.POLLIN)
        for _ in range(21):
            started_at = time.monotonic()
            assert poller.poll(50) == []
            durations_s.append(time.monotonic() - started_at)
    assert min(durations_s) >= 0.049
    assert statistics.median(durations_s) < 0.8
