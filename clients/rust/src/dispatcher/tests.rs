//! Tests of the dispatcher and its parts, against fake nodes.

use futures_util::FutureExt as _;
use rmpv::Value;
use tokio::task::unconstrained;
use tokio::time::{advance, timeout};

use super::admission::{MAX_IN_FLIGHT_RENEWALS, MAX_LIGHT_WRITE_BYTES};
use super::*;
use crate::connection::{ExpectedResponses, Message, Notification};
use crate::inbox::Inbox;
use crate::key::KeySource;
use crate::watch::tests::{hold_clock, start_two_nodes, FakeNode, CLUSTER_ID};
use crate::window::MAX_WINDOW_PERMITS;
use crate::wire::empty_range_arguments;
use crate::wire::zmtp::tests::{accept, listen, with_timeout, WAIT_LIMIT};

fn dispatcher(names: &[&str], timeout: Duration) -> Arc<Dispatcher> {
    let endpoints = Endpoints::parse(&names.join(",")).unwrap();
    let keyring = Keyring::new(&KeySource::Nothing).unwrap();
    Arc::new(Dispatcher::new(endpoints, keyring, timeout))
}

fn put(dispatcher: &Dispatcher) -> Request {
    dispatcher.request("put", vec!["/k".into(), Value::Binary(b"v".to_vec())])
}

async fn start_node(timeout: Duration) -> (Arc<Dispatcher>, FakeNode) {
    let node = FakeNode::start().await;
    (dispatcher(&[&node.endpoint], timeout), node)
}

async fn renew(dispatcher: &Dispatcher) {
    let renewal = dispatcher.request("lease_keep_alive", Vec::new());
    dispatcher.execute(renewal).await.unwrap();
}

#[tokio::test]
async fn reads_are_linearizable_unless_the_client_chooses_a_level() {
    for (level, expected) in [(None, "linearizable"), (Some(Consistency::Session), "session")] {
        let mut node = FakeNode::start().await;
        let builder = crate::Client::builder(&node.endpoint).key_file("");
        let store = level
            .into_iter()
            .fold(builder, crate::Builder::consistency)
            .build()
            .unwrap();
        tokio::spawn(async move {
            let _ = tokio::join!(
                store.get("/a"),
                store.range("/a"),
                store.count("/a"),
                store.revision(),
                store.watch("/a"),
                store.mirror("/a"),
            );
        });
        for _ in 0..6 {
            let request = with_timeout(node.next()).await;
            assert_eq!(request.consistency, expected, "{request:?}");
        }
    }
}

#[tokio::test]
async fn cancelled_write_is_not_sent_later() {
    let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
    let mut cancelled_put = Box::pin(dispatcher.call(put(&dispatcher)));
    assert!((&mut cancelled_put).now_or_never().is_none());
    drop(cancelled_put);
    let serve = async {
        let request = with_timeout(node.next()).await;
        assert_eq!(request.op, "get");
        node.respond(request.id, Vec::new()).await;
    };
    let read = dispatcher.call(dispatcher.request("get", vec!["/k".into()]));
    assert_eq!(tokio::join!(read, serve).0.unwrap().cluster_id, CLUSTER_ID);
    assert_eq!(node.drain(&dispatcher).await, [""; 0]);
}

#[tokio::test]
async fn only_first_write_after_idle_time_refreshes_the_revision() {
    let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
    dispatcher.endpoints.is_revision_old(Instant::now());
    tokio::time::pause();
    advance(Duration::from_secs(600)).await;
    tokio::time::resume();
    let mut ops = Vec::new();
    let serve = async {
        while ops.iter().filter(|op| *op == "put").count() < 2 {
            let request = with_timeout(node.next()).await;
            node.respond(request.id, Vec::new()).await;
            ops.push(request.op);
        }
    };
    let writes = async {
        dispatcher.execute(put(&dispatcher)).await.unwrap();
        dispatcher.execute(put(&dispatcher)).await.unwrap();
    };
    tokio::join!(writes, serve);
    ops.retain(|op| op != "members");
    assert_eq!(ops, ["range", "put", "put"]);
}

