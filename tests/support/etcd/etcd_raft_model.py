"""A seeded model of an etcd cluster, whose members write the files that a kill would leave.

It follows the rules of etcd's Raft that decide what is durable:

- A member uses a configuration once it has applied it, and a leader proposes one change at a time.
- Entries, terms and votes are fsynced. A commit index reaches the WAL only with the next fsync.
- The database lags the applied entries. With a lazy index (etcd 3.4), only a put stores the consistent index.

Messages are delivered at once or lost, and partitions keep stale leaders alive. `committed` is the truth.
"""

import random
from typing import NamedTuple

from danube_raft.etcd.files import membership
from tests.support.etcd import etcd_member_files as files

MEMBER_IDS = range(1, 6)
CHANGE_TYPES = {
    "add": membership.ADD_VOTER,
    "promote": membership.ADD_VOTER,
    "add_learner": membership.ADD_LEARNER,
    "remove": membership.REMOVE,
}


class Entry(NamedTuple):
    term: int
    kind: str = "empty"
    argument: int = 0

    def record(self, index):
        if self.kind in CHANGE_TYPES:
            data = files.conf_change_data(CHANGE_TYPES[self.kind], self.argument, self.kind == "promote")
            return files.entry_record(index, self.term, data, entry_type=1)
        data = {
            "empty": b"",
            "put": files.request_data(4, b"key", b"v" * self.argument),
            "grant": files.request_data(8, index, self.argument),
            "revoke": files.request_data(9, self.argument),
        }[self.kind]
        return files.entry_record(index, self.term, data)


class State:
    """The result of applying entries. A lease's TTL is the index of its grant, which tells two grants apart."""

    def __init__(self, entries):
        self.revision, self.last_put_index, self.leases = 1, 0, {}
        self.voters, self.learners, self.removed = set(), set(), set()
        for index, (_, kind, argument) in enumerate(entries, 1):
            if kind == "put":
                self.revision, self.last_put_index = self.revision + 1, index
            elif kind == "grant":
                self.leases.setdefault(argument, index)
            elif kind == "revoke":
                self.leases.pop(argument, None)
            elif kind == "remove" and argument in self.members:
                self.voters.discard(argument)
                self.learners.discard(argument)
                self.removed.add(argument)
            elif kind == "promote" and argument in self.learners:
                self.learners.remove(argument)
                self.voters.add(argument)
            elif kind.startswith("add") and argument not in self.members | self.removed:
                (self.voters if kind == "add" else self.learners).add(argument)

    @property
    def members(self):
        return self.voters | self.learners

    @property
    def data(self):
        return self.revision, self.leases


class Member:
    def __init__(self, member_id):
        self.member_id, self.log, self.term = member_id, [], 0
        self.commit_index = self.durable_commit_index = self.applied_index = self.snapshot_index = 0
        self.database_index = self.pending_change_index = 0
        self.match_indexes = None
        """Only a leader has them."""
        self.records = [*files.segment_start(member_id), files.snapshot_record()]
        self.snapshot_files = {}

    @property
    def state(self):
        return State(self.log[: self.applied_index])

    @property
    def last_position(self):
        return (self.log[-1].term if self.log else 0), len(self.log)

    def fsync(self):
        if self.term:
            self.records.append(files.hard_state_record(self.term, self.commit_index))
            self.durable_commit_index = self.commit_index

    def append(self, after_index, entries):
        assert after_index >= self.commit_index
        self.log[after_index:] = entries
        self.records += [entry.record(index) for index, entry in enumerate(entries, after_index + 1)]

    def follow(self, term):
        if term > self.term:
            self.term, self.match_indexes = term, None
            self.fsync()

    def save_snapshot(self, index):
        state, term = State(self.log[:index]), self.log[index - 1].term
        name, content = files.raft_snapshot_file(index, term, state.voters, state.learners, state.removed)
        self.snapshot_files[name] = content
        self.records.append(files.snapshot_record(index, term))
        self.snapshot_index, self.database_index = index, max(index, self.database_index)
        self.fsync()


