//! The implementation of Danube's `MetadataStore` trait. Reads are served from a mirror in the broker's memory.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use danube_core::metadata::{KeyValueVersion, MetaOptions, MetadataStore, Result, WatchStream};
use futures_util::stream::{iter, once, select_with_strategy, unfold, PollNext, StreamExt as _};
use serde_json::Value;
use tokio::time::{sleep, Instant};

use super::conversion::to_metadata_error;
use super::events::EventStream;
use super::key_space::{escaped_prefix, has_reserved_names, to_danube_key, to_stored_key};
use super::keys::{registered_broker, LEADER_KEY, LOAD_REPORTS_PREFIX, UNASSIGNED_PREFIX};
use super::outage::{is_outage, retry, RETRY_DELAY};
use super::rebalance::{plan_rebalance, restore_rebalance_target};
use super::store::Store;
use super::writer::{ConditionalWrite, OutagePolicy, WriteCompletion};
use crate::error::{Error, Reason};
use crate::record::{PutResult, Record};
use crate::transaction::{Condition, Step, Transaction};
use crate::watch::to_i64;

impl Store {
    /// Returns Danube's keys that start with `prefix`, in order and with their records.
    async fn list(&self, prefix: &str) -> Result<Vec<(String, Arc<Record>)>> {
        let mirror = self.mirror_for(prefix).await.map_err(to_metadata_error)?;
        let mut records = mirror.range(prefix).map_err(to_metadata_error)?;
        if let Some(escaped_prefix) = escaped_prefix(prefix) {
            records.extend(mirror.range(&escaped_prefix).map_err(to_metadata_error)?);
        }
        let with_key = |record: Arc<Record>| Some((to_danube_key(&record.key, prefix)?.to_owned(), record));
        let mut entries: Vec<_> = records.into_iter().filter_map(with_key).collect();
        entries.sort_by(|(key, _), (other_key, _)| key.cmp(other_key));
        Ok(entries)
    }

    /// Decides whether a put outlasts an outage.
    ///
    /// Danube sends most writes once, from an event handler or in the middle of a sequence, and an error leaves that
    /// work half done. The exceptions are the periodic reports, and the marker of a new topic, which is the first write
    /// of its request.
    ///
    /// A subscription delivers no messages while it saves its cursor. A lost cursor only causes redelivery, so that
    /// write is deferred.
    fn outage_policy(&self, key: &str) -> OutagePolicy {
        let creates_topic = key.starts_with(UNASSIGNED_PREFIX) && !self.assignments.is_topic_move(key);
        let is_periodic_report = key.starts_with(LOAD_REPORTS_PREFIX) || key == LEADER_KEY;
        let is_cursor = key.starts_with("/topics/") && key.contains("/subscriptions/") && key.ends_with("/cursor");
        if creates_topic || is_periodic_report {
            OutagePolicy::Fail
        } else if is_cursor {
            OutagePolicy::Defer
        } else {
            OutagePolicy::Wait
        }
    }

    /// Waits until reads reflect the write at `revision`. A mirror that lags counts as an outage.
    async fn wait_for_write(&self, revision: u64, outage_policy: OutagePolicy) -> Result<()> {
        let result = match outage_policy {
            OutagePolicy::Wait => self.wait_for_mirror(revision).await,
            OutagePolicy::Fail => self.mirror.wait(revision).await,
            OutagePolicy::Defer => self.mirror.wait(revision).await.or(Ok(())),
        };
        result.map_err(to_metadata_error)
    }

    /// Runs a conditional write, and waits until reads reflect it.
    async fn transact(&self, key: &str, write: ConditionalWrite) -> Result<()> {
        let completion = self.writer.transact(write).await;
        self.finish_write(key, completion, OutagePolicy::Fail).await
    }

