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
from danube_raft.node.supervisor.restarts import (
    FAILURES_MAX,
    NO_SPACE_RETRY_MS,
    RESTART_DELAY_MAX_MS,
    RESTART_DELAY_MS,
    SPACE_AVAILABLE,
    STABLE_MS,
    UNREADY_FAILURES_MAX,
    UNREADY_STABLE_MS,
    BootOutcome,
    FullDisk,
    RestartPolicy,
)

KILLED = "kv-server (pid 7) terminated: killed by SIGKILL"
STABLE = Config().disk_stable_ms
DAY_MS = 86_400_000


def restarts_of(config):
    return RestartPolicy(config, FullDisk(config, Path("there is no ballast")))


def ending(at, error=None, began=None, ready=0, **more):
    return BootOutcome(KILLED, error, at - 10 if began is None else began, ready, at, **more)


@pytest.mark.parametrize("error", [Corrupt("bad"), NewerFormat("new"), ConfigInvalid("odd")])
def test_an_error_that_no_restart_can_help_ends_the_node_at_once(error):
    with pytest.raises(type(error)) as caught:
        restarts_of(Config()).next_delay_ms(ending(1_000, error))
    assert caught.value is error


def test_a_taken_port_ends_only_a_node_that_never_served():
    """At a restart the kernel may hold the old socket for a moment."""
    with pytest.raises(PortInUse):
        restarts_of(Config()).next_delay_ms(ending(1_000, PortInUse("taken"), has_served=False))
    assert restarts_of(Config()).next_delay_ms(ending(1_000, PortInUse("taken"))) == 0


def test_a_process_that_cannot_be_started_ends_only_a_node_that_never_served():
    """The user who starts a node should see the error. Later, the cause may be a transient process limit."""
    error = Fatal("cannot start the log-writer")
    with pytest.raises(Fatal, match="cannot start the log-writer"):
        restarts_of(Config()).next_delay_ms(ending(1_000, error, has_spawned=False, has_served=False))
    assert restarts_of(Config()).next_delay_ms(ending(1_000, error, has_spawned=False)) == 0


def test_the_pauses_double_up_to_a_limit_and_the_node_gives_up_in_the_end():
    restarts = restarts_of(Config())
    pauses = [restarts.next_delay_ms(ending(1_000 * n)) for n in range(1, UNREADY_FAILURES_MAX + 1)]
    assert pauses[:4] == [0, 50, 100, 200]
    assert pauses == sorted(pauses)
    assert pauses[-1] == RESTART_DELAY_MAX_MS
    assert sum(pauses) < 20_000
    with pytest.raises(
        CrashLoop, match=r"killed by SIGKILL.*11 times in a row before becoming ready, giving up"
    ) as caught:
        restarts.next_delay_ms(ending(12_000))
    assert caught.value.exit_code == 13


class Loop:
    """A node that is ready `start_ms` after each start and dies `life_ms` later."""

    def __init__(self, life_ms, start_ms=1_000):
        self._restarts = restarts_of(Config())
        self._life_ms = life_ms
        self._start_ms = start_ms
        self.now = 0

    def pauses(self, deaths):
        """The restart delays after this many failures."""
        found = []
        for _ in range(deaths):
            began = self.now
            ready = began + self._start_ms
            self.now = ready + self._life_ms
            found.append(self._restarts.next_delay_ms(ending(self.now, began=began, ready=ready)))
            self.now += found[-1]
        return found


@pytest.mark.parametrize("life_ms", [1, 2_000, 20_000, STABLE_MS])
@pytest.mark.parametrize("start_ms", [1_000, 2 * STABLE_MS])
def test_a_node_that_dies_soon_after_it_was_ready_is_a_crash_loop_too(life_ms, start_ms):
    """Startup time does not count, because a long start does not show that the node works."""
    loop = Loop(life_ms, start_ms)
    pauses = loop.pauses(FAILURES_MAX)
    assert pauses[:4] == [0, 50, 100, 200]
    assert pauses[-1] == RESTART_DELAY_MAX_MS
    with pytest.raises(CrashLoop, match="51 times in a row without staying ready for 60 s, giving up"):
        loop.pauses(1)


@pytest.mark.parametrize("life_ms", [STABLE_MS + 1, 10 * STABLE_MS])
def test_boots_that_take_minutes_to_fail_and_are_never_ready_are_a_crash_loop_too(life_ms):
    """This happens on a slow file system where every start fails."""
    restarts = restarts_of(Config())
    for n in range(UNREADY_FAILURES_MAX):
        restarts.next_delay_ms(ending((n + 1) * life_ms, began=n * life_ms))
    with pytest.raises(CrashLoop, match="11 times in a row before becoming ready"):
        restarts.next_delay_ms(ending((UNREADY_FAILURES_MAX + 1) * life_ms, began=UNREADY_FAILURES_MAX * life_ms))


def test_a_node_that_dies_every_two_seconds_gives_up_within_minutes():
    loop = Loop(2_000)
    with pytest.raises(CrashLoop):
        loop.pauses(FAILURES_MAX + 1)
    assert loop.now < 400_000


def test_forty_kills_each_as_soon_as_the_node_is_ready_are_no_crash_loop():
    """`scripts/chaos` does this. The node serves between the kills."""
    assert max(Loop(500).pauses(40)) == RESTART_DELAY_MAX_MS


