//! The danube-raft cluster that receives the copy.
//!
//! Under Danube's prefixes, the destination may hold only a part of the copy, as an interrupted import leaves it. Each
//! write is conditional on what was read, so a repeated or concurrent import neither overwrites a key nor advances a
//! counter twice.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, Context as _, Result};
use danube_raft_client::{Client, Condition, Step, Transaction};

use crate::copy::MetadataCopy;

/// The prefixes that every Danube cluster uses. The prefix of the storage metadata is a setting of the brokers.
const DANUBE_PREFIXES: [&str; 5] = ["/auth/", "/cluster/", "/namespaces/", "/schemas/", "/topics/"];
const COUNTER_PREFIX: &str = "/counters/";
/// The nodes' limits for a transaction are 128 steps and 1.5 MiB.
const MAX_BATCH_KEYS: usize = 100;
const MAX_BATCH_BYTES: usize = 256 << 10;
/// The nodes' limit for one allocation.
const MAX_IDS_PER_ALLOCATION: u64 = 1_000_000;
/// In a cluster that `node recover` has created, even a new counter starts above this ID.
const MIN_RECOVERED_ID: u64 = 1 << 32;
/// An import takes one round, or one for each allocation of its largest counter.
const MAX_IMPORT_ROUNDS: usize = 100;

/// A write, and the condition under which it is still needed.
type ConditionalWrite = (Condition, Step);

pub struct Destination {
    /// Its reads must be linearizable.
    pub client: Client,
}

impl Destination {
    /// Checks that the nodes respond, hold no Danube metadata, and permit writes to it.
    pub async fn check_empty(&self) -> Result<()> {
        self.plan_batches(&MetadataCopy::default()).await?;
        let steps = DANUBE_PREFIXES.map(|prefix| Step::put(&format!("{prefix}key"), ""));
        self.dry_run(steps).await
    }

    /// Checks that the nodes would accept every write of the import, without changing anything.
    pub async fn check_import(&self, copy: &MetadataCopy) -> Result<()> {
        for batch in self.plan_batches(copy).await? {
            self.dry_run(batch.into_iter().map(|(_, step)| step)).await?;
        }
        Ok(())
    }

    /// Writes what the destination lacks, until reading it back shows no difference from the copy.
    pub async fn import(&self, copy: &MetadataCopy) -> Result<()> {
        for _ in 0..MAX_IMPORT_ROUNDS {
            let batches = self.plan_batches(copy).await?;
            if batches.is_empty() {
                return Ok(());
            }
            for batch in batches {
                let (conditions, steps): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
                let outcome = self.client.transact(&Transaction::when(conditions).then(steps)).await;
                // If a condition fails, the next round finds out whether the other write was part of the copy.
                let _ = outcome.context("failed to write to danube-raft")?;
            }
        }
        bail!("danube-raft still differs from the copy after {MAX_IMPORT_ROUNDS} rounds of writes")
    }

    /// The nodes check the permissions and limits of steps even if the conditions, as here, cannot hold.
    async fn dry_run(&self, steps: impl IntoIterator<Item = Step>) -> Result<()> {
        let impossible_conditions = [Condition::exists("/cluster/key"), Condition::absent("/cluster/key")];
        let transaction = Transaction::when(impossible_conditions).then(steps);
        let outcome = self.client.transact(&transaction).await;
        let _ = outcome.context("danube-raft does not accept the metadata")?;
        Ok(())
    }

    /// Returns the next writes, in batches. Fails if the destination holds Danube metadata that is not in the copy.
    async fn plan_batches(&self, copy: &MetadataCopy) -> Result<Vec<Vec<ConditionalWrite>>> {
        let read_result = self.read_existing(copy).await;
        let mut existing_values = read_result.context("failed to read from danube-raft")?;

        let mut batches: Vec<Vec<ConditionalWrite>> = Vec::new();
        let mut batch_bytes = 0;
        for (key, value) in &copy.values {
            match existing_values.remove(key) {
                Some(existing_value) if existing_value == value.as_bytes() => continue,
                Some(_) => bail!(foreign_metadata_message(key)),
                None => {}
            }

            let write = (Condition::absent(key), Step::put(key, value.clone()));
            let write_bytes = 2 * key.len() + value.len();
            batch_bytes += write_bytes;
            match batches.last_mut() {
                Some(batch) if batch.len() < MAX_BATCH_KEYS && batch_bytes <= MAX_BATCH_BYTES => batch.push(write),
                _ => {
                    batches.push(vec![write]);
                    batch_bytes = write_bytes;
                }
            }
        }

        for (name, &last_id) in &copy.counters {
            let key = format!("{COUNTER_PREFIX}{name}");
            let (condition, last_allocated_id) = match existing_values.remove(&key) {
                Some(existing_value) => (
                    Condition::value(&key, &*existing_value),
                    serde_json::from_slice(&existing_value).ok(),
                ),
                None => (Condition::absent(&key), Some(0)),
            };
            if last_allocated_id >= Some(last_id.max(MIN_RECOVERED_ID)) {
                continue;
            }

            let missing_id_count =
                last_allocated_id.and_then(|last_allocated_id| last_id.checked_sub(last_allocated_id));
            let missing_id_count = missing_id_count.with_context(|| foreign_metadata_message(&key))?;
            if missing_id_count > 0 {
                let step = Step::allocate_ids(name, missing_id_count.min(MAX_IDS_PER_ALLOCATION));
                batches.push(vec![(condition, step)]);
            }
        }

        // The keys of the copy have been removed above.
        match existing_values.keys().next() {
            Some(key) => bail!(foreign_metadata_message(key)),
            None => Ok(batches),
        }
    }

    /// Reads the keys and the counters under Danube's prefixes and under the top-level prefixes of the copy.
    async fn read_existing(&self, copy: &MetadataCopy) -> Result<BTreeMap<String, Vec<u8>>> {
        let keys = copy.values.keys().chain(copy.counters.keys());
        let prefixes: BTreeSet<&str> = keys.map(|name| top_level_prefix(name)).chain(DANUBE_PREFIXES).collect();
        let mut existing_values = BTreeMap::new();
        for prefix in prefixes {
            for prefix in [prefix, &format!("{COUNTER_PREFIX}{prefix}")] {
                let records = self.client.skip_non_utf8_keys().range(prefix).await?.records;
                existing_values.extend(records.into_iter().map(|record| (record.key, record.value)));
            }
        }
        Ok(existing_values)
    }
}

/// Returns `/a/` for `/a/b/c`.
fn top_level_prefix(key: &str) -> &str {
    let second_slash = key.match_indices('/').find(|(offset, _)| *offset > 0);
    second_slash.map_or(key, |(offset, _)| &key[..=offset])
}

fn foreign_metadata_message(key: &str) -> String {
    format!("danube-raft already holds other Danube metadata, such as {key}: migrate to a new danube-raft cluster")
}
