//! Assigning topics to brokers, reliably across outages and changes of the leading broker.
//!
//! Danube marks a topic that needs a broker with a key below `/cluster/unassigned/`. The leading broker reacts to the
//! watch event: it writes the assignment and then deletes the marker, even if the write failed. A broker that does not
//! consider itself the leader drops the event, and it detects a change of leader up to 10 s late. The same applies to
//! the event for an expired registration.
//!
//! Two rules close these gaps:
//!
//! - At least once: while a broker leads, its watches repeat the events whose work is still undone.
//! - At most once: one transaction writes the assignment and deletes the marker, on condition that the marker is
//!   unchanged.
//!
//! The second rule does not depend on the election, so it also holds while two brokers consider themselves the leader.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use danube_core::metadata::WatchEvent;
use futures_util::stream::{iter, unfold, Stream, StreamExt as _};
use serde_json::Value;
use tokio::time::{sleep, Instant};

use super::keys::{
    parse_assignment, registered_broker, BROKERS_PREFIX, LOAD_REPORTS_PREFIX, REGISTRATION_PREFIX, UNASSIGNED_PREFIX,
};
use super::registration::Registration;
use super::writer::{put_step, ConditionalWrite};
use crate::mirror::Mirror;
use crate::mutex::lock_mutex;
use crate::record::{Event, Kind, Record};
use crate::transaction::{Condition, Step};

/// The interval at which the leading broker repeats events.
const EVENT_REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The state of topic assignment in one broker.
#[derive(Debug)]
pub(super) struct Assignments {
    mirror: Mirror,
    /// The number of candidates of this store that hold the election's lock.
    leader_count: AtomicUsize,
    registration: Arc<Registration>,
    /// The marker that a watch delivered last. Danube handles one event at a time.
    last_marker: Mutex<Option<DeliveredMarker>>,
    /// The registration whose expiry a watch delivered last, until a watch delivers its return.
    expired_registration: Mutex<String>,
}

#[derive(Debug)]
struct DeliveredMarker {
    /// `/NAMESPACE/TOPIC`.
    topic: String,
    revision: u64,
    /// The broker that the topic is moving away from.
    source_broker: Option<u64>,
    /// The broker has tried to assign the topic, so only that transaction may delete the marker.
    is_claimed: bool,
}

/// Counts a candidate as the leader until it is dropped.
pub(super) struct LeaderGuard(Arc<Assignments>);