/// Runs one put per round-trip time, each after a minute without a write, and returns which puts succeeded.
async fn put_after_idle_times(round_trips_ms: &[u64]) -> Vec<bool> {
    let _clock_guard = hold_clock();
    let (dispatcher, mut node) = start_node(Duration::from_millis(500)).await;
    let mut successes = Vec::new();
    for &round_trip_ms in round_trips_ms {
        advance(Duration::from_secs(62)).await;
        // Leaves only the refresh to precede the put.
        dispatcher.endpoints.should_discover_members(Instant::now());
        let preparation_timeout = dispatcher.endpoints.preparation_timeout(true, dispatcher.timeout);
        let client = dispatcher.clone();
        let write = tokio::spawn(async move { client.execute(put(&client)).await });
        let deadline = Instant::now() + dispatcher.timeout;
        let mut request = with_timeout(node.next()).await;
        if request.op == "range" {
            advance(preparation_timeout + Duration::from_millis(2)).await;
            request = node.expect_request("put").await;
        }
        advance(Duration::from_millis(round_trip_ms)).await;
        if Instant::now() < deadline {
            node.respond(request.id, Vec::new()).await;
        }
        successes.push(write.await.unwrap().is_ok());
    }
    successes
}

#[tokio::test(start_paused = true)]
async fn refresh_on_slow_link_leaves_time_for_the_write() {
    assert_eq!(put_after_idle_times(&[300, 300, 300]).await, [true; 3]);
    assert_eq!(
        put_after_idle_times(&[1, 300, 300, 300]).await,
        [true, false, true, true]
    );
}

#[tokio::test(start_paused = true)]
async fn slow_read_shortens_the_next_preparation() {
    let _clock_guard = hold_clock();
    let (dispatcher, mut node) = start_node(Duration::from_millis(500)).await;
    let client = dispatcher.clone();
    let read = tokio::spawn(async move { client.execute(client.request("range", empty_range_arguments())).await });
    let id = node.expect_request("range").await.id;
    advance(Duration::from_millis(300)).await;
    node.respond(id, Vec::new()).await;
    assert!(read.await.unwrap().is_ok());
    for is_write in [false, true] {
        let timeout = dispatcher.endpoints.preparation_timeout(is_write, dispatcher.timeout);
        assert_eq!(timeout, Duration::from_millis(100));
    }
}

/// Starts 2,000 copies of a write, and counts those that get a serial while no response arrives.
async fn count_admitted(op: &'static str, arguments: Arguments) -> u64 {
    let (dispatcher, _node) = start_node(WAIT_LIMIT).await;
    let request = dispatcher.request(op, arguments);
    let mut writes: Vec<_> = (0..2_000)
        .map(|_| Box::pin(unconstrained(dispatcher.run_attempts(&request, None, None))))
        .collect();
    assert!(writes.iter_mut().all(|write| write.now_or_never().is_none()));
    drop(writes);
    assert!(
        !dispatcher.admission.write_window.has_backlog(),
        "cancelled writes free the window"
    );
    dispatcher.session.low_water() - 1
}

#[tokio::test]
async fn in_flight_limit_admits_more_small_writes_than_large_writes() {
    let put = |bytes| vec!["/k".into(), Value::Binary(vec![0; bytes])];
    assert_eq!(count_admitted("put", put(MAX_LIGHT_WRITE_BYTES - 2)).await, 1_024);
    assert_eq!(count_admitted("put", put(MAX_LIGHT_WRITE_BYTES - 1)).await, 256);
    assert_eq!(count_admitted("delete", vec!["/k".into()]).await, 1_024);
    assert_eq!(count_admitted("delete_prefix", vec!["/k".into()]).await, 256);
}

