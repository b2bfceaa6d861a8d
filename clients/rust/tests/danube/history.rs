//! A broker acts only on a store that continues the one that it knew, whether it is running or restarted.

use std::fs;
use std::process::Command;

use danube_raft_client::danube::{client_from_environment, exit_process, STALE_BROKER_EXIT_CODE};
use futures_util::future::join;
use futures_util::{FutureExt as _, StreamExt as _};
use serde_json::json;
use tokio::time::timeout;

use super::support::{edit_data, item, next_change, run, start_node, Broker, Link, WAIT_LIMIT};
use crate::support::Cluster;

const OTHER_HISTORY: &str = "does not continue the one that it knew";

async fn assert_start_fails(cluster: &Cluster, name: &str, cause: &str) {
    let revision = cluster.client().revision().await.unwrap();
    let error = Broker::try_start(cluster, name).await.unwrap_err();
    assert!(error.message().contains(cause), "{error}");
    assert_eq!(cluster.client().revision().await, Ok(revision));
}

/// Saves the store's state, and later goes back to it under an idle broker, a writing broker and a stopped broker.
async fn assert_brokers_stop(save: impl FnOnce(&mut Cluster), go_back: impl FnOnce(&mut Cluster)) {
    let mut cluster = start_node().await;
    let idle = Broker::start(&cluster, "idle").await;
    let writing = Broker::start(&cluster, "writing").await;
    let stopped = Broker::start(&cluster, "stopped").await;
    save(&mut cluster);
    for broker in [&stopped, &writing, &idle] {
        broker.put("/lost", broker.id).await;
    }
    let stopped_id = stopped.id;
    stopped.stop(&cluster, "stopped").await;
    let mut changes = idle.watch("/new").await;
    let old_revision = cluster.client().revision().await.unwrap();

    idle.set_link(Link::Partitioned);
    writing.set_link(Link::Partitioned);
    let replace = async {
        writing.outlast_request_timeout().await;
        go_back(&mut cluster);
        // The new history overtakes the old one.
        let client = cluster.client();
        while client.put("/new", "1").await.unwrap().revision < old_revision + 20 {}
        idle.set_link(Link::Connected);
        writing.set_link(Link::Connected);
    };
    let (result, ()) = timeout(2 * WAIT_LIMIT, join(writing.store.put("/stale", json!(1)), replace))
        .await
        .unwrap();

    assert!(result.unwrap_err().message().contains(OTHER_HISTORY));
    assert!(idle.wait_for_stop().await.contains(OTHER_HISTORY));
    assert_eq!(changes.next().now_or_never(), None);
    assert!(idle.store.get("/lost").await.is_err());
    assert!(idle.store.put("/stale", json!(1)).await.is_err());
    assert_eq!(cluster.client().count("/stale").await, Ok(0));

    assert_start_fails(&cluster, "stopped", OTHER_HISTORY).await;
    fs::remove_file(cluster.directory.path().join("stopped/danube-raft.json")).unwrap();
    let restarted = Broker::start(&cluster, "stopped").await;
    assert_eq!((restarted.id, restarted.get("/lost").await), (stopped_id, None));
}

#[tokio::test]
async fn recovery_from_a_backup_stops_brokers() {
    let recover = |cluster: &mut Cluster| {
        edit_data(cluster, "rm -r 0");
        cluster.recover(0, &["--from", "backup.snap"]);
        cluster.nodes[0].restart();
    };
    assert_brokers_stop(|cluster| run(cluster, "snapshot save backup.snap"), recover).await;
}

#[tokio::test]
async fn reverted_data_directory_stops_brokers() {
    let edit = |script| {
        move |cluster: &mut Cluster| {
            edit_data(cluster, script);
            cluster.nodes[0].restart();
        }
    };
    assert_brokers_stop(edit("cp -a 0 copy"), edit("rm -r 0 && mv copy 0")).await;
}

#[tokio::test]
async fn restore_of_all_keys_stops_brokers() {
    let restore = |cluster: &mut Cluster| run(cluster, "restore / --from backup.snap --yes");
    assert_brokers_stop(|cluster| run(cluster, "snapshot save backup.snap"), restore).await;
}

#[tokio::test]
async fn restore_stops_a_connected_broker_that_does_not_write() {
    let cluster = start_node().await;
    let broker = Broker::start(&cluster, "a").await;
    run(&cluster, "snapshot save backup.snap");
    broker.put("/auth/role", 1).await;
    let mut changes = broker.watch("/auth/").await;

    run(&cluster, "restore / --from backup.snap --yes");
    assert!(broker.wait_for_stop().await.contains(OTHER_HISTORY));
    assert_eq!(changes.next().now_or_never(), None);
}

#[tokio::test]
async fn restore_that_skips_a_brokers_receipt_stops_it_permanently() {
    let cluster = start_node().await;
    let broker = Broker::start(&cluster, "a").await;
    run(&cluster, "snapshot save backup.snap");
    let other = Broker::start(&cluster, "b").await;

    let other_receipt = format!("/danube-raft/brokers/receipts/{}", other.id);
    run(&cluster, &format!("restore {other_receipt} --from backup.snap --yes"));
    assert!(broker.wait_for_stop().await.contains(OTHER_HISTORY));
    broker.stop(&cluster, "a").await;
    assert_start_fails(&cluster, "a", "a restore has undone").await;
}

