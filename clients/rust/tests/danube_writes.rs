//! A broker's writes outlast outages, are applied at most once, and never replace a newer value.

use std::collections::HashMap;
use std::time::Duration;

use danube_core::metadata::MetadataStore as _;
use danube_raft_client::Kind;
use futures_util::future::join_all;
use futures_util::FutureExt as _;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::danube_support::{read_json, start_node, Broker, Link, ASSIGNMENT, REQUEST_TIMEOUT, WAIT_LIMIT};
use crate::support::{eventually, seeds};

const STORAGE_STATE_KEY: &str = "/danube/storage/topics/default/t/state";
const MARKER: &str = "/cluster/unassigned/default/t";
const CURSOR: &str = "/topics/default/t/subscriptions/s/cursor";
const BROKER_STATE_KEY: &str = "/cluster/brokers/1/state";

#[tokio::test]
async fn writes_that_danube_never_retries_complete_after_an_outage() {
    let mut cluster = start_node().await;
    let broker = Broker::start(&cluster).await;
    broker.put(ASSIGNMENT, 0).await.unwrap();
    broker.put("/topics/default/t/delivery", "Reliable").await.unwrap();
    cluster.nodes[0].kill();

    let segment = "/danube/storage/topics/default/t/segments/cur";
    let keys = [STORAGE_STATE_KEY, segment, MARKER, BROKER_STATE_KEY];
    let task_broker = broker.clone();
    let writes = tokio::spawn(async move {
        let puts = join_all(keys.map(|key| task_broker.put(key, 1)));
        let (mut results, delete) = tokio::join!(puts, task_broker.store.delete(ASSIGNMENT));
        results.push(delete);
        results
    });
    // Danube cancels a request handler when its client gives up.
    let cancelled_key = "/namespaces/default/topics/default/t";
    assert!(broker.put(cancelled_key, 1).now_or_never().is_none());
    let repeatable_keys = ["/cluster/load/1", "/cluster/leader", "/cluster/unassigned/default/new"];
    for result in join_all(repeatable_keys.map(|key| broker.put(key, 1))).await {
        result.unwrap_err();
    }
    // The subscription continues to deliver messages.
    timeout(WAIT_LIMIT, broker.put(CURSOR, 1)).await.unwrap().unwrap();
    assert!(!writes.is_finished());

    cluster.nodes[0].restart();
    for result in timeout(WAIT_LIMIT, writes).await.unwrap().unwrap() {
        result.unwrap();
    }
    broker.put("/last", 1).await.unwrap();
    let client = cluster.client();
    for key in keys.into_iter().chain([cancelled_key, CURSOR]) {
        assert_eq!(client.get(key).await.unwrap().unwrap().version, 1, "{key}");
    }
    for key in repeatable_keys.into_iter().chain([ASSIGNMENT]) {
        assert_eq!(read_json(&client, key).await, None, "{key}");
    }
    assert_eq!(broker.stop_message(), None);
}

#[tokio::test]
async fn write_with_a_lost_response_is_not_applied_again() {
    let cluster = start_node().await;
    let (broker, client) = (Broker::start(&cluster).await, cluster.client());
    broker.put("/first", 0).await.unwrap();
    broker.set_link(Link::LosingResponses);
    let task_broker = broker.clone();
    let write = tokio::spawn(async move { task_broker.put(STORAGE_STATE_KEY, 1).await });
    eventually(async || read_json(&client, STORAGE_STATE_KEY).await, Option::is_some).await;
    // The key looks as it did before the write.
    client.delete(STORAGE_STATE_KEY).await.unwrap();
    broker.outlast_request_timeout().await;

    broker.set_link(Link::Connected);
    timeout(WAIT_LIMIT, write).await.unwrap().unwrap().unwrap();
    assert_eq!(read_json(&client, STORAGE_STATE_KEY).await, None);
}

