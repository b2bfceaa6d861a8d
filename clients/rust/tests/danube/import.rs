//! The import of the embedded store arrives whole or not at all, and brokers do not start without it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use danube_raft_client::danube::{import, EmbeddedLog, EmbeddedState, ImportSummary};
use danube_raft_client::{Client, Error, Result};
use futures_util::FutureExt as _;
use rustix::fs::{flock, FlockOperation};
use serde_json::{json, Value};

use super::support::{item, next_change, start_node, Broker, ABSENT, WAIT_LIMIT};
use crate::support::{seeds, Cluster};

/// Creates the directory `ID/raft` of a broker. Only Danube's crate decodes a log, so any content will do.
fn write_log(cluster: &Cluster, broker_id: u64, content: &str) {
    let directory = cluster.directory.path().join(format!("broker{broker_id}/raft"));
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("node_id"), broker_id.to_string()).unwrap();
    fs::write(directory.join("raft-log.redb"), content).unwrap();
}

fn read_log(cluster: &Cluster, broker_id: u64) -> Result<EmbeddedLog> {
    EmbeddedLog::read(&cluster.directory.path().join(format!("broker{broker_id}")))
}

async fn import_states(cluster: &Cluster, states: &[(u64, &EmbeddedState)]) -> Result<ImportSummary> {
    let to_source = |(broker_id, state): &(u64, &EmbeddedState)| {
        write_log(cluster, *broker_id, &format!("{:?}", state.last_entry));
        (read_log(cluster, *broker_id).unwrap(), (*state).clone())
    };
    import(&cluster.client(), &states.iter().map(to_source).collect::<Vec<_>>()).await
}

fn state(term: u64, index: u64, voter_sets: &[&[u64]]) -> EmbeddedState {
    let voter_sets: Vec<BTreeSet<u64>> = voter_sets.iter().map(|ids| ids.iter().copied().collect()).collect();
    EmbeddedState {
        last_entry: (term, 1, index),
        members: voter_sets.iter().flatten().copied().chain([9]).collect(),
        voter_sets,
        entries: [("/last".to_owned(), (json!([term, index]), None))].into(),
        counters: BTreeMap::new(),
    }
}

fn draw_state(random: &mut fastrand::Rng, index: u64) -> EmbeddedState {
    let mut state = state(1, index, &[&[1]]);
    for _ in 0..random.usize(300..600) {
        let prefix = random.choice(["/topics/", "danube/", "/counters/", "/danube-raft/brokers/import/"]);
        let length = if random.u8(..100) == 0 {
            200_000
        } else {
            random.usize(..20)
        };
        let key = format!("{}{}", prefix.unwrap(), random.u16(..1_000));
        state.entries.insert(key, (json!("x".repeat(length)), None));
    }
    state.counters.insert("/ids".to_owned(), index * 5_000_000);
    state
}

async fn dump(client: &Client) -> Vec<(String, Vec<u8>)> {
    let records = client.range("").await.unwrap().records;
    records.into_iter().map(|record| (record.key, record.value)).collect()
}

async fn assert_start_fails(cluster: &Cluster, name: &str, cause: &str) {
    let error = Broker::try_start(cluster, name).await.unwrap_err();
    assert!(error.message().contains(cause), "{error}");
}

#[tokio::test]
async fn random_import_matches_its_source_after_failed_imports() {
    for seed in seeds(2, 20) {
        let mut random = fastrand::Rng::with_seed(seed);
        let cluster = start_node().await;
        let client = cluster.client();
        client.put("/topics/of-another-application", "1").await.unwrap();
        let before = dump(&client).await;

        let mut rejected = draw_state(&mut random, 1);
        let bad_entry = match seed % 2 {
            0 => ("/topics/of-another-application".to_owned(), Value::Null),
            _ => ("/topics/too-large".to_owned(), json!("x".repeat(2 << 20))),
        };
        rejected.entries.insert(bad_entry.0, (bad_entry.1, None));
        let error = import_states(&cluster, &[(1, &rejected)]).await.unwrap_err();
        assert!(matches!(error, Error::Rejected(..)), "seed {seed}: {error}");
        assert_eq!(dump(&client).await, before, "seed {seed}");

        let interrupted = draw_state(&mut random, 2);
        let sources = [(1, &interrupted)];
        let mut running_import = Box::pin(import_states(&cluster, &sources));
        // Each poll starts at most one request.
        while client.count("/danube-raft/brokers/import/").await == Ok(0) {
            assert!(running_import.as_mut().now_or_never().is_none(), "seed {seed}");
        }
        drop(running_import);
        assert_start_fails(&cluster, "new", "import into the store is incomplete").await;

        let source = draw_state(&mut random, 3);
        let summary = import_states(&cluster, &[(1, &source)]).await.unwrap();
        assert_eq!(summary.key_count, source.entries.len());
        let broker = Broker::start(&cluster, "broker1/raft").await;
        let mut expected: BTreeMap<_, _> = source
            .entries
            .into_iter()
            .map(|(key, (value, _))| (key, value))
            .collect();
        expected.insert("/topics/of-another-application".to_owned(), json!(1));
        let entries = broker.store.list("").await.unwrap();
        let stored = entries
            .iter()
            .map(|entry| (entry.key().to_owned(), serde_json::from_slice(entry.value()).unwrap()));
        assert!(stored.collect::<BTreeMap<String, Value>>() == expected, "seed {seed}");
        assert!(broker.store.allocate_id("/ids").await.unwrap() > 15_000_000);
    }
}

