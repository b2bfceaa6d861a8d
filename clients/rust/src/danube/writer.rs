//! Applies a broker's writes at most once, across outages of any length.
//!
//! Danube creates or moves a topic with several writes, and an error leaves that work half done. So a write waits for
//! the nodes, for longer than they deduplicate retries. One task sends all writes in batches, one at a time:
//!
//! ```text
//! when   the broker's receipt is unchanged
//! then   when        the fences and the conditions hold
//!        then        write the keys, and put a receipt with the next serial that says "applied"
//!        otherwise   put such a receipt that says "not applied"
//! in either case, read the receipt
//! ```
//!
//! All attempts require the same receipt, so at most one has an effect, and every response shows its outcome.
//!
//! A write that has waited must not undo what other brokers have done in the meantime. It is therefore *fenced* by the
//! registration that the broker held when the write started, and fails once that has expired. The leadership fences
//! only the placement of topics, because a short partition ends it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use serde_json::json;
use tokio::sync::{mpsc, oneshot, watch};

use super::batch::{choose_batch, mod_revision, Batch, Fence, Write};
use super::history::{History, Receipt};
use super::key_space::{is_placement, LEADER_KEY};
use super::outage::{is_outage, retry};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::mirror::Mirror;
use crate::mutex::lock_mutex;
use crate::session::random_below;
use crate::transaction::{Condition, Outcome, Output, Step, Transaction};
use crate::wire::unexpected_response;

/// The number of writes from which a batch is chosen. As many can be queued, and further callers wait.
const MAX_BACKLOG_WRITES: usize = 512;

/// The result of a write. The mirror reflects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Completion {
    Applied,
    ConditionFailed,
    Allocated(u64),
}

struct QueuedWrite {
    write: Write,
    responder: oneshot::Sender<Result<Completion>>,
}

/// Submits writes to the background task, which exits when the last clone is dropped or the broker is stopped.
#[derive(Clone, Debug)]
pub(super) struct Writer {
    queue: mpsc::Sender<QueuedWrite>,
    mirror: Mirror,
    history: Arc<History>,
    fences: Arc<Mutex<Vec<Fence>>>,
    is_in_outage: watch::Receiver<bool>,
}

impl Writer {
    pub fn start(client: &Client, mirror: &Mirror, history: &Arc<History>) -> Result<Writer> {
        let (queue, writes) = mpsc::channel(MAX_BACKLOG_WRITES);
        let (outage_sender, is_in_outage) = watch::channel(false);
        let receipt = mirror.get(&history.receipt_key)?;
        let task = WriterTask {
            client: client.clone(),
            mirror: mirror.clone(),
            history: history.clone(),
            process_id: random_below(u64::MAX),
            serial: Receipt::from_record(receipt.as_deref()).serial,
            receipt_revision: mod_revision(receipt.as_deref()),
            has_own_receipt: false,
            is_in_outage: outage_sender,
        };
        tokio::spawn(async move {
            let history = task.history.clone();
            let monitor = history.monitor(task.mirror.clone());
            let work = async {
                tokio::select! {
                    () = monitor => Ok(()),
                    () = task.run(writes) => Ok(()),
                }
            };
            history.run_unless_stopped(work).await
        });

        Ok(Writer {
            queue,
            mirror: mirror.clone(),
            history: history.clone(),
            fences: Arc::default(),
            is_in_outage,
        })
    }

    /// Fences later writes with a key that the broker has just written, for as long as that key exists.
    pub fn add_fence(&self, fence: Fence) {
        let mut fences = lock_mutex(&self.fences);
        fences.retain(|other| other.key != fence.key && other.is_held(&self.mirror));
        fences.push(fence);
    }

    /// Applies a write unless the broker loses what it holds now. Returns whether the conditions held.
    pub async fn write(&self, mut write: Write) -> Result<bool> {
        write.fences.clone_from(&lock_mutex(&self.fences));
        let is_placement = write
            .mutations
            .iter()
            .any(|mutation| is_placement(&mutation.key, mutation.value.is_none()));
        let is_relevant = |fence: &Fence| is_placement || fence.key != LEADER_KEY;
        write
            .fences
            .retain(|fence| is_relevant(fence) && fence.is_held(&self.mirror));
        Ok(self.submit(write).await? == Completion::Applied)
    }

