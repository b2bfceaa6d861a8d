"""Compares the content of the members' databases, and names the members that have diverged.

Two databases share the revisions from the later of their compactions to the earlier of their last revisions:

    member A    compacted |----------------------|
    member B          compacted |------------------------|
    shared                      |----------------|

Every member hashes each shared range that it holds, including the ranges of other pairs, so that a majority can show
which of two members is corrupt. As in etcd, a member that ends before another member's compaction shares nothing with
that member.

Leases, users and roles have no history. They are compared among the databases that hold every committed write. An
equal applied index alone would not do, because a database of etcd 3.4 can be ahead of its index.

This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import combinations
from typing import TypeAlias

from danube_raft.etcd.files.hashes import DatabaseHashes, RevisionRange
from danube_raft.etcd.files.member_dir import DATABASE_NAME, MemberDirReport

HashByMember: TypeAlias = dict[MemberDirReport, bytes]


def _find_shared_range(one: MemberDirReport, other: MemberDirReport) -> RevisionRange | None:
    start = max(one.compaction_revision, other.compaction_revision)
    end = min(one.revision, other.revision)
    return RevisionRange(start, end) if start <= end else None


def list_ranges_to_hash(report: MemberDirReport, reports: Collection[MemberDirReport]) -> list[RevisionRange]:
    """The ranges that any two of `reports` share, as far as the database of `report` holds them."""
    shared_ranges = set(filter(None, (_find_shared_range(*pair) for pair in combinations(reports, 2))))
    return sorted(
        shared_range
        for shared_range in shared_ranges
        if report.compaction_revision <= shared_range.compaction_revision
        and shared_range.last_revision <= report.revision
    )


def find_confirmed_revision(report: MemberDirReport, reports: Collection[MemberDirReport]) -> int:
    """The revision up to which the database of `report` is compared with another database; 0 if there is none."""
    shared_ranges = (_find_shared_range(report, other) for other in reports if other != report)
    return max((shared_range.last_revision for shared_range in shared_ranges if shared_range), default=0)


def compare_databases(hashes: Mapping[MemberDirReport, DatabaseHashes], complete_index: int) -> str:
    """Describe how the databases differ, with the remedy; empty if they agree.

    Each member must have hashed its `list_ranges_to_hash`. No write after `complete_index` was ever committed.
    """
    differences = [
        (subject, digests) for subject, digests in _list_subjects(hashes, complete_index) if _has_conflict(digests)
    ]
    if not differences:
        return ""

    subject_by_diverged_member: dict[MemberDirReport, str] = {}
    for subject, digests in differences:
        ((common_digest, count),) = Counter(digests.values()).most_common(1)
        for report, digest in digests.items():
            if digest != common_digest and 2 * count > len(digests):
                subject_by_diverged_member.setdefault(report, subject)

    for subject, digests in differences:
        others = {report: digest for report, digest in digests.items() if report not in subject_by_diverged_member}
        if not others or _has_conflict(others):
            labels = " and ".join(f"{report.label} at revision {report.revision}" for report in digests)
            return (
                f"members {labels} have different {subject}, and no majority shows which database is corrupt. Find out "
                f"which member has the correct data, and {_describe_restore('that member')}"
            )

    causes = [
        f"the database of member {report.label} is corrupt: its {subject} differ from those of the majority"
        for report, subject in subject_by_diverged_member.items()
    ]
    return f"{'; '.join(causes)}. {describe_repair(subject_by_diverged_member, list(hashes))}"


def describe_repair(corrupt_reports: Collection[MemberDirReport], reports: Sequence[MemberDirReport]) -> str:
    """The remedy for corrupt databases. `reports` includes at least one other member."""
    intact_reports = [report for report in reports if report not in corrupt_reports]
    newest_report = max(intact_reports, key=lambda report: report.applied_index)
    voter_ids = {member.member_id for member in newest_report.members if not member.is_learner}
    intact_voter_count = len([report for report in intact_reports if report.member_id in voter_ids])
    if 2 * intact_voter_count <= len(voter_ids):
        restore = _describe_restore(f"member {newest_report.label}", newest_report.database_name)
        return f"The other members have no quorum, so {restore}. That file ends at revision {newest_report.revision}"
    labels = " and ".join(report.label for report in corrupt_reports)
    return (
        f"Move `member/*` out of the data directory of {labels}, and start all nodes again. A node with an empty "
        "directory receives the data of the others"
    )


def _describe_restore(owner: str, file_name: str = DATABASE_NAME) -> str:
    return (
        f"restore member/snap/{file_name} of {owner} on all members with `etcdutl snapshot restore --skip-hash-check`"
    )


def _has_conflict(digests: HashByMember) -> bool:
    return len(set(digests.values())) > 1


def _list_subjects(
    hashes: Mapping[MemberDirReport, DatabaseHashes], complete_index: int
) -> Iterator[tuple[str, HashByMember]]:
    """Yield a description of each part of the data, and the hashes of the members that must agree on that part."""
    digests_by_range: dict[RevisionRange, HashByMember] = {}
    for report, own in hashes.items():
        for shared_range in list_ranges_to_hash(report, hashes):
            digests_by_range.setdefault(shared_range, {})[report] = own.keys[shared_range]
    for shared_range, digests in sorted(digests_by_range.items()):
        yield f"keys up to revision {shared_range.last_revision}", digests

    complete = {report: own for report, own in hashes.items() if report.applied_index >= complete_index}
    yield "leases", {report: own.leases for report, own in complete.items()}
    yield "users or roles", {report: own.accounts for report, own in complete.items()}
    for salts in sorted({own.password_salts for own in complete.values()}):
        yield "passwords", {report: own.passwords for report, own in complete.items() if own.password_salts == salts}
