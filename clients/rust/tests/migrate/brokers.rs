//! Fake brokers: Danube's admin and Raft ports, in front of one shared log.
//!
//! The leader replicates to the learner with random batches, duplicates, late snapshots and leader changes that
//! truncate the log. Each broker has its own runtime, so stopping it closes its connections as a process exit does.

use std::io::ErrorKind;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use danube_core::admin_proto::cluster_admin_server::{ClusterAdmin, ClusterAdminServer};
use danube_core::admin_proto::{self as admin, AddNodeRequest, AddNodeResponse, ClusterStatusResponse};
use danube_core::raft_proto::raft_transport_client::RaftTransportClient;
use danube_core::raft_proto::raft_transport_server::{RaftTransport, RaftTransportServer};
use danube_core::raft_proto::{ClientWriteReply, ClientWriteRequest, Empty, NodeInfoReply, RaftReply, RaftRequest};
use fastrand::Rng;
use serde_json::{json, Value};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use super::history::{Entry, State};
use crate::support::{free_address, SETTLE_TIMEOUT};

pub const LEADER_LEASE: Duration = Duration::from_secs(3);
/// The token that brokers with TLS require.
pub const TOKEN: &str = "secret";
/// The broker that leads in every term.
const LEADER: u64 = 2;

pub struct Group {
    rng: Rng,
    term: u64,
    log: Vec<Entry>,
    commit_index: usize,
    /// The number of entries that are available only as a snapshot.
    purged_count: usize,
    /// The index of the next entry for the learner, and the number of entries that it has acknowledged in this term.
    next_index: usize,
    match_count: usize,
    sent_requests: Vec<(Rpc, Value)>,
    pub learners: Vec<(u64, String)>,
    /// The fence's term, and the time of its last heartbeat.
    fence: Option<(u64, Instant)>,
    pub fence_count: usize,
    /// The number of random writes and leader changes that remain.
    pub changes_left: usize,
    /// The number of fences before which the leader commits a write that the learner does not receive in that term.
    pub hidden_writes: usize,
    /// Whether the brokers ignore the tool's heartbeats.
    pub is_silent: bool,
}

#[derive(Clone, Copy)]
enum Rpc {
    AppendEntries,
    InstallSnapshot,
}

impl Group {
    pub fn state(&self) -> &State {
        &self.log.last().unwrap().state
    }

    fn append(&mut self, change: impl FnOnce(&mut State, &mut Rng) -> Value) {
        let mut state = self.state().clone();
        let payload = change(&mut state, &mut self.rng);
        let id = json!({"leader_id": {"term": self.term, "node_id": LEADER}, "index": self.log.len()});
        self.log.push(Entry { id, payload, state });
    }

    pub fn commit(&mut self, command: impl FnOnce(&mut State, &mut Rng) -> Value) {
        self.append(|state, rng| json!({"Normal": command(state, rng)}));
        self.commit_index = self.log.len() - 1;
    }

    /// Starts a new term, whose leader lacks the uncommitted entries.
    pub fn elect(&mut self) {
        self.term = self.fence.take().map_or(self.term, |(term, _)| term) + 1;
        self.log.truncate(self.commit_index + 1);
        self.append(|_, _| json!("Blank"));
        self.commit_index += 1;
        (self.next_index, self.match_count) = (self.commit_index, 0);
    }

    fn change(&mut self) {
        match self.rng.u8(..10) {
            0 => self.elect(),
            // No later write hides an entry with a unique key, if the learner fails to truncate it.
            1..4 => {
                self.append(|state, rng| json!({"Normal": state.put(&format!("/topics/{}", rng.u64(..)), json!(1))}));
            }
            4..7 => {}
            _ => self.commit(State::change),
        }
    }

