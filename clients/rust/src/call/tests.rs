//! Tests of the retry rules, with a simulated clock.

use std::sync::{Arc, LazyLock};

use futures_util::FutureExt as _;

use super::attempt_history::WRITE_RETRY_WINDOW;
use super::retry_policy::{MAX_UPLOAD_BACKOFF, RETRY_BACKOFF_MIN};
use super::time_limits::{ATTEMPT_TIMEOUT, MAX_SERVER_TIMEOUT};
use super::*;
use crate::error::{OVERLOADED, STALE_SERIAL};
use crate::retry_budget::BASE_COST_BYTES;
use crate::watch::tests::{encode_response, CLUSTER_ID};
use crate::wire::{DEFAULT_MAX_REQUEST_BYTES, DEFAULT_MAX_TXN_OPS};

pub const SERIAL_INDEX: usize = 7;
const ARGUMENTS_OFFSET: usize = 9;
/// Every call starts at this time, so that the calls of one test do not depend on how long the test runs.
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A call and its clock.
struct Harness {
    endpoints: &'static Endpoints,
    call: Call<'static>,
    now: Instant,
    /// The endpoints that the attempts were sent to.
    attempted_endpoints: Vec<Arc<str>>,
}

/// A request as received by the node.
struct SentRequest {
    id: u64,
    fields: Value,
}

pub fn request(op: &'static str, timeout_ms: u64) -> Request {
    let arguments = match op {
        "put" => vec!["/k".into(), Value::Binary(b"v".to_vec())],
        "lock" => vec!["/l".into(), 1.into(), 0.into(), Value::Binary(Vec::new())],
        _ => vec!["/k".into()],
    };
    Request {
        op,
        arguments,
        timeout: ms(timeout_ms),
        consistency: Consistency::Session,
        cluster_id: 0,
        is_single_attempt: false,
    }
}

/// Leaks a value so that a call can borrow it for the rest of the test.
fn leak<T>(value: T) -> &'static T {
    Box::leak(Box::new(value))
}

fn start_call(op: &'static str, names: &str) -> Harness {
    start_request(names, request(op, 5_000))
}

fn start_request(names: &str, request: Request) -> Harness {
    start_call_in(leak(Session::new()), names, request)
}

fn start_call_in(session: &'static Session, names: &str, request: Request) -> Harness {
    Harness::new(session, leak(Endpoints::parse(names).unwrap()), leak(request))
}

fn session_at(revision: u64) -> &'static Session {
    let session = leak(Session::new());
    session.observe_revision(CLUSTER_ID, revision);
    session
}

pub fn new_call<'a>(session: &'a Session, endpoints: &'a Endpoints, request: &'a Request, now: Instant) -> Call<'a> {
    let start_write = || session.start_write().now_or_never().unwrap();
    let write = request.traits().is_write.then(start_write);
    Call::new(session, endpoints, request, write, CONNECT_TIMEOUT, now)
}

/// A response at revision 4.
pub fn response(id: u64, status: u64, result: &[Value]) -> Response {
    Response::decode(&mut &*encode_response(id, status, result)).unwrap()
}

impl Harness {
    fn new(session: &'static Session, endpoints: &'static Endpoints, request: &'static Request) -> Harness {
        Harness {
            endpoints,
            call: new_call(session, endpoints, request, *START),
            now: *START,
            attempted_endpoints: Vec::new(),
        }
    }

    fn poll(&mut self) -> Result<Option<Attempt>> {
        self.call.next_attempt(self.now)
    }

    /// Waits for the next attempt, and does not report it as sent.
    fn await_attempt(&mut self) -> Result<Attempt> {
        for _ in 0..1_000 {
            match self.poll()? {
                Some(attempt) => return Ok(attempt),
                None => self.wait(),
            }
        }
        panic!("the call waits forever");
    }

    /// Waits until `wait_until`, and sends the attempt that is due then.
    fn resend(&mut self) -> SentRequest {
        self.wait();
        self.send()
    }

    fn elapsed(&self) -> Duration {
        self.now - *START
    }

    /// Sends the attempt that is due now.
    fn send(&mut self) -> SentRequest {
        let attempt = self.call.next_attempt(self.now).unwrap().expect("no attempt is due");
        self.call.on_sent(self.now);
        self.attempted_endpoints.push(attempt.endpoint);
        let fields = rmpv::decode::read_value(&mut &*attempt.body).unwrap();
        assert_eq!(fields[2].as_u64(), Some(attempt.id));
        SentRequest { id: attempt.id, fields }
    }

    fn respond(&mut self, id: u64, cluster_id: u64, revision: u64) -> Result<Option<Reply>> {
        let mut response = response(id, 0, &[4.into()]);
        (response.cluster_id, response.revision) = (cluster_id, revision);
        self.call.receive(response, self.now)
    }

    /// Responds to the query that is due. A limit that is omitted has its default.
    fn report_limits(&mut self, max_request_bytes: Option<usize>) -> Result<()> {
        let query = self.send();
        assert_eq!(query.fields[1].as_str(), Some("status"));
        let limits = max_request_bytes.map(|limit| ("max_request_bytes".into(), limit.into()));
        let result = vec![Value::Map(limits.into_iter().collect())];
        assert!(self.call.receive(response(query.id, 0, &result), self.now)?.is_none());
        Ok(())
    }

