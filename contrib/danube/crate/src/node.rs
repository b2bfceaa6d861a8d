//! The start of a broker.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, Result};
use danube_raft_client::danube::{client_from_environment, exit_process, Broker};
use danube_raft_client::Error;

use crate::leadership::LeadershipHandle;
use crate::raft::Raft;
use crate::store::ExternalStore;
use crate::typ::TypeConfig;

/// How a broker has become a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapResult {
    Restart,
    Initialized,
    JoinExisting,
}

/// Unused: the access key encrypts the connections to the nodes.
pub struct RaftTlsConfig {
    pub cert_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
    pub ca_pem: Vec<u8>,
}

/// Only `data_dir` has an effect. The broker does not listen on its Raft address, which only appears in its status.
pub struct RaftNodeConfig {
    pub data_dir: PathBuf,
    pub raft_addr: SocketAddr,
    pub advertised_addr: Option<String>,
    pub ttl_check_interval: Duration,
    pub tls: Option<RaftTlsConfig>,
}

/// A broker's connection to the nodes.
pub struct RaftNode {
    pub store: ExternalStore,
    pub raft: Raft<TypeConfig>,
    pub node_id: u64,
    pub advertised_addr: String,
}

impl RaftNode {
    /// See [`Broker::start`].
    pub async fn start(config: RaftNodeConfig) -> Result<RaftNode> {
        let client = client_from_environment().map_err(to_start_error)?;
        let broker = Broker::start(&client, &config.data_dir, exit_process).await;
        let broker = broker.map_err(to_start_error)?;
        Ok(RaftNode {
            store: ExternalStore(broker.store.clone()),
            node_id: broker.leadership.broker_id(),
            advertised_addr: config.advertised_addr.unwrap_or_else(|| config.raft_addr.to_string()),
            raft: Raft::new(Arc::new(broker)),
        })
    }

    /// See [`Broker::bootstrap`]. The brokers find each other in the store, so they need no seeds.
    pub async fn bootstrap_cluster(&self, _own_address: &str, _seeds: &[String]) -> Result<BootstrapResult> {
        let broker = &self.raft.broker;
        let is_first = broker.bootstrap().await.map_err(to_start_error)?;
        Ok(match (broker.is_restart, is_first) {
            (true, _) => BootstrapResult::Restart,
            (false, true) => BootstrapResult::Initialized,
            (false, false) => BootstrapResult::JoinExisting,
        })
    }

    pub fn leadership_handle(&self) -> LeadershipHandle {
        LeadershipHandle(self.raft.broker.leadership.clone())
    }
}

fn to_start_error(error: Error) -> anyhow::Error {
    anyhow!("{}", error.message())
}
