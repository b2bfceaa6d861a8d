//! Brokers recover from outages of the nodes and from changes of the leading broker.

use std::future::ready;
use std::time::{Duration, Instant};

use danube_core::metadata::{MetaOptions, MetadataStore, WatchEvent, WatchStream};
use danube_raft_client::danube::{Leadership, Store};
use danube_raft_client::Client;
use futures_util::StreamExt as _;
use serde_json::{json, Value};
use tokio::time::timeout;

use crate::support::{wait_until, Cluster};

const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// Longer than two rounds of repeated events.
const QUIET_PERIOD: Duration = Duration::from_millis(2500);
const MARKER: &str = "/cluster/unassigned/default/t";

/// A client whose requests fail soon without a node.
fn short_timeout_client(cluster: &Cluster) -> Client {
    let builder = Client::builder(&cluster.endpoints()).key_file("");
    builder.timeout(Duration::from_secs(2)).build().unwrap()
}

async fn put(store: &Store, key: &str, value: Value) {
    store.put(key, value, MetaOptions::None).await.unwrap();
}

/// The next event, as `put KEY` or `delete KEY`.
async fn next(events: &mut WatchStream) -> String {
    match timeout(WAIT_LIMIT, events.next()).await.unwrap().unwrap().unwrap() {
        WatchEvent::Put { key, .. } => format!("put {}", String::from_utf8(key).unwrap()),
        WatchEvent::Delete { key, .. } => format!("delete {}", String::from_utf8(key).unwrap()),
    }
}

/// Assign the topic as a load manager does, which deletes the marker whatever the result. Returns whether the
/// assignment succeeded.
async fn assign(store: &Store, broker: u64) -> bool {
    let key = format!("/cluster/brokers/{broker}/default/t");
    let result = store.put(&key, Value::Null, MetaOptions::None).await;
    let _ = store.delete(MARKER).await;
    result.is_ok()
}

async fn keys(cluster: &Cluster, prefix: &str) -> Vec<String> {
    let client = cluster.client();
    let listing = client.range(prefix).await.unwrap();
    listing.records.into_iter().map(|record| record.key).collect()
}

#[tokio::test]
async fn store_open_waits_until_the_nodes_start() {
    let mut cluster = Cluster::start(1);
    cluster.client().put("/cluster/a", "1").await.unwrap();
    cluster.nodes[0].kill();
    let client = short_timeout_client(&cluster);
    let mut open_task = tokio::spawn(async move { Store::open(&client).await });
    timeout(Duration::from_secs(5), &mut open_task).await.unwrap_err();
    cluster.nodes[0].restart();
    let store = timeout(WAIT_LIMIT, open_task).await.unwrap().unwrap().unwrap();
    assert_eq!(store.get_childrens("/cluster").await.unwrap(), ["/cluster/a"]);
}

#[tokio::test]
async fn leader_is_elected_soon_after_an_outage() {
    let mut cluster = Cluster::start(1);
    let mut brokers = Vec::new();
    for id in 1..=3 {
        brokers.push(Leadership::join(
            &Store::open(&short_timeout_client(&cluster)).await.unwrap(),
            id,
        ));
    }
    let store = Store::open(&cluster.client()).await.unwrap();
    let queue = || store.mirror().range("/danube-raft/brokers/leader/").unwrap();
    wait_until(WAIT_LIMIT, || {
        queue().len() == 3 && brokers.iter().any(Leadership::is_leader)
    })
    .await;
    cluster.nodes[0].kill();
    wait_until(WAIT_LIMIT, || !brokers.iter().any(Leadership::is_leader)).await;
    // The first revocations fail during this request.
    let builder = Client::builder(&cluster.endpoints()).key_file("");
    let observer = builder.timeout(Duration::from_secs(5)).build().unwrap();
    observer.put("/down", "").await.unwrap_err();

    cluster.nodes[0].restart();
    cluster.client().put("/back", "").await.unwrap();
    // The old leases have at least 8 s left.
    wait_until(Duration::from_secs(6), || brokers.iter().any(Leadership::is_leader)).await;
}

