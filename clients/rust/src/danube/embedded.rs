//! The directories of stopped brokers that used Danube's embedded store, and the choice of the one to import.
//!
//! Invariant: **the chosen log contains every committed write.** The choice is a Raft election: the most recent log
//! among a majority of the voters. Its uncommitted tail counts too, as it would once that broker leads.
//!
//! Only Danube's own crate can decode a log, so the caller turns each `EmbeddedLog` into an `EmbeddedState`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::FlockOperation;
use serde_json::Value;

use super::directory::{file_error, open_locked, read_broker_id, BROKER_ID_FILE, EMBEDDED_LOG_FILE};
use crate::error::{Error, Result};

/// The metadata directory below a broker's `--data-dir`.
const METADATA_DIRECTORY: &str = "raft";

/// A copy of the embedded store of a stopped broker. The broker cannot start until this value is dropped.
#[derive(Debug)]
pub struct EmbeddedLog {
    /// The file that was read.
    pub path: PathBuf,
    /// The content of that file.
    pub bytes: Vec<u8>,
    pub(super) broker_id: u64,
    _lock: File,
}

impl EmbeddedLog {
    /// Reads the store in a broker's `--data-dir`, or in its subdirectory `raft`, and changes nothing.
    ///
    /// # Errors
    /// Fails if the directory has no embedded store, or if its broker is running.
    pub fn read(data_dir: &Path) -> Result<EmbeddedLog> {
        let candidates = [data_dir.join(METADATA_DIRECTORY), data_dir.to_owned()];
        let Some(directory) = candidates.iter().find(|path| path.join(EMBEDDED_LOG_FILE).exists()) else {
            let cause =
                format!("it has no readable {METADATA_DIRECTORY}/{EMBEDDED_LOG_FILE}. Pass a broker's --data-dir");
            return Err(file_error(data_dir, &cause));
        };
        let Some(broker_id) = read_broker_id(directory)? else {
            return Err(file_error(directory, &format!("it has no {BROKER_ID_FILE}")));
        };

        let path = directory.join(EMBEDDED_LOG_FILE);
        let mut file = open_locked(&path, FlockOperation::NonBlockingLockShared)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)
            .map_err(|error| file_error(&path, &error))?;
        Ok(EmbeddedLog {
            path,
            bytes,
            broker_id,
            _lock: file,
        })
    }

    /// Identifies the content. Every start of the embedded store changes it.
    pub(super) fn fingerprint(&self) -> String {
        format!("{}-{:08x}", self.bytes.len(), crc32fast::hash(&self.bytes))
    }
}

/// The result of applying a whole log.
#[derive(Clone, Debug, Default)]
pub struct EmbeddedState {
    /// The term, the leader and the index of the last entry. Raft orders logs by these.
    pub last_entry: (u64, u64, u64),
    /// The voters. There are two sets during a membership change.
    pub voter_sets: Vec<BTreeSet<u64>>,
    /// The voters and the learners.
    pub members: BTreeSet<u64>,
    /// The value of each key, and its TTL.
    pub entries: BTreeMap<String, (Value, Option<Duration>)>,
    /// The last ID of each counter.
    pub counters: BTreeMap<String, u64>,
}

/// Returns the state that contains every committed write, or an error if these logs cannot prove one.
pub(super) fn choose_state(sources: &[(EmbeddedLog, EmbeddedState)]) -> Result<&EmbeddedState> {
    let states = sources.iter().map(|(_, state)| state);
    let Some(state) = states.max_by_key(|state| state.last_entry) else {
        return Err(Error::invalid("an import needs the directory of a broker"));
    };

    let mut broker_ids = BTreeSet::new();
    for (log, own_state) in sources {
        let broker_id = log.broker_id;
        // A failed copy leaves such a log, which must not count toward the majority.
        if own_state.voter_sets.is_empty() {
            return Err(file_error(&log.path, &"it is empty"));
        }
        if !broker_ids.insert(broker_id) {
            return Err(file_error(&log.path, &format!("broker {broker_id} is listed twice")));
        }
        if !state.members.contains(&broker_id) {
            let cause = format!("broker {broker_id} was removed, or belongs to another cluster than the newest log");
            return Err(file_error(&log.path, &cause));
        }
    }

    for voters in &state.voter_sets {
        let missing_ids: Vec<_> = voters.difference(&broker_ids).collect();
        if 2 * missing_ids.len() >= voters.len() {
            return Err(Error::invalid(format!(
                "only a majority of the {} voters has every committed write. Also pass the directories of the brokers \
                 {missing_ids:?}",
                voters.len()
            )));
        }
    }
    Ok(state)
}
