//! A broker that has been unresponsive gives up its leadership, and stops before it deletes a topic that has failed
//! over.

use std::time::Duration;

use danube_core::metadata::{MetadataStore as _, WatchEvent, WatchStream};
use danube_raft_client::danube::{Leadership, Store};
use futures_util::StreamExt as _;
use serde_json::{json, Value};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use crate::danube_support::{
    assert_stopped, next_event, read_json, start_node, Broker, Link, ASSIGNMENT, ASSIGNMENTS, WAIT_LIMIT,
};
use crate::support::{eventually, wait_until, Cluster};

const MARKER: &str = "/cluster/unassigned/default/t";
const REGISTRATION: &str = "/cluster/register/1";
const NEW_ASSIGNMENT: &str = "/cluster/brokers/2/default/t";

/// Starts broker 1, which has the topic, and another broker that acts as the load manager.
async fn start_brokers(cluster: &Cluster) -> (Broker, Broker) {
    let (owner, leader) = (Broker::start(cluster).await, Broker::start(cluster).await);
    owner.register(1, WAIT_LIMIT).await;
    owner.put("/topics/default/t/delivery", "Reliable").await.unwrap();
    owner.put(ASSIGNMENT, Value::Null).await.unwrap();
    leader.put("/cluster/brokers/2/state", "active").await.unwrap();
    (owner, leader)
}

/// Deletes the assignment until that succeeds, because a failover fails after the short request timeout of a test
/// broker.
async fn unassign(leader: &Broker) {
    eventually(async || leader.store.delete(ASSIGNMENT).await.is_ok(), |is_ok| *is_ok).await;
}

#[tokio::test]
async fn topic_failover_stops_only_the_previous_owner() {
    let cluster = start_node().await;
    for has_registered_again in [false, true] {
        let (owner, leader) = start_brokers(&cluster).await;
        let (events, mut registrations) = (owner.watch(ASSIGNMENTS).await, leader.watch("/cluster/register").await);
        let mut all_assignments = leader.watch("/cluster/brokers/").await;
        cluster.client().delete(REGISTRATION).await.unwrap();
        next_event(&mut registrations).await;
        if has_registered_again {
            owner.register(1, WAIT_LIMIT).await;
            leader.put("/later", 1).await.unwrap();
        }
        unassign(&leader).await;
        // The owner must not get a later event either.
        leader.put("/cluster/brokers/1/state", "active").await.unwrap();

        assert_stopped(&owner, events, "topic /default/t has moved").await;
        assert_eq!(read_json(&cluster.client(), MARKER).await, Some(Value::Null));
        let event = next_event(&mut all_assignments).await;
        assert!(matches!(event, WatchEvent::Delete { .. }), "{event}");
        assert_eq!(leader.stop_message(), None);
    }
}

#[tokio::test]
async fn starting_broker_stops_if_it_loses_a_topic_before_its_watch() {
    let cluster = start_node().await;
    let client = cluster.client();
    for evidence in ["a client other than a broker", "has moved", "gap in its watch"] {
        let (owner, leader) = start_brokers(&cluster).await;
        let _candidate = Leadership::join(&owner.store, 1);
        owner.store.get_childrens(ASSIGNMENTS).await.unwrap();
        if evidence == "has moved" {
            let mut registrations = leader.watch("/cluster/register").await;
            client.delete(REGISTRATION).await.unwrap();
            next_event(&mut registrations).await;
            unassign(&leader).await;
        } else {
            client.delete(ASSIGNMENT).await.unwrap();
        }
        if evidence == "gap in its watch" {
            let revision = client.put("/later", "1").await.unwrap().revision;
            client.compact(revision).await.unwrap();
        }
        let events = owner.watch(ASSIGNMENTS).await;
        leader.put("/cluster/brokers/1/state", "active").await.unwrap();
        assert_stopped(&owner, events, evidence).await;
    }
}

#[tokio::test]
async fn only_the_first_watch_continues_from_the_listed_assignments() {
    const ADDED_ASSIGNMENT: &str = "/cluster/brokers/1/default/u";
    const STATE: &str = "/cluster/brokers/1/state";
    let cluster = start_node().await;
    let (owner, leader) = start_brokers(&cluster).await;
    let _candidate = Leadership::join(&owner.store, 1);
    for first_key in [ADDED_ASSIGNMENT, STATE] {
        owner.store.get_childrens(ASSIGNMENTS).await.unwrap();
        leader.put(ADDED_ASSIGNMENT, Value::Null).await.unwrap();
        let mut events = owner.watch(ASSIGNMENTS).await;
        leader.put(STATE, "active").await.unwrap();
        let event = next_event(&mut events).await;
        assert!(
            matches!(&event, WatchEvent::Put { key, .. } if key == first_key.as_bytes()),
            "{event}"
        );
    }
}

