//! Stops a broker whose state no longer derives from the store's history.
//!
//! A broker keeps its topics in memory and changes them only in response to events, so it cannot follow a store that
//! has gone back in time. The missing events cannot be synthesized either: when an assignment is deleted, Danube
//! deletes the topic's messages and cursors.
//!
//! | Change                                      | Evidence                           | Fence                      |
//! |---------------------------------------------|------------------------------------|----------------------------|
//! | `node recover`                              | only the recovery has a leader     | the cluster ID is pinned   |
//! | a reverted disk, or `danube-raft restore /` | the receipt's serial has gone back | writes depend on it        |
//! | `danube-raft restore` of an assignment      | a delete event without a receipt   | the event is withheld      |
//! | a new cluster with other access keys        | all nodes reject the access key    | every request is rejected  |
//!
//! An outage, a change of the Raft leader or a compaction produces none of this evidence. An unrelated cluster
//! counts as an outage, because a broker that was stopped and restarted would take its empty store for the truth.
//!
//! A broker whose topics have failed over is stopped in the same way. See `events.rs`.

use std::fmt;
use std::future::{pending, Future};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::Mutex;

use tokio::sync::SetOnce;

use super::receipt::{receipt_serial, Receipt};
use crate::client::Client;
use crate::consistency::Consistency;
use crate::error::{Error, Result};
use crate::mirror::Mirror;
use crate::mutex::lock_mutex;

/// The exit code of a broker that was stopped by [`super::Store::open`]. It is `EX_DATAERR` in `sysexits.h`.
pub const STALE_BROKER_EXIT_CODE: i32 = 65;

const RESTORE_GUIDE_SECTION: &str = "Restore the metadata";
const FAILOVER_GUIDE_SECTION: &str = "Restart a broker after a failover";

pub(super) type StopHandler = Box<dyn FnOnce(Error) + Send>;

/// The history that a broker's state derives from.
pub(super) struct History {
    pub receipt: Receipt,
    client: Client,
    /// The highest serial that the receipt is known to have had.
    acknowledged_serial: AtomicU64,
    stop_error: SetOnce<Error>,
    on_stop: Mutex<Option<StopHandler>>,
}

impl fmt::Debug for History {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "History({})", self.receipt.key)
    }
}

/// Logs the error and exits. Returning the error is not enough, because Danube ignores it and keeps acknowledging
/// messages.
pub(super) fn exit_process(error: &Error) -> ! {
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!("{}", error.message());
    } else {
        eprintln!("{}", error.message());
    }
    std::process::exit(STALE_BROKER_EXIT_CODE)
}

impl History {
    pub fn new(client: Client, on_stop: StopHandler) -> History {
        History {
            receipt: Receipt::new(),
            client,
            acknowledged_serial: AtomicU64::new(0),
            stop_error: SetOnce::new(),
            on_stop: Mutex::new(Some(on_stop)),
        }
    }

    /// Stops the broker because of a change of the history, and returns the error for the current operation.
    pub fn report_history_change(&self, evidence: &str) -> Error {
        let cause = format!("the history of the metadata store has changed: {evidence}");
        self.stop_broker(&cause, RESTORE_GUIDE_SECTION)
    }

    /// Stops the broker because it has loaded a topic that it no longer owns, and returns the error for the current
    /// operation.
    pub fn report_lost_topic(&self, cause: &str) -> Error {
        self.stop_broker(cause, FAILOVER_GUIDE_SECTION)
    }

    fn stop_broker(&self, cause: &str, guide_section: &str) -> Error {
        let error = Error::Fatal(format!(
            "stopping the broker, because {cause}. Read \"{guide_section}\" in danube-raft's docs/build/danube.md"
        ));
        let _ = self.stop_error.set(error.clone());
        let handler = lock_mutex(&self.on_stop).take();
        if let Some(handler) = handler {
            handler(error.clone());
        }
        error
    }

    /// Fails if the broker has been stopped.
    pub fn ensure_running(&self) -> Result<()> {
        match self.stop_error.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Waits until the broker is stopped.
    pub async fn wait_for_stop(&self) -> Error {
        self.stop_error.wait().await.clone()
    }

    /// Runs `future`, and cancels it when the broker is stopped.
    pub async fn run_unless_stopped<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            error = self.wait_for_stop() => Err(error),
            result = future => result,
        }
    }

    /// Records the serial that a transaction found in the receipt or wrote to it. Transactions must not overlap.
    pub fn acknowledge_serial(&self, serial: u64) -> Result<()> {
        let previous_serial = self.acknowledged_serial.fetch_max(serial, Ordering::SeqCst);
        self.check_no_lost_transactions(serial, previous_serial)
    }

    /// Verifies that the store contains all acknowledged writes of this broker.
    pub async fn verify(&self) -> Result<()> {
        let acknowledged_serial = self.acknowledged_serial.load(Ordering::SeqCst);
        let get_request = self.client.get(&self.receipt.key);
        let receipt = get_request.consistency(Consistency::Linearizable).await?;
        self.check_no_lost_transactions(receipt_serial(receipt.as_ref()), acknowledged_serial)
    }

    fn check_no_lost_transactions(&self, stored_serial: u64, acknowledged_serial: u64) -> Result<()> {
        if stored_serial >= acknowledged_serial {
            return Ok(());
        }
        Err(self.report_history_change(&format!(
            "it contains only {stored_serial} of this broker's {acknowledged_serial} transactions"
        )))
    }

    /// Stops the broker when a recovery replaces the store, or when the nodes reject the mirror permanently.
    pub async fn monitor(&self, mut mirror: Mirror) {
        let session = &self.client.0.session;
        let mirror_rejection = async {
            loop {
                match mirror.changed().await {
                    Ok(()) => {}
                    Err(error @ Error::Rejected(..)) => return error,
                    // The runtime is shutting down.
                    Err(_) => pending().await,
                }
            }
        };

        tokio::select! {
            new_cluster_id = session.wait_for_cluster_replacement() => {
                let evidence = format!("cluster {new_cluster_id} has replaced cluster {}", session.cluster_id());
                self.report_history_change(&evidence);
            }
            error = mirror_rejection => {
                let cause = format!("it can no longer read the metadata store, which may have been replaced: {error}");
                self.stop_broker(&cause, RESTORE_GUIDE_SECTION);
            }
        }
    }
}
