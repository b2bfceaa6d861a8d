//! The keys in which Danube stores its cluster state.

use serde_json::Value;

use crate::error::Result;
use crate::mirror::Mirror;
use crate::record::Record;

/// The prefix of all Danube keys, except the storage metadata, whose prefix is a setting of the brokers.
pub(super) const ROOT_PREFIX: &str = "/";
/// Followed by the broker ID.
pub(super) const LOAD_REPORTS_PREFIX: &str = "/cluster/load/";
/// The ID of the leading broker.
pub(super) const LEADER_KEY: &str = "/cluster/leader";
/// Followed by `/NAMESPACE/TOPIC`.
pub(super) const UNASSIGNED_PREFIX: &str = "/cluster/unassigned";
/// Followed by `BROKER/NAMESPACE/TOPIC` for an assignment, and by `BROKER/state` for the broker's mode.
pub(super) const BROKERS_PREFIX: &str = "/cluster/brokers/";
/// Followed by `/BROKER`.
pub(super) const REGISTRATION_PREFIX: &str = "/cluster/register";

/// Split the key of an assignment into the broker ID and `/NAMESPACE/TOPIC`.
pub(super) fn parse_assignment(key: &str) -> Option<(&str, &str)> {
    let remainder = key.strip_prefix(BROKERS_PREFIX)?;
    let (broker, topic) = remainder.split_at(remainder.find('/')?);
    topic[1..].contains('/').then_some((broker, topic))
}

/// Whether the prefix is `/cluster/brokers/BROKER`, which that broker watches to load and drop its topics.
/// The broker ID is not validated, so any longer prefix matches too.
pub(super) fn is_broker_prefix(prefix: &str) -> bool {
    prefix
        .strip_prefix(BROKERS_PREFIX)
        .is_some_and(|broker| !broker.is_empty())
}

/// Return the broker ID, if the key is a broker's registration.
pub(super) fn registered_broker(key: &str) -> Option<&str> {
    key.strip_prefix(REGISTRATION_PREFIX)?.strip_prefix('/')
}

/// Return the value of a key, or null if the key is missing or its value is not JSON.
pub(super) fn read_json(mirror: &Mirror, key: &str) -> Result<Value> {
    let value = mirror
        .get(key)?
        .and_then(|record| serde_json::from_slice(&record.value).ok());
    Ok(value.unwrap_or_default())
}

/// Whether the marker makes the topic's old broker unload the topic instead of deleting it.
/// A topic's marker is its record under `UNASSIGNED_PREFIX`.
pub(super) fn is_unload_marker(marker: Option<&Record>) -> bool {
    let marker = marker.and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
    marker.is_some_and(|marker| marker["reason"] == "unload")
}
