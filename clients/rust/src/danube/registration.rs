//! The broker's own registration, and which expiries of registrations the broker may act on.
//!
//! Danube responds to an expiry by failing over the broker's topics, even if the expiry is its own, and even if it is
//! old. A broker that returns from a partition or a pause would so take topics from running brokers, which must then
//! exit (see `events.rs`). A broker that has joined the election therefore sees an expiry only if:
//!
//! - it is another broker's,
//! - that broker has not registered again, and
//! - this broker has been present for one TTL, because the cause of its own absence may have affected the other too.
//!
//! No failover is lost, because the leader repeats the expiry of every broker that has topics (see `assignment.rs`).

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use super::keys::{BROKERS_PREFIX, REGISTRATION_PREFIX};
use crate::mirror::Mirror;
use crate::mutex::lock_mutex;

#[derive(Debug)]
pub(super) struct Registration {
    mirror: Mirror,
    state: Mutex<RegistrationState>,
}

#[derive(Clone, Copy, Debug, Default)]
struct RegistrationState {
    /// Unknown until the broker joins the election.
    broker_id: Option<u64>,
    ttl: Duration,
    renewed_at: Option<Instant>,
    /// The first renewal after the last absence.
    returned_at: Option<Instant>,
}

impl RegistrationState {
    /// Danube renews after a third of the TTL, so a shorter interruption expires no broker.
    fn is_absent(&self) -> bool {
        self.renewed_at
            .is_some_and(|renewed_at| renewed_at.elapsed() >= self.ttl / 3 * 2)
    }

    fn has_been_present_for_ttl(&self) -> bool {
        let has_just_returned = self
            .returned_at
            .is_some_and(|returned_at| returned_at.elapsed() < self.ttl);
        !self.is_absent() && !has_just_returned
    }
}

impl Registration {
    pub fn new(mirror: Mirror) -> Registration {
        Registration {
            mirror,
            state: Mutex::default(),
        }
    }

    pub fn broker_id(&self) -> Option<u64> {
        lock_mutex(&self.state).broker_id
    }

    /// Whether the store has joined the election or registered a broker, which an administration tool does not.
    pub fn is_broker(&self) -> bool {
        let state = lock_mutex(&self.state);
        state.broker_id.is_some() || state.renewed_at.is_some()
    }

    /// Whether this is the prefix of the broker's own assignments.
    pub fn is_own_prefix(&self, prefix: &str) -> bool {
        let ids = prefix.strip_prefix(BROKERS_PREFIX).zip(self.broker_id());
        ids.is_some_and(|(broker, own_id)| broker.parse() == Ok(own_id))
    }

    pub fn set_broker_id(&self, broker_id: u64) {
        lock_mutex(&self.state).broker_id = Some(broker_id);
    }

    pub fn ttl(&self) -> Duration {
        lock_mutex(&self.state).ttl
    }

    pub fn record_renewal(&self, ttl: Duration) {
        let mut state = lock_mutex(&self.state);
        let now = Instant::now();
        if state.is_absent() {
            state.returned_at = Some(now);
        }
        state.ttl = ttl;
        state.renewed_at = Some(now);
    }

    /// Whether this broker should treat a broker as failed.
    pub fn has_expired(&self, broker: &str) -> bool {
        let state = *lock_mutex(&self.state);
        let is_other_broker = state.broker_id.is_none_or(|own_id| own_id.to_string() != broker);
        is_other_broker
            && state.has_been_present_for_ttl()
            && matches!(self.mirror.get(&format!("{REGISTRATION_PREFIX}/{broker}")), Ok(None))
    }

    /// Whether a watch must skip the delete of a broker's registration. Outside the election, nothing would repeat it.
    pub fn should_withhold_expiry(&self, broker: &str) -> bool {
        self.broker_id().is_some() && !self.has_expired(broker)
    }
}
