//! The model of Danube's embedded store: a log of random commands, with the expected state after each entry.

use std::collections::BTreeMap;

use fastrand::Rng;
use serde_json::{json, Value};

#[derive(Clone, Default)]
pub struct State {
    /// The value of each key, and its TTL in milliseconds.
    pub records: BTreeMap<String, (Value, Option<u64>)>,
    pub counters: BTreeMap<String, u64>,
    pub membership: Value,
}

/// The keys that a migration must omit, although they have no TTL.
const OMITTED: [&str; 5] = [
    "/topics/default/a/subscriptions/s/cursor",
    "/topics/default/cursor/subscriptions/cursor/cursor",
    "/danube/storage/topics/default/a/state",
    "danube/storage/topics/default/a/segments/cur",
    "/storage/topics/default/a/segments/0",
];
const KEYS: [&str; 11] = [
    "/topics/default/cursor",
    "/topics/default/a/subscriptions/cursor",
    "/topics/default/a/subscriptions/s",
    "/namespaces/default/topics/default/cursor",
    "/cluster/register/1",
    "/cluster/brokers/1/default/a",
    "/auth/roles/r\u{f4}le \"1\"",
    "/topics/default/a/delivery",
    "/namespaces/storage/topics/storage/state",
    "/danube/key",
    "danube/key",
];

pub fn subscription(name: &str) -> Value {
    json!({"subscription_name": name, "subscription_type": 0})
}

impl State {
    /// Returns the keys and counters that danube-raft must hold after a migration.
    pub fn expected_after_migration(&self) -> BTreeMap<String, Value> {
        let is_copied = |key: &str, ttl_ms: &Option<u64>| ttl_ms.is_none() && !OMITTED.contains(&key);
        let records = self.records.iter().filter(|(key, (_, ttl_ms))| is_copied(key, ttl_ms));
        let counters = self.counters.iter();
        let value = |key: &str| self.records.get(key).map_or(&Value::Null, |(value, _)| value);
        let subscriptions = ["s", "k", "cursor"].map(|name| format!("/topics/default/a/subscriptions/{name}"));
        let cursors = subscriptions
            .into_iter()
            .filter(|key| {
                value("/topics/default/a/delivery") == "Reliable" && value(key)["subscription_name"].is_string()
            })
            .map(|key| (format!("{key}/cursor"), json!(1_u64 << 62)));
        records
            .map(|(key, (value, _))| (key.clone(), value.clone()))
            .chain(cursors)
            .chain(counters.map(|(name, last)| (format!("/counters/{name}"), json!(last))))
            .collect()
    }

    pub fn put(&mut self, key: &str, value: Value) -> Value {
        let command = json!({"Put": {"key": key, "value": value}});
        self.records.insert(key.to_owned(), (value, None));
        command
    }

    /// Applies a random command, and returns it in Danube's format.
    pub fn change(&mut self, rng: &mut Rng) -> Value {
        let key = *rng.choice([&OMITTED[..], &KEYS].concat().iter()).unwrap();
        let values = [
            json!(null),
            json!("Reliable"),
            subscription("s"),
            json!(rng.u64(..)),
            json!("\u{1f30a}\n"),
            json!({"a": [0.5, rng.i8(..)]}),
        ];
        let value = rng.choice(values).unwrap();
        match rng.u8(..12) {
            0 => {
                self.records.remove(key);
                json!({"Delete": {"key": key}})
            }
            1 => {
                self.records.remove(key);
                json!({"ExpireTTLKeys": {"keys": [key, "/cluster/missing"]}})
            }
            2 => {
                self.records.retain(|other, _| !other.starts_with(key));
                json!({"DeletePrefix": {"prefix": key}})
            }
            3 => {
                self.records.insert(key.to_owned(), (value.clone(), Some(32_000)));
                json!({"PutWithTTL": {"key": key, "value": value, "ttl_ms": 32_000}})
            }
            4 | 5 => {
                let current = self.records.get(key).map(|(value, _)| value.clone());
                let matches = rng.bool() && current != Some(Value::Null);
                let expected = if matches { json!(current) } else { json!("other") };
                let ttl_ms = rng.bool().then_some(1000);
                if matches {
                    self.records.insert(key.to_owned(), (value.clone(), ttl_ms));
                }
                json!({"CompareAndSwap": {"key": key, "expected": expected, "new_value": value, "ttl_ms": ttl_ms}})
            }
            6 if !self.counters.is_empty() => {
                let (name, last) = rng.choice(&mut self.counters).unwrap();
                *last += 1;
                json!({"AllocateMonotonicId": {"counter_key": name}})
            }
            _ => self.put(key, value),
        }
    }
}

pub struct Entry {
    pub id: Value,
    pub payload: Value,
    pub state: State,
}

impl Entry {
    /// Returns the snapshot that ends with this entry.
    pub fn snapshot(&self) -> Vec<u8> {
        let record = |(key, (value, ttl_ms)): (&String, &(Value, Option<u64>))| {
            let record = json!({"value": value, "version": 1, "mod_revision": 1, "ttl_ms": ttl_ms, "created_at_ms": 0});
            (key.clone(), record)
        };
        let snapshot = json!({
            "last_applied_log": self.id,
            "last_membership": {"log_id": null, "membership": self.state.membership},
            "kv": self.state.records.iter().map(record).collect::<BTreeMap<_, _>>(),
            "ttl_entries": {"1": []},
            "counters": self.state.counters,
            "global_revision": 1,
        });
        snapshot.to_string().into_bytes()
    }
}
