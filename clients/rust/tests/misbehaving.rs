//! Endpoints that are not nodes, frozen nodes, and cancelled requests.

mod support;

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::time::{Duration, Instant};

use danube_raft_client::{Client, Reason};
use support::Cluster;
use tokio::runtime::Runtime;
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(30);

/// Listens on a local port. Each connection receives `greeting`, and is closed once the client has sent data.
fn port(greeting: &'static [u8]) -> String {
    let port = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = port.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in port.incoming() {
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
async fn an_endpoint_that_is_no_node_is_told_in_time() {
    // The kernel accepts the connections, but nothing reads from them.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let short = Duration::from_millis(1_500);
    let endpoints = [
        (silent.local_addr().unwrap().to_string(), ""),
        ("127.0.0.1:1".to_owned(), "refused"),
        (port(b""), "closed by the peer"),
        (port(b"HTTP/1.1 400 Bad Request\r\n\r\n"), "not a danube-raft node"),
        // The name is syntactically invalid, so no DNS query is sent.
        ("a..b:7750".to_owned(), "cannot resolve \"a..b\""),
    ];
    let all: Vec<&str> = endpoints.iter().map(|(endpoint, _)| &**endpoint).collect();
    let all = all.join(", ");
    let tries = endpoints
        .iter()
        .map(|(endpoint, said)| (&**endpoint, *said))
        .chain([(&*all, "")]);
    let tries = tries.map(|(endpoint, said)| async move {
        let began = Instant::now();
        let error = client(endpoint, short).put("/a", "1").await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::NoConnection), "{error}");
        assert!(
            error.message().contains(endpoint) && error.message().contains(said),
            "{error}"
        );
        assert!(
            began.elapsed() < short + Duration::from_secs(1),
            "after {:?}: {error}",
            began.elapsed()
        );
    });
    futures_util::future::join_all(tries).await;
}

#[test]
fn a_client_outlives_bad_endpoints_dropped_futures_and_its_runtime() {
    let cluster = Cluster::start(1);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = [
        silent.local_addr().unwrap().to_string(),
        port(b""),
        port(b"SSH-2.0-OpenSSH_9.2\r\n"),
        "a..b:7750".to_owned(),
        cluster.endpoints(),
    ];
    let store = client(&endpoints.join(","), LIMIT);
    for version in 1..=2 {
        let written = Runtime::new().unwrap().block_on(async { store.put("/a", "1").await });
        assert_eq!(written.unwrap().version, version);
    }
    Runtime::new().unwrap().block_on(async {
        // More writes than the session's window has slots.
        let given_up = (0..5_000).map(|number| {
            let store = store.clone();
            tokio::spawn(async move { timeout(Duration::from_millis(number % 20), store.put("/dropped", "1")).await })
        });
        for task in given_up.collect::<Vec<_>>() {
            let _ = task.await.unwrap();
        }
        let began = Instant::now();
        let tasks = (0..1_000).map(|_| {
            let store = store.clone();
            tokio::spawn(async move { store.allocate_id("/ids").await.unwrap() })
        });
        let mut ids = BTreeSet::new();
        for task in tasks.collect::<Vec<_>>() {
            ids.insert(task.await.unwrap());
        }
        assert!(ids.into_iter().eq(1..=1_000), "each write has happened once");
        assert!(began.elapsed() < LIMIT / 2);
        if let Some(address) = version_6(cluster.endpoints()).await {
            assert_eq!(client(&address, LIMIT).put("/6", "1").await.unwrap().version, 1);
        }
    });
}

/// Starts a proxy to the node on `[::1]`. Returns `None` if this host has no IPv6.
async fn version_6(node: String) -> Option<String> {
    let port = tokio::net::TcpListener::bind("[::1]:0").await.ok()?;
    let address = port.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = port.accept().await {
            let mut other = tokio::net::TcpStream::connect(&node).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut stream, &mut other).await });
        }
    });
    Some(address)
}

/// All processes of the node are stopped, as if its host hung. Its connections stay open.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_happens_once_though_a_frozen_node_has_a_copy_of_it() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let any = cluster.client();
    any.put("/first", "1").await.unwrap();
    let leader = cluster.leader(&any).await;
    let store = client(&format!("{},{endpoints}", leader.endpoint), LIMIT);
    store.put("/first", "2").await.unwrap();
    leader.signal_all("-STOP");
    let began = Instant::now();
    let tasks = (0..300).map(|number| {
        let store = store.clone();
        tokio::spawn(async move { store.put(&format!("/task/{number}"), "1").await.unwrap().version })
    });
    for task in tasks.collect::<Vec<_>>() {
        assert_eq!(task.await.unwrap(), 1);
    }
    // This allows for the attempt timeout at the frozen node and for an election.
    assert!(began.elapsed() < LIMIT / 2);
    leader.signal_all("-CONT");
    // This write completes only after the node has processed the requests that were queued there.
    let thawed = client(&leader.endpoint, LIMIT);
    thawed.put("/last", "1").await.unwrap();
    let listing = thawed.range("/task/").await.unwrap();
    assert_eq!(listing.records.len(), 300);
    assert!(listing.records.iter().all(|record| record.version == 1));
}
