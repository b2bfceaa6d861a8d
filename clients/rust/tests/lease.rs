//! Leases and locks against real nodes.

use std::future::pending;
use std::time::{Duration, Instant};

use danube_raft_client::{Client, Error, Expected, Put, Reason, Result, State, Step, Swap, SwapResult, Transaction};
use tokio::time::{sleep, timeout};

use crate::support::{eventually, Cluster};

const WAIT_LIMIT: Duration = Duration::from_secs(20);
/// Long enough that a renewal can be more than a second late on a busy machine.
const TTL: Duration = Duration::from_secs(4);
/// The TTL of a lease that must not expire during a test.
const LONG_TTL: Duration = Duration::from_secs(30);

/// Waits until a key no longer exists.
async fn wait_until_deleted(store: &Client, key: &str) {
    let deadline = Instant::now() + WAIT_LIMIT;
    while store.get(key).await.unwrap().is_some() {
        assert!(Instant::now() < deadline, "{key} was not deleted");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn lease_is_renewed_until_dropped_released_or_lost() {
    let mut cluster = Cluster::start(1);
    let store = cluster.client();
    let lease = store.lease(TTL).await.unwrap();
    store.put("/l/1", "").lease(lease.id()).await.unwrap();
    let info = store.lease_info(lease.id()).await.unwrap();
    assert_eq!((info.ttl, info.keys), (TTL, 1));
    let work = lease.hold(async {
        sleep(TTL + TTL / 4).await;
        store.get("/l/1").await.unwrap().is_some()
    });
    assert_eq!(work.await, Ok(true));
    drop(lease);
    wait_until_deleted(&store, "/l/1").await;

    let lease = store.lease(LONG_TTL).await.unwrap();
    store.put("/l/2", "").lease(lease.id()).await.unwrap();
    lease.release().await.unwrap();
    assert_eq!(store.get("/l/2").await.unwrap(), None);

    // Another request revokes the lease.
    let lease = store.lease(TTL).await.unwrap();
    store.revoke_lease(lease.id()).await.unwrap();
    let error = timeout(WAIT_LIMIT, lease.hold(pending::<()>()))
        .await
        .unwrap()
        .unwrap_err();
    assert_eq!(
        (error.reason(), lease.state()),
        (Some(Reason::LeaseNotFound), State::Lost)
    );

    let lease = store.lease(TTL).await.unwrap();
    assert_eq!(lease.state(), State::Connected);
    cluster.nodes[0].kill();
    let started_at = Instant::now();
    timeout(WAIT_LIMIT, lease.hold(pending::<()>()))
        .await
        .unwrap()
        .unwrap_err();
    assert!(started_at.elapsed() < TTL, "the loss was detected after the TTL");
}

/// Overwrites an existing key with a put, a swap or a step.
async fn overwrite(store: &Client, form: &str, key: &str, keep_lease: Option<bool>) -> Result<()> {
    let keep_lease = keep_lease.into_iter();
    match form {
        "put" => {
            let put = keep_lease.fold(store.put(key, "new").with_previous(), Put::keep_lease);
            assert_eq!(put.await?.previous.unwrap().value, b"old");
        }
        "swap" => {
            let swap = store.compare_and_swap(key, Expected::Value(b"old".to_vec()), "new");
            assert!(matches!(
                keep_lease.fold(swap, Swap::keep_lease).await?,
                SwapResult::Yes(_)
            ));
        }
        _ => {
            let step = keep_lease.fold(Step::put(key, "new"), Step::keep_lease);
            assert!(store.transact(&Transaction::default().then([step])).await?.held);
        }
    }
    Ok(())
}

#[tokio::test]
async fn write_of_a_leased_key_must_say_what_becomes_of_the_lease() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let lease = store.lease(LONG_TTL).await.unwrap();
    // A new cluster serves requests before it has raised its feature level.
    let put_twice = async || {
        store.put("/k", "").lease(lease.id()).await.unwrap();
        store.put("/k", "").await
    };
    eventually(put_twice, Result::is_err).await.unwrap_err();

    for form in ["put", "swap", "step"] {
        for keep_lease in [None, Some(true), Some(false)] {
            store.put("/leased", "old").lease(lease.id()).await.unwrap();
            store.put("/ttl", "old").ttl(LONG_TTL).await.unwrap();
            for key in ["/leased", "/ttl"] {
                let old = store.get(key).await.unwrap().unwrap();
                let result = overwrite(&store, form, key, keep_lease).await;
                let new = store.get(key).await.unwrap().unwrap();
                if let Some(keep_lease) = keep_lease {
                    let expected_lease = if keep_lease { old.lease } else { 0 };
                    assert_eq!((result, &*new.value, new.lease), (Ok(()), &b"new"[..], expected_lease));
                } else {
                    let error = result.unwrap_err();
                    assert!(
                        error.message().contains(key) && error.message().contains("keep_lease"),
                        "{error}"
                    );
                    assert_eq!((error.reason(), new), (Some(Reason::InvalidArgument), old));
                }
            }
        }
    }

    let kept_delete = Transaction::default().then([Step::delete("/k").keep_lease(true)]);
    for error in [
        store.put("/absent", "").keep_lease(true).await.unwrap_err(),
        store
            .put("/k", "")
            .keep_lease(true)
            .lease(lease.id())
            .await
            .unwrap_err(),
        store.put("/k", "").keep_lease(true).ttl(LONG_TTL).await.unwrap_err(),
        store.put("/k", "").lease(0).await.unwrap_err(),
        store.transact(&kept_delete).await.unwrap_err(),
    ] {
        assert_eq!(error.reason(), Some(Reason::InvalidArgument), "{error}");
    }
}

#[tokio::test]
async fn lock_is_lost_when_its_cluster_is_replaced() {
    let mut cluster = Cluster::start(1);
    let first = cluster.client().lock("/locks/a").ttl(LONG_TTL / 2).await.unwrap();
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(cluster.directory.path().join("0")).unwrap();
    cluster.nodes[0].restart();
    // A new cluster assigns the same IDs.
    let second = cluster.client().lock("/locks/a").ttl(LONG_TTL / 2).await.unwrap();
    assert_eq!((first.key(), first.token()), (second.key(), second.token()));
    let error = timeout(WAIT_LIMIT, first.lost()).await.unwrap();
    assert!(error.message().contains("not a recovery"), "{error}");
    drop(first);
    assert!(
        timeout(LONG_TTL / 4, second.lost()).await.is_err(),
        "the old holder revoked the lease of the new cluster"
    );
}

#[tokio::test]
async fn lock_timeout_names_the_key_that_blocks_it() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let lock = store.lock("/locks/a").await.unwrap();
    let explanation = format!("it is held by the key {}", lock.key());
    let time_out = async || store.lock("/locks/a").wait(Duration::ZERO).await.unwrap_err();
    // On a busy machine, the lookup of the key may time out.
    let error = eventually(time_out, |error| error.message().ends_with(&explanation)).await;
    assert_eq!(error.reason(), Some(Reason::Timeout));
}

