//! The store behaves like Danube's embedded store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use danube_raft_client::danube::{Entry, Lagged};
use danube_raft_client::Reason;
use futures_util::future::{join, join_all};
use futures_util::StreamExt as _;
use serde_json::{json, Value};

use super::support::{item, next_change, run, start_node, Broker, Link, ABSENT};
use crate::support::seeds;

/// Ordinary keys, keys outside `/`, and names that the nodes or the store reserve.
const KEYS: [&str; 10] = [
    "/topics/a",
    "/topics/a/b",
    "/topics/ä",
    "danube/storage/a",
    "",
    "/counters/a",
    "/counters/storage/topics/a",
    "/danube-raft/users/a",
    "/danube-raft/brokers/leader",
    "/danube-raft/brokers/escaped/a",
];
const PREFIXES: [&str; 6] = ["", "/", "/topics/a", "danube", "/counters/", "/danube-raft/brokers/"];

type Items = Vec<(String, Option<Value>)>;

fn draw_items(random: &mut fastrand::Rng, max_count: usize) -> Items {
    let values = [None, Some(Value::Null), Some(json!(1)), Some(json!({"a": [1.5, "x"]}))];
    (0..random.usize(..=max_count))
        .map(|_| item(random.choice(KEYS).unwrap(), random.choice(&values).unwrap().clone()))
        .collect()
}

fn to_pair(entry: &Entry) -> (String, Value) {
    (entry.key().to_owned(), serde_json::from_slice(entry.value()).unwrap())
}

#[tokio::test]
async fn random_transactions_reads_and_watches_match_a_map() {
    let cluster = start_node().await;
    let brokers = [Broker::start(&cluster, "a").await, Broker::start(&cluster, "b").await];
    let mut changes = brokers[0].watch("").await;
    let mut model: BTreeMap<String, Value> = BTreeMap::new();
    let mut watched = model.clone();

    for seed in seeds(2, 50) {
        let mut random = fastrand::Rng::with_seed(seed);
        for _ in 0..100 {
            let store = &random.choice(&brokers).unwrap().store;
            let conditions = draw_items(&mut random, 2);
            let writes = draw_items(&mut random, 4);
            let should_hold = conditions.iter().all(|(key, value)| model.get(key) == value.as_ref());
            let has_held = store.transact(conditions, writes.clone()).await.unwrap();
            assert_eq!(has_held, should_hold, "seed {seed}");
            if has_held {
                apply(&mut model, writes);
            }

            let prefix = random.choice(PREFIXES).unwrap();
            let mut expected: Vec<_> = model.clone().into_iter().collect();
            expected.retain(|(key, _)| key.starts_with(prefix));
            let listed: Vec<_> = store.list(prefix).await.unwrap().iter().map(to_pair).collect();
            assert_eq!(listed, expected, "seed {seed}");
            let first = store.first(prefix).await.unwrap();
            assert_eq!(first.as_ref().map(to_pair).as_ref(), expected.first(), "seed {seed}");
        }

        brokers[1].put("/end", seed).await;
        model.insert("/end".to_owned(), json!(seed));
        while watched.get("/end") != Some(&json!(seed)) {
            apply(&mut watched, vec![next_change(&mut changes).await]);
        }
        assert_eq!(watched, model, "seed {seed}");
    }
}

fn apply(map: &mut BTreeMap<String, Value>, writes: Items) {
    for (key, value) in writes {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}

#[tokio::test]
async fn conditions_compare_json_values() {
    let cluster = start_node().await;
    let broker = Broker::start(&cluster, "a").await;
    cluster
        .client()
        .put("/a", r#"{ "y": 2.50, "x": "\u0041" }"#)
        .await
        .unwrap();
    let swap = async |expected: Value, value: Value| {
        let result = broker
            .store
            .transact(vec![item("/a", Some(expected))], vec![item("/a", Some(value))]);
        result.await.unwrap()
    };
    assert!(!swap(json!({"x": "A", "y": 2.6}), json!(0)).await);
    assert!(swap(json!({"x": "A", "y": 2.5}), json!(0)).await);

    // Some floats change their last digit when they are parsed. Both the written and the read value must match.
    let mut random = fastrand::Rng::with_seed(0);
    let floats: Vec<f64> = (0..50).map(|_| random.f64() * 1e-7).collect();
    assert!(swap(json!(0), json!(floats)).await);
    assert!(swap(json!(floats), json!(floats)).await);
    assert!(swap(broker.get("/a").await.unwrap(), json!(0)).await);
}

#[tokio::test]
async fn transaction_of_thousands_of_steps_is_atomic() {
    let cluster = start_node().await;
    let broker = Broker::start(&cluster, "a").await;
    let items = |count, value: Option<u32>| (0..count).map(|n| item(&format!("/s/{n}"), value)).collect::<Items>();
    let store = &broker.store;
    assert!(store.transact(items(300, None), items(3_000, Some(1))).await.unwrap());
    let records = cluster.client().range("/s/").await.unwrap().records;
    let revisions: BTreeSet<_> = records.iter().map(|record| record.mod_revision).collect();
    assert_eq!((records.len(), revisions.len()), (3_000, 1));

    // The broker's mirror misses the change of the last condition's key.
    broker.set_link(Link::Partitioned);
    cluster.client().put("/s/299", "2").await.unwrap();
    let delete = store.transact(items(300, Some(1)), items(3_000, None));
    let (has_held, ()) = join(delete, async {
        broker.outlast_request_timeout().await;
        broker.set_link(Link::Connected);
    })
    .await;
    assert_eq!(has_held, Ok(false));
    assert!(store.transact(items(299, Some(1)), items(3_000, None)).await.unwrap());
    assert_eq!(cluster.client().count("/s/").await, Ok(0));

    let error = store.transact(vec![], items(10_001, Some(1))).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::TooManyOperations));
}

