//! Which broker leads: an election in the store.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::sleep;

use super::Store;
use crate::lease::{holder_of, Lock};
use crate::mirror::Mirror;
use crate::session::locked;
use crate::state::State;

/// No key of Danube begins so.
const ELECTION: &str = "/danube-raft/brokers/leader";
/// If the leader dies, another broker leads after this time.
const TTL: Duration = Duration::from_secs(10);
const AGAIN: Duration = Duration::from_secs(1);

/// Which broker leads, in place of the handle of Danube's own store. Clones are the same candidate.
///
/// At most one broker leads at a time: a broker that was paused, or cut off from the nodes, knows by its clock that it does not lead any more.
#[derive(Clone, Debug)]
pub struct Leadership(Arc<Candidate>);

#[derive(Debug)]
struct Candidate {
    mirror: Mirror,
    broker_id: u64,
    /// It holds this lock if it leads.
    lock: Arc<Mutex<Option<Lock>>>,
    /// Ends the campaign when the candidate is dropped.
    _runs: oneshot::Sender<()>,
}

impl Leadership {
    /// Take part in the election until all clones are dropped.
    ///
    /// While this broker leads, the store's watches of `/cluster/unassigned` and `/cluster/register` repeat unhandled events every second:
    /// topics that have no broker, and expired brokers that still have topics.
    #[must_use]
    pub fn join(store: &Store, broker_id: u64) -> Leadership {
        let (runs, has_left) = oneshot::channel();
        let lock = Arc::new(Mutex::new(None));
        let campaign = campaign(store.clone(), broker_id, lock.clone());
        tokio::spawn(async move {
            tokio::select! {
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

    /// Whether this broker leads now.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        locked(&self.0.lock)
            .as_ref()
            .is_some_and(|lock| lock.state() != State::Lost)
    }

    /// The id of the broker that leads. While a lock is left that this broker has lost: that of the broker that leads next.
    ///
    /// A broker of Danube that knows of no leader assigns topics, too. So this is None only if there is no other candidate.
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

    /// The id of this broker.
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
                tracing::info!("broker {broker_id} leads");
                let lost = lock.when_lost();
                *locked(&held) = Some(lock);
                let _leading = store.assignments().lead();
                let reason = lost.await;
                tracing::warn!("broker {broker_id} is no longer the leader: {reason}");
                locked(&held).take();
            }
            Err(error) => tracing::warn!("broker {broker_id} cannot take part in the election: {error}"),
        }
        sleep(AGAIN).await;
    }
}
