//! The progress file, through which a second run shows the output of the run that fences the brokers.
//!
//! An outdated prompt must never be shown, because the operator would stop brokers that are not fenced. A run therefore
//! holds a write lock while it clears the file, and then a read lock until it has finished. Only the read lock marks
//! the contents as current. These are POSIX locks, which can be downgraded atomically and tested without taking them.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{ensure, Context as _, Result};
use rustix::fs::{fcntl_lock, FlockOperation};
use rustix::process::{fcntl_getlk, FlockType};
use tokio::time::sleep;

use crate::output::Output;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub struct ProgressFile {
    path: PathBuf,
    /// The first line, which identifies the Danube cluster.
    header: String,
}

impl ProgressFile {
    pub fn new(copy_path: &Path, admin_urls: &[String]) -> ProgressFile {
        let mut path = copy_path.as_os_str().to_owned();
        path.push(".progress");
        let mut admin_urls = admin_urls.to_vec();
        admin_urls.sort();
        ProgressFile {
            path: path.into(),
            header: format!("Brokers: {}\n", admin_urls.join(",")),
        }
    }

    /// Clears the file for this run. It stays locked until it is closed.
    pub fn create(&self) -> Result<File> {
        let create = || -> Result<File> {
            let mut file = File::options().read(true).append(true).create(true).open(&self.path)?;
            fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).context("another run may hold its lock")?;
            file.set_len(0)?;
            writeln!(file, "{}Process ID: {}", self.header, std::process::id())?;
            fcntl_lock(&file, FlockOperation::NonBlockingLockShared)?;
            Ok(file)
        };
        create().with_context(|| format!("failed to write {}", self.path.display()))
    }

    /// Prints the output of another run until it has finished. Returns false if no run is in progress.
    pub async fn follow(&self, output: &Output) -> Result<bool> {
        let result = match File::open(&self.path) {
            Ok(file) => self.print_while_current(&file, output).await,
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error.into()),
        };
        result.with_context(|| format!("failed to follow {}", self.path.display()))
    }

    async fn print_while_current(&self, file: &File, output: &Output) -> Result<bool> {
        if !is_current(file)? {
            return Ok(false);
        }

        let mut reader = BufReader::new(file);
        let mut line = String::new();
        reader.read_line(&mut line)?;
        ensure!(
            line == self.header,
            "a run for other brokers uses it: choose another --file"
        );
        line.clear();

        output.print("An earlier run is still in progress. Its output follows.");
        loop {
            // The lock is tested first, so that the last pass reads the last line.
            let has_finished = !is_current(file)?;
            while reader.read_line(&mut line)? > 0 && line.ends_with('\n') {
                output.print(line.trim_end());
                line.clear();
            }
            if has_finished {
                output.print("The earlier run has exited. Checking its result.");
                return Ok(true);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn is_current(file: &File) -> io::Result<bool> {
    let conflicting_lock = fcntl_getlk(file, &FlockType::WriteLock.into())?;
    Ok(conflicting_lock.is_some_and(|lock| lock.typ == FlockType::ReadLock))
}
