//! No fault of the nodes loses a write, repeats one, or expires a broker.

use std::time::{Duration, Instant};

use futures_util::future::{join, join3, join_all};
use serde_json::{json, Value};
use tokio::time::timeout;

use super::support::{item, next_change, read_json, run, start_node, Broker, Link, ABSENT, WAIT_LIMIT};
use crate::support::{seeds, wait_until};

const TTL: Duration = Duration::from_secs(2);

async fn register(broker: &Broker, key: &str) {
    broker.store.put_with_ttl(key, &Value::Null, TTL).await.unwrap();
}

/// Ends a fault of the link once the client has stopped retrying, so that the nodes no longer deduplicate.
async fn heal_late(broker: &Broker) {
    broker.outlast_request_timeout().await;
    broker.set_link(Link::Connected);
}

#[tokio::test]
async fn write_whose_response_is_lost_is_applied_once() {
    let cluster = start_node().await;
    let client = cluster.client();
    let broker = Broker::start(&cluster, "a").await;

    broker.set_link(Link::LosingResponses);
    let swap = broker
        .store
        .transact(vec![item("/a", ABSENT)], vec![item("/a", Some(1))]);
    let overwrite = async {
        let mut changes = client.watch("/a").from(1).await.unwrap();
        changes.next().await.unwrap().unwrap();
        client.delete("/a").await.unwrap();
        heal_late(&broker).await;
    };
    let (has_held, ()) = timeout(WAIT_LIMIT, join(swap, overwrite)).await.unwrap();
    assert_eq!(has_held, Ok(true));
    assert_eq!(broker.get("/a").await, None);

    broker.set_link(Link::LosingResponses);
    let (id, ()) = join(broker.store.allocate_id("/ids"), heal_late(&broker)).await;
    assert!(id.unwrap() < client.allocate_id("/ids").await.unwrap());
}

/// Each swap is reported as applied if and only if it is in the store's history, which has each count once.
#[tokio::test]
async fn random_link_faults_neither_lose_nor_repeat_a_swap() {
    let cluster = start_node().await;
    let client = cluster.client();
    let brokers = [Broker::start(&cluster, "a").await, Broker::start(&cluster, "b").await];
    for seed in seeds(1, 20) {
        let mut random = fastrand::Rng::with_seed(seed);
        let key = &format!("/count/{seed}");
        let mut changes = client.watch(key).await.unwrap();
        let increment = async |broker: &Broker| {
            let old_value = broker.get(key).await;
            let count = old_value.as_ref().map_or(0, |value| value[0].as_u64().unwrap()) + 1;
            let value = json!([count, fastrand::u64(..)]);
            let swap = broker
                .store
                .transact(vec![item(key, old_value)], vec![item(key, Some(value.clone()))]);
            swap.await.unwrap().then_some(value)
        };

        for count in 1..=5 {
            let faulty = random.choice(&brokers).unwrap();
            faulty.set_link(random.choice([Link::LosingResponses, Link::Partitioned]).unwrap());
            let contenders = (0..4).map(|_| increment(random.choice(&brokers).unwrap()));
            let (results, ()) = join(join_all(contenders), heal_late(faulty)).await;
            let winners: Vec<Value> = results.into_iter().flatten().collect();
            let stored: Value = serde_json::from_slice(&changes.next().await.unwrap().unwrap().record.value).unwrap();
            assert_eq!(
                (&winners[..], &stored[0]),
                (&[stored.clone()][..], &json!(count)),
                "seed {seed}"
            );
            join_all(brokers.iter().map(|broker| broker.put("/catch-up", 1))).await;
        }
    }
}

#[tokio::test]
async fn writes_outlast_a_restart_of_the_node() {
    let mut cluster = start_node().await;
    let broker = Broker::start(&cluster, "a").await;
    broker.put("/old", 1).await;
    cluster.nodes[0].kill();

    let restart = async {
        broker.outlast_request_timeout().await;
        assert_eq!(broker.get("/old").await, Some(json!(1)));
        cluster.nodes[0].restart();
    };
    join3(broker.put("/new", 2), register(&broker, "/r/a"), restart).await;
    assert_eq!(read_json(&cluster.client(), "/new").await, Some(json!(2)));
}

#[tokio::test]
async fn only_the_put_of_a_cursor_fails_in_an_outage() {
    let cluster = start_node().await;
    let broker = Broker::start(&cluster, "a").await;
    let key = "/topics/default/t/subscriptions/s/cursor";
    broker.set_link(Link::Partitioned);
    for offset in 1..100 {
        let result = timeout(WAIT_LIMIT, broker.store.put(key, json!(offset))).await;
        result.unwrap().unwrap_err();
    }

    join(broker.put(key, json!({"next_offset": 7})), heal_late(&broker)).await;
    assert_eq!(broker.get(key).await, Some(json!({"next_offset": 7})));
    broker.put(key, 100).await;
    assert!(cluster.client().get(key).await.unwrap().unwrap().version <= 3);
}

