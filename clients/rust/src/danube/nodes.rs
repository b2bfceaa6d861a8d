//! Danube's cluster administration commands.
//!
//! Danube's procedures for scaling up and down read a broker's ID from `cluster status`, and pass it to the other
//! commands. A broker's status therefore never contains the ID or the address of a danube-raft node, and a command
//! changes a node only if it names that node.

use std::time::Duration;

use danube_core::admin_proto::{
    AddNodeRequest, AddNodeResponse, ClusterStatusResponse, PromoteNodeRequest, PromoteNodeResponse, RemoveNodeRequest,
    RemoveNodeResponse,
};

use super::keys::{registered_broker, REGISTRATION_PREFIX};
use super::leadership::{candidate_id, ELECTION_LOCK};
use super::Store;
use crate::client::Client;
use crate::error::{Error, Reason, Result};
use crate::lease::find_holder;

/// The maximum wait for a membership change. With a large store it may take longer; the cluster still completes it.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Implements Danube's `ClusterAdmin` service for brokers that have no Raft group.
///
/// A broker is a member while it is registered, so a command that names a broker changes nothing. A command that names
/// a danube-raft node changes that node if the handle is from [`Nodes::of`], and fails with [`Reason::Refused`] if the
/// handle is from [`super::join`].
#[derive(Clone, Debug)]
pub struct Nodes {
    store: Store,
    can_change_nodes: bool,
}

impl Nodes {
    /// Returns a handle for the brokers that share `store`, and for the nodes that back it.
    /// With authentication enabled, only a user with `--admin` can change the nodes.
    #[must_use]
    pub fn of(store: &Store) -> Nodes {
        Nodes {
            store: store.clone(),
            can_change_nodes: true,
        }
    }

    pub(super) fn of_brokers(store: &Store) -> Nodes {
        Nodes {
            store: store.clone(),
            can_change_nodes: false,
        }
    }

    /// Returns the ID with which this broker has joined the election, the leading broker, and the registered brokers as
    /// the voters. The term rises with each new leader, and the applied index is the revision of this broker's mirror.
    ///
    /// A store that has neither joined the election nor registered a broker gets the status of the danube-raft nodes.
    ///
    /// # Errors
    /// Returns an [`Error`] if the broker has been stopped, or if a request fails.
    pub async fn status(&self) -> Result<ClusterStatusResponse> {
        if self.store.registration.is_broker() {
            self.broker_status()
        } else {
            self.node_status().await
        }
    }

