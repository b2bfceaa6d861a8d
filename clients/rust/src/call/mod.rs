//! The retry state machine for one request, from its first attempt to its outcome. It performs no I/O.
//!
//! The caller owns the connections and the clock. It sends what `next_attempt` returns, reports the result with
//! `on_sent`, `on_connection_failure` or `on_stalled`, passes every response to `receive`, and waits until
//! `wait_until`. The Python client follows the same rules:
//!
//! - A request fails over immediately if the connection is refused or lost.
//! - After at most 1 s without a response, it fails over if its connection is dead (see `tcp_state`) or mute (see
//!   `connection`), if its node has failed (see `silence`), or if the budget covers that (see `retry_budget`).
//!   Otherwise it keeps waiting. Each such retry waits longer. If the call `is_late`, the caller first updates
//!   `is_connection_dead`. The caller sends what `next_canaries` returns at `canary_at`.
//! - A slow first attempt is hedged (see `hedging`). The caller sends what `next_hedge` returns at `hedge_at`.
//!   A hedge may complete the request, but its failure causes no retry and no error. It counts as sent until the caller
//!   reports `on_hedge_withdrawn`, because the rejection of the first attempt can overtake the report of the send.
//! - A write is also hedged to each node that a later write is about to go to (see `write_order`).
//! - All attempts of a write have the same serial, so the nodes deduplicate them. While an attempt is unsettled, the
//!   later ones repeat its `min_revision`, which identifies them as duplicates after any pause.
//! - Each attempt has its own ID, which identifies late responses. A late success completes the request. A late
//!   rejection settles only its own attempt.
//! - A write is never reported as Rejected while one of its attempts is unsettled. At the deadline it is Uncertain.
//! - A request is bound to one cluster and is never retried in another.

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::Duration;

use rmpv::Value;
use tokio::time::Instant;

use crate::attempt::{milliseconds, Attempt};
use crate::connection::ResponseDeadline;
use crate::endpoints::Endpoints;
use crate::error::{Error, ErrorResponse, Reason, Result, CLUSTER_ID_MISMATCH, FUTURE_REVISION, STALE_SERIAL};
use crate::error::{OVERLOADED, REQUEST_TOO_LARGE, TOO_MANY_OPERATIONS};
use crate::hedging::{LatencyClass, MAX_HEDGED_REQUEST_BYTES};
use crate::pacing::{jitter, Pacing};
use crate::retry_budget::{BASE_COST_BYTES, SUCCESSES_PER_RETRY};
use crate::session::{InFlightWrite, Session};
use crate::silence::{Route, Traffic, Trial};
use crate::wire::zmtp::Failure;
use crate::wire::{empty_range_arguments, encode, Arguments, Fields, Header, Response};
use crate::wire::{DEFAULT_MAX_REQUEST_BYTES, DEFAULT_MAX_TXN_OPS, MAX_REQUEST_BYTES};
use crate::write_order::QueuePosition;

/// A request may fail over if an endpoint has not responded after this time or half the timeout, whichever is shorter.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// During an outage, a request connects at least this often within its timeout, unless others take its turns.
const MIN_TURNS_PER_CALL: usize = 3;
/// A request that may not fail over yet checks again after this part of the attempt timeout.
const RECHECK_INTERVAL_FRACTION: f64 = 0.1;
/// The attempt timeout grows by this factor with each retry for lack of a response, at most this many times.
const ATTEMPT_TIMEOUT_GROWTH_FACTOR: f64 = 1.5;
const MAX_ATTEMPT_TIMEOUT_GROWTH_STEPS: i32 = 4;
/// At a busy node, a request is late only after twice the client's last latency, or after this part of its timeout.
const MAX_LATENCY_FRACTION: f64 = 0.6;
/// A larger request sends canaries even if the budget covers its retry, which may reach another failed node.
const MAX_BYTES_WITHOUT_CANARY: usize = 64 * 1_024;
/// If a connection is neither established nor refused within this time, the request tries the next endpoint.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// The initial backoff after a transient error. It doubles with each retry, with jitter.
const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(10);
const MAX_RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// A busy node's rejection adds a backoff that grows with the size of the request, because a retry uploads it again.
const BYTES_PER_BACKOFF_MS: usize = 512;
const MAX_UPLOAD_BACKOFF: Duration = Duration::from_millis(500);
/// The number of authentication failures after which an endpoint's rejection is final. One is not enough, because a key
/// file may contain two access keys and the node may be restarting.
pub(crate) const MAX_AUTH_FAILURES: u32 = 3;
/// A node works on a request for at most this long.
const MAX_SERVER_TIMEOUT: Duration = Duration::from_secs(60);
/// A shorter timeout says nothing about a connection.
const RESPONSE_WAIT_MIN: Duration = Duration::from_secs(1);
/// A busy or distant node may report a timeout this much too late.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// The narrowest link on which a request with a long timeout is uploaded without interruption.
const UPLOAD_BYTES_PER_MS_MIN: usize = 1;
/// A write is not retried later than this after its first attempt, because the nodes may no longer deduplicate it.
const WRITE_RETRY_WINDOW: Duration = Duration::from_secs(180);
/// A node that is still deleting a very large prefix reports its progress after this time. The deadline is extended as
/// long as the number of deleted keys grows.
const DELETE_PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The index of the wait time in the arguments of `lock`.
const LOCK_WAIT_ARGUMENT_INDEX: usize = 2;

/// An operation with its arguments and options.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub op: &'static str,
    pub arguments: Arguments,
    pub timeout: Duration,
    pub consistency: Option<&'static str>,
    /// The cluster that the request is bound to by an earlier request, or 0 if it is not bound.
    pub cluster_id: u64,
    /// Disables retries. The single attempt may take until the deadline.
    pub is_single_attempt: bool,
}

