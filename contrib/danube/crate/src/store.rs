//! Danube's `MetadataStore` trait.

use std::time::Duration;

use async_trait::async_trait;
use danube_core::metadata::{
    KeyValueVersion, MetaOptions, MetadataError, MetadataStore, Result, TxnCondition, TxnOp, WatchEvent, WatchStream,
};
use danube_raft_client::danube::{Change, Entry, Lagged, Store};
use futures::TryStreamExt as _;
use serde_json::Value;

/// See [`Store`].
#[derive(Debug)]
pub struct ExternalStore(pub(crate) Store);

#[async_trait]
impl MetadataStore for ExternalStore {
    async fn get(&self, key: &str, options: MetaOptions) -> Result<Option<Value>> {
        let entry = match options {
            MetaOptions::WithPrefix => self.0.first(key).await,
            MetaOptions::None | MetaOptions::WithPrevKey => self.0.get(key).await,
        };
        let entry = entry.map_err(to_metadata_error)?;
        Ok(entry.map(|entry| serde_json::from_slice(entry.value())).transpose()?)
    }

    async fn get_childrens(&self, path: &str) -> Result<Vec<String>> {
        self.0.keys(path).await.map_err(to_metadata_error)
    }

    async fn get_bulk(&self, prefix: &str) -> Result<Vec<KeyValueVersion>> {
        let to_key_value = |entry: &Entry| KeyValueVersion {
            key: entry.key().to_owned(),
            value: entry.value().to_vec(),
            version: entry.version() as i64,
        };
        let entries = self.0.list(prefix).await.map_err(to_metadata_error)?;
        Ok(entries.iter().map(to_key_value).collect())
    }

    async fn watch(&self, prefix: &str) -> Result<WatchStream> {
        let changes = self.0.watch(prefix).await.map_err(to_metadata_error)?;
        Ok(WatchStream::new(changes.map_ok(to_event).map_err(to_lag_error)))
    }

    async fn put(&self, key: &str, value: Value, _: MetaOptions) -> Result<()> {
        self.0.put(key, value).await.map_err(to_metadata_error)
    }

    async fn put_with_ttl(&self, key: &str, value: Value, ttl: Duration) -> Result<()> {
        self.0.put_with_ttl(key, &value, ttl).await.map_err(to_metadata_error)
    }

    async fn delete(&self, key: &str) -> Result<()> {
        self.0.delete(key).await.map_err(to_metadata_error)
    }

    async fn allocate_monotonic_id(&self, counter: &str) -> Result<u64> {
        self.0.allocate_id(counter).await.map_err(to_metadata_error)
    }

    async fn compare_and_swap(&self, key: &str, expected: Option<Value>, value: Value) -> Result<bool> {
        let conditions = vec![(key.to_owned(), expected)];
        let writes = vec![(key.to_owned(), Some(value))];
        self.0.transact(conditions, writes).await.map_err(to_metadata_error)
    }

    async fn transaction(&self, conditions: Vec<TxnCondition>, operations: Vec<TxnOp>) -> Result<bool> {
        let conditions = conditions
            .into_iter()
            .map(|condition| (condition.key, condition.expected));
        let writes = operations.into_iter().map(|operation| match operation {
            TxnOp::Put { key, value } => (key, Some(value)),
            TxnOp::Delete { key } => (key, None),
        });
        let result = self.0.transact(conditions.collect(), writes.collect()).await;
        result.map_err(to_metadata_error)
    }
}

fn to_event(change: Change) -> WatchEvent {
    let key = change.key.into_bytes();
    let mod_revision = Some(change.revision as i64);
    match change.value {
        Some(value) => WatchEvent::Put {
            key,
            value,
            mod_revision,
            version: Some(change.version as i64),
        },
        None => WatchEvent::Delete {
            key,
            mod_revision,
            version: None,
        },
    }
}

/// Danube reads the keys again if the message contains "lagged".
fn to_lag_error(Lagged(count): Lagged) -> MetadataError {
    MetadataError::WatchError(format!("the watch has lagged, and missed {count} events"))
}

fn to_metadata_error(error: danube_raft_client::Error) -> MetadataError {
    MetadataError::StorageError(Box::new(error))
}
