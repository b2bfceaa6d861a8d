//! Writes, and their translation into the conditions and steps of one transaction. This module performs no I/O.
//!
//! Danube compares JSON values, and the nodes compare bytes. So the broker evaluates a write's conditions in its
//! mirror, and the transaction only requires that those keys are still at the revisions that the mirror shows.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::Value;

use crate::error::{Error, Reason, Result};
use crate::mirror::Mirror;
use crate::record::Record;
use crate::transaction::{Condition, Step};

/// Limits for merging writes, far below those of a request. A larger write gets a transaction of its own.
const MAX_BATCH_KEYS: usize = 256;
const MAX_BATCH_BYTES: usize = 256 << 10;

/// What a condition requires of its key.
#[derive(Debug)]
pub(super) enum Expectation {
    Absent,
    Json(Value),
    /// 0 is a missing key.
    ModRevision(u64),
}

impl Expectation {
    fn is_met_by(&self, record: Option<&Record>) -> bool {
        match self {
            Expectation::Absent => record.is_none(),
            Expectation::Json(expected) => record.is_some_and(|record| is_same_json(&record.value, expected)),
            Expectation::ModRevision(revision) => mod_revision(record) == *revision,
        }
    }
}

/// Parsing can change the last digit of a float, so the value that was written must match as bytes too.
fn is_same_json(stored: &[u8], expected: &Value) -> bool {
    serde_json::from_slice::<Value>(stored).is_ok_and(|value| value == *expected)
        || stored == expected.to_string().as_bytes()
}

pub(super) fn mod_revision(record: Option<&Record>) -> u64 {
    record.map_or(0, |record| record.mod_revision)
}

/// A put, or a delete if there is no value.
#[derive(Debug)]
pub(super) struct Mutation {
    pub key: String,
    pub value: Option<Vec<u8>>,
    /// The lease of a put, or 0.
    pub lease: u64,
}

impl Mutation {
    pub fn put(key: impl Into<String>, value: &Value) -> Mutation {
        Mutation {
            key: key.into(),
            value: Some(value.to_string().into_bytes()),
            lease: 0,
        }
    }

    pub fn delete(key: impl Into<String>) -> Mutation {
        Mutation {
            key: key.into(),
            value: None,
            lease: 0,
        }
    }

    pub fn size_bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Vec::len)
    }

    pub fn step(&self) -> Step {
        match &self.value {
            Some(value) => Step::put_with_lease(&self.key, value.clone(), self.lease).keep_lease(false),
            None => Step::delete(&self.key),
        }
    }
}

/// A key that the broker holds, such as its registration, with the `create_revision` that identifies this tenure.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fence {
    pub key: String,
    pub create_revision: u64,
}

impl Fence {
    pub fn is_held(&self, mirror: &Mirror) -> bool {
        matches!(mirror.get(&self.key), Ok(Some(record)) if record.create_revision == self.create_revision)
    }
}

/// Mutations of distinct stored keys, which are applied atomically if all conditions hold.
#[derive(Debug, Default)]
pub(super) struct Write {
    pub conditions: Vec<(String, Expectation)>,
    pub mutations: Vec<Mutation>,
    /// The write fails once one of these is lost.
    pub fences: Vec<Fence>,
    /// A counter from which the write allocates an ID. Such a write has no other parts.
    pub counter: Option<String>,
}

impl Write {
    pub fn unconditional(mutations: Vec<Mutation>) -> Write {
        Write {
            mutations,
            ..Write::default()
        }
    }

    fn keys(&self) -> impl Iterator<Item = &str> {
        let condition_keys = self.conditions.iter().map(|(key, _)| key.as_str());
        condition_keys.chain(self.mutations.iter().map(|mutation| mutation.key.as_str()))
    }

