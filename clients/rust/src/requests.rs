//! Request I/O: connection pooling, concurrency limits and cluster discovery. The retry policy is in the `call` module.
//!
//! Any thread may use `Requests::call`. The other async methods run on the client's I/O thread.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use rmpv::Value;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout_at, Instant};

use crate::batching::Batching;
use crate::call::{Attempt, Call, Reply, Request, CONNECT};
use crate::endpoints::{decide, Endpoints, Told};
use crate::error::{Error, Reason, Result};
use crate::inbox::Inbox;
use crate::io_thread::{receive_until, IoThread};
use crate::key::Keyring;
use crate::line::{Expects, Line, Message, News, Ticket};
use crate::session::{locked, Session, Write};
use crate::state;
use crate::wire::zmtp::Failure;
use crate::wire::{payload_bytes, Arguments};

/// The total weight of the writes in flight. A node appends the writes that arrive together as one entry, so a wide window saves CPU time.
const WRITES_MAX: usize = 1_024;
/// The weight of a write that is large or may touch many keys. With more than 256 such writes in flight, attempts would time out while they
/// wait in the node.
const HEAVY_WRITE: u32 = 4;
/// A write is large if its key and values together exceed this size.
const LIGHT_WRITE_BYTES: usize = 1_024;
/// Lock requests can block for a long time. They have their own limit so that they cannot starve reads.
const LOCKS_MAX: usize = 16_384;
/// Lease renewals have their own limit so that they do not wait behind a backlog of reads.
const RENEWALS_MAX: usize = 1_024;
const OTHERS_MAX: usize = 1_024;
/// The maximum number of watches per connection. A node accepts up to 1,000.
const WATCHES_MAX: usize = 500;
/// The maximum timeout, 24 days. Much longer deadlines could overflow the clock.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 24 * 60 * 60);
/// The timeout for fetching an endpoint's cluster ID.
const POLL: Duration = Duration::from_secs(1);
/// The delay before retrying a request that a node of another cluster rejected.
const AGAIN: Duration = Duration::from_millis(100);

/// The arguments of an empty range read, which needs no permission. The response carries the current revision and
/// confirms that the node serves reads.
pub(crate) fn read_nothing() -> Arguments {
    let (nil, no, empty) = (Value::Nil, Value::Boolean(false), Value::from(""));
    vec![
        empty.clone(),
        nil.clone(),
        nil.clone(),
        nil,
        no.clone(),
        no.clone(),
        no,
        empty.clone(),
        empty,
    ]
}

/// The connections, the session and the settings of a client.
pub(crate) struct Requests {
    pub io_thread: IoThread,
    pub session: Session,
    pub endpoints: Endpoints,
    pub timeout: Duration,
    pub consistency: &'static str,
    keyring: Arc<Keyring>,
    batching: Arc<Batching>,
    lines: Mutex<HashMap<Arc<str>, Vec<Line>>>,
    /// Held during cluster discovery. Contains the time and the result of the last attempt.
    finding: tokio::sync::Mutex<Option<(Instant, Result<()>)>>,
    writes: Semaphore,
    locks: Semaphore,
    renewals: Semaphore,
    others: Semaphore,
}

impl fmt::Debug for Requests {
    /// Prints only the endpoints, because applications log structs that contain a client.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.endpoints.names().join(","))
    }
}

impl Requests {
    pub fn new(endpoints: Endpoints, keyring: Keyring, timeout: Duration, consistency: &'static str) -> Requests {
        Requests {
            io_thread: IoThread::default(),
            session: Session::new(),
            endpoints,
            timeout: timeout.min(TIMEOUT_MAX),
            consistency,
            keyring: Arc::new(keyring),
            batching: Arc::default(),
            lines: Mutex::default(),
            finding: tokio::sync::Mutex::default(),
            writes: Semaphore::new(WRITES_MAX),
            locks: Semaphore::new(LOCKS_MAX),
            renewals: Semaphore::new(RENEWALS_MAX),
            others: Semaphore::new(OTHERS_MAX),
        }
    }

