//! Mirrors: live in-memory copies of all records under a prefix.
//!
//! A background task lists the records and then watches them. A mirror never goes back in time, because every listing
//! carries the highest revision that the client has seen. The only exception is `danube-raft node recover`: the
//! mirror then starts over.
//!
//! Readers always see a complete revision and do not wait for an update in progress. The task updates a copy of the
//! view, which shares its unchanged parts with the original.

mod listener;
mod revisions;

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::future::{Future, IntoFuture};
use std::ops::Bound;
use std::pin::{pin, Pin};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdSet;
use tokio::sync::{mpsc, oneshot, watch, Notify};
use tokio::time::{sleep, Instant};

use crate::client::Client;
use crate::error::{Error, Reason, Result};
use crate::io_thread::{receive_until, task_panic_error, IoThread};
use crate::record::{Event, Kind, Record};
use crate::state::{deadline_after, State};
use crate::watch::{Watch, EVENTS_PER_YIELD, URGENT_PROGRESS_INTERVAL};
use listener::net_changes;
pub(crate) use listener::Listener;
use revisions::Records;
pub(crate) use revisions::Revisions;

/// The initial delay after a failed listing. It doubles with each failure.
const RELOAD_BACKOFF_MIN: Duration = Duration::from_millis(100);
const MAX_RELOAD_BACKOFF: Duration = Duration::from_secs(2);
/// The state stays `Connected` if the watch fails over within this time.
const FAILOVER_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// How long `wait` waits before it requests a progress mark. Most changes arrive sooner.
const PROGRESS_REQUEST_DELAY: Duration = Duration::from_millis(5);
const DEFAULT_MAX_BYTES: usize = 256 << 20;
/// The memory overhead of a record, in addition to its key and value.
const RECORD_OVERHEAD_BYTES: usize = 160;
/// The nodes accept 64 prefixes in a watch. A mirror that needs more covers the whole store.
const MAX_PREFIXES: usize = 64;

/// A prefix to add to a mirror, and the channel for the result.
type PrefixRequest = (String, oneshot::Sender<Result<()>>);

/// A record that is ordered by its key.
#[derive(Clone, Debug)]
struct Entry(Arc<Record>);

impl Borrow<str> for Entry {
    fn borrow(&self) -> &str {
        &self.0.key
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.0.key == other.0.key
    }
}

impl Eq for Entry {}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Entry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Entry {
    fn cmp(&self, other: &Entry) -> Ordering {
        self.0.key.cmp(&other.0.key)
    }
}

/// The records at one revision.
#[derive(Clone, Default)]
struct View {
    /// None of the prefixes starts with another.
    prefixes: Arc<[String]>,
    entries: OrdSet<Entry>,
    revision: u64,
    size_bytes: usize,
    /// When the watch lost its node, if it has not resumed yet.
    disconnected_at: Option<Instant>,
    /// The error that stopped the mirror.
    error: Option<Error>,
}

/// A request to create a [`Mirror`]. Created by [`Client::mirror`]; awaiting it loads the records.
#[derive(Clone, Debug)]
#[must_use = "the mirror is not loaded unless you `.await` this request"]
pub struct MirrorRequest<'a> {
    client: &'a Client,
    prefix: &'a str,
    max_bytes: usize,
    listener: Option<Arc<dyn Listener>>,
}

impl Client {
    /// Creates a mirror: a live in-memory copy of all records under `prefix`. Reading it sends no request.
    ///
    /// ```no_run
    /// # async fn example(store: danube_raft_client::Client) -> danube_raft_client::Result<()> {
    /// let topics = store.mirror("/topics/").await?;
    /// let written = store.put("/topics/orders", "3").await?;
    /// topics.wait(written.revision).await?;
    /// assert_eq!(topics.get("/topics/orders")?.unwrap().value, b"3");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The request returns [`Reason::RequestTooLarge`] if the records exceed [`MirrorRequest::max_bytes`], or another
    /// [`Error`] if the initial listing fails.
    pub fn mirror<'a>(&'a self, prefix: &'a str) -> MirrorRequest<'a> {
        MirrorRequest {
            client: self,
            prefix,
            max_bytes: DEFAULT_MAX_BYTES,
            listener: None,
        }
    }
}

