//! A mirror that reports its changes, and lets its owner check each new connection.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::View;
use crate::error::Result;
use crate::record::{Event, Kind, Record};

/// Runs on the I/O thread, so it must not block.
pub(crate) trait Listener: Send + Sync + std::fmt::Debug {
    /// Runs before the mirror takes a listing, or the first changes after a disconnection. An error rejects them.
    fn verify(&self) -> BoxFuture<'_, Result<()>>;

    /// Receives the changes up to `revision`, once reads reflect them.
    fn deliver(&self, revision: u64, events: Vec<Event>);
}

#[cfg(feature = "danube")]
impl super::MirrorRequest<'_> {
    pub(crate) fn with_listener(mut self, listener: Arc<dyn Listener>) -> Self {
        self.listener = Some(listener);
        self
    }
}

/// Returns the events that turn the old records into the new. A recreated key gets a delete and a put.
pub(super) fn net_changes(old_view: &View, new_view: &View) -> Vec<Event> {
    let event = |kind, record| Event {
        kind,
        record,
        previous: None,
    };
    let find = |view: &View, key: &str| view.entries.get(key).map(|entry| Arc::clone(&entry.0));

    let mut events = Vec::new();
    for old_record in old_view.entries.iter().map(|entry| &entry.0) {
        let new_record = find(new_view, &old_record.key);
        if new_record.is_none_or(|record| record.create_revision != old_record.create_revision) {
            // The true revision is unknown. This value sorts the delete before any put that has recreated the key.
            let record = Record {
                key: old_record.key.clone(),
                mod_revision: old_view.revision + 1,
                ..Record::default()
            };
            events.push(event(Kind::Delete, record));
        }
    }

    for new_record in new_view.entries.iter().map(|entry| &entry.0) {
        if new_record.mod_revision > old_view.revision && old_view.covers(&new_record.key) {
            events.push(event(Kind::Put, Record::clone(new_record)));
        }
    }
    events.sort_by_key(|event| event.record.mod_revision);
    events
}
