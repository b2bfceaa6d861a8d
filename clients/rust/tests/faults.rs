//! No write is lost or duplicated when nodes and clients are killed.

use std::process::Stdio;
use std::time::Duration;

use danube_raft_client::{Client, Consistency, Kind, Reason, State};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::support::{danube_raft, wait_until, Cluster};

const WAIT_LIMIT: Duration = Duration::from_secs(30);
const TASKS: usize = 50;
const WRITES: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_applied_exactly_once_across_a_leader_kill() {
    let mut cluster = Cluster::start(3);
    let store = cluster.client();
    let mut changes = store.watch("/task/").await.unwrap();
    let mirror = store.mirror("/task/").await.unwrap();
    let tasks: Vec<_> = (0..TASKS)
        .map(|task| {
            let store = store.clone();
            tokio::spawn(async move {
                for number in 0..WRITES {
                    let written = store.put(&format!("/task/{task}"), number.to_string()).await.unwrap();
                    assert_eq!(written.version, number as u64 + 1, "a write was lost or applied twice");
                    sleep(Duration::from_millis(50)).await;
                }
            })
        })
        .collect();
    sleep(Duration::from_millis(500)).await;
    let leader = cluster.leader(&store).await;
    leader.kill();
    leader.restart();
    for task in tasks {
        task.await.unwrap();
    }
    let mut event_counts = [0; TASKS];
    for _ in 0..TASKS * WRITES {
        let event = timeout(Duration::from_secs(20), changes.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        let task: usize = event.record.key.strip_prefix("/task/").unwrap().parse().unwrap();
        assert_eq!(
            (event.kind, event.record.value),
            (Kind::Put, event_counts[task].to_string().into_bytes())
        );
        event_counts[task] += 1;
    }
    let revision = store.revision().await.unwrap();
    mirror.wait_for(revision, Duration::from_secs(20)).await.unwrap();
    assert_eq!(mirror.count().unwrap(), TASKS);
    assert!(mirror
        .range("")
        .unwrap()
        .iter()
        .all(|record| record.version == WRITES as u64));
}

#[tokio::test]
async fn default_read_sees_the_write_of_another_client_and_needs_a_quorum() {
    let mut cluster = Cluster::start(3);
    let writer = cluster.client();
    let builder = |index: usize| Client::builder(&cluster.nodes[index].endpoint).key_file("");
    let readers = [0, 1, 2].map(|index| builder(index).timeout(WAIT_LIMIT).build().unwrap());
    let survivor = builder(0).timeout(Duration::from_secs(2)).build().unwrap();
    for reader in readers.iter().cycle().take(30) {
        let written = writer.put("/a", "1").await.unwrap();
        assert_eq!(reader.get("/a").await.unwrap().unwrap().version, written.version);
    }

    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let (get, range, mirror) = tokio::join!(survivor.get("/a"), survivor.range("/"), survivor.mirror("/"));
    for error in [get.unwrap_err(), range.unwrap_err(), mirror.unwrap_err()] {
        assert_eq!(error.message().matches("level \"stale\"").count(), 1, "{error}");
    }
    for level in [Consistency::Session, Consistency::Stale] {
        assert!(readers[0].get("/a").consistency(level).await.unwrap().is_some());
    }
    assert_eq!(readers[0].members().await.unwrap().len(), 3);
}

#[tokio::test]
async fn client_follows_only_a_recovery_that_replaces_its_cluster() {
    let mut cluster = Cluster::start(1);
    let store = cluster.client();
    let data_directory = cluster.directory.path().join("0");
    store.put("/a", "1").await.unwrap();
    let first_id = store.allocate_id("/ids").await.unwrap();
    let mirror = store.mirror("/a").await.unwrap();
    let save = ["snapshot", "save", "backup.snap", "--endpoints", &cluster.endpoints()];
    danube_raft(cluster.directory.path(), &save);

    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&data_directory).unwrap();
    cluster.nodes[0].restart();
    let new_client = cluster.client();
    for _ in 0..5 {
        new_client.put("/other", "").await.unwrap();
    }
    for error in [
        store.get("/a").await.unwrap_err(),
        store.allocate_id("/ids").await.unwrap_err(),
    ] {
        assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
        assert!(error.message().contains("volume is not mounted"), "{error}");
    }
    wait_until(WAIT_LIMIT, || mirror.state() == State::Suspended).await;
    assert_eq!(mirror.count(), Ok(1));

    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&data_directory).unwrap();
    cluster.recover(0, &["--from", "backup.snap"]);
    cluster.nodes[0].restart();
    assert!(store.allocate_id("/ids").await.unwrap() > first_id);
    let written = store.put("/a", "2").await.unwrap();
    mirror.wait_for(written.revision, WAIT_LIMIT).await.unwrap();

    // A second restore of the backup lacks that write.
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&data_directory).unwrap();
    cluster.recover(0, &["--from", "backup.snap"]);
    cluster.nodes[0].restart();
    let error = store.get("/a").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
}

/// Passes the endpoints to the child process that holds the lock.
const HOLDER_ENDPOINTS: &str = "DANUBE_RAFT_TEST_HOLDER_ENDPOINTS";

/// Acquires a lock, prints its token, and expects to have lost it when stdin closes.
async fn run_holder(endpoints: &str) {
    let store = Client::builder(endpoints)
        .key_file("")
        .timeout(WAIT_LIMIT)
        .build()
        .unwrap();
    let lock = store.lock("/locks/l").ttl(Duration::from_secs(2)).await.unwrap();
    println!("\ntoken {}", lock.token());
    std::io::stdin().read_line(&mut String::new()).unwrap();
    assert_eq!(lock.state(), State::Lost);
    assert!(lock.hold(async {}).await.is_err());
}

/// The holder is a child process that runs this same test, because only a signal stops a client's I/O thread.
#[tokio::test]
async fn lock_passes_to_a_waiter_when_the_holder_process_is_paused() {
    if let Ok(endpoints) = std::env::var(HOLDER_ENDPOINTS) {
        return run_holder(&endpoints).await;
    }
    let cluster = Cluster::start(1);
    let mut holder = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "faults::lock_passes_to_a_waiter_when_the_holder_process_is_paused",
            "--nocapture",
        ])
        .env(HOLDER_ENDPOINTS, cluster.endpoints())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(holder.stdout.take().unwrap()).lines();
    let first_token: u64 = loop {
        let line = lines.next_line().await.unwrap().expect("the holder has exited");
        if let Some(token) = line.strip_prefix("token ") {
            break token.parse().unwrap();
        }
    };
    let pid = holder.id().unwrap().to_string();
    let signal = async |name: &str| {
        let status = Command::new("kill").args([name, &pid]).status().await;
        assert!(status.unwrap().success());
    };
    signal("-STOP").await;
    // With a long TTL, the second lock stays `Connected` even if a renewal is slow.
    let store = cluster.client();
    let second = store
        .lock("/locks/l")
        .ttl(2 * WAIT_LIMIT)
        .wait(WAIT_LIMIT)
        .await
        .unwrap();
    assert!(second.token() > first_token);
    signal("-CONT").await;
    // Waiting closes the holder's stdin.
    assert!(timeout(WAIT_LIMIT, holder.wait()).await.unwrap().unwrap().success());
    assert_eq!(second.state(), State::Connected);
}
