//! Authentication: a node serves clients with a valid access key, and other clients fail fast with a clear error.

use std::panic::{catch_unwind, AssertUnwindSafe};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use danube_raft_client::{Client, Error, Reason, State};
use futures_util::future::{join_all, FutureExt as _};
use tempfile::TempDir;
use tokio::io::copy;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::support::{danube_raft, eventually, Cluster};

/// The request timeout. An authentication failure must be reported much sooner.
const TIMEOUT: Duration = Duration::from_secs(120);
const FAIL_FAST_LIMIT: Duration = Duration::from_secs(30);

fn client(endpoints: &str, key_file: impl Into<PathBuf>) -> Client {
    Client::builder(endpoints)
        .key_file(key_file)
        .timeout(TIMEOUT)
        .build()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn node_serves_only_clients_with_a_valid_access_key() {
    let (directory, other_directory) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let open_cluster = Cluster::start(1);
    danube_raft(directory.path(), &["key", "new"]);
    let cluster_key = format!("--cluster-key-file={}/cluster.key", directory.path().display());
    let cluster = Cluster::start_with(1, &[&cluster_key]);
    danube_raft(other_directory.path(), &["key", "new"]);
    let (endpoint, admin) = (&cluster.endpoints(), directory.path().join("admin.key"));

    let store = client(endpoint, &admin);
    assert_large_and_concurrent_requests_work(&store).await;
    let text = std::fs::read_to_string(&admin).unwrap();
    let from_text = Client::builder(endpoint).key(text).timeout(TIMEOUT).build().unwrap();
    assert_eq!(from_text.count("/large").await.unwrap(), 1);

    let no_key_error = expect_auth_failure(&client(endpoint, "")).await;
    assert!(
        no_key_error.starts_with(endpoint) && no_key_error.contains("requires an access key: set DANUBE_RAFT_KEY_FILE"),
        "{no_key_error}"
    );
    let foreign_key_error = expect_auth_failure(&client(endpoint, other_directory.path().join("admin.key"))).await;
    assert!(
        foreign_key_error.contains("belongs to another cluster") && foreign_key_error.contains("user key add"),
        "{foreign_key_error}"
    );
    open_cluster.client().put("/a", "1").await.unwrap();
    let unexpected_key_error = expect_auth_failure(&client(&open_cluster.endpoints(), &admin)).await;
    assert!(
        unexpected_key_error.contains("does not use access keys") && unexpected_key_error.contains("admin.key"),
        "{unexpected_key_error}"
    );

    let as_admin = |arguments: &[&str]| {
        let options = ["--endpoints", endpoint, "--key-file", "admin.key"];
        danube_raft(directory.path(), &[arguments, &options].concat());
    };
    as_admin(&["user", "add", "broker", "--write", "*"]);
    let broker = directory.path().join("broker.key");
    let broker_client = client(endpoint, &broker);
    assert_eq!(broker_client.put("/a", "1").await.unwrap().version, 1);
    as_admin(&["user", "key", "remove", "broker", "broker"]);
    expect_auth_failure(&broker_client).await;
    // An endpoint that is down may recover, but a client that has never had a response does not wait for it.
    for endpoints in [endpoint, &format!("127.0.0.1:1,{endpoint}")] {
        let removed_key_error = expect_auth_failure(&client(endpoints, &broker)).await;
        assert!(
            removed_key_error.contains("rejected the access key") && removed_key_error.contains("user key add"),
            "{removed_key_error}"
        );
    }
    assert_eq!(store.get("/a").await.unwrap().unwrap().version, 1);
}

/// Asserts that a write fails authentication quickly, and returns the message.
async fn expect_auth_failure(store: &Client) -> String {
    let started_at = Instant::now();
    let error = store.put("/a", "wrong").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::Unauthenticated), "{error}");
    assert!(
        started_at.elapsed() < FAIL_FAST_LIMIT,
        "after {:?}: {error}",
        started_at.elapsed()
    );
    #[cfg(feature = "danube")]
    {
        // A broker must not wait for nodes that reject its access key.
        let directory = tempfile::TempDir::new().unwrap();
        let start = danube_raft_client::danube::Broker::start(store, directory.path(), |_| {});
        let open_result = timeout(FAIL_FAST_LIMIT, start).await;
        assert_eq!(
            open_result.unwrap().unwrap_err().reason(),
            Some(Reason::Unauthenticated)
        );
    }
    error.message().to_owned()
}