impl Request {
    /// Whether the request modifies the store and is deduplicated by its serial.
    pub fn is_write(&self) -> bool {
        matches!(
            self.op,
            "put"
                | "put_with_ttl"
                | "delete"
                | "delete_prefix"
                | "compare_and_swap"
                | "allocate_id"
                | "txn"
                | "lease_grant"
                | "lease_revoke"
                | "compact"
        )
    }

    /// Whether the request keeps a lease alive.
    pub fn is_for_lease(&self) -> bool {
        matches!(self.op, "lease_keep_alive" | "lease_confirm")
    }

    fn has_side_effect(&self) -> bool {
        self.is_write() || matches!(self.op, "change_members" | "lock" | "lease_keep_alive")
    }

    /// The length of a transaction's longest list of conditions or steps, or 0 for another request.
    fn txn_op_count(&self) -> usize {
        if !matches!(self.op, "txn" | "read_txn") {
            return 0;
        }
        let lists = self.arguments.iter().filter_map(Value::as_array);
        lists.map(Vec::len).max().unwrap_or(0)
    }

    /// Whether the result of a write lacks records that were too large for the nodes to cache for a duplicate.
    fn has_omitted_records(&self, result: &Fields) -> bool {
        let is_true = |value: &Value| value.as_bool() == Some(true);
        let is_requested = |index: usize| self.arguments.get(index).is_some_and(is_true);
        // A put returns the revision, the version, the previous record and, with a TTL, whether it was a renewal.
        let is_previous_omitted =
            || result.peek(2).is_nil() && (result.peek(1).as_u64() > Some(1) || is_true(result.peek(3)));
        match self.op {
            "txn" => result.peek(1).is_nil(),
            "put" => is_requested(2) && is_previous_omitted(),
            "put_with_ttl" => is_requested(3) && is_previous_omitted(),
            // The result is the verdict, the revision, the version and the record that did not match.
            "compare_and_swap" => {
                !is_true(result.peek(0)) && result.peek(2).as_u64() > Some(0) && result.peek(3).is_nil()
            }
            _ => false,
        }
    }

    /// Whether the request queries the node itself, regardless of its cluster.
    fn is_cluster_independent(&self) -> bool {
        matches!(self.op, "status" | "leadership_poll")
    }
}

/// Returns the error for a membership change that was rejected after an earlier request may have started it.
pub(crate) fn uncertain_membership_change(error: Error) -> Error {
    match error {
        // No request can change a member that does not exist.
        Error::Rejected(Reason::MemberNotFound, _) => error,
        _ => Error::Uncertain(format!(
            "the outcome of the membership change is unknown, because an earlier request may have started it: {}",
            error.message()
        )),
    }
}

/// The successful response that completed a request.
#[derive(Debug)]
pub(crate) struct Reply {
    pub result: Fields,
    pub revision: u64,
    pub cluster_id: u64,
    /// The endpoint that responded.
    pub endpoint_index: usize,
    /// Whether, besides the attempt that completed the call, another attempt may have taken effect.
    pub has_lost_attempt: bool,
}

/// An attempt that may get a response.
#[derive(Clone, Copy, Debug)]
struct SentAttempt {
    id: u64,
    endpoint_index: usize,
    started_at: Instant,
}

