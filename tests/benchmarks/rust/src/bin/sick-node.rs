//! The load of `scripts/bench sick-node` through the Rust client, of this checkout or of a release.
//!
//! `../../../sick_node/client_log.py` describes the arguments and the output.

use std::error::Error;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use danube_raft_client::{Client, Consistency, Lock, Record, Watch};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout, Instant};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const TIMEOUT: Duration = Duration::from_secs(5);
const WATCH_WAIT: Duration = Duration::from_secs(20);
const TTL: Duration = Duration::from_secs(5);

/// The client that sends the requests, and the state that its tasks share.
struct Load {
    client: Client,
    key: String,
    next_number: AtomicU64,
    acknowledged_revision: AtomicU64,
    is_stopping: AtomicBool,
}

impl Load {
    fn take_number(&self) -> Option<u64> {
        (!self.is_stopping.load(Ordering::Relaxed)).then(|| self.next_number.fetch_add(1, Ordering::Relaxed))
    }

    /// Sends request `number`, and prints its outcome.
    async fn send(&self, number: u64) {
        let started_at = unix_time();
        let (verb, result) = if number % 2 == 0 {
            let result = self.client.put(&self.key, number.to_string()).await;
            ("put", result.map(|written| (number, written.revision)))
        } else {
            let result = self.client.get(&self.key).consistency(Consistency::Linearizable).await;
            ("get", result.map(|record| parse(&record.expect("the key exists"))))
        };
        let ended_at = unix_time();
        match result {
            Ok((value, revision)) => {
                self.acknowledged_revision.fetch_max(revision, Ordering::Relaxed);
                println!("{verb} {started_at} {ended_at} ok {value} {revision}");
            }
            Err(error) => {
                let outcome = error.reason().map_or("uncertain", |_| "rejected");
                println!("{verb} {started_at} {ended_at} {outcome} {number} 0 {error}");
            }
        }
    }

    /// Starts requests at a fixed rate, whether or not earlier requests have completed.
    async fn run_open_loop(&'static self, requests_per_s: f64) {
        let (started_at, mut requests) = (Instant::now(), JoinSet::new());
        while let Some(number) = self.take_number() {
            sleep_until(started_at + Duration::from_secs_f64(number as f64 / requests_per_s)).await;
            requests.spawn(self.send(number));
        }
        requests.join_all().await;
    }

    async fn run_closed_loops(&'static self, worker_count: usize) {
        let run_worker = |_| async {
            while let Some(number) = self.take_number() {
                self.send(number).await;
            }
        };
        JoinSet::from_iter((0..worker_count).map(run_worker)).join_all().await;
    }
}

fn unix_time() -> f64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.expect("the clock is set").as_secs_f64()
}

/// The number in a record, and its revision.
fn parse(record: &Record) -> (u64, u64) {
    let number = String::from_utf8_lossy(&record.value).parse();
    (number.expect("the value is a number"), record.mod_revision)
}

/// Creates a client that starts at the endpoint with this index.
fn connect(endpoints: &str, index: usize) -> Result<Client> {
    let mut endpoints: Vec<&str> = endpoints.split(',').collect();
    endpoints.rotate_left(index);
    let builder = Client::builder(&endpoints.join(","));
    Ok(builder.key_file("").timeout(TIMEOUT).build()?)
}

async fn report_loss(lock: Lock, index: usize) {
    eprintln!("{}", lock.lost().await);
    println!("lost {} {index}", unix_time());
}

async fn report_events(mut events: Watch, watched_revision: watch::Sender<u64>) {
    while let Some(event) = events.next().await {
        let (number, revision) = parse(&event.expect("the watch failed").record);
        println!("event {} {number} {revision}", unix_time());
        watched_revision.send_replace(revision);
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, key, rate, worker_count] = &arguments[..] else {
        return Err("usage: sick-node ENDPOINTS KEY RATE WORKERS".into());
    };
    for index in 0..endpoints.split(',').count() {
        let name = format!("{key}-lock{index}");
        let lock = connect(endpoints, index)?.lock(&name).ttl(TTL).await?;
        tokio::spawn(report_loss(lock, index));
    }
    let load: &Load = Box::leak(Box::new(Load {
        client: connect(endpoints, 0)?,
        key: key.clone(),
        next_number: AtomicU64::new(1),
        acknowledged_revision: AtomicU64::new(0),
        is_stopping: AtomicBool::new(false),
    }));
    load.send(0).await;
    let first_revision = load.acknowledged_revision.load(Ordering::Relaxed);
    if first_revision == 0 {
        return Err("the first put failed".into());
    }
    // The watch covers a prefix, which includes the keys of the locks. They are older, and only a loss deletes them.
    let events = connect(endpoints, 0)?
        .watch(key)
        .puts_only()
        .from(first_revision)
        .await?;
    let (revision_sender, mut watched_revision) = watch::channel(0);
    tokio::spawn(report_events(events, revision_sender));
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        load.is_stopping.store(true, Ordering::Relaxed);
    });
    println!("ready");

    match worker_count.parse()? {
        0 => load.run_open_loop(rate.parse()?).await,
        worker_count => load.run_closed_loops(worker_count).await,
    }
    let last_revision = load.acknowledged_revision.load(Ordering::Relaxed);
    // The log shows a watch that still lags. The channel closes only if the watch has failed.
    if let Ok(result) = timeout(
        WATCH_WAIT,
        watched_revision.wait_for(|revision| *revision >= last_revision),
    )
    .await
    {
        result?;
    }
    Ok(())
}