#[tokio::test]
async fn edge_broker_refuses_the_store_of_other_brokers() {
    let cluster = start_node().await;
    for (name, mode) in [("edge", "edge"), ("other", "cluster")] {
        let directory = cluster.directory.path().join(name);
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("danube-node.json"), json!({"mode": mode}).to_string()).unwrap();
    }
    Broker::start_voter(&cluster, "edge/raft")
        .await
        .stop(&cluster, "edge/raft")
        .await;
    Broker::start(&cluster, "edge/raft")
        .await
        .stop(&cluster, "edge/raft")
        .await;

    let _other = Broker::start_voter(&cluster, "other/raft").await;
    let error = Broker::try_start(&cluster, "edge/raft").await.unwrap_err();
    assert!(error.message().contains("needs a store of its own"), "{error}");
}

#[tokio::test]
async fn broker_refuses_a_store_that_lacks_only_what_it_has_read() {
    let mut cluster = start_node().await;
    let broker = Broker::start(&cluster, "a").await;
    let mut changes = broker.watch("/read").await;
    edit_data(&mut cluster, "cp -a 0 copy");
    cluster.nodes[0].restart();
    let revision = cluster.client().put("/read", "1").await.unwrap().revision;
    next_change(&mut changes).await;
    let position_path = cluster.directory.path().join("a/danube-raft.json");
    let is_saved = || {
        fs::read_to_string(&position_path)
            .unwrap()
            .contains(&format!("\"revision\":{revision},"))
    };
    crate::support::wait_until(WAIT_LIMIT, is_saved).await;
    broker.stop(&cluster, "a").await;

    edit_data(&mut cluster, "rm -r 0 && mv copy 0");
    cluster.nodes[0].restart();
    assert_start_fails(&cluster, "a", "has seen revision").await;
}

#[tokio::test]
async fn brokers_never_use_an_empty_cluster_and_continue_once_theirs_returns() {
    let mut cluster = start_node().await;
    let running = Broker::start(&cluster, "running").await;
    running.put("/topics/a", 1).await;
    Broker::start(&cluster, "stopped").await.stop(&cluster, "stopped").await;
    let mut changes = running.watch("/topics/").await;
    edit_data(
        &mut cluster,
        "mv 0 unmounted && cp -a stopped without-position && rm without-position/*.json",
    );
    cluster.nodes[0].restart();

    let remount = async {
        assert_start_fails(&cluster, "stopped", OTHER_HISTORY).await;
        assert_start_fails(&cluster, "without-position", "has no record of it").await;
        running.outlast_request_timeout().await;
        assert_eq!(running.get("/topics/a").await, Some(json!(1)));
        assert_eq!(cluster.client().count("/").await, Ok(0));
        edit_data(&mut cluster, "rm -r 0 && mv unmounted 0");
        cluster.nodes[0].restart();
    };
    timeout(2 * WAIT_LIMIT, join(running.put("/topics/b", 2), remount))
        .await
        .unwrap();

    assert_eq!(next_change(&mut changes).await, item("/topics/b", Some(2)));
    assert_eq!(running.stop_message(), None);
    assert!(Broker::start(&cluster, "stopped").await.inner.is_restart);
}

#[tokio::test]
async fn broker_of_the_0_12_0_patch_keeps_its_id_and_keys() {
    let cluster = start_node().await;
    let directory = cluster.directory.path().join("a");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("node_id"), "42").unwrap();
    let client = cluster.client();
    for key in [
        "/cluster/brokers/42/state",
        "/danube-raft/brokers/escaped//counters/a",
        "danube/storage/a",
    ] {
        client.put(key, "1").await.unwrap();
    }
    client.allocate_ids("/ids", 7).await.unwrap();

    let broker = Broker::start(&cluster, "a").await;
    assert_eq!((broker.id, broker.inner.is_restart), (42, true));
    assert_eq!(broker.get("/counters/a").await, Some(json!(1)));
    assert_eq!(broker.get("danube/storage/a").await, Some(json!(1)));
    assert_eq!(broker.store.allocate_id("/ids").await, Ok(8));
}

#[tokio::test]
async fn one_process_uses_a_broker_id() {
    let cluster = start_node().await;
    let original = Broker::start(&cluster, "a").await;
    assert_start_fails(&cluster, "a", "a running broker uses it").await;

    let copy = Command::new("cp")
        .args(["-a", "a", "b"])
        .current_dir(&cluster.directory)
        .status();
    assert!(copy.unwrap().success());
    let copy = Broker::start(&cluster, "b").await;
    original.store.put("/a", json!(1)).await.unwrap_err();
    assert!(original.wait_for_stop().await.contains("another process"));
    copy.put("/a", 2).await;
}

/// Runs in a child process, because it needs its own environment and exits.
#[test]
fn stop_handler_prints_the_error_for_missing_endpoints_and_exits() {
    if std::env::var_os("IS_CHILD").is_some() {
        exit_process(&client_from_environment().unwrap_err());
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--nocapture", "stop_handler_prints_the_error"]);
    let output = child
        .env("IS_CHILD", "1")
        .env("DANUBE_RAFT_ENDPOINTS", " ")
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(STALE_BROKER_EXIT_CODE));
    assert!(String::from_utf8_lossy(&output.stderr).contains("DANUBE_RAFT_ENDPOINTS is not set"));
}