/// Handles the events of `/cluster/register` as Danube's load manager does, up to the put of `last_key`.
async fn handle_expiries(broker: &Broker, registrations: &mut WatchStream, last_key: &str) {
    loop {
        match next_event(registrations).await {
            WatchEvent::Put { key, .. } if key == last_key.as_bytes() => return,
            WatchEvent::Put { .. } => {}
            WatchEvent::Delete { key, .. } => {
                let prefix = String::from_utf8(key).unwrap().replace("register", "brokers");
                for assignment in broker.store.get_childrens(&prefix).await.unwrap() {
                    broker.store.delete(&assignment).await.unwrap();
                }
            }
        }
    }
}

#[tokio::test]
async fn broker_that_returns_from_a_partition_fails_over_no_topic() {
    const OTHER_ASSIGNMENT: &str = "/cluster/brokers/2/default/u";
    let cluster = start_node().await;
    let (broker, client) = (Broker::start(&cluster).await, cluster.client());
    let _leadership = Leadership::join(&broker.store, 1);
    for key in [ASSIGNMENT, OTHER_ASSIGNMENT, "/cluster/register/2"] {
        broker.put(key, Value::Null).await.unwrap();
    }
    broker.register(1, Duration::from_secs(1)).await;
    let (mut events, mut registrations) = (broker.watch(ASSIGNMENTS).await, broker.watch("/cluster/register").await);
    broker.set_link(Link::Partitioned);
    broker.outlast_request_timeout().await;
    eventually(async || read_json(&client, REGISTRATION).await, Option::is_none).await;
    // Broker 2 was partitioned too, and has not returned yet.
    client.delete("/cluster/register/2").await.unwrap();
    client.put("/cluster/register/3", "null").await.unwrap();

    // The events can arrive before the renewal, or after it.
    broker.set_link(Link::Connected);
    handle_expiries(&broker, &mut registrations, "/cluster/register/3").await;
    broker.register(1, WAIT_LIMIT).await;
    client.delete("/cluster/register/3").await.unwrap();
    client.put("/cluster/brokers/3/default/v", "null").await.unwrap();
    client.put("/cluster/register/4", "null").await.unwrap();
    handle_expiries(&broker, &mut registrations, "/cluster/register/4").await;

    assert_eq!(client.count("/cluster/brokers/").await.unwrap(), 3);
    broker.put("/cluster/brokers/1/state", "active").await.unwrap();
    assert!(matches!(next_event(&mut events).await, WatchEvent::Put { .. }));
    assert_eq!(broker.stop_message(), None);
}

#[tokio::test]
async fn broker_handles_only_the_current_expiries_of_other_brokers() {
    let cluster = start_node().await;
    let (broker, client) = (Broker::start(&cluster).await, cluster.client());
    let _leadership = Leadership::join(&broker.store, 1);
    broker.register(1, 10 * WAIT_LIMIT).await;
    let mut registrations = broker.watch("/cluster/register").await;
    for broker_id in 1..=3 {
        let key = format!("/cluster/register/{broker_id}");
        let assignment = format!("/cluster/brokers/{broker_id}/default/t{broker_id}");
        client.put(&assignment, "null").await.unwrap();
        client.put(&key, "null").keep_lease(false).await.unwrap();
        client.delete(&key).await.unwrap();
    }
    client.put("/cluster/register/2", "null").await.unwrap();
    broker.put("/cluster/register/4", Value::Null).await.unwrap();
    handle_expiries(&broker, &mut registrations, "/cluster/register/4").await;
    assert_eq!(
        broker.store.get_childrens("/cluster/brokers/").await.unwrap(),
        ["/cluster/brokers/1/default/t1", "/cluster/brokers/2/default/t2"]
    );
}

#[tokio::test]
async fn registration_expiry_without_topic_failover_does_not_stop_a_broker() {
    let cluster = start_node().await;
    let (owner, leader) = start_brokers(&cluster).await;
    let (mut events, mut registrations) = (owner.watch(ASSIGNMENTS).await, leader.watch("/cluster/register").await);
    cluster.client().delete(REGISTRATION).await.unwrap();
    owner.register(1, WAIT_LIMIT).await;
    for _ in 0..2 {
        next_event(&mut registrations).await;
    }
    // A user deletes the topic, and its revision is compacted before the owner handles the event.
    unassign(&leader).await;
    owner.put("/later", 1).await.unwrap();
    let client = cluster.client();
    client.compact(client.revision().await.unwrap()).await.unwrap();

    assert!(matches!(next_event(&mut events).await, WatchEvent::Delete { .. }));
    assert_eq!((owner.stop_message(), read_json(&client, MARKER).await), (None, None));
}

