//! Connects `resume` to the file system, and to the types of Danube's crate `danube-persistent-storage`.

use std::fs::{self, File};
use std::io::{Error, Result};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use danube_core::metadata::{MetaOptions, MetadataStore};
use danube_core::storage::PersistentStorageError;
use serde_json::{json, Value};
use tokio::runtime::Handle;
use tokio::sync::{watch, Semaphore};
use tokio::time::{sleep, timeout_at, Instant};

use crate::checkpoint::{CheckpointStore, WalCheckpoint};
use crate::durable_store::{segment_object_path, DurableStore};
use crate::frames::decode_next_frame;
use crate::metadata::StorageMetadata;
use crate::resume::{self, resume, Checkpoint, Claim, DirEntry, Host, Owners, Topic};
use crate::wal::WalConfig;

/// Covers the first message's producer and broker.
const EXPORT_HEAD_BYTES: usize = 4096;
/// Appends wait this long for a claim, counted from the first append.
const MAX_CLAIM_WAIT: Duration = Duration::from_secs(1);
const CLAIM_RETRY_DELAY: Duration = Duration::from_secs(5);
/// During an outage, a write to the store occupies one of Tokio's 512 blocking threads, which also write the WALs.
static STORE_THREADS: Semaphore = Semaphore::const_new(128);

type StorageResult<T> = std::result::Result<T, PersistentStorageError>;

/// Deletes the cursors that a deleted topic has left, unless the topic has been created again.
pub async fn delete_leftover_cursors(store: Arc<dyn MetadataStore>, topic_name: &str) -> StorageResult<()> {
    let host = Broker {
        // Cursors are not below the prefix of the storage metadata.
        metadata: StorageMetadata::new(store, String::new()),
        last_export: None,
        topic_key: format!("/topics/{}", topic_name.trim_start_matches('/')),
    };
    let permit = STORE_THREADS.acquire().await;
    host.run("delete the leftover cursors", move |host| {
        // The job holds the permit, because it continues if the client disconnects.
        let _permit = permit;
        resume::delete_leftover_cursors(host)
    })
    .await
}

/// Points the configuration and the checkpoint to a new file, and returns the offset of the next message.
///
/// `replay` holds the offsets that Danube replays from a write buffer.
pub(crate) async fn resume_wal(
    config: &mut WalConfig,
    checkpoints: &CheckpointStore,
    metadata: &StorageMetadata,
    export_store: Option<Arc<dyn DurableStore>>,
    topic_path: &str,
    replay: Option<Range<u64>>,
) -> StorageResult<(u64, Option<PendingClaim>)> {
    let dir = config.dir.clone().expect("a WAL with a checkpoint has a directory");
    // Danube has read both already, but treats a failed read as "no data".
    let seal = metadata
        .get_storage_state_sealed(topic_path)
        .await?
        .filter(|state| state.sealed);
    let exports = metadata.get_segment_descriptors(topic_path).await?;
    let last_export = exports.iter().max_by_key(|export| export.end_offset);
    let replay_offset = replay.as_ref().map(|offsets| offsets.start);
    let topic = Topic {
        dir: dir.clone(),
        first_file_name: config.file_name.clone().unwrap_or("wal.log".into()),
        checkpoint: checkpoints.get_wal().await.and_then(convert_checkpoint),
        required_offset: replay_offset.or(seal.map(|state| state.last_committed_offset + 1)),
        replay_len: replay.map_or(0, |offsets| offsets.end - offsets.start),
        last_export: last_export.map(|export| (export.end_offset + 1, export.size)),
    };
    let host = Broker {
        metadata: metadata.clone(),
        last_export: export_store.zip(last_export.map(|export| segment_object_path(topic_path, &export.segment_id))),
        topic_key: format!("/topics/{topic_path}"),
    };
    let wal = host
        .run("resume the WAL", move |host| {
            resume(host, &topic, to_nanos(SystemTime::now()))
        })
        .await?;

    let files = wal.files.iter();
    let checkpoint = WalCheckpoint {
        start_offset: wal.files.first().map_or(wal.next_offset, |file| file.offsets.start),
        last_offset: wal.next_offset.saturating_sub(1),
        file_seq: wal.next_seq,
        rotated_files: files
            .map(|file| (file.seq, dir.join(&file.entry.name), file.offsets.start))
            .collect(),
        ..WalCheckpoint::default()
    };
    checkpoints.update_wal(&checkpoint).await?;
    config.file_name = Some(format!("wal.{}.log", wal.next_seq));
    let claim = wal.claim.map(|claim| PendingClaim {
        host,
        claim,
        deadline: OnceLock::new(),
        outcome: watch::Sender::new(None),
    });
    Ok((wal.next_offset, claim))
}

