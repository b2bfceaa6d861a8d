//! A multiplexed connection to one endpoint, shared by all requests and watches of a client.
//!
//! One task owns the connection for its whole lifetime and never reconnects. When the connection fails, all pending
//! requests are notified, and the next user of the endpoint opens a new connection. No request is left waiting for a
//! response that was lost.
//!
//! A proxy may acknowledge what it no longer delivers, which the kernel does not notice. But a running node responds to
//! every request by its timeout, if only with an error. A connection is *overdue* if nothing at all has arrived by
//! then, and the client opens a replacement. Once that has completed its handshake, the first connection is *mute*, and
//! the client stops using it. A frozen node completes no handshake, so requests to it time out as usual. The Python
//! client's rule is in `link.py`.
//!
//! A node keeps a connection open after its access key was removed, and rejects its requests. If the key file has a new
//! key by then, those requests are retried on a new connection.

use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::select_ok;
use rustix::io::Errno;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{lookup_host, TcpStream};
use tokio::sync::mpsc::{unbounded_channel, UnboundedReceiver, UnboundedSender};
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::{timeout, Instant};

use crate::batching::Batching;
use crate::error::{ACCESS_KEY_REPLACED, UNAUTHENTICATED};
use crate::inbox::Sender;
use crate::io_thread::IoThread;
use crate::key::{Keyring, UserKey};
use crate::mutex::lock_mutex;
use crate::pacing::jitter;
use crate::tcp_state;
use crate::wire::zmtp::{perform_handshake, Failure, Reader, Writer};
use crate::wire::{Response, MAX_FRAME_BYTES, MAX_FRAME_REQUESTS};

const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const HANDSHAKE_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const MAX_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKE_BACKOFF_MIN: Duration = Duration::from_millis(250);
const MAX_HANDSHAKE_BACKOFF: Duration = Duration::from_secs(20);
/// Errors name a DNS lookup that has been running for this long. A lookup has no timeout, and outlives its request.
const SLOW_LOOKUP_DURATION: Duration = Duration::from_millis(100);
/// The minimum time between the replacements of one connection, if the endpoint refuses them.
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(1);
/// A connection is considered lost when the peer has been unreachable for this long.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(4);
const SHORTAGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A notification from the connection to a request.
#[derive(Debug)]
pub(crate) enum Notification {
    /// The message with this ID left the send queue at this time. This notification does not wake the request.
    Sent(u64, Instant),
    Response(Response),
    /// The connection that this request needs was refused or lost.
    Lost(u64, Failure),
}

/// The number of responses that a message expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpectedResponses {
    Nothing,
    One,
    /// Any number of responses, until the first error.
    Stream,
}

/// When a working connection has delivered the response to a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseDeadline {
    pub due_at: Instant,
    /// Whether the node may hold the request for a long time, while it responds to later requests.
    pub is_lock: bool,
}

/// Resolves the race between sending a message and withdrawing it. Only the first call of `claim` returns true.
#[derive(Clone, Debug, Default)]
pub(crate) struct SendToken(Arc<AtomicBool>);

impl SendToken {
    pub fn claim(&self) -> bool {
        !self.0.swap(true, Ordering::Relaxed)
    }
}

#[derive(Debug)]
pub(crate) struct Message {
    pub id: u64,
    pub body: Vec<u8>,
    pub expected_responses: ExpectedResponses,
    /// `None` for the messages of a watch, which has its own timeout.
    pub response_deadline: Option<ResponseDeadline>,
    pub send_token: SendToken,
    pub notifier: Sender<Notification>,
}

impl Message {
    pub fn new(id: u64, body: Vec<u8>, expected_responses: ExpectedResponses, notifier: Sender<Notification>) -> Self {
        Message {
            id,
            body,
            expected_responses,
            response_deadline: None,
            send_token: SendToken::default(),
            notifier,
        }
    }
}

