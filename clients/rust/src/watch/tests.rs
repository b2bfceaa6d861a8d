//! Tests of watches, and the scripted node that other unit tests use too.

use tokio::net::TcpListener;
use tokio::time::{advance, timeout};

use super::*;
use crate::session::random_below;
use crate::wire::zmtp::tests::{accept, demand_access_key, listen, with_timeout, WAIT_LIMIT};
use crate::wire::zmtp::{Reader, Writer};

pub const CLUSTER_ID: u64 = 9;

/// A request as received by the fake node.
#[derive(Debug)]
pub struct ReceivedRequest {
    pub op: String,
    pub id: u64,
    pub consistency: String,
    pub arguments: Vec<Value>,
}

/// A scripted node at the other end of a client's connection.
pub struct FakeNode {
    pub listener: TcpListener,
    pub endpoint: String,
    pub connection: Option<(Writer, Reader)>,
    received: VecDeque<ReceivedRequest>,
    clock_guard: Option<std::sync::mpsc::Sender<()>>,
}

impl FakeNode {
    pub async fn start() -> FakeNode {
        let (listener, endpoint) = listen().await;
        FakeNode {
            listener,
            endpoint,
            connection: None,
            received: VecDeque::new(),
            clock_guard: None,
        }
    }

    pub fn client(&self) -> Client {
        Client::builder(&self.endpoint).key_file("").build().unwrap()
    }

    /// Returns the next request for this operation, skipping all others.
    pub async fn expect_request(&mut self, op: &str) -> ReceivedRequest {
        loop {
            let next = timeout(WAIT_LIMIT, self.next()).await.expect(op);
            if next.op == op {
                return next;
            }
        }
    }

    /// The next request.
    pub async fn next(&mut self) -> ReceivedRequest {
        while self.received.is_empty() {
            let Some((_, reader)) = &mut self.connection else {
                self.connection = Some(accept(&self.listener).await);
                continue;
            };
            let Ok(frame) = reader.receive().await else {
                self.connection = None;
                continue;
            };
            let mut remainder = &*frame;
            while !remainder.is_empty() {
                let Ok(Value::Array(mut fields)) = rmpv::decode::read_value(&mut remainder) else {
                    panic!("the frame is not a request");
                };
                let arguments = fields.split_off(9);
                self.received.push_back(ReceivedRequest {
                    op: fields[1].as_str().unwrap().to_owned(),
                    id: fields[2].as_u64().unwrap(),
                    consistency: fields[4].as_str().expect("every request names its level").to_owned(),
                    arguments,
                });
            }
        }
        self.received.pop_front().unwrap()
    }

    /// Completes the handshake that replaces an overdue connection, and returns the old connection.
    pub async fn accept_replacement(&mut self, dispatcher: &Dispatcher) -> Option<(Writer, Reader)> {
        let endpoint = self.endpoint.as_str().into();
        let connection = dispatcher.pool.connection(&endpoint);
        dispatcher
            .pool
            .prepare_replacement(&endpoint, &connection, Instant::now());
        let replacement = with_timeout(accept(&self.listener)).await;
        while !connection.is_mute(Instant::now()) {
            tokio::task::yield_now().await;
        }
        self.connection.replace(replacement)
    }

    /// Responds to the next request for this operation.
    pub async fn serve(&mut self, op: &str, result: Vec<Value>) {
        let id = self.expect_request(op).await.id;
        self.respond(id, result).await;
    }

    pub async fn respond(&mut self, id: u64, result: Vec<Value>) {
        self.send(id, 0, result).await;
    }

    pub async fn send(&mut self, id: u64, status: u64, result: Vec<Value>) {
        let (writer, _) = self.connection.as_mut().unwrap();
        writer.send(&encode_response(id, status, &result)).await.unwrap();
    }

    pub async fn send_events(&mut self, watch: u64, events: Vec<Value>, has_more: bool) {
        let last_revision = events.last().unwrap()[1][3].clone();
        let result = vec![0.into(), Value::Array(events), last_revision, has_more.into()];
        self.respond(watch, result).await;
    }

    pub async fn send_progress(&mut self, watch: u64, revision: u64) {
        self.respond(watch, vec![1.into(), revision.into()]).await;
    }
}

pub fn encode_response(id: u64, status: u64, result: &[Value]) -> Vec<u8> {
    let header = [1, id, status, CLUSTER_ID, 1, 1, 4].map(Value::from);
    let mut body = Vec::new();
    rmpv::encode::write_value(&mut body, &Value::Array([&header[..], result].concat())).unwrap();
    body
}

