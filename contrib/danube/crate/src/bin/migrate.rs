//! `danube-raft-migrate`: decodes the embedded store of stopped brokers with Danube's own crate, and imports it.

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, ensure, Context as _, Result};
use clap::Parser;
use danube_raft_client::danube::{import, EmbeddedLog, EmbeddedState};
use danube_raft_client::Client;
use embedded::commands::VersionedValue;
use embedded::log_store::RedbLogStore;
use embedded::state_machine::DanubeStateMachine;
use futures::FutureExt as _;
use openraft::storage::{RaftLogReader as _, RaftStateMachine as _};
use redb::backends::InMemoryBackend;
use redb::{Database, StorageBackend as _};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Import the metadata of stopped Danube brokers from their embedded store into danube-raft.
///
/// The directories are not changed. Either all metadata arrives, or brokers see none of it.
#[derive(Parser)]
#[command(name = "danube-raft-migrate")]
struct Arguments {
    /// The --data-dir of each broker, or a copy. A majority of the voters is required.
    #[arg(required = true, value_name = "DATA_DIR")]
    data_dirs: Vec<PathBuf>,

    /// The client addresses of the danube-raft nodes, separated by commas.
    #[arg(long, env = "DANUBE_RAFT_ENDPOINTS")]
    endpoints: String,

    /// The file with the brokers' access key.
    #[arg(long, env = "DANUBE_RAFT_KEY_FILE")]
    key_file: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let mut builder = Client::builder(&arguments.endpoints).timeout(REQUEST_TIMEOUT);
    if let Some(key_file) = arguments.key_file {
        builder = builder.key_file(key_file);
    }
    let client = builder.build().map_err(to_message)?;

    let mut sources = Vec::new();
    for data_dir in &arguments.data_dirs {
        let log = EmbeddedLog::read(data_dir).map_err(to_message)?;
        // redb panics on a truncated file.
        let result = AssertUnwindSafe(replay(&log)).catch_unwind().await;
        let result = result.unwrap_or_else(|_| Err(anyhow!("the decoder has panicked")));
        let state = result.with_context(|| {
            format!(
                "cannot decode {}: it is corrupt, or from another release of Danube than this program",
                log.path.display()
            )
        })?;
        sources.push((log, state));
    }

    let summary = import(&client, &sources).await.map_err(to_message)?;
    println!(
        "imported {} keys and {} counters",
        summary.key_count, summary.counter_count
    );
    for broker_id in summary.missing_broker_ids {
        println!("broker {broker_id} was not among the directories: move its raft/raft-log.redb away before it starts");
    }
    Ok(())
}

/// Applies the whole log to its snapshot. That happens in memory, because redb writes to a file that it opens.
async fn replay(log: &EmbeddedLog) -> Result<EmbeddedState> {
    let backend = InMemoryBackend::new();
    backend.set_len(log.bytes.len() as u64)?;
    backend.write(0, &log.bytes)?;
    let database = Arc::new(Database::builder().create_with_backend(backend)?);
    let mut state_machine = DanubeStateMachine::open(database.clone())?;
    let mut log_store = RedbLogStore::open(database)?;

    let next_index = state_machine.last_applied_log_id().await.map_or(0, |id| id.index + 1);
    let purged_id = log_store.last_purged_log_id().await;
    ensure!(
        purged_id.is_none_or(|id| id.index < next_index),
        "the log was compacted without a snapshot, as Danube did before 0.17.1"
    );
    let entries = log_store.try_get_log_entries(next_index..).await?;
    let has_no_gap = entries
        .iter()
        .zip(next_index..)
        .all(|(entry, index)| entry.log_id.index == index);
    ensure!(has_no_gap, "the log has a gap");
    state_machine.apply(entries).await?;

    let data = state_machine.shared_data();
    let data = data.read().await;
    let last_id = data.last_applied_log.unwrap_or_default();
    let membership = data.last_membership.membership();
    let to_entry = |(key, stored): (&String, &VersionedValue)| {
        let ttl = stored.ttl_ms.map(Duration::from_millis);
        (key.clone(), (stored.value.clone(), ttl))
    };
    Ok(EmbeddedState {
        last_entry: (last_id.leader_id.term, last_id.leader_id.node_id, last_id.index),
        voter_sets: membership.get_joint_config().clone(),
        members: membership.nodes().map(|(id, _)| *id).collect(),
        entries: data.kv.iter().map(to_entry).collect(),
        counters: data.counters.clone(),
    })
}

fn to_message(error: danube_raft_client::Error) -> anyhow::Error {
    anyhow!("{}", error.message())
}