/// The handshake timeout of one endpoint. It starts short, because a load balancer may have picked a frozen node. It
/// doubles after each timeout, because a handshake may wait behind those of a whole fleet.
///
/// A node drops a handshake that takes 3 s. Concurrent handshakes share its CPU, so with too many, none completes. Each
/// drop therefore doubles a random delay before the next attempt.
#[derive(Clone, Debug, Default)]
pub(crate) struct HandshakeTimeout {
    slack: Duration,
    /// The number of timeouts since the last successful handshake.
    count: Arc<AtomicU32>,
    /// The number of consecutive handshakes that the node has dropped, and when the next may start.
    backoff: Arc<Mutex<Option<(u32, Instant)>>>,
}

impl HandshakeTimeout {
    pub fn with_slack(&self, slack: Duration) -> HandshakeTimeout {
        HandshakeTimeout { slack, ..self.clone() }
    }

    async fn back_off(&self) {
        let backoff = *lock_mutex(&self.backoff);
        if let Some((_, retry_at)) = backoff {
            tokio::time::sleep_until(retry_at).await;
        }
    }

    fn record_drop(&self) {
        let mut backoff = lock_mutex(&self.backoff);
        let drop_count = backoff.map_or(1, |(count, _)| count.saturating_add(1));
        let limit = (HANDSHAKE_BACKOFF_MIN + self.slack).saturating_mul(2_u32.saturating_pow(drop_count));
        *backoff = Some((drop_count, Instant::now() + jitter(limit.min(MAX_HANDSHAKE_BACKOFF))));
    }

    /// Returns `None` if the handshake times out. Concurrent timeouts count once.
    async fn run<T>(&self, handshake: impl Future<Output = Result<T, Failure>>) -> Option<Result<T, Failure>> {
        let count = self.count.load(Ordering::Relaxed);
        let limit = (HANDSHAKE_TIMEOUT_MIN + self.slack).saturating_mul(2_u32.saturating_pow(count));
        let started_at = Instant::now();
        let result = timeout(limit.min(MAX_HANDSHAKE_TIMEOUT), handshake).await.ok();

        match result {
            None => self.count.store(count.saturating_add(1), Ordering::Relaxed),
            Some(Err(Failure::Lost(_))) if started_at.elapsed() >= HANDSHAKE_TIMEOUT_MIN => self.record_drop(),
            Some(_) => *lock_mutex(&self.backoff) = None,
        }
        if let Some(Ok(_)) = result {
            self.count.store(0, Ordering::Relaxed);
        }
        result
    }
}

/// A handle to a connection's send queue. The connection closes when its last handle is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    queue: UnboundedSender<Message>,
    opened_at: Instant,
    progress: Arc<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// The connection's access key, and the source that errors name.
    key: Option<UserKey>,
    key_source: String,
    /// Whether the node has rejected the access key, and the client has another.
    is_key_replaced: AtomicBool,
    has_resolved: AtomicBool,
    /// The socket's file descriptor, once the handshake has completed.
    descriptor: OnceLock<i32>,
    received_at: Mutex<Option<Instant>>,
    /// When the connection becomes overdue, unless anything arrives before.
    response_due_at: Mutex<Option<Instant>>,
    /// Opened while the connection is overdue.
    replacement: Mutex<Option<Connection>>,
    /// Each watch on the connection holds a clone.
    watch_slot: Arc<()>,
}

impl Progress {
    /// Records that a request is being sent, whose response is due at that time.
    fn expect_response(&self, due_at: Instant, pending_requests: &PendingRequests) {
        let mut response_due_at = lock_mutex(&self.response_due_at);
        if response_due_at.is_some_and(|earlier_due_at| earlier_due_at <= due_at) {
            return;
        }
        // On a narrow link, the response waits behind the large request or response of an older call.
        let oldest_due_at = pending_requests.find_oldest_due_at().unwrap_or(due_at);
        let new_due_at = due_at.max(oldest_due_at);
        let current_due_at = response_due_at.unwrap_or(new_due_at);
        *response_due_at = Some(current_due_at.min(new_due_at));
    }

    fn record_response(&self) {
        *lock_mutex(&self.received_at) = Some(Instant::now());
        *lock_mutex(&self.response_due_at) = None;
        *lock_mutex(&self.replacement) = None;
    }
}

