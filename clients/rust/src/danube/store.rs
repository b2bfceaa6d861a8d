//! The operations of Danube's `MetadataStore`. Danube's embedded store is their specification.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use serde_json::Value;

use super::batch::{Expectation, Fence, Mutation, Write};
use super::expiry::put_with_ttl;
use super::history::History;
use super::key_space::{escaped_prefix, first_segment, has_reserved_names, to_danube_key, to_stored_key, unescape};
use super::outage::{is_outage, retry};
use super::watches::{Change, Lagged, Watches};
use super::writer::{Completion, Writer};
use crate::client::Client;
use crate::error::{Error, Reason, Result};
use crate::mirror::Mirror;
use crate::record::Record;

/// One of Danube's keys, with its value.
#[derive(Clone, Debug)]
pub struct Entry(Arc<Record>);

impl Entry {
    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> &str {
        unescape(&self.0.key)
    }

    /// Returns the JSON text of the value.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        &self.0.value
    }

    /// Returns the number of puts since the key was created.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.0.version
    }
}

/// A broker's metadata. Clones share the mirror and the connections.
///
/// Reads are served from memory, and reflect the broker's completed writes and all changes that its watches have
/// delivered. Only the first use of a key outside `/` waits for the nodes.
///
/// A write waits for as long as the nodes are unavailable.
///
/// # Errors
/// Every operation fails once the broker is stopped. A write also fails if the nodes reject it, or if the broker loses
/// its registration while the write waits. The placement of a topic also fails if the broker loses the lead.
#[derive(Clone, Debug)]
pub struct Store {
    pub(super) client: Client,
    pub(super) mirror: Mirror,
    pub(super) history: Arc<History>,
    pub(super) watches: Arc<Watches>,
    pub(super) writer: Writer,
    /// The revision at which the broker has started.
    pub(super) start_revision: u64,
}

#[expect(clippy::missing_errors_doc, reason = "the type documents the errors")]
impl Store {
    /// Reads a key.
    pub async fn get(&self, key: &str) -> Result<Option<Entry>> {
        let key = &*to_stored_key(key);
        Ok(self.mirror_for(key).await?.get(key)?.map(Entry))
    }

    /// Reads the first key that starts with `prefix`.
    pub async fn first(&self, prefix: &str) -> Result<Option<Entry>> {
        if has_reserved_names(prefix) {
            return Ok(self.list(prefix).await?.into_iter().next());
        }
        Ok(self.mirror_for(prefix).await?.first(prefix)?.map(Entry))
    }

    /// Reads all keys that start with `prefix`, in order.
    pub async fn list(&self, prefix: &str) -> Result<Vec<Entry>> {
        let mirror = self.mirror_for(prefix).await?;
        let mut records = mirror.range(prefix)?;
        if has_reserved_names(prefix) {
            if let Some(escaped_prefix) = escaped_prefix(prefix) {
                records.extend(mirror.range(&escaped_prefix)?);
            }
            records.retain(|record| to_danube_key(&record.key, prefix).is_some());
            records.sort_by(|a, b| unescape(&a.key).cmp(unescape(&b.key)));
        }
        Ok(records.into_iter().map(Entry).collect())
    }

    /// Like [`Store::list`], but returns only the keys.
    pub async fn keys(&self, prefix: &str) -> Result<Vec<String>> {
        let entries = self.list(prefix).await?;
        Ok(entries.iter().map(|entry| entry.key().to_owned()).collect())
    }

    /// Watches the keys that start with `prefix`, from the state that reads reflect now.
    ///
    /// After a disconnection that outlasts the store's key history, it yields only the net change of each key.
    pub async fn watch(&self, prefix: &str) -> Result<impl Stream<Item = std::result::Result<Change, Lagged>>> {
        Ok(self.watches.open(prefix, self.mirror_for(prefix).await?))
    }

