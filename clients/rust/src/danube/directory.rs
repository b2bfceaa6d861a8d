//! The files in a broker's metadata directory, which is `raft/` below its `--data-dir`.
//!
//! ```text
//! node_id            the broker's ID, in the same file as with Danube's embedded store
//! raft-log.redb      the embedded store, if the broker has used it; never changed here
//! danube-raft.json   the broker's `Position` in the history of the store
//! ```
//!
//! The parent directory has `danube-node.json`, in which Danube records the broker's mode.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{flock, FlockOperation};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Reason, Result};

pub(super) const BROKER_ID_FILE: &str = "node_id";
pub(super) const EMBEDDED_LOG_FILE: &str = "raft-log.redb";
const MODE_FILE: &str = "danube-node.json";
const POSITION_FILE: &str = "danube-raft.json";
/// The position is padded to this size, so that an update replaces one sector and needs no disk space.
const POSITION_BYTES: usize = 128;

/// What a broker knows the store to contain.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct Position {
    pub cluster_id: u64,
    /// The highest revision that the broker has seen.
    pub revision: u64,
    /// The serial of the broker's last transaction.
    pub serial: u64,
    /// Whether the broker has seen a restore, so that no store continues this position.
    pub is_undone: bool,
}

impl Position {
    fn to_padded_json(self) -> String {
        format!("{:POSITION_BYTES$}", serde_json::json!(self).to_string())
    }
}

/// A directory that no other broker process uses.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    /// Holds the lock.
    handle: File,
}

impl Directory {
    pub fn open(path: &Path) -> Result<Directory> {
        fs::create_dir_all(path).map_err(|error| file_error(path, &error))?;
        Ok(Directory {
            path: path.to_owned(),
            handle: open_locked(path, FlockOperation::NonBlockingLockExclusive)?,
        })
    }

    pub fn embedded_log_path(&self) -> PathBuf {
        self.path.join(EMBEDDED_LOG_FILE)
    }

    pub fn position_path(&self) -> PathBuf {
        self.path.join(POSITION_FILE)
    }

    pub fn read_position(&self) -> Result<Option<Position>> {
        read_json(&self.position_path())
    }

    /// Returns `cluster`, `standalone` or `edge`, if Danube has recorded the mode.
    pub fn read_mode(&self) -> Result<Option<String>> {
        let record: Option<serde_json::Value> = read_json(&self.path.with_file_name(MODE_FILE))?;
        Ok(record.and_then(|record| Some(record["mode"].as_str()?.to_owned())))
    }

    pub fn write_broker_id(&self, broker_id: u64) -> Result<()> {
        self.replace_file(BROKER_ID_FILE, &broker_id.to_string()).map(drop)
    }

    pub fn create_position_file(self, position: Position) -> Result<PositionFile> {
        Ok(PositionFile {
            file: self.replace_file(POSITION_FILE, &position.to_padded_json())?,
            directory: self,
        })
    }

    /// Writes a file durably. A crash leaves the old content or the new.
    fn replace_file(&self, name: &str, content: &str) -> Result<File> {
        let path = self.path.join(name);
        let temporary_path = path.with_extension("new");
        let replace = || -> io::Result<File> {
            let mut file = File::create(&temporary_path)?;
            file.write_all(content.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary_path, &path)?;
            self.handle.sync_all()?;
            Ok(file)
        };
        replace().map_err(|error| file_error(&path, &error))
    }
}

#[derive(Debug)]
pub(super) struct PositionFile {
    file: File,
    directory: Directory,
}

impl PositionFile {
    /// Needs no fsync: a power failure leaves an earlier position, which the store contains too.
    pub fn update(&self, position: Position) -> Result<()> {
        let result = self.file.write_all_at(position.to_padded_json().as_bytes(), 0);
        result.map_err(|error| file_error(&self.directory.position_path(), &error))
    }
}

/// Returns the ID of the broker that has used a directory, if any has.
pub(super) fn read_broker_id(directory: &Path) -> Result<Option<u64>> {
    read_json(&directory.join(BROKER_ID_FILE))
}

/// Opens a file or a directory for reading, and fails if a running broker has locked it.
pub(super) fn open_locked(path: &Path, operation: FlockOperation) -> Result<File> {
    let file = File::open(path).map_err(|error| file_error(path, &error))?;
    match flock(&file, operation).map_err(io::Error::from) {
        Ok(()) => Ok(file),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(file_error(path, &"a running broker uses it")),
        Err(error) => Err(file_error(path, &error)),
    }
}

fn read_json<T: for<'a> Deserialize<'a>>(path: &Path) -> Result<Option<T>> {
    match fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| file_error(path, &format!("it is corrupt: {error}"))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error(path, &error)),
    }
}

pub(super) fn file_error(path: &Path, cause: &dyn std::fmt::Display) -> Error {
    Error::Rejected(Reason::Refused, format!("cannot use {}: {cause}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_position_fits_its_padding() {
        let position = Position {
            cluster_id: u64::MAX,
            revision: u64::MAX,
            serial: u64::MAX,
            is_undone: false,
        };
        assert_eq!(position.to_padded_json().len(), POSITION_BYTES);
    }
}
