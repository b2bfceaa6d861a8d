//! The retry state machine for one request, from its first attempt to its outcome. It performs no I/O.
//!
//! The caller owns the connections and the clock. It sends what `next` returns, reports the result with `sent`,
//! `unreachable` or `stalled`, passes every response to `receive`, and waits until `wait_until`. The Python client
//! follows the same rules:
//!
//! - A request fails over immediately if the connection is refused or lost, and after at most 1 s without a response.
//! - All attempts of a write have the same serial, so the nodes deduplicate them.
//! - Each attempt has its own ID, which identifies late responses. A late success completes the request. A late
//!   rejection settles only its own attempt.
//! - A write is never reported as Rejected while one of its attempts is unsettled. At the deadline it is Uncertain.
//! - A request is bound to one cluster and is never retried in another.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::endpoints::Endpoints;
use crate::error::{Error, Reason, Refusal, Result, FUTURE_REVISION, OTHER_CLUSTER, STALE_SERIAL};
use crate::session::{random, Session, Write};
use crate::wire::zmtp::Failure;
use crate::wire::{encode, payload_bytes, Answer, Arguments, Fields, Head, REQUEST_BYTES};

/// A request fails over if an endpoint has not responded after this time or half the timeout, whichever is shorter.
const ATTEMPT: Duration = Duration::from_secs(1);
/// If a connection is neither established nor refused within this time, the request tries the next endpoint.
pub(crate) const CONNECT: Duration = Duration::from_millis(200);
/// The initial backoff after a transient error. It doubles with each retry, with jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The number of authentication failures after which an endpoint's rejection is final. One is not enough, because a key
/// file may contain two access keys and the node may be restarting.
pub(crate) const REFUSALS_MAX: u32 = 3;
/// A node works on a request for at most this long.
const REQUEST_MAX: Duration = Duration::from_secs(60);
/// A write is not retried later than this after its first attempt, because the nodes may no longer deduplicate it.
const WRITE_RETRY: Duration = Duration::from_secs(180);
/// A node that is still deleting a very large prefix reports its progress after this time. The deadline is extended as
/// long as the number of deleted keys grows.
const DELETE: Duration = Duration::from_secs(2);
/// A typical request needs at most this many bytes besides its key and value.
const HEAD_BYTES: usize = 96;
/// The index of the wait time in the arguments of `lock`.
const LOCK_WAIT: usize = 2;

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
    pub once: bool,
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

    fn has_effect(&self) -> bool {
        self.is_write() || matches!(self.op, "change_members" | "lock" | "lease_keep_alive")
    }

    /// Whether the request queries the node itself, regardless of its cluster.
    fn is_of_any_cluster(&self) -> bool {
        matches!(self.op, "status" | "leadership_poll")
    }
}

/// Returns the error for a membership change that was rejected after an earlier request may have started it.
pub(crate) fn unknown_outcome(error: Error) -> Error {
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
    /// Whether, besides the attempt that completed the call, another attempt may have taken effect.
    pub has_lost_attempt: bool,
}

/// An instruction to send `body` to `endpoint`. The endpoint is unreachable if not connected by `connect_until`.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub id: u64,
    pub endpoint: Arc<str>,
    pub body: Vec<u8>,
    pub connect_until: Instant,
    /// How long the attempt may wait in the send queue of an established connection.
    pub send_until: Instant,
}

#[derive(Debug)]
pub(crate) struct Call<'a> {
    pub wait_until: Instant,
    /// How long the machine was suspended during the call. The local clock stops then, but the nodes' clocks do not.
    pub suspended: Duration,
    session: &'a Session,
    endpoints: &'a Endpoints,
    request: &'a Request,
    /// The cluster that the request is bound to, or 0 if it is not known yet.
    cluster_id: u64,
    write: Option<Write<'a>>,
    connect: Duration,
    started: Instant,
    progress_at: Instant,
    deadline: Instant,
    /// The time until which a node may block on a lock request.
    patient_until: Instant,
    /// How many keys a `delete_prefix` has deleted so far.
    removed: u64,
    attempt: Duration,
    place: usize,
    /// The ID and the endpoint index of each sent attempt.
    attempts: Vec<(u64, usize)>,
    /// The IDs of the attempts that may have taken effect.
    unsettled: Vec<u64>,
    /// The ID of the current attempt, which may not have been sent yet. 0 during a backoff.
    current: u64,
    has_begun: bool,
    /// Whether an attempt was withdrawn from the send queue of an established connection.
    has_stalled: bool,
    backoff: Duration,
    /// The number of failovers caused by errors that may be local to one node.
    passed_over: usize,
    /// The number of authentication failures, by endpoint index.
    refusals: HashMap<usize, u32>,
    /// The message of the last authentication failure.
    refusal: String,
    /// The message of the last connection failure.
    trouble: String,
    error: Option<Error>,
}

