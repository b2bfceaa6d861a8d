//! The fence, which keeps the embedded store read-only from the moment of the copy until the brokers have stopped.
//!
//! A learner is not part of the quorum, so it cannot detect that it has missed the last write of a stopped cluster.
//! The tool therefore sends every voter heartbeats as the leader of the next term. It never sends an entry or a commit
//! index, so the logs stay unchanged. When the heartbeats end, the brokers elect a leader as after any leader failure.
//!
//! The copy is final if these three conditions hold:
//!
//! 1. Every voter has accepted the fence, so no earlier leader can commit an entry.
//! 2. After that, no voter's log is more up to date than the replica's.
//! 3. Every voter has stopped within the leader lease of a heartbeat that it accepted, so no later leader was elected.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::Future;
use std::time::Duration;

use anyhow::{bail, ensure, Context as _, Result};
use danube_core::raft_proto::raft_transport_client::RaftTransportClient;
use danube_core::raft_proto::{Empty, RaftReply, RaftRequest};
use futures_util::future::try_join_all;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout, Instant};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::copy::MetadataCopy;
use crate::learner::Learner;
use crate::output::Output;
use crate::replica::Replica;
use crate::transport::{status_error, wait_for_disconnect, Credentials};
use crate::wire::{AppendResponse, LeaderId, LogId, Membership, Vote, VoteResponse};

/// A broker neither starts an election nor grants a vote for this long after a heartbeat. Danube has no setting for it.
const LEADER_LEASE_DURATION: Duration = Duration::from_secs(3);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum wait for entries that were in flight when the fence was raised.
const IN_FLIGHT_ENTRIES_TIMEOUT: Duration = Duration::from_millis(500);
/// Each attempt blocks the brokers' writes for about 5 s. A broker renews its registration about every 10 s, and may
/// lose it after two failed renewals. After three, it stays unregistered for many seconds.
const MAX_FENCE_ATTEMPTS: usize = 3;

pub struct Fence {
    vote: Vote,
    voters: Vec<Voter>,
}

impl Fence {
    /// Fences the brokers and copies their metadata. The caller must call [`Fence::hold`] at once.
    pub async fn raise(
        learner: &mut Learner,
        credentials: &Credentials,
        time_limit: Duration,
        output: &Output,
    ) -> Result<(Fence, MetadataCopy)> {
        let node_id = learner.id;
        let mut vote = Vote::default();
        for attempt in 0..MAX_FENCE_ATTEMPTS {
            if attempt > 0 {
                output.print("The metadata changed during the copy. Retrying after the brokers' next election.");
            }

            let read_next_term_and_membership = |replica: &Replica| {
                let membership = replica.membership();
                let is_ready = replica.is_caught_up && replica.vote > vote && membership.nodes.contains_key(&node_id);
                is_ready.then(|| (replica.vote.leader_id.term + 1, membership.clone()))
            };
            let (term, membership) = learner.wait_for(time_limit, read_next_term_and_membership).await?;
            let addresses = voter_addresses(&membership)?;
            let connect =
                |(id, address): (&u64, &String)| Voter::connect(*id, address.clone(), credentials, time_limit);
            let mut voters = try_join_all(addresses.iter().map(connect)).await?;

            vote = Vote {
                leader_id: LeaderId { term, node_id },
                committed: true,
            };
            let acceptances =
                try_join_all(voters.iter_mut().map(|voter| voter.send_heartbeat(vote, time_limit))).await?;
            if acceptances.contains(&false) {
                continue;
            }

            let last_log_ids = try_join_all(voters.iter_mut().map(|voter| voter.last_log_id(time_limit))).await?;
            let newest_log_id = last_log_ids.into_iter().max().flatten();
            let read_state = |replica: &Replica| {
                let is_up_to_date = replica.last_log_id() >= newest_log_id && *replica.membership() == membership;
                is_up_to_date.then(|| replica.state())
            };
            if let Ok((records, counters)) = learner.wait_for(IN_FLIGHT_ENTRIES_TIMEOUT, read_state).await {
                let mut copy = MetadataCopy::new(records, counters);
                copy.brokers = addresses;
                return Ok((Fence { vote, voters }, copy));
            }
        }
        bail!(
            "the metadata changed during each of {MAX_FENCE_ATTEMPTS} copies: stop the producers and consumers, and \
             run the command again after a minute"
        )
    }

    /// Renews the fence until all voters have stopped. Fails if they may have elected a leader before that.
    pub async fn hold(mut self, output: &Output) -> Result<()> {
        let voter_count = self.voters.len();
        let (stopped_ids_sender, mut stopped_ids) = watch::channel(BTreeSet::new());
        let voters = self.voters.iter_mut();
        let renewals = try_join_all(voters.map(|voter| voter.hold(self.vote, &stopped_ids_sender, output)));
        tokio::select! {
            Err(error) = renewals => Err(error),
            _ = stopped_ids.wait_for(|stopped_ids| stopped_ids.len() == voter_count) => Ok(()),
        }
    }
}