#[tokio::test]
async fn import_needs_a_majority_and_takes_its_newest_log() {
    let cluster = start_node().await;
    let longest = state(1, 90, &[&[1, 2, 3]]);
    let newest = state(2, 50, &[&[1, 2, 3]]);
    let joint = state(2, 60, &[&[1, 2, 3], &[1, 4, 5]]);
    let empty = EmbeddedState::default();
    for (states, cause) in [
        (&[(1, &newest)][..], "[2, 3]"),
        (&[(1, &newest), (9, &newest)], "majority"),
        (&[(1, &newest), (1, &newest)], "listed twice"),
        (&[(1, &newest), (2, &newest), (7, &longest)], "another cluster"),
        (&[(1, &joint), (2, &newest), (3, &newest)], "[4, 5]"),
        (&[(1, &newest), (2, &empty)], "it is empty"),
    ] {
        let error = import_states(&cluster, states).await.unwrap_err();
        assert!(error.message().contains(cause), "{error}");
    }
    assert_eq!(dump(&cluster.client()).await, []);

    let summary = import_states(&cluster, &[(1, &longest), (2, &newest)]).await.unwrap();
    assert_eq!(summary.missing_broker_ids, [3, 9].into());
    let broker = Broker::start(&cluster, "broker1/raft").await;
    assert_eq!(broker.get("/last").await, Some(json!([2, 50])));
    let membership = broker.inner.members.membership();
    assert_eq!((membership.voters, membership.learners), ([1, 2, 3].into(), [9].into()));
}

#[tokio::test]
async fn broker_starts_only_on_the_import_of_its_current_log() {
    let cluster = start_node().await;
    let mut source = state(1, 1, &[&[1, 2, 3]]);
    source
        .entries
        .insert("/r/3".to_owned(), (Value::Null, Some(Duration::from_secs(1))));
    for broker_id in 1..=3 {
        write_log(&cluster, broker_id, "old");
    }
    assert_start_fails(&cluster, "broker1/raft", "Run danube-raft-migrate").await;
    assert_eq!(dump(&cluster.client()).await, []);

    let sources = [(1, &source), (2, &source)];
    import_states(&cluster, &sources).await.unwrap();
    let imported = dump(&cluster.client()).await;
    import_states(&cluster, &sources).await.unwrap();
    assert_eq!(dump(&cluster.client()).await, imported);

    write_log(&cluster, 2, "used again");
    assert_start_fails(&cluster, "broker2/raft", "has changed since its import").await;
    assert_start_fails(&cluster, "broker3/raft", "was not part of the store's import").await;
    fs::remove_file(cluster.directory.path().join("broker3/raft/raft-log.redb")).unwrap();
    let broker = Broker::start(&cluster, "broker3/raft").await;
    let mut changes = broker.watch("/r/3").await;
    for key in ["/r/1", "/r/2"] {
        broker.store.put_with_ttl(key, &Value::Null, WAIT_LIMIT).await.unwrap();
    }
    assert_eq!(next_change(&mut changes).await, item("/r/3", ABSENT));

    let later = state(1, 2, &[&[1, 2, 3]]);
    let error = import_states(&cluster, &[(1, &later), (2, &later)]).await.unwrap_err();
    assert!(error.message().contains("already has the metadata"), "{error}");
}

#[tokio::test]
async fn import_refuses_a_used_store_and_a_running_broker() {
    let cluster = start_node().await;
    let _broker = Broker::start(&cluster, "new").await;
    let error = import_states(&cluster, &[(1, &state(1, 1, &[&[1]]))])
        .await
        .unwrap_err();
    assert!(error.message().contains("already has the metadata"), "{error}");

    let log = fs::File::open(cluster.directory.path().join("broker1/raft/raft-log.redb")).unwrap();
    flock(&log, FlockOperation::LockExclusive).unwrap();
    assert!(read_log(&cluster, 1)
        .unwrap_err()
        .message()
        .contains("a running broker"));
    assert!(read_log(&cluster, 2).unwrap_err().message().contains("--data-dir"));
}
