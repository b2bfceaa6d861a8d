//! What Danube's cluster commands ask for, answered by the nodes of danube-raft.

use std::time::Duration;

use danube_core::admin_proto::{
    AddNodeRequest, AddNodeResponse, ClusterStatusResponse, PromoteNodeRequest, PromoteNodeResponse, RemoveNodeRequest,
    RemoveNodeResponse,
};

use super::Store;
use crate::client::Client;
use crate::error::{Error, Reason, Result};

/// How long a command waits for its change. A node with much data may take longer, and the cluster still finishes it.
const PATIENCE: Duration = Duration::from_secs(60);

/// The nodes that keep the metadata, in the words of Danube's `ClusterAdmin`.
///
/// Their ids have nothing to do with those of the brokers.
#[derive(Clone, Debug)]
pub struct Nodes(Client);

impl Nodes {
    /// Those of a store.
    #[must_use]
    pub fn of(store: &Store) -> Nodes {
        Nodes(store.client().clone())
    }

    /// Who leads, who votes, and how far the node is that answers.
    ///
    /// # Errors
    /// See [`crate::Error`].
    pub async fn status(&self) -> Result<ClusterStatusResponse> {
        let (status, members) = (self.0.status().await?, self.0.members().await?);
        let ids = |voters| {
            members
                .iter()
                .filter(move |member| member.is_voter == voters)
                .map(|member| member.node_id)
        };
        let answering = members.iter().find(|member| member.node_id == status.node_id);
        Ok(ClusterStatusResponse {
            leader_id: status.leader_id,
            current_term: status.term,
            last_applied: status.applied_index,
            voters: ids(true).collect(),
            learners: ids(false).collect(),
            self_node_id: status.node_id,
            raft_addr: answering.map_or_else(String::new, |member| member.raft_address.clone()),
        })
    }

    /// Add the node at a Raft address as a learner. The id of the request is not needed: the node has one.
    ///
    /// # Errors
    /// [`Reason::MemberExists`] if that node is a voter. For the other errors, see [`Client::add_member`].
    pub async fn add(&self, request: &AddNodeRequest) -> Result<AddNodeResponse> {
        // `danube-admin cluster add-node` takes the address from a broker's status, which names an existing node.
        let members = self.0.members().await?;
        if members
            .iter()
            .any(|member| member.is_voter && member.raft_address == request.addr)
        {
            let text = format!(
                "cannot add {}: it is already a voter. Add nodes with `danube-raft members add`; brokers need not be added",
                request.addr
            );
            return Err(Error::Rejected(Reason::MemberExists, text));
        }
        let node_id = self.0.add_learner(&request.addr, PATIENCE).await?;
        let message = format!("node {node_id} at {} is a learner", request.addr);
        Ok(AddNodeResponse {
            success: true,
            node_id,
            message,
        })
    }

    /// Let a learner vote.
    ///
    /// # Errors
    /// See [`Client::add_member`].
    pub async fn promote(&self, request: &PromoteNodeRequest) -> Result<PromoteNodeResponse> {
        let node_id = self.0.promote_member(&request.node_id.to_string(), PATIENCE).await?;
        Ok(PromoteNodeResponse {
            success: true,
            message: format!("node {node_id} votes"),
        })
    }

    /// Remove a node for good.
    ///
    /// # Errors
    /// See [`Client::add_member`].
    pub async fn remove(&self, request: &RemoveNodeRequest) -> Result<RemoveNodeResponse> {
        let node_id = self.0.remove_member(&request.node_id.to_string(), PATIENCE).await?;
        Ok(RemoveNodeResponse {
            success: true,
            message: format!("node {node_id} is no member any more"),
        })
    }
}
