//! The messages of Danube's embedded store: openraft 0.9's types and Danube's commands, as JSON inside gRPC.
//!
//! Commands and snapshots reject unknown fields, so that a newer format fails the migration instead of losing data.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

// The derived orderings equal openraft's, so the order of the fields matters.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LeaderId {
    pub term: u64,
    pub node_id: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Vote {
    pub leader_id: LeaderId,
    /// True for a leader, false for a candidate.
    pub committed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct LogId {
    pub leader_id: LeaderId,
    pub index: u64,
}

#[derive(Deserialize)]
pub struct AppendEntries {
    pub vote: Vote,
    pub prev_log_id: Option<LogId>,
    pub entries: Vec<Entry>,
    pub leader_commit: Option<LogId>,
}

#[derive(PartialEq, Serialize, Deserialize)]
pub enum AppendResponse {
    Success,
    Conflict,
    HigherVote(Vote),
}

#[derive(Deserialize)]
pub struct VoteResponse {
    pub last_log_id: Option<LogId>,
}

#[derive(Deserialize)]
pub struct InstallSnapshot {
    pub vote: Vote,
    /// A whole [`Snapshot`], because Danube does not split snapshots into chunks.
    pub data: Vec<u8>,
}

#[derive(Deserialize)]
pub struct Entry {
    pub log_id: LogId,
    pub payload: Payload,
}

#[derive(Deserialize)]
pub enum Payload {
    Blank,
    Normal(Command),
    Membership(Membership),
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    Put {
        key: String,
        value: Value,
    },
    PutWithTTL {
        key: String,
        value: Value,
        ttl_ms: u64,
    },
    Delete {
        key: String,
    },
    DeletePrefix {
        prefix: String,
    },
    ExpireTTLKeys {
        keys: Vec<String>,
    },
    /// JSON cannot distinguish an expected `null` from an expected absence. Danube's followers read both as absence.
    CompareAndSwap {
        key: String,
        expected: Option<Value>,
        new_value: Value,
        ttl_ms: Option<u64>,
    },
    AllocateMonotonicId {
        counter_key: String,
    },
}

#[derive(Clone, Default, PartialEq, Deserialize)]
pub struct Membership {
    /// The voters: one set, or two during a membership change.
    pub configs: Vec<BTreeSet<u64>>,
    /// The voters and the learners.
    pub nodes: BTreeMap<u64, Member>,
}

#[derive(Clone, PartialEq, Deserialize)]
pub struct Member {
    pub addr: String,
}

#[derive(Default, Deserialize)]
pub struct StoredMembership {
    pub membership: Membership,
}

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    pub value: Value,
    pub ttl_ms: Option<u64>,
    #[serde(rename = "version")]
    _version: IgnoredAny,
    #[serde(rename = "mod_revision")]
    _mod_revision: IgnoredAny,
    #[serde(rename = "created_at_ms")]
    _created_at_ms: IgnoredAny,
}

impl Record {
    pub fn new(value: Value, ttl_ms: Option<u64>) -> Record {
        Record {
            value,
            ttl_ms,
            ..Record::default()
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Snapshot {
    pub last_applied_log: Option<LogId>,
    pub last_membership: StoredMembership,
    pub kv: BTreeMap<String, Record>,
    pub counters: BTreeMap<String, u64>,
    #[serde(rename = "ttl_entries")]
    _ttl_entries: IgnoredAny,
    #[serde(rename = "global_revision")]
    _global_revision: IgnoredAny,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::Record;

    #[test]
    fn record_with_an_unknown_field_is_rejected() {
        let mut record = json!({"value": 1, "version": 1, "mod_revision": 1, "ttl_ms": null, "created_at_ms": 0});
        assert!(from_value::<Record>(record.clone()).is_ok());
        record["is_deleted"] = json!(true);
        assert!(from_value::<Record>(record).is_err());
    }
}
