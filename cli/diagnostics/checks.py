"""The checks that `danube-raft doctor` and the web UI run on a survey. Each check returns findings with advice.

A *problem* affects clients now. A *warning* may affect them soon, or did recently. A *note* is a recommendation.

Advice never includes a step that discards data, unless the survey shows that the step is needed. The node and quorum
checks are in `availability.py`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from danube_raft.config import MIB
from danube_raft.kv.limits import FEATURE_LEVEL, MAX_STATE_BYTES

from ..output import shown_bytes, shown_time
from .availability import majority, nodes
from .data_loss import data_loss
from .election_log import election_lines
from .remark import LEVELS, NOTE, OK, PROBLEM, WARNING, Remark, or_else
from .survey import SeenNode, Survey
from .users_prefix import users_prefix

__all__ = ["HANGS_MS", "LEVELS", "NOTE", "OK", "PROBLEM", "WARNING", "Result", "run_all"]

NOW_MS = 30_000
"""Latency checks use the samples from this most recent period, if it has any."""
RECENT_MS = 900_000
"""How long an election or a restart is reported as a warning."""
SYNC_MS = (25, 100)
"""The warning and problem thresholds for mean fsync latency."""
WRITE_MS = (100, 500)
ROUND_TRIP_MS = (50, 250)
HANGS_MS = 1_000
CLOCK_MS = 1_000
LAG_ENTRIES = 1_000
FORGOTTEN_MS = 3_600_000
EXPIRY_DAYS = 14
"""A certificate that expires within this time is a warning."""
MEMORY_BYTES = 100 * MIB
"""Less available memory than this is a problem. A snapshot may need this much plus the node's current memory use."""


class Result(NamedTuple):
    """A `Remark` with the name of its check."""

    check: str
    level: str
    text: str
    step: str


def _level(figure: float, limits: tuple[int, int]) -> str:
    return PROBLEM if figure > limits[1] else WARNING if figure > limits[0] else OK


def _diagnosed(survey: Survey) -> list[SeenNode]:
    return [node for node in survey.nodes if node.diagnostics]


# ---------------------------------------------------------------- members


def learners(survey: Survey) -> list[Remark]:
    """Report learners that were never promoted or removed."""
    found = []
    for node in survey.nodes:
        if node.member.get("kind") == "learner":
            changed_ms = [change.wall_ms for change in survey.history if change.node_id == node.member["node_id"]]
            age_ms = time.time() * 1_000 - changed_ms[-1] if changed_ms else None
            since = "" if age_ms is None else f" for {shown_time(age_ms)}"
            address = node.member["raft_addr"]
            found.append(Remark(
                NOTE if age_ms is not None and age_ms < FORGOTTEN_MS else WARNING,
                f"{node.name} has been a non-voting learner{since}",
                f"unless it should remain a learner, run `danube-raft members promote {address}`",
            ))  # fmt: skip
    return or_else(found, "no learners") if any(node.member for node in survey.nodes) else []


def lag(survey: Survey) -> list[Remark]:
    """Report running nodes that lag in replicating or applying the log."""
    found = []
    known = [(node, behind) for node in survey.answering if (behind := node.member.get("lag_entries")) is not None]
    for node, entries in known:
        unapplied = node.status.get("commit_index", 0) - node.status.get("applied_index", 0)
        if entries > LAG_ENTRIES:
            text = f"{node.name} lags the leader by {entries:,} entries"
            found.append(Remark(WARNING, text, "if the lag does not shrink, check its disk and its network"))
        elif unapplied > LAG_ENTRIES:
            found.append(
                Remark(
                    WARNING,
                    f"{node.name} has {unapplied:,} committed entries left to apply",
                    "check for CPU contention on its host",
                )
            )
    return or_else(found, "no reachable node lags significantly") if known else []


# ---------------------------------------------------------------- latency


def _mean(rows: Sequence[Sequence[float]]) -> tuple[float, float] | None:
    """Return the recent mean and maximum duration, or None without samples. Rows end with count, sum and maximum."""
    measured = [row for row in rows if row[-3]]
    now = [row for row in measured if row[0] <= NOW_MS] or measured[-1:]
    return (sum(row[-2] for row in now) / sum(row[-3] for row in now), max(row[-1] for row in now)) if now else None