#[tokio::test]
async fn unassigned_topic_events_are_redelivered_to_a_new_leader() {
    let cluster = Cluster::start(1);
    let old_leader = Leadership::join(&Store::open(&cluster.client()).await.unwrap(), 1);
    wait_until(WAIT_LIMIT, || old_leader.is_leader()).await;
    let store = Store::open(&cluster.client()).await.unwrap();
    let _new_leader = Leadership::join(&store, 2);
    let mut events = store.watch("/cluster/unassigned").await.unwrap();
    put(&store, MARKER, Value::Null).await;
    assert_eq!(next(&mut events).await, format!("put {MARKER}"));
    timeout(QUIET_PERIOD, events.next()).await.unwrap_err();

    drop(old_leader);
    // Danube keeps dropping events until it polls the election.
    for _ in 0..2 {
        assert_eq!(next(&mut events).await, format!("put {MARKER}"));
    }
    assert!(assign(&store, 2).await);
    assert_eq!(next(&mut events).await, format!("delete {MARKER}"));
    timeout(QUIET_PERIOD, events.next()).await.unwrap_err();
    assert_eq!(keys(&cluster, "/cluster/").await, ["/cluster/brokers/2/default/t"]);
}

#[tokio::test]
async fn new_leader_is_notified_of_expired_brokers_that_own_topics() {
    let cluster = Cluster::start(1);
    let store = Store::open(&cluster.client()).await.unwrap();
    for key in ["1/default/t", "2/default/u", "3/state"] {
        put(&store, &format!("/cluster/brokers/{key}"), Value::Null).await;
    }
    let ttl = Duration::from_secs(4);
    store.put_with_ttl("/cluster/register/2", json!(2), ttl).await.unwrap();
    let renewing_store = store.clone();
    tokio::spawn(async move {
        while renewing_store
            .put_with_ttl("/cluster/register/2", json!(2), ttl)
            .await
            .is_ok()
        {
            tokio::time::sleep(ttl / 8).await;
        }
    });
    let _leader = Leadership::join(&store, 2);
    let opened_at = Instant::now();
    let events = store.watch("/cluster/register").await.unwrap();
    let mut events = WatchStream::new(events.filter(|event| ready(!matches!(event, Ok(WatchEvent::Put { .. })))));
    for _ in 0..2 {
        assert_eq!(next(&mut events).await, "delete /cluster/register/1");
        assert!(opened_at.elapsed() >= ttl, "broker 1 may still be starting");
    }
    store.delete("/cluster/brokers/1/default/t").await.unwrap();
    assert_eq!(
        keys(&cluster, "/cluster/unassigned/").await,
        [MARKER],
        "the leader may die now"
    );
    timeout(QUIET_PERIOD, events.next()).await.unwrap_err();
}

#[tokio::test]
async fn concurrent_assignments_give_a_topic_one_owner() {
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
async fn owned_topic_marked_unassigned_keeps_its_broker_unless_rebalanced() {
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
async fn unloading_topic_becomes_assignable_when_its_broker_expires() {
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
    wait_until(WAIT_LIMIT, || leader.is_leader()).await;
    let mut events = store.watch("/cluster/unassigned").await.unwrap();
    timeout(QUIET_PERIOD, events.next()).await.unwrap_err();
    store.delete("/cluster/register/1").await.unwrap();
    let Ok(Some(Ok(WatchEvent::Put { value, .. }))) = timeout(WAIT_LIMIT, events.next()).await else {
        panic!("the marker was not repeated");
    };
    assert_eq!(serde_json::from_slice::<Value>(&value).unwrap()["ready"], true);
}

#[tokio::test]
async fn outage_during_an_assignment_loses_no_topic() {
    let mut cluster = Cluster::start(1);
    let long_timeout_store = Store::open(&cluster.client()).await.unwrap();
    put(&long_timeout_store, "/topics/default/moved/delivery", json!("Reliable")).await;
    let store = Store::open(&short_timeout_client(&cluster)).await.unwrap();
    let mut events = store.watch("/cluster/unassigned").await.unwrap();
    put(&long_timeout_store, MARKER, Value::Null).await;
    next(&mut events).await;

    cluster.nodes[0].kill();
    let (moved_marker, writer) = ("/cluster/unassigned/default/moved", store.clone());
    let mut mark_task = tokio::spawn(async move { put(&writer, moved_marker, Value::Null).await });
    let assignment = store.put("/cluster/brokers/1/default/t", Value::Null, MetaOptions::None);
    assignment.await.unwrap_err();
    timeout(QUIET_PERIOD, &mut mark_task).await.unwrap_err();
    cluster.nodes[0].restart();
    timeout(WAIT_LIMIT, mark_task).await.unwrap().unwrap();
    store.delete(MARKER).await.unwrap();
    assert_eq!(keys(&cluster, "/cluster/").await, [moved_marker, MARKER]);
}