    fn reject(&mut self, id: u64, status: u64) -> Result<()> {
        self.reject_with(id, status, Value::Nil, 4)
    }

    fn reject_with(&mut self, id: u64, status: u64, details: Value, revision: u64) -> Result<()> {
        let response = response(id, status, &[format!("status {status}").into(), details]);
        let reply = self.call.receive(Response { revision, ..response }, self.now)?;
        assert!(reply.is_none(), "an error response completed the call");
        Ok(())
    }

    fn lose_connection(&mut self, id: u64) {
        let failure = Failure::Lost(String::new());
        self.call.on_connection_failure(id, failure, self.now).unwrap();
    }

    fn wait(&mut self) {
        self.now = self.call.wait_until;
    }

    /// Drops all attempts until the call fails, and returns the error.
    fn run_until_error(&mut self) -> Error {
        for _ in 0..1_000 {
            match self.await_attempt() {
                Ok(_) => self.call.on_sent(self.now),
                Err(error) => return error,
            }
        }
        panic!("the call never fails");
    }
}

fn u64_field(attempt: &SentRequest, field: usize) -> u64 {
    attempt.fields[field].as_u64().unwrap()
}

/// The `min_revision` of a request.
fn token(revision: u64) -> Value {
    Value::Array(vec![CLUSTER_ID.into(), revision.into()])
}

fn is_uncertain(error: &Error) -> bool {
    matches!(error, Error::Uncertain(_))
}

#[test]
fn rejected_membership_change_is_uncertain_after_a_lost_attempt() {
    for (status, has_lost_attempt, expected) in [(25, false, false), (25, true, true), (16, true, false)] {
        let mut harness = start_call("change_members", "a:1,b:1");
        if has_lost_attempt {
            harness.send();
            harness.wait();
        }
        let attempt = harness.send();
        assert_eq!(is_uncertain(&harness.reject(attempt.id, status).unwrap_err()), expected);
    }
}

#[test]
fn write_fails_over_from_a_silent_endpoint_with_the_same_serial() {
    let mut harness = start_call("put", "a:1,b:2,c:3");
    let requests = [harness.send(), harness.resend(), harness.resend()];
    assert_eq!(harness.elapsed(), ms(1_000 + 1_500), "each retry waits longer");
    assert_eq!(harness.attempted_endpoints, ["a:1", "b:2", "c:3"].map(Arc::from));
    assert!(requests.iter().all(|attempt| u64_field(attempt, SERIAL_INDEX) == 1));
    assert!(requests[0].id < requests[1].id && requests[1].id < requests[2].id);
    assert_eq!(
        harness.endpoints.preferred_index(),
        2,
        "new requests skip the silent endpoints"
    );
}

#[test]
fn late_success_of_an_earlier_attempt_completes_the_call() {
    let mut harness = start_call("put", "a:1,b:2,c:3");
    let first = harness.send();
    harness.resend();
    assert!(
        harness.respond(first.id + 100, CLUSTER_ID, 4).unwrap().is_none(),
        "an unknown ID is ignored"
    );
    assert!(harness.respond(first.id, CLUSTER_ID, 4).unwrap().is_some());
    assert_eq!(harness.endpoints.preferred_index(), 1, "the client does not move back");
    assert_eq!(harness.call.session.seen_revision(), Some((CLUSTER_ID, 4)));
}

#[test]
fn late_rejection_applies_only_to_its_own_attempt() {
    for is_second_rejected in [false, true] {
        let mut harness = start_request("a:1,b:2", request("put", 1_500));
        let first = harness.send();
        let second = harness.resend();
        harness.reject(first.id, 14).unwrap();
        assert!(harness.poll().unwrap().is_none());
        if is_second_rejected {
            harness.reject(second.id, 13).unwrap();
            assert_eq!(harness.error_at_deadline().reason(), Some(Reason::Overloaded));
        } else {
            assert!(is_uncertain(&harness.error_at_deadline()));
        }
    }
}

#[test]
fn write_is_never_rejected_while_an_attempt_may_have_applied() {
    // No leader, a generic rejection, no space, a cluster ID mismatch, a fatal error.
    for status in [12, 1, 21, 18, 150] {
        let mut harness = start_request("a:1,b:2,c:3", request("put", 2_000));
        harness.send();
        while let Ok(attempt) = harness.await_attempt() {
            harness.call.on_sent(harness.now);
            harness.reject(attempt.id, status).unwrap();
        }
        assert_eq!(harness.elapsed(), ms(2_000));
        assert!(is_uncertain(&harness.run_until_error()), "after {status}");
    }
}

#[test]
fn deterministic_rejection_fails_a_write_despite_a_lost_attempt() {
    for (status, reason) in [
        (2, Reason::InvalidArgument),
        (7, Reason::Compacted),
        (9, Reason::LeaseNotFound),
    ] {
        let mut harness = start_call("put", "a:1,b:2");
        harness.send();
        let second = harness.resend();
        assert_eq!(harness.reject(second.id, status).unwrap_err().reason(), Some(reason));
    }
}

