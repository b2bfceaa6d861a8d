//! Watches: ordered streams of the changes under a set of prefixes, without gaps or duplicates across failovers.
//!
//! Each watch has its own task on the I/O thread. Flow control is credit-based: the node sends only as many bytes as it
//! has credit for, and the credit is replenished as the application consumes events. A slow consumer therefore delays
//! only its own watch. If the connection drops or the node stops responding, the watch resumes on the next endpoint,
//! from the first revision that was not received completely.

use std::collections::VecDeque;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::Arc;
use std::task::{ready, Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use rmpv::Value;
use tokio::sync::mpsc::{unbounded_channel, UnboundedReceiver, UnboundedSender};
use tokio::sync::Notify;
use tokio::task::coop::poll_proceed;
use tokio::time::{sleep_until, Instant};

use crate::call::{CONNECT, REFUSALS_MAX};
use crate::client::Client;
use crate::error::{Error, Reason, Refusal, Result};
use crate::inbox::{Inbox, Sender};
use crate::io_thread::{receive_until, task_panicked};
use crate::line::{Expects, Line, Message, News, Ticket};
use crate::record::Event;
use crate::requests::{read_nothing, Requests};
use crate::wire::zmtp::Failure;
use crate::wire::{encode, unexpected, Answer, Arguments, Fields, Head};

/// The flow-control window: how many bytes the node may send ahead of the consumer.
const CREDIT: u64 = 1 << 20;
/// Progress marks are dropped once this many messages are queued, which bounds the memory of an unread watch.
const MARKS_MAX: u64 = 100;
/// The interval between progress requests. They also keep the watch alive on the node.
const PROBE: Duration = Duration::from_secs(5);
/// The interval between progress requests while the application is waiting for a revision.
pub(crate) const HURRY: Duration = Duration::from_millis(20);
/// The watch fails over if a progress request gets no response within this time.
const SILENCE: Duration = Duration::from_secs(3);
/// The initial delay before trying the next endpoint. It doubles until a node responds.
const RESUME_MIN: Duration = Duration::from_millis(20);
const RESUME_MAX: Duration = Duration::from_secs(1);
/// The number of events to process before yielding to other tasks.
pub(crate) const AT_ONCE: usize = 500;
/// The maximum connect timeout.
const CONNECT_MAX: Duration = Duration::from_secs(1);

/// A request to create a [`Watch`]. Created by [`Client::watch`]; awaiting it starts the watch.
#[derive(Clone, Debug)]
#[must_use = "the watch does not start unless you `.await` this request"]
#[allow(clippy::struct_excessive_bools)] // the options are independent
pub struct Watching<'a> {
    client: &'a Client,
    prefixes: Vec<String>,
    from: Option<u64>,
    cluster_id: u64,
    previous: bool,
    keys_only: bool,
    puts: bool,
    deletes: bool,
    latest: bool,
}

impl Client {
    /// Watches all changes under `prefix`, starting at the next revision.
    ///
    /// To watch a single key, pass it as the prefix and filter the events, because longer keys match too.
    ///
    /// ```no_run
    /// # async fn example(store: danube_raft_client::Client) -> danube_raft_client::Result<()> {
    /// let mut changes = store.watch("/topics/").await?;
    /// while let Some(event) = changes.next().await {
    ///     println!("{:?}", event?.record);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The request returns [`Reason::InvalidArgument`] for invalid options, or another [`Error`] if it cannot determine
    /// the start revision or the cluster. Later errors are delivered through the [`Watch`].
    pub fn watch<'a>(&'a self, prefix: &str) -> Watching<'a> {
        Watching {
            client: self,
            prefixes: vec![prefix.to_owned()],
            from: None,
            cluster_id: 0,
            previous: false,
            keys_only: false,
            puts: true,
            deletes: true,
            latest: false,
        }
    }
}

