//! Tests of hedging in virtual time: the real calls of one client, against a model of three nodes.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use rmpv::Value;

use super::*;
use crate::attempt::Attempt;
use crate::call::tests::{new_call, response, SERIAL_INDEX};
use crate::call::Request;
use crate::endpoints::Endpoints;
use crate::error::{Error, Result};
use crate::session::Session;
use crate::watch::tests::CLUSTER_ID;

const FAST_MS: u64 = 5;
/// When a node becomes slow.
const ONSET_MS: u64 = 3_000;
const NEVER_MS: u64 = 1_000_000;

/// An attempt as a node receives it.
struct Arrival {
    node: usize,
    time_ms: u64,
    serial: Option<u64>,
}

/// What a node does with an attempt: the delay of its response in milliseconds, and the status.
type Behavior = (u64, u64);

struct Outcome {
    started_at_ms: u64,
    latency_ms: u64,
    result: Result<()>,
}

struct Run {
    /// In the order in which the requests started, which is also the order of their serials.
    outcomes: Vec<Outcome>,
    hedge_count: usize,
    preferred_index: usize,
}

impl Run {
    fn max_latency_ms(&self, since_ms: u64) -> u64 {
        assert!(self.outcomes.iter().all(|outcome| outcome.result.is_ok()));
        let outcomes = self.outcomes.iter().filter(|outcome| outcome.started_at_ms >= since_ms);
        outcomes.map(|outcome| outcome.latency_ms).max().unwrap()
    }
}

fn request(op: &'static str, value_bytes: usize) -> Request {
    let mut request = crate::call::tests::request(op, 5_000);
    request.arguments = vec!["/k".into(), Value::Binary(vec![0; value_bytes]), 0.into()];
    request
}

fn read_arrival(attempt: &Attempt, time_ms: u64) -> Arrival {
    Arrival {
        node: usize::from(attempt.endpoint.as_bytes()[0] - b'a'),
        time_ms,
        serial: rmpv::decode::read_value(&mut &*attempt.body).unwrap()[SERIAL_INDEX].as_u64(),
    }
}

/// Starts `count` copies of a request at a fixed rate, and runs them to completion.
fn run(request: &Request, count: u64, interval_ms: u64, mut serve: impl FnMut(Arrival) -> Behavior) -> Run {
    let (session, endpoints) = (Session::new(), Endpoints::parse("a:1,b:1,c:1").unwrap());
    session.adopt_cluster(CLUSTER_ID);
    let (origin, mut calls, mut outcomes, mut hedge_count) = (Instant::now(), BTreeMap::new(), BTreeMap::new(), 0);
    // The time, the number of the call, and the ID and status of a response. A timer has the ID 0.
    let mut events: BTreeSet<_> = (0..count).map(|number| (number * interval_ms, number, 0, 0)).collect();
    while let Some((time_ms, number, id, status)) = events.pop_first() {
        if outcomes.contains_key(&number) {
            continue;
        }
        let now = origin + Duration::from_millis(time_ms);
        let start_call = || new_call(&session, &endpoints, request, now);
        let call = calls.entry(number).or_insert_with(start_call);
        let mut advance = || {
            if call.receive(response(id, status, &[]), now)?.is_some() {
                return Ok(true);
            }
            let attempt = call.next_attempt(now)?.inspect(|_| call.on_sent(now));
            let hedge = call.next_hedge(now)?.inspect(|_| hedge_count += 1);
            for attempt in [attempt, hedge].iter().flatten() {
                let (delay_ms, status) = serve(read_arrival(attempt, time_ms));
                events.insert((time_ms + delay_ms, number, attempt.id, status));
            }
            let wake_at = call.hedge_at.unwrap_or(call.wait_until).min(call.wait_until);
            let wake_at_ms = u64::try_from((wake_at - origin).as_nanos().div_ceil(1_000_000)).unwrap();
            events.insert((wake_at_ms, number, 0, 0));
            Ok(false)
        };
        let result = advance();
        if result != Ok(false) {
            calls.remove(&number);
            let outcome = Outcome {
                started_at_ms: number * interval_ms,
                latency_ms: time_ms - number * interval_ms,
                result: result.map(drop),
            };
            outcomes.insert(number, outcome);
        }
    }
    Run {
        outcomes: outcomes.into_values().collect(),
        hedge_count,
        preferred_index: endpoints.preferred_index(),
    }
}

/// Runs 30 puts per second, which all succeed after a latency that depends on the node and the time.
fn run_puts(count: u64, mut latency_ms: impl FnMut(usize, u64) -> u64) -> Run {
    run(&request("put", 1), count, 33, |arrival| {
        (latency_ms(arrival.node, arrival.time_ms), 0)
    })
}