#[test]
fn transient_error_is_retried_with_exponential_backoff() {
    let mut harness = start_call("put", "a:1");
    let mut backoff_max = RETRY_BACKOFF_MIN;
    for _ in 0..4 {
        let attempt = harness.send();
        harness.reject(attempt.id, 13).unwrap();
        let backoff = harness.call.wait_until - harness.now;
        assert!(
            backoff_max / 2 <= backoff && backoff <= backoff_max,
            "{backoff:?} instead of {backoff_max:?}"
        );
        assert!(harness.poll().unwrap().is_none());
        // A lost connection does not shorten the backoff.
        harness.lose_connection(attempt.id);
        assert!(harness.poll().unwrap().is_none());
        harness.wait();
        backoff_max *= 2;
    }
}

#[test]
fn node_local_error_is_retried_once_on_each_other_node() {
    for (op, status, reason) in [
        ("put", 21, Some(Reason::NoSpace)),
        ("put", 19, Some(Reason::PermissionDenied)),
        ("get", 151, None),
        ("get", 8, Some(Reason::FutureRevision)),
    ] {
        let mut harness = start_call(op, "a:1,b:2,c:3");
        for _ in 0..2 {
            let attempt = harness.send();
            harness.reject(attempt.id, status).unwrap();
        }
        let last = harness.send();
        assert_eq!(harness.reject(last.id, status).unwrap_err().reason(), reason);
        assert_eq!(harness.elapsed(), Duration::ZERO, "the failover has no backoff");
        assert_eq!(harness.attempted_endpoints, ["a:1", "b:2", "c:3"].map(Arc::from));
    }
}

#[test]
fn write_with_stale_serial_is_uncertain_immediately() {
    let mut harness = start_call("put", "a:1,b:2");
    let attempt = harness.send();
    assert!(is_uncertain(&harness.reject(attempt.id, STALE_SERIAL).unwrap_err()));
}

#[test]
fn write_is_not_retried_after_the_deduplication_window() {
    let mut harness = start_request("a:1,b:2", request("put", 600_000));
    assert!(is_uncertain(&harness.run_until_error()));
    assert!(WRITE_RETRY_WINDOW < harness.elapsed() && harness.elapsed() <= WRITE_RETRY_WINDOW + 6 * ATTEMPT_TIMEOUT);
    assert!(harness.call.history.current_started_at <= *START + WRITE_RETRY_WINDOW);
}

#[test]
fn host_suspend_time_counts_towards_the_write_retry_window() {
    let mut harness = start_call("put", "a:1,b:2");
    harness.send();
    harness.call.suspended_time = WRITE_RETRY_WINDOW;
    assert!(harness.poll().unwrap().is_none());
    harness.wait();
    assert!(is_uncertain(&harness.poll().unwrap_err()));
}

#[test]
fn call_in_an_outage_tries_every_endpoint_shortly_before_its_deadline() {
    for names in ["a:1", "a:1,b:2,c:3"].repeat(50) {
        let mut harness = start_call("put", names);
        let mut untried_names = harness.endpoints.names();
        while let Ok(attempt) = harness.await_attempt() {
            if harness.elapsed() >= ms(4_500) {
                untried_names.retain(|name| *name != attempt.endpoint);
            }
            harness.lose_connection(attempt.id);
        }
        assert!(untried_names.is_empty(), "{untried_names:?}");
    }
}

#[test]
fn lost_connection_fails_over_immediately() {
    let mut harness = start_call("put", "a:1,b:2");
    let first = harness.send();
    harness.lose_connection(first.id + 1);
    assert!(
        harness.poll().unwrap().is_none(),
        "another attempt's failure is ignored"
    );
    harness.lose_connection(first.id);
    let second = harness.send();
    assert_eq!(&*harness.attempted_endpoints[1], "b:2");
    assert_eq!(u64_field(&second, SERIAL_INDEX), 1);
    assert_eq!(harness.endpoints.preferred_index(), 1, "all requests skip the endpoint");
    assert!(
        is_uncertain(&harness.run_until_error()),
        "the first attempt may have been applied"
    );
}

#[test]
fn stalled_send_fails_over_without_marking_the_endpoint_down() {
    let mut harness = start_call("put", "a:1,b:2");
    let attempt = harness.poll().unwrap().unwrap();
    harness.now = attempt.send_deadline;
    harness.call.on_stalled(harness.now);
    harness.send();
    assert_eq!(harness.elapsed(), ATTEMPT_TIMEOUT);
    assert_eq!(&*harness.attempted_endpoints[0], "b:2");
    assert_eq!(harness.endpoints.choose(0, harness.now).unwrap().0, 0);
    assert!(is_uncertain(&harness.run_until_error()), "the second attempt was sent");
}

#[test]
fn unreachable_endpoints_fail_with_no_connection() {
    let mut harness = start_call("put", "a:1,b:2");
    let mut ids = Vec::new();
    while let Ok(attempt) = harness.await_attempt() {
        ids.push(attempt.id);
        harness.now = attempt.connect_deadline;
        harness.lose_connection(attempt.id);
        if ids.len() == 3 {
            let cause = Failure::Lost("no such host".to_owned());
            harness.call.on_connection_failure(ids[0], cause, harness.now).unwrap();
        }
    }
    let error = harness.poll().unwrap_err();
    assert_eq!(error.reason(), Some(Reason::NoConnection));
    assert!(error.message().contains("a:1, b:2") && error.message().ends_with("no such host"));
    assert_eq!(harness.elapsed(), ms(5_000));
}

