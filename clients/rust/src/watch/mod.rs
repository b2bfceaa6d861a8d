//! Watches: ordered streams of the changes under a set of prefixes, without gaps or duplicates across failovers.
//!
//! Each watch has its own task on the I/O thread. Flow control is credit-based: the node sends only as many bytes as it
//! has credit for, and the credit is replenished as the application consumes events. A slow consumer therefore delays
//! only its own watch. If the connection drops or the node stops responding, the watch resumes on the next endpoint,
//! from the first revision that was not received completely. It also moves if its node lags (see `check`).

mod check;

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

use crate::call::{CONNECT_TIMEOUT, MAX_AUTH_FAILURES};
use crate::check_state::{CheckState, FasterNode};
use crate::client::Client;
use crate::connection::{Connection, ExpectedResponses, Message, Notification};
use crate::consistency::Consistency;
use crate::dispatcher::Dispatcher;
use crate::error::{Error, ErrorResponse, Reason, Result};
use crate::inbox::{Inbox, Sender};
use crate::io_thread::{receive_until, task_panic_error};
use crate::mutex::lock_mutex;
use crate::pacing::{jitter, Pacing};
use crate::record::{BinaryKeys, Event};
use crate::wire::zmtp::Failure;
use crate::wire::{encode, unexpected_response, Arguments, Fields, Header, Response};

/// The flow-control window: how many bytes the node may send ahead of the consumer.
const CREDIT_WINDOW_BYTES: u64 = 1 << 20;
/// Progress marks are dropped once this many messages are queued, which bounds the memory of an unread watch.
const MAX_QUEUED_PROGRESS_MARKS: u64 = 100;
/// A node closes a watch after 30 s without credit.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(24);
/// A heartbeat replaces the progress requests for this long.
const HEARTBEAT_LIFETIME: Duration = Duration::from_millis(2_500);
/// The interval between progress marks. While the node sends heartbeats, the watch repeats its last mark instead of
/// sending a request.
const PROGRESS_REQUEST_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between progress requests while the application is waiting for a revision.
pub(crate) const URGENT_PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
/// The watch fails over if a progress request gets no response within this time.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);
/// A large event can take longer than that to arrive, and a new stream would start its transfer again. So the timeout
/// doubles up to this limit whenever it passes although the node has announced more revisions.
const MAX_TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// The initial delay before trying the next endpoint. It doubles until a node responds.
const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(20);
const MAX_RECONNECT_BACKOFF: Duration = Duration::from_secs(1);
/// A watch that has worked outlasts failed handshakes for this long, because a node may briefly run with a wrong key.
const AUTH_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The number of events to process before yielding to other tasks.
pub(crate) const EVENTS_PER_YIELD: usize = 500;
/// The maximum connect timeout.
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to create a [`Watch`]. Created by [`Client::watch`]; awaiting it starts the watch.
#[derive(Clone, Debug)]
#[must_use = "the watch does not start unless you `.await` this request"]
#[allow(clippy::struct_excessive_bools)] // the options are independent
pub struct WatchRequest<'a> {
    client: &'a Client,
    prefixes: Vec<String>,
    start_revision: Option<u64>,
    cluster_id: u64,
    with_previous: bool,
    keys_only: bool,
    include_puts: bool,
    include_deletes: bool,
    latest_only: bool,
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
    pub fn watch<'a>(&'a self, prefix: &str) -> WatchRequest<'a> {
        WatchRequest {
            client: self,
            prefixes: vec![prefix.to_owned()],
            start_revision: None,
            cluster_id: 0,
            with_previous: false,
            keys_only: false,
            include_puts: true,
            include_deletes: true,
            latest_only: false,
        }
    }
}

