//! The implementation of Danube's `MetadataStore` trait. Reads are served from a mirror in the broker's memory.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use danube_core::metadata::{KeyValueVersion, MetaOptions, MetadataStore, Result, WatchStream};
use futures_util::stream::{iter, once, select, unfold, StreamExt as _};
use serde_json::Value;
use tokio::time::Instant;

use super::conversion::{to_i64, to_metadata_error};
use super::events::EventStream;
use super::keys::{registered_broker, LEADER_KEY, LOAD_REPORTS_PREFIX, UNASSIGNED_PREFIX};
use super::outage::{is_outage, retry, RETRY_DELAY};
use super::store::Store;
use super::writer::{OutagePolicy, WriteCompletion};
use crate::error::{Error, Reason};
use crate::mirror::Mirror;
use crate::record::Record;

impl Store {
    /// Returns the mirror for a read, unless the broker has been stopped.
    fn readable_mirror(&self) -> Result<&Mirror> {
        self.history.ensure_running().map_err(to_metadata_error)?;
        Ok(&self.mirror)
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
        if creates_topic || key.starts_with(LOAD_REPORTS_PREFIX) || key == LEADER_KEY {
            OutagePolicy::Fail
        } else if key.starts_with("/topics/") && key.contains("/subscriptions/") && key.ends_with("/cursor") {
            OutagePolicy::Defer
        } else {
            OutagePolicy::Wait
        }
    }

    /// Waits until reads reflect a write, and converts a conflict to an error.
    async fn finish_write(&self, key: &str, completion: crate::Result<WriteCompletion>) -> Result<()> {
        let completion = completion.map_err(to_metadata_error)?;
        self.wait_for_mirror(completion.revision).await;
        if completion.is_applied {
            return Ok(());
        }
        let message = format!("{key} was not written: a newer change by another client has made the write obsolete");
        Err(to_metadata_error(Error::Rejected(Reason::Refused, message)))
    }

    /// Sends one put with a TTL, and returns its revision. A transaction cannot set a TTL, so a separate request
    /// verifies the history.
    async fn renew_ttl_key(&self, key: &str, value: &[u8], ttl: Duration) -> crate::Result<u64> {
        self.history.verify().await?;
        if let Some(broker_id) = registered_broker(key) {
            let receipt = &self.history.receipt;
            receipt.announce_support(&self.client, broker_id, ttl).await?;
            // A process that is still running has had time to write its receipt.
            if self.opened_at.elapsed() >= ttl {
                receipt.delete_old_receipts(&self.client, &self.mirror).await?;
            }
        }
        Ok(self.client.put(key, value).ttl(ttl).await?.revision)
    }
}

fn decode_json(record: &Arc<Record>) -> Result<Value> {
    Ok(serde_json::from_slice(&record.value)?)
}

#[async_trait]
impl MetadataStore for Store {
    async fn get(&self, key: &str, options: MetaOptions) -> Result<Option<Value>> {
        let result = match options {
            MetaOptions::WithPrefix => self.readable_mirror()?.first(key),
            MetaOptions::None | MetaOptions::WithPrevKey => self.readable_mirror()?.get(key),
        };
        result.map_err(to_metadata_error)?.as_ref().map(decode_json).transpose()
    }

    async fn get_childrens(&self, path: &str) -> Result<Vec<String>> {
        Ok(self
            .readable_mirror()?
            .range(path)
            .map_err(to_metadata_error)?
            .iter()
            .map(|record| record.key.clone())
            .collect())
    }

    async fn put(&self, key: &str, value: Value, _: MetaOptions) -> Result<()> {
        let value = serde_json::to_vec(&value)?;
        let mirror = self.readable_mirror()?;
        if let Some(assignment) = self.assignments.plan_assignment(key, &value) {
            // If this fails, the marker remains and its event is repeated.
            return self.finish_write(key, self.writer.transact(assignment).await).await;
        }
        if self.assignments.is_topic_move(key) && matches!(mirror.get(key), Ok(Some(marker)) if marker.value == value) {
            return Ok(());
        }
        let completion = self.writer.write(key, Some(value), self.outage_policy(key)).await;
        self.finish_write(key, completion).await
    }

    async fn delete(&self, key: &str) -> Result<()> {
        self.history.ensure_running().map_err(to_metadata_error)?;
        if self.assignments.should_skip_marker_delete(key) {
            return Ok(());
        }
        if let Some(failover) = self.assignments.plan_failover(key) {
            // If this fails, the assignment remains and the broker's expiry is repeated.
            let completion = self.writer.transact(failover).await.map_err(to_metadata_error)?;
            self.wait_for_mirror(completion.revision).await;
            return Ok(());
        }
        let completion = self.writer.write(key, None, OutagePolicy::Wait).await;
        self.finish_write(key, completion).await
    }

    async fn watch(&self, prefix: &str) -> Result<WatchStream> {
        let events = self.history.run_unless_stopped(EventStream::open(self, prefix)).await;
        let changes = unfold(events.map_err(to_metadata_error)?, |mut events| async move {
            Some((events.next().await, events))
        });
        let repeated_events = iter(self.assignments.repeated_events(prefix)).flatten().map(Ok);
        let (assignments, history) = (self.assignments.clone(), self.history.clone());
        let stop_history = self.history.clone();
        let events = select(changes, repeated_events)
            .take_until(async move { stop_history.wait_for_stop().await })
            .chain(once(
                async move { Err(to_metadata_error(history.wait_for_stop().await)) },
            ));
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
        let value = serde_json::to_vec(&value)?;
        // Danube drains a broker after four failed renewals, although a TTL does not run while the cluster has no
        // leader.
        let (started_at, is_registration) = (Instant::now(), registered_broker(key).is_some());
        if is_registration {
            self.assignments.set_registration_ttl(ttl);
        }
        let should_retry =
            |error: &Error| is_outage(error) && (is_registration || started_at.elapsed() + RETRY_DELAY < ttl);
        let operation_name = format!("renew {key}");
        let renewal = retry(&operation_name, should_retry, || self.renew_ttl_key(key, &value, ttl));
        let revision = self
            .history
            .run_unless_stopped(renewal)
            .await
            .map_err(to_metadata_error)?;
        self.wait_for_mirror(revision).await;
        Ok(())
    }

    async fn get_bulk(&self, prefix: &str) -> Result<Vec<KeyValueVersion>> {
        let records = self.readable_mirror()?.range(prefix).map_err(to_metadata_error)?;
        let to_key_value = |record: &Arc<Record>| KeyValueVersion {
            key: record.key.clone(),
            value: record.value.clone(),
            version: to_i64(record.version),
        };
        Ok(records.iter().map(to_key_value).collect())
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