impl Drop for LeaderGuard {
    fn drop(&mut self) {
        self.0.leader_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Assignments {
    pub fn new(mirror: Mirror, registration: Arc<Registration>) -> Assignments {
        Assignments {
            mirror,
            leader_count: AtomicUsize::new(0),
            registration,
            last_marker: Mutex::default(),
            expired_registration: Mutex::default(),
        }
    }

    pub fn register_leader(self: &Arc<Self>) -> LeaderGuard {
        self.leader_count.fetch_add(1, Ordering::Relaxed);
        LeaderGuard(self.clone())
    }

    /// Record that a watch hands an event to the broker.
    pub fn record_delivery(&self, event: &WatchEvent) {
        match event {
            WatchEvent::Put {
                key,
                value,
                mod_revision,
                ..
            } => {
                if let Some(topic) = key.strip_prefix(UNASSIGNED_PREFIX.as_bytes()) {
                    let marker: Value = serde_json::from_slice(value).unwrap_or_default();
                    *lock_mutex(&self.last_marker) = Some(DeliveredMarker {
                        topic: String::from_utf8_lossy(topic).into_owned(),
                        revision: mod_revision.map_or(0, i64::unsigned_abs),
                        source_broker: marker["from_broker"].as_u64(),
                        is_claimed: false,
                    });
                }

                let mut expired_registration = lock_mutex(&self.expired_registration);
                if expired_registration.as_bytes() == key {
                    expired_registration.clear();
                }
            }
            WatchEvent::Delete { key, .. } => {
                let key = String::from_utf8_lossy(key);
                if registered_broker(&key).is_some() {
                    *lock_mutex(&self.expired_registration) = key.into_owned();
                }
            }
        }
    }

    /// Return the transaction that replaces a put, if the put assigns the topic whose marker was delivered last.
    ///
    /// A retried request can mark a topic that already has a broker. Such a topic keeps that broker. A topic that moves
    /// loses its old assignment here at the latest.
    pub fn plan_assignment(&self, key: &str, value: &[u8]) -> Option<ConditionalWrite> {
        let (_, topic) = parse_assignment(key)?;
        let mut last_marker = lock_mutex(&self.last_marker);
        let last_marker = last_marker
            .as_mut()
            .filter(|last_marker| last_marker.topic == topic && !last_marker.is_claimed)?;
        last_marker.is_claimed = true;

        let source_key = last_marker
            .source_broker
            .map(|id| format!("{BROKERS_PREFIX}{id}{topic}"));
        let existing_key = self
            .live_brokers()
            .into_iter()
            .map(|broker| format!("{BROKERS_PREFIX}{broker}{topic}"))
            .find(|key| Some(key) != source_key.as_ref() && self.key_exists(key));

        let marker_key = format!("{UNASSIGNED_PREFIX}{topic}");
        let target_key = existing_key.as_deref().unwrap_or(key);
        let mut conditions = vec![Condition::mod_revision(&marker_key, last_marker.revision)];
        if let Some(existing_key) = &existing_key {
            conditions.push(Condition::exists(existing_key));
        }

        let mut steps = vec![put_step(target_key, value), Step::delete(&marker_key)];
        if let Some(source_key) = source_key.filter(|key| key != target_key) {
            steps.push(Step::delete(&source_key));
        }
        Some(ConditionalWrite { conditions, steps })
    }

    /// Return the transaction that replaces a delete, if the leader takes a topic away from the broker whose expiry was
    /// delivered last.
    ///
    /// Danube writes the marker after the delete. If the leader died in between, the topic would have neither a broker
    /// nor a marker. The old broker also recognizes the failover by this transaction. Danube completes a failover even
    /// if that broker has registered again or the leadership is lost, so neither is checked.
    pub fn plan_failover(&self, key: &str) -> Option<ConditionalWrite> {
        let (broker, topic) = parse_assignment(key)?;
        let is_failover = registered_broker(&lock_mutex(&self.expired_registration)) == Some(broker);
        if !is_failover {
            return None;
        }
        Some(ConditionalWrite {
            conditions: vec![Condition::exists(key)],
            steps: vec![
                Step::delete(key),
                put_step(&format!("{UNASSIGNED_PREFIX}{topic}"), "null"),
            ],
        })
    }

    /// Whether to skip the delete that follows an assignment. The transaction has deleted the marker, or else the
    /// marker is still needed.
    pub fn should_skip_marker_delete(&self, key: &str) -> bool {
        let topic = key.strip_prefix(UNASSIGNED_PREFIX);
        lock_mutex(&self.last_marker)
            .take_if(|last_marker| last_marker.is_claimed && topic == Some(&last_marker.topic))
            .is_some()
    }

    /// Whether the key marks an existing topic. Danube may already have deleted the topic's assignment, so this write
    /// must not be lost.
    pub fn is_topic_move(&self, key: &str) -> bool {
        key.strip_prefix(UNASSIGNED_PREFIX)
            .is_some_and(|topic| matches!(self.mirror.first(&format!("/topics{topic}/")), Ok(Some(_))))
    }

    /// Whether the topic has a broker, or is marked as needing one.
    pub fn is_assigned_or_marked(&self, topic: &str) -> bool {
        let is_assignment =
            |record: &Arc<Record>| parse_assignment(&record.key).is_some_and(|(_, other)| other == topic);
        self.key_exists(&format!("{UNASSIGNED_PREFIX}{topic}"))
            || self.records_under(BROKERS_PREFIX).iter().any(is_assignment)
    }

    /// The events that a watch of the prefix repeats while this broker leads. Only the watches of Danube's load manager
    /// have any.
    pub fn repeated_events(self: &Arc<Self>, prefix: &str) -> Option<impl Stream<Item = WatchEvent>> {
        let watches_markers = prefix == UNASSIGNED_PREFIX;
        if !watches_markers && prefix != REGISTRATION_PREFIX {
            return None;
        }

        let opened_at = Instant::now();
        let event_batches = unfold(self.clone(), move |this| async move {
            // Newer changes still have their original events in flight.
            let revision = this.mirror.revision();
            sleep(EVENT_REPEAT_INTERVAL).await;
            let keys = if !this.is_leader() {
                Vec::new()
            } else if watches_markers {
                this.unchanged_markers(revision)
            } else if opened_at.elapsed() >= this.registration.ttl() {
                // After a restart of all brokers, the others get one TTL to register before they lose their topics.
                this.expired_registrations()
            } else {
                Vec::new()
            };

            let assignments = this.clone();
            // The state is read again when the broker polls the stream, because it may have done the work in the
            // meantime.
            let events = keys.into_iter().filter_map(move |key| assignments.repeated_event(key));
            Some((iter(events), this))
        });
        Some(event_batches.flatten())
    }

    /// The keys of the markers that have not changed since a revision.
    fn unchanged_markers(&self, revision: u64) -> Vec<String> {
        let markers = self.records_under(&format!("{UNASSIGNED_PREFIX}/")).into_iter();
        markers
            .filter(|marker| marker.mod_revision <= revision)
            .map(|marker| marker.key.clone())
            .collect()
    }

    /// The registration keys of the brokers that have topics but have expired.
    fn expired_registrations(&self) -> Vec<String> {
        let records = self.records_under(BROKERS_PREFIX);
        let owner_ids: BTreeSet<&str> = records
            .iter()
            .filter_map(|record| Some(parse_assignment(&record.key)?.0))
            .collect();
        let expired_ids = owner_ids
            .into_iter()
            .filter(|broker| self.registration.has_expired(broker));
        expired_ids
            .map(|broker| format!("{REGISTRATION_PREFIX}/{broker}"))
            .collect()
    }

    /// The event for a registration that is still missing, or for a marker that still exists.
    fn repeated_event(&self, key: String) -> Option<WatchEvent> {
        if let Some(broker) = registered_broker(&key) {
            return self.registration.has_expired(broker).then(|| WatchEvent::Delete {
                key: key.into_bytes(),
                mod_revision: None,
                version: None,
            });
        }

        let mut record = (*self.mirror.get(&key).ok()??).clone();
        let mut marker: Value = serde_json::from_slice(&record.value).unwrap_or_default();
        if marker["ready"] == false {
            // The old broker is unloading the topic. It cannot report completion once it has expired.
            if !self.registration.has_expired(&marker["from_broker"].to_string()) {
                return None;
            }
            marker["ready"] = true.into();
            record.value = marker.to_string().into_bytes();
        }
        Some(WatchEvent::from(Event {
            kind: Kind::Put,
            record,
            previous: None,
        }))
    }

    fn is_leader(&self) -> bool {
        self.leader_count.load(Ordering::Relaxed) > 0
    }

    /// The IDs of the brokers that are registered, or whose expiry is withheld. Each of those has a load report.
    fn live_brokers(&self) -> BTreeSet<String> {
        let registrations = self.records_under(REGISTRATION_PREFIX);
        let reports = self.records_under(LOAD_REPORTS_PREFIX);
        let registered_ids = registrations.iter().filter_map(|record| registered_broker(&record.key));
        let reporting_ids = reports.iter().map(|record| &record.key[LOAD_REPORTS_PREFIX.len()..]);
        let withheld_ids = reporting_ids.filter(|broker| self.registration.should_withhold_expiry(broker));
        registered_ids.chain(withheld_ids).map(str::to_owned).collect()
    }

    /// Returns no records if the mirror has failed. The broker gets the error from its own reads.
    fn records_under(&self, prefix: &str) -> Vec<Arc<Record>> {
        self.mirror.range(prefix).unwrap_or_default()
    }

    fn key_exists(&self, key: &str) -> bool {
        matches!(self.mirror.get(key), Ok(Some(_)))
    }
}