#[tokio::test]
async fn ordinary_key_in_the_queue_fails_a_lock_and_its_holder() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let assert_names_the_key = |error: Error| {
        assert_eq!(error.reason(), Some(Reason::InvalidArgument));
        assert!(error.message().contains("/orders/1001 is an ordinary key"), "{error}");
    };
    let _nested_lock = store.lock("/orders/0/nested").await.unwrap();
    store.put("/orders/count", "1").await.unwrap();
    let holder = store.lock("/orders").await.unwrap();
    store.put("/orders/1001", "1").await.unwrap();
    assert_eq!(store.holder("/orders").await.unwrap().unwrap().key, holder.key());
    assert_names_the_key(timeout(WAIT_LIMIT, store.lock("/orders")).await.unwrap().unwrap_err());

    holder.release().await.unwrap();
    assert_names_the_key(store.holder("/orders").await.unwrap_err());
    assert_names_the_key(store.lock("/orders").wait(Duration::ZERO).await.unwrap_err());
    // The failed waiters leave the queue.
    store.delete("/orders/1001").await.unwrap();
    drop(store.lock("/orders").wait(WAIT_LIMIT).await.unwrap());

    // The nodes reject a lock whose name has this many keys under it.
    let mut puts = tokio::task::JoinSet::new();
    for number in 1001..=2001 {
        let store = store.clone();
        puts.spawn(async move { store.put(&format!("/orders/{number}"), "1").await.unwrap() });
    }
    puts.join_all().await;
    assert_names_the_key(store.lock("/orders").await.unwrap_err());
}