    async fn node_status(&self) -> Result<ClusterStatusResponse> {
        let status = self.store.client.status().await?;
        let members = self.store.client.members().await?;
        let (voters, learners): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.is_voter);
        let responding_member = members.iter().find(|member| member.node_id == status.node_id);
        Ok(ClusterStatusResponse {
            leader_id: status.leader_id,
            current_term: status.term,
            last_applied: status.applied_index,
            voters: voters.iter().map(|member| member.node_id).collect(),
            learners: learners.iter().map(|member| member.node_id).collect(),
            self_node_id: status.node_id,
            raft_addr: responding_member.map_or_else(String::new, |member| member.raft_address.clone()),
        })
    }

    fn broker_status(&self) -> Result<ClusterStatusResponse> {
        let voters = self.registered_brokers()?;
        let candidates = self.store.mirror.range(ELECTION_LOCK)?;
        let leader = find_holder(ELECTION_LOCK, candidates.iter().map(|candidate| &**candidate));
        Ok(ClusterStatusResponse {
            leader_id: leader.and_then(candidate_id).unwrap_or(0),
            current_term: leader.map_or(0, |leader| leader.create_revision),
            last_applied: self.store.mirror.revision(),
            voters,
            learners: Vec::new(),
            self_node_id: self.store.registration.broker_id().unwrap_or(0),
            raft_addr: String::new(),
        })
    }

    /// Adds the node at the request's Raft address as a learner. A broker has no such address, and needs no command.
    ///
    /// # Errors
    /// Returns [`Reason::MemberExists`] if the node is already a voter, and [`Reason::Refused`] for the ID of a node
    /// without its address. Otherwise fails like [`Client::add_member`].
    pub async fn add(&self, request: &AddNodeRequest) -> Result<AddNodeResponse> {
        let mut node_id = request.node_id;
        let address = &request.addr;
        let message = if !address.is_empty() {
            node_id = self.add_learner(address).await?;
            format!("added node {node_id} at {address} as a learner")
        } else if self.is_store_node(node_id).await? {
            return Err(store_node_error("add", node_id));
        } else {
            format!("broker {node_id} is a member while it runs")
        };
        Ok(AddNodeResponse {
            success: true,
            node_id,
            message,
        })
    }

    async fn add_learner(&self, address: &str) -> Result<u64> {
        if !self.can_change_nodes {
            let message = format!(
                "cannot add {address}: the brokers have no Raft group. Start a broker with `meta_store.endpoints`, or \
                 add a danube-raft node with `danube-raft members add`"
            );
            return Err(Error::Rejected(Reason::Refused, message));
        }

        let members = self.store.client.members().await?;
        let mut voters = members.iter().filter(|member| member.is_voter);
        if voters.any(|member| member.raft_address == address) {
            let message = format!(
                "cannot add {address}: it is already a voter. Add nodes with `danube-raft members add`; brokers need \
                 not be added"
            );
            return Err(Error::Rejected(Reason::MemberExists, message));
        }
        self.store.client.add_learner(address, MEMBERSHIP_CHANGE_TIMEOUT).await
    }

    /// Promotes a danube-raft node to a voter, or confirms that a broker is a voter, as every registered broker is.
    ///
    /// # Errors
    /// Returns [`Reason::MemberNotFound`] for an unknown ID. Otherwise fails like [`Client::promote_member`].
    pub async fn promote(&self, request: &PromoteNodeRequest) -> Result<PromoteNodeResponse> {
        let id = request.node_id;
        let message = if self.registered_brokers()?.contains(&id) {
            format!("broker {id} is already a voter")
        } else if self.is_store_node(id).await? {
            let client = self.client_for_change("promote", id)?;
            client
                .promote_member(&id.to_string(), MEMBERSHIP_CHANGE_TIMEOUT)
                .await?;
            format!("promoted node {id} to a voter")
        } else {
            let message = format!("cannot promote {id}: no node or registered broker has this ID");
            return Err(Error::Rejected(Reason::MemberNotFound, message));
        };
        Ok(PromoteNodeResponse { success: true, message })
    }

    /// Removes a danube-raft node permanently, or confirms that a broker can be stopped.
    ///
    /// # Errors
    /// Fails like [`Client::remove_member`]. In a broker, an unknown ID is no error, as with the embedded store.
    pub async fn remove(&self, request: &RemoveNodeRequest) -> Result<RemoveNodeResponse> {
        let id = request.node_id;
        let message = if self.registered_brokers()?.contains(&id) {
            format!("unload and stop broker {id}; it leaves the cluster when its registration expires")
        } else if self.store.registration.is_broker() && !self.is_store_node(id).await? {
            format!("broker {id} is not a member")
        } else {
            let client = self.client_for_change("remove", id)?;
            client.remove_member(&id.to_string(), MEMBERSHIP_CHANGE_TIMEOUT).await?;
            format!("removed node {id} from the cluster")
        };
        Ok(RemoveNodeResponse { success: true, message })
    }

    fn registered_brokers(&self) -> Result<Vec<u64>> {
        self.store.history.ensure_running()?;
        let registrations = self.store.mirror.range(REGISTRATION_PREFIX)?;
        let broker_ids = registrations
            .iter()
            .filter_map(|record| registered_broker(&record.key)?.parse().ok());
        Ok(broker_ids.collect())
    }

    async fn is_store_node(&self, id: u64) -> Result<bool> {
        if self.registered_brokers()?.contains(&id) {
            return Ok(false);
        }
        let members = self.store.client.members().await?;
        Ok(members.iter().any(|member| member.node_id == id))
    }

    fn client_for_change(&self, command: &str, node_id: u64) -> Result<&Client> {
        if self.can_change_nodes {
            Ok(&self.store.client)
        } else {
            Err(store_node_error(command, node_id))
        }
    }
}

fn store_node_error(command: &str, id: u64) -> Error {
    let message =
        format!("cannot {command} {id}: it is a danube-raft node, not a broker. Use `danube-raft members {command}`");
    Error::Rejected(Reason::Refused, message)
}
