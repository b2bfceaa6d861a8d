//! Endpoints that are not nodes, frozen nodes, and cancelled requests.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::time::{Duration, Instant};

use danube_raft_client::{Client, Reason};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::support::Cluster;

/// The request timeout. A request that waits for another request's timeout takes this long.
const WAIT_LIMIT: Duration = Duration::from_secs(120);

/// Listens on a local port. Each connection receives `greeting`, and is closed once the client has sent data.
fn start_fake_server(greeting: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // The client may have disconnected.
            let _ = stream.and_then(|mut stream| {
                stream.write_all(greeting)?;
                stream.read(&mut [0; 64])
            });
        }
    });
    address
}

fn client(endpoints: &str, timeout: Duration) -> Client {
    Client::builder(endpoints)
        .key_file("")
        .timeout(timeout)
        .build()
        .unwrap()
}

#[tokio::test]
async fn request_to_a_non_node_endpoint_fails_in_time_and_names_the_cause() {
    // The kernel accepts the connections, but nothing reads from them.
    let silent_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let short_timeout = Duration::from_millis(1_500);
    let endpoints = [
        (silent_listener.local_addr().unwrap().to_string(), ""),
        ("127.0.0.1:1".to_owned(), "refused"),
        (start_fake_server(b""), "closed by the peer"),
        (
            start_fake_server(b"HTTP/1.1 400 Bad Request\r\n\r\n"),
            "not a danube-raft node",
        ),
        // The name is syntactically invalid, so no DNS query is sent.
        ("a..b:7750".to_owned(), "cannot resolve \"a..b\""),
    ];
    let all_endpoints: Vec<&str> = endpoints.iter().map(|(endpoint, _)| &**endpoint).collect();
    let all_endpoints = all_endpoints.join(", ");
    let attempts = endpoints
        .iter()
        .map(|(endpoint, expected_message)| (&**endpoint, *expected_message))
        .chain([(&*all_endpoints, "")]);
    let attempts = attempts.map(|(endpoint, expected_message)| async move {
        let started_at = Instant::now();
        let error = client(endpoint, short_timeout).put("/a", "1").await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::NoConnection), "{error}");
        assert!(
            error.message().contains(endpoint) && error.message().contains(expected_message),
            "{error}"
        );
        // The limit is the default timeout. The unit tests check the exact deadline on a virtual clock.
        assert!(
            started_at.elapsed() < Duration::from_secs(5),
            "after {:?}: {error}",
            started_at.elapsed()
        );
    });
    futures_util::future::join_all(attempts).await;
}

#[test]
fn client_survives_bad_endpoints_cancellation_and_runtime_exit() {
    let cluster = Cluster::start(1);
    let silent_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = [
        silent_listener.local_addr().unwrap().to_string(),
        start_fake_server(b""),
        start_fake_server(b"SSH-2.0-OpenSSH_9.2\r\n"),
        "a..b:7750".to_owned(),
        cluster.endpoints(),
    ];
    let store = client(&endpoints.join(","), WAIT_LIMIT);
    for version in 1..=2 {
        let written = Runtime::new().unwrap().block_on(async { store.put("/a", "1").await });
        assert_eq!(written.unwrap().version, version);
    }
    Runtime::new().unwrap().block_on(async {
        // More writes than the session's window has slots.
        let cancelled_puts = (0..5_000).map(|number| {
            let store = store.clone();
            tokio::spawn(async move { timeout(Duration::from_millis(number % 20), store.put("/dropped", "1")).await })
        });
        for task in cancelled_puts.collect::<Vec<_>>() {
            let _ = task.await.unwrap();
        }
        let started_at = Instant::now();
        let tasks = (0..1_000).map(|_| {
            let store = store.clone();
            tokio::spawn(async move { store.allocate_id("/ids").await.unwrap() })
        });
        let mut ids = BTreeSet::new();
        for task in tasks.collect::<Vec<_>>() {
            ids.insert(task.await.unwrap());
        }
        assert!(ids.into_iter().eq(1..=1_000), "each write is applied exactly once");
        assert!(started_at.elapsed() < WAIT_LIMIT / 2);
        if let Some(address) = start_ipv6_proxy(cluster.endpoints()).await {
            assert_eq!(client(&address, WAIT_LIMIT).put("/6", "1").await.unwrap().version, 1);
        }
    });
}

/// Starts a proxy to the node on `[::1]`. Returns `None` if this host has no IPv6.
async fn start_ipv6_proxy(node: String) -> Option<String> {
    let listener = tokio::net::TcpListener::bind("[::1]:0").await.ok()?;
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut upstream = tokio::net::TcpStream::connect(&node).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut stream, &mut upstream).await });
        }
    });
    Some(address)
}

/// All processes of the node are stopped, as if its host hung. Its connections stay open.
#[tokio::test(flavor = "multi_thread")]
async fn write_queued_on_a_frozen_node_is_applied_once() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let setup_client = cluster.client();
    setup_client.put("/first", "1").await.unwrap();
    let leader = cluster.leader(&setup_client).await;
    let store = client(&format!("{},{endpoints}", leader.endpoint), WAIT_LIMIT);
    store.put("/first", "2").await.unwrap();
    leader.signal_all("-STOP");
    let started_at = Instant::now();
    let tasks = (0..300).map(|number| {
        let store = store.clone();
        tokio::spawn(async move { store.put(&format!("/task/{number}"), "1").await.unwrap().version })
    });
    for task in tasks.collect::<Vec<_>>() {
        assert_eq!(task.await.unwrap(), 1);
    }
    // This allows for the attempt timeout at the frozen node and for an election.
    assert!(started_at.elapsed() < WAIT_LIMIT / 2);
    leader.signal_all("-CONT");
    // This write completes only after the node has processed the requests that were queued there.
    let resumed_client = client(&leader.endpoint, WAIT_LIMIT);
    resumed_client.put("/last", "1").await.unwrap();
    let listing = resumed_client.range("/task/").await.unwrap();
    assert_eq!(listing.records.len(), 300);
    assert!(listing.records.iter().all(|record| record.version == 1));
}

/// These writes exceed the retry budget of a new client, so only canaries can move them.
#[tokio::test(flavor = "multi_thread")]
async fn bulk_writes_leave_a_frozen_node() {
    let cluster = Cluster::start(3);
    let store = client(&cluster.endpoints(), WAIT_LIMIT);
    let put = async |number: usize| store.put(&format!("/{number}"), vec![0; 100_000]).await;
    put(0).await.unwrap();
    cluster.nodes[0].signal_all("-STOP");
    let results = futures_util::future::join_all([put(1), put(2), put(3)]).await;
    cluster.nodes[0].signal_all("-CONT");
    assert!(results.into_iter().all(|result| result.unwrap().version == 1));
}
