//! Leader election among brokers, built on a lock in the store.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::sleep;

use super::Store;
use crate::lease::{holder_of, Lock};
use crate::mirror::Mirror;
use crate::session::locked;
use crate::state::State;

/// The name of the election's lock. It is outside the prefixes that Danube uses.
const ELECTION: &str = "/danube-raft/brokers/leader";
/// If the leader crashes, another broker is elected after this time.
const TTL: Duration = Duration::from_secs(10);
const AGAIN: Duration = Duration::from_secs(1);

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
    _runs: oneshot::Sender<()>,
}

impl Leadership {
    /// Joins the election. The broker remains a candidate until all clones are dropped.
    ///
    /// While this broker is the leader, the store's watches on `/cluster/unassigned` and `/cluster/register` repeat
    /// unhandled events every second: topics that have no broker, and expired brokers that still have topics.
    #[must_use]
    pub fn join(store: &Store, broker_id: u64) -> Leadership {
        let (runs, has_left) = oneshot::channel();
        let lock = Arc::new(Mutex::new(None));
        let campaign = campaign(store.clone(), broker_id, lock.clone());
        let (history, held) = (store.history().clone(), lock.clone());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = history.stopped() => drop(locked(&held).take()),
                _ = has_left => {}
                () = campaign => {}
            }
        });
        Leadership(Arc::new(Candidate {
            mirror: store.mirror().clone(),
            broker_id,
            lock,
            _runs: runs,
        }))
    }

    /// Returns whether this broker is currently the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        locked(&self.0.lock)
            .as_ref()
            .is_some_and(|lock| lock.state() != State::Lost)
    }

    /// Returns the ID of the leading broker.
    ///
    /// If this broker has lost the lock but its key still exists, returns the next candidate. The result is `None` only
    /// if there is no other candidate, because a Danube broker that sees no leader assigns topics itself.
    #[must_use]
    pub fn current_leader(&self) -> Option<u64> {
        let own = self.0.broker_id;
        if self.is_leader() {
            return Some(own);
        }
        let places = self.0.mirror.range(ELECTION).ok()?;
        let others = places.iter().filter(|place| place.value != own.to_string().as_bytes());
        let leader = holder_of(ELECTION, others.map(|place| &**place))?;
        std::str::from_utf8(&leader.value).ok()?.parse().ok()
    }

    /// Returns the ID of this broker.
    #[must_use]
    pub fn node_id(&self) -> u64 {
        self.0.broker_id
    }
}

async fn campaign(store: Store, broker_id: u64, held: Arc<Mutex<Option<Lock>>>) {
    loop {
        match store
            .client()
            .lock(ELECTION)
            .ttl(TTL)
            .value(broker_id.to_string())
            .await
        {
            Ok(lock) => {
                tracing::info!("broker {broker_id} is now the leader");
                let lost = lock.when_lost();
                *locked(&held) = Some(lock);
                let _leading = store.assignments().lead();
                let reason = lost.await;
                tracing::warn!("broker {broker_id} is no longer the leader: {reason}");
                locked(&held).take();
            }
            Err(error) => tracing::warn!("broker {broker_id} failed to join the election, retrying: {error}"),
        }
        sleep(AGAIN).await;
    }
}