/// Keeps only the names of the files, because their directory may have moved.
fn convert_checkpoint(checkpoint: WalCheckpoint) -> Option<Checkpoint> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // A power failure can leave zeros, which decode as a checkpoint without files.
    (checkpoint.file_seq > 0 || !checkpoint.file_path.is_empty()).then(|| Checkpoint {
        rotated: checkpoint
            .rotated_files
            .iter()
            .map(|file| (name(&file.1), file.2))
            .collect(),
        active_name: name(Path::new(&checkpoint.file_path)),
        active_seq: checkpoint.file_seq,
    })
}

#[derive(Debug)]
pub(crate) struct PendingClaim {
    host: Broker,
    claim: Claim,
    /// The time from which appends no longer wait. It is set when the claim starts.
    deadline: OnceLock<Instant>,
    /// The result of `Claim::commit`.
    outcome: watch::Sender<Option<bool>>,
}

impl PendingClaim {
    /// Starts the claim once, and waits for it until the deadline.
    pub(crate) async fn start(&self) {
        let deadline = *self.deadline.get_or_init(|| {
            let (host, claim, outcome) = (self.host.clone(), self.claim, self.outcome.clone());
            tokio::spawn(async move { outcome.send_replace(Some(host.commit_with_retries(claim).await)) });
            Instant::now() + MAX_CLAIM_WAIT
        });
        if Instant::now() < deadline {
            let _ = timeout_at(deadline, self.wait_if_started()).await;
        }
    }

    pub(crate) async fn wait_if_started(&self) {
        if self.deadline.get().is_some() {
            let _ = self.outcome.subscribe().wait_for(Option::is_some).await;
        }
    }

    /// Waits for a started claim, and fails if it is obsolete.
    pub(crate) async fn check(&self) -> StorageResult<()> {
        self.wait_if_started().await;
        if *self.outcome.borrow() == Some(false) {
            let cause = format!("{} was deleted, or has continued elsewhere", self.host.topic_key);
            return Err(PersistentStorageError::Other(cause));
        }
        Ok(())
    }

    /// Must be read before the cursor that it limits, because the claim can commit in between.
    pub(crate) fn max_cursor(&self) -> Option<u64> {
        (*self.outcome.borrow() != Some(true)).then_some(self.claim.max_cursor)
    }
}

#[derive(Clone, Debug)]
struct Broker {
    metadata: StorageMetadata,
    last_export: Option<(Arc<dyn DurableStore>, String)>,
    topic_key: String,
}

impl Broker {
    /// Runs a job on a thread that may block.
    async fn run<T: Send + 'static>(
        &self,
        operation: &str,
        job: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> StorageResult<T> {
        let host = self.clone();
        let result = tokio::task::spawn_blocking(move || job(&host)).await;
        let describe = |error| format!("cannot {operation} of {}: {error}", self.topic_key);
        result
            .unwrap_or_else(|panic| Err(panic.into()))
            .map_err(|error| PersistentStorageError::Io(describe(error)))
    }

    async fn commit_with_retries(&self, claim: Claim) -> bool {
        let _permit = STORE_THREADS.acquire().await;
        loop {
            match self.run("claim the WAL", move |host| claim.commit(host)).await {
                Ok(is_committed) => return is_committed,
                Err(error) => self.warn(&format!("retrying to record this broker as the writer: {error}")),
            }
            sleep(CLAIM_RETRY_DELAY).await;
        }
    }

    fn get(&self, key: &str) -> Result<Option<Value>> {
        let request = self.metadata.store().get(key, MetaOptions::None);
        Handle::current().block_on(request).map_err(Error::other)
    }

    fn delete(&self, key: &str) -> Result<()> {
        let request = self.metadata.store().delete(key);
        Handle::current().block_on(request).map_err(Error::other)
    }

    fn put(&self, key: &str, value: Value) -> Result<()> {
        let request = self.metadata.store().put(key, value, MetaOptions::None);
        Handle::current().block_on(request).map_err(Error::other)
    }
}

