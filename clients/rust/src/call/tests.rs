//! Tests of the retry rules, with a simulated clock.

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
fn stalled_attempt_fails_over_without_marking_the_endpoint_down() {
    let mut talk = talk("put", "a:1,b:2");
    let attempt = talk.call.next(talk.now).unwrap().unwrap();
    talk.now = attempt.send_until;
    talk.call.stalled(talk.now);
    talk.send();
    assert_eq!((talk.passed(), &*talk.asked[0]), (ATTEMPT, "b:2"));
    assert_eq!(talk.endpoints.choose(0, talk.now).unwrap().0, 0);
    assert!(is_uncertain(&talk.outcome()), "the second attempt was sent");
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