/// `execute` runs its timers on the paused clock of this test, whereas `call` would use the I/O thread's clock.
#[tokio::test(start_paused = true)]
async fn concurrent_requests_time_out_if_all_endpoints_hang() {
    // The kernel accepts the connections, but no greeting is ever sent.
    let listeners = [listen().await, listen().await, listen().await];
    let names = listeners.each_ref().map(|(_, name)| &**name);
    let dispatcher = dispatcher(&names, Duration::from_millis(500));
    let started_at = Instant::now();
    let tasks: Vec<_> = (0..1_000)
        .map(|_| {
            let dispatcher = dispatcher.clone();
            tokio::spawn(async move { dispatcher.execute(put(&dispatcher)).await.unwrap_err() })
        })
        .collect();
    for task in tasks {
        let error = timeout(WAIT_LIMIT, task).await.expect("a request hangs").unwrap();
        let is_overloaded = error.reason() == Some(Reason::Overloaded);
        assert!(
            is_overloaded || error.message().starts_with("no connection to"),
            "{error}"
        );
    }
    let elapsed = started_at.elapsed();
    assert!(elapsed < Duration::from_secs(3), "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn request_with_short_timeout_does_not_wait_for_cluster_discovery() {
    let listeners = [listen().await, listen().await];
    let names = listeners.each_ref().map(|(_, name)| &**name);
    let dispatcher = dispatcher(&names, WAIT_LIMIT);
    let mut long_call = Box::pin(dispatcher.execute(put(&dispatcher)));
    assert!((&mut long_call).now_or_never().is_none());
    let mut short_call = put(&dispatcher);
    short_call.timeout = Duration::from_millis(50);
    let started_at = Instant::now();
    let short_call = dispatcher.execute(short_call);
    let error = tokio::select! {
        _ = long_call => panic!("the long request completed without a node"),
        result = short_call => result.unwrap_err(),
    };
    assert_eq!(error.reason(), Some(Reason::NoConnection));
    let elapsed = started_at.elapsed();
    assert!(elapsed < Duration::from_millis(500), "{elapsed:?}");
}

#[test]
fn slow_dns_lookup_is_reported_and_outlives_its_request() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        // Lookups wait for the only blocking thread.
        let (lookup_guard, release_signal) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || release_signal.recv());
        let mut node = FakeNode::start().await;
        let name = node.endpoint.replace("127.0.0.1", "localhost");
        let dispatcher = dispatcher(&[&name], WAIT_LIMIT);
        let mut request = put(&dispatcher);
        request.timeout = Duration::from_secs(1);
        let error = dispatcher.execute(request).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::NoConnection));
        assert!(error.message().contains(&format!("DNS lookup of {name}")), "{error}");

        drop(lookup_guard);
        node.connection = Some(with_timeout(accept(&node.listener)).await);
        tokio::spawn(async move {
            loop {
                let id = node.next().await.id;
                node.respond(id, Vec::new()).await;
            }
        });
        dispatcher.execute(put(&dispatcher)).await.unwrap();
    });
}

/// The delay of a client's first hedge, and the resolution of Tokio's timers.
const FIRST_HEDGE_DELAY: Duration = Duration::from_millis(251);

#[tokio::test(start_paused = true)]
async fn successful_hedge_completes_the_request_and_moves_the_client() {
    let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
    let nodes = async {
        node.expect_request("put").await;
        advance(FIRST_HEDGE_DELAY).await;
        other_node.serve("put", Vec::new()).await;
    };
    let started_at = Instant::now();
    let (result, ()) = tokio::join!(dispatcher.execute(put(&dispatcher)), nodes);
    assert_eq!(result.unwrap().endpoint_index, 1);
    assert_eq!(dispatcher.endpoints.preferred_index(), 1);
    assert_eq!(started_at.elapsed(), FIRST_HEDGE_DELAY);
}

#[tokio::test(start_paused = true)]
async fn hedge_of_a_rejected_write_is_never_sent() {
    let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
    let mut request = put(&dispatcher);
    request.timeout = Duration::from_secs(1);
    let first_node = async {
        let attempt = node.expect_request("put").await;
        // The hedge waits for the handshake of the other node.
        advance(FIRST_HEDGE_DELAY).await;
        node.drain(&dispatcher).await;
        node.send(attempt.id, 1, Vec::new()).await;
        node.drain(&dispatcher).await;
        advance(Duration::from_secs(1)).await;
    };
    let (result, ()) = tokio::join!(dispatcher.execute(request), first_node);
    assert_eq!(result.unwrap_err().reason(), Some(Reason::Refused));
    assert_eq!(other_node.drain(&dispatcher).await, [""; 0]);
}

