//! A multiplexed connection to one endpoint, shared by all requests and watches of a client.
//!
//! One task owns the connection for its whole lifetime and never reconnects. When the connection fails, all pending
//! requests are notified, and the next user of the endpoint opens a new connection. No request is left waiting for a
//! response that was lost.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::select_ok;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{lookup_host, TcpStream};
use tokio::sync::mpsc::{unbounded_channel, UnboundedReceiver, UnboundedSender};
use tokio::task::yield_now;
use tokio::time::{timeout, Instant};

use crate::io_thread::IoThread;
use crate::key::Keyring;
use crate::session::locked;
use crate::wire::zmtp::{shake_hands, Failure, Reader, Writer};
use crate::wire::{Answer, FRAME_BYTES, FRAME_REQUESTS};

/// The timeout for the TCP connect and the handshake.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// A connection is considered lost when the peer has been unreachable for this long.
const VANISHED: Duration = Duration::from_secs(4);
/// The longest time that a message waits for others to share its frame.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(1);

/// A notification from the connection to a request.
///
/// The payloads are boxed because each request has its own channel, which allocates 32 slots at once.
#[derive(Debug)]
pub(crate) enum News {
    Sent,
    Answer(Box<Answer>),
    /// The connection that this request needs was refused or lost.
    Lost(u64, Box<Failure>),
}

/// The number of responses that a message expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expects {
    Nothing,
    One,
    /// Any number of responses, until the first error.
    Stream,
}

/// Resolves the race between sending a message and withdrawing it. Only the first call of `take` returns true.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ticket(Arc<AtomicBool>);

impl Ticket {
    pub fn take(&self) -> bool {
        !self.0.swap(true, Ordering::Relaxed)
    }
}

#[derive(Debug)]
pub(crate) struct Message {
    pub id: u64,
    pub body: Vec<u8>,
    pub expects: Expects,
    pub ticket: Ticket,
    pub news: UnboundedSender<News>,
}

/// A handle to a connection's send queue.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    queue: UnboundedSender<Message>,
    has_connected: Arc<AtomicBool>,
}

impl Line {
    /// Spawns the connection's task, which keeps `io_thread` running until the last queued message is sent.
    pub fn open(endpoint: Arc<str>, keyring: Arc<Keyring>, io_thread: IoThread) -> Line {
        let (queue, messages) = unbounded_channel();
        let line = Line {
            queue,
            has_connected: Arc::default(),
        };
        let has_connected = line.has_connected.clone();
        tokio::spawn(async move {
            serve(endpoint, keyring, messages, &has_connected).await;
            drop(io_thread);
        });
        line
    }

    /// Queues a message to be sent once connected. Returns false if the connection is closed.
    pub fn send(&self, message: Message) -> bool {
        self.queue.send(message).is_ok()
    }

    pub fn has_ended(&self) -> bool {
        self.queue.is_closed()
    }

    pub fn is_connected(&self) -> bool {
        self.has_connected.load(Ordering::Relaxed) && !self.has_ended()
    }

    /// The number of handles. The client and each watch hold one while they use the connection, a request only briefly.
    pub fn owners(&self) -> usize {
        self.queue.strong_count()
    }
}

async fn serve(
    endpoint: Arc<str>,
    keyring: Arc<Keyring>,
    mut messages: UnboundedReceiver<Message>,
    has_connected: &AtomicBool,
) {
    let waiting = Waiting::default();
    // The first message of the next frame.
    let mut held = None;
    let failure = match connect(&endpoint, &keyring).await {
        Ok((writer, reader)) => {
            has_connected.store(true, Ordering::Relaxed);
            tokio::select! {
                failure = send_all(writer, &mut messages, &mut held, &waiting) => failure,
                failure = receive_all(reader, &waiting) => failure,
            }
        }
        Err(failure) => failure,
    };
    tracing::debug!("{endpoint}: {failure:?}");
    messages.close();
    for (id, (news, _)) in locked(&waiting.0).answers.drain() {
        let _ = news.send(News::Lost(id, failure.clone().into()));
    }
    let lose = |message: Message| {
        let _ = message.news.send(News::Lost(message.id, failure.clone().into()));
    };
    held.into_iter().for_each(lose);
    while let Some(message) = messages.recv().await {
        lose(message);
    }
}

