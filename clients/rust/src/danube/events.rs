//! The events of a broker's watch.
//!
//! The watch restarts after a gap, and the mirror has caught up with every event that it delivers.
//!
//! The delete of an assignment is dangerous: unless the topic has an unload marker, Danube responds by deleting the
//! topic's messages and cursors. That event is therefore delivered only if a broker made the delete, in the history
//! that this broker has written to, and the topic has not moved on without this broker. Otherwise the broker is
//! stopped, because it cannot drop a topic in any other way.

use std::collections::{BTreeMap, VecDeque};

use danube_core::metadata::{MetadataError, WatchEvent};

use super::conversion::to_metadata_error;
use super::key_space::{escaped_prefix, to_danube_key};
use super::keys::{
    is_broker_prefix, is_unload_marker, parse_assignment, read_json, registered_broker, UNASSIGNED_PREFIX,
};
use super::listing::Listing;
use super::outage::{is_outage, retry};
use super::receipt::{has_legacy_broker, RECEIPTS_PREFIX};
use super::store::{local_reader, Store};
use crate::client::Client;
use crate::error::{Error, Reason, Result};
use crate::record::{Event, Kind, Record};
use crate::watch::{Watch, WatchRequest};

pub(super) struct EventStream {
    store: Store,
    prefix: String,
    watch: Watch,
    /// The undelivered events, each with whether its revision contains a receipt.
    pending_events: VecDeque<(Event, bool)>,
    /// The `create_revision` of each of the broker's assignments, as of the last delivered event. Empty unless this is
    /// its own watch.
    assignments: BTreeMap<String, u64>,
}

fn watch_request<'a>(client: &'a Client, prefix: &str) -> WatchRequest<'a> {
    let request = client.watch(prefix);
    if is_broker_prefix(prefix) {
        return request.and(RECEIPTS_PREFIX);
    }
    match escaped_prefix(prefix) {
        Some(escaped_prefix) => request.and(&escaped_prefix),
        None => request,
    }
}

impl EventStream {
    /// Waits for as long as the nodes are down, because a broker that fails to open its watch runs on and never loads a
    /// topic.
    pub async fn open(store: &Store, prefix: &str) -> Result<EventStream> {
        let operation_name = format!("watch {prefix}");
        let is_own_watch = store.registration.is_own_prefix(prefix);
        let listing = if is_own_watch {
            store.startup_listing.take()
        } else {
            None
        };
        let open = || EventStream::try_open(store, prefix, listing.as_ref());
        retry(&operation_name, is_outage, open).await
    }

    async fn try_open(store: &Store, prefix: &str, listing: Option<&Listing>) -> Result<EventStream> {
        let client = local_reader(store.client());
        let mut assignments = BTreeMap::new();
        let mut request = watch_request(&client, prefix);
        if let Some(listing) = listing {
            assignments.clone_from(&listing.assignments);
            request = request.from(listing.revision + 1);
        }
        let watch = request.await?;
        if listing.is_none() && is_broker_prefix(prefix) {
            let records = client.range(prefix).at(watch.revision()).await?.records;
            assignments = Listing::new(watch.revision(), records.iter()).assignments;
        }
        Ok(EventStream {
            store: store.clone(),
            prefix: prefix.to_owned(),
            watch,
            pending_events: VecDeque::new(),
            assignments,
        })
    }

    /// Returns the next event, or the error that reports a gap or a stop of the broker.
    pub async fn next(&mut self) -> std::result::Result<WatchEvent, MetadataError> {
        loop {
            if let Some((event, has_receipt)) = self.pending_events.pop_front() {
                let is_repeated_assignment =
                    event.kind == Kind::Put && self.assignments.contains_key(&event.record.key);
                self.track_assignment(&event, has_receipt)
                    .await
                    .map_err(to_metadata_error)?;
                // The broker may read related keys when it handles the event.
                let catch_up = self.store.wait_for_mirror(event.record.mod_revision);
                catch_up.await.map_err(to_metadata_error)?;

                if self.is_withheld_expiry(&event) {
                    continue;
                }
                if is_repeated_assignment && self.is_broker_inactive().map_err(to_metadata_error)? {
                    // Danube would reject the assignment by deleting it, and with it the topic that it has loaded.
                    continue;
                }
                return Ok(event.into());
            }

            match self.watch.changes().await {
                Some(Ok(events)) => self.enqueue(events),
                Some(Err(Error::Rejected(Reason::ClusterIdMismatch, _))) => {
                    if let Err(error) = self.resume_watch().await {
                        return Err(self.restart_watch(&error.to_string()).await);
                    }
                }
                Some(Err(error)) => return Err(self.restart_watch(&error.to_string()).await),
                None => return Err(self.restart_watch("the stream closed").await),
            }
        }
    }

    /// Whether the event is the expiry of a registration that this broker must not act on.
    fn is_withheld_expiry(&self, event: &Event) -> bool {
        let Some(broker) = registered_broker(&event.record.key) else {
            return false;
        };
        event.kind == Kind::Delete && self.store.registration.should_withhold_expiry(broker)
    }

    /// Whether the broker whose assignments this stream watches is draining or drained.
    fn is_broker_inactive(&self) -> Result<bool> {
        let state = read_json(&self.store.mirror, &format!("{}/state", self.prefix))?;
        Ok(state["mode"].as_str().is_some_and(|mode| mode != "active"))
    }