impl<'a> Watching<'a> {
    /// Adds another prefix to the watch.
    pub fn and(mut self, prefix: &str) -> Watching<'a> {
        self.prefixes.push(prefix.to_owned());
        self
    }

    /// Starts the watch at `revision`, inclusive. The revision must be at least 1.
    pub fn from(mut self, revision: u64) -> Watching<'a> {
        self.from = Some(revision);
        self
    }

    /// Specifies the cluster that the start revision belongs to.
    pub(crate) fn in_cluster(mut self, cluster_id: u64) -> Watching<'a> {
        self.cluster_id = cluster_id;
        self
    }

    /// Includes the key's previous record in each event, as [`Event::previous`].
    pub fn with_previous(mut self) -> Watching<'a> {
        self.previous = true;
        self
    }

    /// Omits the values from the events.
    pub fn keys_only(mut self) -> Watching<'a> {
        self.keys_only = true;
        self
    }

    /// Delivers only put events.
    pub fn puts_only(mut self) -> Watching<'a> {
        self.deletes = false;
        self
    }

    /// Delivers only delete events.
    pub fn deletes_only(mut self) -> Watching<'a> {
        self.puts = false;
        self
    }

    /// Coalesces events while the consumer lags, delivering only the latest change of each key.
    pub fn latest(mut self) -> Watching<'a> {
        self.latest = true;
        self
    }

    /// The arguments of the `watch` request. The task sets the start revision and the credit for each node.
    fn arguments(&self) -> Arguments {
        let prefixes = self.prefixes.iter().map(|prefix| prefix.as_str().into()).collect();
        vec![
            Value::Array(prefixes),
            Value::Nil,
            Value::Nil,
            self.previous.into(),
            self.keys_only.into(),
            self.puts.into(),
            self.deletes.into(),
            self.latest.into(),
        ]
    }
}

impl<'a> IntoFuture for Watching<'a> {
    type Output = Result<Watch>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<Watch>> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            if !self.puts && !self.deletes {
                return Err(Error::invalid("a watch cannot be both puts_only and deletes_only"));
            }
            let arguments = self.arguments();
            self.client
                .on_io_thread(move |client| start_watch(client.0, arguments, self.from, self.cluster_id))
                .await
        })
    }
}

/// Determines the start revision and the cluster, and spawns the watch's task.
async fn start_watch(
    requests: Arc<Requests>,
    arguments: Arguments,
    from: Option<u64>,
    cluster_id: u64,
) -> Result<Watch> {
    let (from, cluster_id) = match from {
        Some(0) => return Err(Error::invalid("the start revision of a watch must be at least 1")),
        Some(from) => {
            requests.find_cluster(Instant::now() + requests.timeout).await?;
            (from, cluster_id)
        }
        // Pin the start revision. Otherwise a disconnect before the first event would lose events.
        None => {
            let reply = requests.execute(requests.request("range", read_nothing())).await?;
            (reply.revision + 1, reply.cluster_id)
        }
    };
    let cluster_id = if cluster_id == 0 {
        requests.session.cluster_id()
    } else {
        cluster_id
    };
    let (changes, arriving) = unbounded_channel();
    let shared = Arc::new(Shared::default());
    let following = Following {
        arguments,
        position: Position {
            next: from,
            partial: Vec::new(),
        },
        cluster_id,
        requests,
        shared: shared.clone(),
        changes,
        is_served: true,
        losses: 0,
        patience: CONNECT,
    };
    tokio::spawn(following.run());
    Ok(Watch {
        arriving,
        shared,
        events: VecDeque::new(),
        taken: from - 1,
        revision: from - 1,
        is_served: false,
        has_ended: false,
    })
}

/// The state shared between a [`Watch`] and its background task.
#[derive(Debug, Default)]
struct Shared {
    /// The number of bytes that the application has not consumed yet.
    untaken: AtomicU64,
    /// The number of messages that the application has not consumed yet.
    waiting: AtomicU64,
    /// Whether the application is waiting for a revision.
    hurries: AtomicBool,
    woken: Notify,
}

