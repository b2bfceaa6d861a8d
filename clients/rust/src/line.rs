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

use crate::batching::Batching;
use crate::inbox::Sender;
use crate::io_thread::IoThread;
use crate::key::Keyring;
use crate::session::locked;
use crate::wire::zmtp::{shake_hands, Failure, Reader, Writer};
use crate::wire::{Answer, FRAME_BYTES, FRAME_REQUESTS};

/// The timeout for the TCP connect and the handshake.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// A connection is considered lost when the peer has been unreachable for this long.
const VANISHED: Duration = Duration::from_secs(4);

/// A notification from the connection to a request.
#[derive(Debug)]
pub(crate) enum News {
    /// The message left the send queue at this time. This notification does not wake the request.
    Sent(Instant),
    Answer(Answer),
    /// The connection that this request needs was refused or lost.
    Lost(u64, Failure),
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
    pub news: Sender<News>,
}

/// A handle to a connection's send queue.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    queue: UnboundedSender<Message>,
    has_connected: Arc<AtomicBool>,
}

impl Line {
    /// Spawns the connection's task, which keeps `io_thread` running until the last queued message is sent.
    pub fn open(endpoint: Arc<str>, keyring: Arc<Keyring>, batching: Arc<Batching>, io_thread: IoThread) -> Line {
        let (queue, messages) = unbounded_channel();
        let line = Line {
            queue,
            has_connected: Arc::default(),
        };
        let has_connected = line.has_connected.clone();
        tokio::spawn(async move {
            serve(endpoint, keyring, &batching, messages, &has_connected).await;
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
    batching: &Batching,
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
                failure = send_all(writer, batching, &mut messages, &mut held, &waiting) => failure,
                failure = receive_all(reader, &waiting) => failure,
            }
        }
        Err(failure) => failure,
    };
    tracing::debug!("{endpoint}: {failure:?}");
    messages.close();
    for (id, (news, _)) in locked(&waiting.0).answers.drain() {
        news.send(News::Lost(id, failure.clone()));
    }
    let lose = |message: Message| {
        message.news.send(News::Lost(message.id, failure.clone()));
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
    answers: HashMap<u64, (Sender<News>, Expects)>,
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
                !news.send(News::Answer(answer)) || is_last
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
    batching: &Batching,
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
        batching.wait(|| messages.len()).await;
        let mut frame = Vec::new();
        let (mut count, now) = (0, Instant::now());
        while let Some(mut message) = next.take() {
            if count == FRAME_REQUESTS || (count > 0 && frame.len() + message.body.len() > FRAME_BYTES) {
                *held = Some(message);
                break;
            }
            if message.ticket.take() {
                count += 1;
                waiting.add(&message);
                // Report this before writing, so that it precedes the response on the same channel.
                message.news.send_without_waking(News::Sent(now));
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
pub(crate) mod tests {
    use super::*;
    use crate::inbox::Inbox;
    use crate::key::Source;
    use crate::wire::zmtp::tests::{accept, listen};

    const LIMIT: Duration = Duration::from_secs(10);

    fn open(endpoint: &str) -> Line {
        let keyring = Arc::new(Keyring::new(Source::Nothing).unwrap());
        Line::open(endpoint.into(), keyring, Arc::default(), IoThread::default())
    }

    fn message(id: u64, size: usize, inbox: &Inbox<News>) -> Message {
        Message {
            id,
            body: vec![0xc0; size],
            expects: Expects::One,
            ticket: Ticket::default(),
            news: inbox.sender(),
        }
    }

    pub async fn next(arriving: &mut Inbox<News>) -> News {
        // `News::Sent` does not wake the receiver.
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        let poll = async {
            loop {
                tokio::select! {
                    news = arriving.receive() => return news,
                    _ = ticks.tick() => {}
                }
            }
        };
        timeout(LIMIT, poll).await.expect("no news")
    }

    #[tokio::test]
    async fn who_waits_for_a_lost_connection_is_told() {
        let (port, endpoint) = listen().await;
        let line = open(&endpoint);
        let mut arriving = Inbox::new();
        // More data than the kernel buffers for a node that does not read.
        let all = 1..=20;
        for id in all.clone() {
            assert!(line.send(message(id, 1_500_000, &arriving)));
        }
        let node = accept(&port).await;
        assert!(matches!(next(&mut arriving).await, News::Sent(_)));
        drop(node);
        let mut lost = Vec::new();
        while lost.len() < all.clone().count() {
            if let News::Lost(id, _) = next(&mut arriving).await {
                lost.push(id);
            }
        }
        lost.sort_unstable();
        assert!(lost.into_iter().eq(all));
        assert!(line.has_ended() && !line.send(message(21, 1, &arriving)));
    }

    #[tokio::test]
    async fn a_message_that_was_withdrawn_is_not_sent() {
        let (port, endpoint) = listen().await;
        let line = open(&endpoint);
        let mut arriving = Inbox::new();
        let withdrawn = message(1, 10, &arriving);
        assert!(withdrawn.ticket.take());
        assert!(line.send(withdrawn) && line.send(message(2, 3, &arriving)));
        let (_writer, mut reader) = accept(&port).await;
        assert_eq!(reader.receive().await.unwrap().len(), 3);
        assert!(matches!(next(&mut arriving).await, News::Sent(_)));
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
        let arriving = Inbox::new();
        waiting.add(&message(0, 1, &arriving));
        for id in 1..=10_000 {
            waiting.add(&message(id, 1, &Inbox::new()));
        }
        let table = locked(&waiting.0);
        assert!(table.answers.contains_key(&0) && table.answers.len() <= 2 * FRAME_REQUESTS);
    }

    #[tokio::test]
    async fn a_name_without_an_address_is_told() {
        // The name is syntactically invalid, so no DNS query is sent.
        let mut arriving = Inbox::new();
        assert!(open("a..b:7750").send(message(1, 1, &arriving)));
        match next(&mut arriving).await {
            News::Lost(1, failure) => assert!(
                matches!(&failure, Failure::Lost(why) if why.starts_with("cannot resolve \"a..b\"")),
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
}