    /// Takes a random step, and returns the next request for the learner and the log length that its success implies.
    fn step(&mut self) -> Option<(Rpc, Value, Option<usize>)> {
        if let Some((_, renewed_at)) = self.fence {
            if renewed_at.elapsed() > LEADER_LEASE && !self.is_silent {
                self.elect();
            }
            return None;
        }
        if self.changes_left > 0 {
            self.changes_left -= 1;
            self.change();
            if self.rng.u8(..100) == 0 {
                self.purged_count = self.commit_index + 1;
            }
            if let (0, Some((rpc, duplicate))) = (self.rng.u8(..3), self.rng.choice(&self.sent_requests)) {
                return Some((*rpc, duplicate.clone(), None));
            }
        }
        let vote = json!({"leader_id": {"term": self.term, "node_id": LEADER}, "committed": true});
        let (rpc, request, end) = if self.next_index < self.purged_count {
            let data = self.log[self.purged_count - 1].snapshot();
            let request = json!({"vote": vote, "meta": {}, "offset": 0, "data": data, "done": true});
            (Rpc::InstallSnapshot, request, self.purged_count)
        } else {
            let end = self.log.len().min(self.next_index + self.rng.usize(..6));
            let entries = self.log[self.next_index..end].iter();
            let entries: Vec<_> = entries
                .map(|entry| json!({"log_id": entry.id, "payload": entry.payload}))
                .collect();
            // An inflated commit index keeps the tool from fencing until the random changes have run.
            let commit = match self.changes_left {
                0 => self.log[self.commit_index].id.clone(),
                _ => json!({"leader_id": vote["leader_id"], "index": u32::MAX}),
            };
            let previous = self.log[..self.next_index].last().map(|entry| &entry.id);
            let request = json!({"vote": vote, "prev_log_id": previous, "entries": entries, "leader_commit": commit});
            (Rpc::AppendEntries, request, end)
        };
        if self.changes_left > 0 {
            self.sent_requests.push((rpc, request.clone()));
        }
        Some((rpc, request, Some(end)))
    }

    fn handle_response(&mut self, response: &Value, end: usize) {
        if response == "Conflict" {
            assert!(
                self.next_index > self.match_count,
                "the learner lost an acknowledged entry"
            );
            self.next_index = self.next_index.saturating_sub(4).max(self.match_count);
        } else {
            assert!(response == "Success" || response.get("vote").is_some(), "{response}");
            (self.next_index, self.match_count) = (end, end);
        }
    }

    fn handle_heartbeat(&mut self, request: &Value) -> Value {
        let is_empty = request["entries"] == json!([]) && request["leader_commit"].is_null();
        assert!(is_empty && request["prev_log_id"].is_null(), "{request}");
        let term = request["vote"]["leader_id"]["term"].as_u64().unwrap();
        if term <= self.term {
            return json!({"HigherVote": {"leader_id": {"term": self.term, "node_id": LEADER}, "committed": true}});
        }
        if self.fence.is_none() && self.hidden_writes > 0 {
            self.hidden_writes -= 1;
            self.commit(|state, rng| state.put("/topics/default/last", json!(rng.u64(..))));
        }
        self.fence_count += usize::from(self.fence.is_none());
        self.fence = Some((term, Instant::now()));
        json!("Success")
    }
}

#[derive(Clone)]
struct Broker {
    id: u64,
    group: Arc<Mutex<Group>>,
    tls: Option<(Certificate, Identity)>,
}

