//! What a request does next after a timeout or an error.
//!
//! The policy only reads: the call's history and time limits, and what the client knows about its nodes. It returns a
//! named decision, which `Call` carries out.
//!
//! - After at most 1 s without a response, a request fails over if its connection is dead (see `tcp_state`) or mute
//!   (see `connection`), if its node has failed (see `silence`), or if the budget covers that (see `retry_budget`).
//!   Otherwise it keeps waiting. Each such retry waits longer.
//! - An error that may be local to a node is retried at once, on each other node.
//! - A transient error is retried after a backoff. So is the rejection of a write that has an unsettled attempt,
//!   because a later attempt may learn the outcome.

use std::time::Duration;

use tokio::time::Instant;

use super::attempt_history::AttemptHistory;
use super::operation_traits::OperationTraits;
use super::request::Request;
use super::time_limits::TimeLimits;
use crate::endpoints::Endpoints;
use crate::error::{ErrorResponse, CLUSTER_ID_MISMATCH, FUTURE_REVISION, STALE_SERIAL};
use crate::pacing::jitter;
use crate::silence::{Route, Traffic};

/// A larger request sends canaries even if the budget covers its retry, which may reach another failed node.
const MAX_BYTES_WITHOUT_CANARY: usize = 64 * 1_024;
/// The initial backoff after a transient error. It doubles with each retry, with jitter.
pub(super) const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(10);
const MAX_RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// A busy node's rejection adds a backoff that grows with the size of the request, because a retry uploads it again.
const BYTES_PER_BACKOFF_MS: usize = 512;
pub(super) const MAX_UPLOAD_BACKOFF: Duration = Duration::from_millis(500);

/// What to do about an attempt that has had no response in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeoutDecision {
    /// Send nothing, and decide again at `TimeLimits::next_recheck_at`.
    KeepWaiting,
    /// Retry at another endpoint, on a connection that has been active since the attempt started.
    Reconnect,
    /// Retry at another endpoint, at no cost to the retry budget.
    FailOver,
    /// Retry at the next endpoint, and pay for the duplicate.
    RetryFromBudget,
}

/// What to do about an error response to the current attempt.
#[derive(Clone, Copy, Debug)]
pub(super) enum ErrorDecision {
    /// Return the error.
    Fail,
    /// Return that the outcome of a membership change is unknown.
    FailUncertain,
    /// Retry at the next endpoint immediately.
    TryNextNode,
    /// Retry at the next endpoint after `RetryPolicy::draw_backoff`.
    BackOff,
}

/// What the client knows about the node of a late attempt (see `silence`).
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeCondition {
    pub is_silent: bool,
    /// The endpoint to use instead, if the node has failed.
    pub replacement_index: Option<usize>,
}

/// The decisions for one call at one moment. It has no state of its own, so a call builds one when it needs one.
pub(super) struct RetryPolicy<'a> {
    pub request: &'a Request,
    pub traits: OperationTraits,
    pub history: &'a AttemptHistory<'a>,
    pub time_limits: &'a TimeLimits<'a>,
    pub endpoints: &'a Endpoints,
}

