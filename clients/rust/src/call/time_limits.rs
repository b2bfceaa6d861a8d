//! How long one request and each of its attempts may take.
//!
//! ```text
//! started_at                                                               deadline
//! ├── attempt timeout ──┼── 1.5 times as long ──┼─ backoff ─┼── ... ───────┤
//! ```
//!
//! The attempt timeout only says when to reconsider an attempt. Whether it is then retried is up to `retry_policy`.

use std::time::Duration;

use tokio::time::Instant;

use super::attempt_history::AttemptHistory;
use super::operation_traits::OperationTraits;
use super::request::Request;
use crate::connection::ResponseDeadline;
use crate::endpoints::Endpoints;

/// A request may fail over if an endpoint has not responded after this time or half the timeout, whichever is shorter.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// During an outage, a request connects at least this often within its timeout, unless others take its turns.
const MIN_TURNS_PER_CALL: usize = 3;
/// A request that may not fail over yet checks again after this part of the attempt timeout.
const RECHECK_INTERVAL_FRACTION: f64 = 0.1;
/// The attempt timeout grows by this factor with each retry for lack of a response, at most this many times.
const ATTEMPT_TIMEOUT_GROWTH_FACTOR: f64 = 1.5;
const MAX_ATTEMPT_TIMEOUT_GROWTH_STEPS: i32 = 4;
/// At a busy node, a request is late only after twice the client's last latency, or after this part of its timeout.
const MAX_LATENCY_FRACTION: f64 = 0.6;
/// If a connection is neither established nor refused within this time, the request tries the next endpoint.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// A node works on a request for at most this long.
pub(super) const MAX_SERVER_TIMEOUT: Duration = Duration::from_secs(60);
/// A node gives up a linearizable read this long before the deadline, so that the client learns the cause.
const REJECTION_MARGIN: Duration = Duration::from_millis(50);
/// A shorter timeout says nothing about a connection.
const RESPONSE_WAIT_MIN: Duration = Duration::from_secs(1);
/// A busy or distant node may report a timeout this much too late.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// The narrowest link on which a request with a long timeout is uploaded without interruption.
const UPLOAD_BYTES_PER_MS_MIN: usize = 1;
/// A node that is still deleting a very large prefix reports its progress after this time. The deadline is extended as
/// long as the number of deleted keys grows.
const DELETE_PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct TimeLimits<'a> {
    endpoints: &'a Endpoints,
    request: &'a Request,
    traits: OperationTraits,
    pub started_at: Instant,
    pub deadline: Instant,
    /// The time until which a node may block on a lock request.
    lock_wait_deadline: Instant,
    connect_timeout: Duration,
    pub attempt_timeout: Duration,
    /// The grace (see `pacing`), limited so that the request can still fail over.
    pub grace: Duration,
}

impl<'a> TimeLimits<'a> {
    pub fn new(endpoints: &'a Endpoints, request: &'a Request, connect_timeout: Duration, now: Instant) -> Self {
        let lock_wait = request.lock_wait().min(MAX_SERVER_TIMEOUT);
        let grace = endpoints
            .with_pacing(|pacing| pacing.grace(now))
            .min(request.timeout / 4);
        let attempt_timeout = if request.is_single_attempt {
            request.timeout
        } else if endpoints.count() > 1 {
            // Leave time for a second endpoint even with a short timeout, because the first may be hung.
            (ATTEMPT_TIMEOUT + grace).min(request.timeout / 2)
        } else {
            ATTEMPT_TIMEOUT
        };

        TimeLimits {
            endpoints,
            request,
            traits: request.traits(),
            started_at: now,
            deadline: now + request.timeout + lock_wait,
            lock_wait_deadline: now + lock_wait,
            connect_timeout,
            attempt_timeout,
            grace,
        }
    }

    /// Restarts the timeout of a request whose node has reported progress.
    pub fn extend_deadline(&mut self, now: Instant) {
        self.deadline = self.deadline.max(now + self.request.timeout);
        // Wait for the next progress report instead of failing over.
        self.attempt_timeout = DELETE_PROGRESS_INTERVAL + ATTEMPT_TIMEOUT;
    }

    /// A node is silent if it has completed no similar request for this long.
    pub fn silence_duration(&self) -> Duration {
        self.attempt_timeout.min(ATTEMPT_TIMEOUT)
    }

    /// How long a response of a busy node may take.
    pub fn estimate_busy_wait(&self) -> Duration {
        let latency = self.endpoints.estimate_latency(self.traits.has_side_effects);
        self.request.timeout.mul_f64(MAX_LATENCY_FRACTION).min(2 * latency)
    }

