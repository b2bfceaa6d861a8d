//! Keys with a TTL, which Danube uses for the brokers' registrations.
//!
//! An expired registration makes Danube move that broker's topics, which leaves messages on its disk behind. The nodes'
//! own TTLs would run while no broker can renew: when all brokers are stopped or partitioned, or the store is full. So,
//! as in the embedded store, the leading broker deletes expired keys, and its clock counts only time in which it can
//! write.
//!
//! Invariant: **a key expires only after one leader has kept writing for its whole TTL without seeing a renewal.**
//!
//! After a stop of all brokers, the first to start would take all topics. The embedded store then lacks a quorum, so
//! here too, the clock waits until the leader has seen a majority of the keys renewed.
//!
//! A put with a TTL also writes a *TTL record*, which applies until the key has a later revision.

use std::collections::HashMap;
use std::time::Duration;

use serde_json::{json, Value};
use tokio::time::sleep;

use super::batch::{mod_revision, Expectation, Mutation, Write};
use super::key_space::TTLS_PREFIX;
use super::store::Store;
use crate::error::Result;
use crate::record::Record;

/// The clock advances by this time after each write of the leader, however long that write took.
const TICK: Duration = Duration::from_secs(1);
const WARNING_INTERVAL_S: u64 = 60;

/// Returns the mutations of a put with a TTL.
pub(super) fn put_with_ttl(stored_key: &str, value: &Value, ttl: Duration) -> Vec<Mutation> {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    vec![
        Mutation::put(stored_key, value),
        Mutation::put(format!("{TTLS_PREFIX}{stored_key}"), &json!(ttl_ms)),
    ]
}

/// Deletes expired keys until the future is dropped.
pub(super) async fn expire_keys(store: &Store) {
    let mut waited_time = Duration::ZERO;
    while !has_seen_majority(store).unwrap_or(false) {
        sleep(TICK).await;
        waited_time += TICK;
        if waited_time.as_secs() % WARNING_INTERVAL_S == 0 {
            tracing::warn!(
                "no broker can fail over until a majority of the registered brokers has started. If they are gone \
                 permanently, delete their keys below /cluster/register/ with danube-raft"
            );
        }
    }

    // The age of each TTL record, by its key and revision.
    let mut ages = HashMap::new();
    loop {
        sleep(TICK).await;
        if let Err(error) = tick(store, &mut ages).await {
            tracing::warn!("failed to expire keys: {error}");
        }
    }
}

/// Whether most keys with a TTL were written since this broker started, or there are none.
fn has_seen_majority(store: &Store) -> Result<bool> {
    let mut key_count = 0;
    let mut renewed_count = 0;
    for ttl_record in store.mirror.range(TTLS_PREFIX)? {
        let record = store.mirror.get(&ttl_record.key[TTLS_PREFIX.len()..])?;
        if record.is_some_and(|record| record.mod_revision <= ttl_record.mod_revision) {
            key_count += 1;
            renewed_count += usize::from(ttl_record.mod_revision > store.start_revision);
        }
    }
    Ok(key_count == 0 || 2 * renewed_count > key_count)
}

async fn tick(store: &Store, ages: &mut HashMap<(String, u64), Duration>) -> Result<()> {
    if store.mirror.first(TTLS_PREFIX)?.is_none() {
        return Ok(());
    }
    // This write also brings the mirror up to date.
    store.writer.write(Write::default()).await?;

    let old_ages = std::mem::take(ages);
    for ttl_record in store.mirror.range(TTLS_PREFIX)? {
        let renewal = (ttl_record.key.clone(), ttl_record.mod_revision);
        let age = old_ages.get(&renewal).map_or(Duration::ZERO, |age| *age + TICK);
        ages.insert(renewal, age);
        if serde_json::from_slice(&ttl_record.value).is_ok_and(|ttl_ms| age >= Duration::from_millis(ttl_ms)) {
            expire(store, &ttl_record).await?;
        }
    }
    Ok(())
}

async fn expire(store: &Store, ttl_record: &Record) -> Result<()> {
    let key = &ttl_record.key[TTLS_PREFIX.len()..];
    let key_revision = mod_revision(store.mirror_for(key).await?.get(key)?.as_deref());
    let mut write = Write {
        conditions: vec![
            (key.to_owned(), Expectation::ModRevision(key_revision)),
            (
                ttl_record.key.clone(),
                Expectation::ModRevision(ttl_record.mod_revision),
            ),
        ],
        mutations: vec![Mutation::delete(&ttl_record.key)],
        ..Write::default()
    };
    if key_revision <= ttl_record.mod_revision {
        write.mutations.push(Mutation::delete(key));
    }
    store.writer.write(write).await.map(drop)
}
