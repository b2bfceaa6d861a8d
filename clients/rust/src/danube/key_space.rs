//! Where Danube's keys are in the store.
//!
//! Danube's embedded store accepts any string as a key, and holds nothing but Danube's keys. Here a key is stored under
//! its own name, with or without a leading slash, unless the nodes or this module reserve that name:
//!
//! ```text
//! danube/storage/a     is stored as   danube/storage/a
//! /counters/a          is stored as   /danube-raft/brokers/escaped//counters/a
//! ```
//!
//! Danube never sees the records that have reserved names, such as counters and the records that are listed here.
//!
//! The mirror starts with the keys below `/`. It loads any other key at its first use, together with the keys that
//! share its first segment, so a broker needs neither memory nor permissions for the rest of the store.

use std::borrow::Cow;

/// The prefix that every broker mirrors.
pub(super) const ROOT_PREFIX: &str = "/";
/// The ID of the leading broker, on that broker's lease.
pub(super) const LEADER_KEY: &str = "/danube-raft/brokers/leader";
/// Followed by a broker's ID. The value is a `Role`.
pub(super) const MEMBERS_PREFIX: &str = "/danube-raft/brokers/members/";
/// Followed by a broker's ID. The value is a `Receipt`.
pub(super) const RECEIPTS_PREFIX: &str = "/danube-raft/brokers/receipts/";
/// Followed by a stored key. The value is that key's TTL in milliseconds.
pub(super) const TTLS_PREFIX: &str = "/danube-raft/brokers/ttls/";
/// The value is an `ImportRecord`.
pub(super) const IMPORT_KEY: &str = "/danube-raft/brokers/import";
/// Followed by a number. The value lists the keys that one transaction of an incomplete import has created.
pub(super) const IMPORT_BATCHES_PREFIX: &str = "/danube-raft/brokers/import/";
/// Danube's own records, followed by `BROKER/state` or by `BROKER/NAMESPACE/TOPIC`.
pub(super) const DANUBE_BROKERS_PREFIX: &str = "/cluster/brokers/";
/// Danube's own records, followed by `NAMESPACE/TOPIC`.
const UNASSIGNED_PREFIX: &str = "/cluster/unassigned/";

/// Followed by a key whose own name is reserved.
const ESCAPE_PREFIX: &str = "/danube-raft/brokers/escaped/";
const COUNTERS_PREFIX: &str = "/counters/";
const RESERVED_PREFIXES: [&str; 9] = [
    COUNTERS_PREFIX,
    "/danube-raft/counters/",
    "/danube-raft/users/",
    ESCAPE_PREFIX,
    IMPORT_KEY,
    LEADER_KEY,
    MEMBERS_PREFIX,
    RECEIPTS_PREFIX,
    TTLS_PREFIX,
];

fn is_reserved(key: &str) -> bool {
    // Every release has stored the keys of `storage.metadata_prefix: /counters` under their own names.
    let is_storage_metadata = key.starts_with(COUNTERS_PREFIX) && key.contains("/storage/topics/");
    let has_reserved_prefix = RESERVED_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
    key.is_empty() || (has_reserved_prefix && !is_storage_metadata)
}

/// Returns the name under which a key of Danube is stored.
pub(super) fn to_stored_key(key: &str) -> Cow<'_, str> {
    if is_reserved(key) {
        format!("{ESCAPE_PREFIX}{key}").into()
    } else {
        key.into()
    }
}

/// Returns Danube's key for a stored key, if there is one and it starts with `prefix`.
pub(super) fn to_danube_key<'a>(stored_key: &'a str, prefix: &str) -> Option<&'a str> {
    let key = unescape(stored_key);
    (key.starts_with(prefix) && to_stored_key(key) == stored_key).then_some(key)
}

/// Reverses `to_stored_key`.
pub(super) fn unescape(stored_key: &str) -> &str {
    stored_key.strip_prefix(ESCAPE_PREFIX).unwrap_or(stored_key)
}

/// Whether a key that starts with `prefix` can have a reserved name.
pub(super) fn has_reserved_names(prefix: &str) -> bool {
    let overlaps = |reserved: &&str| reserved.starts_with(prefix) || prefix.starts_with(reserved);
    RESERVED_PREFIXES.iter().any(overlaps)
}

/// Returns where else Danube's keys that start with `prefix` are stored, if not all of them are below `prefix`.
pub(super) fn escaped_prefix(prefix: &str) -> Option<String> {
    if !has_reserved_names(prefix) {
        return None;
    }
    let escaped_prefix = format!("{ESCAPE_PREFIX}{prefix}");
    if escaped_prefix.starts_with(prefix) {
        return None;
    }
    Some(escaped_prefix)
}

/// Whether a write changes which broker has a topic, or ends a topic's wait for one.
pub(super) fn is_placement(key: &str, is_delete: bool) -> bool {
    let is_assignment = |remainder: &str| remainder.splitn(3, '/').count() == 3;
    key.strip_prefix(DANUBE_BROKERS_PREFIX).is_some_and(is_assignment)
        || (is_delete && key.starts_with(UNASSIGNED_PREFIX))
}

/// Returns the prefix that the mirror loads for a stored key or prefix: `a/` for `a/b/c`.
pub(super) fn first_segment(key: &str) -> &str {
    key.split_inclusive('/').next().unwrap_or(key)
}