impl<'a> MirrorRequest<'a> {
    /// Sets the memory limit for the records. The default is 256 MiB. A mirror that exceeds it fails permanently.
    pub fn max_bytes(mut self, max_bytes: usize) -> MirrorRequest<'a> {
        self.max_bytes = max_bytes;
        self
    }

    async fn start(self, revision_sender: Option<mpsc::Sender<Records>>) -> Result<Mirror> {
        let (view, view_receiver) = watch::channel(View::default());
        let progress_request_signal = Arc::new(Notify::new());
        let io_thread = self.client.0.io_thread.clone();
        let (prefix_request_sender, prefix_requests) = mpsc::channel(1);
        let prefixes = Arc::from([self.prefix.to_owned()]);
        let mut updater = Updater {
            client: self.client.clone(),
            prefix_requests,
            max_bytes: self.max_bytes,
            view,
            progress_request_signal: progress_request_signal.clone(),
            revision_sender,
            listener: self.listener,
        };

        let load_job = || async move {
            // There is no data to serve yet, so a failure of the first listing is returned to the caller.
            let watch = updater.load(prefixes, None).await?;
            tokio::spawn(updater.run(watch));
            Ok(())
        };
        io_thread.run(load_job).await?;
        Ok(Mirror {
            view_receiver,
            progress_request_signal,
            prefix_request_sender,
            io_thread,
        })
    }
}

impl<'a> IntoFuture for MirrorRequest<'a> {
    type Output = Result<Mirror>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<Mirror>> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start(None))
    }
}

/// A live in-memory copy of all records under a prefix. Created by [`Client::mirror`].
///
/// The mirror applies each revision atomically and never goes back in time. Clones share the records, and updates stop
/// when the last clone is dropped.
///
/// While no node is reachable, the mirror serves the last revision that it received. If it fails permanently, because
/// it exceeds its memory limit or the user loses read permission, every read returns that error.
#[derive(Clone)]
pub struct Mirror {
    view_receiver: watch::Receiver<View>,
    /// Signals that a caller is waiting for a revision.
    progress_request_signal: Arc<Notify>,
    #[cfg_attr(not(feature = "danube"), expect(dead_code))]
    prefix_request_sender: mpsc::Sender<PrefixRequest>,
    io_thread: IoThread,
}

impl fmt::Debug for Mirror {
    /// Prints only a summary, because applications log structs that contain a mirror.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Release the lock first, because a formatter that blocks would block the I/O thread.
        let view = self.view_receiver.borrow().clone();
        write!(formatter, "Mirror({view:?})")
    }
}

