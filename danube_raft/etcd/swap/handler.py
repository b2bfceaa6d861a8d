"""The bootstrap of nodes that replace the members of a stopped etcd. `__init__.py` has the invariants.

It differs from an ordinary bootstrap in how a plan comes about:

- The members are those in the most advanced database. Every member that has ever started must respond. One that
  responds without a directory of etcd becomes a reservation, like an unstarted member, and joins afterwards.
- A majority of identical restores proceeds without the other members, and ignores what they hold (`restores.py`).
- The initialiser is the *source*: the first voter whose database is complete. All nodes derive it from the same
  reports, and agree only to its plan.
- Every node hashes its database and offers the hashes. The source compares them before it creates a plan, so a node
  that is bound to a plan need not hash its database again after a restart.
- The source converts its database first, and requests the agreements afterwards. It abandons its plan when it restarts.
- An agreement also ends if a node with a new ID and a report responds at the initialiser's address. The initialiser has
  then either never fenced etcd, and so never completed the cluster, or an operator has returned it to etcd.

A node that finds that the conversion cannot succeed keeps responding until the others have learned that too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from danube_raft.config import MAX_SEEDS, NEVER, Config, is_same_address, normalize_address
from danube_raft.config.peer_urls import MemberUrls, first_peer_address
from danube_raft.errors import ConfigInvalid, Corrupt, Fatal
from danube_raft.etcd.files import comparison
from danube_raft.etcd.files.completeness import decide_completeness
from danube_raft.etcd.files.hashes import DatabaseHashes, RevisionRange
from danube_raft.etcd.files.member_dir import MemberDirReport
from danube_raft.etcd.files.membership import StoredMember
from danube_raft.etcd.swap import restores
from danube_raft.etcd.swap.converter import ConversionTask, Converter
from danube_raft.etcd.swap.hasher import Hasher
from danube_raft.etcd.swap.job import fatal_error
from danube_raft.etcd.swap.offer import Offer, unpack_offer
from danube_raft.kv import limits
from danube_raft.node.boot import pack_bootstrap_configuration
from danube_raft.node.bootstrap.handler import Bootstrap
from danube_raft.storage.converted_dir import StagingDir
from danube_raft.storage.data_dir import NODE_ID_LIMIT
from danube_raft.wire import codec, features, peer
from danube_raft.wire.entry import (
    LEARNER,
    VOTER,
    BootstrapRecord,
    Configuration,
    EtcdMember,
    Member,
    pack_configuration,
    unpack_configuration,
)

POLL_INTERVAL_MS = 100
MAX_EXIT_DELAY_MS = 15_000
"""How long a node that has given up waits for the others to learn why."""
LOST_MEMBER_ADVICE_DELAY_MS = 60_000
"""Hosts usually start one after another, so a shorter wait does not suggest that a member is lost."""
RESTORE_GRACE_MS = 3_000
"""How long a majority of restores waits for the other members, which may report a cluster that still has a leader."""
GUIDE = "docs/reference/etcd-data.md"
_RESTART_ETCD = (
    "start etcd on all members, wait until `etcdctl endpoint status --cluster` shows the same index for all, and stop "
    "them with SIGTERM"
)

log = logging.getLogger("danube_raft.conversion")


class Participant(NamedTuple):
    """A node with a directory of etcd."""

    member: Member
    offer: Offer
    report: MemberDirReport
    feature_level: int

    @property
    def name(self) -> str:
        """The member's name in etcd and its address, for messages."""
        return f"{self.report.label} at {self.member.raft_addr}"


class Plan(NamedTuple):
    """This node's own plan, from the start of its converter."""

    bootstrap_record: BootstrapRecord
    converter: Converter