#[test]
fn read_without_a_response_times_out() {
    let error = start_call("get", "a:1,b:2").run_until_error();
    assert_eq!(error.reason(), Some(Reason::Timeout));
}

#[test]
fn short_timeout_leaves_time_for_a_second_endpoint() {
    let mut harness = start_request("a:1,b:2", request("put", 500));
    harness.send();
    let second = harness.resend();
    assert_eq!((harness.elapsed(), &*harness.attempted_endpoints[1]), (ms(250), "b:2"));
    assert!(harness.respond(second.id, CLUSTER_ID, 4).unwrap().is_some());
    assert_eq!(harness.endpoints.preferred_index(), 1);
    let mut single_endpoint = start_request("a:1", request("put", 500));
    single_endpoint.send();
    assert_eq!(single_endpoint.call.wait_until, *START + ms(500));
}

#[test]
fn single_attempt_request_gets_the_full_timeout() {
    let mut single_attempt = request("get", 3_000);
    single_attempt.is_single_attempt = true;
    let mut harness = start_request("a:1", single_attempt);
    let attempt = harness.send();
    assert_eq!(u64_field(&attempt, 3), 3_000);
    assert_eq!(harness.call.wait_until, *START + ms(3_000));
    harness.lose_connection(attempt.id);
    assert_eq!(harness.poll().unwrap_err().reason(), Some(Reason::Timeout));
}

#[test]
fn attempt_carries_the_remaining_timeout() {
    let mut harness = start_request("a:1,b:2", request("put", 3_000));
    assert_eq!(u64_field(&harness.send(), 3), 3_000);
    assert_eq!(u64_field(&harness.resend(), 3), 2_000);
    let mut read = start_request("a:1,b:2", request("get", 3_000));
    assert_eq!(u64_field(&read.send(), 3), 1_000, "a read times out with its attempt");
}

#[test]
fn lock_retry_carries_the_remaining_wait_time() {
    let start_lock = |wait_ms: u64| {
        let mut lock = request("lock", 5_000);
        lock.arguments[LOCK_WAIT_ARGUMENT_INDEX] = wait_ms.into();
        start_request("a:1,b:2", lock)
    };
    let (mut harness, wait_index) = (start_lock(20_000), ARGUMENTS_OFFSET + LOCK_WAIT_ARGUMENT_INDEX);
    let first = harness.send();
    assert_eq!(u64_field(&first, wait_index), 20_000);
    harness.now += ms(15_000);
    harness.lose_connection(first.id);
    assert_eq!(u64_field(&harness.send(), wait_index), 5_000);
    assert_eq!(harness.call.wait_until, *START + ms(20_000) + ATTEMPT_TIMEOUT);
    let mut harness = start_lock(3_600_000);
    harness.send();
    assert_eq!(harness.call.wait_until, *START + MAX_SERVER_TIMEOUT + ATTEMPT_TIMEOUT);
}

#[test]
fn lock_retry_sends_the_rejection_revision_as_min_revision() {
    let session = session_at(10);
    let mut harness = start_call_in(session, "a:1", request("lock", 5_000));
    let attempt = harness.send();
    harness.reject_with(attempt.id, 14, Value::Nil, 15).unwrap();
    assert_eq!(harness.resend().fields[5], token(15));
}

#[test]
fn write_keeps_its_min_revision_while_an_attempt_is_unsettled() {
    let session = session_at(10);
    let mut harness = start_call_in(session, "a:1", request("put", 5_000));
    let rejected = harness.send();
    harness.reject_with(rejected.id, 14, Value::Nil, 15).unwrap();
    let uncertain = harness.resend();
    assert_eq!(uncertain.fields[5], token(15));
    harness.reject_with(uncertain.id, 100, Value::Nil, 20).unwrap();
    assert_eq!(harness.resend().fields[5], token(15));
}

#[test]
fn delete_prefix_extends_its_deadline_while_it_progresses() {
    let mut harness = start_call("delete_prefix", "a:1,b:2");
    for deleted_key_count in 1..=100 {
        let attempt = harness.send();
        assert_eq!((u64_field(&attempt, 3), u64_field(&attempt, SERIAL_INDEX)), (2_000, 1));
        harness.now += ms(2_000);
        harness
            .reject_with(attempt.id, 100, deleted_key_count.into(), 4)
            .unwrap();
        harness.wait();
    }
    assert!(harness.elapsed() > WRITE_RETRY_WINDOW);
    let last = harness.send();
    harness.reject_with(last.id, 100, 100.into(), 4).unwrap();
    harness.now += ms(5_000);
    assert!(is_uncertain(&harness.poll().unwrap_err()));
}