/// Counts how often other tasks are scheduled while `future` runs.
pub async fn count_yields(future: impl Future) -> usize {
    let mut yield_count = 0;
    let other_task = async {
        loop {
            tokio::task::yield_now().await;
            yield_count += 1;
        }
    };
    tokio::select! {
        _ = future => {}
        () = other_task => {}
    }
    yield_count
}

pub fn put(key: &str, revision: u64, size: usize) -> Value {
    let value = Value::Binary(vec![b'x'; size]);
    let numbers = [revision, revision, 1, 0, 0].map(Value::from);
    let record = [&[key.into(), value], &numbers[..]].concat();
    Value::Array(vec![0.into(), Value::Array(record), Value::Nil])
}

/// The result of a listing whose only key was created at `revision`.
pub fn listing(key: &str, revision: u64) -> Vec<Value> {
    let records = Value::Array(vec![put(key, revision, 1)[1].clone()]);
    vec![records, Value::Nil, revision.into(), 1.into()]
}

/// The keys of the next events, and the revision after them.
async fn next_keys(changes: &mut Watch) -> (Vec<String>, u64) {
    loop {
        let events = with_timeout(changes.changes()).await.unwrap().unwrap();
        if !events.is_empty() {
            let keys = events.into_iter().map(|event| event.record.key);
            return (keys.collect(), changes.revision());
        }
    }
}

/// Starts a node and a watch there. Also returns the ID of the watch.
async fn open_watch(start_revision: u64) -> (FakeNode, Client, Watch, u64) {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let changes = store.watch("/a").from(start_revision).await.unwrap();
    let request = node.expect_request("watch").await;
    assert_eq!(request.arguments[2], CREDIT_WINDOW_BYTES.into());
    (node, store, changes, request.id)
}

