//! The load of `scripts/bench spike` through the Rust client, of this checkout or of a release.
//!
//! `../../../sick_node/native_spike.py` describes the arguments and the output.

use std::error::Error;
use std::io::{BufWriter, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use danube_raft_client::Client;
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(5);
const TTL: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(10);
const CLOSED_LOOP_COUNT: usize = 600;

static IS_STOPPING: AtomicBool = AtomicBool::new(false);
/// A system call per line would take CPU time from the nodes.
static OUTPUT: LazyLock<Mutex<BufWriter<std::io::Stdout>>> =
    LazyLock::new(|| Mutex::new(BufWriter::new(std::io::stdout())));

fn report(line: &str) {
    writeln!(OUTPUT.lock().unwrap(), "{line}").expect("the output is open");
}

fn unix_time() -> f64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.expect("the clock is set").as_secs_f64()
}

async fn put(client: &Client, key: &str) {
    let started_at = unix_time();
    let error = client.put(key, [0; 100]).await.err();
    let ended_at = unix_time();
    let is_ok = error.is_none() && ended_at <= started_at + TIMEOUT.as_secs_f64();
    let outcome = if is_ok { "ok" } else { "uncertain" };
    let message = error.map(|error| error.to_string()).unwrap_or_default();
    report(&format!("put {started_at} {ended_at} {outcome} 0 0 {message}"));
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: &[String] = std::env::args().skip(1).collect::<Vec<_>>().leak();
    let [endpoints, key, rate, client_count] = arguments else {
        return Err("usage: spike ENDPOINTS KEY RATE CLIENTS".into());
    };
    let (mut endpoints, rate): (Vec<&str>, f64) = (endpoints.split(',').collect(), rate.parse()?);
    let (mut clients, mut grants) = (Vec::new(), JoinSet::new());
    for _ in 0..client_count.parse()? {
        let builder = Client::builder(&endpoints.join(","));
        let client: &Client = Box::leak(Box::new(builder.key_file("").timeout(TIMEOUT).build()?));
        endpoints.rotate_left(1);
        grants.spawn(client.lease(TTL));
        clients.push(client);
    }
    for lease in grants.join_all().await {
        let lease = lease?;
        tokio::spawn(async move {
            lease.lost().await;
            report(&format!("lost {} 0", unix_time()));
        });
    }
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        IS_STOPPING.store(true, Ordering::Relaxed);
    });
    report("ready");

    let (mut clients, mut puts) = (clients.into_iter().cycle(), JoinSet::new());
    for client in clients.by_ref().take(if rate == 0.0 { CLOSED_LOOP_COUNT } else { 0 }) {
        puts.spawn(async move {
            while !IS_STOPPING.load(Ordering::Relaxed) {
                put(client, key).await;
            }
        });
    }
    let (started_at, mut started_count) = (Instant::now(), 0);
    while !IS_STOPPING.load(Ordering::Relaxed) {
        let due_count = (started_at.elapsed().as_secs_f64() * rate) as usize;
        for client in clients.by_ref().take(due_count - started_count) {
            puts.spawn(put(client, key));
        }
        started_count = due_count;
        while puts.try_join_next().is_some() {}
        OUTPUT.lock().unwrap().flush()?;
        tokio::time::sleep(TICK).await;
    }
    puts.join_all().await;
    Ok(OUTPUT.lock().unwrap().flush()?)
}