    /// Writes a key, and ends its TTL.
    pub async fn put(&self, key: &str, value: Value) -> Result<()> {
        let is_cursor = is_subscription_cursor(key, &value);
        let write = self.transact(Vec::new(), vec![(key.to_owned(), Some(value))]);
        tokio::select! {
            biased;
            // A subscription delivers no messages while it saves its cursor. An old cursor only causes redelivery.
            () = self.writer.wait_for_outage(), if is_cursor => {
                Err(Error::Uncertain(format!("cannot save {key} while the nodes are unavailable")))
            }
            result = write => result.map(drop),
        }
    }

    /// Writes a key that is deleted after `ttl`, unless it is written again.
    pub async fn put_with_ttl(&self, key: &str, value: &Value, ttl: Duration) -> Result<()> {
        let key = &*to_stored_key(key);
        let mirror = self.mirror_for(key).await?;
        // This write has no fences, because it is how an expired broker registers again.
        let write = Write::unconditional(put_with_ttl(key, value, ttl));
        self.writer.submit(write).await?;
        if let Some(record) = mirror.get(key)? {
            self.writer.add_fence(Fence {
                key: key.to_owned(),
                create_revision: record.create_revision,
            });
        }
        Ok(())
    }

    /// Deletes a key.
    pub async fn delete(&self, key: &str) -> Result<()> {
        self.transact(Vec::new(), vec![(key.to_owned(), None)]).await.map(drop)
    }

    /// Applies `writes` atomically if each key in `conditions` has an equal JSON value, and returns whether it did.
    ///
    /// In both lists, `None` stands for a missing key. The last write of a key wins.
    pub async fn transact(
        &self,
        conditions: Vec<(String, Option<Value>)>,
        writes: Vec<(String, Option<Value>)>,
    ) -> Result<bool> {
        let mut write = Write::default();
        for (key, value) in conditions {
            let expectation = value.map_or(Expectation::Absent, Expectation::Json);
            write.conditions.push((self.load_key(&key).await?, expectation));
        }

        let mut written_keys = HashSet::new();
        for (key, value) in writes.iter().rev() {
            if written_keys.insert(key) {
                let key = self.load_key(key).await?;
                write.mutations.push(match value {
                    Some(value) => Mutation::put(key, value),
                    None => Mutation::delete(key),
                });
            }
        }
        write.mutations.reverse();
        self.writer.write(write).await
    }

    /// Increments a counter, and returns its new value. A lost response skips a value.
    pub async fn allocate_id(&self, counter: &str) -> Result<u64> {
        let write = Write {
            counter: Some(counter.to_owned()),
            ..Write::default()
        };
        match self.writer.submit(write).await? {
            Completion::Allocated(id) => Ok(id),
            completion => Err(Error::Rejected(
                Reason::Refused,
                format!("cannot allocate from {counter}: {completion:?}"),
            )),
        }
    }

    /// Returns the stored name of a key, once the mirror covers it.
    async fn load_key(&self, key: &str) -> Result<String> {
        let stored_key = to_stored_key(key).into_owned();
        self.mirror_for(&stored_key).await?;
        Ok(stored_key)
    }

    /// Returns the mirror once it covers a stored key or prefix, unless the broker has been stopped.
    pub(super) async fn mirror_for(&self, key: &str) -> Result<&Mirror> {
        self.history.ensure_running()?;
        if !self.mirror.covers(key) {
            let load = retry("load the metadata", is_outage, || {
                self.mirror.add_prefix(first_segment(key))
            });
            // The future is large, and nearly every call skips it.
            Box::pin(self.history.run_unless_stopped(load)).await?;
        }
        Ok(&self.mirror)
    }

    /// Waits until the mirror satisfies `condition`.
    pub(super) async fn wait_until(&self, condition: impl Fn() -> bool) -> Result<()> {
        let mut mirror = self.mirror.clone();
        while !condition() {
            self.history.run_unless_stopped(mirror.changed()).await?;
        }
        Ok(())
    }
}

/// Whether a put saves the progress of a subscription. Its start position has the same key, but is an object.
fn is_subscription_cursor(key: &str, value: &Value) -> bool {
    value.is_number() && key.starts_with("/topics/") && key.contains("/subscriptions/") && key.ends_with("/cursor")
}