impl Connection {
    /// Spawns the connection's task, which keeps `io_thread` running until the last queued message is sent.
    pub fn open(
        endpoint: Arc<str>,
        keyring: Arc<Keyring>,
        handshake_timeout: HandshakeTimeout,
        batching: Arc<Batching>,
        io_thread: IoThread,
    ) -> Connection {
        let (queue, messages) = unbounded_channel();
        let (key, key_source) = keyring.key_for_endpoint(&endpoint);
        let connection = Connection {
            queue,
            opened_at: Instant::now(),
            progress: Arc::new(Progress {
                key,
                key_source,
                ..Progress::default()
            }),
        };
        let progress = connection.progress.clone();
        tokio::spawn(async move {
            run_connection(endpoint, keyring, handshake_timeout, &batching, messages, &progress).await;
            drop(io_thread);
        });
        connection
    }

    /// Queues a message to be sent once connected. Returns false if the connection is closed.
    pub fn send(&self, message: Message) -> bool {
        self.queue.send(message).is_ok()
    }

    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    pub fn is_key_replaced(&self) -> bool {
        self.progress.is_key_replaced.load(Ordering::Relaxed)
    }

    /// Whether the nodes deduplicate writes between the two connections. Each key owner has its own sessions.
    pub fn shares_session_with(&self, other: &Connection) -> bool {
        let secret = |connection: &Connection| connection.progress.key.as_ref().map(|key| key.secret);
        secret(self) == secret(other)
    }

    pub fn is_connected(&self) -> bool {
        self.progress.descriptor.get().is_some() && !self.is_closed()
    }

    /// Whether the connection is still waiting for a slow DNS lookup.
    pub fn is_delayed_by_dns(&self) -> bool {
        let is_resolving = !self.progress.has_resolved.load(Ordering::Relaxed) && !self.is_closed();
        is_resolving && self.opened_at.elapsed() >= SLOW_LOOKUP_DURATION
    }

    /// When the connection last received a frame or replaced another, or else when it was opened.
    pub fn alive_at(&self) -> Instant {
        lock_mutex(&self.progress.received_at).unwrap_or(self.opened_at)
    }

    /// Whether a response is overdue, and nothing has arrived since its request.
    pub fn is_overdue(&self, now: Instant) -> bool {
        lock_mutex(&self.progress.response_due_at).is_some_and(|due_at| now >= due_at)
    }

    pub fn mark_alive(&self, now: Instant) {
        *lock_mutex(&self.progress.received_at) = Some(now);
    }

    pub fn mark_overdue(&self, now: Instant) {
        *lock_mutex(&self.progress.response_due_at) = Some(now);
    }

    /// Whether the connection is overdue, although its replacement has completed a handshake.
    pub fn is_mute(&self, now: Instant) -> bool {
        if !self.is_overdue(now) {
            return false;
        }
        let replacement = lock_mutex(&self.progress.replacement);
        replacement.as_ref().is_some_and(Connection::is_connected)
    }

    /// Returns the replacement of an overdue connection. Calls `open` if there is none, or if it has failed.
    pub fn ensure_replacement(&self, now: Instant, open: impl FnOnce() -> Connection) -> Connection {
        let mut replacement = lock_mutex(&self.progress.replacement);
        replacement.take_if(|old| old.is_closed() && now >= old.opened_at + REPLACEMENT_INTERVAL);
        replacement.get_or_insert_with(open).clone()
    }

    /// Only the I/O thread may call this, because the connection's task could otherwise close the descriptor.
    pub fn is_dead(&self) -> bool {
        let Some(descriptor) = self.progress.descriptor.get() else {
            return false;
        };
        !self.is_closed() && tcp_state::is_dead(*descriptor)
    }

    /// Counts a watch until the returned guard is dropped.
    pub fn count_watch(&self) -> Arc<()> {
        self.progress.watch_slot.clone()
    }

    pub fn watch_count(&self) -> usize {
        Arc::strong_count(&self.progress.watch_slot) - 1
    }
}

