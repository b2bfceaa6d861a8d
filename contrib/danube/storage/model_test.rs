//! Tests `resume` against a model of one topic on two brokers. `scripts/rust` builds this file without Danube.
//!
//! The model records which message the topic has at each offset. Every load is also interrupted at each of its steps,
//! by an I/O error and by a power failure, and must then reach the same result. `SEEDS=FIRST` or `SEEDS=FIRST..END`
//! selects the seeds. Each seed runs twice: with claims that commit before the first append, and with late claims.

mod resume;

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Error, Result};
use std::path::{Path, PathBuf};

use resume::{delete_leftover_cursors, resume, Checkpoint, Claim, DirEntry, Host, Owners, ResumedWal, Topic};

/// A frame is a line `OFFSET MESSAGE`. Each message, and each corrupt line, is unique.
fn parse_frame(line: &str) -> Option<(u64, u64)> {
    let (offset, message) = line.split_once(' ')?;
    offset.parse().ok().zip(message.parse().ok())
}

#[derive(Clone, Default)]
struct File {
    text: String,
    modified_at: u64,
    is_volatile: bool,
    checkpoint: Option<Checkpoint>,
}

#[derive(Clone, Default)]
struct State {
    files: BTreeMap<PathBuf, File>,
    owners: Option<Owners>,
    cursor: Option<u64>,
    is_deleted: bool,
    last_export: String,
    steps_left: Option<u64>,
    /// Replaces the owners during the next write of a cursor, as another broker can.
    concurrent_owners: Option<Option<Owners>>,
    /// Another broker creates the topic, and saves this cursor, just before the next listing of the cursors.
    concurrent_cursor: Option<u64>,
    warnings: String,
}

#[derive(Clone, Default)]
struct Memory(RefCell<State>);

impl Memory {
    fn state(&self) -> RefMut<'_, State> {
        self.0.borrow_mut()
    }

    fn step(&self) -> Result<RefMut<'_, State>> {
        let mut state = self.state();
        if state.steps_left.take_if(|steps| *steps == 0).is_some() {
            return Err(Error::other("injected failure"));
        }
        state.steps_left = state.steps_left.map(|steps| steps - 1);
        Ok(state)
    }

    /// Every line on the disks, except the IDs.
    fn data(&self) -> BTreeSet<String> {
        let state = self.state();
        let lines = state.files.values().flat_map(|file| file.text.lines());
        lines.filter(|line| line.contains(' ')).map(str::to_owned).collect()
    }

    fn frames(&self, path: &Path) -> Vec<(u64, u64)> {
        let parse = |line| parse_frame(line).expect("a reader has met a corrupt frame");
        self.state().files[path].text.lines().map(parse).collect()
    }

    fn remove_dir(&self, dir: &Path) {
        self.state().files.retain(|path, _| !path.starts_with(dir));
    }
}

impl Host for Memory {
    fn create_dir(&self, _: &Path) -> Result<()> {
        self.step().map(drop)
    }

    fn list(&self, dir: &Path) -> Result<Vec<DirEntry>> {
        let convert = |(path, file): (&PathBuf, &File)| {
            let name = path.strip_prefix(dir).ok()?.to_str()?.to_owned();
            Some(DirEntry {
                name,
                len: file.text.len() as u64,
                modified_at: file.modified_at,
            })
        };
        Ok(self.step()?.files.iter().filter_map(convert).collect())
    }

    fn read(&self, path: &Path) -> Result<Vec<u8>> {
        Ok(self.step()?.files[path].text.clone().into())
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        let mut state = self.step()?;
        let file = state.files.entry(path.into()).or_default();
        (file.text, file.is_volatile) = (String::from_utf8_lossy(bytes).into(), true);
        Ok(())
    }

    fn fsync(&self, path: &Path) -> Result<()> {
        self.step()?.files.get_mut(path).unwrap().is_volatile = false;
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let files = &mut self.step()?.files;
        let (moved, rest): (BTreeMap<_, _>, _) = std::mem::take(files)
            .into_iter()
            .partition(|(path, _)| path.starts_with(from));
        *files = rest;
        for (path, file) in moved {
            files.insert(to.join(path.strip_prefix(from).unwrap()), file);
        }
        Ok(())
    }

    fn truncate(&self, path: &Path, len: u64) -> Result<()> {
        self.step()?.files.get_mut(path).unwrap().text.truncate(len as usize);
        Ok(())
    }

    fn decode_frame(&self, bytes: &[u8]) -> Option<(u64, usize)> {
        let line = std::str::from_utf8(bytes).ok()?.lines().next()?;
        Some((parse_frame(line)?.0, line.len() + 1))
    }

