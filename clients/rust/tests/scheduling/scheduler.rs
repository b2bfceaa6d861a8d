//! A hostile application. It polls, delays, drops and moves futures at random, between these executors:
//!
//! - a runtime whose two workers are blocked most of the time, and once for all of `DELAY`;
//! - a current-thread runtime that is idle except for an occasional poll;
//! - runtimes that are shut down after one poll;
//! - a thread without a runtime.
//!
//! The seed determines the choices, but not the timing of the cluster and the threads.

use std::sync::mpsc::{channel, Receiver, Sender};
use std::sync::{Arc, Barrier};
use std::thread::sleep;
use std::time::{Duration, Instant};

use danube_raft_client::Result;
use futures_util::FutureExt as _;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::model::{Model, Operation, Outcome};
use super::proxy::Proxies;
use super::{connect, DELAY, WAIT_LIMIT};
use crate::support::Cluster;

const WORKERS: usize = 2;
const BLOCKING_TASKS: usize = 20;
const STEPS_PER_PHASE: usize = 300;

/// The generator `SplitMix64`.
pub struct Random(u64);

impl Random {
    pub fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((bits ^ (bits >> 31)) % end as u64).unwrap()
    }
}

/// An operation after a poll, with its result if it has completed.
type PollResult = (Operation, Option<Result<Outcome>>);

struct Scheduler {
    random: Random,
    model: Model,
    loaded_runtime: Runtime,
    idle_runtime: Runtime,
    pending: Vec<Operation>,
    /// The operations that are not polled again before the end of the run.
    delayed: Vec<Operation>,
    /// The number of operations on the loaded runtime, and the channel through which they return.
    spawned_count: usize,
    return_channel: (Sender<PollResult>, Receiver<PollResult>),
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn start_loaded_runtime() -> Runtime {
    let runtime = Builder::new_multi_thread()
        .worker_threads(WORKERS)
        .enable_all()
        .build()
        .unwrap();
    for _ in 0..BLOCKING_TASKS {
        runtime.spawn(async {
            loop {
                sleep(Duration::from_millis(5));
                tokio::task::yield_now().await;
            }
        });
    }
    runtime
}

async fn poll_for(mut operation: Operation, limit: Duration) -> PollResult {
    let result = timeout(limit, &mut operation).await.ok();
    (operation, result)
}

pub fn run(cluster: &Cluster, seed: u64) {
    let proxies = (seed % 2 == 1).then(|| Proxies::start(cluster));
    let endpoints = proxies
        .as_ref()
        .map_or(cluster.endpoints(), |proxies| proxies.endpoints.clone());
    // The runtime that creates the long-lived watches, mirror and lease is shut down at once.
    let model = current_thread().block_on(async { Model::new(connect(cluster, &endpoints).await, seed).await });
    let mut scheduler = Scheduler {
        random: Random(seed),
        model,
        loaded_runtime: start_loaded_runtime(),
        idle_runtime: current_thread(),
        pending: Vec::new(),
        delayed: Vec::new(),
        spawned_count: 0,
        return_channel: channel(),
    };
    scheduler.run_phase(true);
    let thaw_at = scheduler.freeze_workers();
    scheduler.run_phase(false);
    sleep(thaw_at.saturating_duration_since(Instant::now()));
    scheduler.run_phase(false);
    scheduler.complete_all();
    let check = async { timeout(WAIT_LIMIT, scheduler.model.check(&cluster.client())).await };
    current_thread().block_on(check).expect("the final check timed out");
}

impl Scheduler {
    fn run_phase(&mut self, may_delay: bool) {
        for _ in 0..STEPS_PER_PHASE {
            while let Ok(poll_result) = self.return_channel.1.try_recv() {
                self.spawned_count -= 1;
                self.accept(poll_result);
            }
            let operation = if self.pending.is_empty() || self.random.below(2) == 0 {
                self.model.new_operation(&mut self.random)
            } else {
                self.pending.swap_remove(self.random.below(self.pending.len()))
            };
            self.schedule(operation, may_delay);
        }
    }

    fn schedule(&mut self, mut operation: Operation, may_delay: bool) {
        let poll_time = Duration::from_millis(self.random.below(5) as u64);
        match self.random.below(10) {
            0 => drop(operation),
            1 | 2 => self.spawn(operation, poll_time),
            3 => self.spawn(operation, WAIT_LIMIT),
            4 | 5 => self.accept(self.idle_runtime.block_on(poll_for(operation, poll_time))),
            6 => self.accept(current_thread().block_on(poll_for(operation, poll_time))),
            7 if may_delay => match self.idle_runtime.block_on(async { (&mut operation).now_or_never() }) {
                None => self.delayed.push(operation),
                result => self.accept((operation, result)),
            },
            _ => {
                let result = (&mut operation).now_or_never();
                self.accept((operation, result));
            }
        }
    }

    fn spawn(&mut self, operation: Operation, limit: Duration) {
        let return_channel = self.return_channel.0.clone();
        self.spawned_count += 1;
        self.loaded_runtime
            .spawn(async move { return_channel.send(poll_for(operation, limit).await).is_ok() });
    }

    fn accept(&mut self, (operation, result): PollResult) {
        match result {
            Some(result) => self
                .model
                .record(result.expect("an operation failed on a healthy cluster")),
            None => self.pending.push(operation),
        }
    }

    /// Blocks all workers of the loaded runtime for `DELAY`, and returns when that ends.
    fn freeze_workers(&self) -> Instant {
        let barrier = Arc::new(Barrier::new(WORKERS + 1));
        for _ in 0..WORKERS {
            let barrier = barrier.clone();
            self.loaded_runtime.spawn(async move {
                barrier.wait();
                sleep(DELAY);
            });
        }
        barrier.wait();
        Instant::now() + DELAY
    }

    fn complete_all(&mut self) {
        // The operations run concurrently, because one may hold a lock that another waits for.
        let runtime = Runtime::new().unwrap();
        let deadline = Instant::now() + WAIT_LIMIT;
        self.pending.append(&mut self.delayed);
        while self.spawned_count + self.pending.len() > 0 {
            for operation in self.pending.drain(..) {
                let return_channel = self.return_channel.0.clone();
                self.spawned_count += 1;
                runtime.spawn(async move { return_channel.send(poll_for(operation, WAIT_LIMIT).await).is_ok() });
            }
            let poll_result = self
                .return_channel
                .1
                .recv_timeout(deadline.saturating_duration_since(Instant::now()));
            self.spawned_count -= 1;
            self.accept(poll_result.expect("an operation hangs or has panicked"));
        }
    }
}
