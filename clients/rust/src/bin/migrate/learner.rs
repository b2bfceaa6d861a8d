//! The learner: joins the brokers' Raft group, and serves the Raft port at which their leader fills the replica.

use std::future::Future;
use std::time::Duration;

use anyhow::{bail, ensure, Context as _, Result};
use danube_core::admin_proto::cluster_admin_client::ClusterAdminClient;
use danube_core::admin_proto::{self, AddNodeRequest, ClusterStatusResponse};
use danube_core::raft_proto::raft_transport_server::{RaftTransport, RaftTransportServer};
use danube_core::raft_proto::{ClientWriteReply, ClientWriteRequest, Empty, NodeInfoReply, RaftReply, RaftRequest};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::transport::server::TcpIncoming;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::replica::Replica;
use crate::transport::{status_error, Credentials};
use crate::wire::InstallSnapshot;

/// The learner's ID is this number plus its port, so the membership shows which ports earlier runs have used.
const LEARNER_ID_BASE: u64 = 7_750_000_000;
/// A snapshot is one message, in which each byte takes up to four characters.
const MAX_MESSAGE_BYTES: usize = 2 << 30;

pub struct Learner {
    pub id: u64,
    address: String,
    replica: watch::Receiver<Replica>,
    decode_errors: mpsc::Receiver<serde_json::Error>,
}

impl Learner {
    /// Listens at `listen_address`, and requests that the leader among `brokers` add the learner.
    pub async fn join(
        brokers: &[String],
        listen_address: &str,
        credentials: &Credentials,
        time_limit: Duration,
    ) -> Result<Learner> {
        let (mut leader, status) = find_leader(brokers, credentials, time_limit).await?;
        // openraft lets a single voter elect itself at any time, so no fence would hold.
        ensure!(
            status.voters.len() > 1,
            "cannot fence a cluster that has only one voter: start a second broker with --join, and add it with \
             `danube-admin cluster add-node` and `promote-node`"
        );

        let (host, _) = listen_address.rsplit_once(':').context("--listen must be HOST:PORT")?;
        let listener = TcpListener::bind(listen_address).await;
        let listener = listener.with_context(|| format!("failed to listen at {listen_address}"))?;
        let port = listener.local_addr()?.port();
        let id = LEARNER_ID_BASE + u64::from(port);
        let address = format!("{host}:{port}");
        // Danube cannot remove a learner, and openraft panics if a learner has lost entries that it acknowledged.
        ensure!(
            !status.learners.contains(&id),
            "an earlier run has joined the brokers with port {port}: choose another port in --listen"
        );

        let (replica_sender, replica) = watch::channel(Replica::default());
        let (error_sender, decode_errors) = mpsc::channel(1);
        let service = RaftTransportServer::new(RaftService {
            replica: replica_sender,
            decode_errors: error_sender,
        });
        let service = service.max_decoding_message_size(MAX_MESSAGE_BYTES);
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        tokio::spawn(credentials.server()?.serve_with_incoming(service, incoming));

        let request = credentials.authorize(AddNodeRequest {
            addr: address.clone(),
            node_id: id,
        });
        let mut learner = Learner {
            id,
            address,
            replica,
            decode_errors,
        };

        let response = learner
            .wait_for_replication(time_limit, leader.add_node(request))
            .await?;
        let response = response.map_err(status_error).context("failed to join the brokers")?;
        let response = response.into_inner();
        ensure!(response.success, "failed to join the brokers: {}", response.message);
        Ok(learner)
    }

    /// Waits until `read` returns a value for the replica.
    pub async fn wait_for<T>(&mut self, time_limit: Duration, read: impl Fn(&Replica) -> Option<T>) -> Result<T> {
        let mut replica = self.replica.clone();
        let poll_replica = async move {
            loop {
                if let Some(value) = read(&replica.borrow_and_update()) {
                    return Ok(value);
                }
                replica.changed().await.context("the learner's Raft port has closed")?;
            }
        };
        self.wait_for_replication(time_limit, poll_replica).await?
    }

