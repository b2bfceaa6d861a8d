//! The Rust driver of `scripts/bench features`: `features STORE ENDPOINTS`.
//!
//! `tests/benchmarks/features/drivers.py` describes its protocol. The client of danube-raft lists only prefixes, so the
//! lists of both stores read the job's sample. That client has no page size, so `pages` is omitted.

mod danube;
mod etcd;
mod workloads;

use std::error::Error;
use std::time::Duration;

use serde_json::json;

use workloads::{Job, FEATURES};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const LEASE_TTL: Duration = Duration::from_secs(60);

/// The options of a list.
#[derive(Clone, Copy, Default)]
struct Query {
    limit: Option<usize>,
    revision: Option<u64>,
    keys_only: bool,
}

/// The number of records in a result, and the bytes of their values.
#[derive(Debug, Default, PartialEq)]
struct Totals {
    records: usize,
    value_bytes: usize,
}

impl Totals {
    fn add(&mut self, value: &[u8]) {
        self.records += 1;
        self.value_bytes += value.len();
    }

    fn of<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> Totals {
        let mut totals = Totals::default();
        values.into_iter().for_each(|value| totals.add(value));
        totals
    }
}

/// A client library. Concurrent clients share its connections. Dropping a watch or a mirror cancels it.
trait Store {
    type Renewals;
    type Session;
    type Watches;
    type Mirror;

    async fn get(&self, key: &str, is_local: bool) -> Result<Totals>;
    /// Returns the revision of the put.
    async fn put(&self, key: &str, value: &[u8]) -> Result<u64>;
    /// Rotates the bytes of a value, unless the key changes in between.
    async fn update(&self, key: &str) -> Result<()>;
    async fn get_keys(&self, keys: &[String]) -> Result<Totals>;
    /// Returns the revision of the transaction.
    async fn put_keys(&self, keys: &[String], value: &[u8], lease: Option<u64>) -> Result<u64>;
    async fn delete_prefix(&self, prefix: &str) -> Result<usize>;
    async fn list(&self, prefix: &str, query: Query) -> Result<Totals>;
    async fn count(&self, prefix: &str) -> Result<usize>;

    async fn grant(&self) -> Result<u64>;
    async fn revoke(&self, lease: u64) -> Result<()>;
    async fn open_renewals(&self, lease: u64) -> Result<Self::Renewals>;
    async fn renew(&self, renewals: &mut Self::Renewals) -> Result<()>;

    /// Returns a lease for locks and elections.
    async fn open_session(&self) -> Result<Self::Session>;
    async fn close_session(&self, session: Self::Session) -> Result<()>;
    async fn lock_and_release(&self, name: &str, session: &Self::Session) -> Result<()>;
    async fn campaign_and_resign(&self, name: &str, session: &Self::Session) -> Result<()>;

    /// Returns once a node serves all the watches.
    async fn watch_keys(&self, keys: &[String]) -> Result<Self::Watches>;
    async fn watch_prefix(&self, prefix: &str, revision: u64) -> Result<Self::Watches>;
    /// Receives `count` events, which the watches share equally.
    async fn receive(&self, watches: &mut Self::Watches, count: usize) -> Result<Totals>;
    async fn mirror(&self, prefix: &str) -> Result<Self::Mirror>;
    /// Waits until a mirror has reached a revision, and returns the number of its keys.
    async fn wait_for_copy(&self, mirror: &mut Self::Mirror, revision: u64) -> Result<usize>;

    async fn count_members(&self) -> Result<usize>;
    async fn has_leader(&self) -> Result<bool>;
}

async fn serve(store: impl Store) -> Result<()> {
    println!("{}", json!(FEATURES.as_slice()));
    for line in std::io::stdin().lines() {
        let fields: serde_json::Value = serde_json::from_str(&line?)?;
        let timing = workloads::run(&store, &Job::parse(&fields).ok_or("a job lacks a field")?).await?;
        let seconds = timing.duration.as_secs_f64();
        println!("{}", json!({"operations": timing.operations, "seconds": seconds}));
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [store, endpoints] = arguments.as_slice() else {
        return Err("usage: features STORE ENDPOINTS".into());
    };
    if store == "etcd" {
        serve(etcd::Etcd::connect(endpoints).await?).await
    } else {
        serve(danube_raft_client::Client::new(endpoints)?).await
    }
}
