"""Runs one seed and reports the result. For a failure, the report includes the command that reproduces it.

A run without a leader or without a fault proves nothing, and counts as a failure of the simulator. `check_coverage`
verifies, across many seeds, that each kind of fault had an effect.
"""

import logging
import re
import traceback
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from tests.simulator.copied_disks import EFFECTS as COPY_EFFECTS
from tests.simulator.copied_disks import CopiedDisksSimulation
from tests.simulator.faults import FAIL_SNAPSHOT_READ, InjectedFault, fault_kinds_for
from tests.simulator.history import OK, REJECTED, UNCERTAIN
from tests.simulator.livelock import Livelock, cpu_time_limit
from tests.simulator.member_changes import CHANGE_KINDS, MEMBER_EFFECT_PREFIX
from tests.simulator.memory_files import COMMIT, READ, WRITE
from tests.simulator.reverted_disk import EFFECTS as REVERT_EFFECTS
from tests.simulator.reverted_disk import RevertedDiskSimulation
from tests.simulator.settings import MAX_NODES, Options
from tests.simulator.simulation import Simulation
from tests.simulator.slowness import SlownessSimulation
from tests.simulator.snapshot_faults import SNAPSHOT_RECEIVE_STEPS
from tests.simulator.snapshot_steps import SNAPSHOT_STEPS

MAX_FAILURE_SIGNATURE_CHARS = 80
REVERTED_DISK_SEED_INTERVAL = 3
"""Every third seed also simulates a reverted disk. The number is odd, so that the workers share those seeds."""
COPIED_DISKS_SEED_INTERVAL = 9
"""Every ninth seed also simulates copies of disks. These seeds revert no disk."""
SLOWNESS_SEED_INTERVAL = 3
"""Another third of the seeds also checks progress during lasting slowness."""
CPU_LIMIT_S = 60.0
"""CPU time at one virtual instant after which a simulation is hung. Each virtual second adds one for the checks."""


class InsufficientCoverage(AssertionError):
    """The simulations exercised too little for their success to be meaningful."""


class Report(NamedTuple):
    """The summary of a successful simulation. `effects` counts the injected faults and their consequences."""

    seed: int
    nodes: int
    virtual_s: float
    operations: int
    succeeded_operations: int
    elections: int
    faults: int
    effects: Counter[str]
    trace_digest: str


class Failure(NamedTuple):
    """A failed simulation.

    `signature` identifies the kind of failure: the exception type, its location, and its message without numbers. For a
    livelock, the location is arbitrary and therefore omitted.
    """

    options: Options
    error: Exception
    signature: str
    faults: tuple[InjectedFault, ...]
    last_events: str

    def __str__(self):
        faults = "\n".join(map(str, self.faults)) or "   none"
        return f"faults:\n{faults}\nthe last events:\n{self.last_events}\nreplay with: {replay_command(self.options)}"


def replay_command(options):
    nodes = f" --nodes {options.nodes}" if options.nodes else ""
    seconds = f" --seconds {options.seconds:g}" if options.seconds != Options(0).seconds else ""
    faults = f" --faults {','.join(map(str, options.faults)) or 'none'}" if options.faults is not None else ""
    return f"scripts/simulate --seed {options.seed}{nodes}{seconds}{faults} --trace"


def run_seed(options, print_trace_line=None):
    simulation = Simulation(options, print_trace_line)
    faults = simulation.nemesis.injected_faults
    try:
        with cpu_time_limit(CPU_LIMIT_S + options.seconds, lambda: simulation.schedule.now):
            simulation.run()
            report = _build_report(simulation)
            _check_run_had_leader_and_faults(report, simulation)
            if scenario := _choose_scenario(options):
                simulation, faults = scenario(options.seed, print_trace_line), ()
                simulation.run()
                report.effects.update(simulation.effects)
    except Exception as error:  # noqa: BLE001 -- any exception of the product is a failure
        signature = _failure_signature(error)
        last_events = (
            f"{simulation.trace.format_recent()}\n{simulation.schedule.now / 1e6:12.6f} {type(error).__name__}: {error}"
        )
        return Failure(options, error, signature, tuple(faults), last_events)
    return report


