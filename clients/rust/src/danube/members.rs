//! The brokers' membership, which `danube cluster node` and `--join` use. It never concerns the danube-raft nodes.
//!
//! The brokers have no Raft group, so the roles decide little: a broker that was started with `--join` serves once it
//! is a member, and only a voter can lead.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::batch::{Expectation, Mutation, Write};
use super::key_space::MEMBERS_PREFIX;
use super::store::Store;
use crate::error::{Error, Reason, Result};

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    Voter,
    Learner,
}

fn member_key(broker_id: u64) -> String {
    format!("{MEMBERS_PREFIX}{broker_id}")
}

pub(super) fn put_member(broker_id: u64, role: Role) -> Mutation {
    Mutation::put(member_key(broker_id), &json!(role))
}

/// The IDs of the brokers that are members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The members that can lead.
    pub voters: BTreeSet<u64>,
    /// The other members.
    pub learners: BTreeSet<u64>,
}

/// Reads and changes the membership. Its changes fail like the writes of a [`Store`].
#[derive(Clone, Debug)]
pub struct Members(pub(super) Store);

impl Members {
    /// Returns the members, as far as this broker has seen them.
    #[must_use]
    pub fn membership(&self) -> Membership {
        let mut membership = Membership::default();
        for record in self.0.mirror.range(MEMBERS_PREFIX).unwrap_or_default() {
            let Ok(broker_id) = record.key[MEMBERS_PREFIX.len()..].parse() else {
                continue;
            };
            match serde_json::from_slice(&record.value) {
                Ok(Role::Voter) => membership.voters.insert(broker_id),
                _ => membership.learners.insert(broker_id),
            };
        }
        membership
    }

    pub(super) fn role(&self, broker_id: u64) -> Option<Role> {
        let record = self.0.mirror.get(&member_key(broker_id)).ok()??;
        serde_json::from_slice(&record.value).ok()
    }

    /// Adds a broker as a learner, unless it is a member.
    ///
    /// # Errors
    /// Fails like a write.
    pub async fn add_learner(&self, broker_id: u64) -> Result<()> {
        self.add(broker_id, Role::Learner).await
    }

    pub(super) async fn add(&self, broker_id: u64, role: Role) -> Result<()> {
        let write = Write {
            conditions: vec![(member_key(broker_id), Expectation::Absent)],
            ..Write::unconditional(vec![put_member(broker_id, role)])
        };
        self.0.writer.write(write).await.map(drop)
    }

    /// Promotes the learners in `voters`. If there are none, removes the voters that are not in it.
    ///
    /// Danube derives the set from an earlier read, to change one member. A promotion must therefore not remove a voter
    /// that has joined since.
    ///
    /// # Errors
    /// Returns [`Reason::MemberNotFound`] if a broker in `voters` is no member. Otherwise fails like a write.
    pub async fn change_voters(&self, voters: &BTreeSet<u64>) -> Result<()> {
        let membership = self.membership();
        let mut write = Write::default();
        for broker_id in voters.difference(&membership.voters) {
            if !membership.learners.contains(broker_id) {
                let message = format!("broker {broker_id} is not a member: add it with `danube cluster node add`");
                return Err(Error::Rejected(Reason::MemberNotFound, message));
            }
            write.mutations.push(put_member(*broker_id, Role::Voter));
        }

        if write.mutations.is_empty() {
            let removed_ids = membership.voters.difference(voters);
            write.mutations = removed_ids.map(|id| Mutation::delete(member_key(*id))).collect();
        }
        self.0.writer.write(write).await.map(drop)
    }
}