    /// Creates a request with this client's default settings.
    pub fn request(&self, op: &'static str, arguments: Arguments) -> Request {
        Request {
            op,
            arguments,
            timeout: self.timeout,
            consistency: Some(self.consistency),
            cluster_id: 0,
            once: false,
        }
    }

    /// Returns a connection to the endpoint with capacity for another watch, opening one if necessary.
    pub fn line(&self, endpoint: &Arc<str>) -> Line {
        let mut all = locked(&self.lines);
        all.retain(|_, lines| {
            lines.retain(|line| !line.has_ended());
            !lines.is_empty()
        });
        let lines = all.entry(endpoint.clone()).or_default();
        if let Some(line) = lines.iter().find(|line| line.owners() <= WATCHES_MAX) {
            return line.clone();
        }
        let line = Line::open(
            endpoint.clone(),
            self.keyring.clone(),
            self.batching.clone(),
            self.io_thread.clone(),
        );
        lines.push(line.clone());
        line
    }

    fn is_connected(&self, endpoint: &str) -> bool {
        let all = locked(&self.lines);
        all.get(endpoint)
            .is_some_and(|lines| lines.iter().any(Line::is_connected))
    }

    /// Submits a request to the I/O thread and waits for its outcome.
    pub async fn call(self: &Arc<Self>, request: Request) -> Result<Reply> {
        let requests = self.clone();
        let work = || async move {
            let is_write = request.is_write();
            let reply = requests.execute(request).await?;
            Ok((reply, is_write.then(|| requests.batching.track_result())))
        };
        self.io_thread.run(work).await.map(|(reply, _collected)| reply)
    }

    /// Runs a request, after determining which cluster to use if necessary.
    ///
    /// The rare steps are boxed to keep the future small, because every put and get allocates one.
    pub async fn execute(&self, mut request: Request) -> Result<Reply> {
        let started = Instant::now();
        let deadline = started + request.timeout;
        if self.endpoints.checked() && self.endpoints.is_time_to_look(started) {
            // Refresh the members first, because the current node may be partitioned from the others.
            Box::pin(self.find_members(request.timeout / 2)).await;
        }
        loop {
            if !self.endpoints.checked() {
                Box::pin(self.find_cluster(deadline)).await?;
            }
            request.timeout = left(deadline);
            let result = self.run(&self.endpoints, &request, CONNECT).await;
            let Err(Error::Rejected(Reason::ClusterIdMismatch, _)) = result else {
                return result;
            };
            // The request had no effect. A retry may go to another endpoint, or to another cluster.
            let has_changed = ![0, self.session.cluster_id()].contains(&request.cluster_id);
            // Retry only if there is time for a response. Otherwise a rejected write would become Uncertain.
            if has_changed || left(deadline) <= 2 * AGAIN {
                return result;
            }
            sleep(AGAIN).await;
        }
    }

    /// Discovers the endpoints of all members, because the configured nodes may all be replaced over time. Also moves
    /// away from a node that has no leader.
    pub async fn find_members(&self, within: Duration) {
        let mut request = self.request("members", Vec::new());
        request.timeout = POLL.min(within).max(Duration::from_millis(1));
        let Ok(mut reply) = self.run(&self.endpoints, &request, CONNECT).await else {
            return;
        };
        let (Value::Array(members), are_the_leaders) = (reply.result.next(), reply.result.next()) else {
            return;
        };
        let addresses: Vec<String> = members
            .iter()
            .flat_map(|member| member.as_map().into_iter().flatten())
            .filter(|(name, _)| name.as_str() == Some("client_addr"))
            .filter_map(|(_, address)| address.as_str().map(str::to_owned))
            .collect();
        self.endpoints.add_members(&addresses);
        if are_the_leaders.as_bool() != Some(true) {
            self.endpoints.silent(self.endpoints.place());
        }
    }

