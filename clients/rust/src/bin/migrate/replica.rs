//! The learner's replica of the embedded store: a snapshot and the entries after it. It does no I/O.
//!
//! The replica needs no commit index. It is read once, when its log is at least as up to date as every voter's. Such a
//! log could win an election, so it holds every committed entry, and committing the rest is a legal outcome (Raft,
//! section 5.4.1).

use std::collections::BTreeMap;

use crate::wire::{AppendEntries, AppendResponse, Command, Entry, LogId, Membership, Payload, Record, Snapshot, Vote};

#[derive(Default)]
pub struct Replica {
    /// The vote of the newest leader that has sent a request.
    pub vote: Vote,
    /// Whether the log has an entry of that leader, and all entries that the leader had committed.
    pub is_caught_up: bool,
    snapshot: Snapshot,
    entries: Vec<Entry>,
}

impl Replica {
    pub fn append(&mut self, request: AppendEntries) -> AppendResponse {
        if request.vote < self.vote {
            return AppendResponse::HigherVote(self.vote);
        }
        self.vote = request.vote;
        self.is_caught_up = false;
        if request.prev_log_id.is_some_and(|previous| !self.contains(previous)) {
            return AppendResponse::Conflict;
        }

        for entry in request.entries {
            if !self.contains(entry.log_id) {
                let conflict_position = self
                    .entries
                    .partition_point(|existing| existing.log_id.index < entry.log_id.index);
                self.entries.truncate(conflict_position);
                self.entries.push(entry);
            }
        }

        let last_id = self.last_log_id();
        let has_committed_entries = last_id >= request.leader_commit;
        let has_entry_of_leader = last_id.is_some_and(|last_id| last_id.leader_id == self.vote.leader_id);
        self.is_caught_up = has_committed_entries && has_entry_of_leader;
        AppendResponse::Success
    }

    /// Installs a snapshot, unless it is a late duplicate: the replica must never lose an entry that it acknowledged.
    pub fn install_snapshot(&mut self, vote: Vote, snapshot: Snapshot) {
        if vote < self.vote {
            return;
        }
        self.vote = vote;
        self.is_caught_up = false;
        if snapshot.last_applied_log.is_some_and(|last_id| !self.contains(last_id)) {
            self.snapshot = snapshot;
            self.entries.clear();
        }
    }

    /// Whether the replica has this entry of the leader. A snapshot is committed, so it matches every leader's log.
    fn contains(&self, id: LogId) -> bool {
        let snapshot_end = self.snapshot.last_applied_log;
        let is_in_snapshot = snapshot_end.is_some_and(|last_id| id.index <= last_id.index);
        is_in_snapshot || self.entries.binary_search_by_key(&id, |entry| entry.log_id).is_ok()
    }

    pub fn last_log_id(&self) -> Option<LogId> {
        let last_id = self.entries.last().map(|entry| entry.log_id);
        last_id.or(self.snapshot.last_applied_log)
    }

    pub fn membership(&self) -> &Membership {
        let newest_membership = self.entries.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some(membership),
            _ => None,
        });
        newest_membership.unwrap_or(&self.snapshot.last_membership.membership)
    }

    /// Returns the records and the counters after the last entry.
    pub fn state(&self) -> (BTreeMap<String, Record>, BTreeMap<String, u64>) {
        let mut records = self.snapshot.kv.clone();
        let mut counters = self.snapshot.counters.clone();
        for entry in &self.entries {
            if let Payload::Normal(command) = &entry.payload {
                apply_command(command.clone(), &mut records, &mut counters);
            }
        }
        (records, counters)
    }
}

fn apply_command(command: Command, records: &mut BTreeMap<String, Record>, counters: &mut BTreeMap<String, u64>) {
    match command {
        Command::Put { key, value } => {
            records.insert(key, Record::new(value, None));
        }
        Command::PutWithTTL { key, value, ttl_ms } => {
            records.insert(key, Record::new(value, Some(ttl_ms)));
        }
        Command::Delete { key } => {
            records.remove(&key);
        }
        Command::DeletePrefix { prefix } => records.retain(|key, _| !key.starts_with(&prefix)),
        Command::ExpireTTLKeys { keys } => records.retain(|key, _| !keys.contains(key)),
        Command::CompareAndSwap {
            key,
            expected,
            new_value: value,
            ttl_ms,
        } => {
            if records.get(&key).map(|record| &record.value) == expected.as_ref() {
                records.insert(key, Record::new(value, ttl_ms));
            }
        }
        Command::AllocateMonotonicId { counter_key } => *counters.entry(counter_key).or_default() += 1,
    }
}