impl<'a> WatchRequest<'a> {
    /// Adds another prefix to the watch.
    pub fn and(mut self, prefix: &str) -> WatchRequest<'a> {
        self.prefixes.push(prefix.to_owned());
        self
    }

    /// Starts the watch at `revision`, inclusive. The revision must be at least 1.
    pub fn from(mut self, revision: u64) -> WatchRequest<'a> {
        self.start_revision = Some(revision);
        self
    }

    /// Specifies the cluster that the start revision belongs to.
    pub(crate) fn in_cluster(mut self, cluster_id: u64) -> WatchRequest<'a> {
        self.cluster_id = cluster_id;
        self
    }

    /// Includes the key's previous record in each event, as [`Event::previous`].
    pub fn with_previous(mut self) -> WatchRequest<'a> {
        self.with_previous = true;
        self
    }

    /// Omits the values from the events.
    pub fn keys_only(mut self) -> WatchRequest<'a> {
        self.keys_only = true;
        self
    }

    /// Delivers only put events.
    pub fn puts_only(mut self) -> WatchRequest<'a> {
        self.include_deletes = false;
        self
    }

    /// Delivers only delete events.
    pub fn deletes_only(mut self) -> WatchRequest<'a> {
        self.include_puts = false;
        self
    }

    /// Coalesces events while the consumer lags, delivering only the latest change of each key.
    pub fn latest(mut self) -> WatchRequest<'a> {
        self.latest_only = true;
        self
    }

    /// The arguments of the `watch` request. The task sets the start revision and the credit for each node.
    fn arguments(&self) -> Arguments {
        let prefixes = self.prefixes.iter().map(|prefix| prefix.as_str().into()).collect();
        vec![
            Value::Array(prefixes),
            Value::Nil,
            Value::Nil,
            self.with_previous.into(),
            self.keys_only.into(),
            self.include_puts.into(),
            self.include_deletes.into(),
            self.latest_only.into(),
        ]
    }
}

impl<'a> IntoFuture for WatchRequest<'a> {
    type Output = Result<Watch>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<Watch>> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            if !self.include_puts && !self.include_deletes {
                return Err(Error::invalid("a watch cannot be both puts_only and deletes_only"));
            }
            let arguments = self.arguments();
            self.client
                .run_on_io_thread(move |client| start_watch(client, arguments, self.start_revision, self.cluster_id))
                .await
        })
    }
}

/// Determines the start revision and the cluster, and spawns the watch's task.
async fn start_watch(client: Client, arguments: Arguments, from: Option<u64>, cluster_id: u64) -> Result<Watch> {
    let dispatcher = &client.0;
    let (start_revision, mut cluster_id) = match from {
        Some(0) => return Err(Error::invalid("the start revision of a watch must be at least 1")),
        Some(start_revision) => {
            dispatcher.discover_cluster(Instant::now() + dispatcher.timeout).await?;
            (start_revision, cluster_id)
        }
        // Pin the start revision. Otherwise a disconnect before the first event would lose events.
        None => {
            let reply = dispatcher.execute(client.revision_request()).await?;
            (reply.revision + 1, reply.cluster_id)
        }
    };
    if cluster_id == 0 {
        cluster_id = dispatcher.session.cluster_id();
    }

    let (task, watch) = create_watch(client, arguments, start_revision, cluster_id);
    tokio::spawn(task.run());
    Ok(watch)
}

fn create_watch(client: Client, arguments: Arguments, start_revision: u64, cluster_id: u64) -> (WatchTask, Watch) {
    let Client(dispatcher, read_options) = client;
    let (batch_sender, receiver) = unbounded_channel();
    let shared = Arc::new(SharedWatchState::default());
    let task = WatchTask {
        arguments,
        binary_keys: read_options.binary_keys,
        position: WatchPosition {
            next_revision: start_revision,
            partial_revision_events: Vec::new(),
        },
        cluster_id,
        dispatcher,
        shared: shared.clone(),
        batch_sender,
        is_connected_to_node: true,
        has_worked: false,
        failover_count: 0,
        connect_timeout: CONNECT_TIMEOUT,
        transfer_timeout: PROGRESS_TIMEOUT,
        opens_without_credit: false,
    };
    let watch = Watch {
        receiver,
        shared,
        events: VecDeque::new(),
        received_revision: start_revision - 1,
        revision: start_revision - 1,
        is_connected_to_node: false,
        has_worked: false,
        is_closed: false,
    };
    (task, watch)
}

/// The state shared between a [`Watch`] and its background task.
#[derive(Debug, Default)]
struct SharedWatchState {
    /// The number of bytes that the application has not consumed yet.
    unconsumed_bytes: AtomicU64,
    /// The number of messages that the application has not consumed yet.
    queued_batch_count: AtomicU64,
    /// Whether the application is waiting for a revision.
    is_progress_urgent: AtomicBool,
    task_wakeup: Notify,
}

