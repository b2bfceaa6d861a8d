//! A single node, and brokers whose network connection to it can fail.

use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use danube_raft_client::danube::{self, Change, Lagged, Store};
use danube_raft_client::{Client, Error, Result};
use futures_util::{Stream, StreamExt as _};
use serde_json::Value;
use tokio::io::{copy, sink, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::support::{danube_raft, wait_until, Cluster};

pub const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// The request timeout of a broker's client.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Connected,
    /// Open connections deliver requests but no responses.
    LosingResponses,
    Partitioned,
}

/// Listens on a free port, and returns its address.
async fn start_proxy(target: String, link: watch::Receiver<Link>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            if *link.borrow() == Link::Connected {
                tokio::spawn(forward(client, target.clone(), link.clone()));
            }
        }
    });
    address
}

async fn forward(mut client: TcpStream, target: String, mut link: watch::Receiver<Link>) -> std::io::Result<()> {
    let mut node = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((mut requests, mut to_client), (mut responses, mut to_node)) = (client.split(), node.split());
    let upstream = async { copy(&mut requests, &mut to_node).await.map(drop) };
    let downstream = async {
        let mut buffer = vec![0; 1 << 16];
        while *link.borrow_and_update() == Link::Connected {
            tokio::select! {
                biased;
                changed = link.changed() => changed.map_err(std::io::Error::other)?,
                count = responses.read(&mut buffer) => match count? {
                    0 => return Ok(()),
                    count => to_client.write_all(&buffer[..count]).await?,
                },
            }
        }
        // The stream has a gap, so the connection closes when the fault ends.
        let mut discard_sink = sink();
        tokio::select! {
            _ = link.wait_for(|link| *link != Link::LosingResponses) => Ok(()),
            result = copy(&mut responses, &mut discard_sink) => result.map(drop),
        }
    };
    tokio::select! {
        biased;
        result = downstream => result,
        result = upstream => result,
    }
}

/// Starts a node that advertises an address without service, so that no client can bypass its proxy.
pub async fn start_node() -> Cluster {
    let dead_address = start_proxy(String::new(), watch::channel(Link::Partitioned).1).await;
    let cluster = Cluster::start_with(1, &[&format!("--client-advertise={dead_address}")]);
    cluster.client().revision().await.unwrap();
    cluster
}

/// Runs a `danube-raft` command against the cluster.
pub fn run(cluster: &Cluster, command: &str) {
    let command = format!("{command} --endpoints {}", cluster.endpoints());
    danube_raft(cluster.directory.path(), &command.split(' ').collect::<Vec<_>>());
}

/// Stops the node, runs a shell command next to its data directory `0`, and leaves the node stopped.
pub fn edit_data(cluster: &mut Cluster, script: &str) {
    cluster.nodes[0].kill();
    let mut shell = Command::new("sh");
    let status = shell.args(["-c", script]).current_dir(&cluster.directory).status();
    assert!(status.unwrap().success());
}

#[derive(Debug)]
pub struct Broker {
    pub inner: danube::Broker,
    pub store: Store,
    pub id: u64,
    client: Client,
    link: watch::Sender<Link>,
    stop_message: Arc<Mutex<Option<String>>>,
}

impl Broker {
    /// Starts a broker that is no member, in the directory `name` next to the node's.
    pub async fn start(cluster: &Cluster, name: &str) -> Broker {
        Broker::try_start(cluster, name).await.unwrap()
    }

    pub async fn start_voter(cluster: &Cluster, name: &str) -> Broker {
        let broker = Broker::start(cluster, name).await;
        timeout(WAIT_LIMIT, broker.inner.bootstrap()).await.unwrap().unwrap();
        broker
    }

    pub async fn try_start(cluster: &Cluster, name: &str) -> Result<Broker> {
        Broker::try_start_at(cluster.endpoints(), &cluster.directory.path().join(name)).await
    }

    pub async fn try_start_at(node_endpoint: String, directory: &Path) -> Result<Broker> {
        let (link, state) = watch::channel(Link::Connected);
        let endpoint = start_proxy(node_endpoint, state).await;
        let builder = Client::builder(&endpoint).key_file("").timeout(REQUEST_TIMEOUT);
        let client = builder.build().unwrap();

        let stop_message = Arc::new(Mutex::new(None));
        let slot = stop_message.clone();
        let on_stop = move |error: &Error| *slot.lock().unwrap() = Some(error.to_string());
        let start = danube::Broker::start(&client, directory, on_stop);
        let inner = timeout(WAIT_LIMIT, start).await.unwrap()?;
        Ok(Broker {
            store: inner.store.clone(),
            id: inner.leadership.broker_id(),
            inner,
            client,
            link,
            stop_message,
        })
    }

    /// Drops the broker, and waits until its tasks have released its directory.
    pub async fn stop(self, cluster: &Cluster, name: &str) {
        drop(self);
        let directory = std::fs::File::open(cluster.directory.path().join(name)).unwrap();
        let lock = rustix::fs::FlockOperation::NonBlockingLockExclusive;
        wait_until(WAIT_LIMIT, || rustix::fs::flock(&directory, lock).is_ok()).await;
        // A child process that another test is starting may hold a copy of the descriptor.
        rustix::fs::flock(&directory, rustix::fs::FlockOperation::Unlock).unwrap();
    }

    pub fn set_link(&self, link: Link) {
        self.link.send_replace(link);
    }

    pub fn is_leader(&self) -> bool {
        self.inner.leadership.is_leader()
    }

    pub async fn put(&self, key: &str, value: impl Into<Value>) {
        self.store.put(key, value.into()).await.unwrap();
    }

    pub async fn get(&self, key: &str) -> Option<Value> {
        let entry = self.store.get(key).await.unwrap()?;
        Some(serde_json::from_slice(entry.value()).unwrap())
    }

    pub async fn watch(&self, prefix: &str) -> Changes {
        Box::pin(self.store.watch(prefix).await.unwrap())
    }

    /// Returns after the client has given up on every request that is in flight now. The link must be down.
    pub async fn outlast_request_timeout(&self) {
        for _ in 0..2 {
            self.client.revision().await.unwrap_err();
        }
    }

    pub fn stop_message(&self) -> Option<String> {
        self.stop_message.lock().unwrap().clone()
    }

    pub async fn wait_for_stop(&self) -> String {
        wait_until(WAIT_LIMIT, || self.stop_message().is_some()).await;
        self.stop_message().unwrap()
    }
}

pub type Changes = std::pin::Pin<Box<dyn Stream<Item = std::result::Result<Change, Lagged>> + Send>>;

/// Returns the key and the value of the next change.
pub async fn next_change(changes: &mut Changes) -> (String, Option<Value>) {
    let change = timeout(WAIT_LIMIT, changes.next()).await.unwrap().unwrap().unwrap();
    let value = change.value.map(|value| serde_json::from_slice(&value).unwrap());
    (change.key, value)
}

pub async fn read_json(client: &Client, key: &str) -> Option<Value> {
    let record = client.get(key).await.unwrap()?;
    Some(serde_json::from_slice(&record.value).unwrap())
}

/// Returns an item of a transaction's conditions or writes.
pub fn item(key: &str, value: Option<impl Into<Value>>) -> (String, Option<Value>) {
    (key.to_owned(), value.map(Into::into))
}

pub const ABSENT: Option<Value> = None;
