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
use crate::replica::Replica;
use crate::transport::{status_error, wait_for_disconnect, Credentials};
use crate::wire::{AppendResponse, LeaderId, LogId, Membership, Vote, VoteResponse};

/// A broker neither starts an election nor grants a vote for this long after a heartbeat. Danube has no setting for it.
const LEADER_LEASE: Duration = Duration::from_secs(3);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum wait for entries that were in flight when the fence was raised.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_millis(500);
/// Each attempt blocks the brokers' writes for about 5 s. A broker renews its registration about every 10 s, and may
/// lose it after two failed renewals. After three, it stays unregistered for many seconds.
const MAX_ATTEMPTS: usize = 3;

pub struct Fence {
    vote: Vote,
    voters: Vec<Voter>,
}

impl Fence {
    /// Fences the brokers and copies their metadata. The caller must call [`Fence::hold`] at once.
    pub async fn raise(
        learner: &mut Learner,
        credentials: &Credentials,
        limit: Duration,
    ) -> Result<(Fence, MetadataCopy)> {
        let (node_id, mut vote) = (learner.id, Vote::default());
        for attempt in 0..MAX_ATTEMPTS {
            if attempt > 0 {
                println!("The metadata changed during the copy. Retrying after the brokers' next election.");
            }
            let read_leader = |replica: &Replica| {
                let membership = replica.membership();
                let is_ready = replica.is_caught_up && replica.vote > vote && membership.nodes.contains_key(&node_id);
                is_ready.then(|| (replica.vote.leader_id.term + 1, membership.clone()))
            };
            let (term, membership) = learner.wait_for(limit, read_leader).await?;
            let addresses = voter_addresses(&membership)?;
            let connect = |(id, address): (&u64, &String)| Voter::connect(*id, address.clone(), credentials, limit);
            let mut voters = try_join_all(addresses.iter().map(connect)).await?;

            vote = Vote {
                leader_id: LeaderId { term, node_id },
                committed: true,
            };
            let acceptances = try_join_all(voters.iter_mut().map(|voter| voter.send_heartbeat(vote, limit))).await?;
            if acceptances.iter().all(|is_accepted| *is_accepted) {
                let logs = try_join_all(voters.iter_mut().map(|voter| voter.last_log_id(limit))).await?;
                let newest = logs.into_iter().max().flatten();
                let read_state = |replica: &Replica| {
                    (replica.last_log_id() >= newest && *replica.membership() == membership).then(|| replica.state())
                };
                if let Ok((records, counters)) = learner.wait_for(IN_FLIGHT_TIMEOUT, read_state).await {
                    let mut copy = MetadataCopy::new(records, counters);
                    copy.brokers = addresses;
                    return Ok((Fence { vote, voters }, copy));
                }
            }
        }
        bail!(
            "the metadata changed during each of {MAX_ATTEMPTS} copies: stop the producers and consumers, and \
             run the command again after a minute"
        )
    }

    /// Renews the fence until all voters have stopped. Fails if they may have elected a leader before that.
    pub async fn hold(mut self) -> Result<()> {
        let count = self.voters.len();
        let (sender, mut stopped) = watch::channel(BTreeSet::new());
        let renewals = try_join_all(self.voters.iter_mut().map(|voter| voter.hold(self.vote, &sender)));
        tokio::select! {
            Err(error) = renewals => Err(error),
            _ = stopped.wait_for(|stopped| stopped.len() == count) => Ok(()),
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
    async fn connect(id: u64, address: String, credentials: &Credentials, limit: Duration) -> Result<Voter> {
        let mut client = RaftTransportClient::new(credentials.raft_channel(&address)?);
        let info = call(limit, client.get_node_info(Empty {})).await.with_context(|| {
            format!(
                "failed to reach broker {id} at {address} (if it has failed permanently, remove it with \
                 `danube-admin cluster remove-node`)"
            )
        })?;
        let actual = info.node_id;
        ensure!(
            actual == id,
            "expected broker {id} at {address}, but found broker {actual}"
        );
        Ok(Voter {
            id,
            address,
            client,
            fenced_at: None,
        })
    }

    /// Returns false if the voter has a higher vote than the fence.
    async fn send_heartbeat(&mut self, vote: Vote, limit: Duration) -> Result<bool> {
        let sent_at = Instant::now();
        let heartbeat = json!({"vote": vote, "prev_log_id": null, "entries": [], "leader_commit": null});
        let reply = call(limit, self.client.append_entries(encode(&heartbeat))).await;
        let is_accepted = self.decode::<AppendResponse>(reply)? == AppendResponse::Success;
        if is_accepted {
            self.fenced_at = Some(sent_at);
        }
        Ok(is_accepted)
    }

    /// Requests a vote for term 0. The voter rejects the request, and its response names its last entry.
    async fn last_log_id(&mut self, limit: Duration) -> Result<Option<LogId>> {
        let request = json!({"vote": Vote::default(), "last_log_id": null});
        let reply = call(limit, self.client.vote(encode(&request))).await;
        Ok(self.decode::<VoteResponse>(reply)?.last_log_id)
    }

    fn decode<T: DeserializeOwned>(&self, reply: Result<RaftReply>) -> Result<T> {
        let response = reply.and_then(|reply| {
            ensure!(reply.error.is_empty(), reply.error);
            Ok(serde_json::from_slice(&reply.data)?)
        });
        response.with_context(|| format!("failed to fence broker {} at {}", self.id, self.address))
    }

    /// Renews the fence, and keeps the voter's ID in `stopped` while the voter is not running.
    async fn hold(&mut self, vote: Vote, stopped: &watch::Sender<BTreeSet<u64>>) -> Result<Infallible> {
        let (id, address) = (self.id, self.address.clone());
        loop {
            tokio::select! {
                () = wait_for_disconnect(&address) => {}
                failure = self.keep_renewing(vote) => return failure,
            }
            let is_in_time = self
                .fenced_at
                .is_some_and(|fenced_at| fenced_at.elapsed() < LEADER_LEASE);
            // A proxy can close the connection to a running broker, and a service manager can restart a stopped broker.
            while !self.renew(vote).await? {
                ensure!(is_in_time, "lost contact with broker {id} before it stopped");
                if stopped.send_if_modified(|stopped| stopped.insert(id)) {
                    println!("Broker {id} at {address} has stopped.");
                }
            }
            if stopped.send_if_modified(|stopped| stopped.remove(&id)) {
                println!("Broker {id} at {address} is running again. Stop it.");
            }
        }
    }

    async fn keep_renewing(&mut self, vote: Vote) -> Result<Infallible> {
        loop {
            self.renew(vote).await?;
        }
    }

    /// Sends the next heartbeat, and returns whether the voter responded.
    async fn renew(&mut self, vote: Vote) -> Result<bool> {
        sleep(HEARTBEAT_INTERVAL).await;
        let Ok(is_accepted) = self.send_heartbeat(vote, HEARTBEAT_TIMEOUT).await else {
            return Ok(false);
        };
        ensure!(is_accepted, "broker {} has started or joined an election", self.id);
        Ok(true)
    }
}

fn encode(message: &serde_json::Value) -> RaftRequest {
    RaftRequest {
        data: message.to_string().into_bytes(),
    }
}

async fn call<T>(limit: Duration, request: impl Future<Output = Result<Response<T>, Status>>) -> Result<T> {
    let response = timeout(limit, request).await.context("no response")?;
    Ok(response.map_err(status_error)?.into_inner())
}