class ConversionBootstrap(Bootstrap):
    """Handler of the bootstrap phase on a directory of etcd. It is `done` when it has joined or `error` is set."""

    def __init__(
        self,
        config: Config,
        staging_dir: StagingDir,
        offer: Offer,
        start_hasher: Callable[[list[RevisionRange]], Hasher],
        start_converter: Callable[[ConversionTask], Converter],
        random_below: Callable[[int], int],
        wall_clock_ms: Callable[[], int],
    ) -> None:
        self._report = MemberDirReport.unpack(offer.packed_report)
        super().__init__(config, staging_dir, random_below, wall_clock_ms, list_member_urls(self._report))
        self.error: Fatal | None = None
        self._staging_dir = staging_dir
        self._offer = offer

        self._start_hasher = start_hasher
        self._hasher: Hasher | None = None
        self._hashed_ranges: list[RevisionRange] = []
        """The ranges for which the last hasher was started."""
        self._warnings: set[str] = set()

        self._start_converter = start_converter
        self._plan: Plan | None = None
        self._source_id = 0
        """The node whose plan this node accepts, because it has converted a complete database; 0 if there is none."""

        self._exit_at = 0
        self._member_wait_started_at = 0
        self._restore_grace_ends_at = NEVER
        self._leader_seen_at = NEVER
        self._stale_leader_ms = 2 * config.election_max_ms
        """For this long after its quorum has stopped, a node may still report a leader."""
        self._abandon_plan()

    def close(self) -> None:
        """End the child processes."""
        self._close_hasher()
        self._close_converter()

    def next_timer(self) -> int:
        """The child processes have no edge, so they are polled."""
        return self._now + POLL_INTERVAL_MS

    # ---------------------------------------------------------------- messages

    def _node_info(self, nonce: int) -> peer.NodeInfo:
        offer = self._offer
        if self._plan is not None:
            offer = offer._replace(progress=self._plan.converter.progress, revision=self._plan.converter.revision)
        return super()._node_info(nonce)._replace(conversion_offer=codec.pack(offer))

    def _describe_bootstrap_conflict(self, requested_record: BootstrapRecord) -> str | None:
        if requested_record != self._record and requested_record.initialiser != self._source_id:
            return "it holds data of etcd, and has yet to see that the initiator has converted a complete copy"
        return super()._describe_bootstrap_conflict(requested_record)

    def _handle_invite(self, header: peer.Header, message: peer.Invite) -> peer.PrepareInitReply:  # noqa: ARG002
        return peer.PrepareInitReply(False, "it holds data of etcd: empty its data directory", message.cluster_id)

    def _handle_node_info(self, info: peer.NodeInfo) -> None:
        bootstrap_record = self._record
        super()._handle_node_info(info)
        if bootstrap_record is None or self.done:
            return
        is_initialiser_replaced = bool(info.conversion_offer) and any(
            member.node_id == bootstrap_record.initialiser != info.node_id
            and is_same_address(member.raft_addr, info.raft_addr)
            for member in self._members
            if member != self._own_member
        )
        if self._record is None or is_initialiser_replaced:
            self._discard_bootstrap_record()

    # ---------------------------------------------------------------- steps

    def _advance_bootstrap(self, now: int) -> list[str]:
        self._source_id = 0
        if self.error is not None:
            return self._await_exits(now)
        bootstrap_record = self._record
        if bootstrap_record is not None and bootstrap_record.initialiser != self._own_member.node_id:
            return [self._describe_initialiser_wait(bootstrap_record, now)]

        participants = self._select_participants(now)
        running_nodes = self._seeds.running_nodes(now)
        reports = [participant.report for participant in participants]
        has_restored_majority = restores.is_restored_on_majority(self._report, reports)
        if has_restored_majority:
            self._restore_grace_ends_at = min(self._restore_grace_ends_at, now + RESTORE_GRACE_MS)
            addresses = [participant.member.raft_addr for participant in participants]
            running_nodes = [info for info in running_nodes if not restores.has_lost_quorum(info, addresses)]

        if running_nodes:
            self._abandon_plan()
            return self._join_converted_cluster(running_nodes, now)
        for participant in participants:
            if participant.offer.error_message:
                return self._give_up(fatal_error(participant.offer.error_code, participant.offer.error_message), now)
        if not has_restored_majority and any(restores.is_restored_on_majority(each, reports) for each in reports):
            self._abandon_plan()
            return ["waiting for the other members to start the cluster from the snapshot that they have restored"]

        needs_all_members = not has_restored_majority or now < self._restore_grace_ends_at
        return self._advance_conversion(participants, needs_all_members, now)

    def _advance_conversion(self, participants: list[Participant], needs_all_members: bool, now: int) -> list[str]:
        etcd_members = decide_completeness(participant.report for participant in participants).members
        removed_ids = {member_id for participant in participants for member_id in participant.report.removed_ids}
        if self._report.member_id in removed_ids:
            return self._give_up(ConfigInvalid(f"member {self._report.label} was removed from the etcd cluster"), now)
        participants = [participant for participant in participants if participant.report.member_id not in removed_ids]

        try:
            self._check_members(etcd_members, participants)
            if needs_all_members and (wait_reason := self._describe_missing_members(etcd_members, participants, now)):
                return [wait_reason]
            source = _choose_source(participants)
        except ConfigInvalid as error:
            return self._fail(error, now)

        if hash_error := self._advance_hasher(participants):
            return self._fail(hash_error, now)

        if source.member == self._own_member:
            return self._advance_plan(participants, now)
        self._abandon_plan()
        if source.offer.revision:
            self._source_id = source.member.node_id
            self._staging_dir.converted_revision = source.offer.revision
        return [f"member {source.name} is converting etcd's data: {source.offer.progress or 'starting'}"]

    def _list_participants(self, now: int) -> list[Participant]:
        """This node, and the seeds that have recently sent an offer."""
        participants = {
            self._own_member.node_id: Participant(self._own_member, self._offer, self._report, limits.FEATURE_LEVEL)
        }
        for seed in self._seeds.others:
            if (info := seed.info) is not None and seed.has_recent_reply(now):
                with suppress(codec.Malformed):
                    offer = unpack_offer(info.conversion_offer)
                    member = Member(info.node_id, VOTER, info.raft_addr, info.client_addr, info.key)
                    report = MemberDirReport.unpack(offer.packed_report)
                    participants[info.node_id] = Participant(member, offer, report, info.feature_level)
        return [participants[node_id] for node_id in sorted(participants)]

    def _select_participants(self, now: int) -> list[Participant]:
        """Only the nodes with this node's restore, as long as they can become a majority. Otherwise all."""
        participants = self._list_participants(now)
        restored = [each for each in participants if restores.is_same_restore(self._report, each.report)]
        responding_count = 1 + len([seed for seed in self._seeds.others if seed.has_recent_reply(now)])
        other_count = responding_count - len(restored)
        if restored and other_count <= restores.count_optional_members(self._report):
            return restored
        return participants

    def _check_members(self, etcd_members: tuple[StoredMember, ...], participants: list[Participant]) -> None:
        """Raise ConfigInvalid if waiting cannot lead to reports from the members of one cluster."""
        for participant in participants:
            if participant.report.cluster_id != self._report.cluster_id:
                raise ConfigInvalid(
                    f"member {participant.name} holds data of etcd cluster {participant.report.cluster_id:x}, but "
                    f"member {self._report.label} of cluster {self._report.cluster_id:x}. Check the data directory of "
                    "each member. A snapshot must be restored on all members, with the same --initial-cluster"
                )
            if self._report.initial_data_sha256 and not participant.report.initial_data_sha256:
                raise ConfigInvalid(
                    f"the directory at {self._own_member.raft_addr} is from a restore, but that of member "
                    f"{participant.name} is not. Restore the snapshot on all members. To keep the data of the others "
                    "instead, move `member` out of the restored directory"
                )

        members = expected_members(etcd_members, self._report)
        known_ids = {member.member_id for member in expected_members(self._report.members, self._report)}
        check_member_count(members)
        if unknown_members := [member for member in members if member.member_id not in known_ids]:
            raise ConfigInvalid(
                f"the database at {self._own_member.raft_addr} is from before member {unknown_members[0].label} "
                f"joined: {_RESTART_ETCD}"
            )

        known_addresses = {member.member_id: first_peer_address(member.peer_urls) for member in self._report.members}
        present_ids = {participant.report.member_id for participant in participants}
        for member in members:
            address = first_peer_address(member.peer_urls)
            if member.member_id not in present_ids and not is_same_address(known_addresses[member.member_id], address):
                raise ConfigInvalid(
                    f"the database at {self._own_member.raft_addr} is from before member {member.label} moved to "
                    f"{address}: {_RESTART_ETCD}"
                )

    def _advance_hasher(self, participants: list[Participant]) -> Fatal | None:
        """Hash the ranges that the members share, and offer the result. Returns the error if that fails."""
        reports = [participant.report for participant in participants]
        ranges = comparison.list_ranges_to_hash(self._report, reports)
        if ranges != self._hashed_ranges:
            self._close_hasher()
            self._hasher = self._start_hasher(ranges)
            self._hashed_ranges = ranges
        hasher = self._hasher
        if hasher is None:
            return None

        hasher.poll()
        if hasher.packed_hashes:
            self._offer = self._offer._replace(packed_hashes=hasher.packed_hashes)
            self._close_hasher()
        if hasher.error is None:
            return None

        message = f"cannot hash the database of member {self._report.label}: {hasher.error.message}"
        if isinstance(hasher.error, Corrupt):
            message += f". {comparison.describe_repair([self._report], reports)}"
        return fatal_error(hasher.error.code, message)

    def _compare_databases(self, participants: list[Participant]) -> str:
        """Return whose hashes are missing; empty if the databases agree. Raises Corrupt if they differ."""
        reports = [participant.report for participant in participants]
        hashes = {}
        pending_names = []
        for participant in participants:
            report = participant.report
            if ranges := comparison.list_ranges_to_hash(report, reports):
                with suppress(codec.Malformed):
                    hashes[report] = DatabaseHashes.unpack(participant.offer.packed_hashes)
                if report not in hashes or not hashes[report].keys.keys() >= set(ranges):
                    pending_names.append(participant.name)
        if pending_names:
            return f"comparing etcd's databases: waiting for the hashes of {', '.join(pending_names)}"

        complete_ids = decide_completeness(participant.report for participant in participants).complete_ids
        complete_index = min(report.applied_index for report in reports if report.member_id in complete_ids)
        if difference := comparison.compare_databases(hashes, complete_index):
            raise Corrupt(difference)

        confirmed_revision = comparison.find_confirmed_revision(self._report, reports)
        if len(reports) > 1 and confirmed_revision < self._report.revision:
            self._warn_once(
                f"revisions {confirmed_revision + 1} to {self._report.revision} are not compared, because the "
                "databases of all other members lag"
            )
        return ""

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning("%s", text)

    def _complete_plan(self, record: BootstrapRecord) -> None:
        """Join under the initialiser. With a complete record, members without its data could start an empty cluster."""
        self._join_cluster(record)

    def _advance_plan(self, participants: list[Participant], now: int) -> list[str]:
        """As the source, compare the databases, convert this node's, and then request the agreements."""
        # The plan lists learners as voters, because only the first snapshot determines a member's kind.
        planned_members = pack_bootstrap_configuration(
            tuple(participant.member for participant in participants),
            _list_rows_with_several_urls(self._report, participants),
        )

        if self._plan is None or self._plan.bootstrap_record.configuration != planned_members:
            self._abandon_plan()
            try:
                if wait_reason := self._compare_databases(participants):
                    return [wait_reason]
            except Corrupt as error:
                return self._fail(error, now)
            cluster_id = 1 + self._random_below(NODE_ID_LIMIT - 1)
            node_id = self._own_member.node_id
            self._plan = Plan(
                BootstrapRecord(cluster_id, node_id, planned_members, self._wall_clock_ms()),
                self._start_converter(_create_task(node_id, cluster_id, self._report, participants)),
            )

        bootstrap_record, converter = self._plan
        if self._record is None:
            converter.poll()
            if converter.error is not None:
                return self._fail(converter.error, now)
            if not converter.revision:
                return [f"converting etcd's data: {converter.progress}"]

            log.info("converted etcd's data at revision %d", converter.revision)
            if self._report.initial_data_sha256 and len(participants) < len(self._report.members):
                log.warning(
                    "starting with the %d of %d members that have restored this snapshot; the others may join later",
                    len(participants),
                    len(self._report.members),
                )
            self._staging_dir.converted_revision = converter.revision
            self._persist_bootstrap_record(bootstrap_record)
        return self._collect_prepare_init_acks(now)

    def _close_hasher(self) -> None:
        hasher = self._hasher
        self._hasher = None
        if hasher is not None:
            hasher.close()

    def _close_converter(self) -> None:
        plan = self._plan
        self._plan = None
        if plan is not None:
            plan.converter.close()

    def _abandon_plan(self) -> None:
        self._close_converter()
        if self._record is not None and self._record.initialiser == self._own_member.node_id:
            self._discard_bootstrap_record()

    def _discard_bootstrap_record(self) -> None:
        self._staging_dir.discard_bootstrap_record()
        self._release_agreement()

    def _join_converted_cluster(self, running_nodes: list[peer.NodeInfo], now: int) -> list[str]:
        """Join a cluster that already runs, if that cannot discard newer data of etcd.

        A cluster with a leader has a majority behind its fences, so etcd cannot have had a quorum since the conversion.
        """
        info = max(running_nodes, key=lambda info: (bool(info.leader_id), info.configuration_index))
        if not (info.leader_id and info.configuration_index):
            self._leader_seen_at = NEVER
            reason = (
                f"waiting for the cluster that already runs at {info.raft_addr} to have a leader. If the other members "
                f"were returned to etcd, that node's store is outdated: return it to etcd too (see {GUIDE})"
            )
            return [reason]

        configuration = unpack_configuration(info.configuration)
        report = self._report
        has_placeholder = configuration.member(restores.derive_placeholder_id(report, report.member_id)) is not None
        is_other_cluster = configuration.etcd_cluster_id != report.cluster_id
        is_other_restore = report.initial_data_sha256 and not has_placeholder
        if is_other_cluster or is_other_restore:
            self._leader_seen_at = min(self._leader_seen_at, now)
            if restores.count_optional_members(report) and now < self._leader_seen_at + self._stale_leader_ms:
                return [f"checking whether the cluster that already runs at {info.raft_addr} still has a quorum"]
            error = ConfigInvalid(
                f"the directory of {self._own_member.raft_addr} holds a restored snapshot or another cluster's data, "
                f"but a cluster already runs at {info.raft_addr}. To restore, stop all nodes and restore the snapshot "
                "on each. To join that cluster instead, move `member` out of the data directory"
            )
            return self._fail(error, now)
        return self._join_running_cluster(running_nodes)

    # ---------------------------------------------------------------- giving up

    def _fail(self, error: Fatal, now: int) -> list[str]:
        self._offer = self._offer._replace(error_code=error.code, error_message=error.message)
        return self._give_up(error, now)

    def _give_up(self, error: Fatal, now: int) -> list[str]:
        self._abandon_plan()
        self._offer = self._offer._replace(is_exiting=True)
        self.error = error
        self._exit_at = now + MAX_EXIT_DELAY_MS
        return self._await_exits(now)

    def _await_exits(self, now: int) -> list[str]:
        participants = self._list_participants(now)
        self.done = now >= self._exit_at or all(participant.offer.is_exiting for participant in participants)
        return ["etcd's data cannot be converted: waiting for the other members to learn why"]

    # ---------------------------------------------------------------- reasons for waiting

    def _describe_missing_members(
        self, etcd_members: tuple[StoredMember, ...], participants: list[Participant], now: int
    ) -> str:
        reporting_ids = {participant.report.member_id for participant in participants}
        # Only a node without a cluster reports its feature level.
        empty_node_addresses = {
            normalize_address(seed.address)
            for seed in self._seeds.others
            if seed.info
            and seed.has_recent_reply(now)
            and seed.info.feature_level > features.BASE
            and not seed.info.conversion_offer
        }
        missing_members = [
            member
            for member in expected_members(etcd_members, self._report)
            if member.member_id not in reporting_ids
            and normalize_address(first_peer_address(member.peer_urls)) not in empty_node_addresses
        ]
        if not missing_members:
            return ""

        names = ", ".join(
            f"{member.name or 'a member'} at {first_peer_address(member.peer_urls)}" for member in missing_members
        )
        if self._report.initial_data_sha256:
            return f"waiting for a majority of the members to start with the same restored snapshot; missing: {names}"
        return self._describe_member_wait(
            f"waiting for all members of etcd before converting its data; missing: {names}",
            "If a member is gone permanently, stop the nodes, start etcd on the other members, and run "
            f"`etcdctl member remove {missing_members[0].member_id:x}`",
            now,
        )

    def _describe_initialiser_wait(self, bootstrap_record: BootstrapRecord, now: int) -> str:
        address = next(member.raft_addr for member in self._members if member.node_id == bootstrap_record.initialiser)
        return self._describe_member_wait(
            f"waiting for {address} to start the cluster with the converted data",
            "If that member or its data is gone permanently, return the other members to etcd",
            now,
        )

    def _describe_member_wait(self, reason: str, advice: str, now: int) -> str:
        """Append the advice for a lost member once the reason has not changed for a long time."""
        reason_with_advice = f"{reason}. {advice} (see {GUIDE})"
        if self.wait_reason not in (reason, reason_with_advice):
            self._member_wait_started_at = now
        if now - self._member_wait_started_at >= LOST_MEMBER_ADVICE_DELAY_MS:
            return reason_with_advice
        return reason