def _choose_scenario(options):
    """Return the scenario that the seed also runs, if any. It chooses its own cluster size, duration and faults."""
    if options != Options(options.seed):
        return None
    if options.seed % REVERTED_DISK_SEED_INTERVAL == 0:
        return RevertedDiskSimulation
    if (options.seed - 1) % SLOWNESS_SEED_INTERVAL == 0:
        return SlownessSimulation
    return CopiedDisksSimulation if (options.seed + 1) % COPIED_DISKS_SEED_INTERVAL == 0 else None


def _failure_signature(error):
    message = re.sub(r"\d+", "N", str(error).partition(":")[0])[:MAX_FAILURE_SIGNATURE_CHARS]
    if isinstance(error, Livelock):
        return f"{type(error).__name__}: {message}"
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__} in {Path(frame.filename).stem}.{frame.name}: {message}"


def simulate(options, print_trace_line=None):
    """Run one seed. A failure raises, with a note that has the faults, the last events and the replay command."""
    result = run_seed(options, print_trace_line)
    if isinstance(result, Failure):
        result.error.add_note(f"seed {options.seed}, {result}")
        raise result.error
    return result


def _build_report(simulation):
    operations = simulation.operations
    coverage_counts = simulation.nemesis.counts + simulation.network.counts
    for node in simulation.nodes.values():
        coverage_counts += node.counts
    coverage_counts += simulation.member_changes.counts
    coverage_counts["boots"] = sum(node.boot_epoch - 1 for node in simulation.nodes.values() if node.boot_epoch)
    coverage_counts["clocks_drifted"] = sum(node.clock_error_ms > 0 for node in simulation.nodes.values())
    for node in simulation.nodes.values():
        coverage_counts += node.disk.counts
        injected_failures = node.disk.directory.injected_failures
        coverage_counts["snapshot_writes_failed"] += injected_failures[WRITE] + injected_failures[COMMIT]
        coverage_counts["snapshot_reads_failed"] += injected_failures[READ]
    coverage_counts["slow_syncs"] = sum(node.disk.slow_sync_count for node in simulation.nodes.values())
    coverage_counts["ttl_keys_read_expired"] = simulation.checks.ttl.expired_read_count
    coverage_counts["ttl_keys_read_alive"] = simulation.checks.ttl.unexpired_key_read_count
    coverage_counts["ttl_keys_expired"] = simulation.expired_ttl_keys
    coverage_counts["ttl_keys_read_cleared"] = simulation.checks.ttl.cleared_ttl_read_count
    coverage_counts["stopped_receiving"] = sum(
        coverage_counts[f"stopped at {snapshot_step}"] for snapshot_step in SNAPSHOT_RECEIVE_STEPS
    )
    coverage_counts["snapshots_sent_needlessly"] = simulation.checks.snapshots.needless_transfer_count
    coverage_counts["digests_reported"] = simulation.checks.digests.report_count
    coverage_counts["digests_compared"] = simulation.checks.digests.compared_digest_count
    coverage_counts["watch_frames_split"] = simulation.checks.watch_frames.partial_revision_frame_count
    coverage_counts["watches_ahead_of_node"] = simulation.checks.watch_frames.stale_progress_mark_count
    coverage_counts["concurrent_session_writes"] = simulation.concurrent_write_count
    coverage_counts["straggler_writes"] = simulation.concurrent_workload.straggler_count
    coverage_counts["session_reads"] = simulation.checks.sessions.read_count
    coverage_counts["deduplicated_writes"] = simulation.deduplicated_writes
    coverage_counts += simulation.connections.counts
    coverage_counts += simulation.revocation_workload.counts
    coverage_counts += simulation.broker_workload.counts
    coverage_counts += simulation.feature_level_workload.counts
    coverage_counts += simulation.async_store_workload.counts
    coverage_counts += simulation.login_workload.counts
    coverage_counts += simulation.quota_workload.counts
    coverage_counts["granted_leases_expired"] = simulation.expired_leases
    for watcher in simulation.watchers.values():
        coverage_counts += watcher.counts
    coverage_counts["uncertain"] = sum(operation.outcome == UNCERTAIN for operation in operations)
    coverage_counts["rejected"] = sum(operation.outcome == REJECTED for operation in operations)
    coverage_counts["no_space_errors"] = sum(operation.error.startswith("NoSpace") for operation in operations)
    coverage_counts["reads_compacted"] = sum(operation.error.startswith("Compacted") for operation in operations)
    coverage_counts["overloaded"] = sum(client.overloaded_count for client in simulation.clients)
    coverage_counts["swapped"] = sum(
        op.kind == "compare_and_swap" and op.outcome == OK and op.result[0] for op in operations
    )
    successful_operations = [operation for operation in operations if operation.outcome == OK]
    coverage_counts["prefixes_deleted"] = sum(
        op.kind == "delete_prefix" and op.result[0] > 1 for op in successful_operations
    )
    coverage_counts["past_reads"] = sum(
        op.requested_revision is not None and op.args[2:3] in ((), (None,)) for op in successful_operations
    )
    coverage_counts["ttl_keys_swapped"] = sum(
        op.kind == "compare_and_swap" and op.key.startswith("/ttl/") and op.result[0] for op in successful_operations
    )
    coverage_counts["pages_after_the_first"] = sum(
        op.kind == "range" and op.args[2] is not None for op in successful_operations
    )
    return Report(
        simulation.options.seed,
        simulation.settings.nodes,
        simulation.schedule.now / 1e6,
        len(operations),
        sum(operation.outcome == OK for operation in operations),
        simulation.checks.leader_completeness.elections,
        simulation.nemesis.effective_fault_count,
        coverage_counts,
        simulation.trace.digest(),
    )