fn keys(names: &[&str]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

#[tokio::test]
async fn revision_split_across_frames_arrives_whole_despite_progress_marks() {
    let (mut node, _store, mut changes, watch) = open_watch(5).await;
    node.send_progress(watch, 4).await;
    node.send_events(watch, vec![put("/a1", 5, 1), put("/a2", 6, 1)], true)
        .await;
    node.send_progress(watch, 5).await;
    node.send_events(watch, vec![put("/a3", 6, 1)], true).await;
    node.send_progress(watch, 5).await;
    node.send_events(watch, vec![put("/a4", 6, 1), put("/a5", 7, 1)], false)
        .await;
    assert_eq!(next_keys(&mut changes).await, (keys(&["/a1"]), 5));
    assert_eq!(next_keys(&mut changes).await, (keys(&["/a2", "/a3", "/a4", "/a5"]), 7));
    // With `latest`, the rest of a revision may be superseded before it is sent.
    node.send_events(watch, vec![put("/a6", 8, 1)], true).await;
    node.send_progress(watch, 9).await;
    assert_eq!(next_keys(&mut changes).await, (keys(&["/a6"]), 9));
}

#[tokio::test]
async fn rejection_of_a_watch_ends_the_outage() {
    for demands_access_key in [false, true] {
        let mut node = FakeNode::start().await;
        let store = node.client();
        store.0.endpoints.record_failure(0, Instant::now());
        let mut changes = store.watch("/a").from(5).in_cluster(CLUSTER_ID + 1).await.unwrap();
        let reject = async {
            loop {
                if demands_access_key {
                    demand_access_key(&node.listener, u64::MAX).await;
                } else {
                    let watch = node.expect_request("watch").await.id;
                    node.send_progress(watch, 4).await;
                }
            }
        };
        tokio::select! {
            () = reject => {}
            event = timeout(WAIT_LIMIT, changes.next()) => assert!(event.unwrap().unwrap().is_err()),
        }
        assert!(!store.0.endpoints.with_pacing(|pacing| pacing.is_in_outage()));
    }
}

/// Serves a watch with random frame sizes, interleaved progress marks and random disconnects.
async fn serve_with_faults(mut node: FakeNode, history: Vec<(u64, String)>) {
    let final_revision = history.last().unwrap().0;
    loop {
        let request = node.expect_request("watch").await;
        let from = request.arguments[1].as_u64().unwrap();
        let mut offset = history.partition_point(|(revision, _)| *revision < from);
        while random_below(8) > 0 {
            let revision_at = |offset: usize| history.get(offset).map_or(final_revision + 1, |event| event.0);
            if random_below(3) == 0 {
                node.send_progress(request.id, revision_at(offset) - 1).await;
            }
            let end_offset = history
                .len()
                .min(offset + 1 + usize::try_from(random_below(6)).unwrap());
            if offset < end_offset {
                let has_more = revision_at(end_offset) == revision_at(end_offset - 1);
                let events = history[offset..end_offset]
                    .iter()
                    .map(|(revision, key)| put(key, *revision, 1));
                node.send_events(request.id, events.collect(), has_more).await;
                offset = end_offset;
            }
        }
        if random_below(2) == 0 {
            node.connection = None;
        } else {
            node.send(request.id, 13, vec!["full".into(), Value::Nil]).await;
        }
    }
}

#[tokio::test]
async fn events_arrive_once_and_in_order_under_random_faults() {
    // Revisions of 1 to 9 events, and some without any.
    let mut history = Vec::new();
    for revision in (5..105).filter(|_| random_below(4) > 0) {
        history.extend((0..=random_below(9)).map(|number| (revision, format!("/a{number}"))));
    }
    let node = FakeNode::start().await;
    let store = node.client();
    let server_task = tokio::spawn(serve_with_faults(node, history.clone()));
    let mut changes = store.watch("/a").from(5).await.unwrap();
    let mut delivered = Vec::new();
    while delivered.len() < history.len() {
        let reads_single_event = random_below(2) == 0;
        let events = if reads_single_event {
            vec![with_timeout(changes.next()).await.unwrap().unwrap()]
        } else {
            with_timeout(changes.changes()).await.unwrap().unwrap()
        };
        let records = events.into_iter().map(|event| event.record);
        delivered.extend(records.map(|record| (record.mod_revision, record.key)));
        assert_eq!(delivered, history[..delivered.len()]);
        // A new watch could continue from here, and would miss nothing.
        let complete_count = history.partition_point(|(revision, _)| *revision <= changes.revision());
        assert!(complete_count == delivered.len() || (reads_single_event && complete_count < delivered.len()));
    }
    server_task.abort();
}

#[tokio::test]
async fn future_start_revision_does_not_raise_the_session_revision() {
    let (mut node, store, mut changes, watch) = open_watch(1_000).await;
    node.send_progress(watch, 4).await;
    assert_eq!(with_timeout(changes.changes()).await, Some(Ok(Vec::new())));
    assert_eq!(store.0.session.seen_revision(), Some((CLUSTER_ID, 4)));
}

#[tokio::test]
async fn flow_control_credit_is_granted_as_events_are_consumed() {
    let (mut node, _store, mut changes, watch) = open_watch(5).await;
    let size = usize::try_from(CREDIT_WINDOW_BYTES).unwrap();
    // Each frame ends in the middle of a revision, as with many large ones.
    node.send_events(watch, vec![put("/a1", 5, size), put("/a2", 6, 1)], true)
        .await;
    let early_credit = timeout(Duration::from_millis(200), node.expect_request("watch_credit")).await;
    assert!(
        early_credit.is_err(),
        "credit was granted for unconsumed events: {early_credit:?}"
    );
    next_keys(&mut changes).await;
    let arguments = node.expect_request("watch_credit").await.arguments;
    assert!(arguments[1].as_u64().unwrap() >= size as u64);
    // A partial revision cannot be consumed, so its credit is returned immediately.
    node.send_events(watch, vec![put("/a3", 6, size)], true).await;
    let arguments = node.expect_request("watch_credit").await.arguments;
    assert!(arguments[1].as_u64().unwrap() >= size as u64);
}

#[tokio::test]
async fn resumed_watch_withholds_credit_for_unconsumed_events() {
    let (mut node, _store, mut changes, watch) = open_watch(5).await;
    let size = usize::try_from(CREDIT_WINDOW_BYTES).unwrap();
    node.send_events(watch, vec![put("/a1", 5, size)], false).await;
    node.send(watch, 13, vec!["full".into(), Value::Nil]).await;
    let arguments = node.expect_request("watch").await.arguments;
    assert_eq!((arguments[1].as_u64(), arguments[2].as_u64()), (Some(6), Some(0)));
    next_keys(&mut changes).await;
    let arguments = node.expect_request("watch_credit").await.arguments;
    assert_eq!(arguments[1].as_u64(), Some(size as u64));
}

#[tokio::test]
async fn progress_request_is_sent_once_and_causes_no_failover() {
    let (mut node, _store, changes, watch) = open_watch(5).await;
    node.expect_request("watch_progress").await;
    node.send_progress(watch, 4).await;
    changes.request_progress();
    node.expect_request("watch_progress").await;
    node.send_progress(watch, 4).await;
    let next = timeout(PROGRESS_TIMEOUT + Duration::from_millis(500), node.next()).await;
    assert!(next.is_err(), "{next:?}");
}

#[tokio::test]
async fn dropped_watch_is_cancelled_on_the_node() {
    let (mut node, _store, changes, watch) = open_watch(5).await;
    node.send_progress(watch, 4).await;
    drop(changes);
    let arguments = node.expect_request("watch_cancel").await.arguments;
    assert_eq!(arguments[0].as_u64(), Some(watch));
}

#[tokio::test]
async fn unread_watch_queues_a_bounded_number_of_progress_marks() {
    let (mut node, store, mut changes, watch) = open_watch(5).await;
    for revision in 4..1_000 {
        node.send_progress(watch, revision).await;
    }
    node.send_events(watch, vec![put("/a1", 1_000, 1)], false).await;
    while store.0.session.seen_revision() != Some((CLUSTER_ID, 1_000)) {
        tokio::task::yield_now().await;
    }
    assert!(changes.receiver.len() as u64 <= MAX_QUEUED_PROGRESS_MARKS + 1);
    assert_eq!(next_keys(&mut changes).await, (keys(&["/a1"]), 1_000));
}

#[tokio::test]
async fn client_that_only_watches_discovers_new_members() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let task = create_watch(store.clone(), Vec::new(), 5, CLUSTER_ID).0;
    tokio::time::pause();
    task.maybe_discover_members();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
    task.maybe_discover_members();
    let fields = [("raft_addr", "b:1"), ("client_addr", "b:2"), ("kind", "voter")];
    let mut member = fields.map(|(name, value)| (name.into(), value.into())).to_vec();
    member.push(("node_id".into(), 1.into()));
    let members = Value::Array(vec![Value::Map(member)]);
    node.serve("members", vec![members]).await;
    let discovery = async {
        while store.0.endpoints.count() < 2 {
            tokio::task::yield_now().await;
        }
    };
    with_timeout(discovery).await;
}

