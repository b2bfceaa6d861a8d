//! The implementation of Danube's `MetadataStore` trait. Reads are served from a mirror in the broker's memory.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use danube_core::metadata::{
    KeyValueVersion, MetaOptions, MetadataError, MetadataStore, Result, WatchEvent, WatchStream,
};
use futures_util::stream::{iter, select, unfold, StreamExt as _};
use serde_json::Value;
use tokio::time::{sleep, Instant};

use super::assignment::{is_registration, Assignments};
use crate::client::Client;
use crate::error::{Error, Reason};
use crate::mirror::Mirror;
use crate::record::{Event, Kind, Record};
use crate::watch::Watch;

/// The prefix of all Danube keys.
const ROOT: &str = "/";
/// The maximum wait for the mirror to reach a revision. Usually no wait is needed.
const SHOWN: Duration = Duration::from_secs(5);
/// The delay before a retry.
const AGAIN: Duration = Duration::from_millis(500);
/// The shortest interval between two log lines about the same wait.
const REPORT: Duration = Duration::from_secs(10);

/// A Danube `MetadataStore` backed by danube-raft. Clones share the mirror and the connections.
///
/// - Reads are served from memory. They reflect this broker's completed writes and all events delivered to its watches.
/// - Retried writes are deduplicated, so no write is applied twice.
/// - Watches never close. After a gap, a watch yields an error that contains "lagged" and continues with new events.
/// - A broker's registration is retried for as long as the nodes are down, so an outage does not drain the broker.
/// - Assigning a topic and deleting its key in `/cluster/unassigned` is one transaction, so no topic gets two brokers.
#[derive(Clone, Debug)]
pub struct Store {
    client: Client,
    mirror: Mirror,
    assignments: Arc<Assignments>,
}

impl Store {
    /// Opens the store and loads all metadata.
    ///
    /// While no node is available, this logs a warning and keeps waiting. Use `tokio::time::timeout` to set a limit.
    ///
    /// # Errors
    /// Returns an error if the nodes reject the request, for example because authentication fails, or if the endpoints
    /// belong to two clusters.
    pub async fn open(client: &Client) -> crate::Result<Store> {
        let may_start = |error: &Error| {
            is_outage(error) && !matches!(error, Error::Fatal(_) | Error::Rejected(Reason::ClusterIdMismatch, _))
        };
        let mirror = retry("load the metadata", may_start, || client.mirror(ROOT)).await?;
        Ok(Store {
            client: client.clone(),
            assignments: Arc::new(Assignments::new(mirror.clone())),
            mirror,
        })
    }

    pub(super) fn assignments(&self) -> &Arc<Assignments> {
        &self.assignments
    }

    /// Returns the underlying client.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the mirror that serves the store's reads.
    #[must_use]
    pub fn mirror(&self) -> &Mirror {
        &self.mirror
    }

    /// Waits until the mirror has reached a revision. Logs a warning if it does not.
    async fn shown(&self, revision: u64) {
        if let Err(error) = self.mirror.wait_for(revision, SHOWN).await {
            tracing::warn!("metadata reads may be stale until the mirror reaches revision {revision}: {error}");
        }
    }
}

/// Whether the nodes are unavailable or out of disk space.
fn is_outage(error: &Error) -> bool {
    error.may_pass() || error.reason() == Some(Reason::NoSpace)
}

/// Retry a request as long as `waits` returns true for its error.
async fn retry<T, R>(purpose: &str, waits: impl Fn(&Error) -> bool, request: impl Fn() -> R) -> crate::Result<T>
where
    R: IntoFuture<Output = crate::Result<T>>,
{
    let mut reported: Option<Instant> = None;
    loop {
        let error = match request().await {
            Err(error) if waits(&error) => error,
            done => return done,
        };
        if reported.is_none_or(|at| at.elapsed() >= REPORT) {
            tracing::warn!("waiting for the danube-raft nodes to {purpose}: {error}");
            reported = Some(Instant::now());
        }
        sleep(AGAIN).await;
    }
}

