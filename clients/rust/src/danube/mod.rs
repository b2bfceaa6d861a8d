//! What a broker of [Danube](https://github.com/danube-messaging/danube) needs: its `MetadataStore`, and who leads.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use danube_raft_client::{danube, Client};
//!
//! let client = Client::new("host1:7750,host2:7750,host3:7750")?;
//! let identity = danube::Identity::of("./danube-data".as_ref())?;
//! let store = danube::Store::open(&client).await?;
//! let leadership = danube::Leadership::join(&store, identity.broker_id);
//! # Ok(()) }
//! ```
//!
//! `docs/danube.md` of danube-raft shows how a broker uses this.

mod assignment;
mod leadership;
mod nodes;
mod status;
mod store;

use std::fs;
use std::io::{Error, ErrorKind, Result, Write as _};
use std::path::Path;

pub use leadership::Leadership;
pub use nodes::Nodes;
pub use store::Store;

use crate::session::random;

/// Which broker this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// A number that it keeps for ever.
    pub broker_id: u64,
    /// Whether the broker has run before.
    pub was_there: bool,
}

impl Identity {
    /// Read the identity from the file `node_id` in a data directory, or choose one and write it there.
    ///
    /// Brokers with Danube's own metadata store have the same file. So a broker keeps its id when it moves to danube-raft.
    ///
    /// # Errors
    /// If the file cannot be read or written, or has no number.
    pub fn of(data_dir: &Path) -> Result<Identity> {
        let path = data_dir.join("node_id");
        match fs::read_to_string(&path) {
            Ok(text) => {
                let wrong = |_| Error::new(ErrorKind::InvalidData, format!("{} has no number", path.display()));
                Ok(Identity {
                    broker_id: text.trim().parse().map_err(wrong)?,
                    was_there: true,
                })
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let broker_id = 1 + random(u64::MAX);
                fs::create_dir_all(data_dir)?;
                // A crash must not leave an empty file.
                let unfinished = data_dir.join("node_id.new");
                let mut file = fs::File::create(&unfinished)?;
                file.write_all(broker_id.to_string().as_bytes())?;
                file.sync_all()?;
                fs::rename(unfinished, path)?;
                Ok(Identity {
                    broker_id,
                    was_there: false,
                })
            }
            Err(error) => Err(error),
        }
    }
}