def disk(survey: Survey) -> list[Remark]:
    """Check fsync latency, because every write waits for an fsync on a quorum."""
    found, means = [], []
    step = "check the disk and other I/O on it; the log needs an fsync latency of a few ms"
    for node in _diagnosed(survey):
        waits_ms, took = node.diagnostics["sync_waits_ms"], _mean(node.diagnostics["syncs"])
        if waits_ms > HANGS_MS:
            found.append(
                Remark(PROBLEM, f"an fsync on {node.name} is still pending after {shown_time(waits_ms)}", step)
            )
        elif took is not None:
            means.append(took[0])
            level = _level(took[0], SYNC_MS)
            if level != OK or took[1] > HANGS_MS:
                text = f"fsync on {node.name} takes {shown_time(took[0])} on average (max {shown_time(took[1])})"
                found.append(Remark(WARNING if level == OK else level, text, step))
    fine = f"mean fsync latency is {shown_time(max(means))} on the slowest node" if means else "no fsync measured yet"
    return or_else(found, fine) if _diagnosed(survey) else []


def round_trips(survey: Survey) -> list[Remark]:
    """Check the round-trip time from the leader to each peer."""
    leader = survey.leader
    if leader is None or not leader.diagnostics.get("round_trips"):
        return []
    trips = leader.diagnostics["round_trips"]
    found = [
        Remark(
            level,
            f"the round-trip time from the leader to {survey.name_of(node_id)} is {shown_time(ms)}",
            "check the network link and the load on both hosts",
        )
        for node_id, ms in trips
        if (level := _level(ms, ROUND_TRIP_MS)) != OK
    ]
    return or_else(found, f"round trips from the leader take at most {max(1, *(ms for _, ms in trips))} ms")


def writes(survey: Survey) -> list[Remark]:
    """Check the write latency that clients experience."""
    found, rate = [], 0.0
    for node in _diagnosed(survey):
        rows = node.diagnostics["requests"]
        if len(rows) > 1:
            rate += 1_000 * rows[-1][1] / max(1, rows[-2][0] - rows[-1][0])
        took = _mean([row for row in rows if row[0] <= NOW_MS])
        if took is not None and (level := _level(took[0], WRITE_MS)) != OK:
            text = f"a write on {node.name} takes {shown_time(took[0])} on average (max {shown_time(took[1])})"
            found.append(
                Remark(
                    level,
                    text,
                    "if disk and network latency are normal, run `danube-raft top` to find the source of the load",
                )
            )
    return (
        or_else(found, f"{rate:,.0f} requests/s; `danube-raft top` lists them by client") if _diagnosed(survey) else []
    )


# ---------------------------------------------------------------- hosts


def space(survey: Survey) -> list[Remark]:
    """Warn before the store reaches its quota. The `nodes` check reports a store or disk that is already full."""
    known = [node.status for node in survey.answering if node.status.get("disk_free_bytes") is not None]
    if not known or any(status["low_space"] or status["read_only"] or status["full"] for status in known):
        return []
    size = max(status["state_bytes"] for status in known)
    text = f"the store uses {shown_bytes(size)} of {shown_bytes(MAX_STATE_BYTES)}"
    if size > 0.8 * MAX_STATE_BYTES:
        return [
            Remark(
                WARNING,
                text,
                "save a backup, then delete unused keys or compact the history that you no longer need",
            )
        ]
    free = min(status["disk_free_bytes"] or 0 for status in known)
    return [Remark(OK, f"{text}; the fullest disk has {shown_bytes(free)} free")]


def memory(survey: Survey) -> list[Remark]:
    """Check that each node has enough memory for a snapshot, which may copy the whole state."""
    found, available = [], []
    for node in _diagnosed(survey):
        left, used = node.diagnostics["memory_left_bytes"], node.diagnostics["memory_bytes"]
        if left is None:
            continue
        available.append(left)
        if left < MEMORY_BYTES + used:
            text = f"{node.name} has {shown_bytes(max(0, left))} of memory available, and a snapshot may need {shown_bytes(used)}"
            found.append(
                Remark(
                    PROBLEM if left < MEMORY_BYTES else WARNING,
                    text,
                    "give its host or container more memory",
                )
            )
    return or_else(found, f"each node has at least {shown_bytes(min(available))} available") if available else []


def descriptors(survey: Survey) -> list[Remark]:
    """Check file descriptor use. A node accepts connections up to half of its descriptor limit."""
    found = []
    for node in _diagnosed(survey):
        used, limit = node.diagnostics["descriptors"], node.diagnostics["descriptors_max"]
        if used > 0.4 * limit:
            found.append(Remark(
                PROBLEM if used >= limit // 2 else WARNING,
                f"{node.name} has {used:,} open file descriptors, and rejects new clients at {limit // 2:,}",
                "find the client that leaks connections (`ss -tnp`), or raise the limit (LimitNOFILE=)",
            ))  # fmt: skip
    fullest = max(_diagnosed(survey), key=lambda node: node.diagnostics["descriptors"], default=None)
    if fullest is None:
        return []
    used, limit = fullest.diagnostics["descriptors"], fullest.diagnostics["descriptors_max"]
    return or_else(found, f"at most {used:,} of {limit:,} file descriptors are in use")