#[tokio::test]
async fn delayed_write_fails_only_if_another_client_changed_the_key() {
    let cluster = start_node().await;
    let (broker, client) = (Broker::start(&cluster).await, cluster.client());
    broker.put(BROKER_STATE_KEY, 1).await.unwrap();
    broker.put(ASSIGNMENT, 1).await.unwrap();
    broker.set_link(Link::Partitioned);
    let task_broker = broker.clone();
    let writes = tokio::spawn(async move {
        let puts = join_all(
            [
                (BROKER_STATE_KEY, 2),
                (STORAGE_STATE_KEY, 1),
                (STORAGE_STATE_KEY, 2),
                (STORAGE_STATE_KEY, 3),
            ]
            .map(|(key, value)| task_broker.put(key, value)),
        );
        let (puts, delete) = tokio::join!(puts, task_broker.store.delete(ASSIGNMENT));
        puts.into_iter()
            .chain([delete])
            .map(|result| result.is_ok())
            .collect::<Vec<_>>()
    });
    broker.outlast_request_timeout().await;
    for cursor in [1, 2] {
        broker.put(CURSOR, cursor).await.unwrap();
    }
    client.put(CURSOR, "9").await.unwrap();
    client.put(BROKER_STATE_KEY, "9").await.unwrap();
    client.put(ASSIGNMENT, "9").await.unwrap();

    broker.set_link(Link::Connected);
    assert_eq!(
        timeout(WAIT_LIMIT, writes).await.unwrap().unwrap(),
        [false, true, true, true, false]
    );
    broker.put("/last", 1).await.unwrap();
    for (key, value) in [
        (CURSOR, 9),
        (BROKER_STATE_KEY, 9),
        (ASSIGNMENT, 9),
        (STORAGE_STATE_KEY, 3),
    ] {
        assert_eq!(read_json(&client, key).await, Some(json!(value)), "{key}");
    }
    // The broker has seen the newer value by now.
    broker.put(BROKER_STATE_KEY, 10).await.unwrap();
}

#[tokio::test]
async fn concurrent_writes_are_batched_and_fail_independently() {
    let cluster = start_node().await;
    let (broker, client) = (Broker::start(&cluster).await, cluster.client());
    let start_revision = client.revision().await.unwrap();
    let mut keys: Vec<String> = (0..500).map(|number| format!("/cursors/{number}")).collect();
    keys.push("/".repeat(5_000));
    let results = join_all(keys.iter().map(|key| broker.put(key, 1))).await;
    assert_eq!(results.iter().position(Result::is_err), Some(500));
    assert_eq!(client.count("/cursors/").await.unwrap(), 500);
    assert!(client.revision().await.unwrap() - start_revision < 250);
}

#[tokio::test]
async fn topics_that_are_created_at_once_share_commits_and_all_succeed() {
    let cluster = start_node().await;
    let client = cluster.client();
    for topic_count in [200, 2_000] {
        let broker = Broker::start_with_timeout(&cluster, 4 * REQUEST_TIMEOUT).await;
        // The 40 commits of 2,000 topics then take longer than two request timeouts.
        broker.set_link(Link::Slow);
        let start_revision = client.revision().await.unwrap();
        let create_topic = async |number| {
            // Markers and other writes alternate in the queue.
            let topic = format!("{topic_count}/{number}");
            let keys = [format!("/cluster/unassigned/{topic}"), format!("/namespaces/{topic}")];
            let results = join_all(keys.iter().map(|key| broker.put(key, 1))).await;
            results.iter().all(Result::is_ok)
        };
        let results = join_all((0..topic_count).map(create_topic)).await;
        assert_eq!(results.iter().filter(|is_ok| !**is_ok).count(), 0, "of {topic_count}");
        let commit_count = client.revision().await.unwrap() - start_revision;
        assert!(commit_count <= topic_count / 10, "{commit_count} commits");
        let markers = client
            .range(&format!("/cluster/unassigned/{topic_count}/"))
            .await
            .unwrap()
            .records;
        assert_eq!(markers.len() as u64, topic_count);
        assert!(markers.iter().all(|marker| marker.version == 1));
    }
}

#[tokio::test]
async fn queued_markers_fail_together_during_an_outage() {
    let cluster = start_node().await;
    let broker = Broker::start(&cluster).await;
    broker.set_link(Link::Partitioned);
    broker.outlast_request_timeout().await;
    let markers: Vec<String> = (0..2_000).map(|number| format!("{MARKER}{number}")).collect();
    let writes = join_all(markers.iter().map(|marker| broker.put(marker, 1)));
    let results = timeout(16 * REQUEST_TIMEOUT, writes).await.unwrap();
    assert!(results.iter().all(Result::is_err));

    broker.set_link(Link::Connected);
    broker.put("/last", 1).await.unwrap();
    assert_eq!(cluster.client().count(MARKER).await.unwrap(), 0);
}