    /// Determines which cluster to use. Fails if the endpoints belong to two clusters that both have a leader.
    pub async fn find_cluster(&self, deadline: Instant) -> Result<()> {
        let asked = Instant::now();
        let Ok(mut found) = timeout_at(deadline, self.finding.lock()).await else {
            let text = "timed out fetching the cluster ID; the request was not sent".to_owned();
            return Err(Error::Rejected(Reason::NoConnection, text));
        };
        match &*found {
            // Reuse the result of a concurrent discovery, even a failure. Repeating it for each waiter is too slow.
            Some((at, result)) if *at >= asked => return result.clone(),
            _ if self.endpoints.checked() => return Ok(()),
            _ => {}
        }
        let until = Instant::now() + left(deadline) / 2;
        let mut told = self.poll(CONNECT, left(until)).await;
        if told.is_empty() && left(until) > CONNECT {
            // Retry with a longer connect timeout, in case the nodes or DNS have high latency.
            told = self.poll(POLL, left(until)).await;
        }
        let result = decide(&self.session, &self.endpoints, &told);
        *found = Some((Instant::now(), result.clone()));
        result
    }

    /// Fetches the cluster IDs of the configured endpoints or, if none responds, of the discovered endpoints.
    async fn poll(&self, connect: Duration, within: Duration) -> Vec<Told> {
        let names = self.endpoints.names();
        let given = self.endpoints.given();
        for places in [0..given, given..names.len()] {
            let asked = places.map(|place| self.cluster_of(place, &names[place], connect, within));
            // From this host, a member's advertised address may lead to a node of another cluster.
            let is_own = |each: &Told| each.place < given || each.cluster_id == self.session.cluster_id();
            let told: Vec<Told> = join_all(asked).await.into_iter().flatten().filter(is_own).collect();
            if !told.is_empty() {
                return told;
            }
        }
        Vec::new()
    }

    /// Fetches the cluster ID of one endpoint. `connect` is the connect timeout.
    async fn cluster_of(&self, place: usize, name: &Arc<str>, connect: Duration, within: Duration) -> Option<Told> {
        let mut request = self.request("leadership_poll", Vec::new());
        (request.timeout, request.once) = (POLL.min(within), true);
        let endpoint = Endpoints::new(vec![name.clone()]);
        let mut reply = self.run(&endpoint, &request, connect).await.ok()?;
        Some(Told {
            place,
            cluster_id: reply.cluster_id,
            has_leader: reply.result.number().is_ok_and(|leader| leader != 0),
            revision: reply.revision,
        })
    }

    /// Waits until the request is within the client's concurrency limits, and assigns the serial of a write.
    async fn admit(&self, request: &Request) -> (SemaphorePermit<'_>, Option<Write<'_>>) {
        let permits = match request.op {
            _ if request.is_write() => self.writes.acquire_many(weight(request)),
            "lock" => self.locks.acquire_many(1),
            "lease_keep_alive" => self.renewals.acquire_many(1),
            _ => self.others.acquire_many(1),
        };
        let permits = permits.await.expect("the semaphores are never closed");
        if request.is_write() {
            (permits, Some(self.session.begin_write().await))
        } else {
            (permits, None)
        }
    }

