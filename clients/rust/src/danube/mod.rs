//! Metadata storage and leader election for [Danube](https://github.com/danube-messaging/danube) brokers.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let endpoints = ["host1:7750", "host2:7750", "host3:7750"].map(String::from);
//! let broker = danube_raft_client::danube::join("./danube-data", &endpoints).await?;
//! println!("broker {} follows {:?}", broker.id, broker.leadership.current_leader());
//! # Ok(()) }
//! ```
//!
//! `docs/build/danube.md` in the danube-raft repository explains how to integrate this module into a broker.

mod assignment;
mod broker;
mod conversion;
mod events;
mod history;
mod key_space;
mod keys;
mod leadership;
mod listing;
mod nodes;
mod operations;
mod outage;
mod rebalance;
mod receipt;
mod registration;
mod status;
mod store;
mod writer;

use std::fs;
use std::io::{Error, ErrorKind, Result, Write as _};
use std::path::Path;

pub use broker::{join, join_with_key_file, Broker, Membership, Settings};
pub use history::STALE_BROKER_EXIT_CODE;
pub use leadership::Leadership;
pub use nodes::Nodes;
pub use store::Store;

use crate::session::random_below;

/// The persistent identity of a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The broker ID, which is stable across restarts.
    pub broker_id: u64,
    /// Whether the broker has run before with this data directory.
    pub was_there: bool,
}

impl Identity {
    /// Loads the identity from the file `node_id` in `data_dir`, or generates a random ID and saves it there.
    ///
    /// Danube's embedded metadata store uses the same file, so a broker keeps its ID when it migrates to danube-raft.
    ///
    /// # Errors
    /// Returns an I/O error if the file cannot be read or written, or does not contain a number.
    pub fn of(data_dir: &Path) -> Result<Identity> {
        let path = data_dir.join("node_id");
        match fs::read_to_string(&path) {
            Ok(text) => {
                let parse_error = |_| {
                    Error::new(
                        ErrorKind::InvalidData,
                        format!("invalid broker ID in {}", path.display()),
                    )
                };
                Ok(Identity {
                    broker_id: text.trim().parse().map_err(parse_error)?,
                    was_there: true,
                })
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let broker_id = 1 + random_below(u64::MAX);
                fs::create_dir_all(data_dir)?;
                // A crash must not leave an empty file.
                let temporary_path = data_dir.join("node_id.new");
                let mut file = fs::File::create(&temporary_path)?;
                file.write_all(broker_id.to_string().as_bytes())?;
                file.sync_all()?;
                fs::rename(temporary_path, path)?;
                Ok(Identity {
                    broker_id,
                    was_there: false,
                })
            }
            Err(error) => Err(error),
        }
    }
}
