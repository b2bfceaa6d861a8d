//! Leases and locks against real nodes.

mod support;

use std::future::pending;
use std::time::{Duration, Instant};

use danube_raft_client::{Client, Reason, State, Step, Transaction};
use support::Cluster;
use tokio::time::{sleep, timeout};

const LIMIT: Duration = Duration::from_secs(20);
/// Long enough that a renewal can be more than a second late on a busy machine.
const TTL: Duration = Duration::from_secs(4);
/// The TTL of a lease that must not expire during a test.
const LONG: Duration = Duration::from_secs(30);

/// Waits until a key no longer exists.
async fn gone(store: &Client, key: &str) {
    let end = Instant::now() + LIMIT;
    while store.get(key).await.unwrap().is_some() {
        assert!(Instant::now() < end, "{key} is still there");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_lease_lives_as_long_as_its_owner() {
    let mut cluster = Cluster::start(1);
    let store = cluster.client();
    let lease = store.lease(TTL).await.unwrap();
    store.put("/l/1", "").lease(lease.id()).await.unwrap();
    let info = store.lease_info(lease.id()).await.unwrap();
    assert_eq!((info.ttl, info.keys), (TTL, 1));
    let working = lease.hold(async {
        sleep(TTL + TTL / 4).await;
        store.get("/l/1").await.unwrap().is_some()
    });
    assert_eq!(working.await, Ok(true));
    drop(lease);
    gone(&store, "/l/1").await;

    let lease = store.lease(LONG).await.unwrap();
    store.put("/l/2", "").lease(lease.id()).await.unwrap();
    lease.release().await.unwrap();
    assert_eq!(store.get("/l/2").await.unwrap(), None);

    // The lease is revoked behind its owner's back.
    let lease = store.lease(TTL).await.unwrap();
    store.revoke_lease(lease.id()).await.unwrap();
    let ended = timeout(LIMIT, lease.hold(pending::<()>())).await.unwrap().unwrap_err();
    assert_eq!(
        (ended.reason(), lease.state()),
        (Some(Reason::LeaseNotFound), State::Lost)
    );

    let lease = store.lease(TTL).await.unwrap();
    assert_eq!(lease.state(), State::Connected);
    cluster.nodes[0].kill();
    let began = Instant::now();
    timeout(LIMIT, lease.hold(pending::<()>())).await.unwrap().unwrap_err();
    assert!(began.elapsed() < TTL, "others could have it");
}

#[tokio::test]
async fn a_lock_is_lost_with_its_cluster() {
    let mut cluster = Cluster::start(1);
    let first = cluster.client().lock("/locks/a").ttl(LONG / 2).await.unwrap();
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(cluster.directory.path().join("0")).unwrap();
    cluster.nodes[0].restart();
    // A new cluster assigns the same IDs.
    let second = cluster.client().lock("/locks/a").ttl(LONG / 2).await.unwrap();
    assert_eq!((first.key(), first.token()), (second.key(), second.token()));
    timeout(LIMIT, first.lost()).await.unwrap();
    drop(first);
    assert!(
        timeout(LONG / 4, second.lost()).await.is_err(),
        "it is not theirs to end"
    );
}

#[tokio::test]
async fn a_lock_goes_from_one_to_the_next() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let first = store.lock("/locks/a").value("first").await.unwrap();
    assert_eq!(store.holder("/locks/a").await.unwrap().unwrap().value, b"first");
    let limited = store.lock("/locks/a").wait(Duration::from_millis(50)).await;
    assert_eq!(limited.unwrap_err().reason(), Some(Reason::Timeout));
    // The waiter that timed out leaves the queue asynchronously.
    while store.count("/locks/a/").await.unwrap() > 1 {
        sleep(Duration::from_millis(10)).await;
    }

    let mut waiting = Vec::new();
    for place in 2..=3 {
        let own = cluster.client();
        waiting.push(tokio::spawn(async move {
            own.lock("/locks/a").value(place.to_string()).await
        }));
        while store.count("/locks/a/").await.unwrap() < place {
            sleep(Duration::from_millis(10)).await;
        }
    }
    assert!(waiting.iter().all(|waiting| !waiting.is_finished()));
    let plan = |lock: &danube_raft_client::Lock| Transaction::when([lock.fence()]).then([Step::put("/plan", "")]);
    let (fenced, token) = (plan(&first), first.token());
    assert!(store.transact(&fenced).await.unwrap().held);
    first.release().await.unwrap();
    assert!(!store.transact(&fenced).await.unwrap().held, "it was released");

    let second = timeout(LIMIT, waiting.remove(0)).await.unwrap().unwrap().unwrap();
    assert!(second.token() > token && !waiting[0].is_finished());
    assert_eq!(store.holder("/locks/a").await.unwrap().unwrap().value, b"2");
    // A put without the lease detaches the key from it.
    store.put(&second.key(), "mine").await.unwrap();
    let lost = timeout(LIMIT, second.lost()).await.unwrap();
    assert!(lost.message().contains("lock key was deleted or modified"), "{lost}");
    store.delete(&second.key()).await.unwrap();
    let third = timeout(LIMIT, waiting.remove(0)).await.unwrap().unwrap().unwrap();
    assert_eq!(third.state(), State::Connected);
    drop(third);
    let next = timeout(LIMIT, async { store.lock("/locks/a").await });
    next.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_lock_lost_in_an_outage_is_released_although_its_owner_keeps_it() {
    let mut cluster = Cluster::start(1);
    let store = cluster.client();
    let ttl = 2 * TTL;
    let lock = store.lock("/locks/a").ttl(ttl).await.unwrap();
    cluster.nodes[0].kill();
    timeout(LIMIT, lock.lost()).await.unwrap();
    let builder = Client::builder(&cluster.endpoints()).key_file("");
    let probe = builder.timeout(ttl / 3).build().unwrap();
    probe.put("/down", "").await.unwrap_err();

    cluster.nodes[0].restart();
    store.put("/back", "").await.unwrap();
    // The lease has at least four fifths of its TTL left.
    timeout(2 * ttl / 3, gone(&store, &lock.key())).await.unwrap();
}
