//! Brokers recover from outages of the nodes and from changes of the leading broker.
#![cfg(feature = "danube")]

mod support;

use std::time::{Duration, Instant};

use danube_core::metadata::{MetaOptions, MetadataStore, WatchEvent, WatchStream};
use danube_raft_client::danube::{Leadership, Store};
use danube_raft_client::Client;
use futures_util::StreamExt as _;
use serde_json::{json, Value};
use support::{until, Cluster};
use tokio::time::timeout;

const SOON: Duration = Duration::from_secs(20);
/// Longer than two rounds of repeated events.
const QUIET: Duration = Duration::from_millis(2500);
const MARKER: &str = "/cluster/unassigned/default/t";

/// A client whose requests fail soon without a node.
fn impatient(cluster: &Cluster) -> Client {
    let builder = Client::builder(&cluster.endpoints()).key_file("");
    builder.timeout(Duration::from_secs(2)).build().unwrap()
}

async fn put(store: &Store, key: &str, value: Value) {
    store.put(key, value, MetaOptions::None).await.unwrap();
}

/// The next event, as `put KEY` or `delete KEY`.
async fn next(events: &mut WatchStream) -> String {
    match timeout(SOON, events.next()).await.unwrap().unwrap().unwrap() {
        WatchEvent::Put { key, .. } => format!("put {}", String::from_utf8(key).unwrap()),
        WatchEvent::Delete { key, .. } => format!("delete {}", String::from_utf8(key).unwrap()),
    }
}

/// Assign the topic as a load manager does, which deletes the marker whatever the result. Returns whether the assignment succeeded.
async fn assign(store: &Store, broker: u64) -> bool {
    let key = format!("/cluster/brokers/{broker}/default/t");
    let assigned = store.put(&key, Value::Null, MetaOptions::None).await;
    let _ = store.delete(MARKER).await;
    assigned.is_ok()
}

async fn keys(cluster: &Cluster, prefix: &str) -> Vec<String> {
    let client = cluster.client();
    let listing = client.range(prefix).await.unwrap();
    listing.records.into_iter().map(|record| record.key).collect()
}

#[tokio::test]
async fn a_broker_that_starts_before_the_nodes_waits_for_them() {
    let mut cluster = Cluster::start(1);
    cluster.client().put("/cluster/a", "1").await.unwrap();
    cluster.nodes[0].kill();
    let client = impatient(&cluster);
    let mut opening = tokio::spawn(async move { Store::open(&client).await });
    timeout(Duration::from_secs(5), &mut opening).await.unwrap_err();
    cluster.nodes[0].restart();
    let store = timeout(SOON, opening).await.unwrap().unwrap().unwrap();
    assert_eq!(store.get_childrens("/cluster").await.unwrap(), ["/cluster/a"]);
}

#[tokio::test]
async fn a_broker_leads_soon_after_an_outage() {
    let mut cluster = Cluster::start(1);
    let mut brokers = Vec::new();
    for id in 1..=3 {
        brokers.push(Leadership::join(&Store::open(&impatient(&cluster)).await.unwrap(), id));
    }
    let store = Store::open(&cluster.client()).await.unwrap();
    let queue = || store.mirror().range("/danube-raft/brokers/leader/").unwrap();
    until(SOON, || queue().len() == 3 && brokers.iter().any(Leadership::is_leader)).await;
    cluster.nodes[0].kill();
    until(SOON, || !brokers.iter().any(Leadership::is_leader)).await;
    // The first revocations fail during this request.
    let builder = Client::builder(&cluster.endpoints()).key_file("");
    let probe = builder.timeout(Duration::from_secs(5)).build().unwrap();
    probe.put("/down", "").await.unwrap_err();

    cluster.nodes[0].restart();
    cluster.client().put("/back", "").await.unwrap();
    // The old leases have at least 8 s left.
    until(Duration::from_secs(6), || brokers.iter().any(Leadership::is_leader)).await;
}

#[tokio::test]
async fn a_new_leader_sees_what_it_dropped_as_a_follower() {
    let cluster = Cluster::start(1);
    let old = Leadership::join(&Store::open(&cluster.client()).await.unwrap(), 1);
    until(SOON, || old.is_leader()).await;
    let store = Store::open(&cluster.client()).await.unwrap();
    let _new = Leadership::join(&store, 2);
    let mut events = store.watch("/cluster/unassigned").await.unwrap();
    put(&store, MARKER, Value::Null).await;
    assert_eq!(next(&mut events).await, format!("put {MARKER}"));
    timeout(QUIET, events.next()).await.unwrap_err();

    drop(old);
    // Danube keeps dropping events until it polls the election.
    for _ in 0..2 {
        assert_eq!(next(&mut events).await, format!("put {MARKER}"));
    }
    assert!(assign(&store, 2).await);
    assert_eq!(next(&mut events).await, format!("delete {MARKER}"));
    timeout(QUIET, events.next()).await.unwrap_err();
    assert_eq!(keys(&cluster, "/cluster/").await, ["/cluster/brokers/2/default/t"]);
}

