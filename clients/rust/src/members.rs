//! Cluster membership: listing the members, membership changes and leadership transfer.

use std::time::Duration;

use rmpv::Value;
use tokio::time::{sleep, Instant};

use crate::call::uncertain_membership_change;
use crate::client::Client;
use crate::error::{Error, Reason, Result};
use crate::state::deadline_after;
use crate::wire::{unexpected_response, Arguments};

/// The interval at which a pending membership change is polled.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A member of the cluster, returned by [`Client::members`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The member's node ID.
    pub node_id: u64,
    /// The address for Raft traffic from other nodes.
    pub raft_address: String,
    /// The address for client connections.
    pub client_address: String,
    /// Whether the member is a voter. A learner replicates the data but does not vote.
    pub is_voter: bool,
    /// Whether the member is the leader.
    pub is_leader: bool,
    /// Whether the leader can reach the member, or `None` if that is unknown.
    pub is_reachable: Option<bool>,
}

/// The Raft status of one node, returned by [`Client::status`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The ID of the responding node.
    pub node_id: u64,
    /// The node ID of the leader, or 0 if the node has no known leader.
    pub leader_id: u64,
    /// The node's current Raft term.
    pub term: u64,
    /// The index of the last log entry that the node has applied.
    pub applied_index: u64,
}

fn u64_field(map: &Value, name: &str) -> Result<u64> {
    map[name].as_u64().ok_or_else(unexpected_response)
}

fn string_field(map: &Value, name: &str) -> Result<String> {
    map[name].as_str().map(str::to_owned).ok_or_else(unexpected_response)
}

/// The error for a membership change that is still in progress after `max_wait`.
fn incomplete_change_error(progress: &Value, max_wait: Duration) -> Error {
    let address = progress["raft_addr"].as_str().unwrap_or_default();
    let cause = progress["waiting"].as_str().unwrap_or_default();
    Error::Uncertain(format!(
        "membership change did not complete within {max_wait:?}: {address}: {cause}. The cluster may still complete \
         it; repeat the request to keep waiting"
    ))
}

impl Client {
    /// Returns the Raft status of the node that serves the request.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request is rejected or times out.
    pub async fn status(&self) -> Result<Status> {
        let status = self.send_request("status", Vec::new()).await?.result.next();
        // A node that is still starting omits some fields.
        let u64_field = |name: &str| status[name].as_u64().unwrap_or(0);
        Ok(Status {
            node_id: u64_field("node_id"),
            leader_id: u64_field("leader_id"),
            term: u64_field("term"),
            applied_index: u64_field("applied_index"),
        })
    }

    /// Lists the members of the cluster.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request is rejected or times out.
    pub async fn members(&self) -> Result<Vec<Member>> {
        let Value::Array(rows) = self.send_request("members", Vec::new()).await?.result.next() else {
            return Err(unexpected_response());
        };
        let decode_member = |row: &Value| {
            Ok(Member {
                node_id: u64_field(row, "node_id")?,
                raft_address: string_field(row, "raft_addr")?,
                client_address: string_field(row, "client_addr")?,
                is_voter: string_field(row, "kind")? == "voter",
                is_leader: row["is_leader"].as_bool().unwrap_or(false),
                is_reachable: row["reachable"].as_bool(),
            })
        };
        rows.iter().map(decode_member).collect()
    }

    /// Adds the node at a Raft address to the cluster, as a voter once it has caught up. Returns its node ID.
    ///
    /// Like the other membership methods, this waits at most `max_wait` for the change to complete.
    ///
    /// # Errors
    /// Returns [`Error::Uncertain`] if the change does not complete in time, or is rejected after it may have started.
    /// The cluster may still complete it; repeat the call to keep waiting. Returns [`Error::Rejected`] if the call has
    /// changed nothing.
    pub async fn add_member(&self, address: &str, max_wait: Duration) -> Result<u64> {
        self.change_members("add", address, false, max_wait).await
    }