async fn run_connection(
    endpoint: Arc<str>,
    keyring: Arc<Keyring>,
    handshake_timeout: HandshakeTimeout,
    batching: &Batching,
    mut messages: UnboundedReceiver<Message>,
    progress: &Progress,
) {
    let pending_requests = Mutex::new(PendingRequests::default());
    // The first message of the next frame.
    let mut deferred_message = None;
    let failure = match connect(&endpoint, &keyring, &handshake_timeout, progress).await {
        Ok((writer, reader)) => {
            progress.descriptor.get_or_init(|| writer.descriptor());
            let sending = send_all(
                writer,
                batching,
                &mut messages,
                &mut deferred_message,
                &pending_requests,
                progress,
            );
            tokio::select! {
                failure = sending => failure,
                failure = receive_all(reader, &keyring, &pending_requests, progress) => failure,
            }
        }
        Err(failure) => failure,
    };

    tracing::debug!("{endpoint}: {failure:?}");
    messages.close();
    // The IDs grow in sending order, which the retries should keep.
    let lost_requests: BTreeMap<_, _> = lock_mutex(&pending_requests).requests.drain().collect();
    for (id, request) in lost_requests {
        request.notifier.send(Notification::Lost(id, failure.clone()));
    }

    let report_loss = |message: Message| {
        message.notifier.send(Notification::Lost(message.id, failure.clone()));
    };
    if let Some(message) = deferred_message {
        report_loss(message);
    }
    while let Some(message) = messages.recv().await {
        report_loss(message);
    }
}

/// Connects to all addresses of the endpoint concurrently, and keeps the first that completes the handshake.
async fn connect(
    endpoint: &Arc<str>,
    keyring: &Arc<Keyring>,
    handshake_timeout: &HandshakeTimeout,
    progress: &Progress,
) -> Result<(Writer, Reader), Failure> {
    let addresses = lookup_host(&**endpoint).await.map_err(|error| {
        let host = endpoint.rsplit_once(':').map_or("", |(host, _)| host);
        Failure::Lost(format!(
            "cannot resolve {host:?} ({error}); check the host name and the DNS settings"
        ))
    })?;
    progress.has_resolved.store(true, Ordering::Relaxed);

    handshake_timeout.back_off().await;
    let timeout_failure = || Failure::Lost(format!("timed out connecting to {endpoint}"));
    let connect_attempts: Vec<_> = addresses
        .map(|address| {
            Box::pin(async move {
                let stream = timeout(TCP_CONNECT_TIMEOUT, TcpStream::connect(address))
                    .await
                    .map_err(|_| timeout_failure())?
                    .inspect_err(|error| log_descriptor_shortage(endpoint, error))?;
                configure_socket(&stream)?;
                let handshake = perform_handshake(stream, progress.key.as_ref(), &progress.key_source);
                handshake_timeout.run(handshake).await.ok_or_else(timeout_failure)?
            })
        })
        .collect();
    if connect_attempts.is_empty() {
        return Err(Failure::Lost(format!("{endpoint} did not resolve to any address")));
    }

    let failure = match select_ok(connect_attempts).await {
        Ok((halves, _)) => return Ok(halves),
        Err(failure) => failure,
    };
    let Failure::AuthFailed(cause) = failure else {
        return Err(failure);
    };
    if let Some(key) = progress.key.clone() {
        // Reading the key file may block, and other clients share this thread.
        let keyring = keyring.clone();
        let name = endpoint.clone();
        let _ = spawn_blocking(move || keyring.record_rejection(&name, &key)).await;
    }
    Err(Failure::AuthFailed(format!("{endpoint} {cause}")))
}

/// Warns if the process has run out of file descriptors, because a watch or mirror retries without returning an error.
fn log_descriptor_shortage(endpoint: &str, error: &std::io::Error) {
    /// When the next warning is due, in seconds since `STARTED_AT`.
    static NEXT_WARNING_AT_S: AtomicU64 = AtomicU64::new(0);
    static STARTED_AT: LazyLock<std::time::Instant> = LazyLock::new(std::time::Instant::now);

    if !matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)) {
        return;
    }
    let now_s = STARTED_AT.elapsed().as_secs();
    if now_s >= NEXT_WARNING_AT_S.load(Ordering::Relaxed) {
        NEXT_WARNING_AT_S.store(now_s + SHORTAGE_LOG_INTERVAL.as_secs(), Ordering::Relaxed);
        tracing::warn!("cannot connect to {endpoint}: {error}; see `ulimit -n`");
    }
}