#[tokio::test]
async fn lock_passes_to_waiters_in_fifo_order() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let first = store.lock("/locks/a").value("first").await.unwrap();
    assert_eq!(store.holder("/locks/a").await.unwrap().unwrap().value, b"first");
    let timed_wait = store.lock("/locks/a").wait(Duration::from_millis(50)).await;
    assert_eq!(timed_wait.unwrap_err().reason(), Some(Reason::Timeout));
    // The waiter that timed out leaves the queue asynchronously.
    while store.count("/locks/a/").await.unwrap() > 1 {
        sleep(Duration::from_millis(10)).await;
    }

    let mut waiters = Vec::new();
    for queue_position in 2..=3 {
        let waiter_client = cluster.client();
        waiters.push(tokio::spawn(async move {
            waiter_client.lock("/locks/a").value(queue_position.to_string()).await
        }));
        while store.count("/locks/a/").await.unwrap() < queue_position {
            sleep(Duration::from_millis(10)).await;
        }
    }
    assert!(waiters.iter().all(|waiters| !waiters.is_finished()));
    let fenced_put = |lock: &danube_raft_client::Lock| Transaction::when([lock.fence()]).then([Step::put("/plan", "")]);
    let (fenced, token) = (fenced_put(&first), first.token());
    assert!(store.transact(&fenced).await.unwrap().held);
    first.release().await.unwrap();
    assert!(
        !store.transact(&fenced).await.unwrap().held,
        "the fence holds after the release"
    );

    let second = timeout(WAIT_LIMIT, waiters.remove(0)).await.unwrap().unwrap().unwrap();
    assert!(second.token() > token && !waiters[0].is_finished());
    assert_eq!(store.holder("/locks/a").await.unwrap().unwrap().value, b"2");
    store.delete(&second.key()).await.unwrap();
    let third = timeout(WAIT_LIMIT, waiters.remove(0)).await.unwrap().unwrap().unwrap();
    assert_eq!(third.state(), State::Connected);
    drop(third);
    let next = timeout(WAIT_LIMIT, async { store.lock("/locks/a").await });
    let last = next.await.unwrap().unwrap();

    store.put(&last.key(), "mine").keep_lease(false).await.unwrap();
    let loss_error = timeout(WAIT_LIMIT, last.lost()).await.unwrap();
    assert!(
        loss_error.message().contains("lock key was deleted or modified"),
        "{loss_error}"
    );
}

#[tokio::test]
async fn holder_keeps_the_lock_after_it_writes_a_new_value() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let lock = store.lock("/locks/a").ttl(LONG_TTL).await.unwrap();
    let lease = store.holder("/locks/a").await.unwrap().unwrap().lease;
    for value in 0..20 {
        let put = Step::put_with_lease(&lock.key(), value.to_string(), lease);
        let fenced_put = Transaction::when([lock.fence()]).then([put]);
        assert!(store.transact(&fenced_put).await.unwrap().held);
    }
    let early_loss = timeout(Duration::from_millis(200), lock.lost()).await;
    assert!(early_loss.is_err(), "{early_loss:?}");

    store.delete(&lock.key()).await.unwrap();
    timeout(WAIT_LIMIT, lock.lost()).await.unwrap();
}

#[tokio::test]
async fn lock_lost_in_an_outage_is_revoked_while_its_handle_is_alive() {
    let mut cluster = Cluster::start(1);
    let store = cluster.client();
    let ttl = 2 * TTL;
    let lock = store.lock("/locks/a").ttl(ttl).await.unwrap();
    cluster.nodes[0].kill();
    timeout(WAIT_LIMIT, lock.lost()).await.unwrap();
    let builder = Client::builder(&cluster.endpoints()).key_file("");
    let observer = builder.timeout(ttl / 3).build().unwrap();
    observer.put("/down", "").await.unwrap_err();

    cluster.nodes[0].restart();
    store.put("/back", "").await.unwrap();
    // The lease has at least four fifths of its TTL left.
    timeout(2 * ttl / 3, wait_until_deleted(&store, &lock.key()))
        .await
        .unwrap();
}
