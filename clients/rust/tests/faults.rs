//! No write is lost or duplicated when nodes and clients are killed.

mod support;

use std::time::Duration;

use danube_raft_client::{Kind, State};
use support::Cluster;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

const TASKS: usize = 50;
const WRITES: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn every_write_happens_once_while_leaders_are_killed() {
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
                    assert_eq!(
                        written.version,
                        number as u64 + 1,
                        "a write has happened twice, or never"
                    );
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
    let mut seen = [0; TASKS];
    for _ in 0..TASKS * WRITES {
        let event = timeout(Duration::from_secs(20), changes.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        let task: usize = event.record.key.strip_prefix("/task/").unwrap().parse().unwrap();
        assert_eq!(
            (event.kind, event.record.value),
            (Kind::Put, seen[task].to_string().into_bytes())
        );
        seen[task] += 1;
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

#[test]
fn a_lock_is_passed_on_when_its_holder_has_died() {
    let cluster = Cluster::start(1);
    let lock = async |ttl_seconds| {
        let store = cluster.client();
        let lock = store.lock("/locks/l").ttl(Duration::from_secs(ttl_seconds)).await;
        lock.unwrap()
    };
    // Once its runtime is gone, the lock is neither renewed nor released.
    let first = Runtime::new().unwrap().block_on(lock(1));
    let runtime = Runtime::new().unwrap();
    // With a long TTL, the second lock stays `Connected` even if a renewal is slow.
    let second = runtime.block_on(async { timeout(Duration::from_secs(10), lock(60)).await.unwrap() });
    assert!(second.token() > first.token());
    assert_eq!((first.state(), second.state()), (State::Lost, State::Connected));
}
