//! The I/O of one call: sends what the `Call` returns, and reports what the connections and the timers deliver.
//!
//! An attempt first waits in the send queue of its connection. While it is *queued*, the call gets no further attempt,
//! and the driver withdraws the attempt if it is not sent in time. A hedge or a canary that is still queued is
//! withdrawn when the driver is dropped, so nothing is sent after the call's outcome.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::connection_pool::Lane;
use super::Dispatcher;
use crate::attempt::Attempt;
use crate::call::{Call, Reply};
use crate::connection::{Connection, ExpectedResponses, Message, Notification, SendToken};
use crate::error::Result;
use crate::inbox::Inbox;
use crate::io_thread::receive_until;
use crate::state;
use crate::wire::zmtp::Failure;

/// An attempt that has not been sent yet. Dropping it withdraws the attempt, so that it cannot take effect later.
struct QueuedAttempt {
    /// Its body has moved to the send queue.
    attempt: Attempt,
    /// When the request next checks whether the attempt was sent or has timed out.
    next_check_at: Instant,
    send_token: SendToken,
}

impl Drop for QueuedAttempt {
    fn drop(&mut self) {
        self.send_token.claim();
    }
}

pub(super) struct CallDriver<'a, 'call> {
    dispatcher: &'a Dispatcher,
    call: &'a mut Call<'call>,
    /// The machine's uptime when the call started.
    start_uptime: Duration,
    /// The endpoint and the connection of the current attempt.
    connection: Option<(Arc<str>, Connection)>,
    /// The other connections that may deliver a late response. The handles keep them open.
    other_connections: Vec<Connection>,
    /// The lane of the current attempt.
    lane: Lane,
    /// The endpoints at which a second connection has failed beside a working first one.
    failed_bypasses: BTreeSet<Arc<str>>,
    queued_attempt: Option<QueuedAttempt>,
    queued_hedges: Vec<QueuedAttempt>,
    queued_canaries: Vec<QueuedAttempt>,
    inbox: Inbox<Notification>,
}

impl<'a, 'call> CallDriver<'a, 'call> {
    pub fn new(dispatcher: &'a Dispatcher, call: &'a mut Call<'call>, start_uptime: Duration) -> Self {
        CallDriver {
            dispatcher,
            call,
            start_uptime,
            connection: None,
            other_connections: Vec::new(),
            lane: Lane::Main,
            failed_bypasses: BTreeSet::new(),
            queued_attempt: None,
            queued_hedges: Vec::new(),
            queued_canaries: Vec::new(),
            inbox: Inbox::new(),
        }
    }

    /// Performs the I/O of the call until it has an outcome.
    pub async fn run(&mut self) -> Result<Reply> {
        loop {
            let now = Instant::now();
            self.measure_suspended_time(now);
            // The call times out only here, after everything that has arrived was processed below.
            if self.queued_attempt.is_none() {
                self.withdraw_late_hedges(now);
                self.check_late_connection(now);
                self.send_next_attempt(now)?;
            }
            self.send_next_hedge(now)?;
            self.send_next_canaries(now);

            while let Some(notification) = self.next_notification().await {
                if let Some(reply) = self.on_notification(notification)? {
                    return Ok(reply);
                }
            }
            self.check_queued_attempt()?;
        }
    }

    /// The uptime keeps running while the machine is suspended, but `now` does not.
    fn measure_suspended_time(&mut self, now: Instant) {
        let expected_uptime = self.start_uptime + (now - self.call.started_at());
        self.call.suspended_time = state::uptime().saturating_sub(expected_uptime);
    }

    /// Withdraws the hedges that are still queued when the call's wait ends, so that they leave no uncertainty.
    fn withdraw_late_hedges(&mut self, now: Instant) {
        if now < self.call.wait_until {
            return;
        }
        for hedge in self.queued_hedges.drain(..) {
            let is_withdrawn = hedge.send_token.claim();
            if is_withdrawn {
                self.call.on_hedge_withdrawn(hedge.attempt.id);
            }
        }
    }

    /// Reports whether the connection of a late attempt still works.
    fn check_late_connection(&mut self, now: Instant) {
        let Some((endpoint, connection)) = &self.connection else {
            return;
        };
        if !self.call.is_late(now) {
            return;
        }
        self.call.is_connection_dead = connection.is_mute(now) || connection.is_dead();
        if connection.is_overdue(now) {
            self.dispatcher.pool.prepare_replacement(endpoint, connection, now);
            self.dispatcher.pool.replace_mute_connections(now);
        }
    }

    fn send_next_attempt(&mut self, now: Instant) -> Result<()> {
        let Some(attempt) = self.call.next_attempt(now)? else {
            return Ok(());
        };
        let pool = &self.dispatcher.pool;
        if let Some(alive_since) = attempt.alive_since {
            pool.retire_connections(&attempt.endpoint, self.call.endpoint_index, alive_since);
        }

        self.lane = self.select_attempt_lane(&attempt.endpoint);
        self.failed_bypasses.remove(&attempt.endpoint);
        let endpoint = attempt.endpoint.clone();
        let connection = pool.select_connection(&endpoint, self.lane);
        if self.would_change_session(&connection) {
            self.call.check_session_change()?;
        }
        pool.prepare_replacement(&endpoint, &connection, now);
        self.queued_attempt = Some(self.enqueue(attempt, &connection));

        self.other_connections.retain(Connection::is_connected);
        if let Some((_, previous_connection)) = self.connection.replace((endpoint, connection)) {
            self.other_connections.push(previous_connection);
        }
        Ok(())
    }

