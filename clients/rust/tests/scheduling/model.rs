//! The operations of the randomized test, and the model that their outcomes must match.
//!
//! The model is the history of the puts, as a separate client reads it at the end:
//!
//! - An acknowledged put is in the history at its revision, and no put is in the history twice.
//! - A get, a listing or a mirror shows the state at one revision, at least that of the last acknowledged put.
//! - A watch delivers a prefix of the history.
//! - No lease or lock is lost, a lock has one holder at a time, and dropped leases and locks leave no key behind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use danube_raft_client::{Client, Error, Lease, Mirror, Record, Result, State, Step, Transaction, Watch};
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;

use super::scheduler::Random;
use super::TTL;
use crate::support::eventually;

const KEYS: usize = 8;
const LOCKS: usize = 4;
const WATCHES: usize = 4;

pub type Operation = BoxFuture<'static, Result<Outcome>>;

pub enum Outcome {
    Put {
        value: Vec<u8>,
        revision: u64,
    },
    /// The records under `prefix`, which must reflect the revision `min_revision`.
    Read {
        prefix: String,
        min_revision: u64,
        records: Vec<Record>,
    },
    Events(Vec<Record>),
    Lease(Lease),
    Released,
}

/// A watch and all events that it has delivered.
struct Watcher(Watch, Vec<Record>);

/// The state that the operations share.
struct Application {
    store: Client,
    /// The prefix of all keys of this seed.
    root_prefix: String,
    /// The prefix of the keys in the history.
    data_prefix: String,
    first_revision: u64,
    mirror: Mirror,
    watchers: Vec<Mutex<Watcher>>,
    /// Held by the holder of the distributed lock with the same index.
    critical_sections: [Mutex<()>; LOCKS],
}

pub struct Model {
    application: Arc<Application>,
    operation_count: usize,
    /// The revision of the newest acknowledged put.
    min_revision: u64,
    leases: Vec<Lease>,
    outcomes: Vec<Outcome>,
}

fn ensure(condition: bool, violation: &str) -> Result<()> {
    condition
        .then_some(())
        .ok_or_else(|| Error::Fatal(violation.to_owned()))
}

impl Watcher {
    async fn read_until(&mut self, revision: u64) -> Result<Outcome> {
        while self.1.last().map_or(0, |record| record.mod_revision) < revision {
            let event = self.0.next().await.expect("the watch closed without an error")?;
            self.1.push(event.record);
        }
        Ok(Outcome::Events(self.1.clone()))
    }
}

impl Application {
    async fn watch(&self, store: &Client) -> Result<Watcher> {
        Ok(Watcher(
            store.watch(&self.data_prefix).from(self.first_revision).await?,
            Vec::new(),
        ))
    }

    async fn read_mirror(&self, mirror: &Mirror, min_revision: u64) -> Result<Outcome> {
        mirror.wait(min_revision).await?;
        let records = mirror.range("")?.into_iter().map(Arc::unwrap_or_clone).collect();
        Ok(Outcome::Read {
            prefix: self.data_prefix.clone(),
            min_revision,
            records,
        })
    }

    fn lease_key(&self, lease: &Lease) -> String {
        format!("{}held/leases/{}", self.root_prefix, lease.id())
    }

    async fn register(&self) -> Result<Outcome> {
        let lease = self.store.lease(TTL).await?;
        self.store.put(&self.lease_key(&lease), "").lease(lease.id()).await?;
        Ok(Outcome::Lease(lease))
    }

    async fn release(&self, lease: Lease) -> Result<Outcome> {
        let key = self.lease_key(&lease);
        ensure(lease.hold(self.store.count(&key)).await?? > 0, "a lease has expired")?;
        lease.release().await?;
        ensure(self.store.get(&key).await?.is_none(), "a released lease has a key")?;
        Ok(Outcome::Released)
    }

    async fn write_under_lock(&self, index: usize) -> Result<Outcome> {
        let lock = self
            .store
            .lock(&format!("{}held/locks/{index}", self.root_prefix))
            .ttl(TTL)
            .await?;
        let section = self.critical_sections[index].try_lock();
        ensure(section.is_ok(), "a lock has two holders")?;
        let fenced = Transaction::when([lock.fence()]).then([Step::put(&format!("{}fenced", self.root_prefix), "")]);
        ensure(
            lock.hold(self.store.transact(&fenced)).await??.held,
            "a lock has expired",
        )?;
        drop(section);
        lock.release().await?;
        Ok(Outcome::Released)
    }
}