/// A message from the background task: the events of zero or more complete revisions, up to `revision`.
#[derive(Debug)]
struct EventBatch {
    events: Vec<Event>,
    revision: u64,
    size_bytes: u64,
    /// Whether a node is currently serving the watch.
    is_connected_to_node: bool,
}

/// A `Stream` of events in revision order. Created by [`Client::watch`].
///
/// The watch resumes automatically after node failures. The stream closes after it yields an error, and dropping it
/// cancels the watch.
///
/// [`Reason::Compacted`] means that the next revision has been compacted. To recover, list the records again and start
/// a new watch after the revision of that listing.
#[derive(Debug)]
#[must_use = "the watch is cancelled when it is dropped"]
pub struct Watch {
    receiver: UnboundedReceiver<Result<EventBatch>>,
    shared: Arc<SharedWatchState>,
    events: VecDeque<Event>,
    /// The revision of the last message received from the background task.
    received_revision: u64,
    revision: u64,
    is_connected_to_node: bool,
    has_worked: bool,
    is_closed: bool,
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
            let batch = match ready!(self.receiver.poll_recv(context)) {
                Some(Ok(batch)) => batch,
                _ if self.is_closed => return Poll::Ready(None),
                Some(Err(error)) => return self.close(error),
                None => return self.close(task_panic_error("watch")),
            };
            self.consume_batch(batch);
        }
        self.revision = self.received_revision;
        Poll::Ready(Some(Ok(std::mem::take(&mut self.events).into())))
    }

    /// Returns the last item of the stream.
    fn close(&mut self, error: Error) -> Poll<Option<Result<Vec<Event>>>> {
        self.is_closed = true;
        Poll::Ready(Some(Err(error)))
    }

    /// Takes the events of a batch, and frees its credit.
    fn consume_batch(&mut self, batch: EventBatch) {
        self.received_revision = batch.revision;
        self.is_connected_to_node = batch.is_connected_to_node;
        self.has_worked |= batch.is_connected_to_node;
        self.events = batch.events.into();

        self.shared.queued_batch_count.fetch_sub(1, Ordering::Relaxed);
        let old_bytes = self
            .shared
            .unconsumed_bytes
            .fetch_sub(batch.size_bytes, Ordering::Relaxed);
        // The task grants credit once half of the window is free.
        if old_bytes >= CREDIT_WINDOW_BYTES / 2 && old_bytes - batch.size_bytes < CREDIT_WINDOW_BYTES / 2 {
            self.shared.task_wakeup.notify_one();
        }
    }

    /// Returns the revision up to which all events have been delivered. A new watch can resume at the next revision.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether a node was serving the watch as of the last message.
    pub(crate) fn is_connected_to_node(&self) -> bool {
        self.is_connected_to_node
    }

    /// Whether any batch so far has come from a node.
    pub(crate) fn has_worked(&self) -> bool {
        self.has_worked
    }

    /// Requests a progress mark soon. The mark is delivered through `changes`.
    pub(crate) fn request_progress(&self) {
        self.shared.is_progress_urgent.store(true, Ordering::Relaxed);
        self.shared.task_wakeup.notify_one();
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
        }

        let event = self.events.pop_front();
        // The events are delivered one at a time, so the revision of the next one is not complete yet.
        self.revision = match self.events.front() {
            Some(next_event) => next_event.record.mod_revision - 1,
            None => self.received_revision,
        };
        Poll::Ready(event.map(Ok))
    }
}

// ---------------------------------------------------------------- background task

/// The position of a watch. All revisions before `next_revision` have been received completely.
#[derive(Debug)]
struct WatchPosition {
    next_revision: u64,
    /// The events of revision `next_revision` received so far, if that revision is incomplete.
    partial_revision_events: Vec<Event>,
}