/// Configures TCP so that the kernel detects a dead peer, whether the connection is idle or sending.
fn configure_socket(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let interval = DEAD_PEER_TIMEOUT / 4;
    let keepalive = TcpKeepalive::new().with_time(2 * interval).with_interval(interval);
    #[cfg(not(windows))]
    let keepalive = keepalive.with_retries(2);
    socket.set_tcp_keepalive(&keepalive)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT))?;
    Ok(())
}

#[derive(Debug)]
struct PendingRequest {
    notifier: Sender<Notification>,
    expected_responses: ExpectedResponses,
    response_deadline: Option<ResponseDeadline>,
}

/// The requests that are waiting for responses, by request ID.
#[derive(Debug, Default)]
struct PendingRequests {
    requests: HashMap<u64, PendingRequest>,
    /// The table size at which abandoned requests are removed.
    sweep_threshold: usize,
}

impl PendingRequests {
    fn add(&mut self, message: &Message) {
        if message.expected_responses == ExpectedResponses::Nothing {
            return;
        }
        if self.requests.len() >= self.sweep_threshold {
            self.requests.retain(|_, request| !request.notifier.is_closed());
            self.sweep_threshold = 2 * self.requests.len() + MAX_FRAME_REQUESTS;
        }

        let request = PendingRequest {
            notifier: message.notifier.clone(),
            expected_responses: message.expected_responses,
            response_deadline: message.response_deadline,
        };
        self.requests.insert(message.id, request);
    }

    /// Returns when the response of the oldest call is due that still waits for one, except for locks.
    fn find_oldest_due_at(&self) -> Option<Instant> {
        let due_times_by_id = self.requests.iter().filter_map(|(id, request)| {
            let deadline = request.response_deadline?;
            let is_awaited = !deadline.is_lock && !request.notifier.is_closed();
            is_awaited.then_some((id, deadline.due_at))
        });
        due_times_by_id.min().map(|(_, due_at)| due_at)
    }

    fn deliver(&mut self, response: Response) {
        let id = response.id;
        let Some(request) = self.requests.get(&id) else {
            return;
        };
        let is_last_response = request.expected_responses == ExpectedResponses::One || response.result.is_err();
        let is_delivered = request.notifier.send(Notification::Response(response));
        if is_last_response || !is_delivered {
            self.requests.remove(&id);
        }
    }
}

/// Sends queued messages, batching as many as possible into each frame.
async fn send_all(
    mut writer: Writer,
    batching: &Batching,
    messages: &mut UnboundedReceiver<Message>,
    deferred_message: &mut Option<Message>,
    pending_requests: &Mutex<PendingRequests>,
    progress: &Progress,
) -> Failure {
    loop {
        let mut next_message = match deferred_message.take() {
            Some(message) => Some(message),
            None => messages.recv().await,
        };
        if next_message.is_none() {
            return Failure::Lost("the client was closed".to_owned());
        }
        batching.wait_for_batch(|| messages.len()).await;

        let mut frame = Vec::new();
        // The node responds to no request of a frame before it has received the last.
        let mut last_deadline = None;
        let mut message_count = 0;
        let now = Instant::now();
        while let Some(mut message) = next_message.take() {
            let is_too_large = message_count > 0 && frame.len() + message.body.len() > MAX_FRAME_BYTES;
            if message_count == MAX_FRAME_REQUESTS || is_too_large {
                *deferred_message = Some(message);
                break;
            }
            if message.send_token.claim() {
                last_deadline = message.response_deadline.or(last_deadline);
                message_count += 1;
                lock_mutex(pending_requests).add(&message);
                // Report this before writing, so that it precedes the response on the same channel.
                message
                    .notifier
                    .send_without_waking(Notification::Sent(message.id, now));
                frame.append(&mut message.body);
            }
            next_message = messages.try_recv().ok();
        }

        if let Some(deadline) = last_deadline {
            progress.expect_response(deadline.due_at, &lock_mutex(pending_requests));
        }
        if message_count > 0 {
            if let Err(error) = writer.send(&frame).await {
                return error.into();
            }
        }
    }
}

