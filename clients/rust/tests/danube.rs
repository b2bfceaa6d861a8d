//! The behaviour that Danube's brokers rely on.

use std::time::Duration;

use danube_core::admin_proto::{AddNodeRequest, PromoteNodeRequest, RemoveNodeRequest};
use danube_core::metadata::{MetaOptions, MetadataError, MetadataStore, WatchEvent};
use danube_raft_client::danube::{Identity, Leadership, Nodes, Store};
use danube_raft_client::Client;
use futures_util::StreamExt as _;
use serde_json::json;
use tokio::time::timeout;

use crate::support::{eventually, wait_until, Cluster};

const WAIT_LIMIT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn store_reads_its_own_writes() {
    let cluster = Cluster::start(1);
    let store = Store::open(&cluster.client()).await.unwrap();
    let value = json!({"partitions": 3, "a": 1.5});
    for key in ["/topics/default/b", "/topics/default/b/schema", "/topics/defaults"] {
        store.put(key, value.clone(), MetaOptions::None).await.unwrap();
        assert_eq!(store.get(key, MetaOptions::None).await.unwrap(), Some(value.clone()));
    }
    store
        .put("/topics/default/a", json!("first"), MetaOptions::None)
        .await
        .unwrap();
    assert_eq!(
        store.get("/topics/default", MetaOptions::WithPrefix).await.unwrap(),
        Some(json!("first"))
    );
    let children = store.get_childrens("/topics/default").await.unwrap();
    assert_eq!(
        children,
        [
            "/topics/default/a",
            "/topics/default/b",
            "/topics/default/b/schema",
            "/topics/defaults"
        ]
    );
    let records = store.get_bulk("/topics/default/b").await.unwrap();
    assert_eq!(records.len(), 2);
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&records[0].value).unwrap(),
        value
    );
    for _ in 0..2 {
        store.delete("/topics/default/b").await.unwrap();
        assert_eq!(store.get("/topics/default/b", MetaOptions::None).await.unwrap(), None);
    }
    let ids = [
        store.allocate_monotonic_id("/ids").await.unwrap(),
        store.allocate_monotonic_id("/ids").await.unwrap(),
    ];
    assert_eq!(ids, [1, 2]);
}

#[tokio::test]
async fn broker_registration_expires_only_after_renewals_stop() {
    let cluster = Cluster::start(1);
    let store = Store::open(&cluster.client()).await.unwrap();
    let mut changes = store.watch("/cluster/register").await.unwrap();
    store
        .put_with_ttl("/cluster/register/0", json!(0), Duration::ZERO)
        .await
        .unwrap();
    // Each renewal may be two seconds late on a busy machine.
    let ttl = Duration::from_secs(3);
    for _ in 0..6 {
        store.put_with_ttl("/cluster/register/1", json!(1), ttl).await.unwrap();
        tokio::time::sleep(ttl / 3).await;
        assert_eq!(
            store.get("/cluster/register/1", MetaOptions::None).await.unwrap(),
            Some(json!(1))
        );
    }
    loop {
        let event = timeout(WAIT_LIMIT, changes.next()).await.unwrap().unwrap().unwrap();
        if let WatchEvent::Delete { key, .. } = event {
            assert_eq!(key, b"/cluster/register/1");
            break;
        }
    }
    // Reads already reflect the delivered event.
    assert_eq!(
        store.get_childrens("/cluster/register").await.unwrap(),
        ["/cluster/register/0"]
    );
}

