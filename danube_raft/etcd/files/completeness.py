"""Decides which member's database is *complete*: it holds every write that etcd has acknowledged.

A database lags its log, and the commit index in the WAL lags what was acknowledged. No file shows whether etcd was
stopped cleanly. The decision therefore rests only on what Raft has made durable: the entries in the logs.

Let a candidate's database hold the committed log up to index A. Let its members be those at index M <= A, and T the
term of entry M. A *witness* is a voter among those members whose log has no write after A and no membership change
after M, other than entries with a term below T. A log that ends before its own database may have lost its last segment,
so that member is no witness.

Invariant: if a majority of those voters are witnesses, then no write after A and no membership change after M was ever
committed. etcd acknowledges only committed writes, so the database is complete, and the members are the current ones.

Argument. Assume otherwise, and let E be the first such committed entry.

1. Terms never decrease along the committed log, so the term of E is at least T.
2. A majority of some configuration fsynced E, and each of them still has E or a snapshot that covers it.
3. etcd uses a configuration once it has applied it, and changes one member at a time. No change lies between M and E,
   so that configuration is the one at M or its predecessor.
4. A majority of either intersects every majority of the voters at M. So a witness has E, which is a contradiction.

Because of the predecessor, it is not enough that the holders of E are no majority. Of two voters, one may have
committed E together with a third voter whose removal was still in flight.

A member without a report is no witness, whether it is running, unreachable or has lost its directory. The argument
assumes that no member has lost fsynced entries. The remaining checks reject reports that contradict this, or that do
not stem from one history. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import permutations
from typing import Final, NamedTuple

from danube_raft.etcd.files.comparison import describe_repair
from danube_raft.etcd.files.member_dir import EtcdLogPosition, MemberDirReport
from danube_raft.etcd.files.membership import StoredMember

_RESTART_REMEDY: Final = (
    "Start etcd again on all members, stop its clients, wait until `etcdctl endpoint health` succeeds on each member, "
    "{}then stop etcd with SIGTERM"
)
_LAZY_INDEX_STEP: Final = "put any key (etcd 3.4 records its progress only then), "
_RESTORE_REMEDY: Final = "restore one snapshot on all members with `etcdutl snapshot restore`"


class Completeness(NamedTuple):
    """The decision. It does not depend on the order of the reports."""

    complete_ids: tuple[int, ...] = ()
    """The members whose database is complete, the best first. Empty: nothing may be converted."""
    members: tuple[StoredMember, ...] = ()
    """The members according to the first complete database, or else the most advanced one. They should all report."""
    refusal: str = ""
    """Why no database is complete, and the remedy."""


def decide_completeness(reports: Iterable[MemberDirReport]) -> Completeness:
    """Decide from the reports of stopped members. Leave out a member that has no data; learners are optional.

    Each member must stay stopped after its report. More reports can turn a refusal into a success.
    """
    ranked = sorted(reports, key=lambda report: (-report.applied_index, -report.members_index, report.member_id))
    if not ranked:
        return Completeness(refusal="no member has a data directory of etcd")
    if refusal := _find_mismatch(ranked) or find_unconvertible_state(ranked):
        return Completeness(members=ranked[0].members, refusal=refusal)

    complete = [candidate for candidate in ranked if _is_complete(candidate, ranked)]
    if not complete:
        return Completeness(members=ranked[0].members, refusal=_explain_incompleteness(ranked[0], ranked))
    return Completeness(tuple(report.member_id for report in complete), complete[0].members)


def _voters(candidate: MemberDirReport) -> list[StoredMember]:
    return [member for member in candidate.members if not member.is_learner]


def _may_be_committed_after(position: EtcdLogPosition, index: int, min_term: int) -> bool:
    return position.entry_index > index and position.term >= min_term


def _is_witness(report: MemberDirReport, candidate: MemberDirReport) -> bool:
    return not (
        report.is_log_behind_database
        or _may_be_committed_after(report.last_write, candidate.applied_index, candidate.applied_term)
        or _may_be_committed_after(report.last_membership_change, candidate.members_index, candidate.applied_term)
    )


def _proves_incomplete(report: MemberDirReport, candidate: MemberDirReport) -> bool:
    return (
        report.committed_write_index > candidate.applied_index
        or report.committed_membership_index > candidate.members_index
        or report.revision > candidate.revision
    )


def _is_complete(candidate: MemberDirReport, reports: Sequence[MemberDirReport]) -> bool:
    voter_ids = {voter.member_id for voter in _voters(candidate)}
    witness_ids = {report.member_id for report in reports if _is_witness(report, candidate)}
    has_majority = 2 * len(voter_ids & witness_ids) > len(voter_ids)
    return has_majority and not any(_proves_incomplete(report, candidate) for report in reports)


def _find_mismatch(reports: Sequence[MemberDirReport]) -> str:
    """Why the reports cannot stem from one cluster; empty if they can."""
    for one, other in permutations(reports, 2):
        if one.cluster_id != other.cluster_id:
            return (
                f"member {one.label} belongs to etcd cluster {one.cluster_id:x}, but member {other.label} to cluster "
                f"{other.cluster_id:x}. Check the data directory of each member"
            )

    member_id, count = Counter(report.member_id for report in reports).most_common(1)[0]
    if count > 1:
        return f"{count} data directories belong to etcd member {member_id:x}. Give each member its own directory"

    for one, other in permutations(reports, 2):
        if other.member_id in one.removed_ids:
            return f"member {other.label} was removed from the etcd cluster. Stop its node, and start only the others"
        if _has_diverged(one, other):
            return _describe_diverged_minority(reports) or (
                f"members {one.label} and {other.label} have different data for the same log, as after restores of "
                f"different snapshots. Choose the correct data, and {_RESTORE_REMEDY}"
            )
    return ""


def _describe_diverged_minority(reports: Sequence[MemberDirReport]) -> str:
    """Name the members that contradict a majority, with the remedy; empty if no majority agrees."""
    minority = []
    for one in reports:
        opponents = [other for other in reports if _has_diverged(one, other) or _has_diverged(other, one)]
        if 2 * len(opponents) > len(reports):
            minority.append(one)

    # After restores of different snapshots, the majority may be the members with the wrong snapshot.
    if not 0 < 2 * len(minority) < len(reports) or any(report.initial_data_sha256 for report in reports):
        return ""
    causes = [
        f"the database of member {report.label} is corrupt: it has different data for the same log than the majority"
        for report in minority
    ]
    return f"{'; '.join(causes)}. {describe_repair(minority, reports)}"


def _has_diverged(one: MemberDirReport, other: MemberDirReport) -> bool:
    if one.initial_data_sha256 and other.initial_data_sha256:
        return one.initial_data_sha256 != other.initial_data_sha256
    return one.applied_index >= other.applied_index and one.revision < other.revision


def find_unconvertible_state(ranked: Sequence[MemberDirReport]) -> str:
    """Why even a complete database cannot be converted; empty if it can. The most advanced report is the first."""
    if ranked[0].has_corrupt_alarm:
        return (
            "etcd has raised the alarm CORRUPT, so its members may have different data. Take a snapshot of an intact "
            f"member after `etcdctl alarm disarm`, and {_RESTORE_REMEDY}"
        )
    if any(report.has_v2_keys for report in ranked):
        return (
            "clients have stored keys through etcd's v2 API, which cannot be converted. To continue without those "
            f"keys, run `etcdctl snapshot save`, and {_RESTORE_REMEDY}"
        )
    return ""


def _describe_log(report: MemberDirReport) -> str:
    if report.is_log_behind_database:
        return f"the WAL of {report.label} ends before the last entry that its database has applied"
    last_index = max(report.last_write.entry_index, report.last_membership_change.entry_index)
    return f"the WAL of {report.label} has changes up to entry {last_index}"


def _explain_incompleteness(candidate: MemberDirReport, reports: Sequence[MemberDirReport]) -> str:
    reported_ids = {report.member_id for report in reports}
    causes = [_describe_log(report) for report in reports if not _is_witness(report, candidate)]
    missing_voters = [voter for voter in _voters(candidate) if voter.member_id not in reported_ids]
    causes += [f"the data of {voter.label} is missing" for voter in missing_voters]
    remedy = _RESTART_REMEDY.format(_LAZY_INDEX_STEP if candidate.is_index_lazy else "")
    if missing_voters:
        remedy += ". Remove a member whose data is lost with `etcdctl member remove`, or " + _RESTORE_REMEDY
    return (
        f"no database of etcd provably holds every acknowledged write: the database of {candidate.label} has applied "
        f"entry {candidate.applied_index}, but {' and '.join(causes) or 'its cluster has no voters'}. {remedy}"
    )