    /// Returns the conditions that pin the keys as the mirror shows them, or `None` if it contradicts the write.
    pub fn evaluate(&self, mirror: &Mirror) -> Result<Option<Vec<Condition>>> {
        if let Some(fence) = self.fences.iter().find(|fence| !fence.is_held(mirror)) {
            let message = format!("the write was not applied, because the broker has lost {}", fence.key);
            return Err(Error::Rejected(Reason::Refused, message));
        }

        let mut conditions = Vec::new();
        for (key, expectation) in &self.conditions {
            let record = mirror.get(key)?;
            if !expectation.is_met_by(record.as_deref()) {
                return Ok(None);
            }
            conditions.push(Condition::mod_revision(key, mod_revision(record.as_deref())));
        }
        Ok(Some(conditions))
    }
}

/// Returns which of the waiting writes share the next transaction. It includes the first write.
///
/// A transaction evaluates all conditions before any step, so its writes have no key in common. A write never
/// overtakes an earlier write of one of its keys.
pub(super) fn choose_batch<'a>(writes: impl Iterator<Item = &'a Write>) -> Vec<bool> {
    let mut earlier_keys = HashSet::new();
    let mut key_count = 0;
    let mut size_bytes = 0;
    let mut choices = Vec::new();
    for write in writes {
        let new_key_count = key_count + write.keys().count().max(1);
        let new_size_bytes = size_bytes + write.mutations.iter().map(Mutation::size_bytes).sum::<usize>();
        let has_room = new_key_count <= MAX_BATCH_KEYS && new_size_bytes <= MAX_BATCH_BYTES;
        let is_independent = write.keys().all(|key| !earlier_keys.contains(key));

        let is_chosen = choices.is_empty() || (has_room && is_independent);
        if is_chosen {
            key_count = new_key_count;
            size_bytes = new_size_bytes;
        }
        earlier_keys.extend(write.keys());
        choices.push(is_chosen);
    }
    choices
}

/// The writes of one transaction. Its steps are applied together or not at all, and its allocations in either case.
#[derive(Debug, Default)]
pub(super) struct Batch {
    conditions: Vec<Condition>,
    fences: BTreeSet<Fence>,
    steps: Vec<Step>,
    /// The number of IDs by counter.
    pub allocations: BTreeMap<String, u64>,
}

impl Batch {
    /// Adds a write with the result of its `evaluate`.
    pub fn add(&mut self, write: &Write, conditions: Vec<Condition>) {
        self.conditions.extend(conditions);
        self.fences.extend(write.fences.iter().cloned());
        self.steps.extend(write.mutations.iter().map(Mutation::step));
        if let Some(counter) = &write.counter {
            *self.allocations.entry(counter.clone()).or_default() += 1;
        }
    }

    /// Returns a step that applies the writes and `on_success`, or else `on_failure`.
    pub fn step(&self, on_success: Step, on_failure: &Step) -> Result<Step> {
        let to_condition = |fence: &Fence| Condition::create_revision(&fence.key, fence.create_revision);
        let mut conditions = self.conditions.clone();
        conditions.extend(self.fences.iter().map(to_condition));
        let mut steps = self.steps.clone();
        steps.push(on_success);
        Step::nested(&conditions, &steps, on_failure)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn put(keys: &[&str], value: &Value) -> Write {
        Write::unconditional(keys.iter().map(|key| Mutation::put(*key, value)).collect())
    }

    #[test]
    fn write_never_overtakes_an_earlier_write_of_its_keys() {
        let writes = [&["/a"][..], &["/a", "/b"], &["/b"], &["/c"]].map(|keys| put(keys, &Value::Null));
        assert_eq!(choose_batch(writes.iter()), [true, false, false, true]);
    }

    #[test]
    fn large_write_gets_a_transaction_of_its_own() {
        let large_value = json!("x".repeat(MAX_BATCH_BYTES));
        let writes = [put(&["/a"], &large_value), put(&["/b"], &Value::Null)];
        assert_eq!(choose_batch(writes.iter()), [true, false]);
        assert_eq!(choose_batch(writes.iter().rev()), [true, false]);
    }
}
