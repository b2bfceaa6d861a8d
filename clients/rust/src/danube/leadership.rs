//! Leader election among brokers, built on a lock in the store.
//!
//! The client's I/O thread renews a lock whatever the application does, but a broker whose runtime is blocked assigns
//! no topics. The campaign therefore runs on the I/O thread too, and only while it receives heartbeats from a task on
//! the broker's runtime.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{oneshot, Notify};
use tokio::time::{sleep, timeout};

use super::Store;
use crate::lease::{find_holder, Lock};
use crate::mirror::Mirror;
use crate::mutex::lock_mutex;
use crate::record::Record;
use crate::state::State;

/// The name of the election's lock. It is outside the prefixes that Danube uses.
pub(super) const ELECTION_LOCK: &str = "/danube-raft/brokers/leader";
/// If the leader crashes, another broker is elected after this time.
const LOCK_TTL: Duration = Duration::from_secs(10);
const CAMPAIGN_RETRY_DELAY: Duration = Duration::from_secs(1);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A broker leaves the election after this time without a heartbeat, so that failover takes no longer than after a
/// crash.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(7);

/// A broker's candidacy in the leader election. It replaces the leadership handle of Danube's embedded store.
///
/// At most one broker is the leader at a time: a broker that was paused or partitioned from the nodes detects the loss
/// of leadership by its own clock. Clones represent the same candidate.
#[derive(Clone, Debug)]
pub struct Leadership(Arc<Candidate>);

#[derive(Debug)]
struct Candidate {
    mirror: Mirror,
    broker_id: u64,
    /// The election's lock, while this broker is the leader.
    lock: Arc<Mutex<Option<Lock>>>,
    /// Stops the campaign when the candidate is dropped.
    _drop_guard: oneshot::Sender<()>,
}

impl Leadership {
    /// Joins the election. The broker remains a candidate until all clones are dropped, except while the current Tokio
    /// runtime has been blocked for more than 7 s.
    ///
    /// While this broker is the leader, the store's watches on `/cluster/unassigned` and `/cluster/register` repeat
    /// unhandled events every second: topics that have no broker, and expired brokers that still have topics. They
    /// never report this broker's own expiry.
    #[must_use]
    pub fn join(store: &Store, broker_id: u64) -> Leadership {
        store.registration.set_broker_id(broker_id);
        let (drop_guard, drop_signal) = oneshot::channel();
        let lock = Arc::new(Mutex::new(None));

        let task_store = store.clone();
        let held_lock = lock.clone();
        tokio::spawn(async move {
            let client = task_store.client().clone();
            let history = task_store.history.clone();
            let heartbeat_signal = Arc::new(Notify::new());
            let campaign = campaign_while_responsive(task_store, broker_id, held_lock, heartbeat_signal.clone());
            tokio::select! {
                biased;
                _ = history.wait_for_stop() => {}
                _ = drop_signal => {}
                _ = client.run_on_io_thread(|_| campaign) => {}
                () = send_heartbeats(&heartbeat_signal) => {}
            }
        });

        Leadership(Arc::new(Candidate {
            mirror: store.mirror().clone(),
            broker_id,
            lock,
            _drop_guard: drop_guard,
        }))
    }

    /// Returns whether this broker is currently the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        lock_mutex(&self.0.lock)
            .as_ref()
            .is_some_and(|lock| lock.state() != State::Lost)
    }

    /// Returns the ID of the leading broker.
    ///
    /// If this broker has lost the lock but its key still exists, returns the next candidate. The result is `None` only
    /// if there is no other candidate, because a Danube broker that sees no leader assigns topics itself.
    #[must_use]
    pub fn current_leader(&self) -> Option<u64> {
        let own_broker_id = self.0.broker_id;
        if self.is_leader() {
            return Some(own_broker_id);
        }
        let waiters = self.0.mirror.range(ELECTION_LOCK).ok()?;
        let other_waiters = waiters
            .iter()
            .filter(|waiter| waiter.value != own_broker_id.to_string().as_bytes());
        candidate_id(find_holder(ELECTION_LOCK, other_waiters.map(|waiter| &**waiter))?)
    }

    /// Returns the ID of this broker.
    #[must_use]
    pub fn node_id(&self) -> u64 {
        self.0.broker_id
    }
}

/// Returns the broker ID in a waiter of the election's lock.
pub(super) fn candidate_id(waiter: &Record) -> Option<u64> {
    std::str::from_utf8(&waiter.value).ok()?.parse().ok()
}

async fn send_heartbeats(heartbeat_signal: &Notify) {
    loop {
        heartbeat_signal.notify_one();
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

async fn campaign_while_responsive(
    store: Store,
    broker_id: u64,
    held_lock: Arc<Mutex<Option<Lock>>>,
    heartbeat_signal: Arc<Notify>,
) -> crate::Result<()> {
    loop {
        heartbeat_signal.notified().await;
        let heartbeat_timeout =
            async { while timeout(HEARTBEAT_TIMEOUT, heartbeat_signal.notified()).await.is_ok() {} };
        tokio::select! {
            () = campaign(&store, broker_id, &held_lock) => {}
            () = heartbeat_timeout => {
                tracing::warn!("broker {broker_id} leaves the election until its blocked Tokio runtime resumes");
            }
        }
    }
}

/// Releases the lock when it is dropped, so that a cancelled campaign leaves no lock behind.
struct LockGuard<'a>(&'a Mutex<Option<Lock>>);

impl Drop for LockGuard<'_> {
    fn drop(&mut self) {
        lock_mutex(self.0).take();
    }
}

async fn campaign(store: &Store, broker_id: u64, held_lock: &Mutex<Option<Lock>>) {
    let request = store.client().lock(ELECTION_LOCK).ttl(LOCK_TTL);
    loop {
        match request.clone().value(broker_id.to_string()).await {
            Ok(lock) => {
                tracing::info!("broker {broker_id} is now the leader");
                let lock_loss = lock.when_lost();
                *lock_mutex(held_lock) = Some(lock);
                let _guard = LockGuard(held_lock);
                let _leader_guard = store.assignments.register_leader();
                let reason = lock_loss.await;
                tracing::warn!("broker {broker_id} is no longer the leader: {reason}");
            }
            Err(error) => tracing::warn!("broker {broker_id} failed to join the election, retrying: {error}"),
        }
        sleep(CAMPAIGN_RETRY_DELAY).await;
    }
}