    fn read_export_head(&self) -> Vec<u8> {
        self.state().last_export.clone().into()
    }

    fn owners(&self) -> Result<Option<Owners>> {
        Ok(self.step()?.owners)
    }

    fn set_owners(&self, owners: Owners) -> Result<()> {
        self.step()?.owners = Some(owners);
        Ok(())
    }

    fn cursors(&self) -> Result<Vec<(String, u64)>> {
        let mut state = self.step()?;
        if let Some(cursor) = state.concurrent_cursor.take() {
            state.is_deleted = false;
            state.cursor = Some(cursor);
        }
        Ok(Vec::from_iter(state.cursor.map(|offset| ("reader".into(), offset))))
    }

    fn set_cursor(&self, _: &str, next_offset: u64) -> Result<()> {
        let mut state = self.step()?;
        state.cursor = Some(next_offset);
        state.owners = state.concurrent_owners.take().unwrap_or(state.owners);
        Ok(())
    }

    fn delete_cursor(&self, _: &str) -> Result<()> {
        self.step()?.cursor = None;
        Ok(())
    }

    fn is_topic_created(&self) -> Result<bool> {
        Ok(!self.step()?.is_deleted)
    }

    fn warn(&self, message: &str) {
        self.state().warnings += message;
    }
}

#[derive(Default)]
struct Model {
    host: Memory,
    random_state: u64,
    now: u64,
    has_exports: bool,
    broker: usize,
    checkpoint: Checkpoint,
    next_offset: u64,
    claim: Option<Claim>,
    has_late_claims: bool,
    /// The broker that has appended without a committed claim, and the offset of its first new message.
    unclaimed: Option<(usize, u64)>,
    required_offset: Option<u64>,
    /// The messages that the next load replays from a write buffer.
    replay: Vec<u64>,
    last_export: Option<(u64, u64)>,
    /// The offsets and messages that each broker must serve from its files: no more, and no fewer.
    expected: [Vec<(u64, u64)>; 2],
}

impl Model {
    fn random(&mut self, limit: u64) -> u64 {
        self.random_state = self
            .random_state
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (self.random_state >> 33) % limit
    }

    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    fn dir(&self) -> PathBuf {
        format!("{}/topic", self.broker).into()
    }