def clocks(survey: Survey) -> list[Remark]:
    """Check clock skew between the nodes. Correctness does not depend on their wall clocks."""
    known = sorted([(node.clock_ms, node.answer_ms, node.name) for node in survey.nodes if node.clock_ms is not None])
    if len(known) < 2:
        return []
    (behind, first_ms, first), (ahead, last_ms, last) = known[0], known[-1]
    doubt_ms = (first_ms + last_ms) / 2
    if ahead - behind - doubt_ms > CLOCK_MS:
        text = f"the clock of {last} is {shown_time(ahead - behind)} ahead of {first}"
        return [
            Remark(
                WARNING,
                text,
                "synchronize the clocks (NTP); skew affects log timestamps and the backup schedule, but not TTLs",
            )
        ]
    return [Remark(OK, f"clock skew is below {shown_time(ahead - behind + doubt_ms + 1)}")]


def versions(survey: Survey) -> list[Remark]:
    """Report an unfinished rolling upgrade."""
    found: dict[str, list[str]] = {}
    for node in survey.answering:
        found.setdefault(node.status.get("version", "0.1.0"), []).append(node.name)
    if len(found) > 1:
        text = "; ".join(f"{version} on {', '.join(names)}" for version, names in found.items())
        return [Remark(WARNING, text, "finish the rolling upgrade")]
    level = max((node.status.get("feature_level", 1) for node in survey.answering), default=0)
    if 0 < level < FEATURE_LEVEL:
        text = f"{next(iter(found))}, with feature level {level} of {FEATURE_LEVEL}"
        holds = "the key /danube-raft/hold-feature-level"
        if level == 1:
            holds += " or a key below /danube-raft/counters/"
        step = f"the level rises automatically once all members are upgraded, unless {holds} exists; a downgrade is then impossible"
        return [Remark(NOTE, text, step)]
    return [Remark(OK, f"{version} on all responding nodes") for version in found]


# ---------------------------------------------------------------- recent events


def elections(survey: Survey) -> list[Remark]:
    """Report the latest election, preferably with the cause that the previous leader logged."""
    recent = [line for line in election_lines(survey) if line.age_ms < RECENT_MS]
    if not recent:
        return [Remark(OK, f"no elections in the last {shown_time(RECENT_MS)}")] if _diagnosed(survey) else []
    newest = recent[0]
    before = max((line.term for line in recent if line.event == "elected" and line.term < newest.term), default=0)
    losses = (
        line for line in recent if line.event == "lost" and line.term >= before and line.age_ms - newest.age_ms < NOW_MS
    )
    cause = next(losses, newest)
    count = sum(line.event == "elected" for line in recent)
    more = f" ({count} elections in the last {shown_time(RECENT_MS)})" if count > 1 else ""
    text = f"{shown_time(cause.age_ms)} ago, {cause.text}{more}"
    if "handed over" in cause.text:
        return [Remark(NOTE, text)]
    return [
        Remark(
            WARNING,
            text,
            "if it recurs, fix that cause; each node logs every election",
        )
    ]


def restarts(survey: Survey) -> list[Remark]:
    """Report processes that a supervisor has restarted recently."""
    found = []
    for node in _diagnosed(survey):
        told = node.diagnostics
        age_ms = told["wall_ms"] - told.get("restart_at_ms", 0)
        if age_ms < RECENT_MS:
            times = "once" if told["restarts"] == 1 else f"{told['restarts']} times"
            text = f"{node.name} has restarted a process {times}, most recently {shown_time(age_ms)} ago: {told['restart_reason']}"
            is_killed = "SIGKILL" in told["restart_reason"]
            found.append(
                Remark(
                    WARNING,
                    text,
                    "unless an operator killed the process, check `dmesg` for an out-of-memory kill"
                    if is_killed
                    else "check its log",
                )
            )
    return or_else(found, f"no restarts in the last {shown_time(RECENT_MS)}") if _diagnosed(survey) else []


def jobs(survey: Survey) -> list[Remark]:
    """Snapshots and digests whose forked process has failed recently."""
    return [
        Remark(
            WARNING,
            f"{node.name} failed to {work} {shown_time(age_ms)} ago",
            "its log shows the cause; check its memory and its disk",
        )
        for node in _diagnosed(survey)
        for failed_at_ms, work in (
            (node.diagnostics.get("snapshots_failed_at_ms"), "write a snapshot"),
            (node.diagnostics.get("digests_failed_at_ms"), "compute a digest"),
        )
        if failed_at_ms is not None and (age_ms := node.diagnostics["wall_ms"] - failed_at_ms) < RECENT_MS
    ]


