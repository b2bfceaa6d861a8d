//! The adapter behaves as a model of Danube's `MetadataStore` contract, for random keys and calls.
//!
//! The model is an ordered map with versions, separate counters, and watches by prefix. It differs from Danube's
//! embedded store where the guide says so: neither the delete of a missing key nor the renewal of a TTL is a change,
//! and a put removes a key's TTL. Registrations, whose renewal is a change, are tested in `danube.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use danube_core::metadata::{MetaOptions, MetadataStore as _, WatchEvent, WatchStream};
use danube_raft_client::danube::{Leadership, Store};
use danube_raft_client::Client;
use fastrand::Rng;
use serde_json::{json, Value};

use crate::danube_support::{next_event, read_json, WAIT_LIMIT};
use crate::support::{danube_raft, eventually, seeds, Cluster};

/// Danube's own prefixes, other values of `storage.metadata_prefix`, and the prefixes of the store and the adapter.
const ROOTS: [&str; 14] = [
    "",
    "/",
    "/topics/default/",
    "/danube/storage/topics/",
    "danube/storage/topics/",
    "danube",
    "./d\u{e4}nube ",
    "/counters/",
    "/counters/storage/topics/",
    "/danube-raft/",
    "/danube-raft/counters/",
    "/danube-raft/brokers/leader/",
    "/danube-raft/brokers/receipts/",
    "/danube-raft/brokers/escaped/",
];
const SUFFIXES: [&str; 8] = ["", "", "a", "a/", "a/b", "/a", "\0", "\u{1f30a}"];
const CALLS_PER_SEED: usize = 300;
const LONG_TTL: Duration = Duration::from_secs(3600);

/// An event: the key, and the value and version of a put.
type Change = (String, Option<(Value, i64)>);

#[derive(Default)]
struct Model {
    records: BTreeMap<String, (Value, i64)>,
    keys_with_ttl: BTreeSet<String>,
    counters: BTreeMap<String, u64>,
    watches: Vec<ModelWatch>,
}

struct ModelWatch {
    prefix: String,
    events: WatchStream,
    expected_changes: VecDeque<Change>,
    last_revision: Option<i64>,
}

impl Model {
    fn put(&mut self, key: &str, value: Value) {
        let version = self.records.get(key).map_or(1, |(_, version)| version + 1);
        self.records.insert(key.to_owned(), (value, version));
        self.keys_with_ttl.remove(key);
        self.notify(key);
    }

    fn put_with_ttl(&mut self, key: &str, value: Value) {
        if !self.keys_with_ttl.contains(key) || self.records[key].0 != value {
            self.put(key, value);
            self.keys_with_ttl.insert(key.to_owned());
        }
    }

    fn delete(&mut self, key: &str) {
        self.keys_with_ttl.remove(key);
        if self.records.remove(key).is_some() {
            self.notify(key);
        }
    }

    fn notify(&mut self, key: &str) {
        for watch in self.watches.iter_mut().filter(|watch| key.starts_with(&watch.prefix)) {
            let change = (key.to_owned(), self.records.get(key).cloned());
            watch.expected_changes.push_back(change);
        }
    }

    fn range(&self, prefix: &str) -> Vec<(String, Value, i64)> {
        let records = self.records.iter().filter(|(key, _)| key.starts_with(prefix));
        records
            .map(|(key, (value, version))| (key.clone(), value.clone(), *version))
            .collect()
    }

    async fn check_events(&mut self) {
        for watch in &mut self.watches {
            while let Some(expected_change) = watch.expected_changes.pop_front() {
                let (key, record, revision) = match next_event(&mut watch.events).await {
                    WatchEvent::Put {
                        key,
                        value,
                        mod_revision,
                        version,
                    } => (key, Some((parse(&value), version.unwrap())), mod_revision),
                    WatchEvent::Delete {
                        key,
                        mod_revision,
                        version,
                    } => (key, version.map(|version| (Value::Null, version)), mod_revision),
                };
                let change = (String::from_utf8(key).unwrap(), record);
                assert_eq!(change, expected_change, "watch of {:?}", watch.prefix);
                assert!(revision > watch.last_revision, "{change:?}");
                watch.last_revision = revision;
            }
        }
    }

    async fn check_reads(&self, store: &Store, key: &str) {
        let value = self.records.get(key).map(|(value, _)| value.clone());
        assert_eq!(store.get(key, MetaOptions::None).await.unwrap(), value, "{key:?}");
        let range = self.range(key);
        let first = store.get(key, MetaOptions::WithPrefix).await.unwrap();
        assert_eq!(first.as_ref(), range.first().map(|(_, value, _)| value), "{key:?}");
        let keys: Vec<&str> = range.iter().map(|(key, ..)| key.as_str()).collect();
        assert_eq!(store.get_childrens(key).await.unwrap(), keys, "{key:?}");
        let records = store.get_bulk(key).await.unwrap().into_iter();
        let records = records.map(|record| (record.key, parse(&record.value), record.version));
        assert_eq!(records.collect::<Vec<_>>(), range, "{key:?}");
    }