impl<'a> Call<'a> {
    /// `write` is the write's slot in the session. `connect` is the connect timeout for each endpoint.
    pub fn new(
        session: &'a Session,
        endpoints: &'a Endpoints,
        request: &'a Request,
        write: Option<Write<'a>>,
        connect: Duration,
        now: Instant,
    ) -> Call<'a> {
        let waits = match request.op {
            "lock" => Duration::from_millis(request.arguments[LOCK_WAIT].as_u64().unwrap_or(0)).min(REQUEST_MAX),
            _ => Duration::ZERO,
        };
        let attempt = if request.once {
            request.timeout
        } else if endpoints.count() > 1 {
            // Leave time for a second endpoint even with a short timeout, because the first may be hung.
            ATTEMPT.min(request.timeout / 2)
        } else {
            ATTEMPT
        };
        Call {
            wait_until: now,
            suspended: Duration::ZERO,
            session,
            endpoints,
            write,
            connect,
            started: now,
            progress_at: now,
            deadline: now + request.timeout + waits,
            patient_until: now + waits,
            removed: 0,
            attempt,
            place: endpoints.place(),
            attempts: Vec::new(),
            unsettled: Vec::new(),
            current: 0,
            has_begun: false,
            has_stalled: false,
            backoff: BACKOFF_MIN,
            passed_over: 0,
            refusals: HashMap::new(),
            refusal: String::new(),
            trouble: String::new(),
            error: None,
            cluster_id: request.cluster_id,
            request,
        }
    }

    /// Returns the attempt to send now, or `None` if the caller should wait until `wait_until`.
    pub fn next(&mut self, now: Instant) -> Result<Option<Attempt>> {
        if now >= self.wait_until.min(self.deadline) && self.endpoint_of(self.current).is_some() {
            self.endpoints.silent(self.place);
        }
        if now >= self.deadline {
            return Err(self.failure());
        }
        if now < self.wait_until {
            return Ok(None);
        }
        if self.request.once && self.has_begun {
            return Err(self.failure());
        }
        self.check_cluster(self.cluster_id)?;
        if self.current != 0 {
            self.current = 0;
            self.rotate();
        }
        if self.write.is_some() && !self.attempts.is_empty() && now - self.progress_at + self.suspended > WRITE_RETRY {
            return Err(self.failure());
        }
        self.has_begun = true;
        let endpoint = match self.endpoints.choose(self.place, now) {
            Ok((place, name)) => {
                self.place = place;
                name
            }
            Err(retry_at) => {
                self.wait_until = retry_at.min(self.deadline);
                return Ok(None);
            }
        };
        self.current = self.session.request_id();
        let body = self.body(now)?;
        Ok(Some(Attempt {
            id: self.current,
            endpoint,
            body,
            connect_until: self.deadline.min(now + self.connect),
            send_until: self.deadline.min(now + self.attempt),
        }))
    }

    /// Records that the current attempt was sent.
    pub fn sent(&mut self, now: Instant) {
        self.attempts.push((self.current, self.place));
        self.unsettled.push(self.current);
        self.wait_until = self.deadline.min(now.max(self.patient_until) + self.attempt);
    }

    /// Records that the current attempt was withdrawn at `send_until`. The request fails over, because the node may
    /// have stopped reading, but the endpoint is not marked down.
    pub fn stalled(&mut self, now: Instant) {
        self.has_stalled = true;
        self.endpoints.silent(self.place);
        self.rotate();
        self.again(now);
    }

    /// Records that the connection for attempt `id` was refused, lost, or not established in time.
    pub fn unreachable(&mut self, id: u64, failure: Failure, now: Instant) -> Result<()> {
        if let Failure::Lost(trouble) = &failure {
            // Keep the cause even for an old attempt, because a DNS lookup can fail long after the attempt timed out.
            if !trouble.is_empty() {
                self.trouble.clone_from(trouble);
            }
        }
        if id != self.current || id == 0 {
            return Ok(());
        }
        let is_final = match failure {
            Failure::Refused(refusal) => self.key_refused(refusal)?,
            Failure::Lost(_) => true,
        };
        if is_final {
            self.endpoints.unreachable(self.place, now);
        }
        self.rotate();
        self.again(now);
        Ok(())
    }

    /// Processes a response. Returns the reply if it completes the request.
    pub fn receive(&mut self, answer: Answer, now: Instant) -> Result<Option<Reply>> {
        let Some(place) = self.endpoint_of(answer.id) else {
            return Ok(None);
        };
        self.endpoints.reached(place);
        let refusal = match answer.result {
            Ok(result) => {
                self.check_cluster(answer.cluster_id)?;
                self.endpoints.prefer(place);
                if !self.request.is_of_any_cluster() {
                    self.session.observe(answer.cluster_id, answer.revision);
                }
                return Ok(Some(Reply {
                    result,
                    revision: answer.revision,
                    cluster_id: answer.cluster_id,
                    has_lost_attempt: self.unsettled.len() > 1,
                }));
            }
            Err(refusal) => refusal,
        };
        if self.session.cluster_id() != 0 {
            // A retried `lock` must carry the highest revision that the client has seen.
            self.session.observe(answer.cluster_id, answer.revision);
        }
        self.refused(answer.id, refusal, now)?;
        Ok(None)
    }

    /// The index of the endpoint to which attempt `id` was sent.
    fn endpoint_of(&self, id: u64) -> Option<usize> {
        self.attempts
            .iter()
            .rfind(|(sent, _)| *sent == id)
            .map(|(_, index)| *index)
    }

    /// Counts an authentication failure and returns whether it is final for this endpoint. Fails if no other endpoint
    /// is worth trying.
    fn key_refused(&mut self, refusal: String) -> Result<bool> {
        self.refusal = refusal;
        let count = self.refusals.entry(self.place).or_default();
        *count += 1;
        if *count < REFUSALS_MAX {
            return Ok(false);
        }
        // A client that has had responses before keeps trying, because an endpoint that is down may recover.
        let is_refused_by_all = (0..self.endpoints.count())
            .all(|place| self.refusals.get(&place).is_some_and(|count| *count >= REFUSALS_MAX));
        if self.endpoints.answered() && !is_refused_by_all {
            return Ok(true);
        }
        if self.request.has_effect() && !self.unsettled.is_empty() {
            return Err(self.failure());
        }
        Err(Error::Rejected(Reason::Unauthenticated, self.refusal.clone()))
    }

    /// Fails if the request is bound to `cluster_id` but the client has switched to another cluster.
    fn check_cluster(&self, cluster_id: u64) -> Result<()> {
        let used = self.session.cluster_id();
        if cluster_id == 0 || used == 0 || cluster_id == used || self.request.is_of_any_cluster() {
            return Ok(());
        }
        let op = self.request.op;
        let text = format!("{op} was for cluster {cluster_id}, but the client has switched to cluster {used}");
        if self.request.has_effect() && !self.unsettled.is_empty() {
            return Err(Error::Uncertain(format!(
                "{text}; it may have been applied in the old cluster"
            )));
        }
        Err(Error::Rejected(Reason::ClusterIdMismatch, text))
    }

    fn body(&mut self, now: Instant) -> Result<Vec<u8>> {
        let waits = self.patient_until.saturating_duration_since(now);
        // A read times out with its attempt. A write runs until the deadline, because a late success still counts.
        let most = if self.write.is_some() {
            REQUEST_MAX
        } else {
            self.attempt + waits
        };
        let mut left = (self.deadline - now).min(most);
        if self.request.op == "delete_prefix" {
            left = DELETE.min(left / 2);
        }
        let mut arguments = Cow::Borrowed(&self.request.arguments);
        if self.request.op == "lock" {
            // Send only the remaining wait time. Otherwise the response would arrive too late.
            arguments.to_mut()[LOCK_WAIT] = milliseconds(waits).into();
        }
        let seen = if self.request.is_of_any_cluster() {
            None
        } else {
            self.session.seen()
        };
        if let Some((cluster_id, _)) = seen {
            self.cluster_id = cluster_id;
        }
        let session = self
            .write
            .as_ref()
            .map(|write| (self.session.client_id, write.serial, self.session.low_water()));
        let timeout_ms = milliseconds(left).max(1);
        let head = Head {
            id: self.current,
            timeout_ms,
            consistency: self.request.consistency,
            seen,
            session,
        };
        let mut body = Vec::with_capacity(HEAD_BYTES + payload_bytes(&arguments));
        encode(&mut body, self.request.op, &head, &arguments);
        if body.len() <= REQUEST_BYTES {
            return Ok(body);
        }
        // An earlier attempt may have fit and been sent, because a lower request ID can encode to fewer bytes.
        if self.request.has_effect() && !self.unsettled.is_empty() {
            return Err(self.failure());
        }
        let text = format!("the request is too large: {} bytes, limit {REQUEST_BYTES}", body.len());
        Err(Error::Rejected(Reason::RequestTooLarge, text))
    }

    fn refused(&mut self, id: u64, refusal: Refusal, now: Instant) -> Result<()> {
        if refusal.is_rejection() {
            self.unsettled.retain(|other| *other != id);
        } else if let ("delete_prefix", Some(removed)) = (self.request.op, refusal.details.as_u64()) {
            if removed > self.removed {
                self.removed = removed;
                // The delete had not completed before this response, so every node still has its session.
                self.progress_at = now;
                self.deadline = self.deadline.max(now + self.request.timeout);
                self.backoff = BACKOFF_MIN;
                // Wait for the next progress report instead of failing over.
                self.attempt = DELETE + ATTEMPT;
            }
        }
        if self.write.is_some() && refusal.settles_all() {
            self.unsettled.clear();
        }
        if id != self.current {
            return Ok(());
        }
        let status = refusal.status;
        let may_differ = refusal.is_of_one_node() || (status == FUTURE_REVISION && !self.request.has_effect());
        let may_pass = refusal.may_pass();
        let error = refusal.into_error();
        self.error = Some(error.clone());
        if status == STALE_SERIAL {
            return Err(error);
        }
        if status == OTHER_CLUSTER {
            self.endpoints.set_checked(false);
        }
        let repeats = self.write.is_some() || (status == OTHER_CLUSTER && self.request.has_effect());
        if may_differ && self.passed_over + 1 < self.endpoints.count() {
            self.passed_over += 1;
            self.rotate();
            self.again(now);
        } else if may_pass || (repeats && !self.unsettled.is_empty()) {
            // Move new requests off this node: with a short timeout, its errors may come too late for a retry.
            self.endpoints.silent(self.place);
            self.rotate();
            let half = self.backoff / 2;
            let jitter = Duration::from_micros(random(1 + u64::try_from(half.as_micros()).unwrap_or(0)));
            self.again(now + half + jitter);
            self.backoff = BACKOFF_MAX.min(2 * self.backoff);
        } else if self.request.op == "change_members" && !self.unsettled.is_empty() {
            return Err(unknown_outcome(error));
        } else {
            return Err(error);
        }
        Ok(())
    }

    fn again(&mut self, at: Instant) {
        self.current = 0;
        self.wait_until = at.min(self.deadline);
    }

    fn rotate(&mut self) {
        self.place = (self.place + 1) % self.endpoints.count();
    }

    /// Builds the error for a request that can no longer be retried.
    fn failure(&self) -> Error {
        let op = self.request.op;
        let waited = format!("within {} ms", milliseconds(self.deadline - self.started));
        let names = self.endpoints.names().join(", ");
        if !self.has_begun || (self.has_stalled && self.attempts.is_empty()) {
            let text = format!("{op} was not sent {waited}: this client has too many requests in flight");
            return Error::Rejected(Reason::Overloaded, text);
        }
        if self.attempts.is_empty() {
            return if self.refusal.is_empty() {
                let why = if self.trouble.is_empty() {
                    String::new()
                } else {
                    format!(": {}", self.trouble)
                };
                Error::Rejected(
                    Reason::NoConnection,
                    format!("no connection to {names} {waited}; the request was not sent{why}"),
                )
            } else {
                Error::Rejected(Reason::Unauthenticated, self.refusal.clone())
            };
        }
        // A connection that never produced a response may lead to the wrong port, such as the Raft port.
        let hint = if self.endpoints.answered() {
            ""
        } else {
            "; check that the cluster has a leader and that the endpoints are client ports"
        };
        if self.request.has_effect() && !self.unsettled.is_empty() {
            return Error::Uncertain(format!(
                "no response to {op} from {names} {waited}; it may have been applied{hint}"
            ));
        }
        let timeout = || {
            Error::Rejected(
                Reason::Timeout,
                format!("no response to {op} from {names} {waited}{hint}"),
            )
        };
        self.error.clone().unwrap_or_else(timeout)
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