#[test]
fn cluster_id_mismatch_triggers_cluster_discovery() {
    let session = session_at(10);
    let mut harness = start_call_in(session, "a:1", request("put", 5_000));
    let attempt = harness.send();
    let error = harness.reject(attempt.id, CLUSTER_ID_MISMATCH).unwrap_err();
    assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
    assert!(!harness.endpoints.is_cluster_known());
    assert_eq!(session.seen_revision(), Some((CLUSTER_ID, 10)));
}

#[test]
fn response_from_another_cluster_fails_the_call() {
    let session = leak(Session::new());
    let mut read = start_call_in(session, "a:1", request("get", 5_000));
    let mut write = start_call_in(session, "a:1", request("put", 5_000));
    let (read_attempt, write_attempt) = (read.send(), write.send());
    session.observe_revision(CLUSTER_ID, 10);
    let error = read.respond(read_attempt.id, CLUSTER_ID + 1, 12).unwrap_err();
    assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
    assert!(is_uncertain(
        &write.respond(write_attempt.id, CLUSTER_ID + 1, 12).unwrap_err()
    ));
    assert_eq!(session.seen_revision(), Some((CLUSTER_ID, 10)));
}

#[test]
fn write_is_never_retried_in_another_cluster() {
    let session = session_at(10);
    let mut read = start_call_in(session, "a:1,b:2", request("get", 5_000));
    let mut write = start_call_in(session, "a:1,b:2", request("put", 5_000));
    read.send();
    write.send();
    session.adopt_cluster(CLUSTER_ID + 1);
    write.wait();
    assert!(is_uncertain(&write.call.next_attempt(write.now).unwrap_err()));
    let error = read.call.next_attempt(write.now).unwrap_err();
    assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
}

fn sized_put(value_bytes: usize) -> Request {
    let mut put = request("put", 5_000);
    put.arguments[1] = Value::Binary(vec![0; value_bytes]);
    put
}

#[test]
fn large_request_is_not_sent_to_nodes_with_default_limits() {
    let mut harness = start_request("a:1,b:2", sized_put(DEFAULT_MAX_REQUEST_BYTES));
    harness.report_limits(None).unwrap();
    let error = harness.report_limits(Some(DEFAULT_MAX_REQUEST_BYTES)).unwrap_err();
    assert_eq!(error.reason(), Some(Reason::RequestTooLarge));

    let mut txn = request("txn", 5_000);
    txn.arguments = vec![Value::Array(vec![Value::Nil; DEFAULT_MAX_TXN_OPS + 1])];
    let error = start_request("a:1", txn).report_limits(None);
    assert_eq!(error.unwrap_err().reason(), Some(Reason::TooManyOperations));
}

#[test]
fn lower_limit_of_another_node_leaves_a_large_write_uncertain() {
    let mut harness = start_request("a:1,b:2", sized_put(DEFAULT_MAX_REQUEST_BYTES));
    harness.report_limits(Some(MAX_REQUEST_BYTES)).unwrap();
    assert_eq!(harness.send().fields[1].as_str(), Some("put"));
    harness.wait();
    assert_eq!(harness.elapsed(), ms(2_500));
    harness.lose_connection(harness.call.history.current_id);
    harness.report_limits(None).unwrap();
    assert!(is_uncertain(&harness.run_until_error()));
}

#[test]
fn oversized_retry_of_a_sent_write_is_uncertain() {
    let session = leak(Session::new());
    while session.request_id() < 125 {}
    let mut header = Header::new(127, 5_000, Consistency::Session);
    header.session = Some((session.client_id, 1, 1));
    let sample_body = encode("put", &header, &sized_put(70_000).arguments);
    let put = sized_put(MAX_REQUEST_BYTES - (sample_body.len() - 70_000));
    let mut harness = start_call_in(session, "a:1,b:2", put.clone());
    harness.report_limits(Some(MAX_REQUEST_BYTES)).unwrap();
    harness.send();
    harness.lose_connection(harness.call.history.current_id);
    assert!(is_uncertain(&harness.run_until_error()));
    let error = start_call_in(session, "a:1,b:2", put).poll().unwrap_err();
    assert_eq!(
        error.reason(),
        Some(Reason::RequestTooLarge),
        "this call sent no attempt"
    );
}

#[test]
fn auth_failure_is_final_unless_an_endpoint_may_recover() {
    for has_responded in [false, true] {
        let mut harness = start_call("put", "a:1,b:2");
        if has_responded {
            harness.endpoints.mark_up(0);
        }
        let error = loop {
            let attempt = match harness.await_attempt() {
                Ok(attempt) => attempt,
                Err(error) => break error,
            };
            let failure = match &*attempt.endpoint {
                "b:2" => Failure::AuthFailed("b:2 needs a key".to_owned()),
                _ => Failure::Lost("refused".to_owned()),
            };
            if let Err(error) = harness.call.on_connection_failure(attempt.id, failure, harness.now) {
                break error;
            }
            assert!(!harness.endpoints.with_pacing(|pacing| pacing.is_in_outage()));
        };
        assert_eq!(
            error,
            Error::Rejected(Reason::Unauthenticated, "b:2 needs a key".to_owned())
        );
        assert_eq!(harness.elapsed() >= ms(5_000), has_responded);
    }
}

