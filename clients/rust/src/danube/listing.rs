//! The assignments that a broker has listed, from which its watch continues.
//!
//! A starting broker lists its assignments, loads those topics, and opens its watch only later. If it is restarted
//! automatically, the failover or restore that stopped it may still be changing the assignments. A watch that started
//! at the current revision would leave the broker with a topic that has moved, or without a topic that it was given.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

use super::keys::parse_assignment;
use crate::mutex::lock_mutex;
use crate::record::Record;

#[derive(Debug)]
pub(super) struct Listing {
    pub revision: u64,
    /// The `create_revision` of each assignment.
    pub assignments: BTreeMap<String, u64>,
}

impl Listing {
    pub fn new<'a>(revision: u64, records: impl Iterator<Item = &'a Record>) -> Listing {
        let records = records.filter(|record| parse_assignment(&record.key).is_some());
        let assignments = records
            .map(|record| (record.key.clone(), record.create_revision))
            .collect();
        Listing { revision, assignments }
    }
}

/// Passes the broker's first listing to its first watch. Later listings and watches are unrelated to each other.
#[derive(Debug, Default)]
pub(super) struct StartupListing(OnceLock<Mutex<Option<Listing>>>);

impl StartupListing {
    pub fn record<'a>(&self, revision: u64, records: impl Iterator<Item = &'a Record>) {
        self.0.get_or_init(|| Mutex::new(Some(Listing::new(revision, records))));
    }

    pub fn take(&self) -> Option<Listing> {
        lock_mutex(self.0.get_or_init(Mutex::default)).take()
    }
}
