//! What has happened to a request: its attempts, and which of them are *unsettled*, so that they may have taken effect.
//!
//! Exactly-once outcomes depend on this module alone:
//!
//! - An attempt is unsettled from when it is sent until it is rejected. A lost connection or a timeout settles nothing.
//! - A hedge is unsettled from when it is queued, because the rejection of the first attempt can overtake the report of
//!   the send.
//! - A rejection settles only its own attempt, unless it applies to every duplicate of a write and is not a hedge's.
//! - While an attempt of a write is unsettled, the later ones repeat its `min_revision`, which identifies them as
//!   duplicates after any pause. No attempt follows after the nodes may have stopped deduplicating the write.
//!
//! `may_be_applied` therefore separates the two outcomes of a failed request, Uncertain and Rejected.

use std::time::Duration;

use tokio::time::Instant;

use super::operation_traits::OperationTraits;
use super::request::Request;
use crate::error::{Error, ErrorResponse};
use crate::retry_budget::BASE_COST_BYTES;
use crate::session::Session;

/// A write is not retried later than this after its first attempt, because the nodes may no longer deduplicate it.
pub(super) const WRITE_RETRY_WINDOW: Duration = Duration::from_secs(180);

/// An attempt that may get a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentAttempt {
    pub id: u64,
    pub endpoint_index: usize,
    pub started_at: Instant,
}

#[derive(Debug)]
pub(super) struct AttemptHistory<'a> {
    request: &'a Request,
    traits: OperationTraits,

    /// The ID of the current attempt, which may not have been sent yet. 0 during a backoff. A hedge is never current.
    pub current_id: u64,
    pub current_started_at: Instant,
    /// The size of the request when it was last encoded.
    pub request_bytes: usize,
    sent_attempts: Vec<SentAttempt>,
    /// The IDs of the attempts that may have taken effect.
    unsettled_ids: Vec<u64>,
    hedge_ids: Vec<u64>,
    /// The IDs of the attempts that only query a node's limits.
    limit_query_ids: Vec<u64>,

    /// The cluster that the request is bound to, or 0 if it is not known yet.
    pub cluster_id: u64,
    /// The `min_revision` of the last attempt.
    min_revision: Option<(u64, u64)>,
    last_progress_at: Instant,
    /// How many keys a `delete_prefix` has deleted so far.
    deleted_key_count: u64,

    /// Whether the request has tried to start an attempt.
    pub has_started: bool,
    /// Whether any attempt has had a response, even an error.
    pub has_response: bool,
    /// Whether an attempt was withdrawn from the send queue of an established connection.
    pub has_stalled_attempt: bool,
    /// The number of retries for lack of a response.
    pub timeout_count: i32,
    /// The number of failovers caused by errors that may be local to one node.
    pub node_specific_failover_count: usize,
    /// The number of backoffs after an error, since the last progress.
    pub backoff_count: u32,

    /// The last error response to an attempt that was current, or the last `NoLeader` of a linearizable read.
    pub last_error: Option<Error>,
}