def test_kills_minutes_apart_are_answered_at_once_for_ever():
    assert Loop(STABLE_MS + 1).pauses(FAILURES_MAX * 4) == [0] * (FAILURES_MAX * 4)


def test_a_boot_that_was_ready_ends_the_row_of_unready_ones():
    """The total failure count keeps growing until it reaches the crash loop limit."""
    restarts = restarts_of(Config())
    for n in range(1, FAILURES_MAX + 1):
        restarts.next_delay_ms(ending(1_000 * n, ready=1_000 * n - 1 if n % UNREADY_FAILURES_MAX == 0 else 0))
    with pytest.raises(CrashLoop, match="51 times"):
        restarts.next_delay_ms(ending(60_000))


@pytest.mark.parametrize(
    "lasting",
    [ending(DAY_MS, ready=DAY_MS - STABLE_MS - 1), ending(DAY_MS, began=DAY_MS - UNREADY_STABLE_MS - 1)],
    ids=["ready", "never ready"],
)
def test_a_boot_that_lasted_starts_the_count_again(lasting):
    """A node without a quorum is never ready, and its failures may be hours apart."""
    restarts = restarts_of(Config())
    for n in range(1, UNREADY_FAILURES_MAX + 1):
        restarts.next_delay_ms(ending(1_000 * n))
    assert restarts.next_delay_ms(lasting) == 0
    assert restarts.failures == 1
    for n in range(1, UNREADY_FAILURES_MAX):
        restarts.next_delay_ms(ending(DAY_MS + 1_000 * n))


def test_a_disk_that_failed_gets_one_more_chance():
    """The next start verifies the whole log. If the disk soon fails again, continuing would only lose more data."""
    restarts = restarts_of(Config())
    assert restarts.next_delay_ms(ending(10_000, DiskFailed("EIO"))) == 0
    with pytest.raises(DiskFailed, match="EIO; the disk also failed 250 s earlier, so the node stays down") as caught:
        restarts.next_delay_ms(ending(260_000, DiskFailed("EIO"), ready=11_000))
    assert caught.value.exit_code == 12


def test_a_disk_that_worked_for_long_gets_another_chance():
    restarts = restarts_of(Config())
    restarts.next_delay_ms(ending(10_000, DiskFailed("EIO")))
    assert restarts.next_delay_ms(ending(10_000 + STABLE, DiskFailed("EIO"), ready=11_000)) == 0
    with pytest.raises(DiskFailed):
        restarts.next_delay_ms(ending(10_000 + 2 * STABLE - 1, DiskFailed("EIO"), ready=11_000))


def test_other_failures_in_between_do_not_clear_the_disk():
    restarts = restarts_of(Config())
    restarts.next_delay_ms(ending(10_000, DiskFailed("EIO")))
    restarts.next_delay_ms(ending(20_000))
    with pytest.raises(DiskFailed):
        restarts.next_delay_ms(ending(30_000, DiskFailed("EIO")))


def test_a_node_without_its_state_starts_again_at_once():
    restarts = restarts_of(Config())
    assert restarts.next_delay_ms(ending(10_000, StateLost("it is wrong"))) == 0


def test_a_node_with_a_new_id_has_not_failed():
    """This holds at any time and frequency, because the data directory enforces its own limit."""
    restarts = restarts_of(Config())
    for number in range(UNREADY_FAILURES_MAX * 2):
        assert restarts.next_delay_ms(ending(10_000 + number, RaftStateLost("the log is gone"))) == 0
    assert restarts.failures == 0


def test_how_long_a_disk_has_to_work_is_a_setting():
    restarts = restarts_of(replace(Config(), disk_stable_ms=100))
    restarts.next_delay_ms(ending(10_000, DiskFailed("EIO")))
    assert restarts.next_delay_ms(ending(10_100, DiskFailed("EIO"), ready=1)) == RESTART_DELAY_MS


def test_every_reason_to_stay_down_has_an_exit_code_of_its_own():
    codes = [kind.exit_code for kind in Fatal.__subclasses__() if kind.exit_code != Fatal.exit_code]
    assert len(set(codes)) == len(codes)


def test_a_full_disk_and_room_on_it_again_are_no_failures():
    restarts = restarts_of(Config())
    for now in range(UNREADY_FAILURES_MAX * 2):
        assert restarts.next_delay_ms(ending(now, DiskFull("no room"))) == 0
        assert restarts.next_delay_ms(replace(ending(now), reason=SPACE_AVAILABLE)) == 0
    assert restarts.failures == 0


@pytest.mark.parametrize("before", [False, True], ids=["never served", "served"])
def test_a_disk_that_is_too_full_for_a_read_only_node_never_ends_it(before):
    """However long another program keeps the disk full, the node resumes as soon as space is available."""
    restarts = restarts_of(Config())
    pauses = {
        restarts.next_delay_ms(ending(now, DiskFull("no room"), has_spawned=False, has_served=before))
        for now in range(0, DAY_MS, DAY_MS // 1_000)
    }
    assert (pauses, restarts.failures) == ({0, NO_SPACE_RETRY_MS}, 0)
    assert restarts.next_delay_ms(ending(DAY_MS, DiskFailed("EIO"))) == 0
