//! Load through the Rust client of danube-raft or through the `etcd-client` crate.
//!
//! `../clients.py` describes the argument and the output. All tasks share one client.

use std::error::Error;
use std::time::{Duration, Instant};

use danube_raft_client::{Consistency, Expected, SwapResult};
use etcd_client::{Compare, CompareOp, GetOptions, Txn, TxnOp};
use serde_json::{json, Value};
use tokio::task::JoinSet;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const LISTED_PREFIX: &str = "/bench/prefix/";

#[derive(Clone)]
enum Store {
    Danube(danube_raft_client::Client),
    Etcd(Box<etcd_client::KvClient>),
}

impl Store {
    async fn connect(name: &str, endpoints: &str) -> Result<Store> {
        if name == "etcd" {
            let endpoints: Vec<&str> = endpoints.split(',').collect();
            let client = etcd_client::Client::connect(endpoints, None).await?;
            return Ok(Store::Etcd(Box::new(client.kv_client())));
        }
        let builder = danube_raft_client::Client::builder(endpoints).consistency(Consistency::Linearizable);
        Ok(Store::Danube(builder.build()?))
    }

    async fn put(&mut self, key: &str, value: &[u8]) -> Result<()> {
        match self {
            Store::Danube(client) => drop(client.put(key, value).await?),
            Store::Etcd(client) => drop(client.put(key, value, None).await?),
        }
        Ok(())
    }

    async fn get(&mut self, key: &str) -> Result<()> {
        let found = match self {
            Store::Danube(client) => client.get(key).await?.is_some(),
            Store::Etcd(client) => !client.get(key, None).await?.kvs().is_empty(),
        };
        found.then_some(()).ok_or_else(|| format!("{key} is missing").into())
    }

    async fn get_prefix(&mut self, key_count: usize) -> Result<()> {
        let count = match self {
            Store::Danube(client) => client.range(LISTED_PREFIX).await?.records.len(),
            Store::Etcd(client) => {
                let options = GetOptions::new().with_prefix();
                client.get(LISTED_PREFIX, Some(options)).await?.kvs().len()
            }
        };
        (count == key_count).then_some(()).ok_or("keys are missing".into())
    }

    async fn swap(&mut self, key: &str, value: &[u8]) -> Result<()> {
        let succeeded = match self {
            Store::Danube(client) => {
                let record = client.get(key).await?.ok_or("a key is missing")?;
                let expected = Expected::Revision(record.mod_revision);
                matches!(client.compare_and_swap(key, expected, value).await?, SwapResult::Yes(_))
            }
            Store::Etcd(client) => {
                let response = client.get(key, None).await?;
                let revision = response.kvs().first().ok_or("a key is missing")?.mod_revision();
                let txn = Txn::new()
                    .when([Compare::mod_revision(key, CompareOp::Equal, revision)])
                    .and_then([TxnOp::put(key, value, None)]);
                client.txn(txn).await?.succeeded()
            }
        };
        succeeded.then_some(()).ok_or("a swap has failed".into())
    }
}

/// The work of a run. Responses count if they arrive between `begin` and `end`.
#[derive(Clone, Copy)]
struct Workload {
    mode: &'static str,
    clients: usize,
    keys: &'static [String],
    value: &'static [u8],
    begin: Instant,
    end: Instant,
}

async fn fill(store: &Store, keys: &'static [String], value: &'static [u8]) -> Result<()> {
    let mut tasks = JoinSet::new();
    for key in keys {
        let mut store = store.clone();
        tasks.spawn(async move { store.put(key, value).await });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Sends one request at a time, and returns the latencies and the number of requests that count.
async fn run_client(mut store: Store, number: usize, workload: Workload) -> Result<(Vec<Duration>, f64)> {
    let (mut latencies, mut key_index, mut sent_at) = (Vec::new(), number, Instant::now());
    let mut requests = 0.0;
    loop {
        let key = &workload.keys[key_index % workload.keys.len()];
        match workload.mode {
            "get" => store.get(key).await?,
            "get-prefix" => store.get_prefix(workload.keys.len()).await?,
            "swap" => store.swap(key, workload.value).await?,
            _ => store.put(key, workload.value).await?,
        }
        let now = Instant::now();
        let overlap = now
            .min(workload.end)
            .saturating_duration_since(sent_at.max(workload.begin));
        requests += overlap.div_duration_f64(now - sent_at);
        if now >= workload.end {
            return Ok((latencies, requests));
        }
        if now >= workload.begin {
            latencies.push(now - sent_at);
        }
        (key_index, sent_at) = (key_index + workload.clients, now);
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let load: Value = serde_json::from_str(&std::env::args().nth(1).ok_or("the load is missing")?)?;
    let string_field = |name: &str| load[name].as_str().ok_or(format!("{name} is missing"));
    let number = |name: &str| load[name].as_f64().ok_or(format!("{name} is missing"));
    let mut store = Store::connect(string_field("store")?, string_field("endpoints")?).await?;
    let mode = &*string_field("mode")?.to_owned().leak();
    let prefix = if mode == "get-prefix" { LISTED_PREFIX } else { "/bench/" };
    let keys: Vec<String> = (0..number("keys")? as usize)
        .map(|key| format!("{prefix}{key}"))
        .collect();
    let (keys, value) = (&*keys.leak(), &*vec![b'v'; number("value_bytes")? as usize].leak());
    store.put(&keys[0], value).await?;
    if mode != "put" {
        fill(&store, keys, value).await?;
    }

    let begin = Instant::now() + Duration::from_secs_f64(number("warm_up_s")?);
    let end = begin + Duration::from_secs_f64(number("seconds")?);
    let clients = number("clients")? as usize;
    let workload = Workload {
        mode,
        clients,
        keys,
        value,
        begin,
        end,
    };
    let mut tasks = JoinSet::new();
    for number in 0..clients {
        tasks.spawn(run_client(store.clone(), number, workload));
    }
    for (deadline, line) in [(begin, "begin"), (end, "end")] {
        tokio::time::sleep_until(deadline.into()).await;
        println!("{line}");
    }
    let (mut latencies, mut requests) = (Vec::new(), 0.0);
    for result in tasks.join_all().await {
        let (client_latencies, count) = result?;
        latencies.extend(client_latencies);
        requests += count;
    }
    if latencies.is_empty() {
        return Err("no response arrived during the measurement".into());
    }
    latencies.sort_unstable();
    let ms = |percent: usize| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e3;
    let rate = requests / number("seconds")?;
    println!("{}", json!({"ops_per_s": rate, "p50_ms": ms(50), "p99_ms": ms(99)}));
    Ok(())
}
