//! Distinguishes a failed node from a busy cluster or a narrow link, without sending a payload again. It performs no
//! I/O. The Python client has the same rules, in `probing.py`.
//!
//! A *probe* is two empty reads. The stale read shows that a node runs. The linearizable read shows that it reaches a
//! quorum and has applied what is committed. A *round* probes every endpoint at once.
//!
//! - A node has *failed* if it does not complete a read that another node has completed. So no node fails while all are
//!   equally slow, or while the cluster has no quorum.
//! - Probes have their own connections, because they would otherwise wait behind a large request or response.
//! - One late call runs a round, and all calls of the client share its verdicts.
//! - A call first waits twice the grace (see `pacing`), or a slow moment would double the connections of a fleet.
//!
//! Durations are fractions of the call's attempt timeout. A round starts halfway through an attempt, so that its
//! verdict is ready when the attempt times out.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use rmpv::Value;
use tokio::time::Instant;

use crate::attempt::{milliseconds, Attempt};
use crate::error::OVERLOADED;
use crate::session::Session;
use crate::wire::{encode, Arguments, Header, Response};

/// Precedes an address to name a second connection to it.
pub(crate) const PROBE_CONNECTION_PREFIX: &str = "probe/";
const CONSISTENCY_LEVELS: [&str; 2] = ["stale", "linearizable"];

const ROUND_INTERVAL_FRACTION: f64 = 0.5;
/// A node has the response time from the start of the round, and the grace period from the first node's response.
const RESPONSE_TIME_FRACTION: f64 = 0.4;
const GRACE_FRACTION: f64 = 0.1;
/// The grace period grows with the fastest response, because a congested link also loses packets of the probes.
const GRACE_LATENCY_FACTOR: u32 = 4;
pub(crate) const JUDGE_INTERVAL_FRACTION: f64 = 0.05;

/// The arguments of an empty range read, which needs no permission. The response carries the current revision and
/// confirms that the node serves reads.
pub(crate) fn empty_range_arguments() -> Arguments {
    let (nil, false_value, empty_string) = (Value::Nil, Value::Boolean(false), Value::from(""));
    vec![
        empty_string.clone(),
        nil.clone(),
        nil.clone(),
        nil,
        false_value.clone(),
        false_value.clone(),
        false_value,
        empty_string.clone(),
        empty_string,
    ]
}

/// What the rounds of one client have found.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    next_round_at: Option<Instant>,
    /// For each failed endpoint: the endpoint that responded first, and when this verdict expires.
    replacement_by_index: HashMap<usize, (usize, Instant)>,
}

impl Verdicts {
    /// Returns the endpoint to use instead of a failed endpoint, or `None` if that endpoint has not failed.
    pub fn find_replacement(&self, index: usize, now: Instant) -> Option<usize> {
        let (replacement_index, expires_at) = *self.replacement_by_index.get(&index)?;
        (now < expires_at).then_some(replacement_index)
    }

    /// Counts a round, unless another one has just started.
    pub fn try_reserve_round(&mut self, timeout: Duration, now: Instant) -> bool {
        let is_due = self.next_round_at.is_none_or(|due_at| due_at <= now);
        if is_due {
            self.next_round_at = Some(now + timeout.mul_f64(ROUND_INTERVAL_FRACTION));
        }
        is_due
    }
}

/// The responses to one probe of each endpoint.
#[derive(Debug)]
pub(crate) struct ProbeRound {
    pub ends_at: Instant,
    started_at: Instant,
    timeout: Duration,
    grace_period: Duration,
    cluster_id: u64,
    endpoint_count: usize,
    /// The indexes of the consistency level and of the endpoint.
    read_by_id: HashMap<u64, (usize, usize)>,
    /// For each consistency level: the endpoint indexes and response times, in order of arrival.
    responses: [Vec<(usize, Instant)>; CONSISTENCY_LEVELS.len()],
}

impl ProbeRound {
    /// Returns a round and the reads to send. Their failures need no report.
    pub fn start(session: &Session, names: &[Arc<str>], timeout: Duration, now: Instant) -> (Self, Vec<Attempt>) {
        let (mut reads, mut read_by_id, ends_at) = (Vec::new(), HashMap::new(), now + timeout);
        for (endpoint_index, name) in names.iter().enumerate() {
            for (level_index, level) in CONSISTENCY_LEVELS.into_iter().enumerate() {
                let header = Header {
                    id: session.request_id(),
                    timeout_ms: milliseconds(timeout).max(1),
                    consistency: Some(level),
                    ..Header::default()
                };
                let mut body = Vec::new();
                encode(&mut body, "range", &header, &empty_range_arguments());
                read_by_id.insert(header.id, (level_index, endpoint_index));
                reads.push(Attempt {
                    id: header.id,
                    endpoint: format!("{PROBE_CONNECTION_PREFIX}{name}").into(),
                    body,
                    connect_deadline: ends_at,
                    send_deadline: ends_at,
                });
            }
        }
        let round = ProbeRound {
            ends_at,
            started_at: now,
            timeout,
            grace_period: timeout.mul_f64(GRACE_FRACTION),
            cluster_id: session.cluster_id(),
            endpoint_count: names.len(),
            read_by_id,
            responses: Default::default(),
        };
        (round, reads)
    }

    /// Processes a response, if it belongs to this round. A node whose read queue is full is busy, and has not failed.
    pub fn receive(&mut self, response: &Response, now: Instant) {
        let Some((level_index, endpoint_index)) = self.read_by_id.remove(&response.id) else {
            return;
        };
        let has_failed = matches!(&response.result, Err(error) if error.status != OVERLOADED);
        if !has_failed && [0, response.cluster_id].contains(&self.cluster_id) {
            if self.responses.iter().all(Vec::is_empty) {
                self.grace_period = self.grace_period.max(GRACE_LATENCY_FACTOR * (now - self.started_at));
            }
            self.responses[level_index].push((endpoint_index, now));
            self.ends_at = self.ends_at.max(now + self.grace_period);
        }
    }

    /// Replaces the verdicts, unless it is too early. The caller has delivered all responses that have arrived.
    pub fn judge(&self, verdicts: &mut Verdicts, now: Instant) {
        if now < self.started_at + self.timeout.mul_f64(RESPONSE_TIME_FRACTION) {
            return;
        }
        verdicts.replacement_by_index.clear();
        for responses in &self.responses {
            if let Some((first_index, _)) = responses.first().filter(|(_, time)| now >= *time + self.grace_period) {
                let failed_indexes =
                    (0..self.endpoint_count).filter(|index| responses.iter().all(|(other, _)| other != index));
                let verdict = (*first_index, now + self.timeout);
                verdicts
                    .replacement_by_index
                    .extend(failed_indexes.map(|index| (index, verdict)));
            }
        }
    }
}