#[tokio::test]
async fn concurrent_swaps_and_allocations_lose_nothing() {
    let cluster = start_node().await;
    let brokers = [Broker::start(&cluster, "a").await, Broker::start(&cluster, "b").await];
    let increment = async |broker: &Broker| {
        loop {
            let old_count = broker.get("/count").await;
            let new_count = old_count.as_ref().map_or(1, |count| count.as_u64().unwrap() + 1);
            let swap = broker
                .store
                .transact(vec![item("/count", old_count)], vec![item("/count", Some(new_count))]);
            if swap.await.unwrap() {
                break;
            }
        }
        broker.store.allocate_id("/ids").await.unwrap()
    };

    let ids = join_all(brokers.iter().cycle().take(20).map(increment)).await;
    assert_eq!(cluster.client().get("/count").await.unwrap().unwrap().value, b"20");
    let ids: BTreeSet<u64> = ids.into_iter().collect();
    assert_eq!((ids.len(), ids.first()), (20, Some(&1)));
}

#[tokio::test]
async fn invalid_write_does_not_fail_its_batch() {
    let cluster = start_node().await;
    let broker = Broker::start(&cluster, "a").await;
    let keys = ["/a".to_owned(), "/".repeat(5_000), "/b".to_owned()];
    let results = join_all(keys.iter().map(|key| broker.store.put(key, json!(1)))).await;
    let successes: Vec<_> = results.iter().map(Result::is_ok).collect();
    assert_eq!(successes, [true, false, true]);
}

#[tokio::test]
async fn each_renewal_is_an_event_and_a_plain_put_ends_the_ttl() {
    let cluster = start_node().await;
    let broker = Broker::start_voter(&cluster, "a").await;
    let mut changes = broker.watch("/r/").await;
    let renew = async |key| {
        let ttl = Duration::from_secs(2);
        broker.store.put_with_ttl(key, &json!(1), ttl).await.unwrap();
    };
    renew("/r/kept").await;
    broker.put("/r/kept", 1).await;
    renew("/r/late").await;
    renew("/r/late").await;

    for key in ["/r/kept", "/r/kept", "/r/late", "/r/late"] {
        assert_eq!(next_change(&mut changes).await, item(key, Some(1)));
    }
    assert_eq!(next_change(&mut changes).await, item("/r/late", ABSENT));
    assert_eq!(broker.store.keys("/r/").await.unwrap(), ["/r/kept"]);
    assert_eq!(cluster.client().count("/danube-raft/brokers/ttls/").await, Ok(0));
}

#[tokio::test]
async fn watch_starts_now_and_reports_a_lag() {
    let cluster = start_node().await;
    let broker = Broker::start(&cluster, "a").await;
    broker.put("/w/old", 1).await;
    let mut changes = broker.watch("/w/").await;
    broker.put("/w/new", 1).await;
    assert_eq!(next_change(&mut changes).await, item("/w/new", Some(1)));

    let writes = (0..4_100).map(|n| item(&format!("/w/{n}"), Some(1))).collect();
    assert!(broker.store.transact(vec![], writes).await.unwrap());
    broker.put("/other", 1).await;
    assert_eq!(changes.next().await, Some(Err(Lagged(4))));
    assert!(changes.next().await.unwrap().is_ok());
}

#[tokio::test]
async fn watch_yields_the_net_changes_after_a_compaction() {
    let cluster = start_node().await;
    let broker = Broker::start(&cluster, "a").await;
    for key in ["/w/changed", "/w/deleted", "/w/recreated", "/w/same"] {
        broker.put(key, 1).await;
    }
    let mut changes = broker.watch("/w/").await;

    broker.set_link(Link::Partitioned);
    let client = cluster.client();
    client.delete("/w/deleted").await.unwrap();
    client.delete("/w/recreated").await.unwrap();
    for (key, value) in [("/w/changed", "2"), ("/w/recreated", "1"), ("/w/changed", "3")] {
        client.put(key, value).await.unwrap();
    }
    run(&cluster, &format!("compact {}", client.revision().await.unwrap()));
    broker.set_link(Link::Connected);

    for (key, value) in [
        ("/w/deleted", None),
        ("/w/recreated", None),
        ("/w/recreated", Some(1)),
        ("/w/changed", Some(3)),
    ] {
        assert_eq!(next_change(&mut changes).await, item(key, value));
    }
}
