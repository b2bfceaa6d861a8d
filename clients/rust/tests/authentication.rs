//! Authentication: a node serves clients with a valid access key, and other clients fail fast with a clear error.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use danube_raft_client::{Client, Reason};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::support::{danube_raft, Cluster};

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
        let open_result = timeout(FAIL_FAST_LIMIT, danube_raft_client::danube::Store::open(store)).await;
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