    /// The longest wait for a turn to connect. Even during an outage, a request has the time to try every endpoint.
    pub fn max_turn_delay(&self) -> Duration {
        let turn_count = self.endpoints.count().max(MIN_TURNS_PER_CALL);
        self.request.timeout / u32::try_from(turn_count).unwrap_or(u32::MAX)
    }

    pub fn connect_deadline(&self, attempt_started_at: Instant) -> Instant {
        self.deadline
            .min(attempt_started_at + self.connect_timeout + self.grace)
    }

    pub fn send_deadline(&self, attempt_started_at: Instant) -> Instant {
        self.deadline.min(attempt_started_at + self.attempt_timeout)
    }

    /// When the current attempt, which was sent at `now`, becomes late.
    pub fn late_at(&self, history: &AttemptHistory, now: Instant) -> Instant {
        let timeout = if history.is_limit_query(history.current_id) {
            self.attempt_timeout
        } else {
            self.response_timeout(history, now)
        };
        self.deadline.min(now.max(self.lock_wait_deadline) + timeout)
    }

    /// When to test the node of an attempt that becomes late at `late_at`. `None` if the request could not fail over.
    pub fn canary_at(&self, late_at: Instant) -> Option<Instant> {
        let can_fail_over = late_at < self.deadline && self.endpoints.count() > 1;
        if !can_fail_over {
            return None;
        }
        // Canaries have a result when the attempt times out. With the grace, a fleet sends none when briefly slow.
        Some((late_at - self.attempt_timeout / 2).max(self.started_at + 2 * self.grace))
    }

    /// When a request that keeps waiting checks again whether it may fail over.
    pub fn next_recheck_at(&self, now: Instant) -> Instant {
        self.deadline
            .min(now + self.attempt_timeout.mul_f64(RECHECK_INTERVAL_FRACTION))
    }

    pub fn remaining_lock_wait(&self, now: Instant) -> Duration {
        self.lock_wait_deadline.saturating_duration_since(now)
    }

    /// How long the node may work on an attempt that starts now.
    pub fn node_timeout(&self, history: &AttemptHistory, now: Instant) -> Duration {
        let remaining_time = self.deadline - now;
        // A request that needs the leader waits at its node through an election, because a late success still counts.
        // Any other request times out with its attempt.
        let max_timeout = if self.traits.is_write {
            MAX_SERVER_TIMEOUT
        } else if self.request.is_quorum_read() {
            let margin = REJECTION_MARGIN.min(remaining_time / 10);
            MAX_SERVER_TIMEOUT.min(remaining_time.saturating_sub(margin))
        } else if self.traits.extends_lease {
            // A late success counts too, but a stalled node must respond before the second retry replaces a connection.
            2 * self.attempt_timeout.max(self.endpoints.estimate_latency(true))
        } else {
            self.response_timeout(history, now) + self.remaining_lock_wait(now)
        };

        let timeout = remaining_time.min(max_timeout);
        if self.traits.reports_progress {
            return DELETE_PROGRESS_INTERVAL.min(timeout / 2);
        }
        timeout
    }

    /// Returns by when a working connection has delivered the response to anything that this call sends now.
    pub fn response_deadline(&self, history: &AttemptHistory, now: Instant) -> ResponseDeadline {
        let remaining_time = self.deadline.saturating_duration_since(now);
        let wait = remaining_time.min(self.estimate_max_response_time(history, now));
        ResponseDeadline {
            due_at: now + wait.max(RESPONSE_WAIT_MIN) + RESPONSE_MARGIN + self.endpoints.slack(),
            is_lock: self.traits.is_lock,
        }
    }

    /// How long a response may take, however long the call's timeout is.
    fn estimate_max_response_time(&self, history: &AttemptHistory, now: Instant) -> Duration {
        let upload_time = Duration::from_millis((history.cost_bytes() / UPLOAD_BYTES_PER_MS_MIN) as u64);
        // The size of the response is unknown, so each new connection gets more time for it than the last.
        let download_time = now - self.started_at;
        upload_time + MAX_SERVER_TIMEOUT + download_time
    }

    /// How long an attempt waits for its response.
    fn response_timeout(&self, history: &AttemptHistory, now: Instant) -> Duration {
        let step_count = history.timeout_count.min(MAX_ATTEMPT_TIMEOUT_GROWTH_STEPS);
        let timeout = self
            .attempt_timeout
            .mul_f64(ATTEMPT_TIMEOUT_GROWTH_FACTOR.powi(step_count));
        if !history.is_large() {
            return timeout;
        }

        // A large request can take seconds, and each retry would add as much work. Its node has just responded.
        let remaining_time = self.deadline.saturating_duration_since(now);
        timeout.max(remaining_time.min(MAX_SERVER_TIMEOUT) / 2)
    }
}