def list_member_urls(report: MemberDirReport) -> MemberUrls:
    """Return the peer URLs of each member."""
    return [member.peer_urls for member in report.members]


def _list_rows_with_several_urls(report: MemberDirReport, participants: list[Participant]) -> list[EtcdMember]:
    node_ids = {participant.report.member_id: participant.member.node_id for participant in participants}
    return [
        EtcdMember(member.member_id, node_ids[member.member_id], member.name, member.peer_urls, member.client_urls)
        for member in report.members
        if member.member_id in node_ids and len(member.peer_urls) > 1
    ]


def expected_members(members: tuple[StoredMember, ...], own_report: MemberDirReport) -> list[StoredMember]:
    """Return the members to wait for: those that have ever started, or all after a restore, which drops names."""
    return [member for member in members if member.name or own_report.initial_data_sha256]


def check_member_count(members: list[StoredMember]) -> None:
    """Raise ConfigInvalid if so many nodes cannot bootstrap a cluster."""
    if len(members) > MAX_SEEDS:
        raise ConfigInvalid(f"etcd has {len(members)} members: start etcd, and remove all but {MAX_SEEDS}")


def _choose_source(participants: list[Participant]) -> Participant:
    """Raises ConfigInvalid if no voter has a database that is provably complete."""
    completeness = decide_completeness(participant.report for participant in participants)
    participants_by_id = {participant.report.member_id: participant for participant in participants}
    # A learner cannot be the source, because only the node with the first snapshot can become the first leader.
    voter_ids = {member.member_id for member in completeness.members if not member.is_learner}
    for member_id in completeness.complete_ids:
        if member_id in voter_ids:
            return participants_by_id[member_id]
    raise ConfigInvalid(completeness.refusal or f"only a learner has a complete database: {_RESTART_ETCD}")