    /// Applies a write as it is. If the future is dropped before the write is sent, it has no effect.
    pub async fn submit(&self, write: Write) -> Result<Completion> {
        let (responder, response) = oneshot::channel();
        let completion = async {
            // If the task has exited, the responder is dropped.
            let _ = self.queue.send(QueuedWrite { write, responder }).await;
            response.await.unwrap_or_else(|_| {
                self.history.ensure_running()?;
                Err(Error::Uncertain("the broker's runtime is shutting down".to_owned()))
            })
        };
        self.history.run_unless_stopped(completion).await
    }

    /// Returns while the transaction in flight has a failed attempt.
    pub async fn wait_for_outage(&self) {
        let mut is_in_outage = self.is_in_outage.clone();
        // If the task has exited, writes fail too.
        let _ = is_in_outage.wait_for(|is_in_outage| *is_in_outage).await;
    }
}

/// The result of a transaction.
struct Commit {
    is_applied: bool,
    /// The next allocated ID by counter. It is empty if the response was lost.
    next_ids: BTreeMap<String, u64>,
}

struct WriterTask {
    client: Client,
    mirror: Mirror,
    history: Arc<History>,
    process_id: u64,
    /// The highest serial that was sent or found in the receipt.
    serial: u64,
    /// The `mod_revision` of the receipt.
    receipt_revision: u64,
    /// Whether this process has replaced the receipt of the broker's previous process.
    has_own_receipt: bool,
    is_in_outage: watch::Sender<bool>,
}

