//! The copy of the metadata, and the file that holds it. After the brokers have stopped, it may be the only copy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::subscription::reliable_subscriptions;
use crate::wire::Record;

/// A cursor beyond every offset. A patched broker rewinds it to the end of the messages that it finds on its disk.
const END_CURSOR: u64 = 1 << 62;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetadataCopy {
    /// Whether the fence held until all brokers had stopped, so that the copy includes their last change.
    pub is_final: bool,
    /// The URLs in `--brokers`, which identify the Danube cluster.
    pub admin_urls: BTreeSet<String>,
    /// The Raft address of each voter.
    pub brokers: BTreeMap<u64, String>,
    /// The JSON text of each key.
    pub values: BTreeMap<String, String>,
    /// The last allocated ID of each counter.
    pub counters: BTreeMap<String, u64>,
}

impl MetadataCopy {
    /// Omits registrations, which have a TTL, and starts each reliable subscription after the stored messages.
    ///
    /// A broker without the patch reuses offsets after a restart, so its cursors and its lists of segments can name old
    /// messages in place of new ones. Without any cursor, a subscription would skip what is sent before it connects.
    pub fn new(records: BTreeMap<String, Record>, counters: BTreeMap<String, u64>) -> MetadataCopy {
        let cursors = reliable_subscriptions(&records)
            .into_iter()
            .map(|subscription| (format!("{}/cursor", subscription.key), END_CURSOR.to_string()));
        let values = records
            .into_iter()
            .filter(|(key, record)| record.ttl_ms.is_none() && !holds_offsets(key))
            .map(|(key, record)| (key, record.value.to_string()));
        MetadataCopy {
            values: values.chain(cursors).collect(),
            counters,
            ..MetadataCopy::default()
        }
    }

    /// Returns `None` if the file does not exist.
    pub fn load(path: &Path) -> Result<Option<MetadataCopy>> {
        let text = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.with_context(|| format!("failed to read {}", path.display()))?,
        };
        let copy = serde_json::from_slice(&text);
        let copy =
            copy.with_context(|| format!("{} exists, but is not a copy of Danube's metadata", path.display()))?;
        Ok(Some(copy))
    }

    /// Fails if [`MetadataCopy::save`] could not create the file.
    pub fn check_writable(path: &Path) -> Result<()> {
        let result = create_temporary_file(path).and_then(|(_, temporary_path)| fs::remove_file(temporary_path));
        result.with_context(|| format!("failed to write {}", path.display()))
    }

    /// Replaces the file atomically and durably. Only its owner can read it, because it holds Danube's permissions.
    pub fn save(&self, path: &Path) -> Result<()> {
        let write_atomically = || -> std::io::Result<()> {
            let path = std::path::absolute(path)?;
            let (mut file, temporary_path) = create_temporary_file(&path)?;
            file.write_all(&serde_json::to_vec_pretty(self)?)?;
            file.sync_all()?;
            fs::rename(temporary_path, &path)?;
            File::open(path.parent().unwrap_or(&path))?.sync_all()
        };
        write_atomically().with_context(|| format!("failed to write {}", path.display()))
    }
}

fn create_temporary_file(path: &Path) -> std::io::Result<(File, PathBuf)> {
    let mut temporary_path = path.as_os_str().to_owned();
    temporary_path.push(".partial");
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    Ok((options.open(&temporary_path)?, temporary_path.into()))
}

/// Whether the key is a cursor, or storage metadata, whose prefix is a setting of the brokers.
fn holds_offsets(key: &str) -> bool {
    let segments: Vec<&str> = key.split('/').collect();
    matches!(
        segments[..],
        ["", "topics", _, _, "subscriptions", _, .., "cursor"]
            | [.., "storage", "topics", _, _, "state"]
            | [.., "storage", "topics", _, _, "segments", _]
    )
}
