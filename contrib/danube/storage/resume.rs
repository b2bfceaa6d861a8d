//! Decides which files continue a topic's write-ahead log (WAL) when a broker loads the topic.
//!
//! Invariant: **no byte is destroyed, and no message of another history is delivered**, wherever a crash interrupts.
//! The files that stay in use hold consecutive offsets up to the next offset, because Danube's readers fail at a gap.
//! All other data moves to `.kept`, next to the topic's directory, which Danube deletes in an unload.
//!
//! Offsets cannot identify a history, because a failover reuses them. So each directory has an ID, and the metadata
//! store names the directory that wrote last. A broker that finds no messages replaces that name with a *claim*, which
//! starts at its first append. Appends continue while the store is unavailable, so until the claim commits:
//!
//! - The previous writer can return. Its history then continues, and the unclaimed messages are another history.
//! - A cursor beyond the first unclaimed offset may be from the previous history, so it counts as that offset.
//! - Nothing is exported or sealed, because the next broker would take those offsets for the previous writer's.
//!
//! A *replay* from Danube's write buffer restores messages under their offsets, so a cursor within it is valid.
//!
//! A topic without owners is new, unless it has cursors: then it is from before the IDs, and its files continue it. So
//! a topic must be created without the cursors of a deleted topic of the same name.
//!
//! This module uses none of Danube's types, so that danube-raft can test it against a model.

use std::io::Result;
use std::ops::Range;
use std::path::{Path, PathBuf};

const ID_FILE: &str = "wal.id";
const CHECKPOINT_FILE: &str = "wal.ckpt";

/// A broker's disk, and the metadata of one topic. Times are nanoseconds since the Unix epoch.
pub trait Host {
    /// Creates a directory and its parents durably.
    fn create_dir(&self, dir: &Path) -> Result<()>;
    fn list(&self, dir: &Path) -> Result<Vec<DirEntry>>;
    fn read(&self, path: &Path) -> Result<Vec<u8>>;
    fn write(&self, path: &Path, bytes: &[u8]) -> Result<()>;
    /// Makes a file and its name durable.
    fn fsync(&self, path: &Path) -> Result<()>;
    /// Renames a file or a directory durably.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    fn truncate(&self, path: &Path, len: u64) -> Result<()>;
    /// Returns the offset and the length of the first message, if it is intact.
    fn decode_frame(&self, bytes: &[u8]) -> Option<(u64, usize)>;
    /// Returns the first bytes of the last exported segment, or none if it is unreadable.
    fn read_export_head(&self) -> Vec<u8>;
    fn owners(&self) -> Result<Option<Owners>>;
    fn set_owners(&self, owners: Owners) -> Result<()>;
    /// Returns each subscription with the next offset that it reads.
    fn cursors(&self) -> Result<Vec<(String, u64)>>;
    fn set_cursor(&self, subscription: &str, next_offset: u64) -> Result<()>;
    fn delete_cursor(&self, subscription: &str) -> Result<()>;
    /// Returns whether a broker can load the topic. The result includes the latest writes of all brokers.
    fn is_topic_created(&self) -> Result<bool>;
    fn warn(&self, message: &str);
}

pub struct DirEntry {
    pub name: String,
    pub len: u64,
    pub modified_at: u64,
}

/// The IDs of the directories that belong to the topic's history. An ID is the time at which it was assigned.
#[derive(Clone, Copy, PartialEq)]
pub struct Owners {
    /// The directory that wrote last. It is unknown in metadata from before the IDs.
    pub writer: Option<u64>,
    /// The directory that was loaded last. It may have written, if its claim is late or was undone by a restore.
    pub loader: u64,
}

/// Danube's list of files. It is never fsynced, so it can be outdated or lost.
#[derive(Clone, Default)]
pub struct Checkpoint {
    /// The name and the first offset of each rotated file.
    pub rotated: Vec<(String, u64)>,
    pub active_name: String,
    pub active_seq: u64,
}

/// What Danube has found for a topic.
pub struct Topic {
    pub dir: PathBuf,
    /// The file in which a broker without the patch starts.
    pub first_file_name: String,
    pub checkpoint: Option<Checkpoint>,
    /// The next offset, if an unload or a write buffer dictates it.
    pub required_offset: Option<u64>,
    /// The number of messages that Danube appends from a write buffer before any new message.
    pub replay_len: u64,
    /// The offset after the last exported segment, and that segment's size. A segment is a copy of one file.
    pub last_export: Option<(u64, u64)>,
}

pub struct WalFile {
    pub seq: u64,
    pub entry: DirEntry,
    /// Empty if the file repeats an offset, as it does after a restart without the patch.
    pub offsets: Range<u64>,
    intact_len: u64,
}

pub struct ResumedWal {
    pub files: Vec<WalFile>,
    pub next_seq: u64,
    pub next_offset: u64,
    /// Must be started by the first append, and no earlier.
    pub claim: Option<Claim>,
}

/// Makes a directory the only one that continues the topic.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    id: u64,
    /// No subscription may start beyond this offset until the claim has committed.
    pub max_cursor: u64,
}