#[test]
fn client_leaves_a_slow_node_and_stays_away() {
    for slow_ms in [100, 300, 900, NEVER_MS] {
        let run = run_puts(600, |node, time_ms| match (node, time_ms) {
            (0, ONSET_MS..) => slow_ms,
            _ => FAST_MS,
        });
        assert!(run.max_latency_ms(0) <= 100 + FAST_MS, "{slow_ms} ms");
        assert_eq!(run.max_latency_ms(ONSET_MS + 100), FAST_MS, "{slow_ms} ms");
        assert!(run.hedge_count <= 3, "{} hedges", run.hedge_count);
    }
}

#[test]
fn client_leaves_a_node_that_was_slow_from_the_start() {
    for slow_ms in [100, 200, 900] {
        let run = run_puts(100, |node, _| if node == 0 { slow_ms } else { FAST_MS });
        assert_eq!(run.max_latency_ms(500), FAST_MS, "{slow_ms} ms");
    }
}

#[test]
fn client_finds_the_only_fast_node() {
    let run = run_puts(200, |node, time_ms| match (node, time_ms) {
        (0 | 1, ONSET_MS..) => 300,
        _ => FAST_MS,
    });
    assert_eq!((run.preferred_index, run.max_latency_ms(ONSET_MS + 700)), (2, FAST_MS));
}

#[test]
fn client_leaves_a_slow_leader_after_its_replacement() {
    for transfer_at_ms in [ONSET_MS + 1_500, ONSET_MS + 4_000] {
        let run = run_puts(400, |node, time_ms| {
            let is_slow = time_ms >= ONSET_MS && (node == 0 || time_ms < transfer_at_ms);
            FAST_MS + 300 * u64::from(is_slow)
        });
        assert_eq!(run.max_latency_ms(transfer_at_ms + 700), FAST_MS);
    }
}

#[test]
fn equally_slow_nodes_get_under_one_percent_of_hedges() {
    for (seed, mean_ms) in [(0, 4), (1, 60), (2, 120), (3, 400)] {
        let mut random = Rng::with_seed(seed);
        let run = run_puts(2_000, |_, _| random.u64(mean_ms / 2..=3 * mean_ms / 2));
        assert!(run.hedge_count < 20, "{} hedges at {mean_ms} ms", run.hedge_count);
    }
}

#[test]
fn budget_bounds_the_hedges_under_erratic_latency() {
    let mut random = Rng::with_seed(0);
    let run = run_puts(3_000, |_, _| if random.u8(..10) == 0 { 900 } else { FAST_MS });
    // The initial budget, and what 3,000 responses and 100 s earn.
    assert!((20..=20 + 15 + 10).contains(&run.hedge_count), "{}", run.hedge_count);
}

#[test]
fn large_blocking_and_unbounded_requests_are_not_hedged() {
    let count_hedges = |op, value_bytes| run(&request(op, value_bytes), 1, 0, |_| (900, 0)).hedge_count;
    for op in ["put", "get", "range", "txn", "lease_keep_alive"] {
        assert_eq!(count_hedges(op, 1), 1, "{op}");
    }
    for op in ["lock", "delete_prefix", "lease_revoke", "change_members", "status"] {
        assert_eq!(count_hedges(op, 1), 0, "{op}");
    }
    assert_eq!(count_hedges("put", MAX_HEDGED_REQUEST_BYTES), 0);
}

/// The model deduplicates by serial, as the nodes do, so it is enough that no attempt of a write has another serial.
#[test]
fn acknowledged_writes_are_applied_and_rejected_writes_never() {
    const WRITE_COUNT: u64 = 30;
    let (mut rejection_count, mut uncertain_count, mut hedge_count) = (0, 0, 0);
    for seed in 0..200 {
        let (mut random, mut applied_serials) = (Rng::with_seed(seed), BTreeSet::new());
        let mut put = request("put", 1);
        put.timeout = Duration::from_millis(random.u64(100..3_000));
        let run = run(&put, WRITE_COUNT, random.u64(10..1_000), |arrival| {
            // Success, a final rejection, no leader, no space, and an uncertain outcome.
            let status = random.choice([0, 0, 1, 1, 12, 21, 100]).unwrap();
            if status == 0 || (status == 100 && random.bool()) {
                applied_serials.insert(arrival.serial.unwrap());
            }
            (random.choice([1, 1, 60, 300, 1_200, NEVER_MS]).unwrap(), status)
        });
        assert!(applied_serials.last() <= Some(&WRITE_COUNT), "seed {seed}");
        for (serial, outcome) in (1..).zip(&run.outcomes) {
            match outcome.result {
                Ok(()) => assert!(applied_serials.contains(&serial), "seed {seed}"),
                Err(Error::Rejected(..)) => {
                    assert!(!applied_serials.contains(&serial), "seed {seed}");
                    rejection_count += 1;
                }
                Err(_) => uncertain_count += 1,
            }
        }
        hedge_count += run.hedge_count;
    }
    assert!(rejection_count.min(uncertain_count).min(hedge_count) > 100);
}
