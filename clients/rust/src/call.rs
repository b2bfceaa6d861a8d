//! The retry state machine for one request, from its first attempt to its outcome. It performs no I/O.
//!
//! The caller owns the connections and the clock. It sends what `next` returns, reports the result with `sent` or
//! `unreachable`, passes every response to `receive`, and waits until `wait_until`. The Python client follows the same
//! rules:
//!
//! - A request fails over immediately if the connection is refused or lost, and after at most 1 s without a response.
//! - All attempts of a write have the same serial, so the nodes deduplicate them.
//! - Each attempt has its own ID, which identifies late responses. A late success completes the request. A late
//!   rejection settles only its own attempt.
//! - A write is never reported as Rejected while one of its attempts is unsettled. At the deadline it is Uncertain.
//! - A request is bound to one cluster and is never retried in another.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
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
    /// Maps the ID of each sent attempt to its endpoint index.
    attempts: HashMap<u64, usize>,
    unsettled: HashSet<u64>,
    /// The ID of the current attempt, which may not have been sent yet. 0 during a backoff.
    current: u64,
    has_begun: bool,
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
            attempts: HashMap::new(),
            unsettled: HashSet::new(),
            current: 0,
            has_begun: false,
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
        if now >= self.wait_until.min(self.deadline) && self.attempts.contains_key(&self.current) {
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
        }))
    }

    /// Records that the current attempt was sent.
    pub fn sent(&mut self, now: Instant) {
        self.attempts.insert(self.current, self.place);
        self.unsettled.insert(self.current);
        self.wait_until = self.deadline.min(now.max(self.patient_until) + self.attempt);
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
        let Some(place) = self.attempts.get(&answer.id).copied() else {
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
            self.unsettled.remove(&id);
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
        if !self.has_begun {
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
mod tests {
    use futures_util::FutureExt as _;
    use rmpv::Value;

    use super::*;
    use crate::wire::Fields;

    const CLUSTER: u64 = 9;
    const SERIAL: usize = 7;
    const ARGUMENTS: usize = 9;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// A call and its clock.
    struct Dialogue {
        session: &'static Session,
        endpoints: &'static Endpoints,
        call: Call<'static>,
        began: Instant,
        now: Instant,
        /// The endpoints that the attempts were sent to.
        asked: Vec<Arc<str>>,
    }

    /// A request as received by the node.
    struct Sent {
        id: u64,
        fields: Vec<Value>,
    }

    fn request(op: &'static str, timeout_ms: u64) -> Request {
        let arguments = match op {
            "put" => vec!["/k".into(), Value::Binary(b"v".to_vec())],
            "lock" => vec!["/l".into(), 1.into(), 0.into(), Value::Binary(Vec::new())],
            _ => vec!["/k".into()],
        };
        Request {
            op,
            arguments,
            timeout: ms(timeout_ms),
            consistency: None,
            cluster_id: 0,
            once: false,
        }
    }

    /// Leaks a value so that a call can borrow it for the rest of the test.
    fn forever<T>(value: T) -> &'static T {
        Box::leak(Box::new(value))
    }

    fn talk(op: &'static str, names: &str) -> Dialogue {
        talk_in(forever(Session::new()), names, request(op, 5_000))
    }

    fn talk_in(session: &'static Session, names: &str, request: Request) -> Dialogue {
        let endpoints = forever(Endpoints::parse(names).unwrap());
        let write = request
            .is_write()
            .then(|| session.begin_write().now_or_never().unwrap());
        let now = Instant::now();
        Dialogue {
            session,
            endpoints,
            call: Call::new(session, endpoints, forever(request), write, CONNECT, now),
            began: now,
            now,
            asked: Vec::new(),
        }
    }

    impl Dialogue {
        fn passed(&self) -> Duration {
            self.now - self.began
        }

        /// Sends the attempt that is due now.
        fn send(&mut self) -> Sent {
            let attempt = self.call.next(self.now).unwrap().expect("it has something to send");
            self.call.sent(self.now);
            self.asked.push(attempt.endpoint);
            let Value::Array(fields) = rmpv::decode::read_value(&mut &*attempt.body).unwrap() else {
                panic!("a request is an array");
            };
            assert_eq!(fields[2].as_u64(), Some(attempt.id));
            Sent { id: attempt.id, fields }
        }

        fn answer(&mut self, id: u64, cluster_id: u64, revision: u64) -> Result<Option<Reply>> {
            let answer = Answer {
                id,
                cluster_id,
                revision,
                result: Ok(Fields::of(vec![4.into()])),
                size: 1,
            };
            self.call.receive(answer, self.now)
        }

        fn refuse(&mut self, id: u64, status: u64) -> Result<()> {
            self.refuse_with(id, status, Value::Nil, 4)
        }

        fn refuse_with(&mut self, id: u64, status: u64, details: Value, revision: u64) -> Result<()> {
            let refusal = Refusal {
                status,
                message: format!("status {status}"),
                details,
            };
            let answer = Answer {
                id,
                cluster_id: CLUSTER,
                revision,
                result: Err(refusal),
                size: 1,
            };
            let reply = self.call.receive(answer, self.now)?;
            assert!(reply.is_none(), "a refusal is no result");
            Ok(())
        }

        fn wait(&mut self) {
            self.now = self.call.wait_until;
        }

        /// Drops all attempts until the call fails, and returns the error.
        fn outcome(&mut self) -> Error {
            for _ in 0..1_000 {
                self.wait();
                match self.call.next(self.now) {
                    Ok(Some(_)) => self.call.sent(self.now),
                    Ok(None) => {}
                    Err(error) => return error,
                }
            }
            panic!("the call does not end");
        }
    }

    fn number(sent: &Sent, field: usize) -> u64 {
        sent.fields[field].as_u64().unwrap()
    }

    fn is_uncertain(error: &Error) -> bool {
        matches!(error, Error::Uncertain(_))
    }

    #[test]
    fn rejected_membership_change_is_uncertain_after_a_lost_attempt() {
        for (status, has_lost_attempt, expected) in [(25, false, false), (25, true, true), (16, true, false)] {
            let mut dialogue = talk("change_members", "a:1,b:1");
            if has_lost_attempt {
                dialogue.send();
                dialogue.wait();
            }
            let sent = dialogue.send();
            assert_eq!(is_uncertain(&dialogue.refuse(sent.id, status).unwrap_err()), expected);
        }
    }

    #[test]
    fn a_silent_endpoint_leads_to_the_next_one_with_the_same_serial() {
        let mut talk = talk("put", "a:1,b:2,c:3");
        let mut requests = Vec::new();
        for _ in 0..3 {
            talk.wait();
            requests.push(talk.send());
        }
        assert_eq!(talk.passed(), 2 * ATTEMPT);
        assert_eq!(talk.asked, ["a:1", "b:2", "c:3"].map(Arc::from));
        assert!(requests.iter().all(|sent| number(sent, SERIAL) == 1));
        assert!(requests[0].id < requests[1].id && requests[1].id < requests[2].id);
        assert_eq!(
            talk.endpoints.place(),
            2,
            "new requests do not begin with the silent ones"
        );
    }

    #[test]
    fn a_late_success_counts_whichever_attempt_it_belongs_to() {
        let mut talk = talk("put", "a:1,b:2,c:3");
        let first = talk.send();
        talk.wait();
        talk.send();
        assert!(talk.answer(first.id + 100, CLUSTER, 4).unwrap().is_none(), "a stranger");
        assert!(talk.answer(first.id, CLUSTER, 4).unwrap().is_some());
        assert_eq!(talk.endpoints.place(), 0);
        assert_eq!(talk.session.seen(), Some((CLUSTER, 4)));
    }

    #[test]
    fn a_late_refusal_settles_only_its_own_attempt() {
        for second_is_refused in [false, true] {
            let mut talk = talk_in(forever(Session::new()), "a:1,b:2", request("put", 1_500));
            let first = talk.send();
            talk.wait();
            let second = talk.send();
            talk.refuse(first.id, 14).unwrap();
            assert_eq!(talk.call.next(talk.now).unwrap().map(|attempt| attempt.id), None);
            if second_is_refused {
                talk.refuse(second.id, 13).unwrap();
                talk.now = talk.began + ms(1_500);
                let error = talk.call.next(talk.now).unwrap_err();
                assert_eq!(error.reason(), Some(Reason::Overloaded));
            } else {
                talk.now = talk.began + ms(1_500);
                assert!(is_uncertain(&talk.call.next(talk.now).unwrap_err()));
            }
        }
    }

    #[test]
    fn a_write_is_never_rejected_while_an_attempt_is_unsettled() {
        // No leader, a generic rejection, no space, a cluster ID mismatch, a fatal error.
        for status in [12, 1, 21, 18, 150] {
            let mut talk = talk_in(forever(Session::new()), "a:1,b:2,c:3", request("put", 2_000));
            talk.send();
            talk.wait();
            while talk.passed() < ms(2_000) {
                match talk.call.next(talk.now).unwrap() {
                    Some(attempt) => {
                        talk.call.sent(talk.now);
                        talk.refuse(attempt.id, status).unwrap();
                    }
                    None => talk.wait(),
                }
            }
            assert!(is_uncertain(&talk.outcome()), "after {status}");
        }
    }

    #[test]
    fn a_refusal_of_the_request_itself_holds_for_all_attempts() {
        for (status, reason) in [
            (2, Reason::InvalidArgument),
            (7, Reason::Compacted),
            (9, Reason::LeaseNotFound),
        ] {
            let mut talk = talk("put", "a:1,b:2");
            talk.send();
            talk.wait();
            let second = talk.send();
            assert_eq!(talk.refuse(second.id, status).unwrap_err().reason(), Some(reason));
        }
    }

    #[test]
    fn a_refusal_that_may_pass_is_followed_by_pauses_that_grow() {
        let mut talk = talk("put", "a:1");
        let mut most = BACKOFF_MIN;
        for _ in 0..4 {
            let sent = talk.send();
            talk.refuse(sent.id, 13).unwrap();
            let pause = talk.call.wait_until - talk.now;
            assert!(most / 2 <= pause && pause <= most, "{pause:?} instead of {most:?}");
            assert!(talk.call.next(talk.now).unwrap().is_none());
            // A lost connection does not shorten the backoff.
            talk.call
                .unreachable(sent.id, Failure::Lost(String::new()), talk.now)
                .unwrap();
            assert!(talk.call.next(talk.now).unwrap().is_none());
            talk.wait();
            most *= 2;
        }
    }

    #[test]
    fn what_may_hold_for_one_node_leads_to_each_other_one_once() {
        for (op, status, reason) in [
            ("put", 21, Some(Reason::NoSpace)),
            ("put", 19, Some(Reason::PermissionDenied)),
            ("get", 151, None),
            ("get", 8, Some(Reason::FutureRevision)),
        ] {
            let mut talk = talk(op, "a:1,b:2,c:3");
            for _ in 0..2 {
                let sent = talk.send();
                talk.refuse(sent.id, status).unwrap();
            }
            let last = talk.send();
            assert_eq!(talk.refuse(last.id, status).unwrap_err().reason(), reason);
            assert_eq!(talk.passed(), Duration::ZERO, "the next one gets the request at once");
            assert_eq!(talk.asked, ["a:1", "b:2", "c:3"].map(Arc::from));
        }
    }

    #[test]
    fn a_write_that_the_nodes_have_forgotten_is_uncertain_at_once() {
        let mut talk = talk("put", "a:1,b:2");
        let sent = talk.send();
        assert!(is_uncertain(&talk.refuse(sent.id, STALE_SERIAL).unwrap_err()));
    }

    #[test]
    fn a_write_is_not_repeated_when_the_nodes_may_have_forgotten_it() {
        let mut talk = talk_in(forever(Session::new()), "a:1,b:2", request("put", 600_000));
        assert!(is_uncertain(&talk.outcome()));
        assert!(WRITE_RETRY < talk.passed() && talk.passed() <= WRITE_RETRY + ATTEMPT);
    }

    #[test]
    fn the_nodes_forget_a_write_while_this_machine_is_suspended() {
        let mut talk = talk("put", "a:1,b:2");
        talk.send();
        talk.call.suspended = WRITE_RETRY;
        assert!(talk.call.next(talk.now).unwrap().is_none());
        talk.wait();
        assert!(is_uncertain(&talk.call.next(talk.now).unwrap_err()));
    }

    #[test]
    fn a_lost_connection_leads_to_the_next_endpoint_at_once() {
        let mut talk = talk("put", "a:1,b:2");
        let first = talk.send();
        talk.call
            .unreachable(first.id + 1, Failure::Lost(String::new()), talk.now)
            .unwrap();
        assert!(talk.call.next(talk.now).unwrap().is_none(), "that was another attempt");
        talk.call
            .unreachable(first.id, Failure::Lost(String::new()), talk.now)
            .unwrap();
        let second = talk.send();
        assert_eq!((&*talk.asked[1], number(&second, SERIAL)), ("b:2", 1));
        assert_eq!(talk.endpoints.place(), 1, "it is known to all requests");
        assert!(is_uncertain(&talk.outcome()), "the first one may have taken it");
    }

    #[test]
    fn without_any_connection_nothing_was_sent() {
        let mut talk = talk("put", "a:1,b:2");
        let mut ids = Vec::new();
        let error = loop {
            match talk.call.next(talk.now) {
                Ok(Some(attempt)) => {
                    ids.push(attempt.id);
                    talk.now = attempt.connect_until;
                    let late = Failure::Lost(String::new());
                    talk.call.unreachable(attempt.id, late, talk.now).unwrap();
                }
                Ok(None) => talk.wait(),
                Err(error) => break error,
            }
            if ids.len() == 3 {
                let why = Failure::Lost("no such host".to_owned());
                talk.call.unreachable(ids[0], why, talk.now).unwrap();
            }
        };
        assert_eq!(error.reason(), Some(Reason::NoConnection));
        assert!(error.message().contains("a:1, b:2") && error.message().ends_with("no such host"));
        assert_eq!(talk.passed(), ms(5_000));
    }

    #[test]
    fn a_read_without_an_answer_is_a_timeout() {
        assert_eq!(talk("get", "a:1,b:2").outcome().reason(), Some(Reason::Timeout));
    }

    #[test]
    fn a_short_timeout_leaves_time_for_a_second_endpoint() {
        let mut talk = talk_in(forever(Session::new()), "a:1,b:2", request("put", 500));
        talk.send();
        talk.wait();
        let second = talk.send();
        assert_eq!((talk.passed(), &*talk.asked[1]), (ms(250), "b:2"));
        assert!(talk.answer(second.id, CLUSTER, 4).unwrap().is_some());
        assert_eq!(talk.endpoints.place(), 1);
        let mut alone = talk_in(forever(Session::new()), "a:1", request("put", 500));
        alone.send();
        assert_eq!(alone.call.wait_until, alone.began + ms(500));
    }

    #[test]
    fn a_request_with_one_attempt_has_all_the_time_for_it() {
        let once = Request {
            once: true,
            ..request("get", 3_000)
        };
        let mut talk = talk_in(forever(Session::new()), "a:1", once);
        let sent = talk.send();
        assert_eq!(
            (number(&sent, 3), talk.call.wait_until),
            (3_000, talk.began + ms(3_000))
        );
        talk.call
            .unreachable(sent.id, Failure::Lost(String::new()), talk.now)
            .unwrap();
        assert_eq!(talk.call.next(talk.now).unwrap_err().reason(), Some(Reason::Timeout));
    }

    #[test]
    fn a_node_gets_the_time_that_is_left() {
        let mut talk = talk_in(forever(Session::new()), "a:1,b:2", request("put", 3_000));
        assert_eq!(number(&talk.send(), 3), 3_000);
        talk.wait();
        assert_eq!(number(&talk.send(), 3), 2_000);
        let mut read = talk_in(forever(Session::new()), "a:1,b:2", request("get", 3_000));
        assert_eq!(
            number(&read.send(), 3),
            1_000,
            "nobody reads the answer after the attempt"
        );
    }

    #[test]
    fn a_lock_is_waited_for_as_long_as_is_left() {
        let mut lock = request("lock", 5_000);
        lock.arguments[LOCK_WAIT] = 20_000.into();
        let mut talk = talk_in(forever(Session::new()), "a:1,b:2", lock);
        let first = talk.send();
        assert_eq!(number(&first, ARGUMENTS + LOCK_WAIT), 20_000);
        talk.now += ms(15_000);
        talk.call
            .unreachable(first.id, Failure::Lost(String::new()), talk.now)
            .unwrap();
        assert_eq!(number(&talk.send(), ARGUMENTS + LOCK_WAIT), 5_000);
        assert_eq!(talk.call.wait_until, talk.began + ms(20_000) + ATTEMPT);
        let mut long = request("lock", 5_000);
        long.arguments[LOCK_WAIT] = 3_600_000.into();
        let mut talk = talk_in(forever(Session::new()), "a:1,b:2", long);
        talk.send();
        assert_eq!(talk.call.wait_until, talk.began + REQUEST_MAX + ATTEMPT);
    }

    #[test]
    fn a_lock_is_asked_for_again_with_what_its_refusal_has_shown() {
        let session = forever(Session::new());
        session.observe(CLUSTER, 10);
        let mut talk = talk_in(session, "a:1", request("lock", 5_000));
        let sent = talk.send();
        talk.refuse_with(sent.id, 14, Value::Nil, 15).unwrap();
        talk.wait();
        assert_eq!(talk.send().fields[5], Value::Array(vec![CLUSTER.into(), 15.into()]));
    }

    #[test]
    fn a_large_delete_goes_on_as_long_as_more_keys_are_gone() {
        let mut talk = talk("delete_prefix", "a:1,b:2");
        for removed in 1..=100 {
            let sent = talk.send();
            assert_eq!((number(&sent, 3), number(&sent, SERIAL)), (2_000, 1));
            talk.now += ms(2_000);
            talk.refuse_with(sent.id, 100, removed.into(), 4).unwrap();
            talk.wait();
        }
        assert!(talk.passed() > WRITE_RETRY);
        let last = talk.send();
        talk.refuse_with(last.id, 100, 100.into(), 4).unwrap();
        talk.now += ms(5_000);
        assert!(is_uncertain(&talk.call.next(talk.now).unwrap_err()));
    }

    #[test]
    fn a_refusal_by_another_cluster_makes_the_client_ask_its_endpoints() {
        let session = forever(Session::new());
        session.observe(CLUSTER, 10);
        let mut talk = talk_in(session, "a:1", request("put", 5_000));
        let sent = talk.send();
        let error = talk.refuse(sent.id, OTHER_CLUSTER).unwrap_err();
        assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
        assert!(!talk.endpoints.checked());
        assert_eq!(session.seen(), Some((CLUSTER, 10)));
    }

    #[test]
    fn an_answer_from_another_cluster_is_no_result() {
        let session = forever(Session::new());
        let mut read = talk_in(session, "a:1", request("get", 5_000));
        let mut write = talk_in(session, "a:1", request("put", 5_000));
        let (asked, written) = (read.send(), write.send());
        session.observe(CLUSTER, 10);
        let error = read.answer(asked.id, CLUSTER + 1, 12).unwrap_err();
        assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
        assert!(is_uncertain(&write.answer(written.id, CLUSTER + 1, 12).unwrap_err()));
        assert_eq!(session.seen(), Some((CLUSTER, 10)));
    }

    #[test]
    fn a_write_is_never_repeated_in_another_cluster() {
        let session = forever(Session::new());
        session.observe(CLUSTER, 10);
        let mut read = talk_in(session, "a:1,b:2", request("get", 5_000));
        let mut write = talk_in(session, "a:1,b:2", request("put", 5_000));
        read.send();
        write.send();
        session.adopt(CLUSTER + 1);
        write.wait();
        assert!(is_uncertain(&write.call.next(write.now).unwrap_err()));
        let error = read.call.next(write.now).unwrap_err();
        assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
    }

    #[test]
    fn a_retry_that_has_grown_over_the_limit_does_not_deny_the_first_attempt() {
        let session = forever(Session::new());
        while session.request_id() < 126 {}
        let mut put = request("put", 5_000);
        put.arguments[1] = Value::Binary(vec![0; 70_000]);
        let mut probe = Vec::new();
        let fields = Head {
            id: 127,
            timeout_ms: 5_000,
            session: Some((session.client_id, 1, 1)),
            ..Head::default()
        };
        encode(&mut probe, "put", &fields, &put.arguments);
        put.arguments[1] = Value::Binary(vec![0; REQUEST_BYTES - (probe.len() - 70_000)]);
        let mut talk = talk_in(session, "a:1,b:2", put.clone());
        talk.send();
        assert!(is_uncertain(&talk.outcome()));
        let error = talk_in(session, "a:1,b:2", put).call.next(talk.now).unwrap_err();
        assert_eq!(error.reason(), Some(Reason::RequestTooLarge), "this one was never sent");
    }

    #[test]
    fn a_refused_key_ends_a_request_unless_an_endpoint_may_come_back() {
        for answered in [false, true] {
            let mut talk = talk("put", "a:1,b:2");
            if answered {
                talk.endpoints.reached(0);
            }
            let error = loop {
                let attempt = match talk.call.next(talk.now) {
                    Ok(Some(attempt)) => attempt,
                    Ok(None) => {
                        talk.wait();
                        continue;
                    }
                    Err(error) => break error,
                };
                let failure = match &*attempt.endpoint {
                    "b:2" => Failure::Refused("b:2 needs a key".to_owned()),
                    _ => Failure::Lost("refused".to_owned()),
                };
                if let Err(error) = talk.call.unreachable(attempt.id, failure, talk.now) {
                    break error;
                }
            };
            assert_eq!(
                error,
                Error::Rejected(Reason::Unauthenticated, "b:2 needs a key".to_owned())
            );
            assert_eq!(talk.passed() >= ms(5_000), answered);
        }
    }

    #[test]
    fn a_refused_key_does_not_deny_a_write_that_was_sent() {
        let mut talk = talk("put", "a:1");
        let mut id = talk.send().id;
        let error = loop {
            if let Err(error) = talk
                .call
                .unreachable(id, Failure::Refused("a:1 needs a key".to_owned()), talk.now)
            {
                break error;
            }
            talk.wait();
            id = talk.call.next(talk.now).unwrap().unwrap().id;
        };
        assert!(is_uncertain(&error));
    }
}