def _check_run_had_leader_and_faults(report, simulation):
    if not report.elections:
        raise InsufficientCoverage("no leader was elected")
    if simulation.options.faults is not None:
        return
    if not report.faults:
        raise InsufficientCoverage("no fault was injected")
    if report.faults >= MIN_FAULTS_TO_REQUIRE_EFFECT and not any(
        report.effects[counter_name] for counter_name in FAULT_COVERAGE_COUNTERS
    ):
        raise InsufficientCoverage("no fault had an effect")


# Without a handler, Python would print the nodes' warnings, which are expected here.
logging.getLogger("danube_raft").addHandler(logging.NullHandler())

FAULT_COVERAGE_COUNTERS = (
    "crashed", "boots", "killed log-writer", "killed consensus", "killed kv-server", "paused log-writer",
    "paused consensus", "paused kv-server", "all_nodes_paused", "syncs_slowed", "syncs_hung", "writes_failed",
    "crashes_with_pending_writes", "entries_with_skewed_time", "client_messages_dropped", "lost", "dropped", "delayed",
    "duplicated", "reordered", "frames_rejected", "clogged", "low_on_space", "leadership_transfers",
    "writes_failed_disk_full", "snapshot_writes_failed", "snapshot_reads_failed", "writes_denied",
)  # fmt: skip
"""The consequences of faults, counted where they occur, so that a fault that silently does nothing is detected."""
MIN_FAULTS_TO_REQUIRE_EFFECT = 8
"""With fewer faults, all of them may be without effect by chance."""
COMPLETED_MEMBER_CHANGES = ("remove done", "promote done", "demote done", "transfer done")
REQUIRED_COVERAGE_COUNTERS = (
    *FAULT_COVERAGE_COUNTERS, "crash", "crash_all", "slow_disk", "unsynced_kept", "unsynced_lost", "unsynced_torn",
    "applied_entries_lost",
    "mark_torn",
    "low_space", "clocks_drifted", "isolate", "isolate_leader", "partition", "ring", "bridge", "one_way_partition",
    "flap", "links_down", "heal", "slow_syncs", "ttl_keys_read_expired", "ttl_keys_expired", "ttl_keys_swapped",
    "past_reads", "ttl_keys_read_alive", "session_reads", "concurrent_session_writes", "straggler_writes", "uncertain",
    "rejected", "overloaded", "swapped", "truncations", "log_chunks", "reads_confirmed", "read_indexes_rejected",
    "watch_events", "watch_marks", "watch_pauses", "watches_reopened", "watches_resumed_elsewhere", "watches_compacted",
    "watches_timed_out", "watchers_disconnected", "transfer_leadership", "timeout_now_sent", "transfer_campaigns",
    "no_space_errors", "crash_at_step", "force_snapshot", "corrupt_snapshot", "fail_snapshot", FAIL_SNAPSHOT_READ,
    "stopped at start", "stopped_receiving", "snapshots_taken", "logs_purged", "snapshots_sent", "snapshots_installed",
    "snapshot_writes_interrupted", "restarts_from_snapshot", "snapshot_fallbacks", "snapshots_lost",
    "snapshots_requested", "disk_full", "started_read_only", "restarts_with_free_space", "read_only_commits",
    "watcher_queues_full", "watch_frames_delayed", "watch_frames_split", "watches_ahead_of_node", "prefixes_deleted",
    "pages_after_the_first", "ttl_keys_read_cleared", "revoke", "upgrade", "upgraded", "level_2_requests",
    "key_owner_writes", "digests_reported", "digests_compared", "deduplicated_writes",
    "reads_compacted", "transactions_succeeded", "transactions_failed", "fenced_writes", "fenced_off", "locks_held",
    "queued_for_locks", "lock_requests_abandoned", "granted_leases_expired", "logins", "guarded_writes",
    "leases_denied", "guarded_reads", "guarded_events", "watches_denied", "strict_compactions", "mirrors_suspended",
    "mirrors_complete", "mirror_waits", "store_locks_acquired", "store_locks_lost", "store_writes_fenced_off",
    "lock_holders_paused", "large_deletes", "change_members", "quota_changes", "writes_over_quota",
    *(MEMBER_EFFECT_PREFIX + kind for kind in sorted({*CHANGE_KINDS, *COMPLETED_MEMBER_CHANGES})),
)  # fmt: skip
"""The effects that must occur at least once across many simulations."""
RARE_COVERAGE_COUNTERS = (
    *(f"stopped at {step}" for step in SNAPSHOT_STEPS),
    "installs_interrupted",
    "transfers_resumed",
)
MIN_RUNS_FOR_SCENARIO_COVERAGE = 100
"""From this many runs of a scenario on, all of its effects must have occurred."""
MIN_RUNS_FOR_RARE_COVERAGE = 2_000
"""From this many simulations on, `RARE_COVERAGE_COUNTERS` are required too."""