#[tokio::test]
async fn garbage_responses_cause_a_bounded_number_of_reconnects() {
    let (listener, endpoint) = listen().await;
    let mut count = 0;
    let serve_garbage = async {
        loop {
            let (mut writer, mut reader) = accept(&listener).await;
            count += 1;
            while reader.receive().await.is_ok() && writer.send(b"\xc1\xff what?").await.is_ok() {}
        }
    };
    let dispatcher = dispatcher(&[&endpoint], Duration::from_millis(1_500));
    let started_at = Instant::now();
    let error = tokio::select! {
        result = with_timeout(dispatcher.call(put(&dispatcher))) => result.unwrap_err(),
        never = serve_garbage => never,
    };
    assert!(
        matches!(error, Error::Uncertain(_)),
        "the peer may have applied the write: {error}"
    );
    assert!(started_at.elapsed() >= Duration::from_millis(1_500));
    assert!((2..30).contains(&count), "{count} connections");
}

#[tokio::test]
async fn maximum_timeout_does_not_overflow() {
    let (dispatcher, mut node) = start_node(Duration::MAX).await;
    let (result, ()) = tokio::join!(dispatcher.call(put(&dispatcher)), node.serve("put", Vec::new()));
    assert_eq!(result.unwrap().revision, 4);
}

#[tokio::test]
async fn full_send_queue_is_not_a_connection_failure() {
    let (dispatcher, node) = start_node(Duration::from_millis(500)).await;
    let (connection, mut inbox) = (dispatcher.pool.connection(&node.endpoint.into()), Inbox::new());
    // More data than the kernel buffers for a node that does not read.
    let message = Message::new(0, vec![0; 64 << 20], ExpectedResponses::Nothing, inbox.sender());
    assert!(connection.send(message));
    let _link = accept(&node.listener).await;
    let notification = crate::connection::tests::next(&mut inbox).await;
    assert!(matches!(notification, Notification::Sent(..)));
    let error = dispatcher.call(put(&dispatcher)).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::Overloaded), "{error}");
}

#[tokio::test(start_paused = true)]
async fn renewal_uses_a_second_connection_only_behind_a_backlog() {
    let _clock_guard = hold_clock();
    for (weight, size_bytes, has_backlog) in [(16, 64 << 10, false), (17, 0, true), (1, 65 << 10, true)] {
        let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
        node.drain(&dispatcher).await;
        let _unread_link = node.connection.take_if(|_| has_backlog);
        let _writes = dispatcher.admission.write_window.acquire(weight, size_bytes).await;
        tokio::join!(renew(&dispatcher), node.serve("lease_keep_alive", Vec::new()));
    }
}

/// New connections are refused or hang, as when the process has no free descriptor or DNS is down.
#[tokio::test]
async fn renewal_uses_the_first_connection_if_no_second_opens() {
    for is_refused in [true, false] {
        let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
        node.drain(&dispatcher).await;
        if is_refused {
            node.listener = listen().await.0;
        }
        let _writes = dispatcher.admission.write_window.acquire(17, 0).await;
        tokio::join!(renew(&dispatcher), node.serve("lease_keep_alive", Vec::new()));
    }
}

#[tokio::test]
async fn renewal_does_not_await_a_second_connection_at_each_node() {
    let mut nodes = futures_util::future::join_all((0..5).map(|_| FakeNode::start())).await;
    let names: Vec<&str> = nodes.iter().map(|node| &*node.endpoint).collect();
    let dispatcher = dispatcher(&names, Duration::from_secs(5));
    for node in &mut nodes {
        node.drain(&dispatcher).await;
    }
    let _writes = dispatcher.admission.write_window.acquire(17, 0).await;
    let responses = nodes
        .iter_mut()
        .map(|node| Box::pin(node.serve("lease_keep_alive", Vec::new())));
    let _ = tokio::join!(renew(&dispatcher), futures_util::future::select_all(responses));
}

