//! Benchmarks this client against a running cluster: `cargo run --release --example speed -- HOST:PORT,HOST:PORT`.
//!
//! An optional second argument sets the seconds per measurement; the default is 10.
//!
//! The benchmark writes keys under `/speed/` and deletes that prefix when it finishes.

use std::time::{Duration, Instant};

use danube_raft_client::{Client, Result, Step, Transaction};

const PREFIX: &str = "/speed/";
const KEYS: usize = 100_000;
const VALUE: &[u8] = &[b'v'; 100];

#[derive(Clone, Copy)]
enum Operation {
    Put,
    Get,
}

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7750".to_owned());
    let seconds = std::env::args().nth(2).map_or(Ok(10), |text| text.parse());
    let duration = Duration::from_secs(seconds.expect("the second argument is a number of seconds"));
    let store = Client::new(&endpoints)?;
    for (operation, unit) in [(Operation::Put, "puts/s"), (Operation::Get, "gets/s")] {
        for tasks in [1, 100, 1_000] {
            let rate = measure(&store, operation, tasks, duration).await?;
            println!("{tasks} tasks: {rate:.0} {unit}");
        }
    }
    store.delete_prefix_in_steps(PREFIX).await?;

    let numbers: Vec<usize> = (0..KEYS).collect();
    for batch in numbers.chunks(128) {
        let steps = batch
            .iter()
            .map(|number| Step::put(&format!("{PREFIX}{number:06}"), VALUE));
        let _ = store.transact(&Transaction::default().then(steps)).await?;
    }
    let memory_before = resident_kib();
    let mirror = store.mirror(PREFIX).await?;
    println!(
        "mirror of {KEYS} keys: {} KiB",
        resident_kib().saturating_sub(memory_before)
    );
    let (started_at, mut reads) = (Instant::now(), 0);
    while started_at.elapsed() < duration / 5 {
        for number in 0..KEYS / 10 {
            assert!(mirror.get(&format!("{PREFIX}{:06}", number * 7 % KEYS))?.is_some());
        }
        reads += KEYS / 10;
    }
    println!("mirror reads on one thread: {:.0}/s", per_second(reads, started_at));
    store.delete_prefix_in_steps(PREFIX).await?;
    Ok(())
}

/// Returns the requests per second of `tasks` tasks, each with one request in flight.
async fn measure(store: &Client, operation: Operation, tasks: usize, duration: Duration) -> Result<f64> {
    let started_at = Instant::now();
    let tasks: Vec<_> = (0..tasks)
        .map(|task| {
            let (store, key) = (store.clone(), format!("{PREFIX}{task}"));
            tokio::spawn(async move {
                let mut completed = 0;
                while started_at.elapsed() < duration {
                    match operation {
                        Operation::Put => drop(store.put(&key, VALUE).await?),
                        Operation::Get => drop(store.get(&key).await?),
                    }
                    completed += 1;
                }
                Ok(completed)
            })
        })
        .collect();
    let mut completed = 0;
    for task in tasks {
        completed += task.await.expect("a benchmark task panicked")?;
    }
    Ok(per_second(completed, started_at))
}

#[allow(clippy::cast_precision_loss)]
fn per_second(count: usize, started_at: Instant) -> f64 {
    count as f64 / started_at.elapsed().as_secs_f64()
}

/// The resident memory of this process, in KiB.
fn resident_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse().unwrap_or(0)
}