#[derive(Debug)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct Call<'a> {
    pub wait_until: Instant,
    /// When to call `next_hedge`.
    pub hedge_at: Option<Instant>,
    /// When to call `next_canaries`.
    pub canary_at: Option<Instant>,
    /// How long the machine was suspended during the call. The local clock stops then, but the nodes' clocks do not.
    pub suspended_time: Duration,
    /// The position of a write among the client's writes, until its first attempt is over.
    pub queue_position: Option<QueuePosition<'a>>,
    session: &'a Session,
    endpoints: &'a Endpoints,
    pub request: &'a Request,
    /// The cluster that the request is bound to, or 0 if it is not known yet.
    cluster_id: u64,
    /// The `min_revision` of the last attempt.
    min_revision: Option<(u64, u64)>,
    write: Option<InFlightWrite<'a>>,
    connect_timeout: Duration,
    pub started_at: Instant,
    last_progress_at: Instant,
    deadline: Instant,
    /// The time until which a node may block on a lock request.
    lock_wait_deadline: Instant,
    /// How many keys a `delete_prefix` has deleted so far.
    deleted_key_count: u64,
    attempt_timeout: Duration,
    /// The grace (see `pacing`), limited so that the request can still fail over.
    grace: Duration,
    /// The endpoint of the current attempt.
    pub endpoint_index: usize,
    /// The endpoint that was preferred when the call started.
    initial_endpoint_index: usize,
    /// `None` if the request is never hedged.
    latency_class: Option<LatencyClass>,
    hedge_ids: Vec<u64>,
    /// Whether a hedge was due but not possible. Later writes then wait for this one.
    has_refused_hedge: bool,
    /// Whether the write fails over as soon as no write is ahead of it.
    is_awaiting_turn: bool,
    /// Whether the late attempt's connection is dead or mute.
    pub is_connection_dead: bool,
    /// The canaries that may get a response, by request ID.
    canaries: HashMap<u64, Trial>,
    /// The number of retries for lack of a response.
    timed_retry_count: i32,
    /// Whether any attempt has had a response, even an error.
    has_response: bool,
    /// The last silent endpoint that the request has left.
    silent_endpoint_index: Option<usize>,
    /// See `Attempt::alive_since`.
    alive_since: Option<Instant>,
    attempts: Vec<SentAttempt>,
    /// The IDs of the attempts that may have taken effect.
    unsettled_attempt_ids: Vec<u64>,
    /// The ID of the current attempt, which may not have been sent yet. 0 during a backoff.
    current_attempt_id: u64,
    current_attempt_started_at: Instant,
    has_started: bool,
    /// Whether an attempt was withdrawn from the send queue of an established connection.
    has_stalled_attempt: bool,
    backoff: Duration,
    /// The number of failovers caused by errors that may be local to one node.
    failover_count: usize,
    /// The number of authentication failures, by endpoint index.
    auth_failure_counts: HashMap<usize, u32>,
    /// The message of the last authentication failure.
    auth_error: String,
    /// The message of the last connection failure.
    connection_error: String,
    error: Option<Error>,
    /// The size of the request when it was last encoded.
    request_bytes: usize,
    /// The IDs of the attempts that only query a node's limits.
    limit_query_ids: Vec<u64>,
    /// The endpoint that has just reported limits within which the request fits.
    admitting_endpoint_index: Option<usize>,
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
        let lock_wait = match request.op {
            "lock" => Duration::from_millis(request.arguments[LOCK_WAIT_ARGUMENT_INDEX].as_u64().unwrap_or(0))
                .min(MAX_SERVER_TIMEOUT),
            _ => Duration::ZERO,
        };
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
        let endpoint_index = endpoints.preferred_index();
        Call {
            wait_until: now,
            hedge_at: None,
            canary_at: None,
            suspended_time: Duration::ZERO,
            queue_position: None,
            session,
            endpoints,
            write,
            connect_timeout,
            started_at: now,
            last_progress_at: now,
            deadline: now + request.timeout + lock_wait,
            lock_wait_deadline: now + lock_wait,
            deleted_key_count: 0,
            attempt_timeout,
            grace,
            endpoint_index,
            initial_endpoint_index: endpoint_index,
            latency_class: LatencyClass::of(request.op, request.consistency).filter(|_| !request.is_single_attempt),
            hedge_ids: Vec::new(),
            has_refused_hedge: false,
            is_awaiting_turn: false,
            is_connection_dead: false,
            canaries: HashMap::new(),
            timed_retry_count: 0,
            has_response: false,
            silent_endpoint_index: None,
            alive_since: None,
            attempts: Vec::new(),
            unsettled_attempt_ids: Vec::new(),
            current_attempt_id: 0,
            current_attempt_started_at: now,
            has_started: false,
            has_stalled_attempt: false,
            backoff: RETRY_BACKOFF_MIN,
            failover_count: 0,
            auth_failure_counts: HashMap::new(),
            auth_error: String::new(),
            connection_error: String::new(),
            error: None,
            request_bytes: 0,
            limit_query_ids: Vec::new(),
            admitting_endpoint_index: None,
            cluster_id: request.cluster_id,
            min_revision: None,
            request,
        }
    }

    /// Returns the attempt to send now, or `None` if the caller should wait until `wait_until`.
    pub fn next_attempt(&mut self, now: Instant) -> Result<Option<Attempt>> {
        let mut replacement_index = None;
        if self.is_late(now) {
            if !self.try_take_turn(now) {
                (self.wait_until, self.hedge_at) = (self.deadline, None);
                return Ok(None);
            }
            let (endpoints, route) = (self.endpoints, self.route(self.endpoint_index));
            // The attempt's start is no criterion, because a node may complete earlier requests just before it fails.
            let duration = self.attempt_timeout.min(ATTEMPT_TIMEOUT);
            let is_silent = endpoints.with_silence(|silence| silence.is_silent(route, duration, now));
            let busy_gap = duration.max(self.estimate_busy_wait());
            replacement_index = endpoints.with_silence(|silence| {
                silence.find_replacement(route, silence.is_silent(route, busy_gap, now), duration, now)
            });
            // A lease may expire before its connection counts as mute, and not every kernel reports a dead connection.
            let is_unanswered = self.timed_retry_count > 0 && is_silent && !self.has_response;
            let is_dead = self.is_connection_dead || (self.request.is_for_lease() && is_unanswered);
            if is_dead {
                // A NAT that has forgotten this connection has probably forgotten the others too.
                self.alive_since = Some(self.current_attempt_started_at);
            } else if now < self.deadline && replacement_index.is_none() && !self.try_spend_retry(is_silent, now) {
                (self.wait_until, self.hedge_at) = (self.next_recheck_at(now), None);
                return Ok(None);
            }
            (self.wait_until, self.timed_retry_count) = (now, self.timed_retry_count + 1);
            // The client stays at a busy node, because a move would duplicate or delay its other writes.
            if is_silent || is_dead || replacement_index.is_some() {
                self.silent_endpoint_index = Some(self.endpoint_index);
                match replacement_index {
                    Some(index) if endpoints.preferred_index() == self.endpoint_index => endpoints.prefer(index),
                    _ => endpoints.deprioritize(self.endpoint_index),
                }
            }
        }
        if now >= self.deadline {
            return Err(self.final_error());
        }
        if now < self.wait_until {
            return Ok(None);
        }
        if self.request.is_single_attempt && self.has_started {
            return Err(self.final_error());
        }
        self.check_cluster_unchanged(self.cluster_id)?;
        if self.current_attempt_id != 0 {
            self.schedule_retry(now);
            self.advance_endpoint();
            self.endpoint_index = replacement_index.unwrap_or(self.endpoint_index);
        }
        if self.is_past_retry_window(now) {
            return Err(self.final_error());
        }
        self.has_started = true;
        // Even during an outage, a request has the time to try every endpoint.
        let max_delay =
            self.request.timeout / u32::try_from(self.endpoints.count().max(MIN_TURNS_PER_CALL)).unwrap_or(u32::MAX);
        let turn = self
            .endpoints
            .with_pacing(|pacing| pacing.take_turn(max_delay, Some(self.deadline), now));
        let endpoint = match turn.and_then(|()| self.endpoints.choose(self.endpoint_index, now)) {
            Ok((endpoint_index, name)) => {
                self.endpoint_index = endpoint_index;
                name
            }
            Err(retry_at) => {
                self.schedule_retry(retry_at);
                return Ok(None);
            }
        };
        (self.current_attempt_id, self.current_attempt_started_at) = (self.session.request_id(), now);
        let mut body = self.encode_attempt(self.current_attempt_id, self.request.consistency, now)?;
        if body.len() > MAX_HEDGED_REQUEST_BYTES || self.is_large() {
            self.latency_class = None;
        }
        self.hedge_at = self
            .latency_class
            .filter(|_| self.attempts.is_empty())
            .and_then(|class| Some(now + self.grace + self.endpoints.select_hedge_delay(class, now)?));
        if self.is_large() && self.admitting_endpoint_index.take() != Some(self.endpoint_index) {
            self.queue_position = None;
            self.limit_query_ids.push(self.current_attempt_id);
            body = encode("status", &Header::new(self.current_attempt_id, 0, None), &[]);
        }
        Ok(Some(Attempt {
            id: self.current_attempt_id,
            endpoint,
            body,
            connect_deadline: self.deadline.min(now + self.connect_timeout + self.grace),
            send_deadline: self.deadline.min(now + self.attempt_timeout),
            response_deadline: self.response_deadline(now),
            alive_since: self.alive_since,
        }))
    }

    /// Returns by when a working connection has delivered the response to anything that this call sends now.
    fn response_deadline(&self, now: Instant) -> ResponseDeadline {
        let remaining_time = self.deadline.saturating_duration_since(now);
        let wait = remaining_time.min(self.estimate_max_response_time(now));
        ResponseDeadline {
            due_at: now + wait.max(RESPONSE_WAIT_MIN) + RESPONSE_MARGIN + self.endpoints.slack(),
            is_lock: self.request.op == "lock",
        }
    }

    /// How long a response may take, however long the call's timeout is.
    fn estimate_max_response_time(&self, now: Instant) -> Duration {
        let upload_time = Duration::from_millis((self.cost_bytes() / UPLOAD_BYTES_PER_MS_MIN) as u64);
        // The size of the response is unknown, so each new connection gets more time for it than the last.
        let download_time = now - self.started_at;
        upload_time + MAX_SERVER_TIMEOUT + download_time
    }

    /// Whether the current attempt was sent, and has had no response in time.
    pub fn is_late(&self, now: Instant) -> bool {
        (self.is_awaiting_turn || now >= self.wait_until.min(self.deadline))
            && self.find_attempt(self.current_attempt_id).is_some()
    }

    /// Whether a late attempt may be retried without evidence of a failure. If so, this charges the budget.
    fn try_spend_retry(&self, is_silent: bool, now: Instant) -> bool {
        // A lease bounds its own renewals, which must not depend on the budget that other requests have left.
        if self.request.is_for_lease() || !self.unsettled_attempt_ids.contains(&self.current_attempt_id) {
            return true;
        }
        let min_wait = self.estimate_busy_wait();
        let is_allowed = (is_silent || now >= self.current_attempt_started_at + min_wait) && self.is_retry_covered(now);
        if is_allowed {
            self.endpoints
                .with_retry_budget(|budget| budget.spend(self.cost_bytes(), now));
        }
        is_allowed
    }

    /// How long a response of a busy node may take.
    fn estimate_busy_wait(&self) -> Duration {
        let latency = self.endpoints.estimate_latency(self.request.has_side_effect());
        self.request.timeout.mul_f64(MAX_LATENCY_FRACTION).min(2 * latency)
    }

    fn is_retry_covered(&self, now: Instant) -> bool {
        // The size of a read's response is unknown, and a hedge is already fetching a second copy.
        let is_open_hedge = |id: &u64| *id > self.current_attempt_id && self.unsettled_attempt_ids.contains(id);
        (self.request.has_side_effect() || !self.hedge_ids.iter().any(is_open_hedge))
            && self
                .endpoints
                .with_retry_budget(|budget| budget.can_cover(self.cost_bytes(), now))
    }

    /// Returns the canaries to send now, each with whether it goes to the suspect node, where it must not wait behind
    /// this request. Their failures need no report. Afterwards, `canary_at` is later than `now` or `None`.
    pub fn next_canaries(&mut self, now: Instant) -> Option<Vec<(Attempt, bool)>> {
        self.canary_at.take_if(|canary_at| *canary_at <= now)?;
        let (suspect_index, timeout) = (self.endpoint_index, self.attempt_timeout);
        let turn = if self.request_bytes <= MAX_BYTES_WITHOUT_CANARY && self.is_retry_covered(now) {
            Err(now + timeout / 2)
        } else {
            self.endpoints
                .with_silence(|silence| silence.start_canary(self.route(suspect_index), timeout, now))
        };
        self.canary_at = Some(turn.err().unwrap_or(now + timeout));
        turn.ok()?;
        self.canaries
            .retain(|_, canary| now < canary.sent_at + MAX_SERVER_TIMEOUT);
        let mut reads = Vec::new();
        for (index, name) in self.endpoints.names().into_iter().enumerate() {
            for (traffic, level) in [
                (Traffic::StaleCanary, "stale"),
                (Traffic::LinearizableCanary, "linearizable"),
            ] {
                let id = self.session.request_id();
                let header = Header::new(id, milliseconds(timeout).max(1), Some(level));
                let body = encode("range", &header, &empty_range_arguments());
                let trial = Trial {
                    route: (index, traffic),
                    suspect_index,
                    sent_at: now,
                };
                self.canaries.insert(id, trial);
                let read = Attempt::new(id, name.clone(), body, now + timeout, self.response_deadline(now));
                reads.push((read, index == suspect_index));
            }
        }
        Some(reads)
    }

    fn route(&self, endpoint_index: usize) -> Route {
        let traffic = match self.request.consistency {
            _ if self.request.has_side_effect() => Traffic::SideEffect,
            Some("linearizable") => Traffic::LinearizableRead,
            _ => Traffic::Read,
        };
        (endpoint_index, traffic)
    }

    /// When a request that keeps waiting checks again whether it may fail over.
    pub fn next_recheck_at(&self, now: Instant) -> Instant {
        self.deadline
            .min(now + self.attempt_timeout.mul_f64(RECHECK_INTERVAL_FRACTION))
    }

    fn cost_bytes(&self) -> usize {
        self.request_bytes + BASE_COST_BYTES
    }

    /// Whether a late attempt may end now. Otherwise its retry would overtake a write that is still waiting.
    pub fn try_take_turn(&mut self, now: Instant) -> bool {
        self.is_awaiting_turn =
            now < self.deadline && !self.queue_position.as_ref().is_none_or(QueuePosition::is_first);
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

    /// Returns the hedge to send now, if any. Afterwards, `hedge_at` is later than `now` or `None`.
    pub fn next_hedge(&mut self, now: Instant) -> Result<Option<Attempt>> {
        let is_slow = self.hedge_at.take_if(|hedge_at| *hedge_at <= now).is_some();
        let hedgeable_position = self.queue_position.as_ref().filter(|_| !self.has_refused_hedge);
        if !is_slow && hedgeable_position.and_then(QueuePosition::due_endpoint).is_none() {
            return Ok(None);
        }
        let send_deadline = self
            .deadline
            .min(self.current_attempt_started_at + self.attempt_timeout);
        // Only the cluster ID in its attempts keeps a write from being applied in two clusters.
        let is_in_own_cluster = self.cluster_id != 0 && self.cluster_id == self.session.cluster_id();
        if now >= send_deadline || !is_in_own_cluster || self.is_past_retry_window(now) {
            self.has_refused_hedge = true;
            return Ok(None);
        }
        let Some(endpoint_index) = self.select_hedge_endpoint(is_slow, now) else {
            return Ok(None);
        };
        let endpoint = self.endpoints.names().swap_remove(endpoint_index);
        let id = self.session.request_id();
        // A partitioned or lagging node may serve a session read sooner than any other, but must not win the client.
        let consistency = match self.request.consistency {
            None | Some("session") if !self.request.has_side_effect() => Some("linearizable"),
            consistency => consistency,
        };
        let body = self.encode_attempt(id, consistency, now)?;
        self.endpoints
            .with_retry_budget(|budget| budget.spend(self.cost_bytes(), now));
        self.hedge_ids.push(id);
        self.unsettled_attempt_ids.push(id);
        self.attempts.push(SentAttempt {
            id,
            endpoint_index,
            started_at: now,
        });
        let response_deadline = self.response_deadline(now);
        Ok(Some(Attempt::new(id, endpoint, body, send_deadline, response_deadline)))
    }

    /// Reserves a hedge if the attempt is slow, and returns the endpoint whose hedge may be sent now.
    fn select_hedge_endpoint(&mut self, is_slow: bool, now: Instant) -> Option<usize> {
        if is_slow {
            let (position, endpoints) = (self.queue_position.as_ref(), self.endpoints);
            let hedge_index = endpoints.reserve_hedge(self.endpoint_index, position.is_some(), now);
            match (hedge_index, position) {
                (Some(endpoint_index), None) => return Some(endpoint_index),
                (Some(endpoint_index), Some(position)) => position.request_hedge(endpoint_index, endpoints),
                // By the time the attempt is twice as old, another request's hedge may have found a faster node.
                (None, _) => self.hedge_at = Some(now + (now - self.current_attempt_started_at)),
            }
        }
        let position = self.queue_position.as_ref()?;
        position.due_endpoint().inspect(|index| position.mark_sent(*index))
    }

    /// Records that a hedge was never sent, and never will be.
    pub fn on_hedge_withdrawn(&mut self, hedge_id: u64) {
        self.hedge_ids.retain(|id| *id != hedge_id);
        self.attempts.retain(|attempt| attempt.id != hedge_id);
        self.unsettled_attempt_ids.retain(|id| *id != hedge_id);
    }

    /// Whether it is too late for another attempt of a write.
    fn is_past_retry_window(&self, now: Instant) -> bool {
        self.write.is_some()
            && !self.attempts.is_empty()
            && now - self.last_progress_at + self.suspended_time > WRITE_RETRY_WINDOW
    }

    /// Records that the current attempt was sent.
    pub fn on_sent(&mut self, now: Instant) {
        self.attempts.push(SentAttempt {
            id: self.current_attempt_id,
            endpoint_index: self.endpoint_index,
            started_at: self.current_attempt_started_at,
        });
        let mut timeout = self.attempt_timeout;
        if !self.limit_query_ids.contains(&self.current_attempt_id) {
            self.unsettled_attempt_ids.push(self.current_attempt_id);
            timeout = self.response_timeout(now);
        }
        self.wait_until = self.deadline.min(now.max(self.lock_wait_deadline) + timeout);
        // Canaries have a result when the attempt times out. With the grace, a fleet sends none when briefly slow.
        let canary_at = || (self.wait_until - self.attempt_timeout / 2).max(self.started_at + 2 * self.grace);
        self.canary_at = (self.wait_until < self.deadline && self.endpoints.count() > 1).then(canary_at);
        self.is_awaiting_turn = false;
    }

    /// Whether the request exceeds the default limits. Each attempt then first queries the limits of its node, because
    /// a node cannot respond to a frame that it does not accept. Limits may differ, so one rejection is not final.
    fn is_large(&self) -> bool {
        self.request_bytes > DEFAULT_MAX_REQUEST_BYTES || self.request.txn_op_count() > DEFAULT_MAX_TXN_OPS
    }

    /// A large request can take seconds, and each retry would add as much work. Its node has just responded.
    fn response_timeout(&self, now: Instant) -> Duration {
        let step_count = self.timed_retry_count.min(MAX_ATTEMPT_TIMEOUT_GROWTH_STEPS);
        let timeout = self
            .attempt_timeout
            .mul_f64(ATTEMPT_TIMEOUT_GROWTH_FACTOR.powi(step_count));
        if !self.is_large() {
            return timeout;
        }
        let remaining_time = self.deadline.saturating_duration_since(now);
        timeout.max(remaining_time.min(MAX_SERVER_TIMEOUT) / 2)
    }

    /// Sends a large request to the node that has reported its limits, or rejects the attempt on the node's behalf.
    fn on_node_limits(&mut self, node_status: &Value, now: Instant) -> Result<()> {
        let read_limit = |name: &str| usize::try_from(node_status[name].as_u64()?).ok();
        let max_bytes = read_limit("max_request_bytes").unwrap_or(DEFAULT_MAX_REQUEST_BYTES);
        let max_txn_ops = read_limit("max_txn_ops").unwrap_or(DEFAULT_MAX_TXN_OPS);
        let (size, op_count) = (self.request_bytes, self.request.txn_op_count());
        let (status, message) = if size > max_bytes {
            let cause = format!("{size} bytes, and the node's max_request_bytes is {max_bytes}");
            (REQUEST_TOO_LARGE, format!("the request is too large: {cause}"))
        } else if op_count > max_txn_ops {
            let cause = format!("{op_count} conditions or steps, and the node's max_txn_ops is {max_txn_ops}");
            (TOO_MANY_OPERATIONS, format!("the transaction has {cause}"))
        } else {
            self.admitting_endpoint_index = Some(self.endpoint_index);
            self.schedule_retry(now);
            return Ok(());
        };
        let error_response = ErrorResponse {
            status,
            message,
            details: Value::Nil,
        };
        self.on_error_response(self.current_attempt_id, error_response, now)
    }

    /// Records that the current attempt was withdrawn at `send_deadline`. The request fails over, because the node may
    /// have stopped reading, but the endpoint is not marked down.
    pub fn on_stalled(&mut self, now: Instant) {
        self.has_stalled_attempt = true;
        self.endpoints.deprioritize(self.endpoint_index);
        self.advance_endpoint();
        self.schedule_retry(now);
    }

    /// Records that the connection for attempt `id` was refused, lost, or not established in time.
    pub fn on_connection_failure(&mut self, id: u64, failure: Failure, now: Instant) -> Result<()> {
        // Keep the cause even for an old attempt, because a DNS lookup or a handshake can outlast its attempt.
        let is_rejected = matches!(failure, Failure::AuthFailed(_));
        match failure {
            Failure::Lost(cause) if cause.is_empty() => {}
            Failure::Lost(cause) => self.connection_error = cause,
            Failure::AuthFailed(cause) => {
                self.auth_error = cause;
                self.endpoints.with_pacing(Pacing::end_outage);
            }
        }
        if id != self.current_attempt_id || id == 0 {
            return Ok(());
        }
        if !is_rejected {
            self.endpoints.record_failure(self.endpoint_index, now);
        }
        if !is_rejected || self.record_auth_failure()? {
            self.endpoints.mark_down(self.endpoint_index, now);
        }
        self.advance_endpoint();
        self.schedule_retry(now);
        Ok(())
    }

    /// Processes a response. Returns the reply if it completes the request.
    pub fn receive(&mut self, response: Response, now: Instant) -> Result<Option<Reply>> {
        let Some(attempt) = self.find_attempt(response.id) else {
            // A node whose read queue is full is busy, and has not failed.
            let is_completed = !matches!(&response.result, Err(error) if error.status != OVERLOADED)
                && [0, response.cluster_id].contains(&self.session.cluster_id());
            if let Some(canary) = self.canaries.remove(&response.id).filter(|_| is_completed) {
                self.endpoints
                    .with_silence(|silence| silence.record_trial(canary, self.attempt_timeout, now));
            }
            return Ok(None);
        };
        self.endpoints.mark_up(attempt.endpoint_index);
        self.has_response = true;
        let error_response = match response.result {
            Ok(mut result) if self.limit_query_ids.contains(&response.id) => {
                if response.id == self.current_attempt_id {
                    self.on_node_limits(&result.next(), now)?;
                }
                return Ok(None);
            }
            Ok(result) => {
                self.check_cluster_unchanged(response.cluster_id)?;
                if self.should_await_full_result(&result) {
                    return Ok(None);
                }
                // A late response from an endpoint that the client has left does not move the client back.
                if attempt.endpoint_index != self.initial_endpoint_index {
                    self.endpoints.prefer(attempt.endpoint_index);
                }
                self.record_success(attempt, response.size, now);
                if !self.request.is_cluster_independent() {
                    self.session.observe_revision(response.cluster_id, response.revision);
                }
                return Ok(Some(Reply {
                    result,
                    revision: response.revision,
                    cluster_id: response.cluster_id,
                    endpoint_index: attempt.endpoint_index,
                    has_lost_attempt: self.unsettled_attempt_ids.len() > 1,
                }));
            }
            Err(error_response) => error_response,
        };
        if self.session.cluster_id() != 0 {
            // A `lock` or a write may have been rejected because its revision was too old.
            self.session.observe_revision(response.cluster_id, response.revision);
        }
        self.on_error_response(response.id, error_response, now)?;
        Ok(None)
    }

    fn record_success(&self, attempt: SentAttempt, response_bytes: usize, now: Instant) {
        let (index, latency, is_write) = (attempt.endpoint_index, now - attempt.started_at, self.write.is_some());
        self.endpoints.record_request_latency(now - self.started_at);
        if is_write {
            self.endpoints.record_write(index, self.started_at);
        }
        let retry = self.silent_endpoint_index.map(|suspect_index| Trial {
            route: self.route(index),
            suspect_index,
            sent_at: attempt.started_at,
        });
        self.endpoints.with_silence(|silence| match retry {
            Some(retry) => silence.record_trial(retry, self.attempt_timeout, now),
            None => silence.record_completion(self.route(index), attempt.started_at, now),
        });
        self.endpoints.with_retry_budget(|budget| {
            budget.deposit(self.cost_bytes() / SUCCESSES_PER_RETRY);
            if !is_write && self.unsettled_attempt_ids.len() > 1 {
                budget.spend((self.unsettled_attempt_ids.len() - 1) * response_bytes, now);
            }
        });
        if let Some(class) = self.latency_class {
            self.endpoints.record_latency(class, latency);
        }
    }

    fn may_have_applied(&self) -> bool {
        self.request.has_side_effect() && !self.unsettled_attempt_ids.is_empty()
    }

    fn find_attempt(&self, id: u64) -> Option<SentAttempt> {
        self.attempts.iter().rfind(|attempt| attempt.id == id).copied()
    }

    /// Whether a hedged write lacks records that its other attempt will return. A retry ends the wait.
    fn should_await_full_result(&self, result: &Fields) -> bool {
        self.hedge_ids
            .last()
            .is_some_and(|id| (1..*id).contains(&self.current_attempt_id))
            && self.unsettled_attempt_ids.len() > 1
            && self.request.has_omitted_records(result)
    }

    /// Counts an authentication failure and returns whether it is final for this endpoint. Fails if no other endpoint
    /// is worth trying.
    fn record_auth_failure(&mut self) -> Result<bool> {
        let failure_count = self.auth_failure_counts.entry(self.endpoint_index).or_default();
        *failure_count += 1;
        if *failure_count < MAX_AUTH_FAILURES {
            return Ok(false);
        }
        // A client that has had responses before keeps trying, because an endpoint that is down may recover.
        let is_rejected_by = |index| self.auth_failure_counts.get(&index) >= Some(&MAX_AUTH_FAILURES);
        let is_rejected_by_all = (0..self.endpoints.count()).all(is_rejected_by);
        if self.endpoints.has_responded() && !is_rejected_by_all {
            return Ok(true);
        }
        if self.may_have_applied() {
            return Err(self.final_error());
        }
        Err(Error::Rejected(Reason::Unauthenticated, self.auth_error.clone()))
    }

    /// Fails if the request is bound to `cluster_id` but the client has switched to another cluster.
    fn check_cluster_unchanged(&self, cluster_id: u64) -> Result<()> {
        let current_cluster_id = self.session.cluster_id();
        let has_switched = cluster_id != 0 && ![0, cluster_id].contains(&current_cluster_id);
        if !has_switched || self.request.is_cluster_independent() {
            return Ok(());
        }
        let op = self.request.op;
        let message =
            format!("{op} was for cluster {cluster_id}, but the client has switched to cluster {current_cluster_id}");
        if self.may_have_applied() {
            return Err(Error::Uncertain(format!(
                "{message}; it may have been applied in the old cluster"
            )));
        }
        Err(Error::Rejected(Reason::ClusterIdMismatch, message))
    }

    fn encode_attempt(&mut self, id: u64, consistency: Option<&'static str>, now: Instant) -> Result<Vec<u8>> {
        let lock_wait = self.lock_wait_deadline.saturating_duration_since(now);
        // A read times out with its attempt. A write runs until the deadline, because a late success still counts.
        let timeout_max = if self.write.is_some() {
            MAX_SERVER_TIMEOUT
        } else if self.request.op == "lease_keep_alive" {
            // A late success counts too, but a stalled node must respond before the second retry replaces a connection.
            2 * self.attempt_timeout.max(self.endpoints.estimate_latency(true))
        } else {
            self.response_timeout(now) + lock_wait
        };
        let mut remaining_time = (self.deadline - now).min(timeout_max);
        if self.request.op == "delete_prefix" {
            remaining_time = DELETE_PROGRESS_INTERVAL.min(remaining_time / 2);
        }
        let mut arguments = Cow::Borrowed(&self.request.arguments);
        if self.request.op == "lock" {
            // Send only the remaining wait time. Otherwise the response would arrive too late.
            arguments.to_mut()[LOCK_WAIT_ARGUMENT_INDEX] = milliseconds(lock_wait).into();
        }
        let may_be_duplicate = self.write.is_some() && !self.unsettled_attempt_ids.is_empty();
        if !self.request.is_cluster_independent() && (self.min_revision.is_none() || !may_be_duplicate) {
            self.min_revision = self.session.seen_revision();
        }
        if let Some((cluster_id, _)) = self.min_revision {
            self.cluster_id = cluster_id;
        }
        let mut header = Header::new(id, milliseconds(remaining_time).max(1), consistency);
        header.min_revision = self.min_revision;
        if let Some(write) = &self.write {
            header.session = Some((self.session.client_id, write.serial, self.session.low_water()));
        }
        let body = encode(self.request.op, &header, &arguments);
        self.request_bytes = body.len();
        if body.len() <= MAX_REQUEST_BYTES {
            return Ok(body);
        }
        // An earlier attempt may have fit and been sent, because a lower request ID can encode to fewer bytes.
        if self.may_have_applied() {
            return Err(self.final_error());
        }
        let size = body.len();
        let message = format!("the request is too large: {size} bytes, limit {MAX_REQUEST_BYTES}");
        Err(Error::Rejected(Reason::RequestTooLarge, message))
    }

    fn on_error_response(&mut self, id: u64, error_response: ErrorResponse, now: Instant) -> Result<()> {
        if error_response.is_rejection() {
            self.unsettled_attempt_ids.retain(|other| *other != id);
        } else if let ("delete_prefix", Some(deleted_key_count)) = (self.request.op, error_response.details.as_u64()) {
            if deleted_key_count > self.deleted_key_count {
                self.deleted_key_count = deleted_key_count;
                // The delete had not completed before this response, so every node still has its session.
                self.last_progress_at = now;
                self.deadline = self.deadline.max(now + self.request.timeout);
                self.backoff = RETRY_BACKOFF_MIN;
                // Wait for the next progress report instead of failing over.
                self.attempt_timeout = DELETE_PROGRESS_INTERVAL + ATTEMPT_TIMEOUT;
            }
        }
        if self.hedge_ids.contains(&id) {
            return Ok(());
        }
        let status = error_response.status;
        let is_node_limit = matches!(status, REQUEST_TOO_LARGE | TOO_MANY_OPERATIONS) && self.is_large();
        if self.write.is_some() && error_response.applies_to_all_attempts() && !is_node_limit {
            self.unsettled_attempt_ids.clear();
        }
        if id != self.current_attempt_id {
            return Ok(());
        }
        let is_node_local = is_node_limit
            || error_response.is_node_local()
            || (status == FUTURE_REVISION && !self.request.has_side_effect());
        let is_transient = error_response.is_transient();
        let upload_bytes = if error_response.is_busy() { self.cost_bytes() } else { 0 };
        let error = error_response.into_error();
        self.error = Some(error.clone());
        if status == STALE_SERIAL {
            return Err(error);
        }
        if status == CLUSTER_ID_MISMATCH {
            self.endpoints.set_cluster_known(false);
        }
        let should_resolve_uncertainty =
            self.write.is_some() || (status == CLUSTER_ID_MISMATCH && self.request.has_side_effect());
        if is_node_local && self.failover_count + 1 < self.endpoints.count() {
            self.failover_count += 1;
            self.advance_endpoint();
            self.schedule_retry(now);
        } else if is_transient || (should_resolve_uncertainty && !self.unsettled_attempt_ids.is_empty()) {
            // Move new requests off this node: with a short timeout, its errors may come too late for a retry.
            self.endpoints.deprioritize(self.endpoint_index);
            self.advance_endpoint();
            let upload_backoff = Duration::from_millis((upload_bytes / BYTES_PER_BACKOFF_MS) as u64);
            let half_backoff = (self.backoff + upload_backoff.min(MAX_UPLOAD_BACKOFF)) / 2;
            self.schedule_retry(now + half_backoff + jitter(half_backoff + self.grace));
            self.backoff = MAX_RETRY_BACKOFF.min(2 * self.backoff);
        } else if self.request.op == "change_members" && !self.unsettled_attempt_ids.is_empty() {
            return Err(uncertain_membership_change(error));
        } else {
            return Err(error);
        }
        Ok(())
    }

    fn schedule_retry(&mut self, retry_at: Instant) {
        (self.current_attempt_id, self.hedge_at, self.is_awaiting_turn) = (0, None, false);
        (self.queue_position, self.canary_at) = (None, None);
        self.wait_until = retry_at.min(self.deadline);
    }

    fn advance_endpoint(&mut self) {
        self.endpoint_index = (self.endpoint_index + 1) % self.endpoints.count();
    }

    /// Builds the error for a request that can no longer be retried.
    fn final_error(&self) -> Error {
        let op = self.request.op;
        let time_limit_text = format!("within {} ms", milliseconds(self.deadline - self.started_at));
        let endpoint_names = self.endpoints.names().join(", ");
        if !self.has_started || (self.has_stalled_attempt && self.attempts.is_empty()) {
            let message = format!("{op} was not sent {time_limit_text}: this client has too many requests in flight");
            return Error::Rejected(Reason::Overloaded, message);
        }
        if self.attempts.is_empty() {
            if !self.auth_error.is_empty() {
                return Error::Rejected(Reason::Unauthenticated, self.auth_error.clone());
            }
            let mut message = format!("no connection to {endpoint_names} {time_limit_text}; the request was not sent");
            if !self.connection_error.is_empty() {
                message = format!("{message}: {}", self.connection_error);
            }
            return Error::Rejected(Reason::NoConnection, message);
        }
        // A connection that never produced a response may lead to the wrong port, such as the Raft port.
        let hint = if self.endpoints.has_responded() {
            ""
        } else {
            "; check that the cluster has a leader and that the endpoints are client ports"
        };
        let message = format!("no response to {op} from {endpoint_names} {time_limit_text}");
        match &self.error {
            _ if self.may_have_applied() => Error::Uncertain(format!("{message}; it may have been applied{hint}")),
            Some(error) => error.clone(),
            None => Error::Rejected(Reason::Timeout, message + hint),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
