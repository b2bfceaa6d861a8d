//! Locks on the application's lease, and observers of an election, against real nodes.

use std::future::{pending, IntoFuture as _};
use std::time::Duration;

use danube_raft_client::{Client, Lease, Lock, Observer, Reason, Result, State, Step, Transaction};
use futures_util::FutureExt as _;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::support::{eventually, seeds, Cluster};

const WAIT_LIMIT: Duration = Duration::from_secs(20);
/// No lease expires during a test.
const TTL: Duration = Duration::from_secs(600);

async fn wait_for_queue_length(store: &Client, length: u64) {
    eventually(async || store.count("/e/").await.unwrap(), |count| *count == length).await;
}

async fn campaign(store: &Client, lease: &Lease, value: &str) -> Lock {
    let request = store.lock("/e").lease(lease).value(value);
    request.wait(WAIT_LIMIT).await.unwrap()
}

/// Starts a candidate with a lease of its own, and waits until it is in the queue.
async fn join_queue(store: &Client, value: &'static str) -> JoinHandle<Result<Lock>> {
    let (length, client) = (store.count("/e/").await.unwrap(), store.clone());
    let candidate = tokio::spawn(async move { client.lock("/e").value(value).await });
    wait_for_queue_length(store, length + 1).await;
    candidate
}

async fn next_value(observer: &mut Observer) -> Option<String> {
    let leader = timeout(WAIT_LIMIT, observer.next()).await.unwrap().unwrap().unwrap();
    leader.map(|record| String::from_utf8(record.value).unwrap())
}

#[tokio::test]
async fn lock_on_a_lease_removes_only_its_key() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let lease = store.lease(TTL).await.unwrap();
    store.put("/registration", "").lease(lease.id()).await.unwrap();

    let lock = campaign(&store, &lease, "").await;
    assert_eq!(lock.key(), format!("/e/{}", lease.id()));
    lock.release().await.unwrap();
    assert_eq!(store.count("/e/").await.unwrap(), 0);
    drop(store.lock("/e").lease(&lease).wait(Duration::ZERO).await.unwrap());
    wait_for_queue_length(&store, 0).await;

    let holder = store.lock("/e").await.unwrap();
    let timed_wait = store.lock("/e").lease(&lease).wait(Duration::ZERO).await;
    assert_eq!(timed_wait.unwrap_err().reason(), Some(Reason::Timeout));
    wait_for_queue_length(&store, 1).await;
    tokio::select! {
        result = store.lock("/e").lease(&lease) => panic!("{result:?}"),
        () = wait_for_queue_length(&store, 2) => {}
    }
    wait_for_queue_length(&store, 1).await;
    holder.release().await.unwrap();

    let lock = campaign(&store, &lease, "").await;
    store.delete(&lock.key()).await.unwrap();
    let error = timeout(WAIT_LIMIT, lock.hold(pending::<()>()))
        .await
        .unwrap()
        .unwrap_err();
    assert!(error.message().contains("lock key was deleted"), "{error}");
    assert_eq!((lock.state(), lease.state()), (State::Lost, State::Connected));
    lock.release().await.unwrap();
    assert!(store.get("/registration").await.unwrap().is_some());

    let long_name = "n".repeat(100_000);
    let other_client = cluster.client();
    for request in [store.lock("/e").ttl(TTL), other_client.lock("/e")] {
        let error = request.lease(&lease).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::InvalidArgument), "{error}");
    }
    // A rejected request ends its turn.
    let reject = async || store.lock(&long_name).lease(&lease).wait(WAIT_LIMIT).await.unwrap_err();
    assert_eq!(reject().await, reject().await);
}

#[tokio::test]
async fn holder_and_waiters_fail_with_their_lease() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let _other_holder = store.lock("/e").await.unwrap();
    let lease = store.lease(TTL).await.unwrap();
    let lock = store.lock("/held").lease(&lease).await.unwrap();
    let waiters = ["/e", "/held"].map(|name| store.lock(name).lease(&lease).into_future());
    let release = async {
        wait_for_queue_length(&store, 2).await;
        lease.release().await.unwrap();
    };
    let (results, ()) = tokio::join!(timeout(WAIT_LIMIT, futures_util::future::join_all(waiters)), release);
    for result in results.unwrap() {
        assert_eq!(result.unwrap_err().reason(), Some(Reason::LeaseNotFound));
    }
    assert_eq!(lock.state(), State::Lost);
    lock.release().await.unwrap();
    assert_eq!(store.count("/").await.unwrap(), 1);
}