impl WriterTask {
    async fn run(mut self, mut queue: mpsc::Receiver<QueuedWrite>) {
        let mut backlog = VecDeque::new();
        loop {
            if backlog.is_empty() {
                let Some(write) = queue.recv().await else { return };
                backlog.push_back(write);
            }
            let free_slots = MAX_BACKLOG_WRITES - backlog.len();
            backlog.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(free_slots));
            backlog.retain(|queued| !queued.responder.is_closed());

            let mut choices = choose_batch(backlog.iter().map(|queued| &queued.write)).into_iter();
            let (chosen, others): (VecDeque<_>, _) = backlog.into_iter().partition(|_| choices.next() == Some(true));
            backlog = others;
            self.complete(chosen.into()).await;
        }
    }

    /// Responds to all these writes. A conflict settles some of them, and the others are sent again.
    async fn complete(&mut self, mut writes: Vec<QueuedWrite>) {
        while !writes.is_empty() {
            // A write that the mirror contradicts is left out but not yet settled, because the mirror may lag.
            let mut batch = Batch::default();
            let mut is_included = Vec::new();
            for QueuedWrite { write, .. } in &writes {
                let conditions = write.evaluate(&self.mirror).ok().flatten();
                is_included.push(conditions.is_some());
                if let Some(conditions) = conditions {
                    batch.add(write, conditions);
                }
            }

            let mut commit = match self.commit(&batch).await {
                Ok(commit) => commit,
                Err(error) => return self.fail(writes, error).await,
            };
            for (queued, is_included) in std::mem::take(&mut writes).into_iter().zip(is_included) {
                match self.settle(&queued.write, is_included, &mut commit).transpose() {
                    Some(result) => drop(queued.responder.send(result)),
                    None => writes.push(queued),
                }
            }
        }
    }

    /// Returns the result of a write, or `None` if it must be sent again.
    fn settle(&self, write: &Write, is_included: bool, commit: &mut Commit) -> Result<Option<Completion>> {
        if let Some(counter) = &write.counter {
            let Some(next_id) = commit.next_ids.get_mut(counter) else {
                return Ok(None);
            };
            *next_id += 1;
            return Ok(Some(Completion::Allocated(*next_id - 1)));
        }
        if is_included && commit.is_applied {
            return Ok(Some(Completion::Applied));
        }
        // The mirror has reached a revision from after the start of the write, so a failure is linearizable.
        let has_failed = write.evaluate(&self.mirror)?.is_none();
        Ok(has_failed.then_some(Completion::ConditionFailed))
    }

    async fn fail(&mut self, writes: Vec<QueuedWrite>, error: Error) {
        let can_have_one_cause = writes.len() > 1 && matches!(error, Error::Rejected(..));
        for queued in writes {
            if can_have_one_cause && self.history.ensure_running().is_ok() {
                // An invalid write, such as one with a long key, must not fail the others.
                Box::pin(self.complete(vec![queued])).await;
            } else {
                let _ = queued.responder.send(Err(error.clone()));
            }
        }
    }

    /// Runs a batch as one transaction, and waits until the mirror reflects it.
    async fn commit(&mut self, batch: &Batch) -> Result<Commit> {
        loop {
            self.serial += 1;
            let position = self.history.position();
            let mut outcome = self.send(&self.build_transaction(batch)?).await?;
            let Some(Output::Read(record)) = outcome.outputs.pop() else {
                return Err(unexpected_response());
            };
            let receipt = Receipt::from_record(record.as_ref());
            self.history.check(position, outcome.revision, receipt)?;

            let is_own_receipt = receipt.process_id == self.process_id;
            if self.has_own_receipt && !is_own_receipt {
                return Err(self.history.stop("another process has started with its broker ID"));
            }
            self.has_own_receipt = is_own_receipt;
            self.receipt_revision = mod_revision(record.as_ref());
            if !is_own_receipt || receipt.serial != self.serial {
                // A transaction that was given up has arrived late. It has fenced this one.
                self.serial = self.serial.max(receipt.serial);
                continue;
            }

            self.history.record_transaction(self.serial, outcome.revision);
            self.history.save();
            let catch_up = retry("update the metadata", is_outage, || self.mirror.wait(outcome.revision));
            catch_up.await.map_err(|error| Error::Uncertain(error.to_string()))?;
            return Ok(Commit {
                is_applied: receipt.is_applied,
                next_ids: read_allocations(batch, &outcome),
            });
        }
    }

    fn build_transaction(&self, batch: &Batch) -> Result<Transaction> {
        let receipt_key = &self.history.receipt_key;
        let put_receipt = |is_applied| {
            let receipt = Receipt {
                process_id: self.process_id,
                serial: self.serial,
                is_applied,
            };
            Step::put(receipt_key, json!(receipt).to_string()).keep_lease(false)
        };
        let allocations = batch.allocations.iter();
        let writes = batch.step(put_receipt(true), &put_receipt(false))?;
        Ok(
            Transaction::when([Condition::mod_revision(receipt_key, self.receipt_revision)])
                .then(allocations.map(|(counter, count)| Step::allocate_ids(counter, *count)))
                .then([writes, Step::get(receipt_key)])
                .otherwise([Step::get(receipt_key)]),
        )
    }

    /// Sends a transaction until the nodes run or reject it.
    async fn send(&self, transaction: &Transaction) -> Result<Outcome> {
        let mut may_be_applied = false;
        let should_retry = |error: &Error| {
            may_be_applied |= !matches!(error, Error::Rejected(..));
            self.is_in_outage.send_replace(is_outage(error));
            is_outage(error)
        };
        let result = retry("write the metadata", should_retry, || self.client.transact(transaction)).await;
        self.is_in_outage.send_replace(false);
        match result {
            Err(error) if may_be_applied => Err(Error::Uncertain(error.to_string())),
            result => result,
        }
    }
}

fn read_allocations(batch: &Batch, outcome: &Outcome) -> BTreeMap<String, u64> {
    let first_ids = outcome.outputs.iter().filter_map(|output| match output {
        Output::Allocated(first_id) => Some(*first_id),
        _ => None,
    });
    batch.allocations.keys().cloned().zip(first_ids).collect()
}
