//! A broker stops when the store's history changes, and only then.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Command, Stdio};
use std::time::Duration;

use danube_core::metadata::{MetaOptions, MetadataStore as _, WatchEvent};
use danube_raft_client::danube::{Leadership, Store, STALE_BROKER_EXIT_CODE};
use danube_raft_client::Client;
use futures_util::future::join_all;
use futures_util::StreamExt as _;
use serde_json::{json, Value};
use tokio::time::timeout;

use crate::danube_support::{
    assert_stopped, next_event, read_json, start_node, Broker, Link, ASSIGNMENT, ASSIGNMENTS, WAIT_LIMIT,
};
use crate::support::{danube_raft, eventually, wait_until, Cluster, Node};

fn run(cluster: &Cluster, command: &str) {
    let command = command.replace("ENDPOINTS", &cluster.endpoints());
    danube_raft(cluster.directory.path(), &command.split(' ').collect::<Vec<_>>());
}

/// Stops the node, runs a shell command next to its data directory `0`, and leaves the node stopped.
fn edit_data(cluster: &mut Cluster, script: &str) {
    cluster.nodes[0].kill();
    let mut shell = Command::new("sh");
    let status = shell.args(["-c", script]).current_dir(&cluster.directory).status();
    assert!(status.unwrap().success());
}

/// Replaces the history while one broker is connected and another is partitioned with a write in flight.
async fn assert_brokers_stop(mut cluster: Cluster, replace: impl FnOnce(&mut Cluster), evidence: &str) {
    let (connected, partitioned) = (Broker::start(&cluster).await, Broker::start(&cluster).await);
    let leadership = Leadership::join(&connected.store, 1);
    wait_until(WAIT_LIMIT, || leadership.is_leader()).await;
    connected.put(ASSIGNMENT, Value::Null).await.unwrap();
    partitioned.put("/cluster/brokers/2/state", "active").await.unwrap();
    let watches = join_all([&connected, &partitioned].map(|broker| broker.watch(ASSIGNMENTS))).await;
    let old_revision = cluster.client().revision().await.unwrap();
    partitioned.set_link(Link::Partitioned);
    let writer = partitioned.clone();
    let write = tokio::spawn(async move { writer.put("/stale/pending", 1).await });

    replace(&mut cluster);
    cluster.nodes[0].restart();
    // The new history overtakes the old one, with events for the brokers' watches.
    let (client, successor) = (cluster.client(), Broker::start(&cluster).await);
    while client.revision().await.unwrap() < old_revision + 20 {
        successor.put("/filler", 1).await.unwrap();
    }
    successor.store.delete(ASSIGNMENT).await.unwrap();
    partitioned.set_link(Link::Connected);

    for (broker, events) in [&connected, &partitioned].into_iter().zip(watches) {
        assert_stopped(broker, events, evidence).await;
    }
    timeout(WAIT_LIMIT, write).await.unwrap().unwrap().unwrap_err();
    wait_until(WAIT_LIMIT, || !leadership.is_leader()).await;
    assert_eq!(client.count("/stale/").await.unwrap(), 0);
    assert_eq!(successor.stop_message(), None);
}

#[tokio::test]
async fn recovery_from_a_backup_stops_brokers() {
    let cluster = start_node().await;
    run(&cluster, "snapshot save backup.snap --endpoints ENDPOINTS");
    let recover = |cluster: &mut Cluster| {
        edit_data(cluster, "rm -r 0");
        cluster.recover(0, &["--from", "backup.snap"]);
    };
    assert_brokers_stop(cluster, recover, "has replaced cluster").await;
}

#[tokio::test]
async fn recovery_from_a_surviving_node_stops_brokers() {
    let cluster = start_node().await;
    let node_id = cluster.client().status().await.unwrap().node_id.to_string();
    let recover = |cluster: &mut Cluster| {
        cluster.nodes[0].kill();
        cluster.recover(0, &["--yes", &node_id]);
    };
    assert_brokers_stop(cluster, recover, "has replaced cluster").await;
}

/// A broker that exited would be restarted, and would then use the empty cluster.
#[tokio::test]
async fn broker_outlasts_an_empty_cluster_on_the_same_endpoint() {
    let mut cluster = start_node().await;
    let broker = Broker::start(&cluster).await;
    broker.put("/topics/a", 1).await.unwrap();
    let mut events = broker.watch(ASSIGNMENTS).await;
    edit_data(&mut cluster, "mv 0 unmounted");
    cluster.nodes[0].restart();
    let writer = broker.clone();
    let write = tokio::spawn(async move { writer.put("/topics/b", 2).await });
    let find_error = async || broker.store.client().revision().await.unwrap_err();
    eventually(find_error, |error| error.message().contains("not a recovery")).await;
    // The watch gives up on a cluster after a backoff of at most one second.
    timeout(Duration::from_secs(3), events.next()).await.unwrap_err();
    let value = broker.store.get("/topics/a", MetaOptions::None).await.unwrap();
    assert_eq!(value, Some(json!(1)));
    assert_eq!(cluster.client().count("/topics/").await, Ok(0));

    broker.set_link(Link::Partitioned);
    edit_data(&mut cluster, "rm -r 0 && mv unmounted 0");
    cluster.nodes[0].restart();
    cluster.client().put(ASSIGNMENT, "null").await.unwrap();
    broker.set_link(Link::Connected);
    assert!(matches!(next_event(&mut events).await, WatchEvent::Put { key, .. } if key == ASSIGNMENT.as_bytes()));
    timeout(WAIT_LIMIT, write).await.unwrap().unwrap().unwrap();
    assert_eq!(broker.stop_message(), None);
}

