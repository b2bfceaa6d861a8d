//! A broker's watches. The mirror feeds them, so they cost the nodes nothing, and reads already reflect each change.

use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use futures_util::stream::{unfold, Stream};
use tokio::sync::broadcast::{self, error::RecvError};

use super::history::History;
use super::key_space::to_danube_key;
use super::outage::{is_outage, retry};
use crate::error::Result;
use crate::mirror::{Listener, Mirror};
use crate::mutex::lock_mutex;
use crate::record::{Event, Kind};

/// The number of changes that a watch buffers. The embedded store has 256, but delivers in smaller bursts.
const MAX_BUFFERED_CHANGES: usize = 4_096;

/// A put or a delete of one of Danube's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: String,
    /// The JSON text of the new value, or `None` after a delete.
    pub value: Option<Vec<u8>>,
    /// The revision of the change.
    pub revision: u64,
    /// The number of puts since the key was created.
    pub version: u64,
}

/// The number of changes that a slow consumer has missed. Its watch continues with later changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lagged(pub u64);

#[derive(Debug)]
pub(super) struct Watches {
    history: Arc<History>,
    /// The prefix and the channel of each watch.
    senders: Mutex<Vec<(String, broadcast::Sender<Change>)>>,
}

impl Watches {
    pub fn new(history: Arc<History>) -> Watches {
        Watches {
            history,
            senders: Mutex::default(),
        }
    }

    /// Returns the changes under `prefix` that the mirror does not reflect yet.
    pub fn open(&self, prefix: &str, mirror: &Mirror) -> impl Stream<Item = std::result::Result<Change, Lagged>> {
        let (sender, receiver) = broadcast::channel(MAX_BUFFERED_CHANGES);
        lock_mutex(&self.senders).push((prefix.to_owned(), sender));
        // The mirror publishes a revision before its changes, so some older ones may still arrive.
        let seen_revision = mirror.revision();

        unfold(receiver, move |mut receiver| async move {
            loop {
                match receiver.recv().await {
                    Ok(change) if change.revision <= seen_revision => {}
                    Ok(change) => return Some((Ok(change), receiver)),
                    Err(RecvError::Lagged(count)) => return Some((Err(Lagged(count)), receiver)),
                    Err(RecvError::Closed) => return None,
                }
            }
        })
    }
}

impl Listener for Watches {
    fn verify(&self) -> BoxFuture<'_, Result<()>> {
        let verification = retry("update the metadata", is_outage, || self.history.verify());
        Box::pin(async { self.history.run_unless_stopped(verification).await.map(drop) })
    }

    fn deliver(&self, revision: u64, events: Vec<Event>) {
        if self.history.record_changes(revision, &events).is_err() || self.history.ensure_running().is_err() {
            return;
        }

        let mut senders = lock_mutex(&self.senders);
        senders.retain(|(_, sender)| sender.receiver_count() > 0);
        for Event { kind, record, .. } in &events {
            for (prefix, sender) in senders.iter() {
                let Some(key) = to_danube_key(&record.key, prefix) else {
                    continue;
                };
                let _ = sender.send(Change {
                    key: key.to_owned(),
                    value: (*kind == Kind::Put).then(|| record.value.clone()),
                    revision: record.mod_revision,
                    version: record.version,
                });
            }
        }
    }
}