impl Mirror {
    fn view(&self) -> Result<watch::Ref<'_, View>> {
        let view = self.view_receiver.borrow();
        match &view.error {
            Some(error) => Err(error.clone()),
            // The background task is gone, so the view would never be updated again.
            None if self.view_receiver.has_changed().is_err() => Err(task_panic_error("mirror")),
            None => Ok(view),
        }
    }

    /// Returns the record of a key, or `None` if the key is not in the mirror.
    ///
    /// # Errors
    /// If the mirror has failed permanently, returns the cause.
    pub fn get(&self, key: &str) -> Result<Option<Arc<Record>>> {
        Ok(self.view()?.entries.get(key).map(|entry| entry.0.clone()))
    }

    /// Returns the records whose keys start with `prefix`, in key order and at a single revision.
    ///
    /// # Errors
    /// If the mirror has failed permanently, returns the cause.
    pub fn range(&self, prefix: &str) -> Result<Vec<Arc<Record>>> {
        // Cloning the set is cheap, and keeps a long listing from blocking updates.
        let entries = self.view()?.entries.clone();
        Ok(records_under(&entries, prefix).collect())
    }

    /// Returns the first record, in key order, whose key starts with `prefix`.
    ///
    /// # Errors
    /// If the mirror has failed permanently, returns the cause.
    pub fn first(&self, prefix: &str) -> Result<Option<Arc<Record>>> {
        Ok(records_under(&self.view()?.entries, prefix).next())
    }

    /// Returns the number of records in the mirror.
    ///
    /// # Errors
    /// If the mirror has failed permanently, returns the cause.
    pub fn count(&self) -> Result<usize> {
        Ok(self.view()?.entries.len())
    }

    /// Returns the revision up to which the mirror has applied all changes.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.view_receiver.borrow().revision
    }

    /// Returns the approximate memory usage of the records, in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.view_receiver.borrow().size_bytes
    }

    /// Returns the mirror's state: [`State::Suspended`] during an outage, [`State::Lost`] after a permanent failure.
    #[must_use]
    pub fn state(&self) -> State {
        match self.view().map(|view| view.disconnected_at) {
            Err(_) => State::Lost,
            // The caller's Tokio clock may be paused.
            Ok(Some(disconnected_at)) if disconnected_at.into_std().elapsed() >= FAILOVER_GRACE_PERIOD => {
                State::Suspended
            }
            Ok(_) => State::Connected,
        }
    }

    /// Waits until the mirror has reached `revision`. Pass the revision of a write to read that write back.
    ///
    /// # Errors
    /// Returns [`Reason::Timeout`] after 5 seconds. If the mirror has failed permanently, returns the cause.
    pub async fn wait(&self, revision: u64) -> Result<()> {
        self.wait_for(revision, Duration::from_secs(5)).await
    }

    /// Waits at most `limit` until the mirror has reached `revision`.
    ///
    /// # Errors
    /// Returns [`Reason::Timeout`] after `limit`. If the mirror has failed permanently, returns the cause.
    pub async fn wait_for(&self, revision: u64, limit: Duration) -> Result<()> {
        if self.view()?.revision >= revision {
            return Ok(());
        }
        let mirror = self.clone();
        let catch_up_job = move || async move { mirror.catch_up(revision, limit).await };
        self.io_thread.run(catch_up_job).await
    }

    /// Requests progress marks until the mirror has reached `revision`, or `limit` has passed.
    async fn catch_up(&self, revision: u64, limit: Duration) -> Result<()> {
        let deadline = deadline_after(limit);
        let mut view_receiver = self.view_receiver.clone();
        let mut caught_up = pin!(async {
            // Drop the returned guard immediately: it locks the view and would block updates.
            let _ = view_receiver
                .wait_for(|view| view.revision >= revision || view.error.is_some())
                .await;
        });

        let mut delay = PROGRESS_REQUEST_DELAY;
        while receive_until(deadline.min(Instant::now() + delay), &mut caught_up)
            .await
            .is_none()
        {
            if Instant::now() >= deadline {
                let message = format!(
                    "the mirror did not reach revision {revision} within {} ms",
                    limit.as_millis()
                );
                return Err(Error::Rejected(Reason::Timeout, message));
            }
            // The revision may have no event under the prefix, so request a progress mark.
            self.progress_request_signal.notify_one();
            delay = URGENT_PROGRESS_INTERVAL;
        }
        self.view().map(drop)
    }

    /// Waits until the mirror has been updated since the last call on this clone.
    ///
    /// An update may advance only the revision. The first call returns immediately. In a loop, reuse the same clone:
    ///
    /// ```no_run
    /// # async fn example(shared: &danube_raft_client::Mirror) -> danube_raft_client::Result<()> {
    /// let mut topics = shared.clone();
    /// loop {
    ///     topics.changed().await?;
    ///     println!("{} topics", topics.count()?);
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the mirror has failed permanently, returns the cause.
    pub async fn changed(&mut self) -> Result<()> {
        let _ = self.view_receiver.changed().await;
        self.view().map(drop)
    }
}

#[cfg(feature = "danube")]
impl Mirror {
    /// Whether the mirror holds all keys that start with `prefix`.
    pub(crate) fn covers(&self, prefix: &str) -> bool {
        self.view_receiver.borrow().covers(prefix)
    }

    /// Extends the mirror and all its clones to another prefix. After an error, the mirror continues without it.
    pub(crate) async fn add_prefix(&self, prefix: &str) -> Result<()> {
        let (responder, response) = oneshot::channel();
        // If the task has exited, the responder is dropped.
        let _ = self.prefix_request_sender.send((prefix.to_owned(), responder)).await;
        response.await.unwrap_or_else(|_| self.view().map(drop))
    }
}

/// The background task of a mirror. It exits when the last clone of the mirror is dropped.
struct Updater {
    client: Client,
    prefix_requests: mpsc::Receiver<PrefixRequest>,
    max_bytes: usize,
    view: watch::Sender<View>,
    progress_request_signal: Arc<Notify>,
    /// See `revisions`.
    revision_sender: Option<mpsc::Sender<Records>>,
    listener: Option<Arc<dyn Listener>>,
}