#[tokio::test]
async fn reverted_data_directory_stops_brokers() {
    let mut cluster = start_node().await;
    cluster.client().put(ASSIGNMENT, "null").await.unwrap();
    edit_data(&mut cluster, "cp -a 0 copy");
    cluster.nodes[0].restart();
    let revert = |cluster: &mut Cluster| edit_data(cluster, "rm -r 0 && mv copy 0");
    assert_brokers_stop(cluster, revert, "it contains only 0 of this broker's").await;
}

#[tokio::test]
async fn new_cluster_with_other_access_keys_stops_brokers() {
    let mut cluster = start_node().await;
    let broker = Broker::start(&cluster).await;
    let events = broker.watch(ASSIGNMENTS).await;
    edit_data(&mut cluster, "rm -r 0");
    run(&cluster, "key new");
    let key_file = cluster.directory.path().join("cluster.key");
    cluster.nodes[0].add_option(format!("--cluster-key-file={}", key_file.display()));
    cluster.nodes[0].restart();
    // The watch's grace period takes half of the wait limit, so the start of the node must not count.
    cluster.client().revision().await.unwrap_err();
    assert_stopped(&broker, events, "can no longer read the metadata store").await;
}

#[tokio::test]
async fn prefix_restore_stops_a_broker_before_it_deletes_a_topic() {
    let cluster = start_node().await;
    for (prefix, evidence) in [("/cluster/", "`danube-raft restore`, deleted"), ("/", "has changed")] {
        let broker = Broker::start(&cluster).await;
        broker.register(1, WAIT_LIMIT).await;
        run(&cluster, "snapshot save backup.snap --endpoints ENDPOINTS");
        broker.put(ASSIGNMENT, Value::Null).await.unwrap();
        let events = broker.watch(ASSIGNMENTS).await;
        // The restore would fail if the broker wrote its receipt at the same time.
        broker.set_link(Link::Partitioned);
        run(
            &cluster,
            &format!("restore {prefix} --from backup.snap --yes --endpoints ENDPOINTS"),
        );
        broker.set_link(Link::Connected);
        assert_stopped(&broker, events, evidence).await;
    }
}

#[tokio::test]
async fn topic_unassignment_by_current_or_legacy_broker_reaches_the_owner() {
    let cluster = start_node().await;
    let (owner, other) = (Broker::start(&cluster).await, Broker::start(&cluster).await);
    let legacy = cluster.client();
    owner.register(1, WAIT_LIMIT).await;
    let mut events = owner.watch(ASSIGNMENTS).await;
    for is_legacy in [false, true] {
        other.put(ASSIGNMENT, Value::Null).await.unwrap();
        assert!(matches!(next_event(&mut events).await, WatchEvent::Put { .. }));
        if is_legacy {
            legacy.put("/cluster/register/2", "null").await.unwrap();
            legacy.delete(ASSIGNMENT).await.unwrap();
        } else {
            other.store.delete(ASSIGNMENT).await.unwrap();
        }
        assert!(matches!(next_event(&mut events).await, WatchEvent::Delete { .. }));
    }
    assert_eq!(owner.stop_message(), None);
}

#[tokio::test]
async fn failover_outage_and_compaction_do_not_stop_a_broker() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    let on_stop = |error| panic!("{error}");
    let store = Store::open_with_stop_handler(&cluster.client(), on_stop).await.unwrap();
    let mut round = 0;
    let mut assert_running = async || {
        round += 1;
        let put = store.put(ASSIGNMENT, json!(round), MetaOptions::None);
        timeout(WAIT_LIMIT, put).await.unwrap().unwrap();
        store
            .put_with_ttl("/cluster/register/1", Value::Null, WAIT_LIMIT)
            .await
            .unwrap();
        let read = async || read_json(&client, ASSIGNMENT).await;
        eventually(read, |value| *value == Some(json!(round))).await;
    };
    assert_running().await;
    let leader = cluster.leader(&client).await;
    leader.kill();
    assert_running().await;
    client.compact(client.revision().await.unwrap()).await.unwrap();
    leader.restart();
    assert_running().await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::restart);
    assert_running().await;
}

/// Runs itself in a child process, which acts as the broker.
#[tokio::test]
async fn default_stop_handler_exits_the_process() {
    if let Ok(endpoints) = std::env::var("BROKER_ENDPOINTS") {
        let client = Client::builder(&endpoints).key_file("").build().unwrap();
        let _store = Store::open(&client).await.unwrap();
        eprintln!("opened");
        return tokio::time::sleep(WAIT_LIMIT).await;
    }
    let mut cluster = start_node().await;
    let mut broker = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "danube_history::default_stop_handler_exits_the_process",
            "--nocapture",
        ])
        .env("BROKER_ENDPOINTS", cluster.endpoints())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut stderr, mut log) = (BufReader::new(broker.stderr.take().unwrap()), String::new());
    stderr.read_line(&mut log).unwrap();
    run(&cluster, "snapshot save backup.snap --endpoints ENDPOINTS");
    edit_data(&mut cluster, "rm -r 0");
    cluster.recover(0, &["--from", "backup.snap"]);
    cluster.nodes[0].restart();
    stderr.read_to_string(&mut log).unwrap();
    assert_eq!(broker.wait().unwrap().code(), Some(STALE_BROKER_EXIT_CODE), "{log}");
    assert!(log.contains("the history of the metadata store has changed"), "{log}");
}