/// Reloads the key file after a node has rejected the connection's access key, and notes whether it has a new one.
async fn reload_key(keyring: &Arc<Keyring>, progress: &Progress) {
    let Some(key) = &progress.key else {
        return;
    };
    if !keyring.has_replaced(key) {
        let keyring = keyring.clone();
        let _ = spawn_blocking(move || keyring.reload()).await;
    }
    progress
        .is_key_replaced
        .fetch_or(keyring.has_replaced(key), Ordering::Relaxed);
}

async fn receive_all(
    mut reader: Reader,
    keyring: &Arc<Keyring>,
    pending_requests: &Mutex<PendingRequests>,
    progress: &Progress,
) -> Failure {
    let mut bytes_since_yield = 0;
    loop {
        let frame = match reader.receive().await {
            Ok(frame) => frame,
            Err(failure) => return failure,
        };
        progress.record_response();

        let mut undecoded_bytes = &*frame;
        let mut has_reloaded_key = false;
        while !undecoded_bytes.is_empty() {
            let Ok(mut response) = Response::decode(&mut undecoded_bytes) else {
                return Failure::Lost("the peer is not a danube-raft node".to_owned());
            };
            if let Some(error) = response
                .result
                .as_mut()
                .err()
                .filter(|error| error.status == UNAUTHENTICATED)
            {
                if !std::mem::replace(&mut has_reloaded_key, true) {
                    reload_key(keyring, progress).await;
                }
                if progress.is_key_replaced.load(Ordering::Relaxed) {
                    error.status = ACCESS_KEY_REPLACED;
                }
            }
            lock_mutex(pending_requests).deliver(response);
        }

        // Decoding a megabyte of events takes milliseconds, and the next frame may be ready. Let other tasks run.
        bytes_since_yield += frame.len();
        if bytes_since_yield >= MAX_FRAME_BYTES {
            bytes_since_yield = 0;
            yield_now().await;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::inbox::Inbox;
    use crate::key::KeySource;
    use crate::wire::zmtp::tests::{accept, listen, with_timeout, WAIT_LIMIT};

    pub fn open(endpoint: &str, key_source: &KeySource) -> Connection {
        let keyring = Arc::new(Keyring::new(key_source).unwrap());
        let (handshake_timeout, io_thread) = (HandshakeTimeout::default(), IoThread::default());
        Connection::open(endpoint.into(), keyring, handshake_timeout, Arc::default(), io_thread)
    }

    fn message(id: u64, size: usize, inbox: &Inbox<Notification>) -> Message {
        Message::new(id, vec![0xc0; size], ExpectedResponses::One, inbox.sender())
    }

    pub async fn next(inbox: &mut Inbox<Notification>) -> Notification {
        // `Notification::Sent` does not wake the receiver.
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        let poll = async {
            loop {
                tokio::select! {
                    notification = inbox.receive() => return notification,
                    _ = ticks.tick() => {}
                }
            }
        };
        timeout(WAIT_LIMIT, poll).await.expect("no notification arrived")
    }

    #[tokio::test(start_paused = true)]
    async fn handshake_timeout_doubles_until_a_handshake_succeeds() {
        let shared_timeout = HandshakeTimeout::default();
        for (slack_s, limits_s) in [(0, [2, 4, 8, 10]), (1, [3, 6, 10, 10])] {
            for limit_s in limits_s {
                let handshake_timeout = shared_timeout.with_slack(Duration::from_secs(slack_s));
                let started_at = Instant::now();
                assert!(handshake_timeout.run::<()>(std::future::pending()).await.is_none());
                assert_eq!(started_at.elapsed().as_secs(), limit_s);
            }
            assert!(shared_timeout.run(async { Ok(()) }).await.is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn fleet_connects_although_concurrent_handshakes_exceed_the_time_limit() {
        let in_flight_count = AtomicU32::new(0);
        let handshake = || async {
            in_flight_count.fetch_add(1, Ordering::Relaxed);
            let mut progress = 0.0;
            for _ in 0..30 {
                if progress < 1.0 {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    progress += 1.0 / f64::from(in_flight_count.load(Ordering::Relaxed));
                }
            }
            in_flight_count.fetch_sub(1, Ordering::Relaxed);
            (progress >= 1.0).then_some(()).ok_or(Failure::Lost(String::new()))
        };
        let clients = (0..80).map(|_| async {
            let handshake_timeout = HandshakeTimeout::default().with_slack(Duration::from_secs(2));
            while !matches!(handshake_timeout.run(handshake()).await, Some(Ok(()))) {
                handshake_timeout.back_off().await;
            }
        });
        let fleet = futures_util::future::join_all(clients);
        assert!(timeout(Duration::from_secs(300), fleet).await.is_ok());
    }

    #[tokio::test]
    async fn lost_connection_notifies_all_pending_requests() {
        let (listener, endpoint) = listen().await;
        let connection = open(&endpoint, &KeySource::Nothing);
        let mut inbox = Inbox::new();
        // More data than the kernel buffers for a node that does not read.
        let ids = 1..=20;
        for id in ids.clone() {
            assert!(connection.send(message(id, 1_500_000, &inbox)));
        }
        let node = accept(&listener).await;
        assert!(matches!(next(&mut inbox).await, Notification::Sent(..)));
        drop(node);
        let mut lost_ids = Vec::new();
        while lost_ids.len() < ids.clone().count() {
            if let Notification::Lost(id, _) = next(&mut inbox).await {
                lost_ids.push(id);
            }
        }
        lost_ids.sort_unstable();
        assert!(lost_ids.into_iter().eq(ids));
        assert!(connection.is_closed() && !connection.send(message(21, 1, &inbox)));
    }

    #[tokio::test]
    async fn message_withdrawn_from_the_send_queue_is_not_sent() {
        let (listener, endpoint) = listen().await;
        let connection = open(&endpoint, &KeySource::Nothing);
        let mut inbox = Inbox::new();
        let withdrawn_message = message(1, 10, &inbox);
        assert!(withdrawn_message.send_token.claim());
        assert!(connection.send(withdrawn_message) && connection.send(message(2, 3, &inbox)));
        let (_writer, mut reader) = accept(&listener).await;
        assert_eq!(reader.receive().await.unwrap().len(), 3);
        assert!(matches!(next(&mut inbox).await, Notification::Sent(..)));
    }

    #[tokio::test]
    async fn connection_closes_when_its_last_handle_is_dropped() {
        let (listener, endpoint) = listen().await;
        let connection = open(&endpoint, &KeySource::Nothing);
        let (_writer, mut reader) = accept(&listener).await;
        drop(connection);
        assert!(with_timeout(reader.receive()).await.is_err());
    }

    #[tokio::test]
    async fn abandoned_requests_are_removed_from_the_pending_table() {
        let mut pending_requests = PendingRequests::default();
        let inbox = Inbox::new();
        pending_requests.add(&message(0, 1, &inbox));
        for id in 1..=10_000 {
            pending_requests.add(&message(id, 1, &Inbox::new()));
        }
        let requests = pending_requests.requests;
        assert!(requests.contains_key(&0) && requests.len() <= 2 * MAX_FRAME_REQUESTS);
    }

    #[tokio::test]
    async fn unresolvable_host_name_is_reported() {
        // The name is syntactically invalid, so no DNS query is sent.
        let mut inbox = Inbox::new();
        assert!(open("a..b:7750", &KeySource::Nothing).send(message(1, 1, &inbox)));
        match next(&mut inbox).await {
            Notification::Lost(1, Failure::Lost(cause)) if cause.starts_with("cannot resolve \"a..b\"") => {}
            other => panic!("{other:?}"),
        }
    }

    /// Shutting down a runtime closes its connections, so that no request waits on them forever.
    #[test]
    fn connection_closes_when_its_runtime_shuts_down() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let owner_runtime = builder.enable_all().build().unwrap();
        let (connection, _listener) = owner_runtime.block_on(async {
            let (listener, endpoint) = listen().await;
            (open(&endpoint, &KeySource::Nothing), listener)
        });
        assert!(!connection.is_closed());
        drop(owner_runtime);
        assert!(connection.is_closed());
    }
}