#[tokio::test]
async fn reading_a_large_revision_yields_to_other_tasks() {
    const EVENT_COUNT: usize = 10 * EVENTS_PER_YIELD;
    let store = FakeNode::start().await.client();
    let events: Vec<_> = (0..EVENT_COUNT)
        .map(|number| put(&format!("/a{number}"), 5, 1))
        .collect();

    let mut task = create_watch(store.clone(), Vec::new(), 5, CLUSTER_ID).0;
    let frame = encode_response(1, 0, &[0.into(), Value::Array(events.clone()), 5.into(), false.into()]);
    let mut frame = Response::decode(&mut &*frame).unwrap().result.unwrap();
    assert!(count_yields(task.decode_frame(&mut frame, 1)).await >= EVENT_COUNT / EVENTS_PER_YIELD - 1);

    let (mut node, _store, mut changes, watch) = open_watch(5).await;
    node.send_events(watch, events, false).await;
    changes.next().await.unwrap().unwrap();
    let read_remaining = async {
        for _ in 1..EVENT_COUNT {
            changes.next().await.unwrap().unwrap();
        }
    };
    assert!(count_yields(read_remaining).await >= EVENT_COUNT / EVENTS_PER_YIELD - 1);
}

#[tokio::test]
async fn watch_returns_an_error_after_its_task_panics() {
    // A task that panics drops its sender.
    let (_, mut changes) = create_watch(FakeNode::start().await.client(), Vec::new(), 5, CLUSTER_ID);
    assert!(changes.next().await.unwrap().is_err());
    assert_eq!(changes.next().await, None);
}

/// Stops Tokio's paused clock from advancing automatically while a test waits for a socket. After `WAIT_LIMIT` of real
/// time, the clock runs again, so that the test's timeouts fire.
pub fn hold_clock() -> std::sync::mpsc::Sender<()> {
    let (guard, release_signal) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || release_signal.recv_timeout(WAIT_LIMIT));
    guard
}