class ClusterModel:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.is_index_lazy = self.random.random() < 0.3
        self.members = {member_id: Member(member_id) for member_id in MEMBER_IDS}
        self.committed = [Entry(1, "add", one) for one in MEMBER_IDS[: self.random.choice((1, 2, 3, 3, 3, 4, 5))]]
        self._isolated_ids = set()
        for entry in self.committed:
            member = self.members[entry.argument]
            member.append(0, self.committed)
            member.commit_index = member.applied_index = len(member.log)
            member.follow(1)

    def run(self, step_count):
        weights = {self._campaign: 2, self._propose: 8, self._replicate: 20, self._apply: 12, self._flush: 8}
        weights |= {self._partition: 1, self._restart: 0.5, self._take_snapshot: 1, self._cut_segment: 1}
        for action in self.random.choices(list(weights), list(weights.values()), k=step_count):
            leaders = [member for member in self.members.values() if member.match_indexes is not None]
            needs_leader = action in (self._propose, self._replicate)
            if needs_leader and leaders:
                action(self.random.choice(leaders))
            else:
                (self._campaign if needs_leader else action)(self.members[self.random.choice(MEMBER_IDS)])

    def stop_cleanly(self):
        """Heal the network, put a key, and let every member finish. Returns False if no leader can be elected."""
        self._isolated_ids = set()
        for member in self.members.values():
            member.applied_index = member.commit_index
        for leader in self.members.values():
            leader.follow(max(member.term for member in self.members.values()))
            self._campaign(leader, vote_probability=1)
            if leader.match_indexes is not None:
                self._append_as_leader(leader, "put")
                for member in [*self.members.values()] * 2:
                    self._send_entries(leader, member, len(leader.log))
                    self._advance_commit_index(leader)
                for member in self.members.values():
                    member.applied_index = member.database_index = member.commit_index
                    member.fsync()
                return True
        return False

    def database_state(self, member_id):
        return State(self.committed[: self.members[member_id].database_index])

    def snap_files(self, member_id):
        member, state = self.members[member_id], self.database_state(member_id)
        index = max(state.last_put_index, member.snapshot_index) if self.is_index_lazy else member.database_index
        member_ids = state.members | state.removed
        database = files.database_file(index, state.revision, state.leases.items(), member_ids, self.is_index_lazy)
        return member.snapshot_files | {"db": database}

    def write_member_dir(self, member_id, member_dir):
        files.replace_files(member_dir / "snap", self.snap_files(member_id))
        files.replace_files(member_dir / "wal", files.wal_files(self.members[member_id].records))
        return member_dir

    def _can_reach(self, one, other):
        return (one.member_id in self._isolated_ids) == (other.member_id in self._isolated_ids)

    def _campaign(self, member, vote_probability=0.8):
        voters, unapplied = member.state.voters, member.log[member.applied_index : member.commit_index]
        if member.member_id not in voters or any(entry.kind in CHANGE_TYPES for entry in unapplied):
            return
        member.follow(member.term + 1)
        vote_count = 1
        for voter in map(self.members.get, sorted(voters)):
            if voter.term < member.term and self._can_reach(member, voter) and self.random.random() < vote_probability:
                voter.follow(member.term)
                vote_count += member.last_position >= voter.last_position
        if 2 * vote_count > len(voters):
            member.match_indexes, member.pending_change_index = {}, len(member.log)
            self._append_as_leader(member, "empty")

    def _append_as_leader(self, leader, kind, argument=0):
        leader.append(len(leader.log), [Entry(leader.term, kind, argument)])
        leader.fsync()
        leader.match_indexes[leader.member_id] = len(leader.log)

    def _propose(self, leader):
        kind = self.random.choice(("put", "put", "put", "grant", "revoke", "empty", "change", "change"))
        if kind != "change":
            argument = self.random.choice((1, 30, 700)) if kind == "put" else self.random.randint(1, 2)
            self._append_as_leader(leader, kind, argument)
        elif leader.applied_index >= leader.pending_change_index:
            kind, member_id = self.random.choice(list(CHANGE_TYPES)), self.random.choice(MEMBER_IDS)
            if (kind, {member_id}) != ("remove", leader.state.voters):
                self._append_as_leader(leader, kind, member_id)
                leader.pending_change_index = len(leader.log)

    def _replicate(self, leader):
        member = self.members[self.random.choice(sorted(leader.state.members))]
        if self._can_reach(leader, member):
            self._send_entries(leader, member, len(leader.log) - self.random.choice((0, 0, 0, 1, 2)))
        if self.random.random() < 0.7:
            self._advance_commit_index(leader)

    def _send_entries(self, leader, member, last_index):
        if member is leader or member.term > leader.term:
            return
        member.follow(leader.term)
        common_index = sum(one.term == other.term for one, other in zip(leader.log, member.log, strict=False))
        if common_index < leader.snapshot_index:
            common_index = member.commit_index = member.applied_index = leader.snapshot_index
            member.log = leader.log[:common_index]
            member.save_snapshot(common_index)
        if last_index > common_index:
            member.append(common_index, leader.log[common_index:last_index])
        member.commit_index = max(member.commit_index, min(leader.commit_index, last_index))
        if last_index > common_index:
            member.fsync()
        leader.match_indexes[member.member_id] = max(last_index, common_index)

    def _advance_commit_index(self, leader):
        indexes = sorted((leader.match_indexes.get(voter, 0) for voter in leader.state.voters), reverse=True)
        index = indexes[len(indexes) // 2]
        if index > leader.commit_index and leader.log[index - 1].term == leader.term:
            leader.commit_index = index
            assert leader.log[: min(index, len(self.committed))] == self.committed[:index], "the model is not safe"
            self.committed += leader.log[len(self.committed) : index]

    def _apply(self, member):
        member.applied_index = max(member.applied_index, member.commit_index - self.random.choice((0, 0, 1)))
        if member.member_id not in member.state.voters:
            member.match_indexes = None

    def _flush(self, member):
        member.database_index = max(member.database_index, member.applied_index)

    def _partition(self, _):
        self._isolated_ids = set(self.random.sample(MEMBER_IDS, self.random.choice((0, 0, 1, 2))))

    def _restart(self, member):
        member.commit_index, member.applied_index = member.durable_commit_index, member.snapshot_index
        member.match_indexes = None

    def _take_snapshot(self, member):
        if member.applied_index > member.snapshot_index:
            member.save_snapshot(member.applied_index)

    def _cut_segment(self, member):
        if member.log:
            member.records += files.segment_start(member.member_id, len(member.log) + 1)
            member.fsync()