    /// Takes the events of complete revisions.
    fn enqueue(&mut self, events: Vec<Event>) {
        let is_receipt = |event: &&Event| event.kind == Kind::Put && event.record.key.starts_with(RECEIPTS_PREFIX);
        let receipts = events.iter().filter(is_receipt);
        let receipt_revisions: Vec<u64> = receipts.map(|event| event.record.mod_revision).collect();
        for mut event in events {
            if let Some(key) = to_danube_key(&event.record.key, &self.prefix).map(str::to_owned) {
                event.record.key = key;
                let has_receipt = receipt_revisions.binary_search(&event.record.mod_revision).is_ok();
                self.pending_events.push_back((event, has_receipt));
            }
        }
    }

    /// Applies an event to the known assignments. Fails only if the broker has been stopped.
    async fn track_assignment(&mut self, event: &Event, has_receipt: bool) -> Result<()> {
        if !is_broker_prefix(&self.prefix) {
            return Ok(());
        }
        let record = &event.record;
        let Some((_, topic)) = parse_assignment(&record.key) else {
            return Ok(());
        };
        if event.kind == Kind::Put {
            self.assignments.insert(record.key.clone(), record.create_revision);
            return Ok(());
        }

        self.assignments.remove(&record.key);
        let history = &self.store.history;
        let operation_name = format!("verify the delete of {}", record.key);
        let is_running = |_: &Error| history.ensure_running().is_ok();
        let verify = || self.verify_unassignment(record, topic, has_receipt);
        retry(&operation_name, is_running, verify).await
    }

    /// Stops the broker unless Danube can handle the delete of an assignment.
    async fn verify_unassignment(&self, deleted: &Record, topic: &str, has_receipt: bool) -> Result<()> {
        let history = &self.store.history;
        let mirror = &self.store.mirror;
        history.verify().await?;
        mirror.wait(deleted.mod_revision).await?;

        if !has_receipt && !has_legacy_broker(mirror)? {
            let key = &deleted.key;
            let change_evidence = format!("a client other than a broker, such as `danube-raft restore`, deleted {key}");
            return Err(history.report_history_change(&change_evidence));
        }
        if self.has_topic_moved(topic, deleted.mod_revision).await? {
            let cause = format!("topic {topic} has moved while this broker was unresponsive or partitioned");
            return Err(history.report_lost_topic(&cause));
        }
        Ok(())
    }

    /// Whether Danube would mistake the delete of an assignment at `revision` for the deletion of a topic that still
    /// exists.
    async fn has_topic_moved(&self, topic: &str, revision: u64) -> Result<bool> {
        let marker_key = format!("{UNASSIGNED_PREFIX}{topic}");
        let marker_at_delete = local_reader(self.store.client()).get(&marker_key).at(revision).await;
        // Danube reads the marker only when it handles the event.
        let is_unloading = is_unload_marker(self.store.mirror().get(&marker_key)?.as_deref());
        Ok(match marker_at_delete {
            Err(Error::Rejected(Reason::Compacted, _)) => {
                !is_unloading && self.store.assignments.is_assigned_or_marked(topic)
            }
            // A failover deletes the assignment and writes the marker in one transaction.
            Ok(Some(marker)) if marker.mod_revision == revision => true,
            marker => is_unload_marker(marker?.as_ref()) && !is_unloading,
        })
    }

    /// Continues the watch without a gap, once the endpoints lead to the broker's own cluster again.
    async fn resume_watch(&mut self) -> Result<()> {
        let client = local_reader(self.store.client());
        let operation_name = format!("resume the watch on {}", self.prefix);
        let request = watch_request(&client, &self.prefix).from(self.watch.revision() + 1);
        self.watch = retry(&operation_name, is_outage, || request.clone()).await?;
        Ok(())
    }

    /// Replaces the watch, and returns the error that makes the broker reload its state.
    async fn restart_watch(&mut self, cause: &str) -> MetadataError {
        tracing::warn!("restarting the watch on {:?}: {cause}", self.prefix);
        let operation_name = format!("restart the watch on {}", self.prefix);
        let open = || EventStream::try_open(&self.store, &self.prefix, None);
        let new_stream = match retry(&operation_name, |_| true, open).await {
            Ok(new_stream) => new_stream,
            Err(error) => return to_metadata_error(error),
        };

        // Danube does not reload its assignments, so it would keep serving a topic that it has lost.
        let mut old_assignments = std::mem::replace(self, new_stream).assignments;
        old_assignments.retain(|key, revision| self.assignments.get(key) != Some(revision));
        if let Some((_, topic)) = old_assignments.keys().find_map(|key| parse_assignment(key)) {
            let cause = format!("it lost topic {topic} during a gap in its watch ({cause})");
            return to_metadata_error(self.store.history.report_lost_topic(&cause));
        }

        // The new watch starts before the broker reloads its state, so no change is missed.
        if let Err(error) = self.store.wait_for_mirror(self.watch.revision()).await {
            return to_metadata_error(error);
        }
        // Danube's brokers match the word "lagged".
        MetadataError::WatchError("watch lagged: events may have been missed; reload the watched keys".to_owned())
    }
}