/// Starts two nodes, and a client that prefers the first. Its tasks run wherever the test starts them.
/// The second node holds the clock.
pub async fn start_two_nodes() -> (Arc<Dispatcher>, FakeNode, FakeNode) {
    let (first, mut second) = (FakeNode::start().await, FakeNode::start().await);
    second.clock_guard = Some(hold_clock());
    let builder = Client::builder(&format!("{},{}", first.endpoint, second.endpoint));
    let dispatcher = builder.key_file("").build().unwrap().0;
    dispatcher.session.observe_revision(CLUSTER_ID, 4);
    dispatcher.endpoints.set_cluster_known(true);
    (dispatcher, first, second)
}

impl FakeNode {
    /// Returns the operations that the client has sent here and that the test has not read.
    pub async fn drain(&mut self, dispatcher: &Dispatcher) -> Vec<String> {
        let requests = self.drain_requests(dispatcher).await;
        requests.into_iter().map(|request| request.op).collect()
    }

    /// Like `drain`, but returns the whole requests.
    pub async fn drain_requests(&mut self, dispatcher: &Dispatcher) -> Vec<ReceivedRequest> {
        let (mut requests, mut inbox) = (Vec::new(), Inbox::new());
        // After the first round trip, the client has received all earlier responses. The second collects its reactions.
        for _ in 0..2 {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            let body = encode("end", &Header::default(), &[]);
            let message = Message::new(0, body, ExpectedResponses::One, inbox.sender());
            dispatcher.pool.connection(&self.endpoint.as_str().into()).send(message);
            loop {
                match with_timeout(self.next()).await {
                    request if request.op == "end" => break,
                    request => requests.push(request),
                }
            }
            self.respond(0, Vec::new()).await;
            while let Notification::Sent(..) = with_timeout(inbox.receive()).await {}
        }
        requests
    }
}

/// Starts watches at revision 5 on a node, and waits until they have received a progress mark.
async fn start_watches(dispatcher: &Arc<Dispatcher>, node: &mut FakeNode, count: usize) -> Vec<Watch> {
    let mut watches = Vec::new();
    for _ in 0..count {
        let client = Client(dispatcher.clone(), node.client().1);
        let arguments = client.watch("/a").arguments();
        let mut watch = start_watch(client, arguments, Some(5), 0).await.unwrap();
        let id = node.expect_request("watch").await.id;
        node.send_progress(id, 4).await;
        watch.changes().await.unwrap().unwrap();
        watches.push(watch);
    }
    node.drain(dispatcher).await;
    watches
}

/// Advances the clock, and returns the check that the node gets after exactly this delay.
async fn await_check(node: &mut FakeNode, dispatcher: &Dispatcher, delay_ms: u64) -> ReceivedRequest {
    advance(Duration::from_millis(delay_ms - 1)).await;
    assert!(!node.drain(dispatcher).await.contains(&"range".to_owned()));
    advance(Duration::from_millis(2)).await;
    let check = node.expect_request("range").await;
    assert_eq!(check.consistency, "linearizable");
    check
}

#[tokio::test(start_paused = true)]
async fn watches_on_a_healthy_node_share_one_check_until_they_are_dropped() {
    let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
    let watches = start_watches(&dispatcher, &mut node, 20).await;
    for round in 0..3 {
        let check = await_check(&mut node, &dispatcher, 500).await;
        if round == 0 {
            // The checks must continue if the node rejects this request.
            let id = node.expect_request("watch_heartbeat").await.id;
            node.send(id, 1, Vec::new()).await;
        }
        node.respond(check.id, Vec::new()).await;
        assert_eq!(node.drain(&dispatcher).await, [""; 0]);
    }
    drop(watches);
    node.drain(&dispatcher).await;
    advance(Duration::from_secs(1)).await;
    assert_eq!(node.drain(&dispatcher).await, [""; 0]);
    assert_eq!(other_node.drain(&dispatcher).await, [""; 0]);
    assert_eq!(Arc::strong_count(&dispatcher), 1);
}

