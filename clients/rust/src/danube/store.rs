//! A broker's store: the parts that its reads, writes and watches share. `operations.rs` implements Danube's trait.

use std::sync::Arc;

use tokio::time::Instant;

use super::assignment::Assignments;
use super::history::{exit_process, History};
use super::key_space::first_segment;
use super::keys::ROOT_PREFIX;
use super::listing::StartupListing;
use super::outage::{is_outage, retry};
use super::registration::Registration;
use super::writer::Writer;
use crate::client::Client;
use crate::error::{Error, Reason};
use crate::mirror::Mirror;

/// A Danube `MetadataStore` backed by danube-raft. Clones share the mirror and the connections.
///
/// - Reads are served from memory. They reflect this broker's completed writes and all events delivered to its watches.
/// - The first use of a key outside `/` loads the keys that share its first segment, and waits for the nodes.
/// - A write that Danube does not repeat waits for as long as the nodes are down, and continues if its caller is
///   cancelled.
/// - During an outage, the put of a subscription's cursor returns early and completes later, so that message delivery
///   continues.
/// - Retried writes are deduplicated. A delayed write fails if another client has changed its key in the meantime.
/// - Opening a watch waits for as long as the nodes are down.
/// - After a gap, a watch yields an error that contains "lagged" and continues with new events.
/// - A broker's registration is retried for as long as the nodes are down, so an outage does not drain the broker.
/// - Each renewal of a registration is a put event, unless the store is full.
/// - A broker's first watch of its own assignments continues from its first listing of them.
/// - Assigning a topic and deleting its key in `/cluster/unassigned` is one transaction, so no topic gets two brokers.
/// - Rebalancing unloads a reliable topic from its old broker, which would otherwise delete the topic's messages.
/// - The broker stops if the store's history changes, or if its topics have failed over. See [`Store::open`].
#[derive(Clone, Debug)]
pub struct Store {
    pub(super) client: Client,
    pub(super) mirror: Mirror,
    pub(super) assignments: Arc<Assignments>,
    pub(super) registration: Arc<Registration>,
    pub(super) history: Arc<History>,
    pub(super) startup_listing: Arc<StartupListing>,
    pub(super) writer: Writer,
    pub(super) opened_at: Instant,
}

/// Returns a client that reads from one node, like Danube's embedded store. It skips keys that are not valid UTF-8,
/// because a key of another application must not keep the brokers from starting.
pub(super) fn local_reader(client: &Client) -> Client {
    client.skip_non_utf8_keys().with_session_reads()
}

impl Store {
    /// Opens the store and loads all metadata.
    ///
    /// While no node is available, this logs a warning and keeps waiting. Use `tokio::time::timeout` to set a limit.
    /// From then on, `client` and its clones never switch to another cluster.
    ///
    /// # Process exit
    /// If the store is later restored or recovered, rejects the access key, or has moved the broker's topics while it
    /// was unresponsive, the broker's topics may no longer match the metadata. The store then logs the cause and
    /// **exits the process** with [`super::STALE_BROKER_EXIT_CODE`]. To shut down in another way, use
    /// [`Store::open_with_stop_handler`].
    ///
    /// # Errors
    /// Returns an error if the nodes reject the request, for example because authentication fails, or if the endpoints
    /// belong to two clusters.
    pub async fn open(client: &Client) -> crate::Result<Store> {
        Store::open_with_stop_handler(client, |error| exit_process(&error)).await
    }

    /// Opens the store like [`Store::open`], but calls `on_stop` with the cause instead of exiting the process.
    ///
    /// The handler must not block, and must make the broker stop serving its topics. From then on, every operation
    /// fails, and every watch yields the cause and closes. To continue, open a new store with a new client.
    ///
    /// # Errors
    /// Fails like [`Store::open`].
    pub async fn open_with_stop_handler(
        client: &Client,
        on_stop: impl FnOnce(Error) + Send + 'static,
    ) -> crate::Result<Store> {
        let should_retry = |error: &Error| {
            is_outage(error) && !matches!(error, Error::Fatal(_) | Error::Rejected(Reason::ClusterIdMismatch, _))
        };
        let reader = local_reader(client);
        retry("load the metadata", should_retry, || reader.revision()).await?;
        client.0.session.pin_cluster();
        let mirror = retry("load the metadata", should_retry, || reader.mirror(ROOT_PREFIX)).await?;

        let history = Arc::new(History::new(client.clone(), Box::new(on_stop)));
        let registration = Arc::new(Registration::new(mirror.clone()));
        Ok(Store {
            client: client.clone(),
            assignments: Arc::new(Assignments::new(mirror.clone(), registration.clone())),
            writer: Writer::start(client, &mirror, &history),
            startup_listing: Arc::default(),
            opened_at: Instant::now(),
            mirror,
            registration,
            history,
        })
    }

    /// Returns the underlying client.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the mirror that serves the store's reads. It omits keys that are not valid UTF-8.
    #[must_use]
    pub fn mirror(&self) -> &Mirror {
        &self.mirror
    }

    /// Returns the mirror once it covers a stored key or prefix, unless the broker has been stopped.
    pub(super) async fn mirror_for(&self, key: &str) -> crate::Result<&Mirror> {
        self.history.ensure_running()?;
        if !self.mirror.covers(key) {
            let load = retry("load the metadata", is_outage, || {
                self.mirror.add_prefix(first_segment(key))
            });
            // The future is large, and nearly every call skips it.
            Box::pin(self.history.run_unless_stopped(load)).await?;
        }
        Ok(&self.mirror)
    }

    /// Waits until the mirror has reached a revision, for as long as the nodes are down.
    pub(super) async fn wait_for_mirror(&self, revision: u64) -> crate::Result<()> {
        let catch_up = retry("update the metadata", is_outage, || self.mirror.wait(revision));
        self.history.run_unless_stopped(catch_up).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use danube_core::metadata::{MetaOptions, MetadataStore as _};
    use rmpv::Value;
    use tokio::time::timeout;

    use super::*;
    use crate::watch::tests::{listing, FakeNode};
    use crate::wire::zmtp::tests::WAIT_LIMIT;

    /// Applies every transaction at revision 5, and reports that the watches have reached `watch_revision`.
    async fn serve(node: &mut FakeNode, watch_revision: u64) -> ! {
        loop {
            let request = node.next().await;
            match &*request.op {
                "range" => node.respond(request.id, listing("/a", 4)).await,
                "watch_progress" => {
                    let watch = request.arguments[0].as_u64().unwrap();
                    node.send_progress(watch, watch_revision).await;
                }
                "txn" => {
                    let written = Value::Array(vec![5.into(), 1.into(), Value::Nil]);
                    let outputs = Value::Array(vec![written; 2]);
                    node.respond(request.id, vec![true.into(), outputs]).await;
                }
                _ => {}
            }
        }
    }

    #[tokio::test]
    async fn put_does_not_succeed_before_reads_reflect_it() {
        let mut node = FakeNode::start().await;
        let client = node.client();
        let mut put = tokio::spawn(async move {
            let store = Store::open_with_stop_handler(&client, drop).await.unwrap();
            store.put("/topics/a", 1.into(), MetaOptions::None).await
        });
        for (watch_revision, limit, expected) in [(4, Duration::from_secs(7), false), (5, WAIT_LIMIT, true)] {
            let is_completed = tokio::select! {
                never = serve(&mut node, watch_revision) => never,
                result = timeout(limit, &mut put) => result.map(|result| result.unwrap().unwrap()).is_ok(),
            };
            assert_eq!(is_completed, expected);
        }
    }
}
