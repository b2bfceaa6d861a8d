//! The brokers' membership, in the shape of the openraft calls that Danube makes.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::Arc;

use danube_raft_client::danube::Broker;
use danube_raft_client::Result;

/// A broker's Raft address, which is not stored.
#[derive(Clone, Debug, Default)]
pub struct BasicNode {
    pub addr: String,
}

/// Reads and changes the membership. The broker is a candidate until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Raft<Config> {
    pub(crate) broker: Arc<Broker>,
    config: PhantomData<Config>,
}

impl<Config> Raft<Config> {
    pub(crate) fn new(broker: Arc<Broker>) -> Self {
        Raft {
            broker,
            config: PhantomData,
        }
    }

    pub fn metrics(&self) -> Metrics {
        let membership = self.broker.members.membership();
        let member_ids = membership.voters.union(&membership.learners);
        Metrics {
            current_leader: self.broker.leader_id_if_member(),
            current_term: self.broker.leadership.term(),
            last_applied: Some(LogId {
                index: self.broker.revision(),
            }),
            membership_config: Membership {
                nodes: member_ids.map(|id| (*id, BasicNode::default())).collect(),
                voter_sets: vec![membership.voters],
            },
        }
    }

    pub async fn add_learner(&self, broker_id: u64, _: BasicNode, _is_blocking: bool) -> Result<()> {
        self.broker.members.add_learner(broker_id).await
    }

    pub async fn change_membership(&self, voters: BTreeSet<u64>, _retains_learners: bool) -> Result<()> {
        self.broker.members.change_voters(&voters).await
    }
}

#[derive(Clone, Debug)]
pub struct Metrics {
    pub current_leader: Option<u64>,
    pub current_term: u64,
    pub last_applied: Option<LogId>,
    pub membership_config: Membership,
}

impl Metrics {
    /// openraft returns the metrics in a channel, from which Danube borrows them.
    #[allow(clippy::should_implement_trait)]
    pub fn borrow(&self) -> &Metrics {
        self
    }
}

#[derive(Clone, Copy, Debug)]
pub struct LogId {
    pub index: u64,
}

#[derive(Clone, Debug)]
pub struct Membership {
    voter_sets: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, BasicNode>,
}

impl Membership {
    pub fn membership(&self) -> &Membership {
        self
    }

    pub fn get_joint_config(&self) -> &Vec<BTreeSet<u64>> {
        &self.voter_sets
    }

    pub fn nodes(&self) -> impl Iterator<Item = (&u64, &BasicNode)> {
        self.nodes.iter()
    }
}