    /// Waits until reads reflect a write, and converts a conflict to an error.
    async fn finish_write(
        &self,
        key: &str,
        completion: crate::Result<WriteCompletion>,
        outage_policy: OutagePolicy,
    ) -> Result<()> {
        let completion = completion.map_err(to_metadata_error)?;
        self.wait_for_write(completion.revision, outage_policy).await?;
        if completion.is_applied {
            return Ok(());
        }
        let message = format!("{key} was not written: a newer change by another client has made the write obsolete");
        Err(to_metadata_error(Error::Rejected(Reason::Refused, message)))
    }

    /// Sends one put with a TTL. A transaction cannot set a TTL, so a separate request verifies the history.
    async fn renew_ttl_key(&self, key: &str, value: &[u8], ttl: Duration) -> crate::Result<PutResult> {
        self.history.verify().await?;
        if let Some(broker_id) = registered_broker(key) {
            let receipt = &self.history.receipt;
            receipt.announce_support(&self.client, broker_id, ttl).await?;
            // A process that is still running has had time to write its receipt.
            if self.opened_at.elapsed() >= ttl {
                receipt.delete_old_receipts(&self.client, &self.mirror).await?;
            }
        }
        self.client.put(key, value).ttl(ttl).with_previous().await
    }

    /// Sends a put event to all watches of a registration that was last changed at `revision`, and returns the revision
    /// that reads must reflect. Danube's load manager discovers brokers by these events.
    ///
    /// This write needs space and the renewal does not, so its failure must not fail the renewal.
    async fn publish_renewal(&self, key: &str, revision: u64) -> u64 {
        let touch = Transaction::when([Condition::mod_revision(key, revision)]).then([Step::touch(key)]);
        match self.history.run_unless_stopped(self.client.transact(&touch)).await {
            Ok(outcome) => outcome.revision,
            Err(error) => {
                tracing::debug!("renewed {key}, but failed to notify its watches: {error}");
                revision
            }
        }
    }
}

fn decode_json(record: &Arc<Record>) -> Result<Value> {
    Ok(serde_json::from_slice(&record.value)?)
}

#[async_trait]
impl MetadataStore for Store {
    async fn get(&self, key: &str, options: MetaOptions) -> Result<Option<Value>> {
        let record = match options {
            MetaOptions::WithPrefix if !has_reserved_names(key) => {
                let mirror = self.mirror_for(key).await.map_err(to_metadata_error)?;
                mirror.first(key).map_err(to_metadata_error)?
            }
            MetaOptions::WithPrefix => self.list(key).await?.into_iter().next().map(|(_, record)| record),
            MetaOptions::None | MetaOptions::WithPrevKey => {
                let key = &*to_stored_key(key);
                let mirror = self.mirror_for(key).await.map_err(to_metadata_error)?;
                mirror.get(key).map_err(to_metadata_error)?
            }
        };
        record.as_ref().map(decode_json).transpose()
    }

    async fn get_childrens(&self, path: &str) -> Result<Vec<String>> {
        let revision = self.mirror.revision();
        let entries = self.list(path).await?;
        if self.registration.is_own_prefix(path) {
            self.startup_listing
                .record(revision, entries.iter().map(|(_, record)| &**record));
        }
        Ok(entries.into_iter().map(|(key, _)| key).collect())
    }

    async fn put(&self, key: &str, value: Value, _: MetaOptions) -> Result<()> {
        let key = &*to_stored_key(key);
        let mirror = self.mirror_for(key).await.map_err(to_metadata_error)?;
        if let Some(unload) = plan_rebalance(mirror, key, &value).map_err(to_metadata_error)? {
            let result = self.transact(key, unload).await;
            if result.is_err() {
                // Danube retries a failed move at once.
                sleep(RETRY_DELAY).await;
            }
            return result;
        }

        let value = restore_rebalance_target(mirror, key, value).map_err(to_metadata_error)?;
        let value = serde_json::to_vec(&value)?;
        if let Some(assignment) = self.assignments.plan_assignment(key, &value) {
            // If this fails, the marker remains and its event is repeated.
            return self.transact(key, assignment).await;
        }

        let is_repeated_move =
            self.assignments.is_topic_move(key) && matches!(mirror.get(key), Ok(Some(marker)) if marker.value == value);
        if is_repeated_move {
            return Ok(());
        }
        let outage_policy = self.outage_policy(key);
        let completion = self.writer.write(key, Some(value), outage_policy).await;
        self.finish_write(key, completion, outage_policy).await
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let key = &*to_stored_key(key);
        self.mirror_for(key).await.map_err(to_metadata_error)?;
        if self.assignments.should_skip_marker_delete(key) {
            return Ok(());
        }

        if let Some(failover) = self.assignments.plan_failover(key) {
            // If this fails, the assignment remains and the broker's expiry is repeated.
            let completion = self.writer.transact(failover).await.map_err(to_metadata_error)?;
            return self.wait_for_write(completion.revision, OutagePolicy::Fail).await;
        }

        let completion = self.writer.write(key, None, OutagePolicy::Wait).await;
        self.finish_write(key, completion, OutagePolicy::Wait).await
    }

