//! Applies a broker's writes in order and at most once, across outages of any length.
//!
//! The nodes deduplicate retries for only a few minutes, and a late write must not replace a newer value. One task
//! therefore sends all writes, in batches, and only one transaction is in flight:
//!
//! ```text
//! when       the receipt is unchanged, and each key is as the broker saw it when it started the write
//! then       put the next serial in the receipt, and write the keys
//! otherwise  read the receipt and the keys
//! ```
//!
//! All attempts require the same receipt, so at most one is applied, and none is applied after a later transaction. If
//! a condition fails:
//!
//! | Serial in the receipt | Meaning                              | Action                                       |
//! |-----------------------|--------------------------------------|----------------------------------------------|
//! | this transaction's    | an earlier attempt was applied       | succeed                                      |
//! | between the two       | an abandoned transaction was applied | retry                                        |
//! | the last acknowledged | another client has written a key     | retry a recent write; a delayed write yields |
//! | lower                 | the history has changed              | stop the broker                              |
//!
//! Writes that fail during an outage are batched apart from writes that wait, because a transaction is retried or
//! abandoned as a whole. A write can overtake writes of the other kind, but never a write of the same key.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep_until, timeout, Instant};

use super::history::History;
use super::outage::{is_outage, retry};
use super::receipt::receipt_serial;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::mirror::Mirror;
use crate::mutex::lock_mutex;
use crate::record::Record;
use crate::transaction::{Condition, Output, Step, Transaction};

/// The number of queued writes. Further callers wait for a slot.
const MAX_QUEUED_WRITES: usize = 4_096;
/// The number of writes that leave the queue early, so that a batch can be chosen from them.
const MAX_BACKLOG_WRITES: usize = 512;
/// The number of writes in a transaction. The nodes accept 128 steps.
const MAX_BATCH_WRITES: usize = 100;
/// A larger write gets its own transaction, so that a batch stays below the size limit of a request.
const MAX_BATCHABLE_WRITE_BYTES: usize = 8 << 10;
/// An idle broker writes its receipt at this interval, so that every older copy of the store lacks one of its
/// transactions.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// After this time, a conflicting value may be newer than the write, and is not merely missing from a lagging mirror.
const MAX_RECENT_WRITE_AGE: Duration = Duration::from_secs(2);

/// What a write does while the nodes are unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutagePolicy {
    /// The write is retried until the nodes return, even if its caller is cancelled.
    Wait,
    /// The write is retried as with `Wait`, but its caller continues without the result.
    Defer,
    /// The write fails after the client's timeout. Time in the queue counts only while no transaction completes.
    Fail,
}

/// Steps that are applied only if all conditions hold.
#[derive(Debug, Default)]
pub(super) struct ConditionalWrite {
    pub conditions: Vec<Condition>,
    pub steps: Vec<Step>,
}

/// Returns the step for a put of Danube, which ends the key's TTL as in the embedded store.
pub(super) fn put_step(key: &str, value: impl Into<Vec<u8>>) -> Step {
    Step::put(key, value).keep_lease(false)
}

/// The result of a write that reached the store.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteCompletion {
    /// False if a condition failed, or if the write yielded to a newer value.
    pub is_applied: bool,
    pub revision: u64,
}

/// What the caller of a deferred write gets: no error, and no revision to wait for.
const DEFERRED_COMPLETION: WriteCompletion = WriteCompletion {
    is_applied: true,
    revision: 0,
};

type Responder = oneshot::Sender<Result<WriteCompletion>>;

/// A put, or a delete if there is no value.
struct KeyWrite {
    key: String,
    value: Option<Vec<u8>>,
    /// The key's `mod_revision` at `seen_revision`, or 0 if the key did not exist.
    mod_revision: u64,
    seen_revision: u64,
    started_at: Instant,
    outage_policy: OutagePolicy,
    responder: Responder,
}

impl KeyWrite {
    fn can_be_batched(&self) -> bool {
        let size_bytes = 3 * self.key.len() + self.value.as_ref().map_or(0, Vec::len);
        size_bytes <= MAX_BATCHABLE_WRITE_BYTES
    }

    fn fails_in_outage(&self) -> bool {
        self.outage_policy == OutagePolicy::Fail
    }

    /// Whether the caller has given up on a write that must not outlast it.
    fn is_abandoned(&self) -> bool {
        self.fails_in_outage() && self.responder.is_closed()
    }

    fn step(&self) -> Step {
        match &self.value {
            Some(value) => put_step(&self.key, value.clone()),
            None => Step::delete(&self.key),
        }
    }
}

enum QueuedWrite {
    Key(KeyWrite),
    Conditional(ConditionalWrite, Responder),
}