/// Connects to all addresses of the endpoint concurrently, and keeps the first that completes the handshake.
async fn connect(endpoint: &Arc<str>, keyring: &Keyring) -> Result<(Writer, Reader), Failure> {
    let addresses = lookup_host(&**endpoint).await.map_err(|error| {
        let host = endpoint.rsplit_once(':').map_or("", |(host, _)| host);
        Failure::Lost(format!(
            "cannot resolve {host:?} ({error}); check the host name and the DNS settings"
        ))
    })?;
    let (key, source) = keyring.key_for(endpoint);
    let attempts: Vec<_> = addresses
        .map(|address| {
            let (key, source) = (key.as_ref(), &*source);
            Box::pin(async move {
                let stream = TcpStream::connect(address).await?;
                prepare(&stream)?;
                shake_hands(stream, key, source).await
            })
        })
        .collect();
    if attempts.is_empty() {
        return Err(Failure::Lost(format!("{endpoint} did not resolve to any address")));
    }
    let failure = match timeout(CONNECT_MAX, select_ok(attempts)).await {
        Ok(Ok((connection, _))) => return Ok(connection),
        Ok(Err(failure)) => failure,
        Err(_) => Failure::Lost(format!("timed out connecting to {endpoint}")),
    };
    match (failure, key) {
        (Failure::Refused(why), Some(key)) => {
            keyring.refused(endpoint, &key);
            Err(Failure::Refused(format!("{endpoint} {why}")))
        }
        (Failure::Refused(why), None) => Err(Failure::Refused(format!("{endpoint} {why}"))),
        (lost, _) => Err(lost),
    }
}

/// Configures TCP so that the kernel detects a dead peer, whether the connection is idle or sending.
fn prepare(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let second = VANISHED / 4;
    let probes = TcpKeepalive::new().with_time(2 * second).with_interval(second);
    #[cfg(not(windows))]
    let probes = probes.with_retries(2);
    socket.set_tcp_keepalive(&probes)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(VANISHED))?;
    Ok(())
}

/// The requests that are waiting for responses, by request ID.
#[derive(Debug, Default)]
struct Waiting(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    answers: HashMap<u64, (UnboundedSender<News>, Expects)>,
    /// The table size at which abandoned requests are removed.
    sweep_at: usize,
}

impl Waiting {
    fn add(&self, message: &Message) {
        if message.expects == Expects::Nothing {
            return;
        }
        let mut table = locked(&self.0);
        if table.answers.len() >= table.sweep_at {
            table.answers.retain(|_, (news, _)| !news.is_closed());
            table.sweep_at = 2 * table.answers.len() + FRAME_REQUESTS;
        }
        table
            .answers
            .insert(message.id, (message.news.clone(), message.expects));
    }

    fn deliver(&self, answer: Answer) {
        let mut table = locked(&self.0);
        let id = answer.id;
        let is_last = match table.answers.get(&id) {
            Some((news, expects)) => {
                let is_last = *expects == Expects::One || answer.result.is_err();
                news.send(News::Answer(answer.into())).is_err() || is_last
            }
            None => false,
        };
        if is_last {
            table.answers.remove(&id);
        }
    }
}

/// Sends queued messages, batching as many as possible into each frame.
async fn send_all(
    mut writer: Writer,
    messages: &mut UnboundedReceiver<Message>,
    held: &mut Option<Message>,
    waiting: &Waiting,
) -> Failure {
    loop {
        let mut next = match held.take() {
            Some(message) => Some(message),
            None => messages.recv().await,
        };
        if next.is_none() {
            return Failure::Lost("the client was closed".to_owned());
        }
        wait_for_batch(messages).await;
        let mut frame = Vec::new();
        let mut count = 0;
        while let Some(mut message) = next.take() {
            if count == FRAME_REQUESTS || (count > 0 && frame.len() + message.body.len() > FRAME_BYTES) {
                *held = Some(message);
                break;
            }
            if message.ticket.take() {
                count += 1;
                waiting.add(&message);
                // Report this before writing, so that it precedes the response on the same channel.
                let _ = message.news.send(News::Sent);
                frame.append(&mut message.body);
            }
            next = messages.try_recv().ok();
        }
        if count > 0 {
            if let Err(error) = writer.send(&frame).await {
                return error.into();
            }
        }
    }
}

/// Yields while the queue grows, until it fills a frame or `BATCH_DELAY_MAX` has passed.
///
/// Callers that just got a response are about to send again, and a few large frames cost a node less CPU time than
/// many small frames.
async fn wait_for_batch(messages: &UnboundedReceiver<Message>) {
    let deadline = Instant::now() + BATCH_DELAY_MAX;
    let mut queued = usize::MAX;
    while queued != messages.len() && messages.len() < FRAME_REQUESTS && Instant::now() < deadline {
        queued = messages.len();
        yield_now().await;
    }
}