#[tokio::test]
async fn a_new_leader_sees_expired_brokers_that_still_have_topics() {
    let cluster = Cluster::start(1);
    let store = Store::open(&cluster.client()).await.unwrap();
    for key in ["1/default/t", "2/default/u", "3/state"] {
        put(&store, &format!("/cluster/brokers/{key}"), Value::Null).await;
    }
    let ttl = Duration::from_secs(4);
    store.put_with_ttl("/cluster/register/2", json!(2), ttl).await.unwrap();
    put(&store, "/cluster/register/2", json!("permanent")).await;
    let _leader = Leadership::join(&store, 2);
    let opened = Instant::now();
    let mut events = store.watch("/cluster/register").await.unwrap();
    for _ in 0..2 {
        assert_eq!(next(&mut events).await, "delete /cluster/register/1");
        assert!(opened.elapsed() >= ttl, "broker 1 may still be starting");
    }
    store.delete("/cluster/brokers/1/default/t").await.unwrap();
    assert_eq!(
        keys(&cluster, "/cluster/unassigned/").await,
        [MARKER],
        "the leader may die now"
    );
    timeout(QUIET, events.next()).await.unwrap_err();
}

#[tokio::test]
async fn two_brokers_that_both_assign_a_topic_give_it_one_owner() {
    let cluster = Cluster::start(1);
    let first = Store::open(&cluster.client()).await.unwrap();
    let second = Store::open(&cluster.client()).await.unwrap();
    let mut watches = [
        first.watch("/cluster/unassigned").await.unwrap(),
        second.watch("/cluster/unassigned").await.unwrap(),
    ];
    put(&first, MARKER, Value::Null).await;
    for events in &mut watches {
        next(events).await;
    }
    assert!(assign(&first, 1).await);
    // The topic is marked again before the second broker acts on the first marker.
    put(&first, MARKER, json!({"reason": "unload", "from_broker": 1})).await;
    assert!(!assign(&second, 2).await);
    assert_eq!(
        keys(&cluster, "/cluster/").await,
        ["/cluster/brokers/1/default/t", MARKER]
    );
}

#[tokio::test]
async fn a_topic_that_is_marked_twice_keeps_its_broker_unless_it_moves() {
    let cluster = Cluster::start(1);
    let store = Store::open(&cluster.client()).await.unwrap();
    put(&store, "/cluster/register/1", json!(1)).await;
    put(&store, "/cluster/brokers/1/default/t", Value::Null).await;
    let mut events = store.watch("/cluster/unassigned").await.unwrap();
    put(&store, MARKER, Value::Null).await;
    next(&mut events).await;
    assert!(assign(&store, 2).await);
    assert_eq!(
        keys(&cluster, "/cluster/brokers/").await,
        ["/cluster/brokers/1/default/t"]
    );

    assert_eq!(next(&mut events).await, format!("delete {MARKER}"));
    put(&store, MARKER, json!({"reason": "rebalance", "from_broker": 1})).await;
    next(&mut events).await;
    assert!(assign(&store, 2).await);
    assert_eq!(
        keys(&cluster, "/cluster/brokers/").await,
        ["/cluster/brokers/2/default/t"]
    );
}

#[tokio::test]
async fn a_topic_whose_broker_expires_while_unloading_it_is_assigned() {
    let cluster = Cluster::start(1);
    let store = Store::open(&cluster.client()).await.unwrap();
    put(&store, "/cluster/register/1", json!(1)).await;
    put(
        &store,
        MARKER,
        json!({"reason": "unload", "from_broker": 1, "ready": false}),
    )
    .await;
    let leader = Leadership::join(&store, 2);
    until(SOON, || leader.is_leader()).await;
    let mut events = store.watch("/cluster/unassigned").await.unwrap();
    timeout(QUIET, events.next()).await.unwrap_err();
    store.delete("/cluster/register/1").await.unwrap();
    let Ok(Some(Ok(WatchEvent::Put { value, .. }))) = timeout(SOON, events.next()).await else {
        panic!("the marker was not repeated");
    };
    assert_eq!(serde_json::from_slice::<Value>(&value).unwrap()["ready"], true);
}

#[tokio::test]
async fn an_outage_in_the_middle_of_an_assignment_loses_no_topic() {
    let mut cluster = Cluster::start(1);
    let patient = Store::open(&cluster.client()).await.unwrap();
    put(&patient, "/topics/default/moved/delivery", json!("Reliable")).await;
    let store = Store::open(&impatient(&cluster)).await.unwrap();
    let mut events = store.watch("/cluster/unassigned").await.unwrap();
    put(&patient, MARKER, Value::Null).await;
    next(&mut events).await;

    cluster.nodes[0].kill();
    let (moved, writer) = ("/cluster/unassigned/default/moved", store.clone());
    let mut marking = tokio::spawn(async move { put(&writer, moved, Value::Null).await });
    let assignment = store.put("/cluster/brokers/1/default/t", Value::Null, MetaOptions::None);
    assignment.await.unwrap_err();
    timeout(QUIET, &mut marking).await.unwrap_err();
    cluster.nodes[0].restart();
    timeout(SOON, marking).await.unwrap().unwrap();
    store.delete(MARKER).await.unwrap();
    assert_eq!(keys(&cluster, "/cluster/").await, [moved, MARKER]);
}