def _create_task(
    node_id: int, cluster_id: int, report: MemberDirReport, participants: list[Participant]
) -> ConversionTask:
    """Describe the new cluster. A member of etcd without a node becomes a reservation, or a placeholder."""
    nodes = {participant.report.member_id: participant.member for participant in participants}
    if report.initial_data_sha256:
        nodes = {member.member_id: restores.create_placeholder(report, member) for member in report.members} | nodes

    members = []
    rows = []
    for member in report.members:
        row = EtcdMember(member.member_id, 0, member.name, member.peer_urls, member.client_urls)
        node = nodes.get(member.member_id)
        if node is None:
            rows.append(row._replace(joins_as_learner=member.is_learner))
        else:
            rows.append(row._replace(node_id=node.node_id))
            members.append(node._replace(kind=LEARNER if member.is_learner else VOTER))
    configuration = Configuration(tuple(members), etcd_members=tuple(rows), etcd_cluster_id=report.cluster_id)

    exposed_names = [participant.name for participant in participants if not participant.offer.can_enable_auth]
    return ConversionTask(
        node_id=node_id,
        cluster_id=cluster_id,
        configuration=pack_configuration(configuration),
        memory_limit=min((participant.offer.memory_limit_bytes, participant.name) for participant in participants),
        spare_disk=min((participant.offer.spare_disk_bytes, participant.name) for participant in participants),
        exposed_member_name=exposed_names[0] if exposed_names else "",
        term=max(participant.report.term for participant in participants),
        feature_level=min(participant.feature_level for participant in participants),
    )
