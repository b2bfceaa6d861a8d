//! Receipts: one key for each broker process, which every transaction of that process also writes.
//!
//! A receipt holds the serial of the last transaction that was applied. It settles three questions:
//!
//! - Was a transaction with an uncertain outcome applied? Unlike the nodes' deduplication, a receipt never expires.
//! - Does the store still contain the broker's acknowledged writes? If not, the serial has gone back.
//! - Did a broker make a change? A revision without a receipt is the work of another client.
//!
//! Brokers that were built with release 0.3.0 or older write no receipts. Every other broker announces its receipts
//! with a key that has a TTL, because `danube-raft restore` neither deletes such a key nor extends its life.

use std::sync::OnceLock;
use std::time::Duration;

use serde_json::{json, Value};

use super::keys::REGISTRATION_PREFIX;
use crate::client::Client;
use crate::error::Result;
use crate::mirror::Mirror;
use crate::record::Record;
use crate::session::random_below;
use crate::transaction::{Condition, Step, Transaction};

/// Followed by a random ID of the process.
pub(super) const RECEIPTS_PREFIX: &str = "/danube-raft/brokers/receipts/";
/// Followed by `/BROKER`.
pub(super) const ANNOUNCEMENTS_PREFIX: &str = "/danube-raft/brokers/with-receipts";

/// The receipt of this process.
#[derive(Debug)]
pub(super) struct Receipt {
    pub key: String,
    /// Unknown until the broker registers.
    broker_id: OnceLock<String>,
}

impl Receipt {
    pub fn new() -> Receipt {
        Receipt {
            key: format!("{RECEIPTS_PREFIX}{:016x}", random_below(u64::MAX)),
            broker_id: OnceLock::new(),
        }
    }

    /// Returns the step that records a transaction's serial.
    pub fn put_step(&self, serial: u64) -> Step {
        let value = json!({"broker": self.broker_id.get(), "serial": serial});
        Step::put(&self.key, value.to_string())
    }

    /// Announces that the broker writes receipts, for longer than its registration lasts.
    pub async fn announce_support(&self, client: &Client, broker_id: &str, registration_ttl: Duration) -> Result<()> {
        self.broker_id.get_or_init(|| broker_id.to_owned());
        let key = format!("{ANNOUNCEMENTS_PREFIX}/{broker_id}");
        let ttl = registration_ttl.saturating_mul(2);
        client.put(&key, "null").ttl(ttl).await.map(drop)
    }

    /// Deletes the receipts of this broker's earlier processes, unless they have changed since this process created its
    /// receipt.
    pub async fn delete_old_receipts(&self, client: &Client, mirror: &Mirror) -> Result<()> {
        let (Some(own_receipt), Some(broker_id)) = (mirror.get(&self.key)?, self.broker_id.get()) else {
            return Ok(());
        };
        for other_receipt in mirror.range(RECEIPTS_PREFIX)? {
            let is_old = other_receipt.mod_revision < own_receipt.create_revision;
            if is_old && json_field(&other_receipt, "broker") == **broker_id {
                let if_unchanged =
                    Transaction::when([Condition::mod_revision(&other_receipt.key, other_receipt.mod_revision)]);
                let delete = if_unchanged.then([Step::delete(&other_receipt.key)]);
                let _ = client.transact(&delete).await?;
            }
        }
        Ok(())
    }
}

/// Returns the serial in a receipt, or 0 if the receipt is missing.
pub(super) fn receipt_serial(receipt: Option<&Record>) -> u64 {
    receipt
        .and_then(|record| json_field(record, "serial").as_u64())
        .unwrap_or(0)
}

/// Whether a registered broker may write without receipts.
pub(super) fn has_legacy_broker(mirror: &Mirror) -> Result<bool> {
    for registration in mirror.range(&format!("{REGISTRATION_PREFIX}/"))? {
        let announcement_key = registration.key.replacen(REGISTRATION_PREFIX, ANNOUNCEMENTS_PREFIX, 1);
        if mirror.get(&announcement_key)?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn json_field(receipt: &Record, name: &str) -> Value {
    serde_json::from_slice::<Value>(&receipt.value).unwrap_or_default()[name].clone()
}