#[tokio::test]
async fn renewal_returns_to_a_second_connection_that_opens_late() {
    let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
    node.drain(&dispatcher).await;
    let _writes = dispatcher.admission.write_window.acquire(17, 0).await;
    let serve = async {
        node.expect_request("lease_keep_alive").await;
        let second_link = with_timeout(accept(&node.listener)).await;
        let _first_link = node.connection.replace(second_link);
        node.serve("lease_keep_alive", Vec::new()).await;
    };
    tokio::join!(renew(&dispatcher), serve);
}

/// The node acknowledges the requests but never responds, like a proxy that has lost its other connection.
#[tokio::test(start_paused = true)]
async fn renewal_moves_to_a_new_connection_and_accepts_a_late_response() {
    let _clock_guard = hold_clock();
    let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
    let serve = async {
        let id = node.expect_request("lease_keep_alive").await.id;
        advance(Duration::from_millis(1_010)).await;
        node.expect_request("lease_keep_alive").await;
        advance(Duration::from_millis(1_510)).await;
        let mut new_link = with_timeout(accept(&node.listener)).await;
        with_timeout(new_link.1.receive()).await.unwrap();
        node.respond(id, Vec::new()).await;
        new_link
    };
    tokio::join!(renew(&dispatcher), serve);
}

fn skip_discovery(dispatcher: &Dispatcher) {
    dispatcher.endpoints.should_discover_members(Instant::now());
}

/// Starts a put, which the node reads without responding, and returns its request ID.
async fn ignore_put(dispatcher: &Arc<Dispatcher>, node: &mut FakeNode, timeout: Duration) -> u64 {
    let (client, mut request) = (dispatcher.clone(), put(dispatcher));
    request.timeout = timeout;
    skip_discovery(dispatcher);
    tokio::spawn(async move { client.execute(request).await });
    node.expect_request("put").await.id
}

/// Whether the client has no reason to replace the connection that the node has accepted.
fn is_connection_trusted(dispatcher: &Dispatcher, node: &FakeNode) -> bool {
    let connection = dispatcher.pool.connection(&node.endpoint.as_str().into());
    !connection.is_overdue(Instant::now())
}

#[tokio::test(start_paused = true)]
async fn request_after_an_overdue_response_uses_a_new_connection() {
    let _clock_guard = hold_clock();
    for (timeout_ms, due_ms) in [(5, 2_000), (500, 2_000), (1_900, 2_900), (5_000, 6_000)] {
        let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
        ignore_put(&dispatcher, &mut node, Duration::from_millis(timeout_ms)).await;
        advance(Duration::from_millis(due_ms - 1)).await;
        assert!(is_connection_trusted(&dispatcher, &node));
        advance(Duration::from_millis(1)).await;
        let _mute_link = node.accept_replacement(&dispatcher).await;
        skip_discovery(&dispatcher);
        let (result, ()) = tokio::join!(dispatcher.execute(put(&dispatcher)), node.serve("put", Vec::new()));
        result.unwrap();
    }
}

/// The listener completes no handshake, like a frozen node.
#[tokio::test(start_paused = true)]
async fn frozen_node_keeps_its_connection() {
    let _clock_guard = hold_clock();
    let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
    for _ in 0..10 {
        ignore_put(&dispatcher, &mut node, Duration::from_millis(500)).await;
        advance(Duration::from_secs(1)).await;
    }
    assert!(!is_connection_trusted(&dispatcher, &node));

    // A response shows that the replacement is not needed.
    node.drain(&dispatcher).await;
    assert!(is_connection_trusted(&dispatcher, &node));
}

#[tokio::test(start_paused = true)]
async fn overdue_connection_gets_no_replacement_while_it_is_unused() {
    let _clock_guard = hold_clock();
    let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
    ignore_put(&dispatcher, &mut node, Duration::from_millis(100)).await;
    advance(Duration::from_secs(3)).await;
    dispatcher.pool.replace_mute_connections(Instant::now());

    let connection = dispatcher.pool.connection(&node.endpoint.as_str().into());
    let mut needs_replacement = false;
    connection.ensure_replacement(Instant::now(), || {
        needs_replacement = true;
        dispatcher.pool.connection(&"127.0.0.1:1".into())
    });
    assert!(needs_replacement);
}