impl WatchPosition {
    /// Accepts events up to revision `last_revision`, which continues in the next frame if `has_more` is set. Returns
    /// the events of the complete revisions.
    fn advance(&mut self, mut received: Vec<Event>, last_revision: u64, has_more: bool) -> Vec<Event> {
        if last_revision < self.next_revision {
            // A progress mark can arrive between the frames of a large revision.
            return Vec::new();
        }

        let mut events = std::mem::take(&mut self.partial_revision_events);
        received.retain(|event| event.record.mod_revision >= self.next_revision);
        events.append(&mut received);
        if !has_more {
            self.next_revision = last_revision + 1;
            return events;
        }

        self.next_revision = last_revision;
        // Usually all the events belong to one large revision.
        self.partial_revision_events = match events.partition_point(|event| event.record.mod_revision < last_revision) {
            0 => std::mem::take(&mut events),
            complete_count => events.split_off(complete_count),
        };
        events
    }
}

struct WatchTask {
    dispatcher: Arc<Dispatcher>,
    arguments: Arguments,
    binary_keys: BinaryKeys,
    position: WatchPosition,
    cluster_id: u64,
    shared: Arc<SharedWatchState>,
    batch_sender: UnboundedSender<Result<EventBatch>>,
    /// Whether a node is serving the watch, as last reported to the application.
    is_connected_to_node: bool,
    /// Whether any node has served the watch.
    has_worked: bool,
    /// The number of failovers since the last response from a node of the watch's cluster.
    failover_count: usize,
    /// The timeout for the next connection attempt.
    connect_timeout: Duration,
    /// See `MAX_TRANSFER_TIMEOUT`.
    transfer_timeout: Duration,
    /// Set after a timeout. The opening mark shares a message with the backlog, which may be too slow to arrive.
    opens_without_credit: bool,
}

type NodeResult = std::result::Result<(), DisconnectReason>;

/// The reason why a watch leaves a node.
enum DisconnectReason {
    /// A transient failure. The watch resumes on the next endpoint.
    Lost,
    /// Like `Lost`, but the connection itself has failed.
    Unreachable,
    /// The node lags. The watch resumes on a faster node.
    Lagging(FasterNode),
    /// Authentication failed.
    AuthFailed(String),
    /// The node belongs to another cluster.
    WrongCluster(u64),
    Failed(Error),
    /// The application dropped the watch.
    Dropped,
}

impl WatchTask {
    async fn run(mut self) {
        let mut endpoint_index = self.dispatcher.endpoints.preferred_index();
        let mut backoff = RECONNECT_BACKOFF_MIN;
        // The number of consecutive authentication failures.
        let mut auth_failure_count = 0;
        let mut auth_grace_ends_at = Instant::now();
        let mut arrival = None;
        loop {
            let endpoint_names = self.dispatcher.endpoints.names();
            endpoint_index %= endpoint_names.len();
            let disconnect_reason = self.run_on_node(&endpoint_names[endpoint_index], arrival.take()).await;
            if let DisconnectReason::Lagging(faster_node) = disconnect_reason {
                self.dispatcher.endpoints.deprioritize(endpoint_index);
                endpoint_index = faster_node.endpoint_index;
                arrival = Some(faster_node);
                continue;
            }

            if matches!(disconnect_reason, DisconnectReason::Unreachable) {
                self.dispatcher.endpoints.record_failure(endpoint_index, Instant::now());
            }
            endpoint_index += 1;
            if self.failover_count == 0 {
                backoff = RECONNECT_BACKOFF_MIN;
                auth_failure_count = 0;
            }
            self.failover_count += 1;
            if self.is_connected_to_node {
                self.is_connected_to_node = false;
                let _ = self.deliver_events(Vec::new(), 0);
            }

            let error = match disconnect_reason {
                DisconnectReason::Dropped => return,
                DisconnectReason::Failed(error) => Some(error),
                DisconnectReason::Lost | DisconnectReason::Unreachable | DisconnectReason::Lagging(_) => None,
                DisconnectReason::AuthFailed(cause) => {
                    self.dispatcher.endpoints.with_pacing(Pacing::end_outage);
                    if auth_failure_count == 0 && self.has_worked {
                        auth_grace_ends_at = Instant::now() + AUTH_GRACE_PERIOD;
                    }
                    auth_failure_count += 1;
                    let is_final = auth_failure_count >= MAX_AUTH_FAILURES as usize * endpoint_names.len()
                        && Instant::now() >= auth_grace_ends_at;
                    is_final.then_some(Error::Rejected(Reason::Unauthenticated, cause))
                }
                DisconnectReason::WrongCluster(other) => self.check_cluster_change(other, endpoint_names.len()),
            };
            if let Some(error) = error {
                let _ = self.batch_sender.send(Err(error));
                return;
            }

            tokio::select! {
                () = self.wait_to_reconnect(backoff) => {}
                () = self.batch_sender.closed() => return,
            }
            backoff = MAX_RECONNECT_BACKOFF.min(2 * backoff);
        }
    }