/// Exercises large frames and many concurrent requests on one connection.
async fn assert_large_and_concurrent_requests_work(store: &Client) {
    let mut changes = store.watch("/many/").await.unwrap();
    for size in [0, 255, 65_535, 65_536, 300_000] {
        let value: Vec<u8> = (0..size).map(|at: u32| at.to_le_bytes()[0]).collect();
        store.put("/large", value.clone()).await.unwrap();
        assert!(
            store.get("/large").await.unwrap().unwrap().value == value,
            "{size} bytes"
        );
    }
    let tasks: Vec<_> = (0..300)
        .map(|number| {
            let store = store.clone();
            tokio::spawn(async move {
                let key = format!("/many/{number}");
                assert_eq!(store.put(&key, vec![7; 1_000]).await.unwrap().version, 1);
                assert_eq!(store.get(&key).await.unwrap().unwrap().value.len(), 1_000);
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    for _ in 0..300 {
        let event = timeout(TIMEOUT, changes.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(event.record.version, 1);
    }
}

/// A node with the user `broker`, whose access keys are in `broker.key` and `broker-second.key`.
struct SecureNode {
    cluster: Cluster,
    directory: TempDir,
}

impl SecureNode {
    async fn start() -> SecureNode {
        let directory = TempDir::new().unwrap();
        danube_raft(directory.path(), &["key", "new"]);
        let cluster_key = format!("--cluster-key-file={}/cluster.key", directory.path().display());
        let cluster = Cluster::start_with(1, &[&cluster_key]);
        let node = SecureNode { cluster, directory };
        client(&node.cluster.endpoints(), node.path("admin.key"))
            .put("/ready", "")
            .await
            .unwrap();
        node.as_admin(&["user", "add", "broker", "--write", "*"]);
        node.as_admin(&["user", "key", "add", "broker", "second"]);
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn as_admin(&self, arguments: &[&str]) {
        let options = ["--endpoints", &self.cluster.endpoints(), "--key-file", "admin.key"];
        danube_raft(self.directory.path(), &[arguments, &options].concat());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_continues_with_the_new_access_key_in_its_file() {
    let node = SecureNode::start().await;
    let (endpoint, path) = (&node.cluster.endpoints(), |name| node.path(name));
    let as_admin = |arguments: &[&str]| node.as_admin(arguments);
    let (store, idle_store) = (
        client(endpoint, path("broker.key")),
        client(endpoint, path("broker.key")),
    );
    let lease = store.lease(TIMEOUT).await.unwrap();
    let lock = store.lock("/lock").lease(&lease).await.unwrap();
    let mut changes = store.watch("/a").await.unwrap();
    let mirror = store.mirror("/a").await.unwrap();

    std::fs::rename(path("broker-second.key"), path("broker.key")).unwrap();
    let is_removed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Concurrent writes span the removal, and each is applied once.
        let runtime = tokio::runtime::Handle::current();
        let (store, is_removed) = (&store, &is_removed);
        let write = move |counter: String| async move {
            for expected_id in 1.. {
                let is_last = is_removed.load(Ordering::SeqCst);
                assert_eq!(store.allocate_id(&counter).await.unwrap(), expected_id);
                if is_last {
                    break;
                }
            }
        };
        scope.spawn(move || runtime.block_on(join_all((0..4).map(|index| write(format!("/counter/{index}"))))));
        let removal = catch_unwind(AssertUnwindSafe(|| {
            as_admin(&["user", "key", "remove", "broker", "broker"]);
        }));
        is_removed.store(true, Ordering::SeqCst);
        removal.unwrap();
    });
    let written = idle_store.put("/a", "1").await.unwrap();
    let event = timeout(FAIL_FAST_LIMIT, changes.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(event.record.mod_revision, written.revision);
    mirror.wait_for(written.revision, FAIL_FAST_LIMIT).await.unwrap();
    store.renew_lease(lease.id()).await.unwrap();
    assert_eq!(lock.state(), State::Connected);

    as_admin(&["user", "key", "add", "broker", "third"]);
    as_admin(&["user", "key", "remove", "broker", "second"]);
    let unchanged_file_error = expect_auth_failure(&store).await;
    let new_key = std::fs::read(path("broker-third.key")).unwrap();
    std::fs::write(path("broker.key"), &new_key[..new_key.len() - 20]).unwrap();
    assert_eq!(expect_auth_failure(&store).await, unchanged_file_error);
    std::fs::remove_file(path("broker.key")).unwrap();
    assert_eq!(expect_auth_failure(&store).await, unchanged_file_error);
    std::fs::rename(path("broker-third.key"), path("broker.key")).unwrap();
    lock.release().await.unwrap();
    assert_eq!(store.holder("/lock").await.unwrap(), None);
}

/// The nodes deduplicate writes per access key, so a retry with the new key would apply the write again.
#[tokio::test(flavor = "multi_thread")]
async fn write_without_a_response_is_not_repeated_with_a_new_access_key() {
    let node = SecureNode::start().await;
    let (endpoint, path) = (node.cluster.endpoints(), |name| node.path(name));
    let admin = client(&endpoint, path("admin.key"));

    // A proxy that can withhold the responses, and then drop its connections.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let store = client(&listener.local_addr().unwrap().to_string(), path("broker.key"));
    let (mode, modes) = watch::channel("forward");
    let node_address = endpoint.clone();
    tokio::spawn(async move {
        loop {
            let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let (mut from_node, mut to_node) = TcpStream::connect(&node_address).await.unwrap().into_split();
            let mut modes = modes.clone();
            tokio::spawn(async move {
                let responses = async {
                    tokio::select! {
                        biased;
                        () = modes.wait_for(|mode| *mode == "withhold").map(drop) => {}
                        _ = copy(&mut from_node, &mut to_client) => return,
                    }
                    drop(modes.wait_for(|mode| *mode == "forward").await);
                };
                tokio::select! {
                    () = responses => {}
                    _ = copy(&mut from_client, &mut to_node) => {}
                }
            });
        }
    });

    store.put("/a", "1").await.unwrap();
    mode.send_replace("withhold");
    let write = tokio::spawn(async move { store.put("/a", "2").await });
    let read_version = async || admin.get("/a").await.unwrap().unwrap().version;
    eventually(read_version, |version| *version == 2).await;
    std::fs::rename(path("broker-second.key"), path("broker.key")).unwrap();
    node.as_admin(&["user", "key", "remove", "broker", "broker"]);
    mode.send_replace("forward");
    // On a busy machine, the client may have discovered the node's own address, and had a response from there.
    if let Err(error) = write.await.unwrap() {
        assert!(
            matches!(&error, Error::Uncertain(text) if text.contains("key was replaced")),
            "{error}"
        );
    }
    assert_eq!(read_version().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_that_leaves_without_permission_removes_its_key_once_it_returns() {
    let directory = TempDir::new().unwrap();
    danube_raft(directory.path(), &["key", "new"]);
    let cluster_key = format!("--cluster-key-file={}/cluster.key", directory.path().display());
    let cluster = Cluster::start_with(1, &[&cluster_key]);
    let endpoint = &cluster.endpoints();
    let admin = client(endpoint, directory.path().join("admin.key"));
    let _holder = admin.lock("/plan").await.unwrap();
    let grant = |action: &str, path: &str| {
        let options = ["--endpoints", endpoint, "--key-file", "admin.key"];
        let command = ["user", action, "broker", "--write", path];
        danube_raft(directory.path(), &[&command[..], &options].concat());
    };
    let await_keys = async |count| eventually(async || admin.count("/plan/").await.unwrap(), |n| *n == count).await;

    grant("add", "/plan");
    let broker = client(endpoint, directory.path().join("broker.key"));
    let lease = broker.lease(Duration::from_secs(600)).await.unwrap();
    tokio::select! {
        _ = broker.lock("/plan").lease(&lease) => panic!("the lock has a holder"),
        () = async {
            await_keys(2).await;
            grant("set", "/other");
        } => {}
    }
    grant("set", "/plan");
    await_keys(1).await;
}