impl Broker {
    fn group(&self) -> MutexGuard<'_, Group> {
        self.group.lock().unwrap()
    }

    fn authorize<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let header = request.metadata().get("authorization");
        if self.tls.is_some() && header.is_none_or(|header| *header != format!("Bearer {TOKEN}")) {
            return Err(Status::unauthenticated("invalid token"));
        }
        Ok(())
    }

    async fn replicate(self, address: String) {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).unwrap();
        if let Some((ca, identity)) = self.tls.clone() {
            let tls = ClientTlsConfig::new().ca_certificate(ca).identity(identity);
            endpoint = endpoint.tls_config(tls).unwrap();
        }
        let mut learner = RaftTransportClient::new(endpoint.connect_lazy());
        while self.group().learners.last().unwrap().1 == address {
            tokio::time::sleep(Duration::from_millis(2)).await;
            let (step, term) = {
                let mut group = self.group();
                (group.step(), group.term)
            };
            let Some((rpc, request, end)) = step else { continue };
            let data = request.to_string().into_bytes();
            let reply = match rpc {
                Rpc::AppendEntries => learner.append_entries(RaftRequest { data }).await,
                Rpc::InstallSnapshot => learner.install_snapshot(RaftRequest { data }).await,
            };
            let mut group = self.group();
            if let (Ok(reply), Some(end), true) = (reply, end, group.term == term) {
                group.handle_response(&serde_json::from_slice(&reply.get_ref().data).unwrap(), end);
            }
        }
    }
}

type Reply<T> = Result<Response<T>, Status>;

fn encode(response: &Value) -> Response<RaftReply> {
    Response::new(RaftReply {
        data: response.to_string().into_bytes(),
        error: String::new(),
    })
}

#[tonic::async_trait]
impl RaftTransport for Broker {
    async fn append_entries(&self, request: Request<RaftRequest>) -> Reply<RaftReply> {
        if self.group().is_silent {
            std::future::pending::<()>().await;
        }
        let request = serde_json::from_slice(&request.get_ref().data).unwrap();
        Ok(encode(&self.group().handle_heartbeat(&request)))
    }

    async fn vote(&self, request: Request<RaftRequest>) -> Reply<RaftReply> {
        let request: Value = serde_json::from_slice(&request.get_ref().data).unwrap();
        let group = self.group();
        assert_eq!(request["vote"]["leader_id"]["term"], 0);
        // Only the leader has the newest entries.
        let last = if self.id == LEADER {
            group.log.last()
        } else {
            group.log.first()
        };
        Ok(encode(
            &json!({"vote": {}, "vote_granted": false, "last_log_id": last.unwrap().id}),
        ))
    }

    async fn get_node_info(&self, _: Request<Empty>) -> Reply<NodeInfoReply> {
        Ok(Response::new(NodeInfoReply {
            node_id: self.id,
            ..NodeInfoReply::default()
        }))
    }

    async fn install_snapshot(&self, _: Request<RaftRequest>) -> Reply<RaftReply> {
        Err(Status::unimplemented(""))
    }

    async fn client_write(&self, _: Request<ClientWriteRequest>) -> Reply<ClientWriteReply> {
        Err(Status::unimplemented(""))
    }
}

#[tonic::async_trait]
impl ClusterAdmin for Broker {
    async fn cluster_status(&self, request: Request<admin::Empty>) -> Reply<ClusterStatusResponse> {
        self.authorize(&request)?;
        let group = self.group();
        Ok(Response::new(ClusterStatusResponse {
            leader_id: LEADER,
            self_node_id: self.id,
            voters: serde_json::from_value(group.state().membership["configs"][0].clone()).unwrap(),
            learners: group.learners.iter().map(|(id, _)| *id).collect(),
            ..ClusterStatusResponse::default()
        }))
    }

    async fn add_node(&self, request: Request<AddNodeRequest>) -> Reply<AddNodeResponse> {
        self.authorize(&request)?;
        let AddNodeRequest { addr, node_id } = request.into_inner();
        let mut group = self.group();
        assert_eq!(self.id, LEADER);
        group.elect();
        group.append(|state, _| {
            state.membership["nodes"][node_id.to_string()] = json!({"addr": addr});
            json!({"Membership": state.membership})
        });
        group.commit_index += 1;
        group.sent_requests.clear();
        group.learners.push((node_id, addr.clone()));
        tokio::spawn(self.clone().replicate(addr));
        Ok(Response::new(AddNodeResponse {
            success: true,
            ..AddNodeResponse::default()
        }))
    }