    /// Makes one random call of the store and of the model. The empty prefix loads the whole store, which would hide
    /// faults in the loading of other prefixes, so the caller decides when it is allowed.
    async fn call(&mut self, store: &Store, rng: &mut Rng, allows_empty_prefix: bool) {
        let key = match rng.choice(self.records.keys()) {
            Some(key) if rng.bool() => key.clone(),
            _ => [rng.choice(ROOTS).unwrap(), rng.choice(SUFFIXES).unwrap()].concat(),
        };
        let shorter_key: String = key.chars().take(rng.usize(..=key.len())).collect();
        let prefix = if rng.bool() { &key } else { &shorter_key };
        let values = [json!(null), json!(rng.u64(..)), json!({"a": [0.5, "\n"]})];
        let value = rng.choice(values).unwrap();
        match rng.u8(..20) {
            0..6 => {
                store.put(&key, value.clone(), MetaOptions::None).await.unwrap();
                self.put(&key, value);
            }
            6 | 7 => {
                store.put_with_ttl(&key, value.clone(), LONG_TTL).await.unwrap();
                self.put_with_ttl(&key, value);
            }
            8..11 => {
                store.delete(&key).await.unwrap();
                self.delete(&key);
            }
            11 | 12 => {
                let name = rng.choice(["a", "/a", "danube"]).unwrap();
                let counter = self.counters.entry(name.to_owned()).or_default();
                *counter += 1;
                assert_eq!(store.allocate_monotonic_id(name).await.unwrap(), *counter);
            }
            13 => self.check_events().await,
            _ if prefix.is_empty() && !allows_empty_prefix => {}
            14 => self.watches.push(ModelWatch {
                prefix: prefix.clone(),
                events: store.watch(prefix).await.unwrap(),
                expected_changes: VecDeque::new(),
                last_revision: None,
            }),
            _ => self.check_reads(store, prefix).await,
        }
    }
}

fn parse(value: &[u8]) -> Value {
    serde_json::from_slice(value).unwrap()
}

#[tokio::test]
async fn random_calls_match_the_model_of_the_contract() {
    for seed in seeds(2, 20) {
        println!("SEEDS={seed}..{}", seed + 1);
        let cluster = Cluster::start(1);
        let store = Store::open(&cluster.client()).await.unwrap();
        let _leadership = Leadership::join(&store, 1);
        let (mut model, mut rng) = (Model::default(), Rng::with_seed(seed));
        for index in 0..CALLS_PER_SEED {
            model.call(&store, &mut rng, index > CALLS_PER_SEED / 2).await;
        }
        // A last event for each watch exposes any surplus event before it.
        let prefixes: Vec<String> = model.watches.iter().map(|watch| watch.prefix.clone()).collect();
        for prefix in prefixes {
            store.put(&prefix, json!("last"), MetaOptions::None).await.unwrap();
            model.put(&prefix, json!("last"));
        }
        model.check_events().await;

        let other_store = Store::open(&cluster.client()).await.unwrap();
        for prefix in ROOTS.into_iter().rev() {
            model.check_reads(&other_store, prefix).await;
        }
    }
}

#[tokio::test]
async fn key_without_a_leading_slash_is_shared_and_expires() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    // Every release has stored this key under its own name.
    let key = "danube/storage/topics/default/t/state";
    client.put(key, "66").await.unwrap();
    client.put("other/key", "not JSON").await.unwrap();
    let (store, other_store) = (Store::open(&client).await.unwrap(), Store::open(&client).await.unwrap());
    assert_eq!(store.get(key, MetaOptions::None).await.unwrap(), Some(json!(66)));

    let mut events = store.watch("danube/").await.unwrap();
    other_store.put(key, json!(100), MetaOptions::None).await.unwrap();
    next_event(&mut events).await;
    assert_eq!(store.get(key, MetaOptions::None).await.unwrap(), Some(json!(100)));
    assert_eq!(read_json(&client, key).await, Some(json!(100)));

    let ttl = Duration::from_secs(1);
    other_store.put_with_ttl(key, json!(101), ttl).await.unwrap();
    next_event(&mut events).await;
    assert!(matches!(next_event(&mut events).await, WatchEvent::Delete { .. }));
    assert_eq!(store.get(key, MetaOptions::None).await.unwrap(), None);
    assert_eq!(store.mirror().get("other/key").unwrap(), None);
}

#[tokio::test]
async fn keys_under_more_prefixes_than_a_watch_accepts_are_readable() {
    let cluster = Cluster::start(1);
    let store = Store::open(&cluster.client()).await.unwrap();
    for number in 0..70 {
        let key = format!("{number}/key");
        store.put(&key, json!(number), MetaOptions::None).await.unwrap();
        assert_eq!(store.get(&key, MetaOptions::None).await.unwrap(), Some(json!(number)));
    }
}

#[tokio::test]
async fn key_without_permission_fails_instead_of_reading_as_absent() {
    let directory = tempfile::tempdir().unwrap();
    danube_raft(directory.path(), &["key", "new"]);
    let cluster_key = format!("--cluster-key-file={}/cluster.key", directory.path().display());
    let cluster = Cluster::start_with(1, &[&cluster_key]);
    let endpoints = cluster.endpoints();
    let connect = |key_file: &str| {
        let builder = Client::builder(&endpoints).key_file(directory.path().join(key_file));
        builder.timeout(WAIT_LIMIT).build().unwrap()
    };
    let admin = connect("admin.key");
    eventually(async || admin.put("danube/key", "1").await.is_ok(), |is_ok| *is_ok).await;
    let options = ["--endpoints", &endpoints, "--key-file", "admin.key"];
    let command = ["user", "add", "broker", "--write", "/*"];
    danube_raft(directory.path(), &[&command[..], &options].concat());

    let store = Store::open(&connect("broker.key")).await.unwrap();
    store.get("danube/key", MetaOptions::None).await.unwrap_err();
    store.put("/key", json!(1), MetaOptions::None).await.unwrap();
    assert_eq!(store.get("/key", MetaOptions::None).await.unwrap(), Some(json!(1)));
}