    /// The jitter spreads the clients of a failed node over a time that grows with their number.
    async fn wait_to_reconnect(&self, backoff: Duration) {
        let endpoints = &self.dispatcher.endpoints;
        tokio::time::sleep(backoff + jitter(endpoints.slack())).await;
        while let Err(retry_at) = endpoints.with_pacing(|pacing| pacing.take_turn(Duration::MAX, None, Instant::now()))
        {
            sleep_until(retry_at).await;
        }
    }

    /// Returns an error if no endpoint belongs to the watch's cluster any longer.
    fn check_cluster_change(&self, other_cluster_id: u64, endpoint_count: usize) -> Option<Error> {
        let own_cluster_id = self.cluster_id;
        let current_cluster_id = self.dispatcher.session.cluster_id();
        let has_switched_cluster = current_cluster_id != 0 && current_cluster_id != own_cluster_id;
        let has_tried_all_endpoints = self.failover_count > endpoint_count;
        if !has_tried_all_endpoints && !has_switched_cluster {
            return None;
        }

        // A node of the old cluster may still serve reads, so make the next request repeat cluster discovery.
        self.dispatcher.endpoints.set_cluster_known(false);
        let message = format!(
            "cannot resume the watch: the cluster ID changed from {own_cluster_id} to {other_cluster_id}; list the \
             keys and watch again"
        );
        Some(Error::Rejected(Reason::ClusterIdMismatch, message))
    }

    /// Runs the watch on one node until it fails or lags there.
    async fn run_on_node(&mut self, endpoint: &Arc<str>, arrival: Option<FasterNode>) -> DisconnectReason {
        let mut inbox = Inbox::new();
        let connection = self.dispatcher.pool.connection_for_watch(endpoint);
        let (check_state, faster_node) = check::subscribe(&self.dispatcher, endpoint, arrival);
        let mut node_watch = NodeWatch {
            _watch_slot: connection.count_watch(),
            connection,
            id: self.dispatcher.session.request_id(),
            control_request_id: self.dispatcher.session.request_id(),
            notifier: inbox.sender(),
            check_state,
            faster_node,
            keep_alive_at: Instant::now() + KEEP_ALIVE_INTERVAL,
            credit_bytes: 0,
        };
        if !self.opens_without_credit {
            node_watch.credit_bytes = self.available_credit(&node_watch).max(0);
        }

        self.position.partial_revision_events.clear();
        self.arguments[1] = self.position.next_revision.into();
        self.arguments[2] = node_watch.credit_bytes.into();
        // The start revision is known, so the node has nothing to confirm with the leader.
        let header = Header::new(node_watch.id, 0, Consistency::Session);
        let body = encode("watch", &header, &self.arguments);
        let message = Message::new(node_watch.id, body, ExpectedResponses::Stream, inbox.sender());
        let send_token = message.send_token.clone();
        if !node_watch.connection.send(message) || !node_watch.request_progress(ExpectedResponses::Stream) {
            return DisconnectReason::Lost;
        }

        // Wait for the connection.
        let connect_deadline = Instant::now() + self.connect_timeout + self.dispatcher.endpoints.grace();
        match receive_until(connect_deadline, inbox.receive()).await {
            Some(Notification::Lost(_, Failure::AuthFailed(cause))) => return DisconnectReason::AuthFailed(cause),
            Some(Notification::Lost(_, Failure::Lost(_))) => return DisconnectReason::Unreachable,
            Some(_) => self.connect_timeout = CONNECT_TIMEOUT,
            // The request is waiting in the send queue.
            None if node_watch.connection.is_connected() => {}
            None => {
                // The node or DNS may have high latency.
                self.connect_timeout = MAX_CONNECT_TIMEOUT.min(2 * self.connect_timeout);
                if send_token.claim() {
                    return DisconnectReason::Lost;
                }
            }
        }

        let disconnect_reason = self.receive_all(&mut node_watch, &mut inbox).await;
        // Cancel the watch explicitly, because the connection may outlive it.
        node_watch.send_control("watch_cancel", &[node_watch.id.into()], ExpectedResponses::Nothing);
        disconnect_reason
    }