/// Submits writes to the background task, which exits when the last clone is dropped or the broker is stopped.
#[derive(Clone, Debug)]
pub(super) struct Writer {
    queue: mpsc::Sender<QueuedWrite>,
    mirror: Mirror,
    history: Arc<History>,
    is_in_outage: watch::Receiver<bool>,
    last_commit_at: Arc<Mutex<Instant>>,
    /// A write with [`OutagePolicy::Fail`] fails if no transaction completes for this long: one request timeout for the
    /// transaction in flight, and one for its own.
    time_limit: Duration,
}

impl Writer {
    pub fn start(client: &Client, mirror: &Mirror, history: &Arc<History>) -> Writer {
        let (queue, writes) = mpsc::channel(MAX_QUEUED_WRITES);
        let (outage_sender, is_in_outage) = watch::channel(false);
        let last_commit_at = Arc::new(Mutex::new(Instant::now()));

        let task = WriterTask {
            client: client.clone(),
            mirror: mirror.clone(),
            history: history.clone(),
            serial: 0,
            receipt_revision: 0,
            outage_ended_at: None,
            is_in_outage: outage_sender,
            last_commit_at: last_commit_at.clone(),
            own_writes: HashMap::new(),
        };
        tokio::spawn(async move {
            let history = task.history.clone();
            let mirror = task.mirror.clone();
            tokio::select! {
                biased;
                _ = history.wait_for_stop() => {}
                () = history.monitor(mirror) => {}
                () = task.run(writes) => {}
            }
        });

        Writer {
            queue,
            mirror: mirror.clone(),
            history: history.clone(),
            is_in_outage,
            last_commit_at,
            time_limit: 2 * client.0.timeout,
        }
    }

    /// Puts a value, or deletes the key if there is none.
    pub async fn write(
        &self,
        key: &str,
        value: Option<Vec<u8>>,
        outage_policy: OutagePolicy,
    ) -> Result<WriteCompletion> {
        let started_at = Instant::now();
        let seen_revision = self.mirror.revision();
        let mod_revision = self.mirror.get(key)?.map_or(0, |record| record.mod_revision);
        let write = |responder| {
            QueuedWrite::Key(KeyWrite {
                key: key.to_owned(),
                value,
                mod_revision,
                seen_revision,
                started_at,
                outage_policy,
                responder,
            })
        };
        self.submit(write, outage_policy).await
    }

    /// Runs a conditional write. It fails during an outage.
    pub async fn transact(&self, write: ConditionalWrite) -> Result<WriteCompletion> {
        let write = |responder| QueuedWrite::Conditional(write, responder);
        self.submit(write, OutagePolicy::Fail).await
    }

    async fn submit(
        &self,
        write: impl FnOnce(Responder) -> QueuedWrite,
        outage_policy: OutagePolicy,
    ) -> Result<WriteCompletion> {
        let (responder, response) = oneshot::channel();
        let completion = self.history.run_unless_stopped(async {
            // If the task has exited, the responder is dropped.
            let _ = self.queue.send(write(responder)).await;
            let mut is_in_outage = self.is_in_outage.clone();
            let response = tokio::select! {
                biased;
                response = response => response,
                Ok(_) = is_in_outage.wait_for(|value| *value), if outage_policy == OutagePolicy::Defer => {
                    return Ok(DEFERRED_COMPLETION);
                }
            };
            response.unwrap_or_else(|_| {
                self.history.ensure_running()?;
                let message = "the metadata writer stopped because its Tokio runtime was shut down";
                Err(Error::Fatal(message.to_owned()))
            })
        });

        match outage_policy {
            OutagePolicy::Wait | OutagePolicy::Defer => completion.await,
            OutagePolicy::Fail => tokio::select! {
                biased;
                result = completion => result,
                () = self.wait_for_stall() => Err(Error::Uncertain(format!(
                    "no metadata write has completed for {} ms; this write may have been applied",
                    self.time_limit.as_millis()
                ))),
            },
        }
    }

    /// Returns when no transaction has completed for the time limit, counted from this call at the earliest.
    async fn wait_for_stall(&self) {
        let mut progress_at = Instant::now();
        loop {
            sleep_until(progress_at + self.time_limit).await;
            let last_commit_at = *lock_mutex(&self.last_commit_at);
            if last_commit_at <= progress_at {
                return;
            }
            progress_at = last_commit_at;
        }
    }
}

/// The task's last write of a key.
struct OwnWrite {
    revision: u64,
    /// 0 after a delete.
    mod_revision: u64,
    completed_at: Instant,
}