COUNTERS_NEEDING_TWO_NODES = {
    "watches_resumed_elsewhere", "watches_ahead_of_node", "leadership_transfers", "timeout_now_sent",
    "transfer_campaigns", "lost", "dropped", "delayed", "duplicated", "reordered", "frames_rejected", "clogged",
    "digests_compared", "links_down",
}  # fmt: skip
"""The required effects that need at least two nodes. `fault_kinds_for` covers the faults themselves."""
COUNTERS_NEEDING_THREE_NODES = {
    "truncations", "force_snapshot", "snapshots_sent",
    "snapshots_installed", "stopped_receiving", "stopped at send",
    *(f"stopped at {step}" for step in SNAPSHOT_RECEIVE_STEPS),
    "installs_interrupted", "transfers_resumed", "snapshots_lost", "snapshots_requested",
}  # fmt: skip
"""The required effects that need at least three nodes, because two nodes cannot commit while one of them lags."""


def min_nodes_to_cover(effect):
    """Return the smallest cluster size in which this effect can occur."""
    if effect in COUNTERS_NEEDING_TWO_NODES:
        return 2
    if effect in COUNTERS_NEEDING_THREE_NODES:
        return 3
    cluster_sizes = range(1, MAX_NODES + 1)
    possible_sizes = [size for size in cluster_sizes if effect in fault_kinds_for(size)]
    return min(possible_sizes, default=1)


def check_coverage(reports):
    """Raise InsufficientCoverage unless every effect that is possible at the simulated cluster sizes has occurred."""
    reports = list(reports)
    coverage_counts = Counter()
    runs_with_leader_change = max_nodes = 0
    for report in reports:
        coverage_counts += report.effects
        runs_with_leader_change += report.elections > 1
        max_nodes = max(max_nodes, report.nodes)
    required_counters = REQUIRED_COVERAGE_COUNTERS + (
        RARE_COVERAGE_COUNTERS if len(reports) >= MIN_RUNS_FOR_RARE_COVERAGE else ()
    )
    uncovered_counters = [
        effect
        for effect in required_counters
        if not coverage_counts[effect] and max_nodes >= min_nodes_to_cover(effect)
    ]
    if coverage_counts["disks_reverted"] >= MIN_RUNS_FOR_SCENARIO_COVERAGE:
        uncovered_counters += [effect for effect in REVERT_EFFECTS if not coverage_counts[effect]]
    if coverage_counts["clusters_copied"] >= MIN_RUNS_FOR_SCENARIO_COVERAGE:
        uncovered_counters += [effect for effect in COPY_EFFECTS if not coverage_counts[effect]]
    if uncovered_counters:
        raise InsufficientCoverage(f"not covered by any seed: {', '.join(uncovered_counters)}")
    if not runs_with_leader_change:
        raise InsufficientCoverage("no seed had a leader change")
