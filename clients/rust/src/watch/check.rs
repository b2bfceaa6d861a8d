//! Detects that the node of a watch lags, and finds a node that does not.
//!
//! Silence may mean that no key has changed, and progress marks only show what the node has applied. The client
//! therefore sends a periodic *check* to each node that serves its watches: an empty linearizable read, which a node
//! completes only if it reaches the leader and has applied everything committed.
//!
//! - One task checks a node for all watches there. They do no work unless the node lags.
//! - A successful write at the node counts as a check. So does the arrival of a watch from a lagging node, because the
//!   load of many arriving watches could make a check late, and move them all again.
//! - So does a *heartbeat*, for which the node checks itself on behalf of all its clients. It counts from the time at
//!   which the node was up to date, so a delayed heartbeat hides no lag.
//! - A late check is hedged at another node. The watches move only if that node responds first, so they stay in place
//!   while the cluster has no quorum. If the check's connection is dead, the hedge uses a new connection.
//! - Before it moves, each watch reads its own position at the faster node, which may have compacted that revision.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{watch, Notify};
use tokio::time::{sleep, sleep_until, timeout, Instant};

use super::MAX_TRANSFER_TIMEOUT;
use crate::attempt::milliseconds;
use crate::check_state::{CheckState, FasterNode, Schedule};
use crate::connection::{ExpectedResponses, Message, Notification};
use crate::consistency::Consistency;
use crate::dispatcher::Dispatcher;
use crate::inbox::{Inbox, Sender};
use crate::io_thread::receive_until;
use crate::mutex::lock_mutex;
use crate::pacing::MAX_HEARTBEAT_INTERVAL;
use crate::wire::{empty_range_arguments, encode, nil_or, Fields, Header, Response};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After this time, a check is sent again, and hedged at the next node.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(150);
/// Each move multiplies the hedge delay, because a check may be late behind a large event that must arrive somewhere.
const MOVE_BACKOFF_FACTOR: u32 = 4;
/// A node sends heartbeats for this long after a request.
const HEARTBEAT_STREAM_DURATION: Duration = Duration::from_secs(30);
/// A heartbeat at this age of the stream, less the slack, renews it, so that no check becomes due in between.
const HEARTBEAT_RENEWAL_AGE: Duration = Duration::from_secs(29);
/// A delayed request makes all its heartbeats seem older. If they are too old to replace the checks, the stream is
/// renewed early.
const MAX_HEARTBEAT_DELAY: Duration = Duration::from_millis(90);
const EARLY_RENEWAL_AGE: Duration = Duration::from_secs(3);
/// The index of the revision in the arguments of `range`.
const REVISION_ARGUMENT_INDEX: usize = 3;

/// The checks of one node.
#[derive(Debug)]
struct NodeCheck {
    dispatcher: Arc<Dispatcher>,
    endpoint: Arc<str>,
    state: Arc<CheckState>,
}

/// Returns the state of the checks, and a channel that changes whenever `endpoint` lags. The node is checked while the
/// channel has a receiver.
///
/// `arrival` is set if the watch has moved here from a lagging node.
pub(super) fn subscribe(
    dispatcher: &Arc<Dispatcher>,
    endpoint: &Arc<str>,
    arrival: Option<FasterNode>,
) -> (Arc<CheckState>, watch::Receiver<FasterNode>) {
    let mut checks = lock_mutex(&dispatcher.watch_checks);
    let state = checks.get(endpoint).and_then(Weak::upgrade).unwrap_or_else(|| {
        let state = Arc::new(CheckState {
            schedule: Mutex::new(Schedule {
                last_check_at: Instant::now(),
                heartbeat_at: None,
                hedge_delay: HEDGE_DELAY_MIN,
            }),
            faster_node: watch::Sender::default(),
        });
        checks.retain(|_, state| state.strong_count() > 0);
        checks.insert(endpoint.clone(), Arc::downgrade(&state));
        let check = NodeCheck {
            dispatcher: dispatcher.clone(),
            endpoint: endpoint.clone(),
            state: state.clone(),
        };
        // The task starts after the subscription below, because both run on the I/O thread.
        tokio::spawn(check.run());
        state
    });

    if let Some(arrival) = arrival {
        let mut schedule = lock_mutex(&state.schedule);
        schedule.last_check_at = Instant::now();
        schedule.hedge_delay = schedule.hedge_delay.max(arrival.hedge_delay);
    }
    (state.clone(), state.faster_node.subscribe())
}

