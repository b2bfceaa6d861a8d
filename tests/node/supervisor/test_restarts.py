"""The restart policy: the delay before a restart, or the error with which the node exits."""

from dataclasses import replace
from pathlib import Path

import pytest

from danube_raft.config import Config
from danube_raft.errors import (
    ConfigInvalid,
    Corrupt,
    CrashLoop,
    DiskFailed,
    DiskFull,
    Fatal,
    NewerFormat,
    PortInUse,
    RaftStateLost,
    StateLost,
)
from danube_raft.node.readiness import SPACE_AVAILABLE
from danube_raft.node.supervisor.restarts import (
    MAX_FAILURES,
    MAX_RESTART_DELAY_MS,
    MAX_STARTUP_FAILURES,
    NO_SPACE_RETRY_MS,
    RESTART_DELAY_MS,
    STABLE_UPTIME_MS,
    UNREADY_FAILURE_COUNT_RESET_MS,
    BootOutcome,
    FullDisk,
    RestartPolicy,
)

KILLED_REASON = "kv-server (pid 7) terminated: killed by SIGKILL"
DISK_STABLE_MS = Config().disk_stable_ms
DAY_MS = 86_400_000


def make_policy(config):
    return RestartPolicy(config, FullDisk(config, Path("there is no ballast")))


def boot_outcome(ended_at, error=None, started_at=None, ready_at=0, **fields):
    return BootOutcome(
        KILLED_REASON, error, ended_at - 10 if started_at is None else started_at, ready_at, ended_at, **fields
    )


@pytest.mark.parametrize("error", [Corrupt("bad"), NewerFormat("new"), ConfigInvalid("odd")])
def test_permanent_error_stops_node_immediately(error):
    with pytest.raises(type(error)) as caught:
        make_policy(Config()).next_delay_ms(boot_outcome(1_000, error))
    assert caught.value is error


def test_port_in_use_stops_only_node_that_never_served():
    """At a restart the kernel may hold the old socket for a moment."""
    with pytest.raises(PortInUse):
        make_policy(Config()).next_delay_ms(boot_outcome(1_000, PortInUse("taken"), has_served=False))
    assert make_policy(Config()).next_delay_ms(boot_outcome(1_000, PortInUse("taken"))) == 0


def test_spawn_failure_stops_only_node_that_never_served():
    """The user who starts a node should see the error. Later, the cause may be a transient process limit."""
    error = Fatal("cannot start the log-writer")
    with pytest.raises(Fatal, match="cannot start the log-writer"):
        make_policy(Config()).next_delay_ms(boot_outcome(1_000, error, has_spawned=False, has_served=False))
    assert make_policy(Config()).next_delay_ms(boot_outcome(1_000, error, has_spawned=False)) == 0


def test_restart_delay_doubles_until_crash_loop():
    policy = make_policy(Config())
    delays = [policy.next_delay_ms(boot_outcome(1_000 * n)) for n in range(1, MAX_STARTUP_FAILURES + 1)]
    assert delays[:4] == [0, 50, 100, 200]
    assert delays == sorted(delays)
    assert delays[-1] == MAX_RESTART_DELAY_MS
    assert sum(delays) < 20_000
    with pytest.raises(
        CrashLoop, match=r"killed by SIGKILL.*11 times in a row before becoming ready, giving up"
    ) as caught:
        policy.next_delay_ms(boot_outcome(12_000))
    assert caught.value.exit_code == 13


class CrashingNode:
    """A node that is ready `start_ms` after each start and dies `life_ms` later."""

    def __init__(self, life_ms, start_ms=1_000):
        self._policy = make_policy(Config())
        self._life_ms = life_ms
        self._start_ms = start_ms
        self.now = 0

    def delays(self, failure_count):
        """The restart delays after this many failures."""
        result = []
        for _ in range(failure_count):
            started_at = self.now
            ready_at = started_at + self._start_ms
            self.now = ready_at + self._life_ms
            result.append(self._policy.next_delay_ms(boot_outcome(self.now, started_at=started_at, ready_at=ready_at)))
            self.now += result[-1]
        return result


@pytest.mark.parametrize("life_ms", [1, 2_000, 20_000, STABLE_UPTIME_MS])
@pytest.mark.parametrize("start_ms", [1_000, 2 * STABLE_UPTIME_MS])
def test_failures_soon_after_ready_are_a_crash_loop(life_ms, start_ms):
    """Startup time does not count, because a long start does not show that the node works."""
    node = CrashingNode(life_ms, start_ms)
    delays = node.delays(MAX_FAILURES)
    assert delays[:4] == [0, 50, 100, 200]
    assert delays[-1] == MAX_RESTART_DELAY_MS
    with pytest.raises(CrashLoop, match="51 times in a row without staying ready for 60 s, giving up"):
        node.delays(1)


@pytest.mark.parametrize("life_ms", [STABLE_UPTIME_MS + 1, 10 * STABLE_UPTIME_MS])
def test_slow_failures_before_ready_are_a_crash_loop(life_ms):
    """This happens on a slow file system where every start fails."""
    policy = make_policy(Config())
    for n in range(MAX_STARTUP_FAILURES):
        policy.next_delay_ms(boot_outcome((n + 1) * life_ms, started_at=n * life_ms))
    with pytest.raises(CrashLoop, match="11 times in a row before becoming ready"):
        policy.next_delay_ms(
            boot_outcome((MAX_STARTUP_FAILURES + 1) * life_ms, started_at=MAX_STARTUP_FAILURES * life_ms)
        )


def test_crash_every_two_seconds_gives_up_within_minutes():
    node = CrashingNode(2_000)
    with pytest.raises(CrashLoop):
        node.delays(MAX_FAILURES + 1)
    assert node.now < 400_000