/// A message from the background task: the events of zero or more complete revisions, up to `revision`.
#[derive(Debug)]
struct Changes {
    events: Vec<Event>,
    revision: u64,
    size: u64,
    /// Whether a node is currently serving the watch.
    is_served: bool,
}

/// A `Stream` of events in revision order. Created by [`Client::watch`].
///
/// The watch resumes automatically after node failures. The stream closes after it yields an error, and dropping it
/// cancels the watch.
///
/// [`Reason::Compacted`] means that the next revision has been compacted. To recover, list the records again and start
/// a new watch after the revision of that listing.
#[derive(Debug)]
pub struct Watch {
    arriving: UnboundedReceiver<Result<Changes>>,
    shared: Arc<Shared>,
    events: VecDeque<Event>,
    /// The revision of the last message received from the background task.
    taken: u64,
    revision: u64,
    is_served: bool,
    has_ended: bool,
}

impl Watch {
    /// Waits for the next event. After an error has been returned, returns `None`.
    ///
    /// This method is cancel safe, so using it in `select!` loses no events:
    ///
    /// ```no_run
    /// # async fn example(mut changes: danube_raft_client::Watch) -> danube_raft_client::Result<()> {
    /// loop {
    ///     tokio::select! {
    ///         Some(event) = changes.next() => println!("{:?}", event?),
    ///         _ = tokio::signal::ctrl_c() => break,
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn next(&mut self) -> Option<Result<Event>> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Waits for the next batch of events. A batch never ends in the middle of a revision.
    ///
    /// An empty batch is a progress mark: there are no further events up to [`Watch::revision`].
    ///
    /// # Errors
    /// Returns the error that closed the [`Watch`] once, and `None` afterwards.
    pub async fn changes(&mut self) -> Option<Result<Vec<Event>>> {
        std::future::poll_fn(|context| self.poll_changes(context)).await
    }