    /// Adds the node at a Raft address as a learner, which replicates the data but does not vote. Returns its node ID.
    ///
    /// # Errors
    /// Fails like [`Client::add_member`].
    pub async fn add_learner(&self, address: &str, max_wait: Duration) -> Result<u64> {
        self.change_members("add", address, true, max_wait).await
    }

    /// Promotes a learner to a voter, and returns its node ID. `node` is a node ID or a Raft address.
    ///
    /// # Errors
    /// Returns [`Reason::MemberNotFound`] if `node` is not a member. Otherwise fails like [`Client::add_member`].
    pub async fn promote_member(&self, node: &str, max_wait: Duration) -> Result<u64> {
        self.change_members("promote", node, false, max_wait).await
    }

    /// Demotes a voter to a learner, and returns its node ID. `node` is a node ID or a Raft address.
    ///
    /// # Errors
    /// Fails like [`Client::add_member`].
    pub async fn demote_member(&self, node: &str, max_wait: Duration) -> Result<u64> {
        self.change_members("demote", node, false, max_wait).await
    }

    /// Removes a member permanently, and returns its node ID. `node` is a node ID or a Raft address.
    ///
    /// # Errors
    /// Fails like [`Client::add_member`].
    pub async fn remove_member(&self, node: &str, max_wait: Duration) -> Result<u64> {
        self.change_members("remove", node, false, max_wait).await
    }

    /// Transfers leadership to a voter, and returns its node ID.
    ///
    /// `node` is a node ID or a Raft address. If it is empty, the current leader chooses its successor.
    ///
    /// # Errors
    /// Fails like [`Client::add_member`].
    pub async fn transfer_leadership(&self, node: &str, max_wait: Duration) -> Result<u64> {
        self.change_members("transfer", node, false, max_wait).await
    }

    async fn change_members(&self, action: &str, node: &str, as_learner: bool, max_wait: Duration) -> Result<u64> {
        let arguments = vec![action.into(), node.into(), as_learner.into()];
        let should_pin_node = action == "remove" || node.is_empty();
        self.run_on_io_thread(move |client| client.drive_change(arguments, should_pin_node, max_wait))
            .await
    }

    /// Repeats the request for a membership change until the change completes.
    async fn drive_change(self, arguments: Arguments, should_pin_node: bool, max_wait: Duration) -> Result<u64> {
        let deadline = deadline_after(max_wait);
        let mut request = self.0.request("change_members", arguments);
        let mut last_progress: Option<Value> = None;
        let mut may_have_started = false;
        loop {
            let remaining_time = deadline.saturating_duration_since(Instant::now());
            if remaining_time.is_zero() {
                return Err(incomplete_change_error(&last_progress.unwrap_or(Value::Nil), max_wait));
            }

            request.timeout = self.0.timeout.min(remaining_time);
            match self.0.call(request.clone()).await {
                Ok(mut reply) => {
                    let progress = reply.result.next();
                    let node_id = u64_field(&progress, "node_id")?;
                    if progress["done"].as_bool() == Some(true) {
                        return Ok(node_id);
                    }

                    if node_id != 0 || reply.has_lost_attempt {
                        may_have_started = true;
                    }
                    request.cluster_id = reply.cluster_id;
                    if should_pin_node && node_id != 0 {
                        // An address may pass to another member, and a new leader would choose another transfer target.
                        request.arguments[1] = node_id.to_string().into();
                    }
                    last_progress = Some(progress);
                }
                // The leader may change in the meantime. A joining node continues with the new leader.
                Err(Error::Uncertain(_)) if last_progress.is_some() => may_have_started = true,
                Err(Error::Rejected(
                    Reason::NoConnection | Reason::NoLeader | Reason::Overloaded | Reason::Timeout,
                    _,
                )) if last_progress.is_some() => {}
                Err(error) if may_have_started => return Err(uncertain_membership_change(error)),
                Err(error) => return Err(error),
            }
            sleep(CHANGE_POLL_INTERVAL.min(remaining_time)).await;
        }
    }
}