#[tokio::test]
async fn locks_with_one_name_and_lease_take_turns() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let lease = store.lease(TTL).await.unwrap();
    for seed in seeds(2, 100) {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut last_token = 0;
        for _ in 0..10 {
            // Cancel a request at a random stage.
            let mut cancelled = store.lock("/e").lease(&lease).into_future();
            assert!((&mut cancelled).now_or_never().is_none_or(|result| result.is_ok()));
            for _ in 0..random.usize(..3) {
                store.revision().await.unwrap();
            }
            drop(cancelled);

            let lock = campaign(&store, &lease, "").await;
            let second = store.lock("/e").lease(&lease).wait(Duration::ZERO).await.unwrap_err();
            assert!(second.message().ends_with("open on the same lease"), "{second}");
            let fenced = Transaction::when([lock.fence()]).then([Step::put("/plan", "")]);
            assert!(store.transact(&fenced).await.unwrap().held, "seed {seed}");
            assert!(lock.token() > last_token, "seed {seed}");
            last_token = lock.token();
            if random.bool() {
                lock.release().await.unwrap();
            }
        }
        wait_for_queue_length(&store, 0).await;
    }
}

#[tokio::test]
async fn key_of_a_lock_released_in_an_outage_is_removed_afterwards() {
    let mut cluster = Cluster::start(1);
    let patient_store = cluster.client();
    patient_store.put("/ready", "").await.unwrap();
    let builder = Client::builder(&cluster.endpoints()).key_file("");
    let store = builder.timeout(Duration::from_secs(2)).build().unwrap();
    let lease = eventually(async || store.lease(TTL).await, Result::is_ok)
        .await
        .unwrap();
    let lock = campaign(&store, &lease, "a").await;
    let mut observer = patient_store.observe("/e").await.unwrap();
    assert_eq!(next_value(&mut observer).await.unwrap(), "a");

    cluster.nodes[0].kill();
    lock.release().await.unwrap_err();
    cluster.nodes[0].restart();
    assert_eq!(next_value(&mut observer).await, None);
    assert_eq!(patient_store.lease_info(lease.id()).await.unwrap().keys, 0);
}

#[tokio::test]
async fn observer_yields_each_leader_and_value_in_order() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let mut observer = store.observe("/e").await.unwrap();
    let lease = store.lease(TTL).await.unwrap();
    let first = campaign(&store, &lease, "a").await;
    let mut late_observer = store.observe("/e").await.unwrap();
    join_queue(&store, "leaves").await.abort();
    wait_for_queue_length(&store, 1).await;
    let second = join_queue(&store, "b").await;
    let key = first.key();
    let puts = ["a1", "a1", "a2", "a3"].map(|value| store.put(&key, value).keep_lease(true).into_future());
    futures_util::future::try_join_all(puts).await.unwrap();
    first.release().await.unwrap();
    let second = second.await.unwrap().unwrap();
    // The last candidate leaves in the same revision as the leader, so it never leads.
    let other_lease = store.lease(TTL).await.unwrap();
    let waiter_key = format!("/e/{}", other_lease.id());
    store.put(&waiter_key, "never").lease(other_lease.id()).await.unwrap();
    let deletes = [Step::delete(&second.key()), Step::delete(&waiter_key)];
    drop(store.transact(&Transaction::default().then(deletes)).await.unwrap());
    let _nested_lock = store.lock("/e/nested").await.unwrap();
    store.put("/e/1001", "data").await.unwrap();

    assert_eq!(next_value(&mut observer).await, None);
    for observer in [&mut observer, &mut late_observer] {
        for expected in [Some("a"), Some("a1"), Some("a2"), Some("a3"), Some("b"), None] {
            assert_eq!(next_value(observer).await.as_deref(), expected);
        }
        let error = timeout(WAIT_LIMIT, observer.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap_err();
        assert!(error.message().contains("/e/1001 is an ordinary key"), "{error}");
        assert!(observer.next().await.is_none());
    }
}

#[tokio::test]
async fn observer_continues_with_the_current_leader_after_a_compaction() {
    const WRITE_COUNT: usize = 30;
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let lock = store.lock("/e").ttl(TTL).await.unwrap();
    let mut observer = store.observe("/e").await.unwrap();
    // The unread values exhaust the credit of the observer's watch.
    for index in 0..WRITE_COUNT {
        let value = index.to_string() + &" ".repeat(200_000);
        store.put(&lock.key(), value).keep_lease(true).await.unwrap();
    }
    let last = store.put(&lock.key(), "last").keep_lease(true).await.unwrap();
    store.compact(last.revision).await.unwrap();

    let mut count = 0;
    while next_value(&mut observer).await.unwrap() != "last" {
        count += 1;
    }
    assert!(count < WRITE_COUNT, "the compaction has skipped no value");
    lock.release().await.unwrap();
    assert_eq!(next_value(&mut observer).await, None);
}