#[test]
fn auth_failure_that_outlasts_its_attempt_ends_the_outage_and_is_reported() {
    let mut harness = start_call("get", "a:1");
    let id = harness.poll().unwrap().unwrap().id;
    for failure in [Failure::Lost(String::new()), Failure::AuthFailed("no key".to_owned())] {
        harness.call.on_connection_failure(id, failure, harness.now).unwrap();
    }
    assert!(!harness.endpoints.with_pacing(|pacing| pacing.is_in_outage()));
    assert_eq!(harness.error_at_deadline().reason(), Some(Reason::Unauthenticated));
}

#[test]
fn auth_failure_after_a_sent_write_is_uncertain() {
    let mut harness = start_call("put", "a:1");
    let mut id = harness.send().id;
    let error = loop {
        let failure = Failure::AuthFailed("a:1 needs a key".to_owned());
        if let Err(error) = harness.call.on_connection_failure(id, failure, harness.now) {
            break error;
        }
        id = harness.await_attempt().unwrap().id;
    };
    assert!(is_uncertain(&error));
}

/// Starts a request in a known cluster, and returns it with the ID of its first attempt when its hedge is due.
fn start_slow_call(request: Request) -> (Harness, u64) {
    let mut harness = start_call_in(session_at(0), "a:1,b:2", request);
    let first_id = harness.send().id;
    harness.now = harness.call.hedge_at.unwrap();
    (harness, first_id)
}

impl Harness {
    fn hedge(&mut self) -> Option<u64> {
        self.call.next_hedge(self.now).unwrap().map(|hedge| hedge.id)
    }

    fn error_at_deadline(&mut self) -> Error {
        self.call.next_attempt(self.call.time_limits.deadline).unwrap_err()
    }

    /// Responds with success, and returns whether that completes the call.
    fn is_completed_by(&mut self, id: u64, result: &[Value]) -> bool {
        self.call.receive(response(id, 0, result), self.now).unwrap().is_some()
    }
}

#[test]
fn hedge_rejection_does_not_settle_the_first_attempt() {
    for status in [2, 9, 12, 18, 21] {
        let (mut harness, _) = start_slow_call(request("put", 1_000));
        let hedge_id = harness.hedge().unwrap();
        harness.reject(hedge_id, status).unwrap();
        assert!(is_uncertain(&harness.error_at_deadline()), "after {status}");
    }
}

fn start_quorum_read() -> Harness {
    let read = Request {
        consistency: Consistency::Linearizable,
        ..request("get", 2_000)
    };
    start_request("follower:1,frozen:2,other:3", read)
}

#[test]
fn linearizable_read_waits_at_its_node_through_an_election() {
    let mut harness = start_quorum_read();
    let first = harness.send();
    assert_eq!(u64_field(&first, 3), 1_950, "the timeout at the node");
    harness.resend();
    harness.now += ms(500);
    assert!(harness.respond(first.id, CLUSTER_ID, 4).unwrap().is_some());
}

#[test]
fn linearizable_read_without_a_quorum_names_the_level_that_works() {
    for (status, reason) in [(None, Reason::Timeout), (Some(NO_LEADER), Reason::NoLeader)] {
        let mut harness = start_quorum_read();
        let first = harness.send();
        harness.resend();
        if let Some(status) = status {
            harness.reject(first.id, status).unwrap();
        }
        let error = harness.error_at_deadline();
        assert_eq!(error.reason(), Some(reason));
        assert!(error.message().contains("consistency level \"stale\""), "{error}");
        assert_eq!(suggest_stale_read(error.clone()), error);
    }
}

#[test]
fn hedge_of_a_session_read_is_linearizable() {
    for (op, consistency, expected) in [
        ("get", Consistency::Session, "linearizable"),
        ("get", Consistency::Stale, "stale"),
        ("put", Consistency::Session, "session"),
    ] {
        let (mut harness, _) = start_slow_call(Request {
            consistency,
            ..request(op, 5_000)
        });
        let hedge = harness.call.next_hedge(harness.now).unwrap().unwrap();
        let fields = rmpv::decode::read_value(&mut &*hedge.body).unwrap();
        assert_eq!(fields[4].as_str(), Some(expected));
    }
}

#[test]
fn write_is_rejected_only_if_its_hedge_was_withdrawn() {
    for is_withdrawn in [false, true] {
        let (mut harness, first_id) = start_slow_call(request("put", 1_000));
        let hedge_id = harness.hedge().unwrap();
        if is_withdrawn {
            harness.call.on_hedge_withdrawn(hedge_id);
        }
        assert_eq!(harness.reject(first_id, 1).is_err(), is_withdrawn);
        assert_eq!(is_uncertain(&harness.error_at_deadline()), !is_withdrawn);
    }
}

#[test]
fn write_is_not_hedged_in_another_cluster_or_after_a_long_suspend() {
    let (mut harness, _) = start_slow_call(request("put", 5_000));
    harness.call.session.adopt_cluster(CLUSTER_ID + 1);
    assert_eq!(harness.hedge(), None);

    let (mut harness, _) = start_slow_call(request("put", 5_000));
    harness.call.suspended_time = WRITE_RETRY_WINDOW;
    assert_eq!(harness.hedge(), None);

    let mut without_cluster = start_call("put", "a:1,b:2");
    without_cluster.send();
    without_cluster.now = without_cluster.call.hedge_at.unwrap();
    assert_eq!(without_cluster.hedge(), None);
}