    /// Runs a request against these endpoints. If the future is dropped, attempts already sent may still take effect.
    async fn run(&self, endpoints: &Endpoints, request: &Request, connect: Duration) -> Result<Reply> {
        let (started, awake) = (Instant::now(), state::now());
        let Ok((_permits, write)) = timeout_at(started + request.timeout, self.admit(request)).await else {
            let text = "the request was not sent: this client has too many requests in flight".to_owned();
            return Err(Error::Rejected(Reason::Overloaded, text));
        };
        let mut call = Call::new(&self.session, endpoints, request, write, connect, started);
        let mut inbox = Inbox::new();
        let mut queued: Option<Queued> = None;
        loop {
            // The call times out only here, after everything that has arrived was processed below.
            if queued.is_none() {
                let now = Instant::now();
                call.suspended = state::now().saturating_sub(awake + (now - started));
                queued = call.next(now)?.map(|attempt| self.enqueue(attempt, &inbox));
            }
            loop {
                let until = queued.as_ref().map_or(call.wait_until, |queued| queued.check_at);
                match receive_until(until, inbox.receive()).await {
                    Some(News::Sent(at)) => {
                        queued = None;
                        call.sent(at);
                    }
                    Some(News::Answer(answer)) => {
                        if let Some(reply) = call.receive(answer, Instant::now())? {
                            return Ok(reply);
                        }
                    }
                    Some(News::Lost(id, failure)) => {
                        queued = queued.filter(|queued| queued.id != id);
                        call.unreachable(id, failure, Instant::now())?;
                    }
                    None => break,
                }
            }
            let Some(late) = &mut queued else { continue };
            let (now, is_connected) = (Instant::now(), self.is_connected(&late.endpoint));
            let limit = if is_connected {
                late.send_until
            } else {
                late.connect_until
            };
            if now < limit {
                late.check_at = limit;
            } else if let Some(withdrawn) = queued.take_if(|queued| queued.ticket.take()) {
                if is_connected {
                    call.stalled(now);
                } else {
                    call.unreachable(withdrawn.id, Failure::Lost(String::new()), now)?;
                }
            }
        }
    }

    /// Puts an attempt into the send queue of its endpoint. The connection reports on it to `inbox`.
    fn enqueue(&self, attempt: Attempt, inbox: &Inbox<News>) -> Queued {
        let (id, ticket) = (attempt.id, Ticket::default());
        let message = Message {
            id,
            body: attempt.body,
            expects: Expects::One,
            ticket: ticket.clone(),
            news: inbox.sender(),
        };
        if !self.line(&attempt.endpoint).send(message) {
            inbox.sender().send(News::Lost(id, Failure::Lost(String::new())));
        }
        Queued {
            id,
            endpoint: attempt.endpoint,
            check_at: attempt.connect_until.min(attempt.send_until),
            connect_until: attempt.connect_until,
            send_until: attempt.send_until,
            ticket,
        }
    }
}

/// An attempt that has not been sent yet. Dropping it withdraws the attempt, so that it cannot take effect later.
struct Queued {
    id: u64,
    endpoint: Arc<str>,
    /// When the request next checks whether the attempt was sent or has timed out.
    check_at: Instant,
    connect_until: Instant,
    send_until: Instant,
    ticket: Ticket,
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.ticket.take();
    }
}

/// The share of `WRITES_MAX` that a write takes.
fn weight(write: &Request) -> u32 {
    let has_one_key = matches!(
        write.op,
        "put" | "put_with_ttl" | "delete" | "compare_and_swap" | "allocate_id"
    );
    if has_one_key && payload_bytes(&write.arguments) <= LIGHT_WRITE_BYTES {
        1
    } else {
        HEAVY_WRITE
    }
}

