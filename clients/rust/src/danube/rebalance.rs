//! Moving a reliable topic to another broker without deleting its messages.
//!
//! Danube's rebalancer marks a topic with the reason `rebalance` and deletes its assignment. The old broker handles
//! every reason but `unload` as the deletion of the topic, and the leading broker assigns the topic without waiting for
//! the old broker. The store therefore turns the move into an unload:
//!
//! 1. The rebalancer's marker is stored as an unload that is not ready. The old broker seals the topic's storage.
//! 2. The old broker's ready marker is stored as a rebalance, the only reason for which Danube respects `to_broker`.
//!
//! A non-reliable topic keeps Danube's marker. It has no stored messages, and Danube never marks its unload as ready.

use serde_json::Value;

use super::keys::{read_json, BROKERS_PREFIX, UNASSIGNED_PREFIX};
use super::writer::{put_step, ConditionalWrite};
use crate::error::Result;
use crate::mirror::Mirror;
use crate::transaction::Condition;

/// Returns the transaction that replaces a put, if the put starts to rebalance a reliable topic.
///
/// The rebalancer works from load reports, so the topic may have left the broker already. The transaction fails in that
/// case, because no broker would complete the unload.
pub(super) fn plan_rebalance(mirror: &Mirror, key: &str, value: &Value) -> Result<Option<ConditionalWrite>> {
    let Some(topic) = key.strip_prefix(UNASSIGNED_PREFIX) else {
        return Ok(None);
    };
    if value["reason"] != "rebalance" || read_json(mirror, &format!("/topics{topic}/delivery"))? != "Reliable" {
        return Ok(None);
    }
    let mut marker = value.clone();
    marker["reason"] = "unload".into();
    marker["ready"] = false.into();
    let assignment = format!("{BROKERS_PREFIX}{}{topic}", marker["from_broker"]);
    Ok(Some(ConditionalWrite {
        conditions: vec![Condition::exists(&assignment)],
        steps: vec![put_step(key, marker.to_string())],
    }))
}

/// Returns the value to store for a put. It differs only if the put completes the unload of a rebalanced topic.
pub(super) fn restore_rebalance_target(mirror: &Mirror, key: &str, mut value: Value) -> Result<Value> {
    if key.starts_with(UNASSIGNED_PREFIX) && value["ready"] == true {
        if let Some(target) = read_json(mirror, key)?.get("to_broker") {
            value["reason"] = "rebalance".into();
            value["to_broker"] = target.clone();
        }
    }
    Ok(value)
}