    async fn promote_node(&self, _: Request<admin::PromoteNodeRequest>) -> Reply<admin::PromoteNodeResponse> {
        Err(Status::unimplemented(""))
    }

    async fn remove_node(&self, _: Request<admin::RemoveNodeRequest>) -> Reply<admin::RemoveNodeResponse> {
        Err(Status::unimplemented(""))
    }
}

/// Listens on an address whose previous listener this process has just closed.
///
/// That listener may still be open in a child process that another test is starting, until the child calls `exec`.
pub fn bind_listener(address: &str) -> TcpListener {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    let listener = loop {
        match std::net::TcpListener::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(10));
            }
            result => break result.unwrap(),
        }
    };
    listener.set_nonblocking(true).unwrap();
    TcpListener::from_std(listener).unwrap()
}

pub struct Brokers {
    /// Each broker serves both protocols at one address.
    pub addresses: Vec<String>,
    services: Vec<Broker>,
    runtimes: Vec<Option<Runtime>>,
}

impl Brokers {
    /// Starts three brokers, whose log starts with a snapshot of `state` unless that is empty.
    pub fn start(seed: u64, mut state: State, tls: Option<&(Certificate, Identity)>) -> Brokers {
        let addresses: Vec<String> = (0..3).map(|_| free_address()).collect();
        state.membership = json!({"configs": [[1, 2, 3]], "nodes": {}});
        for (id, address) in (1..).zip(&addresses) {
            state.membership["nodes"][format!("{id}")] = json!({"addr": address});
        }
        let id = json!({"leader_id": {"term": 0, "node_id": 0}, "index": 0});
        let payload = json!({"Membership": state.membership});
        let purged_count = usize::from(!state.expected_after_migration().is_empty());
        let group = Arc::new(Mutex::new(Group {
            rng: Rng::with_seed(seed),
            term: 1,
            log: vec![Entry { id, payload, state }],
            commit_index: 0,
            purged_count,
            next_index: 0,
            match_count: 0,
            sent_requests: Vec::new(),
            learners: Vec::new(),
            fence: None,
            fence_count: 0,
            changes_left: 0,
            hidden_writes: 0,
            is_silent: false,
        }));
        let broker = |id| Broker {
            id,
            group: group.clone(),
            tls: tls.cloned(),
        };
        let mut brokers = Brokers {
            addresses,
            services: (1..=3).map(broker).collect(),
            runtimes: vec![None, None, None],
        };
        (0..3).for_each(|index| brokers.restart(index));
        brokers
    }

    pub fn restart(&mut self, index: usize) {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let broker = self.services[index].clone();
        let mut server = Server::builder();
        if let Some((ca, identity)) = broker.tls.clone() {
            let tls = ServerTlsConfig::new().identity(identity).client_ca_root(ca);
            server = server.tls_config(tls).unwrap();
        }
        let runtime_guard = runtime.enter();
        let incoming = TcpIncoming::from(bind_listener(&self.addresses[index]));
        let router = server
            .add_service(RaftTransportServer::new(broker.clone()))
            .add_service(ClusterAdminServer::new(broker));
        runtime.spawn(router.serve_with_incoming(incoming.with_nodelay(Some(true))));
        drop(runtime_guard);
        self.runtimes[index] = Some(runtime);
    }

    pub fn stop(&mut self, index: usize) {
        let runtime = self.runtimes[index].take();
        // An async test may not drop a runtime on its own thread.
        std::thread::spawn(move || drop(runtime)).join().unwrap();
    }

    pub fn stop_all(&mut self) {
        (0..3).for_each(|index| self.stop(index));
    }

    /// Panics if an assertion of a broker has failed, because that poisons the lock.
    pub fn group(&self) -> MutexGuard<'_, Group> {
        self.services[0].group()
    }
}

impl Drop for Brokers {
    fn drop(&mut self) {
        self.stop_all();
    }
}