#[tokio::test(start_paused = true)]
async fn heartbeat_postpones_the_check_from_when_the_node_was_current() {
    let (dispatcher, mut node, _other_node) = start_two_nodes().await;
    let _watches = start_watches(&dispatcher, &mut node, 1).await;
    let check = await_check(&mut node, &dispatcher, 500).await;
    let stream_id = node.expect_request("watch_heartbeat").await.id;
    node.respond(check.id, Vec::new()).await;
    node.drain(&dispatcher).await;
    // The last heartbeat is 300 ms old when it arrives.
    for elapsed_ms in [400, 800, 1_200, 1_300] {
        advance(Duration::from_millis(400)).await;
        node.respond(stream_id, vec![elapsed_ms.into()]).await;
        assert_eq!(node.drain(&dispatcher).await, [""; 0]);
    }
    await_check(&mut node, &dispatcher, 200).await;
}

#[tokio::test(start_paused = true)]
async fn idle_watches_send_only_keep_alives_while_heartbeats_arrive() {
    let (dispatcher, mut node, _other_node) = start_two_nodes().await;
    let watches = start_watches(&dispatcher, &mut node, 2).await;
    let check = await_check(&mut node, &dispatcher, 500).await;
    let (mut stream_id, mut requested_at) = (node.expect_request("watch_heartbeat").await.id, Instant::now());
    node.respond(check.id, Vec::new()).await;
    let mut ops = Vec::new();
    for _ in 0..150 {
        let elapsed_ms = crate::attempt::milliseconds(requested_at.elapsed());
        node.respond(stream_id, vec![elapsed_ms.into()]).await;
        for request in node.drain_requests(&dispatcher).await {
            match &*request.op {
                "watch_heartbeat" => (stream_id, requested_at) = (request.id, Instant::now()),
                "members" => {
                    node.respond(request.id, vec![Value::Array(Vec::new()), true.into()])
                        .await;
                }
                _ => {}
            }
            ops.push(request.op);
        }
        node.drain(&dispatcher).await;
        advance(Duration::from_millis(400)).await;
    }
    let count = |op: &str| ops.iter().filter(|other| *other == op).count();
    let counts = ["members", "watch_credit", "watch_heartbeat"].map(count);
    assert_eq!((counts, ops.len()), ([2, 4, 2], 8), "{ops:?}");
    for watch in &watches {
        assert_eq!(watch.receiver.len(), 11, "an empty batch every 5 s");
    }
    advance(HEARTBEAT_LIFETIME).await;
    assert!(node.drain(&dispatcher).await.contains(&"watch_progress".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn stream_of_delayed_heartbeats_is_renewed_early() {
    let (dispatcher, mut node, _other_node) = start_two_nodes().await;
    let _watches = start_watches(&dispatcher, &mut node, 1).await;
    await_check(&mut node, &dispatcher, 500).await;
    let stream_id = node.expect_request("watch_heartbeat").await.id;
    for (elapsed_ms, is_renewed) in [(1_800, false), (3_950, false), (5_800, true)] {
        advance(Duration::from_secs(2)).await;
        node.respond(stream_id, vec![elapsed_ms.into()]).await;
        let ops = node.drain(&dispatcher).await;
        assert_eq!(ops.contains(&"watch_heartbeat".to_owned()), is_renewed);
    }
}

#[tokio::test(start_paused = true)]
async fn announced_interval_postpones_the_check() {
    let (dispatcher, mut node, _other_node) = start_two_nodes().await;
    let _watches = start_watches(&dispatcher, &mut node, 1).await;
    let check = await_check(&mut node, &dispatcher, 500).await;
    let stream_id = node.expect_request("watch_heartbeat").await.id;
    node.respond(stream_id, vec![Value::Nil, 1_200.into()]).await;
    node.respond(check.id, Vec::new()).await;
    node.drain(&dispatcher).await;
    await_check(&mut node, &dispatcher, 1_500).await;
}

#[tokio::test(start_paused = true)]
async fn write_replaces_a_check_only_at_its_own_node() {
    let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
    let _watches = start_watches(&dispatcher, &mut node, 1).await;
    for (write_index, check_delay_ms) in [(0, 500), (1, 200)] {
        advance(Duration::from_millis(300)).await;
        dispatcher.endpoints.prefer(write_index);
        let write_node = if write_index == 0 { &mut node } else { &mut other_node };
        let write = dispatcher.execute(dispatcher.request("delete", Vec::new()));
        tokio::join!(write, write_node.serve("delete", Vec::new())).0.unwrap();
        let check = await_check(&mut node, &dispatcher, check_delay_ms).await;
        node.respond(check.id, Vec::new()).await;
        node.drain(&dispatcher).await;
    }
}

#[tokio::test(start_paused = true)]
async fn watch_leaves_a_lagging_node_unless_the_faster_node_has_compacted() {
    let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
    let mut watch = start_watches(&dispatcher, &mut node, 1).await.remove(0);
    // The second round has four times the delay.
    for (hedge_delay_ms, status) in [(150, 7), (600, 0)] {
        await_check(&mut node, &dispatcher, 500).await;
        node.drain(&dispatcher).await;
        let hedge = await_check(&mut other_node, &dispatcher, hedge_delay_ms).await;
        other_node.respond(hedge.id, Vec::new()).await;
        let position_check = other_node.expect_request("range").await;
        assert_eq!(position_check.arguments[3], 4.into());
        assert_eq!(node.drain(&dispatcher).await, ["range"], "the watch stays for now");
        other_node.send(position_check.id, status, Vec::new()).await;
    }
    node.expect_request("watch_cancel").await;
    let request = other_node.expect_request("watch").await;
    other_node.send_events(request.id, vec![put("/a", 5, 1)], false).await;
    assert_eq!(request.arguments[1], 5.into());
    assert_eq!(watch.changes().await.unwrap().unwrap().len(), 1, "a move is no outage");
    assert_eq!(dispatcher.endpoints.preferred_index(), 1);
    // A large event may delay the check at the new node too, so the longer delay moves with the watch.
    await_check(&mut other_node, &dispatcher, 500).await;
    await_check(&mut node, &dispatcher, 2_400).await;
}

#[tokio::test(start_paused = true)]
async fn watch_stays_while_no_other_node_completes_its_check_first() {
    let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
    let _watches = start_watches(&dispatcher, &mut node, 1).await;
    let no_leader = 12;
    let check = await_check(&mut node, &dispatcher, 500).await;
    node.send(check.id, no_leader, Vec::new()).await;
    let hedge = await_check(&mut other_node, &dispatcher, 150).await;
    other_node.send(hedge.id, no_leader, Vec::new()).await;
    let check = node.expect_request("range").await;
    let hedge = await_check(&mut other_node, &dispatcher, 1_000).await;
    node.respond(check.id, Vec::new()).await;
    // The second retry of the late check, and the next check.
    assert_eq!(node.drain(&dispatcher).await, ["range", "range"]);
    other_node.respond(hedge.id, Vec::new()).await;
    assert_eq!(other_node.drain(&dispatcher).await, [""; 0]);
}

/// The nodes acknowledge the requests but never respond, like a proxy that has lost its other connections.
#[tokio::test(start_paused = true)]
async fn watch_whose_connection_delivers_nothing_resumes_on_a_new_one() {
    let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
    other_node.drain(&dispatcher).await;
    let _watches = start_watches(&dispatcher, &mut node, 1).await;
    advance(PROGRESS_REQUEST_INTERVAL + Duration::from_millis(10)).await;
    node.expect_request("watch_progress").await;
    advance(PROGRESS_TIMEOUT + Duration::from_millis(10)).await;
    node.expect_request("watch_cancel").await;
    let _silent_link = other_node.connection.take();
    advance(RECONNECT_BACKOFF_MIN + Duration::from_millis(10)).await;
    assert_eq!(other_node.expect_request("watch").await.arguments[1], 5.into());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn check_on_a_dead_connection_is_hedged_on_a_new_connection() {
    let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
    other_node.drain(&dispatcher).await;
    let _watches = start_watches(&dispatcher, &mut node, 1).await;
    let old_connection = dispatcher.pool.connection(&other_node.endpoint.as_str().into());
    crate::wire::zmtp::tests::drop_packets(&node.connection.as_ref().unwrap().0);
    other_node.connection = Some(with_timeout(accept(&other_node.listener)).await);
    assert!(old_connection.is_connected());
    other_node.expect_request("range").await;
}

#[tokio::test]
async fn watch_resumes_after_another_server_has_held_the_port() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    for greeting in [
        &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
        b"\xff\0\0\0\0\0\0\0\0\x7f\x03\x01CURVE",
    ] {
        let (mut node, _store, _changes, watch) = open_watch(5).await;
        node.send_progress(watch, 4).await;
        node.connection = None;
        for _ in 0..=MAX_AUTH_FAILURES {
            let (mut stream, _) = with_timeout(node.listener.accept()).await.unwrap();
            stream.write_all(&[greeting, &[0; 64]].concat()).await.unwrap();
            // The client may reset the connection.
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
        node.expect_request("watch").await;
    }
}