    async fn receive_all(&mut self, node_watch: &mut NodeWatch, inbox: &mut Inbox<Notification>) -> DisconnectReason {
        let mut progress_requested_at = Instant::now();
        // When the oldest request without a response was sent.
        let mut unanswered_since = Some(progress_requested_at);
        let mut marked_at = progress_requested_at;
        let mut has_response = false;
        let mut is_awaiting_events = false;
        // The watch moves to this node if the check of its position there succeeds.
        let mut faster_node = FasterNode::default();
        let mut position_check_id = 0;
        loop {
            let now = Instant::now();
            let slack = self.dispatcher.endpoints.slack();
            let may_grant = has_response || !self.opens_without_credit;
            let has_credit = may_grant && self.available_credit(node_watch) >= to_i64(CREDIT_WINDOW_BYTES / 2);
            let is_grant_due = has_credit || now >= node_watch.keep_alive_at;
            if is_grant_due && !self.grant_credit(node_watch) {
                return DisconnectReason::Lost;
            }

            let next_progress_request_at = self.next_progress_request_at(node_watch, progress_requested_at);
            let timeout = if is_awaiting_events {
                self.transfer_timeout
            } else {
                PROGRESS_TIMEOUT
            };
            tokio::select! {
                // After a process pause, check for a pending response before checking the timeout.
                biased;
                () = self.batch_sender.closed() => return DisconnectReason::Dropped,
                notification = inbox.receive() => {
                    let response = match notification {
                        Notification::Response(response) if node_watch.has_request(response.id) => response,
                        Notification::Lost(id, _) if node_watch.has_request(id) => {
                            return DisconnectReason::Unreachable;
                        }
                        Notification::Response(response)
                            if response.id == position_check_id && check::is_success(&response, self.cluster_id) =>
                        {
                            return DisconnectReason::Lagging(faster_node);
                        }
                        _ => continue,
                    };

                    let node_revision = response.revision;
                    let old_credit_bytes = node_watch.credit_bytes;
                    if let Err(disconnect_reason) = self.receive(node_watch, response).await {
                        return disconnect_reason;
                    }

                    let has_events = node_watch.credit_bytes < old_credit_bytes;
                    if has_events {
                        self.transfer_timeout = PROGRESS_TIMEOUT;
                    }
                    is_awaiting_events = !has_events && self.position.next_revision <= node_revision;
                    if !is_awaiting_events {
                        self.opens_without_credit = false;
                    }
                    has_response = true;
                    unanswered_since = None;
                }
                () = self.shared.task_wakeup.notified() => {}
                Ok(()) = node_watch.faster_node.changed() => {
                    faster_node = *node_watch.faster_node.borrow();
                    position_check_id = self.check_position(faster_node.endpoint_index, inbox.sender());
                }
                () = sleep_until(next_progress_request_at.min(node_watch.keep_alive_at)) => {
                    self.maybe_discover_members();
                    if self.next_progress_request_at(node_watch, progress_requested_at) > Instant::now() {
                        continue;
                    }

                    self.shared.is_progress_urgent.store(false, Ordering::Relaxed);
                    progress_requested_at = Instant::now();
                    marked_at = progress_requested_at;
                    unanswered_since = unanswered_since.or(Some(progress_requested_at));
                    if !node_watch.request_progress(ExpectedResponses::Nothing) {
                        return DisconnectReason::Lost;
                    }
                }
                // Heartbeats have replaced the request, but the application may rely on the periodic empty batch.
                () = sleep_until(marked_at + PROGRESS_REQUEST_INTERVAL + slack), if unanswered_since.is_none() => {
                    marked_at = Instant::now();
                    let _ = self.deliver_events(Vec::new(), 0);
                }
                () = sleep_until(unanswered_since.unwrap_or(next_progress_request_at) + timeout + slack) => {
                    // A node without a leader sends no mark, but may have events.
                    self.opens_without_credit = has_response || !self.opens_without_credit;
                    if is_awaiting_events {
                        self.transfer_timeout = MAX_TRANSFER_TIMEOUT.min(2 * timeout);
                    }
                    self.suspect_silent_connections(node_watch, unanswered_since.unwrap_or(progress_requested_at));
                    return DisconnectReason::Lost;
                }
            }
        }
    }