#[tokio::test]
async fn broker_registration_renewal_survives_an_outage() {
    let mut cluster = Cluster::start(1);
    let client = Client::builder(&cluster.endpoints())
        .key_file("")
        .timeout(Duration::from_secs(1))
        .build()
        .unwrap();
    cluster.client().revision().await.unwrap();
    let store = Store::open(&client).await.unwrap();
    cluster.nodes[0].kill();
    let key = "/cluster/register/1";
    let ttl = Duration::from_secs(1);
    let other = store.put_with_ttl("/other", json!(1), ttl);
    timeout(WAIT_LIMIT, other).await.unwrap().unwrap_err();
    // Danube counts each error towards draining the broker.
    let mut renewal = tokio::spawn(async move { store.put_with_ttl(key, json!(1), ttl).await });
    timeout(5 * ttl, &mut renewal).await.unwrap_err();
    cluster.nodes[0].restart();
    timeout(WAIT_LIMIT, renewal).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn watch_reports_lag_and_continues_after_a_gap() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let store = Store::open(&client).await.unwrap();
    let mut changes = store.watch("/cluster/unassigned").await.unwrap();
    // These events exceed the credit of the watch, so the node holds most of them back.
    let large_value = json!("x".repeat(100_000));
    for number in 0..40 {
        store
            .put(
                &format!("/cluster/unassigned/{number}"),
                large_value.clone(),
                MetaOptions::None,
            )
            .await
            .unwrap();
    }
    // An automatic compaction could come only after the broker has read all events.
    client.compact(client.revision().await.unwrap()).await.unwrap();
    loop {
        match timeout(WAIT_LIMIT, changes.next()).await.unwrap().unwrap() {
            Ok(_) => {}
            Err(MetadataError::WatchError(text)) => break assert!(text.contains("lagged")),
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(store.get_childrens("/cluster/unassigned").await.unwrap().len(), 40);
    store
        .put("/cluster/unassigned/last", json!(null), MetaOptions::None)
        .await
        .unwrap();
    let next = timeout(WAIT_LIMIT, changes.next()).await.unwrap().unwrap().unwrap();
    assert!(matches!(next, WatchEvent::Put { key, .. } if key == b"/cluster/unassigned/last"));
}

#[tokio::test]
async fn leadership_passes_to_the_next_broker_when_dropped() {
    let cluster = Cluster::start(1);
    let stores = [
        Store::open(&cluster.client()).await.unwrap(),
        Store::open(&cluster.client()).await.unwrap(),
    ];
    let first = Leadership::join(&stores[0], u64::MAX);
    wait_until(WAIT_LIMIT, || first.is_leader()).await;
    let second = Leadership::join(&stores[1], 7);
    wait_until(WAIT_LIMIT, || second.current_leader() == Some(u64::MAX)).await;
    assert_eq!(
        (second.is_leader(), second.node_id(), first.current_leader()),
        (false, 7, Some(u64::MAX))
    );
    drop(first);
    wait_until(WAIT_LIMIT, || second.is_leader()).await;
    assert_eq!(second.current_leader(), Some(7));
}

#[tokio::test]
async fn restarted_broker_ignores_its_stale_lock_when_naming_the_leader() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let store = Store::open(&client).await.unwrap();
    // The lock of a broker that has just crashed.
    let _crashed_lock = client.lock("/danube-raft/brokers/leader").value("7").await.unwrap();
    let other = Leadership::join(&store, 8);
    wait_until(WAIT_LIMIT, || other.current_leader() == Some(7)).await;
    let restarted = Leadership::join(&store, 7);
    wait_until(WAIT_LIMIT, || restarted.current_leader() == Some(8)).await;
    assert!(!restarted.is_leader() && !other.is_leader());
}

#[test]
fn broker_id_persists_in_the_data_directory() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path().join("raft");
    let identity = Identity::of(&data_dir).unwrap();
    assert!(identity.broker_id > 0 && !identity.was_there);
    assert_eq!(
        Identity::of(&data_dir).unwrap(),
        Identity {
            was_there: true,
            ..identity
        }
    );
    std::fs::write(data_dir.join("node_id"), "18446744073709551615\n").unwrap();
    assert_eq!(Identity::of(&data_dir).unwrap().broker_id, u64::MAX);
    std::fs::write(data_dir.join("node_id"), "").unwrap();
    assert!(Identity::of(&data_dir).unwrap_err().to_string().contains("node_id"));
}

#[tokio::test]
async fn admin_commands_add_promote_and_remove_nodes() {
    let mut cluster = Cluster::start(3);
    let store = Store::open(&cluster.client()).await.unwrap();
    let nodes = Nodes::of(&store);
    let status = async || nodes.status().await.unwrap();
    let initial = eventually(status, |current| current.leader_id != 0 && current.last_applied > 0).await;
    assert_eq!((initial.voters.len(), initial.learners.len()), (3, 0));
    assert!(initial.voters.contains(&initial.leader_id) && initial.voters.contains(&initial.self_node_id));
    assert!(initial.raft_addr.starts_with("127.0.0.1:") && initial.current_term > 0 && initial.last_applied > 0);

    let addr = initial.raft_addr.clone();
    let exists_error = nodes.add(&AddNodeRequest { node_id: 1, addr }).await.unwrap_err();
    assert_eq!(tonic::Status::from(exists_error).code(), tonic::Code::AlreadyExists);
    let addr = cluster.add();
    let node_id = nodes.add(&AddNodeRequest { node_id: 1, addr }).await.unwrap().node_id;
    assert_eq!(nodes.status().await.unwrap().learners, [node_id]);
    nodes.promote(&PromoteNodeRequest { node_id }).await.unwrap();
    assert!(nodes.status().await.unwrap().voters.contains(&node_id));
    nodes.remove(&RemoveNodeRequest { node_id }).await.unwrap();
    assert_eq!(nodes.status().await.unwrap().voters, initial.voters);
    let not_found_error = nodes.promote(&PromoteNodeRequest { node_id: 1 }).await.unwrap_err();
    let status = tonic::Status::from(not_found_error.clone());
    assert_eq!(
        (status.code(), status.message()),
        (tonic::Code::NotFound, not_found_error.message())
    );
}