#[tokio::test(start_paused = true)]
async fn write_with_a_long_timeout_leaves_a_mute_connection() {
    let _clock_guard = hold_clock();
    let (dispatcher, mut node) = start_node(MAX_REQUEST_TIMEOUT).await;
    let serve = async {
        node.expect_request("put").await;
        advance(Duration::from_secs(62)).await;
        let _mute_link = node.accept_replacement(&dispatcher).await;
        advance(Duration::from_secs(1)).await;
        node.serve("put", Vec::new()).await;
    };
    tokio::join!(dispatcher.execute(put(&dispatcher)), serve).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn late_response_keeps_the_connection() {
    let _clock_guard = hold_clock();
    let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
    let id = ignore_put(&dispatcher, &mut node, Duration::from_millis(100)).await;
    advance(Duration::from_millis(1_500)).await;
    node.respond(id, Vec::new()).await;
    node.drain(&dispatcher).await;
    advance(Duration::from_secs(3)).await;
    assert!(is_connection_trusted(&dispatcher, &node));
}

#[tokio::test(start_paused = true)]
async fn older_call_keeps_the_connection_unless_it_waits_for_a_lock() {
    let _clock_guard = hold_clock();
    for op in ["get", "lock"] {
        let (dispatcher, mut node) = start_node(Duration::from_secs(20)).await;
        let client = dispatcher.clone();
        let request = client.request(op, vec!["/k".into(), 1.into(), 20_000.into()]);
        tokio::spawn(async move { client.execute(request).await });
        node.expect_request(op).await;
        ignore_put(&dispatcher, &mut node, Duration::from_millis(100)).await;
        advance(Duration::from_secs(3)).await;
        assert_eq!(is_connection_trusted(&dispatcher, &node), op == "get");
    }
}

#[tokio::test(start_paused = true)]
async fn write_on_a_new_connection_does_not_overtake_one_on_the_mute_connection() {
    let _clock_guard = hold_clock();
    let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
    dispatcher.session.observe_revision(CLUSTER_ID, 4);
    ignore_put(&dispatcher, &mut node, Duration::from_millis(100)).await;
    advance(Duration::from_millis(1_900)).await;
    ignore_put(&dispatcher, &mut node, WAIT_LIMIT).await;
    advance(Duration::from_millis(100)).await;
    let _mute_link = node.accept_replacement(&dispatcher).await;
    skip_discovery(&dispatcher);
    let client = dispatcher.clone();
    tokio::spawn(async move { client.execute(client.request("delete", vec!["/k".into()])).await });
    assert_eq!(with_timeout(node.next()).await.op, "put");
    assert_eq!(with_timeout(node.next()).await.op, "delete");
}

#[tokio::test]
async fn connection_is_not_retired_during_its_handshake() {
    let (_listener, endpoint) = listen().await;
    let dispatcher = dispatcher(&[&endpoint], WAIT_LIMIT);
    dispatcher.pool.connection(&endpoint.as_str().into());
    dispatcher
        .pool
        .retire_connections(&endpoint, 0, Instant::now() + WAIT_LIMIT);
    assert_eq!(dispatcher.pool.connection_count(&endpoint), 1);
}

#[tokio::test]
async fn lease_renewal_does_not_wait_behind_reads() {
    let dispatcher = dispatcher(&["a:1"], WAIT_LIMIT);
    let _reads = dispatcher.admission.read_window.acquire(MAX_WINDOW_PERMITS, 0).await;
    let is_admitted = |op| {
        let request = dispatcher.request(op, Vec::new());
        dispatcher
            .admission
            .acquire_permits(&request, &dispatcher.session)
            .now_or_never()
            .is_some()
    };
    assert!(!is_admitted("get") && is_admitted("lease_keep_alive"));
    dispatcher
        .admission
        .lease_renewal_permits
        .forget_permits(MAX_IN_FLIGHT_RENEWALS);
    assert!(!is_admitted("lease_keep_alive") && is_admitted("lease_confirm"));
}
