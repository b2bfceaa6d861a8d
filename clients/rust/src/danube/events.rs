//! The events of a broker's watch.
//!
//! The watch restarts after a gap, and the mirror has caught up with every event that it delivers.
//!
//! The delete of an assignment is dangerous: unless the topic has an unload marker, Danube responds by deleting the topic's messages and
//! cursors. That event is therefore delivered only if a broker made the delete, in the history that this broker has written to.

use std::collections::VecDeque;

use danube_core::metadata::{MetadataError, WatchEvent};
use tokio::time::sleep;

use super::assignment::{assignment_of, is_unload_marker, BROKERS, UNASSIGNED};
use super::outage::{retry, RETRY_DELAY};
use super::receipt::{has_legacy_broker, RECEIPTS};
use super::store::{signed, Store};
use crate::error::{Error, Reason, Result};
use crate::record::{Event, Kind, Record};
use crate::watch::Watch;

pub(super) struct Events {
    store: Store,
    prefix: String,
    watch: Watch,
    /// The undelivered events, each with whether its revision contains a receipt.
    pending: VecDeque<(Event, bool)>,
}

impl Events {
    pub async fn open(store: &Store, prefix: &str) -> Result<Events> {
        let mut request = store.client().watch(prefix);
        let has_assignments = prefix.starts_with(BROKERS) || BROKERS.starts_with(prefix);
        if has_assignments && !RECEIPTS.starts_with(prefix) {
            request = request.and(RECEIPTS);
        }
        Ok(Events {
            watch: request.await?,
            store: store.clone(),
            prefix: prefix.to_owned(),
            pending: VecDeque::new(),
        })
    }

    /// Returns the next event, or the error that reports a gap.
    pub async fn next(&mut self) -> std::result::Result<WatchEvent, MetadataError> {
        loop {
            while let Some((event, has_receipt)) = self.pending.pop_front() {
                if self.should_deliver(&event, has_receipt).await {
                    // The broker may read related keys when it handles the event.
                    self.store.wait_for_mirror(event.record.mod_revision).await;
                    return Ok(event.into());
                }
            }
            match self.watch.changes().await {
                Some(Ok(events)) => self.enqueue(events),
                Some(Err(error)) => return Err(self.restart(&error.to_string()).await),
                None => return Err(self.restart("the stream closed").await),
            }
        }
    }

    /// Takes the events of complete revisions.
    fn enqueue(&mut self, events: Vec<Event>) {
        let is_receipt = |event: &&Event| event.kind == Kind::Put && event.record.key.starts_with(RECEIPTS);
        let receipts = events.iter().filter(is_receipt);
        let revisions: Vec<u64> = receipts.map(|event| event.record.mod_revision).collect();
        for event in events {
            if event.record.key.starts_with(&self.prefix) {
                let has_receipt = revisions.binary_search(&event.record.mod_revision).is_ok();
                self.pending.push_back((event, has_receipt));
            }
        }
    }

    async fn should_deliver(&self, event: &Event, has_receipt: bool) -> bool {
        let record = &event.record;
        let Some((_, topic)) = assignment_of(&record.key).filter(|_| event.kind == Kind::Delete) else {
            return true;
        };
        let (history, purpose) = (self.store.history(), format!("verify the delete of {}", record.key));
        let is_running = |_: &Error| history.ensure_running().is_ok();
        let is_safe = || self.is_safe_unassignment(record, topic, has_receipt);
        retry(&purpose, is_running, is_safe).await.unwrap_or(false)
    }

    /// Whether Danube can handle the delete of an assignment. Stops the broker if the delete is evidence of a changed history.
    async fn is_safe_unassignment(&self, deleted: &Record, topic: &str, has_receipt: bool) -> Result<bool> {
        let (history, mirror) = (self.store.history(), self.store.mirror());
        history.verify().await?;
        mirror.wait(deleted.mod_revision).await?;
        if !has_receipt && !has_legacy_broker(mirror)? {
            let key = &deleted.key;
            let evidence = format!("a client other than a broker, such as `danube-raft restore`, deleted {key}");
            return Err(history.report_change(&evidence));
        }
        let marker_key = format!("{UNASSIGNED}{topic}");
        let was_unload = match self.store.client().get(&marker_key).at(deleted.mod_revision).await {
            Err(Error::Rejected(Reason::Compacted, _)) => false,
            marker => is_unload_marker(marker?.as_ref()),
        };
        // Danube reads the marker only when it handles the event. Without the marker, it would mistake the unload for a deletion.
        if was_unload && !is_unload_marker(mirror.get(&marker_key)?.as_deref()) {
            tracing::error!(
                "topic {topic} moved to another broker before this broker unloaded it; restart this broker"
            );
            return Ok(false);
        }
        Ok(true)
    }

    /// Replaces the watch, and returns the error that makes the broker reload its state.
    async fn restart(&mut self, cause: &str) -> MetadataError {
        tracing::warn!("restarting the watch on {:?}: {cause}", self.prefix);
        *self = loop {
            match Events::open(&self.store, &self.prefix).await {
                Ok(events) => break events,
                Err(error) => tracing::warn!("failed to restart the watch on {:?}, retrying: {error}", self.prefix),
            }
            sleep(RETRY_DELAY).await;
        };
        // The new watch starts before the broker reloads its state, so no change is missed.
        self.store.wait_for_mirror(self.watch.revision()).await;
        // Danube's brokers match the word "lagged".
        MetadataError::WatchError("watch lagged: events may have been missed; reload the watched keys".to_owned())
    }
}

impl From<Event> for WatchEvent {
    fn from(event: Event) -> WatchEvent {
        let Record {
            key,
            value,
            mod_revision,
            version,
            ..
        } = event.record;
        let (key, mod_revision, version) = (key.into_bytes(), Some(signed(mod_revision)), Some(signed(version)));
        match event.kind {
            Kind::Put => WatchEvent::Put {
                key,
                value,
                mod_revision,
                version,
            },
            Kind::Delete => WatchEvent::Delete {
                key,
                mod_revision,
                version,
            },
        }
    }
}