    async fn watch(&self, prefix: &str) -> Result<WatchStream> {
        let events = self.history.run_unless_stopped(EventStream::open(self, prefix)).await;
        let changes = unfold(events.map_err(to_metadata_error)?, |mut events| async move {
            Some((events.next().await, events))
        });
        let repeated_events = iter(self.assignments.repeated_events(prefix)).flatten().map(Ok);
        // Repeating an event whose original is still in the backlog would only cost a failed transaction.
        let events = select_with_strategy(changes, repeated_events, |()| PollNext::Left);

        let history = self.history.clone();
        let stop_signal = async move { history.wait_for_stop().await };
        let history = self.history.clone();
        let stop_error = async move { Err(to_metadata_error(history.wait_for_stop().await)) };
        let events = events.take_until(stop_signal).chain(once(stop_error));

        let assignments = self.assignments.clone();
        Ok(WatchStream::new(events.inspect(move |event| {
            if let Ok(event) = event {
                assignments.record_delivery(event);
            }
        })))
    }

    async fn put_with_ttl(&self, key: &str, value: Value, ttl: Duration) -> Result<()> {
        if ttl.is_zero() {
            // A standalone broker's registration does not need to expire.
            return self.put(key, value, MetaOptions::None).await;
        }
        let key = &*to_stored_key(key);
        let value = serde_json::to_vec(&value)?;
        let is_registration = registered_broker(key).is_some();

        let started_at = Instant::now();
        // Danube drains a broker after four failed renewals, although a TTL does not run while the cluster has no
        // leader.
        let should_retry =
            |error: &Error| is_outage(error) && (is_registration || started_at.elapsed() + RETRY_DELAY < ttl);
        let operation_name = format!("renew {key}");
        let renewal = retry(&operation_name, should_retry, || self.renew_ttl_key(key, &value, ttl));
        let result = self.history.run_unless_stopped(renewal).await;
        let written = result.map_err(to_metadata_error)?;

        let mut revision = written.revision;
        if is_registration {
            self.registration.record_renewal(ttl);
            // The nodes create no event for a put that only renews a TTL.
            if written
                .previous
                .is_some_and(|previous| previous.mod_revision == revision)
            {
                revision = self.publish_renewal(key, revision).await;
            }
        }
        // A mirror that lags must neither fail nor hold up the renewals of a registration.
        let outage_policy = if is_registration {
            OutagePolicy::Defer
        } else {
            OutagePolicy::Fail
        };
        self.wait_for_write(revision, outage_policy).await
    }

    async fn get_bulk(&self, prefix: &str) -> Result<Vec<KeyValueVersion>> {
        let to_key_value = |(key, record): (String, Arc<Record>)| KeyValueVersion {
            key,
            value: record.value.clone(),
            version: to_i64(record.version),
        };
        Ok(self.list(prefix).await?.into_iter().map(to_key_value).collect())
    }

    async fn allocate_monotonic_id(&self, counter_key: &str) -> Result<u64> {
        // This is the first write of its request, which the client repeats after an error.
        let allocation = self.history.run_unless_stopped(async {
            self.history.verify().await?;
            self.client.allocate_id(counter_key).await
        });
        allocation.await.map_err(to_metadata_error)
    }
}
