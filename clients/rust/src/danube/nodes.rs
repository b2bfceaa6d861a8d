//! Danube's cluster administration commands, applied to the danube-raft nodes.

use std::time::Duration;

use danube_core::admin_proto::{
    AddNodeRequest, AddNodeResponse, ClusterStatusResponse, PromoteNodeRequest, PromoteNodeResponse, RemoveNodeRequest,
    RemoveNodeResponse,
};

use super::Store;
use crate::client::Client;
use crate::error::{Error, Reason, Result};

/// The maximum wait for a membership change. With a large store it may take longer; the cluster still completes it.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Manages the danube-raft nodes through the request and response types of Danube's `ClusterAdmin` service.
///
/// Node IDs are unrelated to broker IDs.
#[derive(Clone, Debug)]
pub struct Nodes(Client);

impl Nodes {
    /// Returns a handle for the nodes that back `store`.
    #[must_use]
    pub fn of(store: &Store) -> Nodes {
        Nodes(store.client().clone())
    }

    /// Returns the leader, the voters and learners, and the term and applied index of the responding node.
    ///
    /// # Errors
    /// Returns an [`Error`] if a request is rejected or times out.
    pub async fn status(&self) -> Result<ClusterStatusResponse> {
        let (status, members) = (self.0.status().await?, self.0.members().await?);
        let member_ids = |is_voter| {
            members
                .iter()
                .filter(move |member| member.is_voter == is_voter)
                .map(|member| member.node_id)
        };
        let responding_member = members.iter().find(|member| member.node_id == status.node_id);
        Ok(ClusterStatusResponse {
            leader_id: status.leader_id,
            current_term: status.term,
            last_applied: status.applied_index,
            voters: member_ids(true).collect(),
            learners: member_ids(false).collect(),
            self_node_id: status.node_id,
            raft_addr: responding_member.map_or_else(String::new, |member| member.raft_address.clone()),
        })
    }

    /// Adds the node at a Raft address as a learner. The ID in the request is ignored, because each node has its own.
    ///
    /// # Errors
    /// Returns [`Reason::MemberExists`] if the node is already a voter. Otherwise fails like [`Client::add_member`].
    pub async fn add(&self, request: &AddNodeRequest) -> Result<AddNodeResponse> {
        // `danube-admin cluster add-node` takes the address from a broker's status, which names an existing node.
        let members = self.0.members().await?;
        if members
            .iter()
            .any(|member| member.is_voter && member.raft_address == request.addr)
        {
            let message = format!(
                "cannot add {}: it is already a voter. Add nodes with `danube-raft members add`; brokers need \
                 not be added",
                request.addr
            );
            return Err(Error::Rejected(Reason::MemberExists, message));
        }
        let node_id = self.0.add_learner(&request.addr, MEMBERSHIP_CHANGE_TIMEOUT).await?;
        let message = format!("added node {node_id} at {} as a learner", request.addr);
        Ok(AddNodeResponse {
            success: true,
            node_id,
            message,
        })
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    /// Fails like [`Client::promote_member`].
    pub async fn promote(&self, request: &PromoteNodeRequest) -> Result<PromoteNodeResponse> {
        let node_id = self
            .0
            .promote_member(&request.node_id.to_string(), MEMBERSHIP_CHANGE_TIMEOUT)
            .await?;
        Ok(PromoteNodeResponse {
            success: true,
            message: format!("promoted node {node_id} to a voter"),
        })
    }

    /// Removes a node from the cluster permanently.
    ///
    /// # Errors
    /// Fails like [`Client::remove_member`].
    pub async fn remove(&self, request: &RemoveNodeRequest) -> Result<RemoveNodeResponse> {
        let node_id = self
            .0
            .remove_member(&request.node_id.to_string(), MEMBERSHIP_CHANGE_TIMEOUT)
            .await?;
        Ok(RemoveNodeResponse {
            success: true,
            message: format!("removed node {node_id} from the cluster"),
        })
    }
}
