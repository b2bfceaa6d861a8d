//! One request, from its first attempt to its outcome. It performs no I/O.
//!
//! `Call` coordinates these parts, as in the Python client:
//!
//! - `AttemptHistory`: what has happened, and which attempts are unsettled. Exactly-once outcomes depend on it alone.
//! - `RetryPolicy`: what to do next.
//! - `TimeLimits`: how long to wait.
//! - `OperationTraits`: what differs between operations.
//!
//! The caller owns the connections and the clock. It sends what `next_attempt` returns, reports the result with
//! `on_sent`, `on_connection_failure` or `on_stalled`, passes every response to `receive`, and waits until
//! `wait_until`.
//!
//! - A request fails over immediately if the connection is refused or lost.
//! - If the call `is_late`, the caller updates `is_connection_dead` before it calls `next_attempt`. The caller sends
//!   what `next_canaries` returns at `canary_at`.
//! - A slow first attempt is hedged (see `hedging`). The caller sends what `next_hedge` returns at `hedge_at`. A hedge
//!   may complete the request, but its failure causes no retry and no error. It counts as sent until the caller reports
//!   `on_hedge_withdrawn`.
//! - A write is also hedged to each node that a later write is about to go to (see `write_order`).
//! - All attempts of a write have the same serial, so the nodes deduplicate them.
//! - Each attempt has its own ID, which identifies late responses. A late success completes the request.
//! - A request is bound to one cluster and is never retried in another.

mod attempt_history;
mod canaries;
mod final_errors;
mod handshake_failures;
mod operation_traits;
mod request;
mod retry_policy;
mod time_limits;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use rmpv::Value;
use tokio::time::Instant;

use crate::attempt::{milliseconds, Attempt};
use crate::consistency::Consistency;
use crate::endpoints::Endpoints;
use crate::error::{Error, ErrorResponse, Reason, Result, CLUSTER_ID_MISMATCH, NO_LEADER};
use crate::hedging::{LatencyClass, MAX_HEDGED_REQUEST_BYTES};
use crate::pacing::Pacing;
use crate::retry_budget::SUCCESSES_PER_RETRY;
use crate::session::{InFlightWrite, Session};
use crate::silence::Trial;
use crate::wire::zmtp::Failure;
use crate::wire::{encode, Fields, Header, Response, MAX_REQUEST_BYTES};
use crate::write_order::QueuePosition;
use attempt_history::{AttemptHistory, SentAttempt};
use canaries::Canaries;
use final_errors::{build_cluster_switch_error, build_sent_error, build_unsent_error, suggest_stale_read};
use handshake_failures::HandshakeFailures;
use request::LOCK_WAIT_ARGUMENT_INDEX;
use retry_policy::{ErrorDecision, RetryPolicy, TimeoutDecision};
use time_limits::TimeLimits;

pub(crate) use final_errors::uncertain_membership_change;
pub(crate) use handshake_failures::MAX_AUTH_FAILURES;
pub(crate) use operation_traits::{ConcurrencyLimit, OperationTraits};
pub(crate) use request::{Reply, Request};
pub(crate) use time_limits::CONNECT_TIMEOUT;

#[derive(Debug)]
pub(crate) struct Call<'a> {
    /// When to call `next_attempt`.
    pub wait_until: Instant,
    /// When to call `next_hedge`.
    pub hedge_at: Option<Instant>,
    /// When to call `next_canaries`.
    pub canary_at: Option<Instant>,
    /// How long the machine was suspended during the call. The local clock stops then, but the nodes' clocks do not.
    pub suspended_time: Duration,
    /// Whether the late attempt's connection is dead or mute.
    pub is_connection_dead: bool,
    /// The position of a write among the client's writes, until its first attempt is over.
    pub queue_position: Option<QueuePosition<'a>>,

    session: &'a Session,
    endpoints: &'a Endpoints,
    request: &'a Request,
    write: Option<InFlightWrite<'a>>,
    pub traits: OperationTraits,
    history: AttemptHistory<'a>,
    time_limits: TimeLimits<'a>,
    handshake_failures: HandshakeFailures,
    canaries: Canaries<'a>,

    /// The endpoint of the current attempt.
    pub endpoint_index: usize,
    /// The endpoint that was preferred when the call started.
    initial_endpoint_index: usize,
    /// The last silent endpoint that the request has left.
    silent_endpoint_index: Option<usize>,
    /// The endpoint that has just reported limits within which the request fits.
    admitting_endpoint_index: Option<usize>,
    /// See `Attempt::alive_since`.
    alive_since: Option<Instant>,

    /// `None` if the request is never hedged.
    latency_class: Option<LatencyClass>,
    /// Whether a hedge was due but not possible. Later writes then wait for this one.
    has_refused_hedge: bool,
    /// Whether the write fails over as soon as no write is ahead of it.
    is_awaiting_turn: bool,
}