    fn file(&self, name: &str) -> RefMut<'_, File> {
        RefMut::map(self.host.state(), |state| {
            state.files.entry(self.dir().join(name)).or_default()
        })
    }

    fn append_line(&mut self, name: &str, first_word: &str) {
        let now = self.tick();
        let mut file = self.file(name);
        file.text += &format!("{first_word} {now}\n");
        file.modified_at = now;
    }

    fn open_file(&mut self, seq: u64) {
        (self.checkpoint.active_seq, self.checkpoint.active_name) = (seq, format!("wal.{seq}.log"));
        assert_eq!(self.file(&self.checkpoint.active_name).text, "");
    }

    fn save_checkpoint(&self) {
        assert_eq!(
            self.file("wal.ckpt").text,
            "",
            "an unreadable checkpoint is overwritten"
        );
        self.file("wal.ckpt").checkpoint = Some(self.checkpoint.clone());
    }

    /// Commits a started claim. On copies of the host, the topic is deleted or moved in the middle of the claim.
    fn finish_claim(&mut self) {
        let Some((_, first_offset)) = self.unclaimed else {
            return;
        };
        let (claim, cursor) = (self.claim.unwrap(), self.host.state().cursor);
        for owners in [
            None,
            Some(Owners {
                writer: None,
                loader: 0,
            }),
        ] {
            let host = self.host.clone();
            host.state().concurrent_owners = Some(owners);
            let is_committed = claim.commit(&host).unwrap();
            let state = host.state();
            assert!(state.concurrent_owners.is_some() || (!is_committed && state.owners == owners));
        }
        assert!(claim.commit(&self.host).unwrap());
        assert_eq!(self.host.state().cursor, cursor.min(Some(first_offset)));
        (self.claim, self.unclaimed) = (None, None);
        self.expected[1 - self.broker].clear();
    }

    fn check_obsolete_claim(&self, claim: Option<Claim>) {
        let (host, owners) = (self.host.clone(), self.host.state().owners);
        host.state().cursor = Some(u64::MAX);
        assert!(!claim.is_some_and(|claim| claim.commit(&host).unwrap()));
        let state = host.state();
        assert!(
            state.owners == owners && state.cursor == Some(u64::MAX),
            "an obsolete claim writes"
        );
    }

    /// Another directory is loaded. The unclaimed messages can still return if the store names no writer.
    fn abandon_claim(&mut self) {
        let writer = self.host.state().owners.and_then(|owners| owners.writer);
        if let Some(((broker, _), _)) = self.unclaimed.take().zip(writer) {
            self.expected[broker].clear();
        }
    }

    /// Starts or retries the claim, as an append does. The offset is the first that has no message yet.
    fn attempt_claim(&mut self, new_offset: u64) {
        if let Some(claim) = self.claim {
            let (_, first_offset) = *self.unclaimed.get_or_insert((self.broker, new_offset));
            assert_eq!(
                claim.max_cursor, first_offset,
                "a subscription starts at a wrong offset"
            );
            let attempt = self.host.clone();
            attempt.state().steps_left = self.has_late_claims.then(|| self.random(6));
            match claim.commit(&attempt) {
                Ok(_) => self.finish_claim(),
                Err(_) => self.host = attempt,
            }
        }
    }

    fn append_replay(&mut self) {
        self.attempt_claim(self.next_offset + self.replay.len() as u64);
        for message in std::mem::take(&mut self.replay) {
            let now = self.tick();
            let mut file = self.file(&self.checkpoint.active_name);
            file.text += &format!("{} {message}\n", self.next_offset);
            file.modified_at = now;
            drop(file);
            self.expected[self.broker].push((self.next_offset, message));
            self.next_offset += 1;
        }
    }

    fn produce(&mut self) {
        self.attempt_claim(self.next_offset);
        if self.claim.is_none() {
            assert!(
                self.host.state().cursor <= Some(self.next_offset),
                "the cursor skips a message"
            );
            self.expected[1 - self.broker].clear();
        }
        for _ in 0..=self.random(3) {
            self.append_line(&self.checkpoint.active_name.clone(), &self.next_offset.to_string());
            self.expected[self.broker].push((self.next_offset, self.now));
            self.next_offset += 1;
        }
    }

    fn rotate(&mut self) {
        let name = self.checkpoint.active_name.clone();
        if let Some(&(offset, _)) = self.host.frames(&self.dir().join(&name)).first() {
            self.checkpoint.rotated.push((name, offset));
            self.open_file(self.checkpoint.active_seq + 1);
        }
    }

    fn export(&mut self) {
        self.finish_claim();
        self.rotate();
        if let Some((name, _)) = self.checkpoint.rotated.last().filter(|_| self.has_exports) {
            let text = self.file(name).text.clone();
            self.last_export = Some((self.next_offset, text.len() as u64));
            self.host.state().last_export = text;
        }
    }

    fn resume_and_check(&mut self, host: &Memory) -> Result<ResumedWal> {
        let checkpoint_file = host.state().files.get(&self.dir().join("wal.ckpt")).cloned();
        let topic = Topic {
            dir: self.dir(),
            first_file_name: "wal.log".into(),
            checkpoint: checkpoint_file.and_then(|file| file.checkpoint),
            required_offset: self.required_offset,
            replay_len: self.replay.len() as u64,
            last_export: self.last_export,
        };
        let wal = resume(host, &topic, self.tick())?;
        let mut served = Vec::new();
        for file in &wal.files {
            let frames = host.frames(&topic.dir.join(&file.entry.name));
            assert!(frames.iter().map(|frame| frame.0).eq(file.offsets.clone()));
            served.extend(frames);
        }
        assert_eq!(served, self.expected[self.broker]);
        let end = served.last().map(|frame| frame.0 + 1).or(self.required_offset);
        assert_eq!(
            wal.next_offset,
            end.or(self.last_export.map(|export| export.0)).unwrap_or(0)
        );
        Ok(wal)
    }

    fn load(&mut self) {
        let (data, cursor) = (self.host.data(), self.host.state().cursor);
        let has_moved = self.unclaimed.is_some_and(|(broker, _)| broker != self.broker);
        let obsolete_claim = self.claim.filter(|_| has_moved);
        if has_moved {
            self.abandon_claim();
        }
        let first_offset = self.expected[self.broker].first().map(|frame| frame.0);
        let unclaimed_offset = self.unclaimed.take().and(first_offset);
        for attempt in 0.. {
            let host = self.host.clone();
            host.state().steps_left = Some(attempt / 2);
            let result = self.resume_and_check(&host);
            assert_eq!(
                host.state().steps_left.take().is_some(),
                result.is_ok(),
                "an error is ignored"
            );
            let is_power_failure = attempt % 2 == 0;
            host.state()
                .files
                .retain(|_, file| !(is_power_failure && file.is_volatile));
            let is_complete = result.is_ok();
            let wal = result.or_else(|_| self.resume_and_check(&host)).unwrap();
            assert_eq!(host.data(), data);
            if unclaimed_offset.is_some() {
                assert!(host.state().cursor <= unclaimed_offset, "the cursor skips a message");
            }
            if is_complete {
                self.host = host;
                (self.next_offset, self.claim, self.required_offset) = (wal.next_offset, wal.claim, None);
                let files = wal.files.into_iter();
                self.checkpoint.rotated = files.map(|file| (file.entry.name, file.offsets.start)).collect();
                self.open_file(wal.next_seq);
                break;
            }
        }
        self.save_checkpoint();
        self.check_obsolete_claim(obsolete_claim);
        if first_offset.is_some() {
            self.expected[1 - self.broker].clear();
        }
        if !self.replay.is_empty() {
            self.append_replay();
        }
        let mut state = self.host.state();
        assert!(
            state.cursor >= cursor.min(unclaimed_offset.or(Some(self.next_offset))),
            "the cursor is rewound too far"
        );
        state.cursor.get_or_insert(self.next_offset);
        for path in state
            .files
            .keys()
            .filter(|path| path.iter().any(|part| part == ".kept"))
        {
            let kept = PathBuf::from_iter(path.iter().take(4));
            assert!(state.warnings.contains(kept.to_str().unwrap()), "no cause is logged");
        }
    }

    /// Serves the topic on the other broker as the patch of danube-raft 0.8.0 does, which assigns no IDs.
    fn run_old_broker(&mut self) {
        self.unclaimed = None;
        (self.broker, self.checkpoint, self.claim) = (1 - self.broker, Checkpoint::default(), None);
        self.host.remove_dir(&self.dir());
        self.expected[self.broker].clear();
        self.next_offset = self.last_export.map_or(0, |export| export.0);
        self.host.state().cursor = Some(self.next_offset);
        // That patch leaves the files of other histories in the directory.
        self.append_line("wal.log", &self.next_offset.saturating_sub(1).to_string());
        self.open_file(1);
        for _ in 0..=self.random(3) {
            self.rotate();
            self.produce();
        }
        self.save_checkpoint();
    }

    /// Stops the broker in a random way.
    fn stop(&mut self) {
        match self.random(13) {
            0 => self.append_line(&self.checkpoint.active_name.clone(), "torn"),
            1 => {
                self.file("wal.ckpt").checkpoint = None;
                self.append_line("wal.ckpt", "corrupt");
            }
            2 => self.start_without_files(),
            3 | 4 => self.broker = 1 - self.broker,
            5 => self.unload(),
            6 => self.recreate_topic(),
            7 => self.run_old_broker(),
            8 => self.restore_metadata(),
            9 if !self.has_exports => self.corrupt_rotated_file(),
            10 if !self.has_exports => self.restart_without_patch(),
            11 => self.fail_over_with_write_buffer(),
            _ => {}
        }
    }

    /// Danube replays the messages after the last export, if the next broker has no files.
    fn fail_over_with_write_buffer(&mut self) {
        self.produce();
        self.finish_claim();
        let exported_end = self.last_export.map_or(0, |export| export.0);
        let mut frames = self.expected[self.broker].clone();
        frames.retain(|frame| frame.0 >= exported_end);
        // The buffer can lack the last messages, even if a consumer has read them.
        let len = 1 + self.random(frames.len() as u64 + 2) as usize;
        frames.truncate(len);
        self.required_offset = Some(frames[0].0);
        self.replay = frames.iter().map(|frame| frame.1).collect();
        self.broker = self.random(2) as usize;
        self.host.remove_dir(&self.dir());
        self.expected[self.broker].clear();
    }

    fn start_without_files(&mut self) {
        self.abandon_claim();
        let (expected, cursor) = (
            std::mem::take(&mut self.expected[self.broker]),
            self.host.state().cursor,
        );
        self.host.rename(&self.dir(), Path::new("away")).unwrap();
        self.load();
        assert_eq!(self.host.state().cursor, cursor);
        if self.random(2) == 0 {
            self.host.remove_dir(&self.dir());
        }
        self.host.rename(Path::new("away"), &self.dir()).unwrap();
        self.expected[self.broker] = expected;
    }

    fn unload(&mut self) {
        self.export();
        if self.has_exports {
            self.host.remove_dir(&self.dir());
            self.expected[self.broker].clear();
        }
        // Danube seals an empty topic as if it had one message.
        self.required_offset = Some(self.next_offset.max(1));
        self.broker = 1 - self.broker;
        if self.expected[self.broker].last().map(|frame| frame.0 + 1) != self.required_offset {
            self.expected[self.broker].clear();
        }
    }

    /// The files remain, as they do on a broker that is down, or that the topic has left.
    fn recreate_topic(&mut self) {
        self.broker = self.random(2) as usize;
        self.host.state().owners = None;
        self.check_obsolete_claim(self.claim);
        (self.unclaimed, self.last_export, self.expected) = Default::default();
        self.host.state().is_deleted = true;
        // Danube deletes the cursor, but writes it back if the topic's broker is running.
        if self.random(2) == 0 {
            self.host.state().cursor = None;
        }
        self.create_topic();
        let state = self.host.state();
        // A directory without an ID looks like an old topic without subscriptions, so its offsets continue. No message
        // is delivered from it, because a new subscription starts at the end.
        if !state.files.contains_key(&self.dir().join("wal.id")) {
            let checkpoint = state
                .files
                .get(&self.dir().join("wal.ckpt"))
                .and_then(|file| file.checkpoint.clone());
            drop(state);
            if let Some(Checkpoint {
                rotated, active_name, ..
            }) = checkpoint
            {
                let names = rotated.into_iter().map(|file| file.0).chain([active_name]);
                self.expected[self.broker] = names
                    .flat_map(|name| self.host.frames(&self.dir().join(name)))
                    .collect();
            }
        }
    }

    /// Retries the creation after a failure at each step. On a copy of the host, another creator is faster.
    fn create_topic(&mut self) {
        let host = self.host.clone();
        host.state().concurrent_cursor = Some(0);
        delete_leftover_cursors(&host).unwrap();
        let state = host.state();
        assert!(
            state.is_deleted || state.cursor == Some(0),
            "the slower creator deletes a new cursor"
        );

        for steps in 0.. {
            self.host.state().steps_left = Some(steps);
            let is_complete = delete_leftover_cursors(&self.host).is_ok();
            let steps_left = self.host.state().steps_left.take();
            assert_eq!(steps_left.is_some(), is_complete, "an error is ignored");
            if is_complete {
                break;
            }
        }
        self.host.state().is_deleted = false;
    }

    fn restore_metadata(&mut self) {
        let (backup, claim) = (self.host.state().clone(), self.claim);
        self.produce();
        let owners = backup.owners.filter(|_| self.random(2) == 0);
        self.unclaimed = owners.and(claim).map(|claim| (self.broker, claim.max_cursor));
        let mut state = self.host.state();
        (state.owners, state.cursor) = (owners, backup.cursor);
    }

    fn corrupt_rotated_file(&mut self) {
        self.produce();
        self.produce();
        let name = self.checkpoint.active_name.clone();
        self.rotate();
        let len = self.file(&name).text.len();
        self.file(&name).text.insert(len - 1, '?');
        self.expected[self.broker].clear();
        self.produce();
    }

    fn restart_without_patch(&mut self) {
        self.produce();
        self.append_line(&self.checkpoint.active_name.clone(), "0");
        self.expected[self.broker].clear();
    }
}