#[test]
fn hedged_write_waits_for_the_records_that_a_duplicate_lacks() {
    let (key, yes, no) = (Value::from("/k"), Value::from(true), Value::from(false));
    let number = Value::from;
    let put = |with_previous: bool| vec![key.clone(), key.clone(), with_previous.into()];
    let put_with_ttl = vec![key.clone(), key.clone(), number(9), yes.clone()];
    let renewal = vec![number(4), number(1), Value::Nil, yes.clone()];
    // The operation, its arguments, the result of a duplicate, and whether that result lacks records.
    let cases = [
        ("txn", vec![], vec![yes.clone()], true),
        ("txn", vec![], vec![yes.clone(), Value::Array(vec![])], false),
        ("put", put(true), vec![number(4), number(2)], true),
        ("put", put(true), vec![number(4), number(1)], false),
        ("put", put(false), vec![number(4), number(2)], false),
        ("put_with_ttl", put_with_ttl, renewal, true),
        ("compare_and_swap", vec![], vec![no.clone(), number(4), number(1)], true),
        ("compare_and_swap", vec![], vec![no, number(0), number(0)], false),
        ("compare_and_swap", vec![], vec![yes, number(4), number(1)], false),
    ];
    for (op, arguments, result, lacks_records) in cases {
        let (mut harness, _) = start_slow_call(Request {
            arguments,
            ..request(op, 5_000)
        });
        let hedge_id = harness.hedge().unwrap();
        let is_completed = harness.is_completed_by(hedge_id, &result);
        assert_eq!(is_completed, !lacks_records, "{op}");
        if lacks_records {
            // The first attempt is lost, so only the incomplete result is left.
            let retry_id = harness.resend().id;
            assert!(harness.is_completed_by(retry_id, &result), "{op}");
        }
    }
}

/// Sends a put that only a deposit to the retry budget can cover.
fn send_bulk_put(deposit_bytes: usize) -> Harness {
    let mut harness = start_request("a:1,b:2,c:3", sized_put(500_000));
    harness
        .endpoints
        .with_retry_budget(|budget| budget.deposit(deposit_bytes));
    harness.send();
    harness
}

impl Harness {
    /// Starts the same request again in the same client, and sends it at the start of the test.
    fn send_another(&self) -> Harness {
        let mut other = Harness::new(self.call.session, self.endpoints, self.call.request);
        other.send();
        other
    }

    /// Returns the retry that is due this long after the start, and reports it as sent.
    fn retry_at(&mut self, elapsed_ms: u64) -> Option<Attempt> {
        self.now = *START + ms(elapsed_ms);
        self.poll().unwrap().inspect(|_| self.call.on_sent(self.now))
    }

    /// Records that the first node has completed another write this long after the start.
    fn complete_other_write(&self, elapsed_ms: u64) {
        let time = *START + ms(elapsed_ms);
        self.endpoints
            .with_silence(|silence| silence.record_completion(self.call.policy().route(0), time, time));
    }

    /// Returns when and where the request is sent again, if each node completes this many reads of every canary.
    fn find_retry(&mut self, completed_read_counts: [usize; 3]) -> Option<(Duration, Arc<str>)> {
        loop {
            self.now = self.call.canary_at.into_iter().fold(self.call.wait_until, Instant::min);
            let reads = self.call.next_canaries(self.now).unwrap_or_default();
            for (canary, count) in reads.chunks(2).zip(completed_read_counts) {
                for (read, is_for_suspect) in &canary[..count] {
                    assert_eq!(*is_for_suspect, &*read.endpoint == "a:1");
                    assert!(!self.is_completed_by(read.id, &[]));
                }
            }
            if let Some(retry) = self.call.next_attempt(self.now).ok()? {
                return Some((self.elapsed(), retry.endpoint));
            }
        }
    }
}

#[test]
fn bulk_writes_follow_a_retry_only_if_their_node_stays_silent() {
    for has_stall_ended in [false, true] {
        let mut first = send_bulk_put(600_000);
        let mut follower = first.send_another();
        // The node has completed an earlier write after these were sent.
        first.complete_other_write(10);
        assert!(first.call.next_canaries(*START + ms(500)).is_none());
        let retry = first.retry_at(1_100).unwrap();
        assert!(follower.retry_at(1_100).is_none(), "the budget covers one retry");
        first.now += ms(50);
        assert!(first.is_completed_by(retry.id, &[]));
        assert!(follower.retry_at(1_200).is_none(), "the node has 100 ms");
        if has_stall_ended {
            first.complete_other_write(1_210);
        }
        let endpoint = follower.retry_at(1_300).map(|retry| retry.endpoint);
        assert_eq!(endpoint, (!has_stall_ended).then(|| "b:2".into()));
    }
}

#[test]
fn bulk_write_at_a_busy_node_is_retried_only_within_the_budget() {
    for deposit_bytes in [0, 600_000] {
        let mut harness = send_bulk_put(deposit_bytes);
        let mut other = harness.send_another();
        harness.complete_other_write(900);
        assert_eq!(harness.retry_at(1_000).is_some(), deposit_bytes > 0);
        assert!(other.retry_at(1_000).is_none());
        assert_eq!(harness.endpoints.preferred_index(), 0, "the client stays");
    }
}