    fn poll_changes(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Vec<Event>>>> {
        if self.events.is_empty() {
            let changes = match ready!(self.arriving.poll_recv(context)) {
                Some(Ok(changes)) => changes,
                _ if self.has_ended => return Poll::Ready(None),
                other => {
                    self.has_ended = true;
                    let lost = || task_panicked("watch");
                    return Poll::Ready(Some(Err(other.and_then(Result::err).unwrap_or_else(lost))));
                }
            };
            (self.taken, self.is_served) = (changes.revision, changes.is_served);
            self.events = changes.events.into();
            self.shared.waiting.fetch_sub(1, Ordering::Relaxed);
            let before = self.shared.untaken.fetch_sub(changes.size, Ordering::Relaxed);
            if before >= CREDIT / 2 && before - changes.size < CREDIT / 2 {
                self.shared.woken.notify_one();
            }
        }
        self.revision = self.taken;
        Poll::Ready(Some(Ok(std::mem::take(&mut self.events).into())))
    }

    /// Returns the revision up to which all events have been delivered. A new watch can resume at the next revision.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether a node was serving the watch as of the last message.
    pub(crate) fn is_served(&self) -> bool {
        self.is_served
    }

    /// Requests a progress mark soon. The mark is delivered through `changes`.
    pub(crate) fn hurry(&self) {
        self.shared.hurries.store(true, Ordering::Relaxed);
        self.shared.woken.notify_one();
    }
}

impl Stream for Watch {
    type Item = Result<Event>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Event>>> {
        // A revision can have 100,000 events, so yield to other tasks periodically.
        ready!(poll_proceed(context)).made_progress();
        while self.events.is_empty() {
            match ready!(self.poll_changes(context)) {
                Some(Ok(events)) => self.events = events.into(),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
            if let Some(first) = self.events.front() {
                // These events are delivered one at a time, so their revision is not complete yet.
                self.revision = first.record.mod_revision - 1;
            }
        }
        let event = self.events.pop_front();
        self.revision = match self.events.front() {
            Some(next) => next.record.mod_revision - 1,
            None => self.taken,
        };
        Poll::Ready(event.map(Ok))
    }
}

// ---------------------------------------------------------------- background task

/// The position of a watch. All revisions before `next` have been received completely.
#[derive(Debug)]
struct Position {
    next: u64,
    /// The events of revision `next` received so far, if that revision is incomplete.
    partial: Vec<Event>,
}

impl Position {
    /// Accepts events up to revision `last`, which continues in the next frame if `more` is set. Returns the events of
    /// the complete revisions.
    fn take(&mut self, arrived: Vec<Event>, last: u64, more: bool) -> Vec<Event> {
        if last < self.next {
            // A progress mark can arrive between the frames of a large revision.
            return Vec::new();
        }
        let mut events = std::mem::take(&mut self.partial);
        events.extend(
            arrived
                .into_iter()
                .filter(|event| event.record.mod_revision >= self.next),
        );
        if !more {
            self.next = last + 1;
            return events;
        }
        self.next = last;
        // Usually all the events belong to one large revision.
        self.partial = match events.partition_point(|event| event.record.mod_revision < last) {
            0 => std::mem::take(&mut events),
            whole => events.split_off(whole),
        };
        events
    }
}

struct Following {
    requests: Arc<Requests>,
    arguments: Arguments,
    position: Position,
    cluster_id: u64,
    shared: Arc<Shared>,
    changes: UnboundedSender<Result<Changes>>,
    /// Whether a node is serving the watch, as last reported to the application.
    is_served: bool,
    /// The number of failovers since the last response from a node of the watch's cluster.
    losses: usize,
    /// The timeout for the next connection attempt.
    patience: Duration,
}

/// The reason why a watch leaves a node.
enum End {
    /// A transient failure. The watch resumes on the next endpoint.
    Lost,
    /// Authentication failed.
    Refused(String),
    /// The node belongs to another cluster.
    Strayed(u64),
    Failed(Error),
    /// The application dropped the watch.
    Dropped,
}

impl Following {
    async fn run(mut self) {
        let (mut place, mut pause) = (self.requests.endpoints.place(), RESUME_MIN);
        // The number of consecutive authentication failures.
        let mut refusals = 0;
        loop {
            let names = self.requests.endpoints.names();
            let end = self.follow(&names[place % names.len()]).await;
            place += 1;
            if self.losses == 0 {
                (pause, refusals) = (RESUME_MIN, 0);
            }
            self.losses += 1;
            if self.is_served {
                self.is_served = false;
                let _ = self.tell(Vec::new(), 0);
            }
            let error = match end {
                End::Dropped => return,
                End::Failed(error) => Some(error),
                End::Lost => None,
                End::Refused(why) => {
                    refusals += 1;
                    let is_final = refusals >= REFUSALS_MAX as usize * names.len();
                    is_final.then_some(Error::Rejected(Reason::Unauthenticated, why))
                }
                End::Strayed(other) => self.strayed(other, names.len()),
            };
            if let Some(error) = error {
                let _ = self.changes.send(Err(error));
                return;
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.changes.closed() => return,
            }
            pause = RESUME_MAX.min(2 * pause);
        }
    }

    /// Returns an error if no endpoint belongs to the watch's cluster any longer.
    fn strayed(&self, other: u64, endpoints: usize) -> Option<Error> {
        let own = self.cluster_id;
        let has_changed = ![0, own].contains(&self.requests.session.cluster_id());
        (self.losses > endpoints || has_changed).then(|| {
            // A node of the old cluster may still serve reads, so make the next request repeat cluster discovery.
            self.requests.endpoints.set_checked(false);
            let text = format!(
                "cannot resume the watch: the cluster ID changed from {own} to {other}; list the keys and watch again"
            );
            Error::Rejected(Reason::ClusterIdMismatch, text)
        })
    }