impl<'a> AttemptHistory<'a> {
    pub fn new(request: &'a Request, now: Instant) -> AttemptHistory<'a> {
        AttemptHistory {
            request,
            traits: request.traits(),
            current_id: 0,
            current_started_at: now,
            request_bytes: 0,
            sent_attempts: Vec::new(),
            unsettled_ids: Vec::new(),
            hedge_ids: Vec::new(),
            limit_query_ids: Vec::new(),
            cluster_id: request.cluster_id,
            min_revision: None,
            last_progress_at: now,
            deleted_key_count: 0,
            has_started: false,
            has_response: false,
            has_stalled_attempt: false,
            timeout_count: 0,
            node_specific_failover_count: 0,
            backoff_count: 0,

            last_error: None,
        }
    }

    // ---------------------------------------------------------------- events

    /// Returns the `min_revision` for the next attempt or hedge, which binds the request to that revision's cluster.
    pub fn pin_min_revision(&mut self, session: &Session) -> Option<(u64, u64)> {
        let may_be_duplicate = self.traits.is_write && self.has_unsettled_attempt();
        let is_pinned = may_be_duplicate && self.min_revision.is_some();
        if !is_pinned && !self.traits.is_cluster_agnostic {
            self.min_revision = session.seen_revision();
        }
        if let Some((cluster_id, _)) = self.min_revision {
            self.cluster_id = cluster_id;
        }
        self.min_revision
    }

    /// Records that the current attempt only queries its node's limits, so that it cannot take effect.
    pub fn record_limit_query(&mut self) {
        self.limit_query_ids.push(self.current_id);
    }

    /// Records that the current attempt was sent.
    pub fn record_attempt(&mut self, endpoint_index: usize) {
        self.sent_attempts.push(SentAttempt {
            id: self.current_id,
            endpoint_index,
            started_at: self.current_started_at,
        });
        if !self.is_limit_query(self.current_id) {
            self.unsettled_ids.push(self.current_id);
        }
    }

    pub fn record_hedge(&mut self, hedge: SentAttempt) {
        self.hedge_ids.push(hedge.id);
        self.unsettled_ids.push(hedge.id);
        self.sent_attempts.push(hedge);
    }

    /// Records that a hedge was never sent, and never will be.
    pub fn withdraw_hedge(&mut self, hedge_id: u64) {
        self.hedge_ids.retain(|id| *id != hedge_id);
        self.unsettled_ids.retain(|id| *id != hedge_id);
        self.sent_attempts.retain(|attempt| attempt.id != hedge_id);
    }

    /// Settles the attempts that an error response to attempt `id` shows to have had no effect.
    pub fn settle(&mut self, id: u64, error_response: &ErrorResponse) {
        if error_response.is_rejection() {
            self.unsettled_ids.retain(|other| *other != id);
        }

        let applies_to_all = error_response.applies_to_all_attempts() && !self.is_node_limit_error(error_response);
        if self.traits.is_write && applies_to_all && !self.is_hedge(id) {
            self.unsettled_ids.clear();
        }
    }

    /// Records the progress that an error response reports, and returns whether there was any.
    pub fn record_progress(&mut self, error_response: &ErrorResponse, now: Instant) -> bool {
        if !self.traits.reports_progress || error_response.is_rejection() {
            return false;
        }
        let deleted_key_count = error_response.details.as_u64().unwrap_or(0);
        if deleted_key_count <= self.deleted_key_count {
            return false;
        }

        self.deleted_key_count = deleted_key_count;
        // The delete had not completed before this response, so every node still has its session.
        self.last_progress_at = now;
        self.backoff_count = 0;
        true
    }

    // ---------------------------------------------------------------- facts

    pub fn find_sent_attempt(&self, id: u64) -> Option<SentAttempt> {
        self.sent_attempts.iter().rfind(|attempt| attempt.id == id).copied()
    }

    pub fn sent_count(&self) -> usize {
        self.sent_attempts.len()
    }

    pub fn unsettled_count(&self) -> usize {
        self.unsettled_ids.len()
    }

    pub fn has_unsettled_attempt(&self) -> bool {
        !self.unsettled_ids.is_empty()
    }

    pub fn is_unsettled(&self, id: u64) -> bool {
        self.unsettled_ids.contains(&id)
    }

    pub fn is_hedge(&self, id: u64) -> bool {
        self.hedge_ids.contains(&id)
    }

    pub fn is_limit_query(&self, id: u64) -> bool {
        self.limit_query_ids.contains(&id)
    }

    /// Whether there is a current attempt, and a hedge has followed it. Request IDs grow with time.
    pub fn is_current_hedged(&self) -> bool {
        self.current_id != 0 && self.hedge_ids.last().is_some_and(|id| *id > self.current_id)
    }

    /// Whether a hedge has followed the current attempt, and may still succeed.
    pub fn has_open_hedge(&self) -> bool {
        self.hedge_ids
            .iter()
            .any(|id| *id > self.current_id && self.is_unsettled(*id))
    }

    pub fn may_be_applied(&self) -> bool {
        self.traits.has_side_effects && self.has_unsettled_attempt()
    }

    /// Whether the request has been retried for lack of a response, and has still had none.
    pub fn is_unanswered(&self) -> bool {
        self.timeout_count > 0 && !self.has_response
    }

    /// What an attempt costs the retry budget.
    pub fn cost_bytes(&self) -> usize {
        self.request_bytes + BASE_COST_BYTES
    }

    /// See `Request::is_large`.
    pub fn is_large(&self) -> bool {
        self.request.is_large(self.request_bytes)
    }

    /// Whether a large request has exceeded a limit that may be higher on another node.
    pub fn is_node_limit_error(&self, error_response: &ErrorResponse) -> bool {
        error_response.is_limit_error() && self.is_large()
    }

    /// Whether it is too late for another attempt of a write. See `Call::suspended_time`.
    pub fn is_past_retry_window(&self, suspended_time: Duration, now: Instant) -> bool {
        if !self.traits.is_write || self.sent_attempts.is_empty() {
            return false;
        }
        now - self.last_progress_at + suspended_time > WRITE_RETRY_WINDOW
    }

    /// Whether the request is bound to the cluster that the client uses.
    pub fn is_in_own_cluster(&self, session: &Session) -> bool {
        self.cluster_id != 0 && self.cluster_id == session.cluster_id()
    }
}