async fn receive_all(mut reader: Reader, waiting: &Waiting) -> Failure {
    let mut bytes_since_yield = 0;
    loop {
        let frame = match reader.receive().await {
            Ok(frame) => frame,
            Err(failure) => return failure,
        };
        let mut rest = &*frame;
        while !rest.is_empty() {
            match Answer::decode(&mut rest) {
                Ok(answer) => waiting.deliver(answer),
                Err(_) => return Failure::Lost("the peer is not a danube-raft node".to_owned()),
            }
        }
        // Decoding a megabyte of events takes milliseconds, and the next frame may be ready. Let other tasks run.
        bytes_since_yield += frame.len();
        if bytes_since_yield >= FRAME_BYTES {
            bytes_since_yield = 0;
            yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Source;
    use crate::wire::zmtp::tests::{accept, listen};

    const LIMIT: Duration = Duration::from_secs(10);

    fn open(endpoint: &str) -> Line {
        let keyring = Arc::new(Keyring::new(Source::Nothing).unwrap());
        Line::open(endpoint.into(), keyring, IoThread::start().unwrap())
    }

    fn message(id: u64, size: usize, news: &UnboundedSender<News>) -> Message {
        Message {
            id,
            body: vec![0xc0; size],
            expects: Expects::One,
            ticket: Ticket::default(),
            news: news.clone(),
        }
    }

    async fn next(arriving: &mut UnboundedReceiver<News>) -> News {
        timeout(LIMIT, arriving.recv()).await.expect("no news").unwrap()
    }

    #[tokio::test]
    async fn who_waits_for_a_lost_connection_is_told() {
        let (port, endpoint) = listen().await;
        let line = open(&endpoint);
        let (news, mut arriving) = unbounded_channel();
        // More data than the kernel buffers for a node that does not read.
        let all = 1..=20;
        for id in all.clone() {
            assert!(line.send(message(id, 1_500_000, &news)));
        }
        let node = accept(&port).await;
        assert!(matches!(next(&mut arriving).await, News::Sent));
        drop(node);
        let mut lost = Vec::new();
        while lost.len() < all.clone().count() {
            if let News::Lost(id, _) = next(&mut arriving).await {
                lost.push(id);
            }
        }
        lost.sort_unstable();
        assert!(lost.into_iter().eq(all));
        assert!(line.has_ended() && !line.send(message(21, 1, &news)));
    }

    #[tokio::test]
    async fn a_message_that_was_withdrawn_is_not_sent() {
        let (port, endpoint) = listen().await;
        let line = open(&endpoint);
        let (news, mut arriving) = unbounded_channel();
        let withdrawn = message(1, 10, &news);
        assert!(withdrawn.ticket.take());
        assert!(line.send(withdrawn) && line.send(message(2, 3, &news)));
        let (_writer, mut reader) = accept(&port).await;
        assert_eq!(reader.receive().await.unwrap().len(), 3);
        assert!(matches!(next(&mut arriving).await, News::Sent));
    }

    #[tokio::test]
    async fn a_connection_ends_with_its_last_owner() {
        let (port, endpoint) = listen().await;
        let line = open(&endpoint);
        let (_writer, mut reader) = accept(&port).await;
        drop(line);
        assert!(timeout(LIMIT, reader.receive()).await.unwrap().is_err());
    }

    #[tokio::test]
    async fn the_table_forgets_those_that_nobody_waits_for() {
        let waiting = Waiting::default();
        let (news, _arriving) = unbounded_channel();
        waiting.add(&message(0, 1, &news));
        for id in 1..=10_000 {
            let (news, _) = unbounded_channel();
            waiting.add(&message(id, 1, &news));
        }
        let table = locked(&waiting.0);
        assert!(table.answers.contains_key(&0) && table.answers.len() <= 2 * FRAME_REQUESTS);
    }

    #[tokio::test]
    async fn a_name_without_an_address_is_told() {
        // The name is syntactically invalid, so no DNS query is sent.
        let (news, mut arriving) = unbounded_channel();
        assert!(open("a..b:7750").send(message(1, 1, &news)));
        match next(&mut arriving).await {
            News::Lost(1, failure) => assert!(
                matches!(&*failure, Failure::Lost(why) if why.starts_with("cannot resolve \"a..b\"")),
                "{failure:?}"
            ),
            other => panic!("{other:?}"),
        }
    }

    /// Shutting down a runtime closes its connections, so that no request waits on them forever.
    #[test]
    fn a_line_ends_with_its_runtime() {
        let runtime = || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap()
        };
        let first = runtime();
        let (line, _port) = first.block_on(async {
            let (port, endpoint) = listen().await;
            (open(&endpoint), port)
        });
        assert!(!line.has_ended());
        drop(first);
        assert!(line.has_ended());
    }

    #[tokio::test]
    async fn batching_is_bounded_while_the_queue_keeps_growing() {
        let (queue, messages) = unbounded_channel();
        let (news, _arriving) = unbounded_channel();
        let produce = async {
            for id in 0..3 {
                queue.send(message(id, 1, &news)).unwrap();
                std::thread::sleep(BATCH_DELAY_MAX);
                yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = produce => panic!("the batch is still growing"),
            () = wait_for_batch(&messages) => {}
        }
    }
}