struct WriterTask {
    client: Client,
    mirror: Mirror,
    history: Arc<History>,
    /// The serial of the newest transaction, whether or not it was applied.
    serial: u64,
    /// The `mod_revision` of the receipt, or 0 before the first transaction is applied.
    receipt_revision: u64,
    /// Whether the last attempt failed because the nodes were unavailable.
    is_in_outage: watch::Sender<bool>,
    outage_ended_at: Option<Instant>,
    last_commit_at: Arc<Mutex<Instant>>,
    /// The writes that a queued write may not have seen in the mirror. They are no conflict, because they are older.
    own_writes: HashMap<String, OwnWrite>,
}

impl WriterTask {
    async fn run(mut self, mut queue: mpsc::Receiver<QueuedWrite>) {
        let mut backlog = VecDeque::new();
        loop {
            if backlog.is_empty() && queue.is_empty() {
                self.forget_mirrored_writes();
            }

            let first_write = match backlog.pop_front() {
                Some(write) => Ok(Some(write)),
                None => timeout(HEARTBEAT_INTERVAL, queue.recv()).await,
            };
            match first_write {
                Ok(Some(QueuedWrite::Key(first_write))) => {
                    let free_slots = MAX_BACKLOG_WRITES - backlog.len();
                    backlog.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(free_slots));
                    self.write_batch(take_batch(first_write, &mut backlog)).await;
                }
                Ok(Some(QueuedWrite::Conditional(write, mut responder))) => {
                    let result = tokio::select! {
                        biased;
                        () = responder.closed() => continue,
                        result = self.commit(&write, &[], OutagePolicy::Fail) => result,
                    };
                    let _ = responder.send(result.map(|(completion, _)| completion));
                }
                Ok(None) => return,
                Err(_) if self.receipt_revision == 0 => {}
                // A failed heartbeat is followed by the next one.
                Err(_) => drop(self.commit(&ConditionalWrite::default(), &[], OutagePolicy::Fail).await),
            }
        }
    }

    /// Keeps the recent writes too, because a caller may be between its read of the mirror and the queue.
    fn forget_mirrored_writes(&mut self) {
        let mirror_revision = self.mirror.revision();
        self.own_writes.retain(|_, own_write| {
            own_write.revision > mirror_revision || own_write.completed_at.elapsed() < MAX_RECENT_WRITE_AGE
        });
    }

    async fn write_batch(&mut self, mut batch: Vec<KeyWrite>) {
        for write in &mut batch {
            let own_write = self.own_writes.get(&write.key);
            if let Some(own_write) = own_write.filter(|own_write| own_write.revision > write.seen_revision) {
                write.mod_revision = own_write.mod_revision;
                write.seen_revision = own_write.revision;
            }
        }

        loop {
            batch.retain(|write| !write.is_abandoned());
            let Some(outage_policy) = batch.first().map(|write| write.outage_policy) else {
                return;
            };

            let unchanged_condition = |write: &KeyWrite| Condition::mod_revision(&write.key, write.mod_revision);
            let writes = ConditionalWrite {
                conditions: batch.iter().map(unchanged_condition).collect(),
                steps: batch.iter().map(KeyWrite::step).collect(),
            };
            let reads: Vec<Step> = batch.iter().map(|write| Step::get(&write.key)).collect();

            let abandonment = join_all(batch.iter_mut().map(|write| write.responder.closed()));
            let result = tokio::select! {
                biased;
                _ = abandonment, if outage_policy == OutagePolicy::Fail => return,
                result = self.commit(&writes, &reads, outage_policy) => result,
            };

            match result {
                Ok((completion, _)) if completion.is_applied => {
                    for write in batch {
                        self.complete_write(write, completion);
                    }
                    return;
                }
                Ok((completion, records)) => {
                    let writes_with_records = batch.into_iter().zip(records);
                    batch = writes_with_records
                        .filter_map(|(write, record)| self.resolve_conflict(write, record, completion.revision))
                        .collect();
                }
                Err(error) if batch.len() == 1 || is_outage(&error) => {
                    for write in batch.drain(..) {
                        let _ = write.responder.send(Err(error.clone()));
                    }
                }
                // One invalid write must not fail the others.
                Err(_) => {
                    for write in batch.drain(..) {
                        Box::pin(self.write_batch(vec![write])).await;
                    }
                }
            }
        }
    }

    fn complete_write(&mut self, write: KeyWrite, completion: WriteCompletion) {
        let own_write = OwnWrite {
            revision: completion.revision,
            mod_revision: if write.value.is_some() { completion.revision } else { 0 },
            completed_at: Instant::now(),
        };
        self.own_writes.insert(write.key, own_write);
        let _ = write.responder.send(Ok(completion));
    }

    /// Returns the write if it should be retried. `current` is the key's record at `revision`.
    fn resolve_conflict(&self, mut write: KeyWrite, current: Option<Record>, revision: u64) -> Option<KeyWrite> {
        let mod_revision = current.as_ref().map_or(0, |record| record.mod_revision);
        let is_conflict = mod_revision != write.mod_revision;
        let has_outlasted_outage = self.outage_ended_at > Some(write.started_at);
        let is_delayed = write.started_at.elapsed() > MAX_RECENT_WRITE_AGE || has_outlasted_outage;
        let should_yield = is_conflict && is_delayed;
        if !should_yield {
            write.mod_revision = mod_revision;
            write.seen_revision = revision;
            return Some(write);
        }

        let is_applied = current.map(|record| record.value) == write.value;
        let _ = write.responder.send(Ok(WriteCompletion { is_applied, revision }));
        None
    }

    /// Runs one transaction with the next serial. Also returns the results of `reads` if a condition of `write` fails.
    async fn commit(
        &mut self,
        write: &ConditionalWrite,
        reads: &[Step],
        outage_policy: OutagePolicy,
    ) -> Result<(WriteCompletion, Vec<Option<Record>>)> {
        self.serial += 1;
        let receipt = &self.history.receipt;
        loop {
            self.history.ensure_running()?;
            let unchanged_condition = Condition::mod_revision(&receipt.key, self.receipt_revision);
            let transaction = Transaction::when(write.conditions.iter().cloned().chain([unchanged_condition]))
                .then([receipt.put_step(self.serial)])
                .then(write.steps.iter().cloned())
                .otherwise([Step::get(&receipt.key)])
                .otherwise(reads.iter().cloned());

            let mirror_revision = self.mirror.revision();
            let should_retry = |error: &Error| {
                if is_outage(error) {
                    self.is_in_outage.send_replace(true);
                }
                is_outage(error) && outage_policy != OutagePolicy::Fail
            };
            let outcome = retry("write metadata", should_retry, || self.client.transact(&transaction)).await?;
            *lock_mutex(&self.last_commit_at) = Instant::now();
            if self.is_in_outage.send_replace(false) {
                self.outage_ended_at = Some(Instant::now());
            }

            let mut outputs = outcome.outputs.into_iter();
            let (serial, revision) = match outputs.next() {
                Some(Output::Written(written)) if written.revision <= mirror_revision => {
                    let change_evidence = format!(
                        "its revision has gone back from {mirror_revision} to {}",
                        written.revision
                    );
                    return Err(self.history.report_history_change(&change_evidence));
                }
                Some(Output::Written(written)) => (self.serial, written.revision),
                output => {
                    let record = output.and_then(into_record);
                    let serial = receipt_serial(record.as_ref());
                    (serial, record.map_or(0, |record| record.mod_revision))
                }
            };
            self.history.acknowledge_serial(serial)?;
            let has_receipt_changed = revision != self.receipt_revision;
            self.receipt_revision = revision;

            let is_applied = serial == self.serial;
            if has_receipt_changed && !is_applied {
                // An abandoned transaction was applied, so the receipt's condition has failed.
                continue;
            }
            let completion = WriteCompletion {
                is_applied,
                revision: if is_applied { revision } else { outcome.revision },
            };
            return Ok((completion, outputs.map(into_record).collect()));
        }
    }
}

/// Returns a batch of `first_write` and the next writes of its kind, up to the first that does not fit.
fn take_batch(first_write: KeyWrite, backlog: &mut VecDeque<QueuedWrite>) -> Vec<KeyWrite> {
    let mut seen_keys = HashSet::from([first_write.key.clone()]);
    let mut batch = vec![first_write];
    let mut overtaken_writes = Vec::new();
    while batch[0].can_be_batched() && batch.len() < MAX_BATCH_WRITES {
        match backlog.pop_front() {
            Some(QueuedWrite::Key(write)) if write.fails_in_outage() != batch[0].fails_in_outage() => {
                seen_keys.insert(write.key.clone());
                overtaken_writes.push(QueuedWrite::Key(write));
            }
            Some(QueuedWrite::Key(write)) if write.can_be_batched() && !seen_keys.contains(&write.key) => {
                seen_keys.insert(write.key.clone());
                batch.push(write);
            }
            Some(write) => {
                overtaken_writes.push(write);
                break;
            }
            None => break,
        }
    }

    for write in overtaken_writes.into_iter().rev() {
        backlog.push_front(write);
    }
    batch
}

fn into_record(output: Output) -> Option<Record> {
    match output {
        Output::Read(record) => record,
        _ => None,
    }
}