impl Model {
    pub async fn new(store: Client, seed: u64) -> Model {
        let (root_prefix, data_prefix) = (format!("/{seed}/"), format!("/{seed}/data/"));
        let mut application = Application {
            first_revision: store.revision().await.unwrap() + 1,
            mirror: store.mirror(&data_prefix).await.unwrap(),
            watchers: Vec::new(),
            critical_sections: Default::default(),
            store,
            root_prefix,
            data_prefix,
        };
        for _ in 0..WATCHES {
            let watcher = application.watch(&application.store).await.unwrap();
            application.watchers.push(Mutex::new(watcher));
        }
        let lease = application.register().await.unwrap();
        let mut model = Model {
            application: Arc::new(application),
            operation_count: 0,
            min_revision: 0,
            leases: Vec::new(),
            outcomes: Vec::new(),
        };
        model.record(lease);
        model
    }

    pub fn new_operation(&mut self, random: &mut Random) -> Operation {
        self.operation_count += 1;
        let (app, min_revision) = (self.application.clone(), self.min_revision);
        let (kind, index) = (random.below(16), random.below(KEYS));
        let (key, value) = (
            format!("{}{index}", app.data_prefix),
            self.operation_count.to_string().into_bytes(),
        );
        // The first lease lives for the whole run.
        let lease = (kind == 0 && self.leases.len() > 1).then(|| self.leases.pop().unwrap());
        Box::pin(async move {
            match (kind, lease) {
                (_, Some(lease)) => app.release(lease).await,
                (0 | 1, _) => app.register().await,
                (2 | 3, _) => app.write_under_lock(index % LOCKS).await,
                (4, _) => app.watch(&app.store).await?.read_until(min_revision).await,
                (5 | 6, _) => {
                    app.watchers[index % WATCHES]
                        .lock()
                        .await
                        .read_until(min_revision)
                        .await
                }
                (7, _) => {
                    app.read_mirror(&app.store.mirror(&app.data_prefix).await?, min_revision)
                        .await
                }
                (8, _) => app.read_mirror(&app.mirror, min_revision).await,
                (9, _) => {
                    let records = app.store.range(&app.data_prefix).await?.records;
                    Ok(Outcome::Read {
                        prefix: app.data_prefix.clone(),
                        min_revision,
                        records,
                    })
                }
                (10, _) => {
                    let records = app.store.get(&key).await?.into_iter().collect();
                    Ok(Outcome::Read {
                        prefix: key,
                        min_revision,
                        records,
                    })
                }
                _ => {
                    let revision = app.store.put(&key, value.clone()).await?.revision;
                    Ok(Outcome::Put { value, revision })
                }
            }
        })
    }

    pub fn record(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Lease(lease) => return self.leases.push(lease),
            Outcome::Put { revision, .. } => self.min_revision = self.min_revision.max(revision),
            _ => {}
        }
        self.outcomes.push(outcome);
    }

    /// Checks all outcomes against the history that `observer`, a separate client, reads.
    pub async fn check(&mut self, observer: &Client) {
        let app = self.application.clone();
        let end = app
            .store
            .put(&format!("{}end", app.data_prefix), "end")
            .await
            .unwrap()
            .revision;
        let mut reference = app.watch(observer).await.unwrap();
        reference.read_until(end).await.unwrap();
        let history = reference.1;
        let values: BTreeSet<_> = history.iter().map(|record| &record.value).collect();
        assert_eq!(values.len(), history.len(), "a put was applied twice");

        for watcher in &app.watchers {
            self.record(watcher.lock().await.read_until(end).await.unwrap());
        }
        self.record(app.read_mirror(&app.mirror, end).await.unwrap());
        for outcome in &self.outcomes {
            check_outcome(outcome, &history);
        }

        for lease in self.leases.drain(..) {
            assert_ne!(lease.state(), State::Lost);
            assert!(app.store.get(&app.lease_key(&lease)).await.unwrap().is_some());
        }
        let held_prefix = format!("{}held/", app.root_prefix);
        eventually(
            async || observer.range(&held_prefix).await.unwrap().records,
            Vec::is_empty,
        )
        .await;
    }
}

fn check_outcome(outcome: &Outcome, history: &[Record]) {
    match outcome {
        Outcome::Put { value, revision } => {
            let record = history.iter().find(|record| record.value == *value);
            assert_eq!(record.map(|record| record.mod_revision), Some(*revision));
        }
        Outcome::Read {
            prefix,
            min_revision,
            records,
        } => {
            let revision = records
                .iter()
                .map(|record| record.mod_revision)
                .fold(*min_revision, u64::max);
            let state: BTreeMap<_, _> = history
                .iter()
                .filter(|record| record.mod_revision <= revision && record.key.starts_with(prefix))
                .map(|record| (&record.key, record.clone()))
                .collect();
            assert_eq!(*records, state.into_values().collect::<Vec<_>>());
        }
        Outcome::Events(events) => assert_eq!(events[..], history[..events.len()]),
        Outcome::Lease(_) | Outcome::Released => {}
    }
}