#[tokio::test]
async fn restarted_broker_deletes_only_its_own_old_write_receipt_key() {
    let cluster = start_node().await;
    let mut brokers = Vec::new();
    for broker_id in [1, 2, 1] {
        brokers.clear();
        let broker = Broker::start(&cluster).await;
        broker.register(broker_id, WAIT_LIMIT).await;
        broker.put("/started", broker_id).await.unwrap();
        brokers.push(broker);
    }
    let client = cluster.client();
    let owners = async || {
        brokers[0].register(1, REQUEST_TIMEOUT).await;
        let receipts = client.range("/danube-raft/brokers/receipts/").await.unwrap().records;
        let owner = |value: &[u8]| serde_json::from_slice::<serde_json::Value>(value).unwrap()["broker"].to_string();
        let mut owners: Vec<String> = receipts.iter().map(|receipt| owner(&receipt.value)).collect();
        owners.sort();
        owners
    };
    eventually(owners, |owners| *owners == ["\"1\"", "\"2\""]).await;
    brokers[0].put("/last", 1).await.unwrap();
}

/// The `SplitMix64` generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % end
    }
}

/// A write of the seeded test. The value of a put is the write's index.
#[derive(Debug)]
struct Write {
    broker: usize,
    key: String,
    is_put: bool,
    /// The revision of the broker's mirror when the write started.
    seen_revision: u64,
    is_ok: bool,
}

/// Starts random writes on shared and private keys while the links fail at random, and returns them in the order in
/// which they started.
async fn write_under_faults(brokers: &[Broker], seed: u64) -> Vec<Write> {
    let (mut random, mut tasks) = (Random(seed), Vec::new());
    for index in 0..300 {
        let broker_index = usize::try_from(random.below(3)).unwrap();
        let broker = brokers[broker_index].clone();
        if random.below(12) == 0 {
            let links = [
                Link::Connected,
                Link::Connected,
                Link::LosingResponses,
                Link::Partitioned,
            ];
            broker.set_link(links[usize::try_from(random.below(4)).unwrap()]);
        }
        let key = match random.below(6) {
            slot @ 0..3 => format!("/{seed}/shared/{slot}"),
            slot => format!("/{seed}/private/{broker_index}/{slot}"),
        };
        let is_put = random.below(4) > 0;
        let mut write = Box::pin(async move {
            let seen_revision = broker.store.mirror().revision();
            let result = if is_put {
                broker.put(&key, index).await
            } else {
                broker.store.delete(&key).await
            };
            Write {
                broker: broker_index,
                key,
                is_put,
                seen_revision,
                is_ok: result.is_ok(),
            }
        });
        assert!((&mut write).now_or_never().is_none());
        tasks.push(tokio::spawn(write));
        sleep(Duration::from_millis(random.below(30))).await;
    }
    for broker in brokers {
        broker.set_link(Link::Connected);
    }
    let writes = timeout(WAIT_LIMIT, join_all(tasks)).await.unwrap();
    writes.into_iter().map(Result::unwrap).collect()
}

#[tokio::test]
async fn random_writes_under_faults_match_the_event_log() {
    let cluster = start_node().await;
    let client = cluster.client();
    let brokers = join_all((0..3).map(|_| Broker::start(&cluster))).await;
    for seed in seeds(1, 20) {
        println!("SEEDS={seed}..{}", seed + 1);
        let mut log = client.watch(&format!("/{seed}/")).await.unwrap();
        let writes = write_under_faults(&brokers, seed).await;
        client.put(&format!("/{seed}/end"), "").await.unwrap();

        // The revision of each key's last change, and the index of each broker's last put of a key.
        let (mut changed_at, mut last_put) = (HashMap::new(), HashMap::new());
        let mut is_applied = vec![false; writes.len()];
        loop {
            let event = timeout(WAIT_LIMIT, log.next()).await.unwrap().unwrap().unwrap();
            if event.record.key.ends_with("/end") {
                break;
            }
            changed_at.insert(event.record.key.clone(), event.record.mod_revision);
            if event.kind == Kind::Put {
                let index: usize = serde_json::from_slice(&event.record.value).unwrap();
                let previous = last_put.insert((writes[index].broker, event.record.key), index);
                assert!(previous < Some(index), "repeated or reordered: {:?}", writes[index]);
                is_applied[index] = true;
            }
        }
        let mut model = HashMap::new();
        for (index, write) in writes.iter().enumerate() {
            assert_eq!(is_applied[index], write.is_put && write.is_ok, "{write:?}");
            if write.key.contains("private") {
                assert!(write.is_ok, "{write:?}");
                model.insert(&write.key, write.is_put.then(|| json!(index)));
            } else if !write.is_ok {
                assert!(changed_at[&write.key] > write.seen_revision, "no conflict: {write:?}");
            }
        }
        for (key, value) in model {
            assert_eq!(read_json(&client, key).await, value, "{key}");
        }
        assert!(brokers.iter().all(|broker| broker.stop_message().is_none()));
    }
}