impl Updater {
    async fn run(mut self, mut watch: Watch) {
        let mut backoff = Duration::ZERO;
        let error = loop {
            let Some(error) = self.apply_changes(&mut watch).await else {
                return;
            };
            // This node may lag behind a permission change. If all nodes deny access, the next listing fails.
            let is_node_local = matches!(error.reason(), Some(Reason::PermissionDenied | Reason::Unauthenticated));
            if !error.is_transient() && !is_node_local {
                break error;
            }

            // Listings may succeed although every watch fails. Only the first such failure is retried at once.
            if watch.has_worked() {
                backoff = Duration::ZERO;
            }
            if !backoff.is_zero() {
                tracing::debug!("the watch of a mirror has failed again, reloading in {backoff:?}: {error}");
                if !self.pause(backoff).await {
                    return;
                }
            }
            let watchless_since = self.view.borrow().disconnected_at.filter(|_| !backoff.is_zero());
            backoff = (2 * backoff).clamp(RELOAD_BACKOFF_MIN, MAX_RELOAD_BACKOFF);

            watch = match self.reload(watchless_since).await {
                Ok(Some(watch)) => watch,
                Ok(None) => return,
                Err(error) => break error,
            };
        };

        // Discard the records, because they would be mistaken for current data.
        let View { prefixes, revision, .. } = self.view.borrow().clone();
        self.view.send_replace(View {
            prefixes,
            error: Some(error),
            revision,
            ..View::default()
        });
    }

    /// Applies changes until the watch fails, and returns the error. Returns `None` if the mirror was dropped.
    async fn apply_changes(&mut self, watch: &mut Watch) -> Option<Error> {
        loop {
            tokio::select! {
                batch = watch.changes() => {
                    let result = match batch? {
                        Ok(events) => self.apply_events(events, watch.revision(), watch.is_connected_to_node()).await,
                        Err(error) => Err(error),
                    };
                    if let Err(error) = result {
                        return Some(error);
                    }
                }
                () = self.progress_request_signal.notified() => watch.request_progress(),
                Some((prefix, responder)) = self.prefix_requests.recv() => {
                    let _ = responder.send(self.add_prefix(prefix, watch).await);
                }
                () = self.view.closed() => return None,
            }
        }
    }

    /// Reloads the mirror with another prefix, and replaces the watch.
    async fn add_prefix(&mut self, prefix: String, watch: &mut Watch) -> Result<()> {
        let view = self.view.borrow().clone();
        if view.covers(&prefix) {
            return Ok(());
        }

        // The new prefix is listed first, because it is the one that may be denied.
        let mut prefixes = vec![prefix.clone()];
        let other_prefixes = view.prefixes.iter().filter(|other| !other.starts_with(&prefix));
        prefixes.extend(other_prefixes.cloned());
        if prefixes.len() > MAX_PREFIXES {
            prefixes = vec![String::new()];
        }
        *watch = self.load(prefixes.into(), None).await?;
        Ok(())
    }

    async fn reload(&mut self, disconnected_at: Option<Instant>) -> Result<Option<Watch>> {
        let mut backoff = RELOAD_BACKOFF_MIN;
        let prefixes = self.view.borrow().prefixes.clone();
        loop {
            match self.load(prefixes.clone(), disconnected_at).await {
                Err(error @ (Error::Fatal(_) | Error::Rejected(Reason::ClusterIdMismatch, _))) => {
                    tracing::warn!("the mirror of {prefixes:?} is suspended: {error}");
                }
                Err(error) if error.is_transient() => {
                    tracing::debug!("failed to reload the mirror of {prefixes:?}, retrying: {error}");
                }
                other => return other.map(Some),
            }

            if !self.pause(backoff).await {
                return Ok(None);
            }
            backoff = MAX_RELOAD_BACKOFF.min(2 * backoff);
        }
    }

    /// Marks the mirror as disconnected, and waits. Returns `false` if the mirror is dropped in the meantime.
    async fn pause(&self, duration: Duration) -> bool {
        self.view.send_if_modified(|view| {
            view.disconnected_at.get_or_insert_with(Instant::now);
            false
        });
        tokio::select! {
            () = sleep(duration) => true,
            () = self.view.closed() => false,
        }
    }

    /// Lists the records under at least one prefix, and starts a watch at the next revision.
    ///
    /// Until a node serves that watch, the mirror counts as disconnected, since `disconnected_at` or since now.
    async fn load(&mut self, prefixes: Arc<[String]>, disconnected_at: Option<Instant>) -> Result<Watch> {
        let mut view = View {
            prefixes: prefixes.clone(),
            ..View::default()
        };
        let mut watch_request = self.client.watch(&prefixes[0]);
        for (index, prefix) in prefixes.iter().enumerate() {
            let is_first_prefix = index == 0;
            let mut range = self.client.range(prefix).for_watch();
            if !is_first_prefix {
                range = range.at(view.revision);
            }

            let mut pages = range.pages();
            while let Some(records) = pages.next().await? {
                for record in records {
                    view.put(record);
                }
                self.check_memory_limit(&view)?;
                tokio::task::yield_now().await;
            }

            if is_first_prefix {
                view.revision = pages.revision();
                watch_request = watch_request.from(view.revision + 1).in_cluster(pages.cluster_id());
            } else {
                watch_request = watch_request.and(prefix);
            }
        }

        let watch = watch_request.await?;
        view.disconnected_at = Some(disconnected_at.unwrap_or_else(Instant::now));
        self.send_revision(&view).await;
        let mut events = Vec::new();
        if let Some(listener) = &self.listener {
            listener.verify().await?;
            events = net_changes(&self.view.borrow(), &view);
        }
        let old_record_count = self.view.borrow().entries.len();
        self.publish_view(view, old_record_count, events);
        Ok(watch)
    }