fn run_seed(seed: u64, has_late_claims: bool) {
    let mut model = Model {
        random_state: seed,
        // Messages of equal size make two histories look alike.
        now: 100_000,
        has_exports: seed % 2 == 1,
        has_late_claims,
        ..Model::default()
    };
    match model.random(4) {
        0 => model.run_old_broker(),
        1 if model.has_exports => {
            // Before the IDs, only the exports reveal that the topic has continued elsewhere.
            model.run_old_broker();
            model.run_old_broker();
            model.export();
            model.broker = 1 - model.broker;
            model.load();
            model.produce();
        }
        _ => {}
    }
    for _ in 0..12 {
        model.load();
        for _ in 0..model.random(6) {
            match model.random(7) {
                0 => model.rotate(),
                1 => model.export(),
                2 => model.save_checkpoint(),
                3 => model.host.state().cursor = Some(model.next_offset),
                _ => model.produce(),
            }
        }
        model.stop();
    }
}

#[test]
fn random_loads_keep_all_data_and_serve_one_history() {
    let seeds = std::env::var("SEEDS").unwrap_or("0..200".into());
    let bounds: Vec<u64> = seeds.split("..").map(|bound| bound.parse().unwrap()).collect();
    for seed in bounds[0]..bounds.get(1).copied().unwrap_or(bounds[0] + 5000) {
        let run = || [false, true].map(|has_late_claims| run_seed(seed, has_late_claims));
        assert!(std::panic::catch_unwind(run).is_ok(), "seed {seed} fails");
    }
}