impl Host for Broker {
    fn create_dir(&self, dir: &Path) -> Result<()> {
        let dir = std::path::absolute(dir)?;
        let new_dirs: Vec<_> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
        fs::create_dir_all(&dir)?;
        new_dirs.into_iter().try_for_each(fsync_parent)
    }

    fn list(&self, dir: &Path) -> Result<Vec<DirEntry>> {
        let convert = |entry: fs::DirEntry| {
            let metadata = fs::metadata(entry.path())?;
            Ok(DirEntry {
                name: entry.file_name().to_string_lossy().into_owned(),
                len: metadata.len(),
                modified_at: to_nanos(metadata.modified()?),
            })
        };
        fs::read_dir(dir)?.map(|entry| convert(entry?)).collect()
    }

    fn read(&self, path: &Path) -> Result<Vec<u8>> {
        fs::read(path).map_err(|error| Error::other(format!("cannot read {}: {error}", path.display())))
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        fs::write(path, bytes)
    }

    fn fsync(&self, path: &Path) -> Result<()> {
        File::open(path)?.sync_all()?;
        fsync_parent(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        fs::rename(from, to)?;
        [to, from].into_iter().try_for_each(fsync_parent)
    }

    fn truncate(&self, path: &Path, len: u64) -> Result<()> {
        File::options().write(true).open(path)?.set_len(len)
    }

    fn decode_frame(&self, bytes: &[u8]) -> Option<(u64, usize)> {
        let frame = decode_next_frame(bytes).ok()??;
        // A power failure can leave zeros, which decode as an empty frame at offset 0 with a valid checksum.
        (!frame.payload.is_empty()).then_some((frame.offset, frame.frame_len))
    }

    fn read_export_head(&self) -> Vec<u8> {
        let Some((store, path)) = &self.last_export else {
            return Vec::new();
        };
        let request = async {
            store
                .open_segment_reader(path, 0)
                .await?
                .read_chunk(EXPORT_HEAD_BYTES)
                .await
        };
        let warn = |error: &_| self.warn(&format!("cannot compare {path} with the WAL: {error}"));
        Handle::current()
            .block_on(request)
            .inspect_err(warn)
            .unwrap_or_default()
    }

    fn owners(&self) -> Result<Option<Owners>> {
        let value = self.get(&format!("{}/wal", self.topic_key))?;
        let ids = value.map(serde_json::from_value).transpose()?;
        Ok(ids.map(|(writer, loader)| Owners { writer, loader }))
    }

    fn set_owners(&self, owners: Owners) -> Result<()> {
        self.put(
            &format!("{}/wal", self.topic_key),
            json!([owners.writer, owners.loader]),
        )
    }

    /// Danube stores the last offset that was read, so the cursor before offset 0 is `u64::MAX`.
    fn cursors(&self) -> Result<Vec<(String, u64)>> {
        let prefix = format!("{}/subscriptions/", self.topic_key);
        let request = self.metadata.store().get_bulk(&prefix);
        let records = Handle::current().block_on(request).map_err(Error::other)?;
        let cursors = records.into_iter().filter_map(|record| {
            let offset: u64 = serde_json::from_slice(&record.value).ok()?;
            Some((record.key.strip_suffix("/cursor")?.to_owned(), offset.wrapping_add(1)))
        });
        Ok(cursors.collect())
    }

    fn set_cursor(&self, subscription: &str, next_offset: u64) -> Result<()> {
        self.put(&format!("{subscription}/cursor"), next_offset.wrapping_sub(1).into())
    }

    fn delete_cursor(&self, subscription: &str) -> Result<()> {
        self.delete(&format!("{subscription}/cursor"))
    }

    fn is_topic_created(&self) -> Result<bool> {
        // Reads can be stale until the broker writes, so this deletes a key that never exists.
        self.delete(&format!("{}/subscriptions", self.topic_key))?;
        // Danube loads no topic without a dispatch strategy.
        Ok(self.get(&format!("{}/delivery", self.topic_key))?.is_some())
    }

    fn warn(&self, message: &str) {
        // The `RUST_LOG` of Danube's compose files and chart hides this crate.
        tracing::warn!(target: "danube_broker::resume", topic = %self.topic_key, "{message}");
    }
}

fn fsync_parent(path: &Path) -> Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}

fn to_nanos(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64
}