def test_repeatedly_killing_ready_node_does_not_count_as_crash_loop():
    """`scripts/chaos` does this. The node serves between the kills."""
    assert max(CrashingNode(500).delays(40)) == MAX_RESTART_DELAY_MS


def test_kills_minutes_apart_always_restart_immediately():
    assert CrashingNode(STABLE_UPTIME_MS + 1).delays(MAX_FAILURES * 4) == [0] * (MAX_FAILURES * 4)


def test_becoming_ready_does_not_reset_total_failure_count():
    """The total failure count keeps growing until it reaches the crash loop limit."""
    policy = make_policy(Config())
    for n in range(1, MAX_FAILURES + 1):
        policy.next_delay_ms(boot_outcome(1_000 * n, ready_at=1_000 * n - 1 if n % MAX_STARTUP_FAILURES == 0 else 0))
    with pytest.raises(CrashLoop, match="51 times"):
        policy.next_delay_ms(boot_outcome(60_000))


@pytest.mark.parametrize(
    "stable_outcome",
    [
        boot_outcome(DAY_MS, ready_at=DAY_MS - STABLE_UPTIME_MS - 1),
        boot_outcome(DAY_MS, started_at=DAY_MS - UNREADY_FAILURE_COUNT_RESET_MS - 1),
    ],
    ids=["ready", "never ready"],
)
def test_long_uptime_resets_restart_failure_count(stable_outcome):
    """A node without a quorum is never ready, and its failures may be hours apart."""
    policy = make_policy(Config())
    for n in range(1, MAX_STARTUP_FAILURES + 1):
        policy.next_delay_ms(boot_outcome(1_000 * n))
    assert policy.next_delay_ms(stable_outcome) == 0
    assert policy.failures == 1
    for n in range(1, MAX_STARTUP_FAILURES):
        policy.next_delay_ms(boot_outcome(DAY_MS + 1_000 * n))


def test_second_disk_failure_keeps_node_down():
    """The next start verifies the whole log. If the disk soon fails again, continuing would only lose more data."""
    policy = make_policy(Config())
    assert policy.next_delay_ms(boot_outcome(10_000, DiskFailed("EIO"))) == 0
    with pytest.raises(DiskFailed, match="EIO; the disk also failed 250 s earlier, so the node stays down") as caught:
        policy.next_delay_ms(boot_outcome(260_000, DiskFailed("EIO"), ready_at=11_000))
    assert caught.value.exit_code == 12


def test_node_restarts_if_disk_fails_again_only_after_stable_period():
    policy = make_policy(Config())
    policy.next_delay_ms(boot_outcome(10_000, DiskFailed("EIO")))
    assert policy.next_delay_ms(boot_outcome(10_000 + DISK_STABLE_MS, DiskFailed("EIO"), ready_at=11_000)) == 0
    with pytest.raises(DiskFailed):
        policy.next_delay_ms(boot_outcome(10_000 + 2 * DISK_STABLE_MS - 1, DiskFailed("EIO"), ready_at=11_000))


def test_second_disk_failure_is_fatal_despite_other_failure_in_between():
    policy = make_policy(Config())
    policy.next_delay_ms(boot_outcome(10_000, DiskFailed("EIO")))
    policy.next_delay_ms(boot_outcome(20_000))
    with pytest.raises(DiskFailed):
        policy.next_delay_ms(boot_outcome(30_000, DiskFailed("EIO")))


def test_state_lost_error_restarts_node_immediately():
    policy = make_policy(Config())
    assert policy.next_delay_ms(boot_outcome(10_000, StateLost("it is wrong"))) == 0


def test_restart_with_new_node_id_does_not_count_as_failure():
    """This holds at any time and frequency, because the data directory enforces its own limit."""
    policy = make_policy(Config())
    for number in range(MAX_STARTUP_FAILURES * 2):
        assert policy.next_delay_ms(boot_outcome(10_000 + number, RaftStateLost("the log is gone"))) == 0
    assert policy.failures == 0


def test_disk_stable_ms_sets_window_for_repeated_disk_failures():
    policy = make_policy(replace(Config(), disk_stable_ms=100))
    policy.next_delay_ms(boot_outcome(10_000, DiskFailed("EIO")))
    assert policy.next_delay_ms(boot_outcome(10_100, DiskFailed("EIO"), ready_at=1)) == RESTART_DELAY_MS


def test_fatal_errors_have_distinct_exit_codes():
    codes = [kind.exit_code for kind in Fatal.__subclasses__() if kind.exit_code != Fatal.exit_code]
    assert len(set(codes)) == len(codes)


def test_restarts_into_and_out_of_read_only_mode_are_not_failures():
    policy = make_policy(Config())
    for now in range(MAX_STARTUP_FAILURES * 2):
        assert policy.next_delay_ms(boot_outcome(now, DiskFull("no space"))) == 0
        assert policy.next_delay_ms(replace(boot_outcome(now), code=SPACE_AVAILABLE)) == 0
    assert policy.failures == 0


@pytest.mark.parametrize("has_served", [False, True], ids=["never served", "served"])
def test_full_disk_never_stops_the_node(has_served):
    """However long another process keeps the disk full, the node resumes as soon as space is available."""
    policy = make_policy(Config())
    delays = {
        policy.next_delay_ms(boot_outcome(now, DiskFull("no space"), has_spawned=False, has_served=has_served))
        for now in range(0, DAY_MS, DAY_MS // 1_000)
    }
    assert (delays, policy.failures) == ({0, NO_SPACE_RETRY_MS}, 0)
    assert policy.next_delay_ms(boot_outcome(DAY_MS, DiskFailed("EIO"))) == 0