impl Claim {
    /// Returns false if the claim is obsolete, because the topic was deleted or loaded from another directory.
    pub fn commit(self, host: &impl Host) -> Result<bool> {
        self.commit_while(host, || {
            Ok(host.owners()?.is_some_and(|owners| owners.loader == self.id))
        })
    }

    /// Checks the condition before every write, because the previous write can have waited for a whole outage.
    fn commit_while(self, host: &impl Host, is_loader: impl Fn() -> Result<bool>) -> Result<bool> {
        for (subscription, offset) in host.cursors()? {
            if offset > self.max_cursor && is_loader()? {
                host.warn(&format!("rewinding {subscription}, because it could skip new messages"));
                host.set_cursor(&subscription, self.max_cursor)?;
            }
        }
        if !is_loader()? {
            return Ok(false);
        }
        update_owners(host, Some(self.id), self.id).map(|()| true)
    }
}

/// Must succeed before a topic is created, because Danube writes a deleted topic's cursors back as it closes the topic.
pub fn delete_leftover_cursors(host: &impl Host) -> Result<()> {
    // This also keeps the list from being stale.
    if host.is_topic_created()? {
        return Ok(());
    }
    for (subscription, _) in host.cursors()? {
        // If a simultaneous creator was faster, it has deleted the leftovers, and every cursor is new.
        if host.is_topic_created()? {
            break;
        }
        host.delete_cursor(&subscription)?;
    }
    Ok(())
}

/// Prepares the topic's directory for a new file. After an error, the topic must not be served, and a retry is safe.
pub fn resume(host: &impl Host, topic: &Topic, now: u64) -> Result<ResumedWal> {
    let dir = &topic.dir;
    let kept_dir = dir.with_file_name(".kept").join(dir.file_name().unwrap_or_default());
    let keep = |name: &str, cause: &str| -> Result<PathBuf> {
        let path = kept_dir.join(format!("{now}-{name}"));
        host.warn(&format!("keeping data in {}, because {cause}", path.display()));
        host.create_dir(&kept_dir).map(|()| path)
    };

    host.create_dir(dir)?;
    let entries = host.list(dir)?;
    let has_file = |name| entries.iter().any(|entry| entry.name == name);
    let has_corrupt_checkpoint = topic.checkpoint.is_none() && has_file(CHECKPOINT_FILE);
    let id_bytes = has_file(ID_FILE).then(|| host.read(&dir.join(ID_FILE))).transpose()?;
    let mut id = id_bytes.and_then(|bytes| String::from_utf8_lossy(&bytes).parse().ok());
    let files = read_files(host, topic, entries)?;
    let active_seq = topic.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.active_seq);
    let next_seq = files.last().map_or(0, |file| file.seq).max(active_seq) + 1;
    // In a directory without an ID, the files that the checkpoint omits can be from another history.
    let (mut files, unused_files) = select_files(files, topic.checkpoint.as_ref().filter(|_| id.is_none()));

    let owners = host.owners()?;
    let writer = owners.and_then(|owners| owners.writer);
    let is_new_topic = owners.is_none() && host.cursors()?.is_empty();
    let is_loader = owners.is_some_and(|owners| Some(owners.loader) == id);
    let is_owner = match (id, writer) {
        (Some(id), Some(writer)) => id == writer || is_loader,
        (Some(_), None) => !is_new_topic,
        // During a rolling upgrade, a broker that assigns no IDs can have written last.
        (None, _) => files.last().map(|file| file.entry.modified_at) >= writer,
    };
    if let Some(cause) = find_conflict(host, topic, &files, is_owner, id.and(writer).is_some())? {
        // One rename moves all files, because the files that a crash leaves behind might show no conflict.
        host.rename(dir, &keep("wal", cause)?)?;
        host.create_dir(dir)?;
        files.clear();
        id = None;
    } else {
        for DirEntry { name, .. } in unused_files.iter().map(|file| &file.entry) {
            host.rename(
                &dir.join(name),
                &keep(name, "the file is corrupt or does not continue the WAL")?,
            )?;
        }
        // A corrupt end would hide all later files from a reader.
        for file in files.iter().filter(|file| file.intact_len < file.entry.len) {
            let path = dir.join(&file.entry.name);
            let copy = keep(&file.entry.name, "the end of the file is corrupt")?;
            host.write(&copy, &host.read(&path)?[file.intact_len as usize..])?;
            host.fsync(&copy)?;
            host.truncate(&path, file.intact_len)?;
            host.fsync(&path)?;
        }
        if has_corrupt_checkpoint {
            host.rename(
                &dir.join(CHECKPOINT_FILE),
                &keep(CHECKPOINT_FILE, "the checkpoint is unreadable")?,
            )?;
        }
    }

    let id = id.filter(|_| is_owner).unwrap_or(now);
    let writer = if is_new_topic && files.is_empty() {
        Some(id)
    } else {
        writer
    };
    // The store gets a new ID first, because a directory with an unknown ID counts as another history.
    update_owners(host, writer, id)?;
    if id == now {
        let temporary = dir.join("wal.id.tmp");
        host.write(&temporary, id.to_string().as_bytes())?;
        host.fsync(&temporary)?;
        host.rename(&temporary, &dir.join(ID_FILE))?;
    }

    let local_end = files.last().map(|file| file.offsets.end);
    let exported_end = topic.last_export.map(|(end, _)| end);
    let next_offset = local_end.max(exported_end).max(topic.required_offset).unwrap_or(0);
    let first_unclaimed_file = files.first().filter(|_| is_loader && writer != Some(id));
    let replay_end = next_offset + topic.replay_len;
    let max_cursor = first_unclaimed_file.map_or(replay_end, |file| file.offsets.start);
    let mut claim = Some(Claim { id, max_cursor });
    if let Some(claim) = claim.take_if(|_| !files.is_empty() || writer == Some(id)) {
        // A read may not yet show the loader that was just written.
        claim.commit_while(host, || Ok(true))?;
    } else if topic.required_offset.is_none() {
        host.warn(&format!(
            "continuing at offset {next_offset}, because {} has no messages",
            dir.display()
        ));
    }
    Ok(ResumedWal {
        files,
        next_seq,
        next_offset,
        claim,
    })
}