#[tokio::test]
async fn registration_gets_its_whole_ttl_after_a_partition_of_all_brokers() {
    let cluster = start_node().await;
    let client = cluster.client();
    let broker = Broker::start_voter(&cluster, "a").await;
    register(&broker, "/r/other").await;
    let mut changes = broker.watch("/r/").await;
    broker.set_link(Link::Partitioned);

    // This key shows that the nodes' own clock has passed the TTL, and the leader's lease.
    let mut expiries = client.watch("/clock").deletes_only().await.unwrap();
    client.put("/clock", "").ttl(2 * TTL).await.unwrap();
    timeout(WAIT_LIMIT, expiries.next()).await.unwrap();
    assert_eq!(client.count("/r/").await, Ok(1));

    let healed_at = Instant::now();
    broker.set_link(Link::Connected);
    assert_eq!(next_change(&mut changes).await, item("/r/other", ABSENT));
    assert!(healed_at.elapsed() >= TTL);
}

#[tokio::test]
async fn first_broker_of_a_cold_start_expires_none_until_a_majority_is_back() {
    let cluster = start_node().await;
    let client = cluster.client();
    let stopped = Broker::start(&cluster, "stopped").await;
    for key in ["/r/a", "/r/b", "/r/c"] {
        register(&stopped, key).await;
    }
    let leader = Broker::start_voter(&cluster, "a").await;
    leader
        .store
        .put_with_ttl("/r/a", &Value::Null, WAIT_LIMIT)
        .await
        .unwrap();
    let mut changes = leader.watch("/r/c").await;

    let mut expiries = client.watch("/clock").deletes_only().await.unwrap();
    client.put("/clock", "").ttl(3 * TTL).await.unwrap();
    timeout(WAIT_LIMIT, expiries.next()).await.unwrap();
    assert_eq!(client.count("/r/").await, Ok(3));

    register(&stopped, "/r/b").await;
    assert_eq!(next_change(&mut changes).await, item("/r/c", ABSENT));
}

/// The broker needs a thread of its own, because the commands block.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn full_store_expires_no_registration() {
    let cluster = start_node().await;
    let client = cluster.client();
    let broker = Broker::start_voter(&cluster, "a").await;
    let mut expiries = client.watch("/clock").deletes_only().await.unwrap();
    let ttl = 3 * TTL;
    for n in 0..3 {
        client.put(&format!("/filler/{n}"), vec![0; 1 << 20]).await.unwrap();
    }
    broker.store.put_with_ttl("/r/a", &Value::Null, ttl).await.unwrap();
    client.put("/clock", "").ttl(ttl + TTL).await.unwrap();
    run(&cluster, "quota set 1MiB");

    timeout(WAIT_LIMIT, expiries.next()).await.unwrap();
    assert!(client.put("/more", "").await.is_err());
    assert_eq!(client.count("/r/").await, Ok(1));
    run(&cluster, "quota set 1GiB");
    broker.store.put_with_ttl("/r/a", &Value::Null, ttl).await.unwrap();
    assert_eq!(client.get("/r/a").await.unwrap().unwrap().version, 2);
}

#[tokio::test]
async fn waiting_write_fails_once_its_broker_has_expired() {
    let cluster = start_node().await;
    let leader = Broker::start_voter(&cluster, "a").await;
    let broker = Broker::start(&cluster, "b").await;
    let mut changes = leader.watch("/r/").await;
    register(&broker, "/r/b").await;
    broker.set_link(Link::Partitioned);

    let heal = async {
        while next_change(&mut changes).await != item("/r/b", ABSENT) {}
        broker.set_link(Link::Connected);
    };
    let (result, (), ()) = join3(broker.store.put("/stale", json!(1)), register(&broker, "/r/b"), heal).await;
    assert!(result.unwrap_err().message().contains("has lost /r/b"));
    assert_eq!(cluster.client().count("/stale").await, Ok(0));
    broker.put("/fresh", 1).await;
}

#[tokio::test]
async fn only_a_waiting_placement_fails_once_another_broker_leads() {
    let cluster = start_node().await;
    let old_leader = Broker::start_voter(&cluster, "a").await;
    // A broker that is no member cannot take the lead early.
    let successor = Broker::start(&cluster, "b").await;
    wait_until(WAIT_LIMIT, || old_leader.is_leader()).await;
    old_leader.set_link(Link::Partitioned);

    let heal = async {
        successor.inner.bootstrap().await.unwrap();
        wait_until(WAIT_LIMIT, || successor.is_leader()).await;
        old_leader.set_link(Link::Connected);
    };
    let keys = [
        "/cluster/brokers/7/default/state",
        "/cluster/unassigned/default/t",
        "/cluster/brokers/7/state",
        "/topics/default/t/delivery",
    ];
    let writes = join_all(keys.map(|key| old_leader.store.put(key, json!(1))));
    let marker_delete = old_leader.store.delete("/cluster/unassigned/default/other");
    let (results, delete_result, ()) = join3(writes, marker_delete, heal).await;
    assert!(delete_result.is_err());
    let successes: Vec<_> = results.iter().map(Result::is_ok).collect();
    assert_eq!(successes, [false, true, true, true], "{results:?}");
    assert_eq!(cluster.client().count("/cluster/").await, Ok(2));
}