    /// Runs the watch on one node until it fails there.
    async fn follow(&mut self, endpoint: &Arc<str>) -> End {
        let mut arriving = Inbox::new();
        let mut node = Node {
            line: self.requests.line(endpoint),
            id: self.requests.session.request_id(),
            control: self.requests.session.request_id(),
            news: arriving.sender(),
            credit: signed(CREDIT.saturating_sub(self.shared.untaken.load(Ordering::Relaxed))),
        };
        self.position.partial.clear();
        self.arguments[1] = self.position.next.into();
        self.arguments[2] = node.credit.into();
        let ticket = Ticket::default();
        let watch = body("watch", node.id, &self.arguments);
        if !node.send(node.id, watch, Expects::Stream, &ticket) || !node.probe(Expects::Stream) {
            return End::Lost;
        }
        // Wait for the connection.
        match receive_until(Instant::now() + self.patience, arriving.receive()).await {
            Some(News::Lost(_, failure)) => {
                return match failure {
                    Failure::Refused(why) => End::Refused(why),
                    Failure::Lost(_) => End::Lost,
                }
            }
            Some(_) => self.patience = CONNECT,
            // The request is waiting in the send queue.
            None if node.line.is_connected() => {}
            None => {
                // The node or DNS may have high latency.
                self.patience = CONNECT_MAX.min(2 * self.patience);
                if ticket.take() {
                    return End::Lost;
                }
            }
        }
        let end = self.receive_all(&mut node, &mut arriving).await;
        // Cancel the watch explicitly, because the connection may outlive it.
        let cancel = body("watch_cancel", node.control, &[node.id.into()]);
        node.send(node.control, cancel, Expects::Nothing, &Ticket::default());
        end
    }

    async fn receive_all(&mut self, node: &mut Node, arriving: &mut Inbox<News>) -> End {
        let mut asked_at = Instant::now();
        // When the oldest request without a response was sent.
        let mut silent_since = Some(asked_at);
        loop {
            if self.due(node) >= signed(CREDIT / 2) && !self.give_credit(node) {
                return End::Lost;
            }
            let hurries = self.shared.hurries.load(Ordering::Relaxed);
            let ask_at = asked_at + if hurries { HURRY } else { PROBE };
            tokio::select! {
                // After a process pause, check for a pending response before checking the timeout.
                biased;
                () = self.changes.closed() => return End::Dropped,
                arrived = arriving.receive() => {
                    let answer = match arrived {
                        News::Answer(answer) => answer,
                        News::Sent(_) => continue,
                        News::Lost(..) => return End::Lost,
                    };
                    if let Err(end) = self.receive(node, answer).await {
                        return end;
                    }
                    silent_since = None;
                }
                () = self.shared.woken.notified() => {}
                () = sleep_until(ask_at) => {
                    self.shared.hurries.store(false, Ordering::Relaxed);
                    asked_at = Instant::now();
                    silent_since = silent_since.or(Some(asked_at));
                    if !self.give_credit(node) || !node.probe(Expects::Nothing) {
                        return End::Lost;
                    }
                    self.look_for_members();
                }
                () = sleep_until(silent_since.unwrap_or(ask_at) + SILENCE) => return End::Lost,
            }
        }
    }

    /// Refreshes the member list. A client that only watches needs this too, because all its nodes may be replaced.
    fn look_for_members(&self) {
        if self.requests.endpoints.is_time_to_look(Instant::now()) {
            let requests = self.requests.clone();
            tokio::spawn(async move { requests.find_members(requests.timeout).await });
        }
    }

    /// The credit that can be granted to the node now, in bytes.
    fn due(&self, node: &Node) -> i64 {
        signed(CREDIT) - signed(self.shared.untaken.load(Ordering::Relaxed)) - node.credit
    }

    fn give_credit(&self, node: &mut Node) -> bool {
        let credit = self.due(node).max(0);
        node.credit += credit;
        let arguments = [node.id.into(), credit.into()];
        node.send(
            node.control,
            body("watch_credit", node.control, &arguments),
            Expects::Nothing,
            &Ticket::default(),
        )
    }