fn update_owners(host: &impl Host, writer: Option<u64>, loader: u64) -> Result<()> {
    let owners = Owners { writer, loader };
    if host.owners()? != Some(owners) {
        host.set_owners(owners)?;
    }
    Ok(())
}

/// Returns the reason why the files cannot continue the topic.
fn find_conflict(
    host: &impl Host,
    topic: &Topic,
    files: &[WalFile],
    is_owner: bool,
    has_ids: bool,
) -> Result<Option<&'static str>> {
    let Some((first, last)) = files.first().zip(files.last()) else {
        return Ok(None);
    };
    if !is_owner {
        return Ok(Some("the topic was deleted, or has continued in another directory"));
    }
    if topic.required_offset.is_some_and(|offset| offset != last.offsets.end) {
        return Ok(Some("the topic must continue at another offset"));
    }
    let Some(export) = topic.last_export.filter(|export| export.0 > first.offsets.start) else {
        return Ok(None);
    };
    let is_own_export = match files.iter().find(|file| (file.offsets.end, file.intact_len) == export) {
        Some(file) => {
            has_ids
                || host
                    .read(&topic.dir.join(&file.entry.name))?
                    .starts_with(&host.read_export_head())
        }
        None => false,
    };
    Ok((!is_own_export).then_some("the exported segments differ from the files"))
}

/// Returns the newest files with consecutive offsets, and all other files that hold data. Both start with the oldest.
fn select_files(files: Vec<WalFile>, filter: Option<&Checkpoint>) -> (Vec<WalFile>, Vec<WalFile>) {
    let (mut selected, mut unused) = (Vec::<WalFile>::new(), Vec::new());
    let mut has_gap = false;
    for file in files.into_iter().rev().filter(|file| file.entry.len > 0) {
        let name = &file.entry.name;
        let is_candidate = file.intact_len > 0
            && filter.is_none_or(|list| list.active_name == *name || list.rotated.iter().any(|file| file.0 == *name));
        let is_adjacent = selected
            .last()
            .is_none_or(|next| next.offsets.start == file.offsets.end);
        has_gap |= is_candidate && (file.offsets.is_empty() || !is_adjacent);
        if is_candidate && !has_gap {
            selected.push(file);
        } else {
            unused.push(file);
        }
    }
    selected.reverse();
    unused.reverse();
    (selected, unused)
}

/// Finds the offsets of each file. A WAL can be huge, so the checkpoint is trusted up to its last rotated file.
fn read_files(host: &impl Host, topic: &Topic, entries: Vec<DirEntry>) -> Result<Vec<WalFile>> {
    let parse_seq = |name: &str| name.strip_prefix("wal.")?.strip_suffix(".log")?.parse().ok();
    let rotated = topic
        .checkpoint
        .as_ref()
        .map_or(&[][..], |checkpoint| &checkpoint.rotated);
    let mut files = Vec::new();
    for entry in entries {
        let Some(seq) = parse_seq(&entry.name).or((entry.name == topic.first_file_name).then_some(0)) else {
            continue;
        };
        let (offsets, intact_len) = match rotated.windows(2).find(|pair| pair[0].0 == entry.name) {
            Some(pair) => (pair[0].1..pair[1].1, entry.len),
            None => scan_frames(host, &host.read(&topic.dir.join(&entry.name))?),
        };
        files.push(WalFile {
            seq,
            entry,
            offsets,
            intact_len,
        });
    }
    files.sort_by_key(|file| file.seq);
    Ok(files)
}

/// Returns the last consecutive offsets of a file, and the length of its intact part.
fn scan_frames(host: &impl Host, bytes: &[u8]) -> (Range<u64>, u64) {
    let (mut offsets, mut len) = (0..0, 0);
    while let Some((offset, frame_len)) = host.decode_frame(&bytes[len..]) {
        if offset < offsets.end {
            return (0..0, bytes.len() as u64);
        } else if offset > offsets.end {
            offsets.start = offset;
        }
        offsets.end = offset.saturating_add(1);
        len += frame_len;
    }
    (offsets, len as u64)
}