    /// Waits for an operation that depends on replication, and explains why replication fails.
    async fn wait_for_replication<T>(&mut self, time_limit: Duration, operation: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            result = timeout(time_limit, operation) => result.ok().with_context(|| format!(
                "timed out waiting for the leading broker's log: check that the brokers can connect to {}, and that \
                 the --tls options match their configuration",
                self.address
            )),
            Some(error) = self.decode_errors.recv() => {
                bail!("failed to decode a Raft message, so this version of Danube is not supported: {error}")
            }
        }
    }
}

async fn find_leader(
    brokers: &[String],
    credentials: &Credentials,
    time_limit: Duration,
) -> Result<(ClusterAdminClient<Channel>, ClusterStatusResponse)> {
    let mut failures = Vec::new();
    for url in brokers {
        let query = async {
            let mut admin_client = ClusterAdminClient::new(credentials.channel(url)?);
            let status = admin_client.cluster_status(credentials.authorize(admin_proto::Empty {}));
            let status = timeout(time_limit, status).await.context("no response")?;
            let status = status.map_err(status_error)?.into_inner();
            ensure!(status.leader_id == status.self_node_id, "not the leader");
            Ok((admin_client, status))
        };
        match query.await {
            Ok(leader) => return Ok(leader),
            Err(error) => failures.push(format!("{url}: {error:#}")),
        }
    }
    bail!(
        "found no leader in --brokers: {} (if an earlier run still keeps them read-only, follow it with its --file on \
         its host)",
        failures.join("; ")
    )
}

struct RaftService {
    replica: watch::Sender<Replica>,
    decode_errors: mpsc::Sender<serde_json::Error>,
}

impl RaftService {
    fn decode<T: DeserializeOwned>(&self, data: &[u8]) -> Result<T, Status> {
        serde_json::from_slice(data).map_err(|error| {
            let status = Status::invalid_argument(error.to_string());
            // The channel keeps the first error.
            let _ = self.decode_errors.try_send(error);
            status
        })
    }

    /// Updates the replica, and encodes the result of `update` as the response.
    fn update_and_respond(&self, update: impl FnOnce(&mut Replica) -> serde_json::Value) -> Response<RaftReply> {
        let mut reply = RaftReply::default();
        self.replica
            .send_modify(|replica| reply.data = update(replica).to_string().into_bytes());
        Response::new(reply)
    }
}

#[tonic::async_trait]
impl RaftTransport for RaftService {
    async fn append_entries(&self, request: Request<RaftRequest>) -> Result<Response<RaftReply>, Status> {
        let request = self.decode(&request.get_ref().data)?;
        Ok(self.update_and_respond(|replica| json!(replica.append(request))))
    }

    async fn install_snapshot(&self, request: Request<RaftRequest>) -> Result<Response<RaftReply>, Status> {
        let request: InstallSnapshot = self.decode(&request.get_ref().data)?;
        let snapshot = self.decode(&request.data)?;
        Ok(self.update_and_respond(|replica| {
            replica.install_snapshot(request.vote, snapshot);
            json!({"vote": replica.vote})
        }))
    }

    /// Fenced brokers regard the learner as their leader, and forward their writes to it.
    async fn client_write(&self, _: Request<ClientWriteRequest>) -> Result<Response<ClientWriteReply>, Status> {
        Err(Status::unavailable("the metadata is read-only during its migration"))
    }

    async fn vote(&self, _: Request<RaftRequest>) -> Result<Response<RaftReply>, Status> {
        Err(Status::unimplemented("danube-raft-migrate does not vote"))
    }

    async fn get_node_info(&self, _: Request<Empty>) -> Result<Response<NodeInfoReply>, Status> {
        Err(Status::unimplemented("danube-raft-migrate is not a seed node"))
    }
}
