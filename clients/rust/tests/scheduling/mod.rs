//! On a healthy cluster, no request fails and no lease is lost, however the application schedules the client's futures.
//! With odd seeds, one node at a time is also slow.
//!
//! The delays in these tests are their input: each is longer than the request timeout and than two thirds of the TTL.

mod model;
mod proxy;
mod scheduler;

use std::future::IntoFuture as _;
use std::thread;
use std::time::Duration;

use danube_raft_client::{Client, State};
use futures_util::future::try_join_all;
use futures_util::FutureExt as _;

use crate::support::{seeds, Cluster};

/// The request timeout is the default of 5 s.
const DELAY: Duration = Duration::from_secs(6);
const TTL: Duration = Duration::from_secs(8);
/// The hard limit for each wait.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
const CONCURRENT_SEEDS: usize = 4;
/// More writes than a session can have between its oldest and its newest serial.
const BEYOND_SERIAL_WINDOW: usize = 4_200;

/// Waits until the cluster accepts writes, and returns a client with the default timeout.
async fn connect(cluster: &Cluster, endpoints: &str) -> Client {
    cluster.client().put("/ready", "").await.unwrap();
    Client::builder(endpoints).key_file("").build().unwrap()
}

#[test]
fn randomly_scheduled_operations_match_the_model() {
    let cluster = &Cluster::start(3);
    for seeds in seeds(2, 20).collect::<Vec<_>>().chunks(CONCURRENT_SEEDS) {
        thread::scope(|scope| {
            for &seed in seeds {
                // A panic prints the name of its thread.
                let thread = thread::Builder::new().name(format!("SEEDS={seed}..{}", seed + 1));
                thread
                    .spawn_scoped(scope, move || scheduler::run(cluster, seed))
                    .unwrap();
            }
        });
    }
}

#[tokio::test]
async fn unpolled_put_does_not_block_later_writes() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let mut unpolled = store.put("/unpolled", "").into_future();
    let early_result = (&mut unpolled).now_or_never();
    for _ in 0..BEYOND_SERIAL_WINDOW / 100 {
        try_join_all((0..100).map(|_| store.put("/other", "").into_future()))
            .await
            .unwrap();
    }
    let written = match early_result {
        Some(written) => written,
        None => unpolled.await,
    };
    assert_eq!(written.unwrap().version, 1);
}

#[tokio::test(start_paused = true)]
async fn paused_tokio_clock_does_not_expire_requests_or_leases() {
    let cluster = Cluster::start(1);
    let store = connect(&cluster, &cluster.endpoints()).await;
    let (lease, mirror) = (
        store.lease(WAIT_LIMIT).await.unwrap(),
        store.mirror("/a").await.unwrap(),
    );
    let started_at = tokio::time::Instant::now();
    let written = lease.hold(store.put("/b", "").into_future()).await.unwrap().unwrap();
    mirror.wait(written.revision).await.unwrap();
    assert_eq!(
        started_at.elapsed(),
        Duration::ZERO,
        "a timer of the client advanced the clock"
    );
    tokio::time::sleep(100 * WAIT_LIMIT).await;
    assert_eq!((lease.state(), mirror.state()), (State::Connected, State::Connected));
    lease.release().await.unwrap();
}