    /// Makes the watch resume on a new connection, if its own has delivered nothing since a request.
    fn suspect_silent_connections(&self, node_watch: &NodeWatch, requested_at: Instant) {
        if node_watch.connection.alive_at() >= requested_at {
            return;
        }
        // A proxy that has stopped delivering this connection has probably stopped delivering the others too.
        self.dispatcher.pool.suspect_connections(requested_at);
    }

    fn next_progress_request_at(&self, node_watch: &NodeWatch, requested_at: Instant) -> Instant {
        if self.shared.is_progress_urgent.load(Ordering::Relaxed) {
            return requested_at + URGENT_PROGRESS_INTERVAL;
        }
        // The heartbeats may arrive on another connection, which says nothing about this one.
        let heartbeat_at = lock_mutex(&node_watch.check_state.schedule).heartbeat_at;
        let current_at = heartbeat_at
            .unwrap_or(requested_at)
            .min(node_watch.connection.alive_at());
        (requested_at + PROGRESS_REQUEST_INTERVAL).max(current_at + HEARTBEAT_LIFETIME)
            + self.dispatcher.endpoints.slack()
    }

    /// Sends a read that succeeds only if the watch can resume at this endpoint, and returns its request ID.
    fn check_position(&self, endpoint_index: usize, notifier: Sender<Notification>) -> u64 {
        let (_, seen_revision) = self.dispatcher.session.seen_revision().unwrap_or_default();
        // A watch may start at a future revision.
        let revision = seen_revision.min(self.position.next_revision - 1).max(1);
        let endpoint = &self.dispatcher.endpoints.names()[endpoint_index];
        check::send_check(&self.dispatcher, endpoint, Some(revision), notifier)
    }

    /// Refreshes the member list. A client that only watches needs this too, because all its nodes may be replaced.
    fn maybe_discover_members(&self) {
        if self.dispatcher.endpoints.should_discover_members(Instant::now()) {
            let dispatcher = self.dispatcher.clone();
            tokio::spawn(async move { dispatcher.discover_members(dispatcher.timeout).await });
        }
    }

    /// The credit that can be granted to the node now, in bytes.
    fn available_credit(&self, node_watch: &NodeWatch) -> i64 {
        to_i64(CREDIT_WINDOW_BYTES)
            - to_i64(self.shared.unconsumed_bytes.load(Ordering::Relaxed))
            - node_watch.credit_bytes
    }

    fn grant_credit(&self, node_watch: &mut NodeWatch) -> bool {
        let credit_bytes = self.available_credit(node_watch).max(0);
        node_watch.credit_bytes += credit_bytes;
        node_watch.keep_alive_at = Instant::now() + KEEP_ALIVE_INTERVAL;
        let arguments = [node_watch.id.into(), credit_bytes.into()];
        node_watch.send_control("watch_credit", &arguments, ExpectedResponses::Nothing)
    }

    async fn receive(&mut self, node_watch: &mut NodeWatch, response: Response) -> NodeResult {
        self.dispatcher.endpoints.with_pacing(Pacing::end_outage);
        if self.cluster_id != 0 && self.cluster_id != response.cluster_id {
            return Err(DisconnectReason::WrongCluster(response.cluster_id));
        }
        let mut frame = match response.result {
            Ok(frame) => frame,
            Err(error_response) => return Err(self.on_error_response(response.id == node_watch.id, error_response)),
        };

        self.cluster_id = response.cluster_id;
        self.is_connected_to_node = true;
        self.has_worked = true;
        self.failover_count = 0;

        let (events, last_revision, size_bytes) = self
            .decode_frame(&mut frame, response.size as u64)
            .await
            .map_err(DisconnectReason::Failed)?;
        self.dispatcher
            .session
            .observe_revision(response.cluster_id, last_revision);
        node_watch.credit_bytes -= to_i64(size_bytes);
        // The application cannot consume a partial revision. Withholding its credit would block the remaining frames.
        let unconsumed_bytes = if events.is_empty() { 0 } else { size_bytes };
        self.deliver_events(events, unconsumed_bytes)
    }

