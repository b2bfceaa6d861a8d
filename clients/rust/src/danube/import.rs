//! Imports the metadata of Danube's embedded store, and keeps brokers from starting without it.
//!
//! Invariant: **a broker sees all of an import or none of it, and an import changes no key that it has not created.**
//!
//! The metadata can exceed the size of a transaction, so the *import record* makes the import atomic:
//!
//! 1. The import writes the record as incomplete. From then on, no broker starts.
//! 2. Each transaction requires that record, creates some keys, and lists them under the record's name.
//! 3. The last transaction deletes the lists, and completes the record with the fingerprint of each log.
//!
//! After a rejection, the import deletes the listed keys and the record. After an interruption, the next import does.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::batch::{mod_revision, Mutation};
use super::broker::refusal;
use super::embedded::{choose_state, EmbeddedLog, EmbeddedState};
use super::expiry::put_with_ttl;
use super::history::Receipt;
use super::key_space::{to_stored_key, DANUBE_BROKERS_PREFIX, IMPORT_BATCHES_PREFIX, IMPORT_KEY, RECEIPTS_PREFIX};
use super::members::{put_member, Role};
use crate::client::Client;
use crate::error::{Error, Reason, Result};
use crate::record::Record;
use crate::transaction::{Condition, Step, Transaction};

/// Limits of one transaction, within the nodes' defaults. A larger value gets a transaction of its own.
const MAX_BATCH_KEYS: usize = 120;
const MAX_BATCH_BYTES: usize = 256 << 10;

#[derive(Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
struct ImportRecord {
    is_complete: bool,
    /// The fingerprint of each log, by broker ID.
    logs: BTreeMap<u64, String>,
}

impl ImportRecord {
    /// An invalid record counts as incomplete.
    fn from_record(record: &Record) -> ImportRecord {
        serde_json::from_slice(&record.value).unwrap_or_default()
    }

    fn put_step(&self) -> Step {
        Step::put(IMPORT_KEY, json!(self).to_string())
    }
}

/// Fails if an import is incomplete, or if the broker has an embedded store that was not imported as it is now.
pub(super) fn check_is_imported(record: Option<&Record>, broker_id: u64, embedded_log_path: &Path) -> Result<()> {
    let record = record.map(ImportRecord::from_record);
    if record.as_ref().is_some_and(|record| !record.is_complete) {
        return Err(refusal(
            "an import into the store is incomplete. Wait for danube-raft-migrate, or run it again",
        ));
    }
    let Some(directory) = embedded_log_path.parent().filter(|_| embedded_log_path.exists()) else {
        return Ok(());
    };

    let path = embedded_log_path.display();
    let fingerprint = EmbeddedLog::read(directory)?.fingerprint();
    let cause = match record.as_ref().map(|record| record.logs.get(&broker_id)) {
        Some(Some(imported_fingerprint)) if *imported_fingerprint == fingerprint => return Ok(()),
        Some(Some(_)) => format!(
            "{path} has changed since its import, because the broker has used its embedded store again. Import the \
             directories into an empty store"
        ),
        Some(None) => format!(
            "{path} was not part of the store's import. If the imported brokers are of the same cluster, move that \
             file away"
        ),
        None => format!(
            "{path} holds metadata that the store has not imported. Run danube-raft-migrate, or move that file away if \
             this broker has already used the store"
        ),
    };
    Err(refusal(&cause))
}

/// What an import has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportSummary {
    /// The number of Danube's keys.
    pub key_count: usize,
    /// The number of counters.
    pub counter_count: usize,
    /// The members whose directories were not among the sources.
    pub missing_broker_ids: BTreeSet<u64>,
}

/// Imports every committed write of the brokers' embedded store. Repeating a completed import changes nothing.
///
/// # Errors
/// Returns [`Error::Rejected`] if no key was imported, as when the sources are no majority of the voters, or the store
/// already has Danube's metadata or one of the keys. After any other error, repeat the import.
pub async fn import(client: &Client, sources: &[(EmbeddedLog, EmbeddedState)]) -> Result<ImportSummary> {
    let state = choose_state(sources)?;
    let logs = sources.iter().map(|(log, _)| (log.broker_id, log.fingerprint()));
    let complete_record = ImportRecord {
        is_complete: true,
        logs: logs.collect(),
    };
    let missing_ids = state.members.iter().filter(|id| !complete_record.logs.contains_key(id));
    let summary = ImportSummary {
        key_count: state.entries.len(),
        counter_count: state.counters.len(),
        missing_broker_ids: missing_ids.copied().collect(),
    };

    let old_record = client.get(IMPORT_KEY).await?;
    client.0.session.pin_cluster();
    match old_record.as_ref().map(ImportRecord::from_record) {
        Some(record) if record == complete_record => return Ok(summary),
        Some(record) if record.is_complete => return Err(occupied_store_error()),
        _ => {}
    }

    let import = Import::start(client, old_record.as_ref()).await?;
    let incomplete = |error: Error| Error::Uncertain(format!("the import is incomplete, so run it again: {error}"));
    import.delete_created_keys().await.map_err(incomplete)?;
    match import.write(state, &complete_record).await {
        Ok(()) => Ok(summary),
        Err(error @ Error::Rejected(..)) => {
            import.abort().await.map_err(|_| incomplete(error.clone()))?;
            Err(error)
        }
        Err(error) => Err(incomplete(error)),
    }
}

