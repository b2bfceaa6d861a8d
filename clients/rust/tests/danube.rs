//! The behaviour that Danube's brokers rely on.
#![cfg(feature = "danube")]

mod support;

use std::time::Duration;

use danube_core::admin_proto::{AddNodeRequest, PromoteNodeRequest, RemoveNodeRequest};
use danube_core::metadata::{MetaOptions, MetadataError, MetadataStore, WatchEvent};
use danube_raft_client::danube::{Identity, Leadership, Nodes, Store};
use danube_raft_client::Client;
use futures_util::StreamExt as _;
use serde_json::json;
use support::{eventually, until, Cluster};
use tokio::time::timeout;

const SOON: Duration = Duration::from_secs(20);

#[tokio::test]
async fn a_broker_reads_what_it_has_written() {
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
    let all = store.get_bulk("/topics/default/b").await.unwrap();
    assert_eq!(all.len(), 2);
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&all[0].value).unwrap(),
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
async fn a_registration_lives_as_long_as_it_is_renewed() {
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
        let event = timeout(SOON, changes.next()).await.unwrap().unwrap().unwrap();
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
async fn a_renewal_waits_for_the_nodes() {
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
    timeout(SOON, other).await.unwrap().unwrap_err();
    // Danube counts each error towards draining the broker.
    let mut renewal = tokio::spawn(async move { store.put_with_ttl(key, json!(1), ttl).await });
    timeout(5 * ttl, &mut renewal).await.unwrap_err();
    cluster.nodes[0].restart();
    timeout(SOON, renewal).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn a_watch_goes_on_after_a_gap() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let store = Store::open(&client).await.unwrap();
    let mut changes = store.watch("/cluster/unassigned").await.unwrap();
    // These events exceed the credit of the watch, so the node holds most of them back.
    let large = json!("x".repeat(100_000));
    for number in 0..40 {
        store
            .put(
                &format!("/cluster/unassigned/{number}"),
                large.clone(),
                MetaOptions::None,
            )
            .await
            .unwrap();
    }
    // An automatic compaction could come only after the broker has read all events.
    client.compact(client.revision().await.unwrap()).await.unwrap();
    loop {
        match timeout(SOON, changes.next()).await.unwrap().unwrap() {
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
    let next = timeout(SOON, changes.next()).await.unwrap().unwrap().unwrap();
    assert!(matches!(next, WatchEvent::Put { key, .. } if key == b"/cluster/unassigned/last"));
}

#[tokio::test]
async fn one_broker_leads_and_another_follows_when_it_is_gone() {
    let cluster = Cluster::start(1);
    let stores = [
        Store::open(&cluster.client()).await.unwrap(),
        Store::open(&cluster.client()).await.unwrap(),
    ];
    let first = Leadership::join(&stores[0], u64::MAX);
    until(SOON, || first.is_leader()).await;
    let second = Leadership::join(&stores[1], 7);
    until(SOON, || second.current_leader() == Some(u64::MAX)).await;
    assert_eq!(
        (second.is_leader(), second.node_id(), first.current_leader()),
        (false, 7, Some(u64::MAX))
    );
    drop(first);
    until(SOON, || second.is_leader()).await;
    assert_eq!(second.current_leader(), Some(7));
}

#[tokio::test]
async fn a_restarted_leader_knows_who_leads_next() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let store = Store::open(&client).await.unwrap();
    // The lock of a broker that has just crashed.
    let _left = client.lock("/danube-raft/brokers/leader").value("7").await.unwrap();
    let other = Leadership::join(&store, 8);
    until(SOON, || other.current_leader() == Some(7)).await;
    let restarted = Leadership::join(&store, 7);
    until(SOON, || restarted.current_leader() == Some(8)).await;
    assert!(!restarted.is_leader() && !other.is_leader());
}

#[test]
fn a_broker_keeps_its_id() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("raft");
    let new = Identity::of(&data).unwrap();
    assert!(new.broker_id > 0 && !new.was_there);
    assert_eq!(Identity::of(&data).unwrap(), Identity { was_there: true, ..new });
    std::fs::write(data.join("node_id"), "18446744073709551615\n").unwrap();
    assert_eq!(Identity::of(&data).unwrap().broker_id, u64::MAX);
    std::fs::write(data.join("node_id"), "").unwrap();
    assert!(Identity::of(&data).unwrap_err().to_string().contains("node_id"));
}

#[tokio::test]
async fn cluster_commands_are_about_the_nodes() {
    let mut cluster = Cluster::start(3);
    let store = Store::open(&cluster.client()).await.unwrap();
    let nodes = Nodes::of(&store);
    let status = async || nodes.status().await.unwrap();
    let first = eventually(status, |now| now.leader_id != 0 && now.last_applied > 0).await;
    assert_eq!((first.voters.len(), first.learners.len()), (3, 0));
    assert!(first.voters.contains(&first.leader_id) && first.voters.contains(&first.self_node_id));
    assert!(first.raft_addr.starts_with("127.0.0.1:") && first.current_term > 0 && first.last_applied > 0);

    let addr = first.raft_addr.clone();
    let voter = nodes.add(&AddNodeRequest { node_id: 1, addr }).await.unwrap_err();
    assert_eq!(tonic::Status::from(voter).code(), tonic::Code::AlreadyExists);
    let addr = cluster.add();
    let node_id = nodes.add(&AddNodeRequest { node_id: 1, addr }).await.unwrap().node_id;
    assert_eq!(nodes.status().await.unwrap().learners, [node_id]);
    nodes.promote(&PromoteNodeRequest { node_id }).await.unwrap();
    assert!(nodes.status().await.unwrap().voters.contains(&node_id));
    nodes.remove(&RemoveNodeRequest { node_id }).await.unwrap();
    assert_eq!(nodes.status().await.unwrap().voters, first.voters);
    let unknown = nodes.promote(&PromoteNodeRequest { node_id: 1 }).await.unwrap_err();
    let status = tonic::Status::from(unknown.clone());
    assert_eq!(
        (status.code(), status.message()),
        (tonic::Code::NotFound, unknown.message())
    );
}