    /// Decodes a frame. Returns the events of complete revisions, the frame's last revision, and the credit it used.
    async fn decode_frame(&mut self, frame: &mut Fields, size_bytes: u64) -> Result<(Vec<Event>, u64, u64)> {
        let is_progress_mark = frame.read_u64()? != 0;
        if is_progress_mark {
            let last_revision = frame.read_u64()?;
            let events = self.position.advance(Vec::new(), last_revision, false);
            return Ok((events, last_revision, 0));
        }

        let mut rows = frame.read_array()?.ok_or_else(unexpected_response)?;
        let mut events = Vec::new();
        let mut row_count = 0;
        while let Some(row) = rows.read_array()? {
            if let Some(event) = Event::read(row, self.binary_keys)? {
                events.push(event);
            }
            row_count += 1;
            if row_count % EVENTS_PER_YIELD == 0 {
                tokio::task::yield_now().await;
            }
        }

        let last_revision = frame.read_u64()?;
        let has_more = frame.read_bool()?;
        let events = self.position.advance(events, last_revision, has_more);
        Ok((events, last_revision, size_bytes))
    }

    /// Passes events to the application. `size_bytes` is the credit that is freed when it consumes them.
    fn deliver_events(&self, events: Vec<Event>, size_bytes: u64) -> NodeResult {
        let is_progress_mark = events.is_empty() && self.is_connected_to_node;
        if is_progress_mark && self.shared.queued_batch_count.load(Ordering::Relaxed) >= MAX_QUEUED_PROGRESS_MARKS {
            return Ok(());
        }

        self.shared.queued_batch_count.fetch_add(1, Ordering::Relaxed);
        self.shared.unconsumed_bytes.fetch_add(size_bytes, Ordering::Relaxed);
        let batch = EventBatch {
            events,
            revision: self.position.next_revision - 1,
            size_bytes,
            is_connected_to_node: self.is_connected_to_node,
        };
        self.batch_sender.send(Ok(batch)).map_err(|_| DisconnectReason::Dropped)
    }

    /// Handles an error response. `is_for_watch` is false if the error is for a control request, which happens when the
    /// node has dropped the watch.
    fn on_error_response(&self, is_for_watch: bool, error_response: ErrorResponse) -> DisconnectReason {
        let is_node_local =
            error_response.is_node_local() && self.failover_count + 1 < self.dispatcher.endpoints.count();
        let is_transient = is_node_local || error_response.is_transient();
        let error = error_response.into_error();
        if !is_for_watch || is_transient || matches!(error, Error::Fatal(_)) {
            DisconnectReason::Lost
        } else {
            DisconnectReason::Failed(error)
        }
    }
}

pub(crate) fn to_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// A watch on one node. All its control requests use the request ID `control_request_id`.
struct NodeWatch {
    connection: Connection,
    _watch_slot: Arc<()>,
    id: u64,
    control_request_id: u64,
    notifier: Sender<Notification>,
    check_state: Arc<CheckState>,
    /// When the node must get credit again.
    keep_alive_at: Instant,
    /// Changes whenever the node lags.
    faster_node: tokio::sync::watch::Receiver<FasterNode>,
    /// The node's remaining credit, in bytes.
    credit_bytes: i64,
}

impl NodeWatch {
    fn has_request(&self, id: u64) -> bool {
        id == self.id || id == self.control_request_id
    }

    fn send_control(&self, op: &str, arguments: &[Value], expected_responses: ExpectedResponses) -> bool {
        let header = Header::new(self.control_request_id, 0, Consistency::Session);
        let body = encode(op, &header, arguments);
        let message = Message::new(self.control_request_id, body, expected_responses, self.notifier.clone());
        self.connection.send(message)
    }

    /// Requests a progress mark.
    fn request_progress(&self, expected_responses: ExpectedResponses) -> bool {
        self.send_control("watch_progress", &[self.id.into()], expected_responses)
    }
}

#[cfg(test)]
pub(crate) mod tests;