    async fn receive(&mut self, node: &mut Node, answer: Answer) -> std::result::Result<(), End> {
        if ![0, answer.cluster_id].contains(&self.cluster_id) {
            return Err(End::Strayed(answer.cluster_id));
        }
        let mut frame = match answer.result {
            Ok(frame) => frame,
            Err(refusal) => return Err(self.refused(answer.id == node.id, refusal)),
        };
        self.cluster_id = answer.cluster_id;
        (self.is_served, self.losses) = (true, 0);
        let (events, last, size) = self.take(&mut frame, answer.size as u64).await.map_err(End::Failed)?;
        self.requests.session.observe(answer.cluster_id, last);
        node.credit -= signed(size);
        // The application cannot consume a partial revision. Withholding its credit would block the remaining frames.
        let taken = if events.is_empty() { 0 } else { size };
        self.tell(events, taken)
    }

    /// Decodes a frame. Returns the events of complete revisions, the frame's last revision, and the credit it used.
    async fn take(&mut self, frame: &mut Fields, size: u64) -> Result<(Vec<Event>, u64, u64)> {
        if frame.number()? != 0 {
            let last = frame.number()?;
            return Ok((self.position.take(Vec::new(), last, false), last, 0));
        }
        let (mut rows, mut events) = (frame.fields()?.ok_or_else(unexpected)?, Vec::new());
        while let Some(row) = rows.fields()? {
            events.push(Event::read(row)?);
            if events.len() % AT_ONCE == 0 {
                tokio::task::yield_now().await;
            }
        }
        let (last, more) = (frame.number()?, frame.flag()?);
        Ok((self.position.take(events, last, more), last, size))
    }

    /// Passes events to the application. `size` is the credit that is freed when it consumes them.
    fn tell(&self, events: Vec<Event>, size: u64) -> std::result::Result<(), End> {
        if events.is_empty() && self.is_served && self.shared.waiting.load(Ordering::Relaxed) >= MARKS_MAX {
            return Ok(());
        }
        self.shared.waiting.fetch_add(1, Ordering::Relaxed);
        self.shared.untaken.fetch_add(size, Ordering::Relaxed);
        let changes = Changes {
            events,
            revision: self.position.next - 1,
            size,
            is_served: self.is_served,
        };
        self.changes.send(Ok(changes)).map_err(|_| End::Dropped)
    }

    /// Handles an error response. `is_of_watch` is false if the error is for a control request, which happens when the
    /// node has dropped the watch.
    fn refused(&self, is_of_watch: bool, refusal: Refusal) -> End {
        let may_differ = refusal.is_of_one_node() && self.losses + 1 < self.requests.endpoints.count();
        let may_pass = may_differ || refusal.may_pass();
        let error = refusal.into_error();
        if !is_of_watch || may_pass || matches!(error, Error::Fatal(_)) {
            End::Lost
        } else {
            End::Failed(error)
        }
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// A watch on one node. All its control requests use the request ID `control`.
struct Node {
    line: Line,
    id: u64,
    control: u64,
    news: Sender<News>,
    /// The node's remaining credit, in bytes.
    credit: i64,
}

impl Node {
    fn send(&self, id: u64, body: Vec<u8>, expects: Expects, ticket: &Ticket) -> bool {
        self.line.send(Message {
            id,
            body,
            expects,
            ticket: ticket.clone(),
            news: self.news.clone(),
        })
    }

    /// Requests a progress mark.
    fn probe(&self, expects: Expects) -> bool {
        self.send(
            self.control,
            body("watch_progress", self.control, &[self.id.into()]),
            expects,
            &Ticket::default(),
        )
    }
}

fn body(op: &str, id: u64, arguments: &[Value]) -> Vec<u8> {
    let mut body = Vec::new();
    encode(&mut body, op, &Head { id, ..Head::default() }, arguments);
    body
}

#[cfg(test)]
pub(crate) mod tests;