fn occupied_store_error() -> Error {
    let message = "the store already has the metadata of Danube brokers. Import into an empty store";
    Error::Rejected(Reason::Refused, message.to_owned())
}

/// An import that owns the record.
struct Import<'a> {
    client: &'a Client,
    /// Fails once another import has taken over.
    fence: Condition,
}

impl Import<'_> {
    async fn start<'a>(client: &'a Client, incomplete_record: Option<&Record>) -> Result<Import<'a>> {
        let mut conditions = vec![Condition::mod_revision(IMPORT_KEY, mod_revision(incomplete_record))];
        if incomplete_record.is_none() {
            conditions.extend([DANUBE_BROKERS_PREFIX, RECEIPTS_PREFIX].map(Condition::empty));
        }
        let transaction = Transaction::when(conditions).then([ImportRecord::default().put_step()]);
        let outcome = client.transact(&transaction).await?;
        if !outcome.held {
            return Err(occupied_store_error());
        }

        // The revision of the outcome can be later than the revision of the write.
        let Some(crate::Output::Written(written)) = outcome.outputs.first() else {
            return Err(crate::wire::unexpected_response());
        };
        let fence = Condition::mod_revision(IMPORT_KEY, written.revision);
        Ok(Import { client, fence })
    }

    async fn write(&self, state: &EmbeddedState, complete_record: &ImportRecord) -> Result<()> {
        for (number, batch) in split_into_batches(to_mutations(state)).iter().enumerate() {
            self.create_keys(number, batch).await?;
        }
        // A counter cannot go back, so the counters come last.
        for (counter, last_id) in &state.counters {
            let arguments = vec![counter.as_str().into(), (*last_id).into()];
            self.client.send_request("advance_counter", arguments).await?;
        }
        self.apply([Step::delete_prefix(IMPORT_BATCHES_PREFIX), complete_record.put_step()])
            .await
    }

    async fn create_keys(&self, number: usize, batch: &[Mutation]) -> Result<()> {
        let keys: Vec<&str> = batch.iter().map(|mutation| &*mutation.key).collect();
        let list_key = format!("{IMPORT_BATCHES_PREFIX}{number}");
        let conditions = keys.iter().map(|key| Condition::absent(key));
        let transaction = Transaction::when(conditions.chain([self.fence.clone()]))
            .then(batch.iter().map(Mutation::step))
            .then([Step::put(&list_key, json!(keys).to_string())]);

        let name_keys = |error| match error {
            Error::Rejected(reason, cause) => {
                Error::Rejected(reason, format!("cannot import the keys from {}: {cause}", keys[0]))
            }
            error => error,
        };
        if self.client.transact(&transaction).await.map_err(name_keys)?.held {
            return Ok(());
        }
        for key in keys {
            if self.client.get(key).await?.is_some() {
                let message = format!("cannot import {key}: the store already has that key");
                return Err(Error::Rejected(Reason::Refused, message));
            }
        }
        Err(concurrent_import_error())
    }

    async fn delete_created_keys(&self) -> Result<()> {
        for list in self.client.range(IMPORT_BATCHES_PREFIX).await?.records {
            let keys: Vec<String> = serde_json::from_slice(&list.value).unwrap_or_default();
            self.apply(keys.iter().chain([&list.key]).map(|key| Step::delete(key)))
                .await?;
        }
        Ok(())
    }

    async fn abort(&self) -> Result<()> {
        self.delete_created_keys().await?;
        self.apply([Step::delete(IMPORT_KEY)]).await
    }

    async fn apply(&self, steps: impl IntoIterator<Item = Step>) -> Result<()> {
        let transaction = Transaction::when([self.fence.clone()]).then(steps);
        let outcome = self.client.transact(&transaction).await?;
        outcome.held.then_some(()).ok_or_else(concurrent_import_error)
    }
}

fn concurrent_import_error() -> Error {
    Error::Uncertain("another import has taken over".to_owned())
}

/// A TTL record follows its key, because it must not have an earlier revision.
fn to_mutations(state: &EmbeddedState) -> Vec<Mutation> {
    let mut mutations = Vec::new();
    for (key, (value, ttl)) in &state.entries {
        let key = &*to_stored_key(key);
        match ttl {
            Some(ttl) => mutations.extend(put_with_ttl(key, value, *ttl)),
            None => mutations.push(Mutation::put(key, value)),
        }
    }

    for broker_id in &state.members {
        let is_voter = state.voter_sets.iter().any(|voters| voters.contains(broker_id));
        let role = if is_voter { Role::Voter } else { Role::Learner };
        mutations.push(put_member(*broker_id, role));
        mutations.push(Mutation::put(Receipt::key(*broker_id), &json!(Receipt::default())));
    }
    mutations
}

fn split_into_batches(mutations: Vec<Mutation>) -> Vec<Vec<Mutation>> {
    let mut batches: Vec<Vec<Mutation>> = Vec::new();
    let mut batch_bytes = 0;
    for mutation in mutations {
        let size_bytes = mutation.size_bytes();
        batch_bytes += size_bytes;
        match batches.last_mut() {
            Some(batch) if batch.len() < MAX_BATCH_KEYS && batch_bytes <= MAX_BATCH_BYTES => batch.push(mutation),
            _ => {
                batches.push(vec![mutation]);
                batch_bytes = size_bytes;
            }
        }
    }
    batches
}