fn failed(error: Error) -> MetadataError {
    match error {
        Error::Rejected(Reason::InvalidArgument | Reason::KeyEmpty, message) => {
            MetadataError::InvalidArguments(message)
        }
        Error::Rejected(Reason::NoConnection | Reason::NoLeader | Reason::Timeout, message) => {
            MetadataError::TransportError(message)
        }
        other => MetadataError::StorageError(Box::new(other)),
    }
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn decoded(record: &Arc<Record>) -> Result<Value> {
    Ok(serde_json::from_slice(&record.value)?)
}

#[async_trait]
impl MetadataStore for Store {
    async fn get(&self, key: &str, options: MetaOptions) -> Result<Option<Value>> {
        let found = match options {
            MetaOptions::WithPrefix => self.mirror.first(key),
            MetaOptions::None | MetaOptions::WithPrevKey => self.mirror.get(key),
        };
        found.map_err(failed)?.as_ref().map(decoded).transpose()
    }

    async fn get_childrens(&self, path: &str) -> Result<Vec<String>> {
        Ok(self
            .mirror
            .range(path)
            .map_err(failed)?
            .iter()
            .map(|record| record.key.clone())
            .collect())
    }

    async fn put(&self, key: &str, value: Value, _: MetaOptions) -> Result<()> {
        let value = serde_json::to_vec(&value)?;
        let revision = if let Some(assignment) = self.assignments.assign(key, &value) {
            let outcome = self.client.transact(&assignment).await.map_err(failed)?;
            if !outcome.held {
                let text = format!("{key} was not written: the topic was assigned or marked again in the meantime");
                return Err(failed(Error::Rejected(Reason::Refused, text)));
            }
            outcome.revision
        } else if self.assignments.moves_topic(key) {
            if matches!(self.mirror.get(key), Ok(Some(marker)) if marker.value == value) {
                return Ok(());
            }
            let put = || self.client.put(key, value.clone());
            retry(&format!("write {key}"), is_outage, put)
                .await
                .map_err(failed)?
                .revision
        } else {
            self.client.put(key, value).await.map_err(failed)?.revision
        };
        self.shown(revision).await;
        Ok(())
    }

    async fn delete(&self, key: &str) -> Result<()> {
        if self.assignments.absorbs_delete(key) {
            return Ok(());
        }
        let revision = match self.assignments.unassign(key) {
            Some(failover) => self.client.transact(&failover).await.map_err(failed)?.revision,
            None => self.client.delete_at(key).await.map_err(failed)?,
        };
        self.shown(revision).await;
        Ok(())
    }

    async fn watch(&self, prefix: &str) -> Result<WatchStream> {
        let changes = self.client.watch(prefix).await.map_err(failed)?;
        let following = Following {
            store: self.clone(),
            prefix: prefix.to_owned(),
            changes: Some(changes),
        };
        let changes = unfold(following, |mut following| async move {
            Some((following.next().await, following))
        });
        let reminders = iter(self.assignments.reminders(prefix)).flatten().map(Ok);
        let assignments = self.assignments.clone();
        Ok(WatchStream::new(select(changes, reminders).inspect(move |event| {
            if let Ok(event) = event {
                assignments.delivered(event);
            }
        })))
    }

    async fn put_with_ttl(&self, key: &str, value: Value, ttl: Duration) -> Result<()> {
        if ttl.is_zero() {
            // A standalone broker's registration does not need to expire.
            return self.put(key, value, MetaOptions::None).await;
        }
        let value = serde_json::to_vec(&value)?;
        // Danube drains a broker after four failed renewals, although a TTL does not run while the cluster has no leader.
        let (started, has_no_limit) = (Instant::now(), is_registration(key));
        if has_no_limit {
            self.assignments.registers_for(ttl);
        }
        let waits = |error: &Error| is_outage(error) && (has_no_limit || started.elapsed() + AGAIN < ttl);
        let put = || self.client.put(key, value.clone()).ttl(ttl);
        let written = retry(&format!("renew {key}"), waits, put).await.map_err(failed)?;
        self.shown(written.revision).await;
        Ok(())
    }

    async fn get_bulk(&self, prefix: &str) -> Result<Vec<KeyValueVersion>> {
        let records = self.mirror.range(prefix).map_err(failed)?;
        let read = |record: &Arc<Record>| KeyValueVersion {
            key: record.key.clone(),
            value: record.value.clone(),
            version: signed(record.version),
        };
        Ok(records.iter().map(read).collect())
    }

    async fn allocate_monotonic_id(&self, counter_key: &str) -> Result<u64> {
        self.client.allocate_id(counter_key).await.map_err(failed)
    }
}

/// A watch that restarts after a failure.
struct Following {
    store: Store,
    prefix: String,
    changes: Option<Watch>,
}

impl Following {
    async fn next(&mut self) -> Result<WatchEvent> {
        if let Some(changes) = &mut self.changes {
            let error = match changes.next().await {
                Some(Ok(event)) => {
                    // The broker may read related keys when it handles the event, so the mirror must catch up first.
                    self.store.shown(event.record.mod_revision).await;
                    return Ok(event.into());
                }
                Some(Err(error)) => error.to_string(),
                None => "the stream closed".to_owned(),
            };
            tracing::warn!("restarting the watch on {:?}: {error}", self.prefix);
        }
        self.changes = None;
        loop {
            match self.store.client.watch(&self.prefix).await {
                Ok(changes) => {
                    // The new watch starts before the broker reloads its state, so no change is missed.
                    self.store.shown(changes.revision()).await;
                    self.changes = Some(changes);
                    // Danube's brokers match the word "lagged".
                    return Err(MetadataError::WatchError(
                        "watch lagged: events may have been missed; reload the watched keys".to_owned(),
                    ));
                }
                Err(error) => tracing::warn!("failed to restart the watch on {:?}, retrying: {error}", self.prefix),
            }
            sleep(AGAIN).await;
        }
    }
}

impl From<Event> for WatchEvent {
    fn from(event: Event) -> WatchEvent {
        let Record {
            key,
            value,
            mod_revision,
            version,
            ..
        } = event.record;
        let (key, mod_revision, version) = (key.into_bytes(), Some(signed(mod_revision)), Some(signed(version)));
        match event.kind {
            Kind::Put => WatchEvent::Put {
                key,
                value,
                mod_revision,
                version,
            },
            Kind::Delete => WatchEvent::Delete {
                key,
                mod_revision,
                version,
            },
        }
    }
}
