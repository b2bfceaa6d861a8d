//! A single node, and brokers whose network connection to it can fail.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use danube_core::metadata::{MetaOptions, MetadataStore as _, Result, WatchEvent, WatchStream};
use danube_raft_client::danube::Store;
use danube_raft_client::Client;
use futures_util::StreamExt as _;
use serde_json::{json, Value};
use tokio::io::{copy, sink, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::support::{wait_until, Cluster};

pub const ASSIGNMENTS: &str = "/cluster/brokers/1";
pub const ASSIGNMENT: &str = "/cluster/brokers/1/default/t";
pub const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// The request timeout of a broker's client.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
const SLOW_LINK_DELAY: Duration = Duration::from_millis(110);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Connected,
    /// Each request is delayed by [`SLOW_LINK_DELAY`].
    Slow,
    /// Open connections deliver requests but no responses.
    LosingResponses,
    Partitioned,
}

impl Link {
    fn is_up(self) -> bool {
        matches!(self, Link::Connected | Link::Slow)
    }
}

/// Listens on a free port, and returns its address.
async fn start_proxy(target: String, link: watch::Receiver<Link>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            if link.borrow().is_up() {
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
    let upstream_link = link.clone();
    let upstream = async {
        let mut buffer = vec![0; 1 << 20];
        while requests.peek(&mut [0]).await? > 0 {
            if *upstream_link.borrow() == Link::Slow {
                sleep(SLOW_LINK_DELAY).await;
            }
            let count = requests.read(&mut buffer).await?;
            to_node.write_all(&buffer[..count]).await?;
        }
        Ok(())
    };
    let downstream = async {
        let mut buffer = vec![0; 1 << 16];
        while link.borrow_and_update().is_up() {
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

#[derive(Clone)]
pub struct Broker {
    pub store: Store,
    link: watch::Sender<Link>,
    stop_message: Arc<Mutex<Option<String>>>,
}

impl Broker {
    pub async fn start(cluster: &Cluster) -> Broker {
        Broker::start_with_timeout(cluster, REQUEST_TIMEOUT).await
    }

    pub async fn start_with_timeout(cluster: &Cluster, request_timeout: Duration) -> Broker {
        let (link, state) = watch::channel(Link::Connected);
        let endpoint = start_proxy(cluster.endpoints(), state).await;
        let client = Client::builder(&endpoint).key_file("").timeout(request_timeout);
        let stop_message = Arc::new(Mutex::new(None));
        let slot = stop_message.clone();
        let on_stop = move |error: danube_raft_client::Error| *slot.lock().unwrap() = Some(error.to_string());
        let store = Store::open_with_stop_handler(&client.build().unwrap(), on_stop).await;
        Broker {
            store: store.unwrap(),
            link,
            stop_message,
        }
    }

    pub fn set_link(&self, link: Link) {
        self.link.send_replace(link);
    }

    pub async fn put(&self, key: &str, value: impl Into<Value>) -> Result<()> {
        self.store.put(key, value.into(), MetaOptions::None).await
    }

    pub async fn register(&self, broker_id: u64, ttl: Duration) {
        let key = format!("/cluster/register/{broker_id}");
        self.store.put_with_ttl(&key, Value::Null, ttl).await.unwrap();
    }

    pub async fn watch(&self, prefix: &str) -> WatchStream {
        timeout(WAIT_LIMIT, self.store.watch(prefix)).await.unwrap().unwrap()
    }

    /// Returns after the client has given up on every request that is in flight now. The link must be down.
    pub async fn outlast_request_timeout(&self) {
        for _ in 0..2 {
            self.store.client().revision().await.unwrap_err();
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

pub async fn read_json(client: &Client, key: &str) -> Option<Value> {
    let record = client.get(key).await.unwrap()?;
    Some(serde_json::from_slice(&record.value).unwrap())
}

pub async fn next_event(events: &mut WatchStream) -> WatchEvent {
    timeout(WAIT_LIMIT, events.next()).await.unwrap().unwrap().unwrap()
}

/// Asserts that a stopped broker gets no further event, and can neither read nor write.
pub async fn assert_stopped(broker: &Broker, mut events: WatchStream, evidence: &str) {
    while let Some(event) = timeout(WAIT_LIMIT, events.next()).await.unwrap() {
        assert!(event.is_err(), "{event:?}");
    }
    let message = broker.wait_for_stop().await;
    assert!(message.contains(evidence), "{message}");
    let store = &broker.store;
    let errors = [
        broker.put("/stale/put", 1).await.err(),
        store.put_with_ttl("/stale/ttl", json!(1), WAIT_LIMIT).await.err(),
        store.delete(ASSIGNMENT).await.err(),
        store.allocate_monotonic_id("stale").await.err(),
        store.get(ASSIGNMENT, MetaOptions::None).await.err(),
        store.watch("/").await.err(),
    ];
    assert!(errors
        .iter()
        .all(|error| error.as_ref().unwrap().to_string().contains(evidence)));
}
