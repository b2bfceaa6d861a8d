//! Leader election among the brokers that are voters.
//!
//! The leader is the broker that has created the leader key, on a lease. The key outlasts an outage of the nodes,
//! because their TTLs pause, so the same broker usually leads afterwards. The other brokers only watch the key.
//!
//! ```text
//! renewal sent          3/4 TTL: no longer the leader      TTL or later: the key expires, and another broker can lead
//! ├─────────────────────┼──────────────────────────────────┤
//! ```
//!
//! Invariant: **`is_leader` is true on at most one broker at a time**, because it reads the clock, which also advances
//! while the process is paused. The renewals run on the broker's runtime, so a blocked broker loses the lead too.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::json;
use tokio::time::{sleep, sleep_until, Instant};

use super::batch::{Expectation, Fence, Mutation, Write};
use super::expiry::expire_keys;
use super::key_space::LEADER_KEY;
use super::members::{Members, Role};
use super::outage::RETRY_DELAY;
use super::store::Store;
use super::writer::Completion;
use crate::error::{Reason, Result};
use crate::mutex::lock_mutex;
use crate::record::Record;
use crate::state::uptime;

/// If the leader crashes, another broker leads after at most this time. It is the embedded store's shortest election
/// timeout, plus the margin for clock drift.
const LEASE_TTL: Duration = Duration::from_secs(2);
/// How long the broker leads after it has sent a successful renewal.
const RENEWAL_VALIDITY: Duration = Duration::from_millis(1_500);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(400);

/// The time in which this broker holds the leader key.
#[derive(Debug)]
struct Tenure {
    fence: Fence,
    /// The [`uptime`] until which the lease is known to last.
    valid_until: Duration,
}

/// A broker's view of the election. Clones represent the same candidate.
#[derive(Clone, Debug)]
pub struct Leadership {
    store: Store,
    broker_id: u64,
    tenure: Arc<Mutex<Option<Tenure>>>,
}

impl Leadership {
    pub(super) fn new(store: Store, broker_id: u64) -> Leadership {
        Leadership {
            store,
            broker_id,
            tenure: Arc::default(),
        }
    }

    /// Returns the ID of this broker.
    #[must_use]
    pub fn broker_id(&self) -> u64 {
        self.broker_id
    }

    /// Returns whether this broker leads now.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        let is_valid = |tenure: &Tenure| uptime() < tenure.valid_until && tenure.fence.is_held(&self.store.mirror);
        self.store.history.ensure_running().is_ok() && lock_mutex(&self.tenure).as_ref().is_some_and(is_valid)
    }

    /// Returns the ID of the leader, as far as this broker knows. It is this broker's only if [`Self::is_leader`].
    #[must_use]
    pub fn leader_id(&self) -> Option<u64> {
        let leader_id = serde_json::from_slice(&self.leader_record()?.value).ok()?;
        (leader_id != self.broker_id || self.is_leader()).then_some(leader_id)
    }

    /// Returns a number that rises with each new leader, or 0 while there is none.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.leader_record().map_or(0, |record| record.create_revision)
    }

    /// Returns whether this broker leads, and its reads reflect every write that has completed before this call.
    pub async fn confirm(&self) -> bool {
        let catch_up = async { self.store.mirror.wait(self.store.history.verify().await?).await };
        self.is_leader() && catch_up.await.is_ok() && self.is_leader()
    }

    fn leader_record(&self) -> Option<Arc<Record>> {
        self.store.mirror.get(LEADER_KEY).ok()?
    }

    fn is_voter(&self) -> bool {
        Members(self.store.clone()).role(self.broker_id) == Some(Role::Voter)
    }

    /// Campaigns whenever there is no leader, until the broker is stopped.
    pub(super) async fn campaign(&self) -> Result<()> {
        loop {
            let can_campaign = || self.leader_record().is_none() && self.is_voter();
            self.store.wait_until(can_campaign).await?;
            if let Err(error) = self.lead_if_elected().await {
                self.store.history.ensure_running()?;
                tracing::debug!("broker {} failed to campaign, retrying: {error}", self.broker_id);
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn lead_if_elected(&self) -> Result<()> {
        let granted_at = uptime();
        let lease = self.store.client.grant_lease(LEASE_TTL).await?;
        let Some(fence) = self.create_leader_key(lease).await? else {
            return Ok(());
        };

        self.store.writer.add_fence(fence.clone());
        *lock_mutex(&self.tenure) = Some(Tenure {
            fence: fence.clone(),
            valid_until: granted_at + RENEWAL_VALIDITY,
        });
        tracing::info!("broker {} is now the leader", self.broker_id);

        let must_resign = || !fence.is_held(&self.store.mirror) || !self.is_voter();
        tokio::select! {
            () = self.keep_renewing(lease) => {}
            () = expire_keys(&self.store) => {}
            _ = self.store.wait_until(must_resign) => {}
        }
        *lock_mutex(&self.tenure) = None;
        tracing::warn!("broker {} is no longer the leader", self.broker_id);
        Ok(())
    }

    /// Returns `None` if another broker was first.
    async fn create_leader_key(&self, lease: u64) -> Result<Option<Fence>> {
        let put = Mutation {
            lease,
            ..Mutation::put(LEADER_KEY, &json!(self.broker_id))
        };
        let write = Write {
            conditions: vec![(LEADER_KEY.to_owned(), Expectation::Absent)],
            ..Write::unconditional(vec![put])
        };
        let is_applied = self.store.writer.submit(write).await? == Completion::Applied;
        let own_record = self
            .leader_record()
            .filter(|record| is_applied && record.lease == lease);
        Ok(own_record.map(|record| Fence {
            key: LEADER_KEY.to_owned(),
            create_revision: record.create_revision,
        }))
    }

    /// Returns when the lease has expired.
    async fn keep_renewing(&self, lease: u64) {
        loop {
            let sent_at = uptime();
            let next_renewal_at = Instant::now() + RENEWAL_INTERVAL;
            match self.store.client.renew_lease(lease).await {
                Ok(()) => {
                    if let Some(tenure) = lock_mutex(&self.tenure).as_mut() {
                        tenure.valid_until = sent_at + RENEWAL_VALIDITY;
                    }
                }
                Err(error) if error.reason() == Some(Reason::LeaseNotFound) => return,
                Err(error) => {
                    tracing::debug!("broker {} failed to renew its leadership: {error}", self.broker_id);
                    // If only the responses are lost, further renewals would keep every broker from leading.
                    while self.store.client.revision().await.is_err() {
                        sleep(RETRY_DELAY).await;
                    }
                }
            }
            sleep_until(next_renewal_at).await;
        }
    }
}