impl<'a> Call<'a> {
    /// `write` is the write's slot in the session. `connect_timeout` is the connect timeout for each endpoint.
    pub fn new(
        session: &'a Session,
        endpoints: &'a Endpoints,
        request: &'a Request,
        write: Option<InFlightWrite<'a>>,
        connect_timeout: Duration,
        now: Instant,
    ) -> Call<'a> {
        let endpoint_index = endpoints.preferred_index();
        Call {
            wait_until: now,
            hedge_at: None,
            canary_at: None,
            suspended_time: Duration::ZERO,
            is_connection_dead: false,
            queue_position: None,
            session,
            endpoints,
            request,
            write,
            traits: request.traits(),
            history: AttemptHistory::new(request, now),
            time_limits: TimeLimits::new(endpoints, request, connect_timeout, now),
            handshake_failures: HandshakeFailures::default(),
            canaries: Canaries::new(session, endpoints),
            endpoint_index,
            initial_endpoint_index: endpoint_index,
            silent_endpoint_index: None,
            admitting_endpoint_index: None,
            alive_since: None,
            latency_class: request.latency_class(),
            has_refused_hedge: false,
            is_awaiting_turn: false,
        }
    }

    pub fn started_at(&self) -> Instant {
        self.time_limits.started_at
    }

    fn policy(&self) -> RetryPolicy<'_> {
        RetryPolicy {
            request: self.request,
            traits: self.traits,
            history: &self.history,
            time_limits: &self.time_limits,
            endpoints: self.endpoints,
        }
    }

    // ---------------------------------------------------------------- attempts

    /// Returns the attempt to send now, or `None` if the caller should wait until `wait_until`.
    pub fn next_attempt(&mut self, now: Instant) -> Result<Option<Attempt>> {
        let mut replacement_index = None;
        if self.is_late(now) {
            replacement_index = self.on_attempt_timeout(now);
        }
        if now >= self.time_limits.deadline {
            return Err(self.build_final_error());
        }
        if now < self.wait_until {
            return Ok(None);
        }

        if self.request.is_single_attempt && self.history.has_started {
            return Err(self.build_final_error());
        }
        self.check_cluster_id(self.history.cluster_id)?;
        if self.history.current_id != 0 {
            // The current attempt has timed out. A failure or an error would have chosen the next endpoint already.
            self.schedule_retry(now);
            self.rotate_endpoint();
            self.endpoint_index = replacement_index.unwrap_or(self.endpoint_index);
        }
        if self.history.is_past_retry_window(self.suspended_time, now) {
            return Err(self.build_final_error());
        }

        self.history.has_started = true;
        match self.select_endpoint(now) {
            Ok((endpoint_index, endpoint)) => {
                self.endpoint_index = endpoint_index;
                self.build_attempt(endpoint, now).map(Some)
            }
            Err(retry_at) => {
                self.schedule_retry(retry_at);
                Ok(None)
            }
        }
    }

    /// Returns the index and the address of the next attempt's endpoint, or when to try again.
    fn select_endpoint(&self, now: Instant) -> std::result::Result<(usize, Arc<str>), Instant> {
        let max_delay = self.time_limits.max_turn_delay();
        self.endpoints
            .with_pacing(|pacing| pacing.take_turn(max_delay, Some(self.time_limits.deadline), now))?;
        self.endpoints.choose(self.endpoint_index, now)
    }

    fn build_attempt(&mut self, endpoint: Arc<str>, now: Instant) -> Result<Attempt> {
        let id = self.session.request_id();
        self.history.current_id = id;
        self.history.current_started_at = now;
        let mut body = self.encode_request(id, self.request.consistency, now)?;

        let is_large = self.history.is_large();
        if is_large || body.len() > MAX_HEDGED_REQUEST_BYTES {
            self.latency_class = None;
        }
        self.hedge_at = self.select_hedge_time(now);

        if is_large {
            // A report of limits is valid for one attempt.
            let admitting_endpoint_index = self.admitting_endpoint_index.take();
            if admitting_endpoint_index != Some(self.endpoint_index) {
                self.queue_position = None;
                self.history.record_limit_query();
                body = encode("status", &Header::new(id, 0, Consistency::Session), &[]);
            }
        }

        Ok(Attempt {
            id,
            endpoint,
            body,
            connect_deadline: self.time_limits.connect_deadline(now),
            send_deadline: self.time_limits.send_deadline(now),
            response_deadline: self.time_limits.response_deadline(&self.history, now),
            alive_since: self.alive_since,
        })
    }

    fn encode_request(&mut self, id: u64, consistency: Consistency, now: Instant) -> Result<Vec<u8>> {
        let timeout = self.time_limits.node_timeout(&self.history, now);
        let mut header = Header::new(id, milliseconds(timeout).max(1), consistency);
        header.min_revision = self.history.pin_min_revision(self.session);
        if let Some(write) = &self.write {
            header.session = Some((self.session.client_id, write.serial, self.session.low_water()));
        }

        let mut arguments = Cow::Borrowed(&self.request.arguments);
        if self.traits.is_lock {
            // Send only the remaining wait time. Otherwise the response would arrive too late.
            arguments.to_mut()[LOCK_WAIT_ARGUMENT_INDEX] =
                milliseconds(self.time_limits.remaining_lock_wait(now)).into();
        }

        let body = encode(self.request.op, &header, &arguments);
        let size = body.len();
        self.history.request_bytes = size;
        if size > MAX_REQUEST_BYTES {
            // An earlier attempt may have fit and been sent, because a lower request ID can encode to fewer bytes.
            let message = format!("the request is too large: {size} bytes, limit {MAX_REQUEST_BYTES}");
            return Err(self.classify_local_error(Error::Rejected(Reason::RequestTooLarge, message)));
        }
        Ok(body)
    }

    /// Records that the current attempt was sent.
    pub fn on_sent(&mut self, now: Instant) {
        self.history.record_attempt(self.endpoint_index);
        self.wait_until = self.time_limits.late_at(&self.history, now);
        self.canary_at = self.time_limits.canary_at(self.wait_until);
        self.is_awaiting_turn = false;
    }

    /// Ends the current attempt. It may still get a response.
    fn schedule_retry(&mut self, retry_at: Instant) {
        self.history.current_id = 0;
        self.wait_until = retry_at.min(self.time_limits.deadline);
        self.hedge_at = None;
        self.canary_at = None;
        // Retries have no order (see `write_order`).
        self.queue_position = None;
        self.is_awaiting_turn = false;
    }

    fn rotate_endpoint(&mut self) {
        self.endpoint_index = (self.endpoint_index + 1) % self.endpoints.count();
    }

    // ---------------------------------------------------------------- late attempts

    /// Whether the current attempt was sent, and has had no response in time.
    pub fn is_late(&self, now: Instant) -> bool {
        let is_due = self.is_awaiting_turn || now >= self.wait_until.min(self.time_limits.deadline);
        is_due && self.history.find_sent_attempt(self.history.current_id).is_some()
    }

    /// Makes a retry due now, or extends the wait. Returns the endpoint that replaces a failed node, if there is one.
    fn on_attempt_timeout(&mut self, now: Instant) -> Option<usize> {
        if !self.try_take_turn(now) {
            // `wait_for_write_order` ends this wait early.
            self.keep_waiting(self.time_limits.deadline);
            return None;
        }

        let node = self.policy().assess_node(self.endpoint_index, now);
        let decision = self.policy().decide_after_timeout(node, self.is_connection_dead, now);
        match decision {
            TimeoutDecision::KeepWaiting => {
                self.keep_waiting(self.next_recheck_at(now));
                return None;
            }
            // A NAT that has forgotten this connection has probably forgotten the others too.
            TimeoutDecision::Reconnect => self.alive_since = Some(self.history.current_started_at),
            TimeoutDecision::FailOver => {}
            TimeoutDecision::RetryFromBudget => self.charge_retry_budget(now),
        }
        self.history.timeout_count += 1;
        self.wait_until = now;

        // The client stays at a busy node, because a move would duplicate or delay its other writes.
        let has_failed = decision == TimeoutDecision::Reconnect || node.replacement_index.is_some();
        if has_failed || node.is_silent {
            self.leave_node(node.replacement_index);
        }
        node.replacement_index
    }

    fn keep_waiting(&mut self, wait_until: Instant) {
        self.wait_until = wait_until;
        self.hedge_at = None;
    }

    /// Moves the client's new requests away from the node of the current attempt.
    fn leave_node(&mut self, replacement_index: Option<usize>) {
        self.silent_endpoint_index = Some(self.endpoint_index);
        match replacement_index {
            Some(index) if self.endpoints.preferred_index() == self.endpoint_index => self.endpoints.prefer(index),
            _ => self.endpoints.deprioritize(self.endpoint_index),
        }
    }

    fn charge_retry_budget(&self, now: Instant) {
        self.endpoints
            .with_retry_budget(|budget| budget.spend(self.history.cost_bytes(), now));
    }

    /// When a request that keeps waiting checks again whether it may fail over.
    pub fn next_recheck_at(&self, now: Instant) -> Instant {
        self.time_limits.next_recheck_at(now)
    }

    /// Whether a late attempt may end now. Otherwise its retry would overtake a write that is still waiting.
    pub fn try_take_turn(&mut self, now: Instant) -> bool {
        let has_write_ahead = self
            .queue_position
            .as_ref()
            .is_some_and(|position| !position.is_first());
        self.is_awaiting_turn = has_write_ahead && now < self.time_limits.deadline;
        !self.is_awaiting_turn
    }

    /// Waits until the order of the writes calls for `next_hedge` or `next_attempt`.
    pub async fn wait_for_write_order(&self) {
        let can_hedge = !self.has_refused_hedge;
        match &self.queue_position {
            Some(position) => position.wait_until_due(can_hedge, self.is_awaiting_turn).await,
            None => std::future::pending().await,
        }
    }

    /// Returns the canaries to send now, each with whether it goes to the suspect node, where it must not wait behind
    /// this request. Their failures need no report. Afterwards, `canary_at` is later than `now` or `None`.
    pub fn next_canaries(&mut self, now: Instant) -> Option<Vec<(Attempt, bool)>> {
        if now < self.canary_at? {
            return None;
        }
        let timeout = self.time_limits.attempt_timeout;
        if !self.policy().needs_canaries(now) {
            self.canary_at = Some(now + timeout / 2);
            return None;
        }

        // The calls at one node share their canaries.
        let route = self.policy().route(self.endpoint_index);
        let turn = self
            .endpoints
            .with_silence(|silence| silence.start_canary(route, timeout, now));
        if let Err(retry_at) = turn {
            self.canary_at = Some(retry_at);
            return None;
        }

        self.canary_at = Some(now + timeout);
        let response_deadline = self.time_limits.response_deadline(&self.history, now);
        Some(
            self.canaries
                .start(self.endpoint_index, timeout, response_deadline, now),
        )
    }

    // ---------------------------------------------------------------- hedges

    /// When an attempt that starts now is hedged. Only the first attempt that is sent has a hedge.
    fn select_hedge_time(&self, now: Instant) -> Option<Instant> {
        if self.history.sent_count() > 0 {
            return None;
        }
        let delay = self.endpoints.select_hedge_delay(self.latency_class?, now)?;
        Some(now + self.time_limits.grace + delay)
    }

    /// Returns the hedge to send now, if any. Afterwards, `hedge_at` is later than `now` or `None`.
    pub fn next_hedge(&mut self, now: Instant) -> Result<Option<Attempt>> {
        let is_slow = self.hedge_at.is_some_and(|hedge_at| hedge_at <= now);
        if is_slow {
            self.hedge_at = None;
        } else if !self.is_hedge_requested() {
            return Ok(None);
        }

        if !self.can_hedge(now) {
            self.has_refused_hedge = true;
            return Ok(None);
        }
        match self.select_hedge_endpoint(is_slow, now) {
            Some(endpoint_index) => self.build_hedge(endpoint_index, now).map(Some),
            None => Ok(None),
        }
    }

    /// Whether the order of the writes needs this write at another node.
    fn is_hedge_requested(&self) -> bool {
        let Some(position) = &self.queue_position else {
            return false;
        };
        !self.has_refused_hedge && position.due_endpoint().is_some()
    }

    fn can_hedge(&self, now: Instant) -> bool {
        let has_time_left = now < self.time_limits.send_deadline(self.history.current_started_at);
        // Only the cluster ID in its attempts keeps a write from being applied in two clusters.
        let is_in_own_cluster = self.history.is_in_own_cluster(self.session);
        has_time_left && is_in_own_cluster && !self.history.is_past_retry_window(self.suspended_time, now)
    }

    /// Reserves a hedge if the attempt is slow, and returns the endpoint whose hedge may be sent now.
    fn select_hedge_endpoint(&mut self, is_slow: bool, now: Instant) -> Option<usize> {
        if is_slow {
            let is_ordered_write = self.queue_position.is_some();
            let hedge_index = self.endpoints.reserve_hedge(self.endpoint_index, is_ordered_write, now);
            match (hedge_index, &self.queue_position) {
                (Some(endpoint_index), None) => return Some(endpoint_index),
                (Some(endpoint_index), Some(position)) => position.request_hedge(endpoint_index, self.endpoints),
                // By the time the attempt is twice as old, another request's hedge may have found a faster node.
                (None, _) => self.hedge_at = Some(now + (now - self.history.current_started_at)),
            }
        }

        let position = self.queue_position.as_ref()?;
        let endpoint_index = position.due_endpoint()?;
        position.mark_sent(endpoint_index);
        Some(endpoint_index)
    }

    fn build_hedge(&mut self, endpoint_index: usize, now: Instant) -> Result<Attempt> {
        let endpoint = self.endpoints.names().swap_remove(endpoint_index);
        let id = self.session.request_id();
        let body = self.encode_request(id, self.request.hedge_consistency(), now)?;

        self.charge_retry_budget(now);
        self.history.record_hedge(SentAttempt {
            id,
            endpoint_index,
            started_at: now,
        });

        let send_deadline = self.time_limits.send_deadline(self.history.current_started_at);
        let response_deadline = self.time_limits.response_deadline(&self.history, now);
        Ok(Attempt::new(id, endpoint, body, send_deadline, response_deadline))
    }

    /// Records that a hedge was never sent, and never will be.
    pub fn on_hedge_withdrawn(&mut self, hedge_id: u64) {
        self.history.withdraw_hedge(hedge_id);
    }

    // ---------------------------------------------------------------- connection failures

    /// Records that the current attempt was withdrawn at `send_deadline`. The request fails over, because the node may
    /// have stopped reading, but the endpoint is not marked down.
    pub fn on_stalled(&mut self, now: Instant) {
        self.history.has_stalled_attempt = true;
        self.endpoints.deprioritize(self.endpoint_index);
        self.rotate_endpoint();
        self.schedule_retry(now);
    }

    /// Records that the connection for attempt `id` was refused, lost, or not established in time.
    pub fn on_connection_failure(&mut self, id: u64, failure: Failure, now: Instant) -> Result<()> {
        let is_auth_failure = matches!(failure, Failure::AuthFailed(_));
        if is_auth_failure {
            // A rejection of the access key is a response too (see `pacing`).
            self.endpoints.with_pacing(Pacing::end_outage);
        }
        // Keep the cause even for an old attempt, because a DNS lookup or a handshake can outlast its attempt.
        self.handshake_failures.record_cause(failure);
        if id != self.history.current_id || id == 0 {
            return Ok(());
        }

        if is_auth_failure {
            self.on_auth_failure(now)?;
        } else {
            self.endpoints.record_failure(self.endpoint_index, now);
            self.endpoints.mark_down(self.endpoint_index, now);
        }
        self.rotate_endpoint();
        self.schedule_retry(now);
        Ok(())
    }

    /// Counts an authentication failure of the current attempt. Fails if no endpoint is worth trying any longer.
    fn on_auth_failure(&mut self, now: Instant) -> Result<()> {
        self.handshake_failures.count_auth_failure(self.endpoint_index);
        if !self.handshake_failures.is_rejected_by(self.endpoint_index) {
            return Ok(());
        }
        if !self.handshake_failures.should_keep_trying(self.endpoints) {
            let error = Error::Rejected(Reason::Unauthenticated, self.handshake_failures.auth_error.clone());
            return Err(self.classify_local_error(error));
        }
        self.endpoints.mark_down(self.endpoint_index, now);
        Ok(())
    }

    // ---------------------------------------------------------------- responses

    /// Processes a response. Returns the reply if it completes the request.
    pub fn receive(&mut self, response: Response, now: Instant) -> Result<Option<Reply>> {
        let Some(attempt) = self.history.find_sent_attempt(response.id) else {
            self.canaries.receive(&response, self.time_limits.attempt_timeout, now);
            return Ok(None);
        };
        self.endpoints.mark_up(attempt.endpoint_index);
        self.history.has_response = true;

        let mut result = match response.result {
            Ok(result) => result,
            Err(error_response) => {
                if self.session.cluster_id() != 0 {
                    // A `lock` or a write may have been rejected because its revision was too old.
                    self.session.observe_revision(response.cluster_id, response.revision);
                }
                self.on_error_response(attempt.id, error_response, now)?;
                return Ok(None);
            }
        };
        if self.history.is_limit_query(attempt.id) {
            self.on_node_limits(attempt.id, &result.next(), now)?;
            return Ok(None);
        }
        self.check_cluster_id(response.cluster_id)?;
        if self.should_await_full_result(&result) {
            return Ok(None);
        }

        self.report_success(attempt, response.size, now);
        if !self.traits.is_cluster_agnostic {
            self.session.observe_revision(response.cluster_id, response.revision);
        }
        Ok(Some(Reply {
            result,
            revision: response.revision,
            cluster_id: response.cluster_id,
            endpoint_index: attempt.endpoint_index,
            has_lost_attempt: self.history.unsettled_count() > 1,
        }))
    }

    /// Whether a hedged write lacks records that its other attempt will return. A retry ends the wait.
    fn should_await_full_result(&self, result: &Fields) -> bool {
        let has_other_attempt = self.history.is_current_hedged() && self.history.unsettled_count() > 1;
        has_other_attempt && self.request.has_omitted_records(result)
    }

    /// Updates the state that the client's requests share.
    fn report_success(&self, attempt: SentAttempt, response_bytes: usize, now: Instant) {
        // A late response from an endpoint that the client has left does not move the client back.
        if attempt.endpoint_index != self.initial_endpoint_index {
            self.endpoints.prefer(attempt.endpoint_index);
        }
        self.record_latencies(attempt, now);
        self.record_completion(attempt, now);
        self.update_retry_budget(response_bytes, now);
    }

    fn record_latencies(&self, attempt: SentAttempt, now: Instant) {
        self.endpoints.record_request_latency(now - self.started_at());
        if self.traits.is_write {
            self.endpoints.record_write(attempt.endpoint_index, self.started_at());
        }
        if let Some(class) = self.latency_class {
            self.endpoints.record_latency(class, now - attempt.started_at);
        }
    }

    /// Records that the attempt's node is not silent. After a failover, that is evidence against the silent node.
    fn record_completion(&self, attempt: SentAttempt, now: Instant) {
        let route = self.policy().route(attempt.endpoint_index);
        let sent_at = attempt.started_at;
        self.endpoints.with_silence(|silence| match self.silent_endpoint_index {
            Some(suspect_index) => {
                let retry = Trial {
                    route,
                    suspect_index,
                    sent_at,
                };
                silence.record_trial(retry, self.time_limits.attempt_timeout, now);
            }
            None => silence.record_completion(route, sent_at, now),
        });
    }

    /// Credits a success, and charges the duplicate responses of a read, whose size is known only now.
    fn update_retry_budget(&self, response_bytes: usize, now: Instant) {
        let duplicate_count = self.history.unsettled_count().saturating_sub(1);
        self.endpoints.with_retry_budget(|budget| {
            budget.deposit(self.history.cost_bytes() / SUCCESSES_PER_RETRY);
            if !self.traits.is_write && duplicate_count > 0 {
                budget.spend(duplicate_count * response_bytes, now);
            }
        });
    }

    /// Sends a large request to the node that has reported its limits, or rejects the attempt on the node's behalf.
    fn on_node_limits(&mut self, id: u64, node_status: &Value, now: Instant) -> Result<()> {
        if id != self.history.current_id {
            return Ok(());
        }
        if let Err(rejection) = self.request.check_node_limits(self.history.request_bytes, node_status) {
            return self.on_error_response(id, rejection, now);
        }
        self.admitting_endpoint_index = Some(self.endpoint_index);
        self.schedule_retry(now);
        Ok(())
    }

    fn on_error_response(&mut self, id: u64, error_response: ErrorResponse, now: Instant) -> Result<()> {
        self.history.settle(id, &error_response);
        let has_progressed = self.history.record_progress(&error_response, now);
        if has_progressed {
            self.time_limits.extend_deadline(now);
        }
        // The error of a hedge or of an earlier attempt causes no retry and no outcome.
        if id != self.history.current_id {
            if self.request.is_quorum_read() && error_response.status == NO_LEADER {
                // It explains the timeout, if the current attempt waits at a frozen node.
                self.history.last_error = Some(error_response.into_error());
            }
            return Ok(());
        }

        if error_response.status == CLUSTER_ID_MISMATCH {
            self.endpoints.set_cluster_known(false);
        }
        self.retry_or_fail(error_response, now)
    }

    fn retry_or_fail(&mut self, error_response: ErrorResponse, now: Instant) -> Result<()> {
        let delay = match self.policy().decide_after_error(&error_response) {
            ErrorDecision::Fail => return Err(error_response.into_error()),
            ErrorDecision::FailUncertain => return Err(uncertain_membership_change(error_response.into_error())),
            ErrorDecision::TryNextNode => {
                self.history.node_specific_failover_count += 1;
                Duration::ZERO
            }
            ErrorDecision::BackOff => {
                // Move new requests off this node: with a short timeout, its errors may come too late for a retry.
                self.endpoints.deprioritize(self.endpoint_index);
                let delay = self.policy().draw_backoff(&error_response);
                self.history.backoff_count = self.history.backoff_count.saturating_add(1);
                delay
            }
        };

        self.history.last_error = Some(error_response.into_error());
        self.rotate_endpoint();
        self.schedule_retry(now + delay);
        Ok(())
    }

    // ---------------------------------------------------------------- outcomes

    /// Returns a rejection by the client itself, unless an earlier attempt may have been applied.
    fn classify_local_error(&self, rejection: Error) -> Error {
        if self.history.may_be_applied() {
            return self.build_final_error();
        }
        rejection
    }

    /// Fails if a write cannot be retried with a new access key, because it could then be applied twice.
    pub fn check_session_change(&self) -> Result<()> {
        if !self.history.may_be_applied() {
            return Ok(());
        }
        let op = self.request.op;
        Err(Error::Uncertain(format!(
            "no response to {op} before the access key was replaced; it may have been applied"
        )))
    }

    /// Fails if the client uses another cluster than `cluster_id`. An ID of 0 is unknown, and matches every cluster.
    fn check_cluster_id(&self, cluster_id: u64) -> Result<()> {
        let current_id = self.session.cluster_id();
        let has_switched = cluster_id != 0 && current_id != 0 && cluster_id != current_id;
        if !has_switched || self.traits.is_cluster_agnostic {
            return Ok(());
        }
        Err(build_cluster_switch_error(
            self.request.op,
            &self.history,
            cluster_id,
            current_id,
        ))
    }

    /// Builds the error for a request that can no longer be retried.
    fn build_final_error(&self) -> Error {
        let op = self.request.op;
        let timeout = self.time_limits.deadline - self.started_at();
        if self.history.sent_count() == 0 {
            return build_unsent_error(op, &self.history, &self.handshake_failures, self.endpoints, timeout);
        }
        let error = build_sent_error(op, &self.history, self.endpoints, timeout);
        let may_lack_quorum = self.history.last_error.is_none() || error.reason() == Some(Reason::NoLeader);
        if self.request.is_quorum_read() && may_lack_quorum {
            return suggest_stale_read(error);
        }
        error
    }
}

#[cfg(test)]
pub(crate) mod tests;