    /// Whether the nodes would not recognize a write on this connection as a duplicate of the current attempt.
    fn would_change_session(&self, connection: &Connection) -> bool {
        let is_other_session = |(_, current): &(_, Connection)| !current.shares_session_with(connection);
        self.call.traits.is_write && self.connection.as_ref().is_some_and(is_other_session)
    }

    /// Without DNS or a free descriptor, only the existing connections work. Where a second connection has failed
    /// beside a working first one, the next attempt uses the first. From then on, so does every other attempt at a
    /// connected node, because a wait at each node in turn could outlast the lease.
    fn select_attempt_lane(&self, endpoint: &Arc<str>) -> Lane {
        if self.failed_bypasses.contains(endpoint) {
            return Lane::Main;
        }
        let should_alternate = self.lane == Lane::Bypass && !self.failed_bypasses.is_empty();
        if should_alternate && self.dispatcher.pool.is_connected(endpoint) {
            return Lane::Main;
        }
        self.dispatcher.select_lane(self.call.traits)
    }

    fn send_next_hedge(&mut self, now: Instant) -> Result<()> {
        let Some(hedge) = self.call.next_hedge(now)? else {
            return Ok(());
        };
        let lane = self.dispatcher.select_lane(self.call.traits);
        let connection = self.dispatcher.pool.select_connection(&hedge.endpoint, lane);
        if self.would_change_session(&connection) {
            self.call.on_hedge_withdrawn(hedge.id);
            return Ok(());
        }
        self.queued_hedges.push(self.enqueue(hedge, &connection));
        self.other_connections.push(connection);
        Ok(())
    }

    fn send_next_canaries(&mut self, now: Instant) {
        let Some(canaries) = self.call.next_canaries(now) else {
            return;
        };
        self.queued_canaries.clear();
        for (canary, is_for_suspect) in canaries {
            let lane = if is_for_suspect { Lane::Bypass } else { Lane::Main };
            let connection = self.dispatcher.pool.select_connection(&canary.endpoint, lane);
            self.queued_canaries.push(self.enqueue(canary, &connection));
        }
    }

    /// Puts an attempt into the send queue of a connection, which reports on it to the inbox.
    fn enqueue(&self, mut attempt: Attempt, connection: &Connection) -> QueuedAttempt {
        let body = std::mem::take(&mut attempt.body);
        let mut message = Message::new(attempt.id, body, ExpectedResponses::One, self.inbox.sender());
        message.response_deadline = Some(attempt.response_deadline);
        let send_token = message.send_token.clone();

        if !connection.send(message) {
            let failure = Failure::Lost(String::new());
            self.inbox.sender().send(Notification::Lost(attempt.id, failure));
        }
        QueuedAttempt {
            next_check_at: attempt.connect_deadline.min(attempt.send_deadline),
            attempt,
            send_token,
        }
    }

    /// Waits for a notification. Returns `None` if a timer or the order of the writes needs the call first.
    async fn next_notification(&mut self) -> Option<Notification> {
        let wake_at = self.wake_at();
        let notification = async {
            tokio::select! {
                biased;
                notification = self.inbox.receive() => Some(notification),
                () = self.call.wait_for_write_order() => None,
            }
        };
        receive_until(wake_at, notification).await.flatten()
    }

    fn wake_at(&self) -> Instant {
        let attempt_timer = match &self.queued_attempt {
            Some(queued) => queued.next_check_at,
            None => self.call.wait_until,
        };
        let other_timers = [self.call.hedge_at, self.call.canary_at];
        other_timers.into_iter().flatten().fold(attempt_timer, Instant::min)
    }

    /// Returns the reply if the notification completes the call.
    fn on_notification(&mut self, notification: Notification) -> Result<Option<Reply>> {
        match notification {
            Notification::Response(response) => return self.call.receive(response, Instant::now()),
            Notification::Sent(id, sent_at) => {
                if self.take_queued_attempt(id).is_some() {
                    self.call.on_sent(sent_at);
                }
            }
            Notification::Lost(id, failure) => {
                if let Some(unsent) = self.take_queued_attempt(id) {
                    let endpoint = &unsent.attempt.endpoint;
                    if self.lane == Lane::Bypass && self.dispatcher.pool.is_connected(endpoint) {
                        self.failed_bypasses.insert(endpoint.clone());
                    }
                }
                self.call.on_connection_failure(id, failure, Instant::now())?;
            }
        }
        Ok(None)
    }

    fn take_queued_attempt(&mut self, id: u64) -> Option<QueuedAttempt> {
        self.queued_attempt.take_if(|queued| queued.attempt.id == id)
    }

    /// Withdraws the current attempt if it has been queued for too long.
    fn check_queued_attempt(&mut self) -> Result<()> {
        let Some(queued) = &mut self.queued_attempt else {
            return Ok(());
        };
        let now = Instant::now();
        let is_connected = self.dispatcher.pool.is_connected(&queued.attempt.endpoint);
        let deadline = if is_connected {
            queued.attempt.send_deadline
        } else {
            queued.attempt.connect_deadline
        };
        if now < deadline {
            queued.next_check_at = deadline;
            return Ok(());
        }
        if is_connected && !self.call.try_take_turn(now) {
            queued.next_check_at = self.call.next_recheck_at(now);
            return Ok(());
        }

        let Some(withdrawn) = self.queued_attempt.take_if(|queued| queued.send_token.claim()) else {
            // The connection has just sent the attempt, and its notification is in the inbox.
            return Ok(());
        };
        if !is_connected {
            let failure = Failure::Lost(String::new());
            return self.call.on_connection_failure(withdrawn.attempt.id, failure, now);
        }
        if self.lane == Lane::Bypass {
            self.failed_bypasses.insert(withdrawn.attempt.endpoint.clone());
        }
        self.call.on_stalled(now);
        Ok(())
    }
}
