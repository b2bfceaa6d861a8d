//! The broker's view of the election.

use danube_raft_client::danube::Leadership;

/// See [`Leadership`].
#[derive(Clone, Debug)]
pub struct LeadershipHandle(pub(crate) Leadership);

impl LeadershipHandle {
    pub fn is_leader(&self) -> bool {
        self.0.is_leader()
    }

    pub fn current_leader(&self) -> Option<u64> {
        self.0.leader_id()
    }

    pub async fn ensure_linearizable(&self) -> bool {
        self.0.confirm().await
    }

    pub fn node_id(&self) -> u64 {
        self.0.broker_id()
    }
}