fn voter_addresses(membership: &Membership) -> Result<BTreeMap<u64, String>> {
    let address = |id: &u64| Some((*id, membership.nodes.get(id)?.addr.clone()));
    let addresses: Option<_> = membership.configs.iter().flatten().map(address).collect();
    addresses.context("a voter has no address in the brokers' membership")
}

struct Voter {
    id: u64,
    address: String,
    client: RaftTransportClient<Channel>,
    /// The send time of the last heartbeat that the voter accepted.
    fenced_at: Option<Instant>,
}

impl Voter {
    /// Verifies that the voter runs at its address, so that no other Raft group is ever fenced.
    async fn connect(id: u64, address: String, credentials: &Credentials, time_limit: Duration) -> Result<Voter> {
        let mut client = RaftTransportClient::new(credentials.raft_channel(&address)?);
        let node_info = call_with_timeout(time_limit, client.get_node_info(Empty {})).await;
        let remedy = "if it has failed permanently, remove it with `danube-admin cluster remove-node`";
        let describe_failure = || format!("failed to reach broker {id} at {address} ({remedy})");
        let actual_id = node_info.with_context(describe_failure)?.node_id;
        ensure!(
            actual_id == id,
            "expected broker {id} at {address}, but found broker {actual_id}"
        );
        Ok(Voter {
            id,
            address,
            client,
            fenced_at: None,
        })
    }

    /// Returns false if the voter has a higher vote than the fence.
    async fn send_heartbeat(&mut self, vote: Vote, time_limit: Duration) -> Result<bool> {
        let sent_at = Instant::now();
        let heartbeat = json!({"vote": vote, "prev_log_id": null, "entries": [], "leader_commit": null});
        let reply = call_with_timeout(time_limit, self.client.append_entries(encode_request(&heartbeat))).await;
        let is_accepted = self.decode_reply::<AppendResponse>(reply)? == AppendResponse::Success;
        if is_accepted {
            self.fenced_at = Some(sent_at);
        }
        Ok(is_accepted)
    }

    /// Requests a vote for term 0. The voter rejects the request, and its response names its last entry.
    async fn last_log_id(&mut self, time_limit: Duration) -> Result<Option<LogId>> {
        let request = json!({"vote": Vote::default(), "last_log_id": null});
        let reply = call_with_timeout(time_limit, self.client.vote(encode_request(&request))).await;
        Ok(self.decode_reply::<VoteResponse>(reply)?.last_log_id)
    }

    fn decode_reply<T: DeserializeOwned>(&self, reply: Result<RaftReply>) -> Result<T> {
        let response = reply.and_then(|reply| {
            ensure!(reply.error.is_empty(), reply.error);
            Ok(serde_json::from_slice(&reply.data)?)
        });
        response.with_context(|| format!("failed to fence broker {} at {}", self.id, self.address))
    }

    /// Renews the fence, and keeps the voter's ID in `stopped_ids` while the voter is not running.
    async fn hold(
        &mut self,
        vote: Vote,
        stopped_ids: &watch::Sender<BTreeSet<u64>>,
        output: &Output,
    ) -> Result<Infallible> {
        let id = self.id;
        let address = self.address.clone();
        loop {
            tokio::select! {
                () = wait_for_disconnect(&address) => {}
                failure = self.keep_renewing_fence(vote) => return failure,
            }
            let was_fenced_at_disconnect = self
                .fenced_at
                .is_some_and(|fenced_at| fenced_at.elapsed() < LEADER_LEASE_DURATION);

            // A proxy can close the connection to a running broker, and a service manager can restart a stopped broker.
            while !self.renew_fence(vote).await? {
                ensure!(
                    was_fenced_at_disconnect,
                    "lost contact with broker {id} before it stopped"
                );
                if stopped_ids.send_if_modified(|stopped_ids| stopped_ids.insert(id)) {
                    output.print(&format!("Broker {id} at {address} has stopped."));
                }
            }

            if stopped_ids.send_if_modified(|stopped_ids| stopped_ids.remove(&id)) {
                output.print(&format!("Broker {id} at {address} is running again. Stop it."));
            }
        }
    }

    async fn keep_renewing_fence(&mut self, vote: Vote) -> Result<Infallible> {
        loop {
            self.renew_fence(vote).await?;
        }
    }

    /// Sends the next heartbeat, and returns whether the voter responded.
    async fn renew_fence(&mut self, vote: Vote) -> Result<bool> {
        sleep(HEARTBEAT_INTERVAL).await;
        let Ok(is_accepted) = self.send_heartbeat(vote, HEARTBEAT_TIMEOUT).await else {
            return Ok(false);
        };
        ensure!(is_accepted, "broker {} has started or joined an election", self.id);
        Ok(true)
    }
}

fn encode_request(message: &serde_json::Value) -> RaftRequest {
    RaftRequest {
        data: message.to_string().into_bytes(),
    }
}

async fn call_with_timeout<T>(
    time_limit: Duration,
    request: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T> {
    let response = timeout(time_limit, request).await.context("no response")?;
    Ok(response.map_err(status_error)?.into_inner())
}