    async fn apply_events(&mut self, events: Vec<Event>, revision: u64, is_connected_to_node: bool) -> Result<()> {
        let mut view = self.view.borrow().clone();
        let mut listener_events = Vec::new();
        if let Some(listener) = &self.listener {
            if view.disconnected_at.is_some() && is_connected_to_node {
                listener.verify().await?;
            }
            listener_events.clone_from(&events);
        }

        let event_count = events.len();
        let mut events = events.into_iter().enumerate().peekable();
        while let Some((index, event)) = events.next() {
            let event_revision = event.record.mod_revision;
            match event.kind {
                Kind::Put => view.put(event.record),
                Kind::Delete => view.delete(&event.record.key),
            }
            if events
                .peek()
                .is_none_or(|(_, next)| next.record.mod_revision != event_revision)
            {
                self.send_revision(&view).await;
            }
            if index % EVENTS_PER_YIELD == EVENTS_PER_YIELD - 1 {
                tokio::task::yield_now().await;
            }
        }

        self.check_memory_limit(&view)?;
        view.revision = revision.max(view.revision);
        if is_connected_to_node {
            view.disconnected_at = None;
        } else {
            view.disconnected_at.get_or_insert_with(Instant::now);
        }
        self.publish_view(view, event_count, listener_events);
        Ok(())
    }

    async fn send_revision(&self, view: &View) {
        if let Some(sender) = &self.revision_sender {
            // If the reader is gone, so is the mirror, which ends the task.
            let _ = sender.send(Records(view.entries.clone())).await;
        }
    }

    /// Publishes a view. `replaced_count` is an upper bound on the number of old records that it no longer contains.
    fn publish_view(&self, view: View, replaced_count: usize, listener_events: Vec<Event>) {
        let revision = view.revision;
        let old_view = self.view.send_replace(view);
        if let Some(listener) = &self.listener {
            listener.deliver(revision, listener_events);
        }
        if replaced_count > EVENTS_PER_YIELD {
            // Freeing many records is slow and would block the runtime.
            tokio::task::spawn_blocking(move || drop(old_view));
        }
    }

    fn check_memory_limit(&self, view: &View) -> Result<()> {
        if view.size_bytes <= self.max_bytes {
            return Ok(());
        }
        let message = format!(
            "the mirror of {:?} exceeds its memory limit of {} bytes; use a narrower prefix or raise max_bytes",
            view.prefixes.join(", "),
            self.max_bytes
        );
        Err(Error::Rejected(Reason::RequestTooLarge, message))
    }
}

impl fmt::Debug for View {
    /// Omits the records, because there may be thousands.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let record_count = self.entries.len();
        write!(formatter, "{record_count} records at revision {}", self.revision)
    }
}

impl View {
    fn covers(&self, prefix: &str) -> bool {
        self.prefixes.iter().any(|own_prefix| prefix.starts_with(own_prefix))
    }

    fn put(&mut self, record: Record) {
        self.size_bytes += record_bytes(&record);
        if let Some(old_entry) = self.entries.insert(Entry(Arc::new(record))) {
            self.size_bytes -= record_bytes(&old_entry.0);
        }
    }

    fn delete(&mut self, key: &str) {
        if let Some(old_entry) = self.entries.remove(key) {
            self.size_bytes -= record_bytes(&old_entry.0);
        }
    }
}

fn records_under<'a>(entries: &'a OrdSet<Entry>, prefix: &'a str) -> impl Iterator<Item = Arc<Record>> + 'a {
    let later_entries = entries.range::<_, str>((Bound::Included(prefix), Bound::Unbounded));
    later_entries.map_while(move |entry| entry.0.key.starts_with(prefix).then(|| entry.0.clone()))
}

fn record_bytes(record: &Record) -> usize {
    RECORD_OVERHEAD_BYTES + record.key.len() + record.value.len()
}

#[cfg(test)]
pub(crate) mod tests;