/// Sends a check, and returns its request ID. With a `revision`, it also fails if the node has compacted that revision.
pub(super) fn send_check(
    dispatcher: &Dispatcher,
    endpoint: &Arc<str>,
    revision: Option<u64>,
    notifier: Sender<Notification>,
) -> u64 {
    let timeout_ms = milliseconds(CHECK_TIMEOUT + dispatcher.endpoints.slack());
    let header = Header::new(dispatcher.session.request_id(), timeout_ms, Consistency::Linearizable);
    let mut arguments = empty_range_arguments();
    arguments[REVISION_ARGUMENT_INDEX] = nil_or(revision);
    let body = encode("range", &header, &arguments);
    let message = Message::new(header.id, body, ExpectedResponses::One, notifier);
    // A closed connection counts as no response.
    dispatcher.pool.connection(endpoint).send(message);
    header.id
}

/// Whether a node of this cluster has completed the check.
pub(super) fn is_success(response: &Response, cluster_id: u64) -> bool {
    response.result.is_ok() && response.cluster_id == cluster_id
}

impl NodeCheck {
    async fn run(self) {
        let check_signal = Notify::new();
        let request_heartbeats = async {
            loop {
                // A client whose writes replace its checks needs no heartbeats.
                check_signal.notified().await;
                while timeout(HEARTBEAT_STREAM_DURATION, self.receive_heartbeats()).await == Ok(true) {}
            }
        };

        let check_periodically = async {
            let mut hedge_count = 0;
            loop {
                while self.next_check_at() > Instant::now() {
                    sleep_until(self.next_check_at()).await;
                }
                lock_mutex(&self.state.schedule).last_check_at = Instant::now();
                if self.dispatcher.endpoints.count() > 1 {
                    check_signal.notify_waiters();
                    self.check(&mut hedge_count).await;
                }
            }
        };

        tokio::select! {
            () = self.state.faster_node.closed() => {}
            () = check_periodically => {}
            () = request_heartbeats => {}
        }
    }

    /// Postpones the checks until the connection is lost or the stream is about to expire, and returns whether to renew
    /// the stream. If the node rejects the request, the checks continue.
    async fn receive_heartbeats(&self) -> bool {
        let mut inbox = Inbox::new();
        let id = self.dispatcher.session.request_id();
        let requested_at = Instant::now();
        let header = Header::new(id, milliseconds(MAX_HEARTBEAT_INTERVAL), Consistency::Session);
        let body = encode("watch_heartbeat", &header, &[]);
        let message = Message::new(id, body, ExpectedResponses::Stream, inbox.sender());
        self.dispatcher.pool.connection(&self.endpoint).send(message);

        loop {
            let response = match inbox.receive().await {
                Notification::Response(response) if is_success(&response, self.dispatcher.session.cluster_id()) => {
                    response
                }
                Notification::Lost(..) => return false,
                _ => continue,
            };
            let Ok(heartbeat) = response.result else { continue };
            let is_renewal_due = self.record_heartbeat(&heartbeat, requested_at);
            if is_renewal_due {
                let written_at = self.dispatcher.endpoints.last_write_at(&self.endpoint);
                return written_at.is_none_or(|written_at| written_at.elapsed() > CHECK_INTERVAL);
            }
        }
    }

    /// Counts a heartbeat as a check, and returns whether its stream is due for renewal.
    fn record_heartbeat(&self, heartbeat: &Fields, requested_at: Instant) -> bool {
        let elapsed_ms = heartbeat.peek(0).as_u64();
        let is_current = elapsed_ms.is_some();
        let elapsed = Duration::from_millis(elapsed_ms.unwrap_or(0)).min(requested_at.elapsed());
        let interval = Duration::from_millis(heartbeat.peek(1).as_u64().unwrap_or(0));

        let endpoints = &self.dispatcher.endpoints;
        endpoints.with_pacing(|pacing| pacing.record_interval(interval, Instant::now()));
        let up_to_date_at = requested_at + elapsed;
        let mut schedule = lock_mutex(&self.state.schedule);
        schedule.last_check_at = schedule.last_check_at.max(up_to_date_at);
        if is_current {
            endpoints.postpone_discovery(&self.endpoint, up_to_date_at);
            schedule.heartbeat_at = Some(up_to_date_at);
        }

        let age = requested_at.elapsed();
        let slack = endpoints.slack();
        let is_about_to_expire = age + slack >= HEARTBEAT_RENEWAL_AGE;
        let is_delayed = is_current && age > elapsed + MAX_HEARTBEAT_DELAY + slack;
        is_about_to_expire || (is_delayed && age >= EARLY_RENEWAL_AGE)
    }