impl RetryPolicy<'_> {
    // ---------------------------------------------------------------- after a timeout

    pub fn assess_node(&self, endpoint_index: usize, now: Instant) -> NodeCondition {
        let route = self.route(endpoint_index);
        let duration = self.time_limits.silence_duration();
        let busy_gap = duration.max(self.time_limits.estimate_busy_wait());
        self.endpoints.with_silence(|silence| {
            // The attempt's start is no criterion, because a node may complete earlier requests just before it fails.
            let is_silent = silence.is_silent(route, duration, now);
            let is_silent_even_if_busy = silence.is_silent(route, busy_gap, now);
            let replacement_index = silence.find_replacement(route, is_silent_even_if_busy, duration, now);
            NodeCondition {
                is_silent,
                replacement_index,
            }
        })
    }

    /// Decides about the current attempt, which was sent and is late.
    pub fn decide_after_timeout(&self, node: NodeCondition, is_connection_dead: bool, now: Instant) -> TimeoutDecision {
        // A lease may expire before its connection counts as mute, and not every kernel reports a dead connection.
        let is_lease_in_danger = self.traits.is_renewal && node.is_silent && self.history.is_unanswered();
        if is_connection_dead || is_lease_in_danger {
            return TimeoutDecision::Reconnect;
        }
        if node.replacement_index.is_some() || self.is_retry_free(now) {
            return TimeoutDecision::FailOver;
        }

        let is_overdue = now >= self.history.current_started_at + self.time_limits.estimate_busy_wait();
        if (node.is_silent || is_overdue) && self.is_retry_covered(now) {
            return TimeoutDecision::RetryFromBudget;
        }
        TimeoutDecision::KeepWaiting
    }

    /// Whether the node needs testing, because the request would not simply be retried when it is late.
    pub fn needs_canaries(&self, now: Instant) -> bool {
        self.history.request_bytes > MAX_BYTES_WITHOUT_CANARY || !self.is_retry_covered(now)
    }

    /// The traffic at an endpoint that this request is part of.
    pub fn route(&self, endpoint_index: usize) -> Route {
        let traffic = if self.traits.has_side_effects {
            Traffic::SideEffect
        } else if self.request.is_quorum_read() {
            Traffic::LinearizableRead
        } else {
            Traffic::Read
        };
        (endpoint_index, traffic)
    }

    /// Whether a late attempt may end without the retry budget.
    fn is_retry_free(&self, now: Instant) -> bool {
        if now >= self.time_limits.deadline {
            // No attempt follows.
            return true;
        }
        // A lease bounds its own renewals, which must not depend on the budget that other requests have left.
        self.traits.is_renewal || !self.history.is_unsettled(self.history.current_id)
    }

    fn is_retry_covered(&self, now: Instant) -> bool {
        // The size of a read's response is unknown, and a hedge is already fetching a second copy.
        if !self.traits.has_side_effects && self.history.has_open_hedge() {
            return false;
        }
        self.endpoints
            .with_retry_budget(|budget| budget.can_cover(self.history.cost_bytes(), now))
    }

    // ---------------------------------------------------------------- after an error

    /// Decides about an error response to the current attempt, which the history has already settled.
    pub fn decide_after_error(&self, error_response: &ErrorResponse) -> ErrorDecision {
        if error_response.status == STALE_SERIAL {
            // All attempts have the same serial, and the nodes have discarded its result.
            return ErrorDecision::Fail;
        }
        let has_untried_node = self.history.node_specific_failover_count + 1 < self.endpoints.count();
        if has_untried_node && self.is_node_specific(error_response) {
            return ErrorDecision::TryNextNode;
        }
        if error_response.is_transient() {
            return ErrorDecision::BackOff;
        }
        if !self.history.may_be_applied() {
            return ErrorDecision::Fail;
        }

        // The error would claim that the request was not applied, but an earlier attempt is unsettled.
        if self.traits.is_write || error_response.status == CLUSTER_ID_MISMATCH {
            return ErrorDecision::BackOff;
        }
        if self.traits.is_member_change {
            return ErrorDecision::FailUncertain;
        }
        ErrorDecision::Fail
    }

    /// Whether another node may accept the request.
    fn is_node_specific(&self, error_response: &ErrorResponse) -> bool {
        let may_be_lagging = error_response.status == FUTURE_REVISION && !self.traits.has_side_effects;
        may_be_lagging || error_response.is_node_local() || self.history.is_node_limit_error(error_response)
    }

    /// Returns the delay of `ErrorDecision::BackOff`, with jitter.
    pub fn draw_backoff(&self, error_response: &ErrorResponse) -> Duration {
        let factor = 2_u32.saturating_pow(self.history.backoff_count);
        let mut backoff = MAX_RETRY_BACKOFF.min(factor * RETRY_BACKOFF_MIN);
        if error_response.is_busy() {
            let upload_backoff = Duration::from_millis((self.history.cost_bytes() / BYTES_PER_BACKOFF_MS) as u64);
            backoff += upload_backoff.min(MAX_UPLOAD_BACKOFF);
        }
        backoff / 2 + jitter(backoff / 2 + self.time_limits.grace)
    }
}
