//! Stops a broker whose store does not continue the one that it knew.
//!
//! A broker's topics and message files derive from the metadata, so it cannot follow a store that has gone back in
//! time. It therefore keeps its `Position`, in memory and in its directory. The store continues that position if:
//!
//! ```text
//! cluster ID                       == position.cluster_id    fails after a wipe or `node recover`
//! revision                         >= position.revision      fails after the disks were reverted
//! serial in the broker's receipt   >= position.serial        also after later writes, and after `restore /`
//! ```
//!
//! Every request carries the cluster ID, and every transaction depends on the receipt. The broker also checks the
//! position when it starts, and before its mirror takes changes from a new connection.
//!
//! A restore arrives as ordinary changes, and skips the keys that have changed since its preview, as the leader's
//! receipt has. So a broker stops permanently when it sees any broker's receipt go back.

use std::collections::HashMap;
use std::fmt;
use std::future::{pending, Future};
use std::path::PathBuf;
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;

use super::directory::{Directory, Position, PositionFile};
use super::key_space::RECEIPTS_PREFIX;
use super::outage::{is_outage, retry};
use crate::client::Client;
use crate::consistency::Consistency;
use crate::error::{Error, Reason, Result};
use crate::mirror::Mirror;
use crate::mutex::lock_mutex;
use crate::record::{Event, Record};

const RESTORE_EVIDENCE: &str = "a restore has undone transactions of the brokers";

pub(super) type StopHandler = Box<dyn FnOnce(&Error) + Send>;

/// The outcome of a broker's last transaction, which that transaction writes.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct Receipt {
    /// A random ID of the broker's process.
    pub process_id: u64,
    /// Increases with each transaction, also across restarts.
    pub serial: u64,
    /// Whether the transaction's conditions held.
    pub is_applied: bool,
}

impl Receipt {
    pub fn key(broker_id: u64) -> String {
        format!("{RECEIPTS_PREFIX}{broker_id}")
    }

    /// A missing or invalid receipt has the serial 0.
    pub fn from_record(record: Option<&Record>) -> Receipt {
        record
            .and_then(|record| serde_json::from_slice(&record.value).ok())
            .unwrap_or_default()
    }
}

/// The history that a broker's state derives from.
pub(super) struct History {
    pub receipt_key: String,
    client: Client,
    position: Mutex<Position>,
    /// The serial in each receipt that has changed in the mirror.
    mirrored_serials: Mutex<HashMap<String, u64>>,
    position_path: PathBuf,
    /// Unset until the broker has passed the checks of its start.
    position_file: Mutex<Option<PositionFile>>,
    stop_error: SetOnce<Error>,
    on_stop: Mutex<Option<StopHandler>>,
}

impl fmt::Debug for History {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "History({})", self.receipt_key)
    }
}

impl History {
    /// Binds a new client to the cluster of the saved position, or else to the first cluster that responds.
    pub fn new(
        client: &Client,
        broker_id: u64,
        saved_position: Option<Position>,
        position_path: PathBuf,
        on_stop: StopHandler,
    ) -> History {
        if let Some(position) = saved_position {
            client.0.session.adopt_cluster(position.cluster_id);
        }
        client.0.session.pin_cluster();
        History {
            receipt_key: Receipt::key(broker_id),
            client: client.clone(),
            position: Mutex::new(saved_position.unwrap_or_default()),
            mirrored_serials: Mutex::default(),
            position_path,
            position_file: Mutex::default(),
            stop_error: SetOnce::new(),
            on_stop: Mutex::new(Some(on_stop)),
        }
    }

    pub fn position(&self) -> Position {
        *lock_mutex(&self.position)
    }