    fn next_check_at(&self) -> Instant {
        let last_check_at = lock_mutex(&self.state.schedule).last_check_at;
        let endpoints = &self.dispatcher.endpoints;
        let last_write_at = endpoints.last_write_at(&self.endpoint);
        let up_to_date_at = last_write_at.unwrap_or(last_check_at).max(last_check_at);
        up_to_date_at + CHECK_INTERVAL + endpoints.slack() + endpoints.grace()
    }

    /// Runs one check, until this node or another completes it.
    async fn check(&self, hedge_count: &mut usize) {
        let mut inbox = Inbox::new();
        let started_at = Instant::now();
        let notifier = inbox.sender();
        let hedge_delay = lock_mutex(&self.state.schedule).hedge_delay;
        send_check(&self.dispatcher, &self.endpoint, None, notifier.clone());

        let find_faster_node = async {
            sleep(hedge_delay).await;
            // The node may have announced its interval in the meantime.
            let grace = self.dispatcher.endpoints.grace();
            if !grace.is_zero() {
                sleep(grace).await;
            }
            loop {
                // The node may have rejected the check.
                send_check(&self.dispatcher, &self.endpoint, None, notifier.clone());
                if let Some(endpoint_index) = self.hedge(hedge_count, started_at).await {
                    return endpoint_index;
                }
            }
        };

        let next_hedge_delay = tokio::select! {
            biased;
            () = self.wait_for_success(&mut inbox) => {
                self.dispatcher.endpoints.postpone_discovery(&self.endpoint, started_at);
                (2 * started_at.elapsed()).clamp(HEDGE_DELAY_MIN, CHECK_TIMEOUT)
            }
            endpoint_index = find_faster_node => {
                let hedge_delay = MAX_TRANSFER_TIMEOUT.min(MOVE_BACKOFF_FACTOR * hedge_delay);
                // The watches need time to leave.
                lock_mutex(&self.state.schedule).last_check_at = Instant::now();
                self.state.faster_node.send_replace(FasterNode { endpoint_index, hedge_delay });
                hedge_delay
            }
        };
        lock_mutex(&self.state.schedule).hedge_delay = next_hedge_delay;
    }

    /// Sends a check to the next of the other endpoints, and returns the endpoint's index if it succeeds in time.
    async fn hedge(&self, hedge_count: &mut usize, check_started_at: Instant) -> Option<usize> {
        let names = self.dispatcher.endpoints.names();
        let mut inbox = Inbox::new();
        let other_indexes = (0..names.len()).filter(|index| names[*index] != self.endpoint);
        let endpoint_index = other_indexes.cycle().nth(*hedge_count % (names.len() - 1));
        *hedge_count += 1;

        if let Some(index) = endpoint_index {
            if self.dispatcher.pool.connection(&self.endpoint).is_dead() {
                self.dispatcher
                    .pool
                    .retire_connections(&names[index], index, check_started_at);
            }
            send_check(&self.dispatcher, &names[index], None, inbox.sender());
        }

        let deadline = Instant::now() + CHECK_TIMEOUT + self.dispatcher.endpoints.slack();
        receive_until(deadline, self.wait_for_success(&mut inbox)).await?;
        endpoint_index
    }

    /// A rejection or a lost connection counts as no response.
    async fn wait_for_success(&self, inbox: &mut Inbox<Notification>) {
        loop {
            if let Notification::Response(response) = inbox.receive().await {
                if is_success(&response, self.dispatcher.session.cluster_id()) {
                    return;
                }
            }
        }
    }
}