fn left(deadline: Instant) -> Duration {
    deadline
        .saturating_duration_since(Instant::now())
        .max(Duration::from_millis(1))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::FutureExt as _;
    use tokio::net::TcpListener;
    use tokio::task::unconstrained;
    use tokio::time::timeout;

    use super::*;
    use crate::key::Source;
    use crate::wire::zmtp::tests::{accept, listen};
    use crate::wire::zmtp::Reader;

    const LIMIT: Duration = Duration::from_secs(10);
    const CLUSTER: u64 = 9;

    fn requests(names: &[&str], timeout: Duration) -> Arc<Requests> {
        let endpoints = Endpoints::parse(&names.join(",")).unwrap();
        let keyring = Keyring::new(Source::Nothing).unwrap();
        Arc::new(Requests::new(endpoints, keyring, timeout, "session"))
    }

    fn put(requests: &Requests) -> Request {
        requests.request("put", vec!["/k".into(), Value::Binary(b"v".to_vec())])
    }

    /// The names and ids of the requests in the next frame.
    async fn asked(reader: &mut Reader) -> Vec<(String, u64)> {
        let frame = timeout(LIMIT, reader.receive()).await.unwrap().unwrap();
        let (mut rest, mut all) = (&*frame, Vec::new());
        while !rest.is_empty() {
            let request = rmpv::decode::read_value(&mut rest).unwrap();
            all.push((request[1].as_str().unwrap().to_owned(), request[2].as_u64().unwrap()));
        }
        all
    }

    fn answer(id: u64) -> Vec<u8> {
        let fields = [1, id, 0, CLUSTER, 1, 1, 4, 4].map(Value::from).to_vec();
        let mut body = Vec::new();
        rmpv::encode::write_value(&mut body, &Value::Array(fields)).unwrap();
        body
    }

    #[tokio::test]
    async fn a_write_that_was_given_up_is_not_sent_later() {
        let (port, endpoint) = listen().await;
        let requests = requests(&[&endpoint], LIMIT);
        let mut given_up = Box::pin(requests.call(put(&requests)));
        assert!((&mut given_up).now_or_never().is_none());
        drop(given_up);
        let node = async {
            let (mut writer, mut reader) = accept(&port).await;
            let all = asked(&mut reader).await;
            writer.send(&answer(all[0].1)).await.unwrap();
            all
        };
        let read = requests.call(requests.request("get", vec!["/k".into()]));
        let (result, all) = futures_util::future::join(read, node).await;
        assert_eq!(result.unwrap().cluster_id, CLUSTER);
        assert_eq!(all.len(), 1);
        assert_eq!(all[0].0, "get");
    }

    /// Starts 2,000 copies of a write, and counts those that get a serial while no response arrives.
    async fn admitted(op: &'static str, arguments: Arguments) -> u64 {
        let (_port, endpoint) = listen().await;
        let requests = requests(&[&endpoint], LIMIT);
        let request = requests.request(op, arguments);
        let mut writes: Vec<_> = (0..2_000)
            .map(|_| Box::pin(unconstrained(requests.run(&requests.endpoints, &request, LIMIT))))
            .collect();
        assert!(writes.iter_mut().all(|write| write.now_or_never().is_none()));
        drop(writes);
        assert_eq!(
            requests.writes.available_permits(),
            WRITES_MAX,
            "cancelled writes free the window"
        );
        requests.session.low_water() - 1
    }

    #[tokio::test]
    async fn the_window_admits_more_light_writes_than_heavy_writes() {
        let put = |bytes| vec!["/k".into(), Value::Binary(vec![0; bytes])];
        assert_eq!(admitted("put", put(LIGHT_WRITE_BYTES - 2)).await, 1_024);
        assert_eq!(admitted("put", put(LIGHT_WRITE_BYTES - 1)).await, 256);
        assert_eq!(admitted("delete", vec!["/k".into()]).await, 1_024);
        assert_eq!(admitted("delete_prefix", vec!["/k".into()]).await, 256);
    }

    #[tokio::test]
    async fn a_thousand_requests_end_in_time_though_no_endpoint_reacts() {
        // The kernel accepts the connections, but no greeting is ever sent.
        let ports = [listen().await, listen().await, listen().await];
        let names = ports.each_ref().map(|(_, name)| &**name);
        let requests = requests(&names, Duration::from_millis(500));
        let began = Instant::now();
        let tasks: Vec<_> = (0..1_000)
            .map(|_| {
                let requests = requests.clone();
                tokio::spawn(async move { requests.call(put(&requests)).await.unwrap_err() })
            })
            .collect();
        for task in tasks {
            let error = timeout(LIMIT, task).await.expect("it hangs").unwrap();
            let is_overloaded = error.reason() == Some(Reason::Overloaded);
            assert!(
                is_overloaded || error.message().starts_with("no connection to"),
                "{error}"
            );
        }
        assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    }

    #[tokio::test]
    async fn who_has_less_time_does_not_wait_for_the_search_of_another_one() {
        let ports = [listen().await, listen().await];
        let names = ports.each_ref().map(|(_, name)| &**name);
        let requests = requests(&names, LIMIT);
        let mut patient = Box::pin(requests.call(put(&requests)));
        assert!((&mut patient).now_or_never().is_none());
        let mut hasty = put(&requests);
        hasty.timeout = Duration::from_millis(50);
        let began = Instant::now();
        let hasty = requests.call(hasty);
        let ended = tokio::select! {
            _ = patient => panic!("there is no node"),
            result = hasty => result.unwrap_err(),
        };
        assert_eq!(ended.reason(), Some(Reason::NoConnection));
        assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    }

    /// Responds to every message with garbage.
    async fn babble(port: TcpListener, connections: Arc<AtomicUsize>) {
        loop {
            let (mut writer, mut reader) = accept(&port).await;
            connections.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                while reader.receive().await.is_ok() && writer.send(b"\xc1\xff what?").await.is_ok() {}
            });
        }
    }

    #[tokio::test]
    async fn a_node_that_answers_garbage_is_tried_a_few_times() {
        let (port, endpoint) = listen().await;
        let connections = Arc::new(AtomicUsize::new(0));
        let node = tokio::spawn(babble(port, connections.clone()));
        let requests = requests(&[&endpoint], Duration::from_millis(600));
        let began = Instant::now();
        let error = timeout(LIMIT, requests.call(put(&requests)))
            .await
            .unwrap()
            .unwrap_err();
        assert!(matches!(error, Error::Uncertain(_)), "it may be a node: {error}");
        assert!(began.elapsed() >= Duration::from_millis(600));
        let count = connections.load(Ordering::Relaxed);
        assert!((2..20).contains(&count), "{count} connections");
        node.abort();
    }

    #[tokio::test]
    async fn the_longest_timeout_is_no_error() {
        let (port, endpoint) = listen().await;
        let requests = requests(&[&endpoint], Duration::MAX);
        let node = async {
            let (mut writer, mut reader) = accept(&port).await;
            let all = asked(&mut reader).await;
            writer.send(&answer(all[0].1)).await.unwrap();
            (writer, reader)
        };
        let (result, _node) = futures_util::future::join(requests.call(put(&requests)), node).await;
        assert_eq!(result.unwrap().revision, 4);
    }

    #[tokio::test]
    async fn full_send_queue_is_not_a_connection_failure() {
        let (port, endpoint) = listen().await;
        let requests = requests(&[&endpoint], Duration::from_millis(500));
        let (line, mut inbox) = (requests.line(&endpoint.into()), Inbox::new());
        // More data than the kernel buffers for a node that does not read.
        assert!(line.send(Message {
            id: 0,
            body: vec![0; 64 << 20],
            expects: Expects::Nothing,
            ticket: Ticket::default(),
            news: inbox.sender(),
        }));
        let _node = accept(&port).await;
        assert!(matches!(crate::line::tests::next(&mut inbox).await, News::Sent(_)));
        let error = requests.call(put(&requests)).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::Overloaded), "{error}");
    }

    #[tokio::test]
    async fn lease_renewal_does_not_wait_behind_reads() {
        let requests = requests(&["a:1"], LIMIT);
        requests.others.forget_permits(OTHERS_MAX);
        let is_admitted = |op| {
            requests
                .admit(&requests.request(op, Vec::new()))
                .now_or_never()
                .is_some()
        };
        assert!(!is_admitted("get") && is_admitted("lease_keep_alive"));
    }
}