#[test]
fn bulk_write_is_retried_as_often_as_the_budget_covers() {
    let mut harness = send_bulk_put(600_000);
    harness.run_until_error();
    assert_eq!(harness.call.history.sent_count(), 2);
}

#[test]
fn bulk_write_fails_over_only_to_a_node_with_better_canaries() {
    for combination in 0..27 {
        let counts = [combination % 3, combination / 3 % 3, combination / 9];
        let best_endpoint = if counts[1] >= counts[2] { "b:2" } else { "c:3" };
        let expected_retry = (counts[0] < counts[1].max(counts[2])).then(|| (ATTEMPT_TIMEOUT, best_endpoint.into()));
        let mut harness = send_bulk_put(0);
        assert_eq!(harness.find_retry(counts), expected_retry, "{counts:?}");
    }
}

#[test]
fn bulk_write_leaves_a_lagging_node_that_completes_only_old_writes() {
    let mut harness = send_bulk_put(0);
    let (route, start) = (harness.call.policy().route(0), *START);
    harness
        .endpoints
        .with_silence(|silence| silence.record_completion(route, start, start + ms(499)));
    assert_eq!(harness.find_retry([1, 2, 2]), Some((ms(1_000), "b:2".into())));
}

#[test]
fn calls_share_canaries_and_a_late_overloaded_clears_the_suspect() {
    for (status, has_failed) in [(OVERLOADED, false), (12, true)] {
        let mut harness = send_bulk_put(0);
        let mut other = harness.send_another();
        harness.now += ms(500);
        let reads = harness.call.next_canaries(harness.now).unwrap();
        assert!(other.call.next_canaries(harness.now).is_none());
        harness.respond(reads[3].0.id, CLUSTER_ID, 4).unwrap();
        harness.now += ms(450);
        harness.reject(reads[1].0.id, status).unwrap();
        assert_eq!(other.retry_at(1_000).is_some(), has_failed);
    }
}

#[test]
fn hedged_read_is_retried_only_if_its_node_has_failed() {
    for count in [0, 2] {
        let (mut harness, _) = start_slow_call(request("get", 5_000));
        harness.hedge().unwrap();
        assert_eq!(harness.find_retry([count, 2, 0]).is_some(), count == 0);
    }
}

#[test]
fn write_is_not_late_at_the_usual_latency_of_a_busy_node() {
    let mut harness = start_call("put", "a:1,b:2");
    harness.endpoints.record_request_latency(ms(900));
    harness.send();
    harness.complete_other_write(1_000);
    assert!(harness.retry_at(1_700).is_none() && harness.retry_at(1_800).is_some());
}

#[test]
fn dead_connection_causes_a_retry_on_a_new_one_without_budget() {
    let first = send_bulk_put(0);
    for mut harness in [first.send_another(), first] {
        harness.call.is_connection_dead = true;
        assert_eq!(harness.retry_at(1_000).unwrap().alive_since, Some(*START));
    }
}

#[test]
fn second_retry_of_a_renewal_needs_a_live_connection() {
    for (op, timeout_ms, expected) in [
        ("lease_keep_alive", 2_000, Some(*START + ms(1_000))),
        ("put", 5_000, None),
    ] {
        let mut harness = start_call(op, "a:1,b:2");
        assert_eq!(u64_field(&harness.send(), 3), timeout_ms, "a late success counts");
        assert_eq!(harness.retry_at(1_000).unwrap().alive_since, None);
        assert_eq!(harness.retry_at(2_500).unwrap().alive_since, expected);
    }
}

#[test]
fn renewal_keeps_the_connections_of_a_stalled_cluster() {
    let mut harness = start_call("lease_keep_alive", "a:1,b:2");
    let first_attempt = harness.send();
    harness.retry_at(1_000).unwrap();
    harness.now += ms(1_000);
    let timeout_status = 14;
    harness.reject(first_attempt.id, timeout_status).unwrap();
    assert_eq!(harness.retry_at(2_500).unwrap().alive_since, None);
}

#[test]
fn debt_is_repaid_within_a_minute() {
    let mut budget = crate::retry_budget::RetryBudget::default();
    budget.spend(500_000, *START);
    assert!(!budget.can_cover(1_000, *START) && budget.can_cover(1_000, *START + ms(60_000)));
}

#[test]
fn hedge_is_charged_to_the_retry_budget() {
    let (mut harness, _) = start_slow_call(request("get", 5_000));
    harness.hedge().unwrap();
    let size_bytes = (64 << 10) - BASE_COST_BYTES;
    assert!(!harness
        .endpoints
        .with_retry_budget(|budget| budget.can_cover(size_bytes, harness.now)));
}

#[test]
fn overloaded_bulk_write_backs_off_longer() {
    let mut harness = send_bulk_put(0);
    harness.reject(harness.call.history.current_id, OVERLOADED).unwrap();
    harness.wait();
    assert!(harness.elapsed() >= MAX_UPLOAD_BACKOFF / 2);
}