#[tokio::test]
async fn topic_failover_stops_the_previous_owner_even_after_compaction() {
    let cluster = start_node().await;
    let client = cluster.client();
    // A paused broker finds the event in its socket. A partitioned broker never receives it.
    for link in [Link::Connected, Link::Partitioned] {
        let (owner, leader) = start_brokers(&cluster).await;
        let events = owner.watch(ASSIGNMENTS).await;
        owner.set_link(link);
        leader.store.delete(ASSIGNMENT).await.unwrap();
        leader.put(NEW_ASSIGNMENT, Value::Null).await.unwrap();
        leader.put("/later", 1).await.unwrap();
        client.compact(client.revision().await.unwrap()).await.unwrap();
        owner.set_link(Link::Connected);
        assert_stopped(&owner, events, "topic /default/t").await;
    }
}

#[tokio::test]
async fn watch_gap_without_a_lost_topic_does_not_stop_a_broker() {
    let cluster = start_node().await;
    let (client, (owner, leader)) = (cluster.client(), start_brokers(&cluster).await);
    let mut events = owner.watch(ASSIGNMENTS).await;
    let deleted = "/cluster/brokers/1/default/deleted";
    leader.put(deleted, Value::Null).await.unwrap();
    leader.store.delete(deleted).await.unwrap();
    for _ in 0..2 {
        next_event(&mut events).await;
    }
    owner.set_link(Link::Partitioned);
    owner.outlast_request_timeout().await;
    for _ in 0..2 {
        leader.put("/cluster/brokers/1/state", "active").await.unwrap();
        leader.put("/later", 1).await.unwrap();
    }
    client.compact(client.revision().await.unwrap()).await.unwrap();
    owner.set_link(Link::Connected);

    let gap = timeout(WAIT_LIMIT, events.next()).await;
    assert!(gap.unwrap().unwrap().unwrap_err().to_string().contains("lagged"));
    assert_eq!(owner.stop_message(), None);
}

#[tokio::test]
async fn unload_event_seen_after_the_topic_moved_stops_the_previous_owner() {
    let cluster = start_node().await;
    let (owner, leader) = start_brokers(&cluster).await;
    let events = owner.watch(ASSIGNMENTS).await;
    let marker = json!({"reason": "unload", "from_broker": 1, "ready": false});
    leader.put(MARKER, marker).await.unwrap();
    leader.store.delete(ASSIGNMENT).await.unwrap();
    // The owner's registration expires, so the leader moves the topic without it.
    leader.store.delete(MARKER).await.unwrap();
    owner.put("/later", 1).await.unwrap();
    assert_stopped(&owner, events, "topic /default/t has moved").await;
}

#[tokio::test]
async fn opening_a_watch_during_an_outage_waits_for_recovery() {
    let cluster = start_node().await;
    let broker = Broker::start(&cluster).await;
    broker.set_link(Link::Partitioned);
    let (mut events, ()) = tokio::join!(broker.watch(ASSIGNMENTS), async {
        broker.outlast_request_timeout().await;
        broker.set_link(Link::Connected);
    });
    broker.put(ASSIGNMENT, Value::Null).await.unwrap();
    assert!(matches!(next_event(&mut events).await, WatchEvent::Put { .. }));
}

#[test]
fn broker_leaves_the_election_while_its_runtime_is_blocked() {
    // Such a runtime runs its tasks only during `block_on`.
    let new_runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let (blocked, healthy) = (new_runtime(), new_runtime());
    let cluster = Cluster::start(1);
    let join = |runtime: &Runtime, broker_id| {
        runtime.block_on(async {
            let store = Store::open(&cluster.client()).await.unwrap();
            let leadership = Leadership::join(&store, broker_id);
            let is_queued = || {
                let waiters = store.mirror().range("/danube-raft/brokers/leader/").unwrap();
                waiters
                    .iter()
                    .any(|waiter| waiter.value == broker_id.to_string().as_bytes())
            };
            wait_until(WAIT_LIMIT, is_queued).await;
            leadership
        })
    };
    // The first broker holds the lock, and the second is next in the queue.
    let brokers = [join(&blocked, 1), join(&blocked, 2)];
    let successor = join(&healthy, 3);
    healthy.block_on(wait_until(WAIT_LIMIT, || successor.is_leader()));
    assert!(!brokers.iter().any(Leadership::is_leader));

    // A runtime that has shut down leaves the election too.
    drop(healthy);
    blocked.block_on(wait_until(WAIT_LIMIT, || brokers.iter().any(Leadership::is_leader)));
    assert!(!successor.is_leader());
}