def digests(survey: Survey) -> list[Remark]:
    """Report whether the last digest comparison found diverged replicas."""
    known = [node.status for node in survey.answering if node.status.get("digest_index")]
    differences = {status["digest_difference"] for status in known} - {""}
    found = [
        Remark(PROBLEM, text, "start all nodes that are down, then run `danube-raft digest`")
        for text in sorted(differences)
    ]
    return or_else(found, "the last digest comparison found no divergence") if known else []


def backups(survey: Survey) -> list[Remark]:
    """Check that scheduled backups are configured and up to date."""
    making = [node for node in _diagnosed(survey) if "backup_ms" in node.diagnostics]
    if not making:
        return [Remark(NOTE, "no backups are scheduled", "set backup_dir")] if _diagnosed(survey) else []
    found, made = [], []
    for node in making:
        told = node.diagnostics
        if told["backup_at_ms"]:
            made.append((age_ms := max(0, told["wall_ms"] - told["backup_at_ms"]), told["backup_bytes"]))
        if told["backup_error"]:
            found.append(Remark(WARNING, f"the backup on {node.name} failed: {told['backup_error']}"))
        elif told["backup_at_ms"] and age_ms > 2 * told["backup_ms"] + 60_000:
            found.append(
                Remark(
                    WARNING,
                    f"the latest backup of {node.name} is {shown_time(age_ms)} old",
                    "check that its backup_dir is responsive",
                )
            )
    if not made:
        return found or [
            Remark(
                NOTE,
                "the first backup has not been written yet",
                "if this persists, check that backup_dir is responsive",
            )
        ]
    return or_else(found, f"the latest backup is {shown_time(min(made)[0])} old ({shown_bytes(min(made)[1])})")


def alarms(survey: Survey) -> list[Remark]:
    """Report alarms activated by etcd clients. They are replicated, so the most up-to-date node is used."""
    known = [node.status for node in survey.answering if "alarms" in node.status]
    if not known:
        return []
    found = [
        Remark(
            PROBLEM,
            f"the {alarm.upper()} alarm is active for {survey.name_of(member)}, so writes fail",
            "fix the cause, then run `etcdctl alarm disarm`",
        )
        for member, alarm in max(known, key=lambda status: status.get("applied_index", 0))["alarms"]
    ]
    return or_else(found, "no active alarms")


def certificates(survey: Survey) -> list[Remark]:
    """The certificates that the etcd ports use: expiry by the node's clock, and failed reloads."""
    found, days = [], []
    for node in _diagnosed(survey):
        told = node.diagnostics
        if error := told.get("etcd_reload_error"):
            text = f"{node.name} cannot reload its certificates: {error}"
            found.append(Remark(WARNING, text, "fix the files before the node restarts"))
        for expiry, setting in (
            (told.get("etcd_certificate_expiry_seconds"), "etcd_cert_file"),
            (told.get("etcd_client_ca_expiry_seconds"), "etcd_client_ca_file"),
        ):
            if expiry is None:
                continue
            days.append(left := (expiry - told["wall_ms"] / 1_000) / 86_400)
            if left < EXPIRY_DAYS:
                level, verb = (WARNING, "expires") if left > 0 else (PROBLEM, "expired")
                when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expiry))
                text = f"a certificate in {setting} of {node.name} {verb} on {when}"
                found.append(Remark(level, text, "replace it; the node reloads the file automatically"))
    return or_else(found, f"the next certificate expires in {int(min(days)):,} days") if days else found


def rights(survey: Survey) -> list[Remark]:
    """Explain why most checks were skipped, if no node returned diagnostics."""
    if not survey.answering or _diagnosed(survey):
        return []
    return [
        Remark(
            NOTE,
            "skipped the checks of disks, hosts, elections, restarts and etcd ports",
            "they require an admin's access key and nodes newer than 0.1.0",
        )
    ]


CHECKS: tuple[Callable[[Survey], list[Remark]], ...] = (
    majority, data_loss, nodes, elections, restarts, jobs, lag, disk, round_trips, writes, space, memory, descriptors, clocks, versions, learners, digests, backups,
    alarms, certificates, users_prefix, rights,
)  # fmt: skip


def run_all(survey: Survey) -> list[Result]:
    """Run every check that the survey has data for. Results are sorted by severity, with quorum loss first."""
    found = [Result(check.__name__.replace("_", " "), *verdict) for check in CHECKS for verdict in check(survey)]
    return sorted(found, key=lambda result: LEVELS.index(result.level))