    /// Waits for the nodes, and checks the store for the first time.
    pub async fn connect(&self) -> Result<()> {
        let is_other_cluster = |error: &Error| error.reason() == Some(Reason::ClusterIdMismatch);
        let should_retry = |error: &Error| is_outage(error) && !is_other_cluster(error);
        let known_cluster_id = self.position().cluster_id;
        match retry("load the metadata", should_retry, || self.verify()).await {
            Ok(_) => lock_mutex(&self.position).cluster_id = self.client.0.session.cluster_id(),
            Err(error) if is_other_cluster(&error) && known_cluster_id != 0 => {
                let evidence = format!("the broker used cluster {known_cluster_id}, and its endpoints have another");
                return Err(self.stop_for_other_history(&evidence));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Checks the store with a linearizable read, and returns its revision.
    pub async fn verify(&self) -> Result<u64> {
        let position = self.position();
        let request = self.client.range(&self.receipt_key).limit(1);
        let listing = request.consistency(Consistency::Linearizable).await?;
        let record = listing.records.first().filter(|record| record.key == self.receipt_key);
        self.check(position, listing.revision, Receipt::from_record(record))?;
        Ok(listing.revision)
    }

    /// Checks a response against the position from before its request was sent.
    pub fn check(&self, position: Position, revision: u64, receipt: Receipt) -> Result<()> {
        let evidence = if position.is_undone {
            RESTORE_EVIDENCE.to_owned()
        } else if receipt.serial < position.serial {
            format!(
                "it has only {} of the broker's {} transactions",
                receipt.serial, position.serial
            )
        } else if revision < position.revision {
            format!(
                "it is at revision {revision}, and the broker has seen revision {}",
                position.revision
            )
        } else {
            return Ok(());
        };
        Err(self.stop_for_other_history(&evidence))
    }

    /// Checks and records the mirror's changes up to `revision`.
    pub fn record_changes(&self, revision: u64, events: &[Event]) -> Result<()> {
        let records = events.iter().map(|event| &event.record);
        for record in records.filter(|record| record.key.starts_with(RECEIPTS_PREFIX)) {
            let serial = Receipt::from_record(Some(record)).serial;
            let old_serial = lock_mutex(&self.mirrored_serials).insert(record.key.clone(), serial);
            if old_serial.is_some_and(|old_serial| serial < old_serial) {
                lock_mutex(&self.position).is_undone = true;
                self.save();
                return Err(self.stop_for_other_history(RESTORE_EVIDENCE));
            }
        }
        self.record_revision(revision);
        Ok(())
    }

    fn record_revision(&self, revision: u64) {
        let mut position = lock_mutex(&self.position);
        position.revision = position.revision.max(revision);
    }

    pub fn record_transaction(&self, serial: u64, revision: u64) {
        lock_mutex(&self.position).serial = serial;
        self.record_revision(revision);
    }

    pub fn start_saving(&self, directory: Directory) -> Result<()> {
        let file = directory.create_position_file(self.position())?;
        *lock_mutex(&self.position_file) = Some(file);
        Ok(())
    }

    pub fn save(&self) {
        let position_file = lock_mutex(&self.position_file);
        if let Some(Err(error)) = position_file.as_ref().map(|file| file.update(self.position())) {
            tracing::warn!("failed to save the broker's position: {}", error.message());
        }
    }

    /// Saves the position as the mirror advances. Stops the broker when a recovery replaces its cluster, or when the
    /// nodes reject the mirror permanently.
    pub async fn monitor(&self, mut mirror: Mirror) {
        let mirror_rejection = async {
            loop {
                match mirror.changed().await {
                    Ok(()) => self.save(),
                    Err(error @ Error::Rejected(..)) => return error,
                    // The runtime is shutting down.
                    Err(_) => pending().await,
                }
            }
        };

        let session = &self.client.0.session;
        tokio::select! {
            new_cluster_id = session.wait_for_cluster_replacement() => {
                let old_cluster_id = session.cluster_id();
                self.stop_for_other_history(&format!("cluster {new_cluster_id} has replaced cluster {old_cluster_id}"));
            }
            error = mirror_rejection => {
                self.stop(&format!("it can no longer read the metadata: {error}"));
            }
        }
    }

    fn stop_for_other_history(&self, evidence: &str) -> Error {
        self.stop(&format!(
            "the metadata store does not continue the one that it knew: {evidence}. Check DANUBE_RAFT_ENDPOINTS and \
             the nodes' volumes. If you have restored the store on purpose, stop all brokers, and delete {} and the \
             same file of each other broker",
            self.position_path.display()
        ))
    }

    /// Stops the broker, and returns the error for the current operation.
    pub fn stop(&self, cause: &str) -> Error {
        let error = Error::Rejected(Reason::Refused, format!("stopping the broker, because {cause}"));
        let _ = self.stop_error.set(error.clone());
        let handler = lock_mutex(&self.on_stop).take();
        if let Some(handler) = handler {
            handler(&error);
        }
        error
    }

    /// Fails if the broker has been stopped.
    pub fn ensure_running(&self) -> Result<()> {
        self.stop_error.get().cloned().map_or(Ok(()), Err)
    }

    /// Runs `future`, and cancels it when the broker is stopped.
    pub async fn run_unless_stopped<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            error = self.stop_error.wait() => Err(error.clone()),
            result = future => result,
        }
    }
}
