//! Danube's cluster administration commands.
//!
//! Danube's procedures for scaling up and down read a broker's ID from `cluster status`, and pass it to the other
//! commands. A *node* in these commands is therefore always a broker, and none of them changes the store's members.

use danube_core::admin_proto::{
    AddNodeRequest, AddNodeResponse, ClusterStatusResponse, PromoteNodeRequest, PromoteNodeResponse, RemoveNodeRequest,
    RemoveNodeResponse,
};

use super::keys::{registered_broker, REGISTRATION_PREFIX};
use super::leadership::{candidate_id, ELECTION_LOCK};
use super::Store;
use crate::error::{Error, Reason, Result};
use crate::lease::find_holder;

/// Implements Danube's `ClusterAdmin` service for brokers that have no Raft group.
///
/// A broker is a member while it is registered, so the commands that change the members only check their arguments.
/// To change the danube-raft nodes, use [`crate::Client::add_member`] and [`crate::Client::remove_member`].
#[derive(Clone, Debug)]
pub struct Nodes(Store);

impl Nodes {
    /// Returns a handle for the brokers that share `store`.
    #[must_use]
    pub fn of(store: &Store) -> Nodes {
        Nodes(store.clone())
    }

    /// Returns the ID with which this broker has joined the election, the leading broker, and the registered brokers as
    /// the voters. The term rises with each new leader, and the applied index is the revision of this broker's mirror.
    ///
    /// # Errors
    /// Returns an [`Error`] if the broker has been stopped.
    #[expect(clippy::unused_async, reason = "brokers await this method")]
    pub async fn status(&self) -> Result<ClusterStatusResponse> {
        let voters = self.registered_brokers()?;
        let candidates = self.0.mirror.range(ELECTION_LOCK)?;
        let leader = find_holder(ELECTION_LOCK, candidates.iter().map(|candidate| &**candidate));
        Ok(ClusterStatusResponse {
            leader_id: leader.and_then(candidate_id).unwrap_or(0),
            current_term: leader.map_or(0, |leader| leader.create_revision),
            last_applied: self.0.mirror.revision(),
            voters,
            learners: Vec::new(),
            self_node_id: self.0.registration.broker_id().unwrap_or(0),
            raft_addr: String::new(),
        })
    }

    /// Confirms that a broker needs no command to join.
    ///
    /// # Errors
    /// Returns [`Reason::Refused`] if the request has a Raft address, which no broker of this store has, or names a
    /// danube-raft node.
    pub async fn add(&self, request: &AddNodeRequest) -> Result<AddNodeResponse> {
        let AddNodeRequest { node_id, addr } = request;
        if !addr.is_empty() {
            let message = format!(
                "cannot add {addr}: the brokers have no Raft group. Start a broker with `meta_store.endpoints`, or \
                 add a danube-raft node with `danube-raft members add`"
            );
            return Err(Error::Rejected(Reason::Refused, message));
        }
        self.reject_store_node("add", *node_id).await?;
        Ok(AddNodeResponse {
            success: true,
            node_id: *node_id,
            message: format!("broker {node_id} is a member while it runs"),
        })
    }

    /// Confirms that a broker is a voter, as every registered broker is.
    ///
    /// # Errors
    /// Returns [`Reason::Refused`] for a danube-raft node, and [`Reason::MemberNotFound`] for any other ID that is not
    /// registered.
    pub async fn promote(&self, request: &PromoteNodeRequest) -> Result<PromoteNodeResponse> {
        let broker_id = request.node_id;
        self.reject_store_node("promote", broker_id).await?;
        if !self.registered_brokers()?.contains(&broker_id) {
            let message = format!("cannot promote {broker_id}: no broker with this ID is registered");
            return Err(Error::Rejected(Reason::MemberNotFound, message));
        }
        Ok(PromoteNodeResponse {
            success: true,
            message: format!("broker {broker_id} is already a voter"),
        })
    }

    /// Confirms that a broker can be stopped. As with the embedded store, an unknown ID is no error.
    ///
    /// # Errors
    /// Returns [`Reason::Refused`] for a danube-raft node.
    pub async fn remove(&self, request: &RemoveNodeRequest) -> Result<RemoveNodeResponse> {
        let broker_id = request.node_id;
        self.reject_store_node("remove", broker_id).await?;
        let message = if self.registered_brokers()?.contains(&broker_id) {
            format!("unload and stop broker {broker_id}; it leaves the cluster when its registration expires")
        } else {
            format!("broker {broker_id} is not a member")
        };
        Ok(RemoveNodeResponse { success: true, message })
    }

    fn registered_brokers(&self) -> Result<Vec<u64>> {
        self.0.history.ensure_running()?;
        let registrations = self.0.mirror.range(REGISTRATION_PREFIX)?;
        let broker_ids = registrations
            .iter()
            .filter_map(|record| registered_broker(&record.key)?.parse().ok());
        Ok(broker_ids.collect())
    }

    /// Fails for the ID of a danube-raft node, because a success would suggest that the node has been changed.
    async fn reject_store_node(&self, command: &str, id: u64) -> Result<()> {
        if self.registered_brokers()?.contains(&id) {
            return Ok(());
        }
        if self.0.client.members().await?.iter().all(|member| member.node_id != id) {
            return Ok(());
        }
        let message = format!(
            "cannot {command} {id}: it is a danube-raft node, not a broker. Use `danube-raft members {command}`"
        );
        Err(Error::Rejected(Reason::Refused, message))
    }
}
