//! Request I/O: connection pooling, concurrency limits and cluster discovery. The retry policy is in the `call` module.
//!
//! Any thread may use `Dispatcher::call`. The other async methods run on the client's I/O thread.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use rmpv::Value;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout_at, Instant};

use crate::attempt::Attempt;
use crate::batching::Batching;
use crate::call::{Call, Reply, Request, CONNECT_TIMEOUT};
use crate::check_state::WatchChecks;
use crate::connection::{Connection, ExpectedResponses, HandshakeTimeout, Message, Notification, SendToken};
use crate::endpoints::{choose_cluster, EndpointStatus, Endpoints};
use crate::error::{Error, Reason, Result};
use crate::inbox::Inbox;
use crate::io_thread::{receive_until, IoThread};
use crate::key::Keyring;
use crate::mutex::lock_mutex;
use crate::session::{InFlightWrite, Session};
use crate::state;
use crate::window::{Permit, Window};
use crate::wire::zmtp::Failure;
use crate::wire::{empty_range_arguments, payload_bytes, Arguments};
use crate::write_order::{QueuePosition, WriteOrder};

/// A write is large if its key and values together exceed this size.
const MAX_LIGHT_WRITE_BYTES: usize = 1_024;
/// The weight of a write that is large or may touch many keys. With more than 256 such writes in flight, attempts would
/// time out while they wait in the node.
const HEAVY_WRITE_WEIGHT: u32 = 4;
/// Lock requests can block for a long time. They have their own limit so that they cannot starve reads.
const MAX_IN_FLIGHT_LOCKS: usize = 16_384;
/// Lease renewals have their own limit so that they do not wait behind a backlog of reads. Confirmations have the
/// same limit again, because they are needed while the renewals are stalled.
const MAX_IN_FLIGHT_RENEWALS: usize = 1_024;
/// The maximum number of watches per connection. A node accepts up to 1,000.
const MAX_WATCHES_PER_CONNECTION: usize = 500;
/// The maximum timeout, 24 days. Much longer deadlines could overflow the clock.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 24 * 60 * 60);
/// The timeout for fetching an endpoint's cluster ID.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before retrying a request that a node of another cluster rejected.
const CLUSTER_MISMATCH_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A request's share of an adaptive window or of a fixed limit, and the serial of a write.
type Permits<'a> = (
    Option<Permit<'a>>,
    Option<SemaphorePermit<'a>>,
    Option<InFlightWrite<'a>>,
);

/// By endpoint.
type HandshakeTimeouts = Mutex<HashMap<Arc<str>, HandshakeTimeout>>;

type ConnectionPool = HashMap<Arc<str>, Vec<(Lane, Connection)>>;

/// The traffic of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Main,
    /// Renewals, confirmations and canaries that would wait behind a backlog. A node reads its connections in turn.
    Bypass,
}

/// The connections, the session and the settings of a client.
pub(crate) struct Dispatcher {
    pub io_thread: IoThread,
    pub session: Session,
    pub endpoints: Endpoints,
    pub watch_checks: WatchChecks,
    pub timeout: Duration,
    pub consistency: &'static str,
    keyring: Arc<Keyring>,
    batching: Arc<Batching>,
    connections: Mutex<ConnectionPool>,
    handshake_timeouts: HandshakeTimeouts,
    /// A frozen node drops the waiting replacements when it wakes, which must not delay the next regular connection.
    replacement_handshake_timeouts: HandshakeTimeouts,
    /// Held during cluster discovery. Contains the time and the result of the last attempt.
    last_discovery: tokio::sync::Mutex<Option<(Instant, Result<()>)>>,
    write_order: WriteOrder,
    write_window: Window,
    read_window: Window,
    lock_permits: Semaphore,
    lease_renewal_permits: Semaphore,
    lease_confirmation_permits: Semaphore,
}

impl fmt::Debug for Dispatcher {
    /// Prints only the endpoints, because applications log structs that contain a client.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.endpoints.names().join(","))
    }
}

impl Dispatcher {
    pub fn new(endpoints: Endpoints, keyring: Keyring, timeout: Duration, consistency: &'static str) -> Dispatcher {
        let timeout = timeout.min(MAX_REQUEST_TIMEOUT);
        Dispatcher {
            io_thread: IoThread::default(),
            session: Session::new(),
            endpoints,
            watch_checks: WatchChecks::default(),
            timeout,
            consistency,
            keyring: Arc::new(keyring),
            batching: Arc::default(),
            connections: Mutex::default(),
            handshake_timeouts: Mutex::default(),
            replacement_handshake_timeouts: Mutex::default(),
            last_discovery: tokio::sync::Mutex::default(),
            write_order: WriteOrder::default(),
            write_window: Window::new(timeout),
            read_window: Window::new(timeout),
            lock_permits: Semaphore::new(MAX_IN_FLIGHT_LOCKS),
            lease_renewal_permits: Semaphore::new(MAX_IN_FLIGHT_RENEWALS),
            lease_confirmation_permits: Semaphore::new(MAX_IN_FLIGHT_RENEWALS),
        }
    }

    /// Creates a request with this client's default settings.
    pub fn request(&self, op: &'static str, arguments: Arguments) -> Request {
        Request {
            op,
            arguments,
            timeout: self.timeout,
            consistency: Some(self.consistency),
            cluster_id: 0,
            is_single_attempt: false,
        }
    }

    /// Returns a connection to the endpoint with capacity for another watch, opening one if necessary.
    pub fn connection(&self, endpoint: &Arc<str>) -> Connection {
        self.select_connection(endpoint, Lane::Main)
    }

    /// Like `connection`, but a watch can wait for a handshake, so it need not try an overdue connection first.
    pub fn connection_for_watch(&self, endpoint: &Arc<str>) -> Connection {
        let now = Instant::now();
        self.replace_mute_connections(now);
        let connection = self.connection(endpoint);
        if connection.is_overdue(now) {
            return self.ensure_replacement(endpoint, &connection, now);
        }
        connection
    }

    fn select_connection(&self, endpoint: &Arc<str>, lane: Lane) -> Connection {
        let mut pool = lock_mutex(&self.connections);
        pool.retain(|_, connections| {
            connections.retain(|(_, connection)| !connection.is_closed());
            !connections.is_empty()
        });
        let connections = pool.entry(endpoint.clone()).or_default();
        let is_usable = |(other, connection): &&(Lane, Connection)| {
            *other == lane && connection.watch_count() < MAX_WATCHES_PER_CONNECTION
        };
        if let Some((_, connection)) = connections.iter().find(is_usable) {
            return connection.clone();
        }
        let connection = self.open_connection(endpoint, &self.handshake_timeouts);
        connections.push((lane, connection.clone()));
        connection
    }

    fn ensure_replacement(&self, endpoint: &Arc<str>, overdue_connection: &Connection, now: Instant) -> Connection {
        let open = || self.open_connection(endpoint, &self.replacement_handshake_timeouts);
        overdue_connection.ensure_replacement(now, open)
    }

    fn open_connection(&self, endpoint: &Arc<str>, handshake_timeouts: &HandshakeTimeouts) -> Connection {
        let handshake_timeout = lock_mutex(handshake_timeouts)
            .entry(endpoint.clone())
            .or_default()
            .with_slack(self.endpoints.slack());
        Connection::open(
            endpoint.clone(),
            self.keyring.clone(),
            handshake_timeout,
            self.batching.clone(),
            self.io_thread.clone(),
        )
    }

    /// Stops using the connections to an endpoint that may be dead. They stay open for their requests and watches.
    /// A handshake has its own timeout, and starting another would only add to the load of a busy node.
    pub fn retire_connections(&self, endpoint: &str, endpoint_index: usize, alive_since: Instant) {
        if let Some(connections) = lock_mutex(&self.connections).get_mut(endpoint) {
            connections.retain(|(lane, connection)| {
                let is_alive = !connection.is_connected() || connection.alive_at() >= alive_since;
                if !is_alive && *lane == Lane::Main {
                    self.write_order.reset_endpoint(endpoint_index);
                }
                is_alive
            });
        }
    }

    /// Opens a replacement for each overdue connection, and stops using the mute ones. They stay open for their
    /// requests and watches.
    ///
    /// Must not be called between the admission of a write and its first attempt, which would then overtake the writes
    /// on the old connection.
    pub fn replace_mute_connections(&self, now: Instant) {
        for (endpoint, connections) in lock_mutex(&self.connections).iter_mut() {
            for (lane, connection) in connections {
                if !connection.is_overdue(now) || connection.is_closed() {
                    continue;
                }
                let replacement = self.ensure_replacement(endpoint, connection, now);
                if !replacement.is_connected() {
                    continue;
                }

                // Otherwise a retry would retire it too, because it is older than the attempt that has timed out.
                replacement.mark_alive(now);
                *connection = replacement;
                let endpoint_index = self.endpoints.names().iter().position(|name| name == endpoint);
                if let (Lane::Main, Some(endpoint_index)) = (*lane, endpoint_index) {
                    self.write_order.reset_endpoint(endpoint_index);
                }
            }
        }
    }

    /// Makes the connections overdue that have delivered nothing since a time, and opens their replacements.
    pub fn suspect_connections(&self, alive_since: Instant) {
        let now = Instant::now();
        for (_, connection) in lock_mutex(&self.connections).values().flatten() {
            if connection.is_connected() && connection.alive_at() < alive_since {
                connection.mark_overdue(now);
            }
        }
        self.replace_mute_connections(now);
    }

    fn select_lane(&self, request: &Request, may_bypass: bool) -> Lane {
        if may_bypass && request.is_for_lease() && (self.write_window.has_backlog() || self.read_window.has_backlog()) {
            Lane::Bypass
        } else {
            Lane::Main
        }
    }

    fn is_connected(&self, endpoint: &str) -> bool {
        let pool = lock_mutex(&self.connections);
        pool.get(endpoint)
            .is_some_and(|connections| connections.iter().any(|(_, connection)| connection.is_connected()))
    }

    /// Adds the pending DNS lookups to the error of a request that found no connection.
    fn explain_slow_dns(&self, error: Error) -> Error {
        let Error::Rejected(Reason::NoConnection, message) = &error else {
            return error;
        };
        let (mut names, pool) = (self.endpoints.names(), lock_mutex(&self.connections));
        let is_delayed = |(_, connection): &(Lane, Connection)| connection.is_delayed_by_dns();
        names.retain(|name| pool.get(name).into_iter().flatten().any(is_delayed));
        if names.is_empty() {
            return error;
        }
        let names = names.join(", ");
        let message = format!("{message}; the DNS lookup of {names} is still running: retry, or check the nameservers");
        Error::Rejected(Reason::NoConnection, message)
    }

    /// Submits a request to the I/O thread and waits for its outcome.
    pub async fn call(self: &Arc<Self>, request: Request) -> Result<Reply> {
        let dispatcher = self.clone();
        let make_future = || async move {
            let is_write = request.is_write();
            let reply = dispatcher.execute(request).await?;
            Ok((reply, is_write.then(|| dispatcher.batching.track_result())))
        };
        self.io_thread.run(make_future).await.map(|(reply, _collected)| reply)
    }

    /// Runs a request, after determining which cluster to use if necessary.
    ///
    /// The rare steps are boxed to keep the future small, because every put and get allocates one.
    pub async fn execute(&self, mut request: Request) -> Result<Reply> {
        let started_at = Instant::now();
        let deadline = started_at + request.timeout;
        let preparation_deadline =
            || started_at + self.endpoints.preparation_timeout(request.is_write(), request.timeout);
        let mut queue_position = request
            .is_write()
            .then(|| self.write_order.enqueue(payload_bytes(&request.arguments)));
        if self.endpoints.is_revision_old(started_at) && request.is_write() && self.endpoints.is_cluster_known() {
            Box::pin(self.refresh_revision(preparation_deadline())).await;
        }
        let may_wait = self.select_lane(&request, true) == Lane::Main;
        if may_wait && self.endpoints.is_cluster_known() && self.endpoints.should_discover_members(started_at) {
            // Refresh the members first, because the current node may be partitioned from the others.
            Box::pin(self.discover_members(time_left(preparation_deadline()))).await;
        }
        loop {
            if !self.endpoints.is_cluster_known() {
                Box::pin(self.discover_cluster(deadline)).await?;
            }
            request.timeout = time_left(deadline);
            let result = self.run_attempts(&request, None, queue_position.take()).await;
            let Err(Error::Rejected(Reason::ClusterIdMismatch, _)) = result else {
                return result.map_err(|error| self.explain_slow_dns(error));
            };
            // The request had no effect. A retry may go to another endpoint, or to another cluster.
            let has_switched_cluster = ![0, self.session.cluster_id()].contains(&request.cluster_id);
            // Retry only if there is time for a response. Otherwise a rejected write would become Uncertain.
            if has_switched_cluster || time_left(deadline) <= 2 * CLUSTER_MISMATCH_RETRY_DELAY {
                return result;
            }
            sleep(CLUSTER_MISMATCH_RETRY_DELAY).await;
        }
    }

    /// Tries to learn the current revision, with a read that fails over and that no lagging node can serve.
    async fn refresh_revision(&self, deadline: Instant) {
        let mut request = self.request("range", empty_range_arguments());
        (request.timeout, request.consistency) = (time_left(deadline), Some("linearizable"));
        drop(self.run_attempts(&request, None, None).await);
        self.endpoints.record_refresh();
    }

    /// Discovers the endpoints of all members, because the configured nodes may all be replaced over time. Also moves
    /// away from a node that has no leader.
    pub async fn discover_members(&self, time_limit: Duration) {
        let mut request = self.request("members", Vec::new());
        request.timeout = DISCOVERY_TIMEOUT.min(time_limit).max(Duration::from_millis(1));
        let Ok(mut reply) = self.run_attempts(&request, None, None).await else {
            return;
        };
        let (Value::Array(members), is_from_leader) = (reply.result.next(), reply.result.next()) else {
            return;
        };
        let addresses: Vec<String> = members
            .iter()
            .filter_map(|member| member["client_addr"].as_str().map(str::to_owned))
            .collect();
        self.endpoints.add_members(&addresses);
        if is_from_leader.as_bool() != Some(true) {
            self.endpoints.deprioritize(reply.endpoint_index);
        }
    }

    /// Determines which cluster to use. Fails if the endpoints belong to two clusters that both have a leader.
    pub async fn discover_cluster(&self, deadline: Instant) -> Result<()> {
        let requested_at = Instant::now();
        let Ok(mut last_discovery) = timeout_at(deadline, self.last_discovery.lock()).await else {
            let message = "timed out fetching the cluster ID; the request was not sent".to_owned();
            return Err(self.explain_slow_dns(Error::Rejected(Reason::NoConnection, message)));
        };
        match &*last_discovery {
            // Reuse the result of a concurrent discovery, even a failure. Repeating it for each waiter is too slow.
            Some((finished_at, result)) if *finished_at >= requested_at => return result.clone(),
            _ if self.endpoints.is_cluster_known() => return Ok(()),
            _ => {}
        }
        let query_deadline = Instant::now() + time_left(deadline) / 2;
        let mut statuses = self.query_endpoints(CONNECT_TIMEOUT, time_left(query_deadline)).await;
        if statuses.is_empty() && time_left(query_deadline) > CONNECT_TIMEOUT {
            // Retry with a longer connect timeout, in case the nodes or DNS have high latency.
            statuses = self.query_endpoints(DISCOVERY_TIMEOUT, time_left(query_deadline)).await;
        }
        let result = choose_cluster(&self.session, &self.endpoints, &statuses);
        *last_discovery = Some((Instant::now(), result.clone()));
        result
    }

    /// Fetches the cluster IDs of the configured endpoints or, if none responds, of the discovered endpoints.
    async fn query_endpoints(&self, connect_timeout: Duration, time_limit: Duration) -> Vec<EndpointStatus> {
        let endpoint_names = self.endpoints.names();
        let configured_count = self.endpoints.configured_count();
        for indexes in [0..configured_count, configured_count..endpoint_names.len()] {
            let queries =
                indexes.map(|index| self.query_endpoint(index, &endpoint_names[index], connect_timeout, time_limit));
            // From this host, a member's advertised address may lead to a node of another cluster.
            let is_trusted = |status: &EndpointStatus| {
                status.index < configured_count || status.cluster_id == self.session.cluster_id()
            };
            let mut statuses: Vec<_> = join_all(queries).await.into_iter().flatten().collect();
            statuses.retain(is_trusted);
            if !statuses.is_empty() {
                return statuses;
            }
        }
        Vec::new()
    }

    /// Fetches the cluster ID of one endpoint. `connect_timeout` is the connect timeout.
    async fn query_endpoint(
        &self,
        index: usize,
        name: &Arc<str>,
        connect_timeout: Duration,
        time_limit: Duration,
    ) -> Option<EndpointStatus> {
        let mut request = self.request("leadership_poll", Vec::new());
        (request.timeout, request.is_single_attempt) = (DISCOVERY_TIMEOUT.min(time_limit), true);
        let endpoint = Endpoints::new(vec![name.clone()]);
        let target = Some((&endpoint, connect_timeout));
        let mut reply = self.run_attempts(&request, target, None).await.ok()?;
        Some(EndpointStatus {
            index,
            cluster_id: reply.cluster_id,
            has_leader: reply.result.read_u64().is_ok_and(|leader| leader != 0),
            revision: reply.revision,
        })
    }

    /// Waits until the request is within the client's concurrency limits, and assigns the serial of a write.
    async fn acquire_permits(&self, request: &Request) -> Permits<'_> {
        let semaphore = match request.op {
            "lock" => &self.lock_permits,
            "lease_keep_alive" => &self.lease_renewal_permits,
            "lease_confirm" => &self.lease_confirmation_permits,
            _ if request.is_write() => {
                let size_bytes = payload_bytes(&request.arguments);
                let weight = write_weight(request.op, size_bytes);
                let permit = self.write_window.acquire(weight, size_bytes).await;
                return (Some(permit), None, Some(self.session.start_write().await));
            }
            _ => return (Some(self.read_window.acquire(1, 0).await), None, None),
        };
        (None, semaphore.acquire().await.ok(), None)
    }

    /// Runs a request against the client's endpoints, or against a `target` with its own connect timeout. If the
    /// future is dropped, attempts already sent may still take effect.
    async fn run_attempts(
        &self,
        request: &Request,
        target: Option<(&Endpoints, Duration)>,
        queue_position: Option<QueuePosition<'_>>,
    ) -> Result<Reply> {
        let (endpoints, connect_timeout) = target.unwrap_or((&self.endpoints, CONNECT_TIMEOUT));
        let (started_at, start_uptime) = (Instant::now(), state::uptime());
        let deadline = started_at + request.timeout;
        self.replace_mute_connections(started_at);
        let admission = async {
            match &queue_position {
                Some(position) => position.admit(self.acquire_permits(request), endpoints).await,
                None => self.acquire_permits(request).await,
            }
        };
        let permits = timeout_at(deadline, admission).await.ok();
        let is_in_time = |(permit, ..): &Permits| !permit.as_ref().is_some_and(|permit| permit.is_too_late(deadline));
        let Some((permit, _fixed_permit, write)) = permits.filter(is_in_time) else {
            let message = "the request was not sent: this client has too many requests in flight".to_owned();
            return Err(Error::Rejected(Reason::Overloaded, message));
        };
        let mut call = Call::new(&self.session, endpoints, request, write, connect_timeout, started_at);
        call.queue_position = queue_position;
        let admitted_at = Instant::now();
        let result = self.drive_call(&mut call, start_uptime).await;
        permit.inspect(|permit| permit.record_latency(admitted_at.elapsed(), result.is_err()));
        result
    }

    fn enqueue_canary(&self, (canary, is_for_suspect): (Attempt, bool), inbox: &Inbox<Notification>) -> QueuedAttempt {
        let lane = if is_for_suspect { Lane::Bypass } else { Lane::Main };
        let connection = self.select_connection(&canary.endpoint, lane);
        enqueue_attempt(canary, &connection, inbox)
    }

    /// Performs the I/O of a call until it has an outcome.
    async fn drive_call(&self, call: &mut Call<'_>, start_uptime: Duration) -> Result<Reply> {
        let mut inbox = Inbox::new();
        let mut queued_attempt: Option<QueuedAttempt> = None;
        let mut queued_hedges: Vec<QueuedAttempt> = Vec::new();
        let mut queued_canaries: Vec<QueuedAttempt> = Vec::new();
        // The connection of the current attempt, and all others that may deliver a late response.
        let (mut connection, mut other_connections) = (None::<Connection>, Vec::new());
        // Without DNS or a free descriptor, only the existing connections work. Where a second connection has failed
        // beside a working first one, the next attempt uses the first. From then on, so does every other attempt at a
        // connected node, because a wait at each node in turn could outlast the lease.
        let (mut lane, mut failed_bypasses) = (Lane::Main, BTreeSet::new());
        loop {
            let now = Instant::now();
            call.suspended_time = state::uptime().saturating_sub(start_uptime + (now - call.started_at));
            // The call times out only here, after everything that has arrived was processed below.
            if queued_attempt.is_none() {
                if now >= call.wait_until {
                    for hedge in queued_hedges.drain(..).filter(|hedge| hedge.send_token.claim()) {
                        call.on_hedge_withdrawn(hedge.attempt.id);
                    }
                }
                if let Some(connection) = connection.as_ref().filter(|_| call.is_late(now)) {
                    call.is_connection_dead = connection.is_mute(now) || connection.is_dead();
                    if connection.is_overdue(now) {
                        self.replace_mute_connections(now);
                    }
                }
                if let Some(attempt) = call.next_attempt(now)? {
                    if let Some(alive_since) = attempt.alive_since {
                        self.retire_connections(&attempt.endpoint, call.endpoint_index, alive_since);
                    }
                    let should_alternate = lane == Lane::Bypass && !failed_bypasses.is_empty();
                    let needs_first = failed_bypasses.remove(&attempt.endpoint)
                        || (should_alternate && self.is_connected(&attempt.endpoint));
                    lane = self.select_lane(call.request, !needs_first);
                    let next_connection = self.select_connection(&attempt.endpoint, lane);
                    queued_attempt = Some(enqueue_attempt(attempt, &next_connection, &inbox));
                    other_connections.retain(Connection::is_connected);
                    other_connections.extend(connection.replace(next_connection));
                }
            }
            if let Some(hedge) = call.next_hedge(now)? {
                let hedge_connection = self.select_connection(&hedge.endpoint, self.select_lane(call.request, true));
                queued_hedges.push(enqueue_attempt(hedge, &hedge_connection, &inbox));
                other_connections.push(hedge_connection);
            }
            if let Some(canaries) = call.next_canaries(now) {
                queued_canaries.clear();
                queued_canaries.extend(canaries.into_iter().map(|canary| self.enqueue_canary(canary, &inbox)));
            }
            loop {
                let check_at = queued_attempt.as_ref().map(|attempt| attempt.next_check_at);
                let wake_at = check_at.unwrap_or(call.wait_until);
                let timers = [call.hedge_at, call.canary_at];
                let wake_at = timers.into_iter().flatten().fold(wake_at, Instant::min);
                let next_notification = async {
                    tokio::select! {
                        biased;
                        notification = inbox.receive() => Some(notification),
                        () = call.wait_for_write_order() => None,
                    }
                };
                match receive_until(wake_at, next_notification).await.flatten() {
                    Some(Notification::Sent(id, sent_at)) => {
                        if queued_attempt.take_if(|queued| queued.attempt.id == id).is_some() {
                            call.on_sent(sent_at);
                        }
                    }
                    Some(Notification::Response(response)) => {
                        if let Some(reply) = call.receive(response, Instant::now())? {
                            return Ok(reply);
                        }
                    }
                    Some(Notification::Lost(id, failure)) => {
                        if let Some(unsent) = queued_attempt.take_if(|queued| queued.attempt.id == id) {
                            let has_failed = lane == Lane::Bypass && self.is_connected(&unsent.attempt.endpoint);
                            failed_bypasses.extend(has_failed.then(|| unsent.attempt.endpoint.clone()));
                        }
                        call.on_connection_failure(id, failure, Instant::now())?;
                    }
                    None => break,
                }
            }
            let Some(unsent) = &mut queued_attempt else {
                continue;
            };
            let (now, is_connected) = (Instant::now(), self.is_connected(&unsent.attempt.endpoint));
            let attempt_deadline = if is_connected {
                unsent.attempt.send_deadline
            } else {
                unsent.attempt.connect_deadline
            };
            if now < attempt_deadline {
                unsent.next_check_at = attempt_deadline;
            } else if is_connected && !call.try_take_turn(now) {
                unsent.next_check_at = call.next_recheck_at(now);
            } else if let Some(withdrawn) = queued_attempt.take_if(|attempt| attempt.send_token.claim()) {
                if is_connected {
                    failed_bypasses.extend((lane == Lane::Bypass).then(|| withdrawn.attempt.endpoint.clone()));
                    call.on_stalled(now);
                } else {
                    call.on_connection_failure(withdrawn.attempt.id, Failure::Lost(String::new()), now)?;
                }
            }
        }
    }
}

/// Puts an attempt into the send queue of a connection, which reports on it to `inbox`.
fn enqueue_attempt(mut attempt: Attempt, connection: &Connection, inbox: &Inbox<Notification>) -> QueuedAttempt {
    let body = std::mem::take(&mut attempt.body);
    let mut message = Message::new(attempt.id, body, ExpectedResponses::One, inbox.sender());
    message.response_deadline = Some(attempt.response_deadline);
    let (id, send_token) = (message.id, message.send_token.clone());
    if !connection.send(message) {
        inbox
            .sender()
            .send(Notification::Lost(id, Failure::Lost(String::new())));
    }
    QueuedAttempt {
        next_check_at: attempt.connect_deadline.min(attempt.send_deadline),
        attempt,
        send_token,
    }
}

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

/// The number of permits that a write takes.
fn write_weight(op: &str, size_bytes: usize) -> u32 {
    let has_one_key = matches!(
        op,
        "put" | "put_with_ttl" | "delete" | "compare_and_swap" | "allocate_id"
    );
    if has_one_key && size_bytes <= MAX_LIGHT_WRITE_BYTES {
        1
    } else {
        HEAVY_WRITE_WEIGHT
    }
}

fn time_left(deadline: Instant) -> Duration {
    deadline
        .saturating_duration_since(Instant::now())
        .max(Duration::from_millis(1))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::task::unconstrained;
    use tokio::time::{advance, timeout};

    use super::*;
    use crate::key::KeySource;
    use crate::watch::tests::{hold_clock, start_two_nodes, FakeNode, CLUSTER_ID};
    use crate::window::MAX_WINDOW_PERMITS;
    use crate::wire::zmtp::tests::{accept, listen, with_timeout, WAIT_LIMIT};

    fn dispatcher(names: &[&str], timeout: Duration) -> Arc<Dispatcher> {
        let endpoints = Endpoints::parse(&names.join(",")).unwrap();
        let keyring = Keyring::new(KeySource::Nothing).unwrap();
        Arc::new(Dispatcher::new(endpoints, keyring, timeout, "session"))
    }

    fn put(dispatcher: &Dispatcher) -> Request {
        dispatcher.request("put", vec!["/k".into(), Value::Binary(b"v".to_vec())])
    }

    async fn start_node(timeout: Duration) -> (Arc<Dispatcher>, FakeNode) {
        let node = FakeNode::start().await;
        (dispatcher(&[&node.endpoint], timeout), node)
    }

    async fn renew(dispatcher: &Dispatcher) {
        let renewal = dispatcher.request("lease_keep_alive", Vec::new());
        dispatcher.execute(renewal).await.unwrap();
    }

    #[tokio::test]
    async fn cancelled_write_is_not_sent_later() {
        let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
        let mut cancelled_put = Box::pin(dispatcher.call(put(&dispatcher)));
        assert!((&mut cancelled_put).now_or_never().is_none());
        drop(cancelled_put);
        let serve = async {
            let request = with_timeout(node.next()).await;
            assert_eq!(request.op, "get");
            node.respond(request.id, Vec::new()).await;
        };
        let read = dispatcher.call(dispatcher.request("get", vec!["/k".into()]));
        assert_eq!(tokio::join!(read, serve).0.unwrap().cluster_id, CLUSTER_ID);
        assert_eq!(node.drain(&dispatcher).await, [""; 0]);
    }

    #[tokio::test]
    async fn only_first_write_after_idle_time_refreshes_the_revision() {
        let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
        dispatcher.endpoints.is_revision_old(Instant::now());
        tokio::time::pause();
        advance(Duration::from_secs(600)).await;
        tokio::time::resume();
        let mut ops = Vec::new();
        let serve = async {
            while ops.iter().filter(|op| *op == "put").count() < 2 {
                let request = with_timeout(node.next()).await;
                node.respond(request.id, Vec::new()).await;
                ops.push(request.op);
            }
        };
        let writes = async {
            dispatcher.execute(put(&dispatcher)).await.unwrap();
            dispatcher.execute(put(&dispatcher)).await.unwrap();
        };
        tokio::join!(writes, serve);
        ops.retain(|op| op != "members");
        assert_eq!(ops, ["range", "put", "put"]);
    }

    /// Runs one put per round-trip time, each after a minute without a write, and returns which puts succeeded.
    async fn put_after_idle_times(round_trips_ms: &[u64]) -> Vec<bool> {
        let _clock_guard = hold_clock();
        let (dispatcher, mut node) = start_node(Duration::from_millis(500)).await;
        let mut successes = Vec::new();
        for &round_trip_ms in round_trips_ms {
            advance(Duration::from_secs(62)).await;
            // Leaves only the refresh to precede the put.
            dispatcher.endpoints.should_discover_members(Instant::now());
            let preparation_timeout = dispatcher.endpoints.preparation_timeout(true, dispatcher.timeout);
            let client = dispatcher.clone();
            let write = tokio::spawn(async move { client.execute(put(&client)).await });
            let deadline = Instant::now() + dispatcher.timeout;
            let mut request = with_timeout(node.next()).await;
            if request.op == "range" {
                advance(preparation_timeout + Duration::from_millis(2)).await;
                request = node.expect_request("put").await;
            }
            advance(Duration::from_millis(round_trip_ms)).await;
            if Instant::now() < deadline {
                node.respond(request.id, Vec::new()).await;
            }
            successes.push(write.await.unwrap().is_ok());
        }
        successes
    }

    #[tokio::test(start_paused = true)]
    async fn refresh_on_slow_link_leaves_time_for_the_write() {
        assert_eq!(put_after_idle_times(&[300, 300, 300]).await, [true; 3]);
        assert_eq!(
            put_after_idle_times(&[1, 300, 300, 300]).await,
            [true, false, true, true]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn slow_read_shortens_the_next_preparation() {
        let _clock_guard = hold_clock();
        let (dispatcher, mut node) = start_node(Duration::from_millis(500)).await;
        let client = dispatcher.clone();
        let read = tokio::spawn(async move { client.execute(client.request("range", empty_range_arguments())).await });
        let id = node.expect_request("range").await.id;
        advance(Duration::from_millis(300)).await;
        node.respond(id, Vec::new()).await;
        assert!(read.await.unwrap().is_ok());
        for is_write in [false, true] {
            let timeout = dispatcher.endpoints.preparation_timeout(is_write, dispatcher.timeout);
            assert_eq!(timeout, Duration::from_millis(100));
        }
    }

    /// Starts 2,000 copies of a write, and counts those that get a serial while no response arrives.
    async fn count_admitted(op: &'static str, arguments: Arguments) -> u64 {
        let (dispatcher, _node) = start_node(WAIT_LIMIT).await;
        let request = dispatcher.request(op, arguments);
        let mut writes: Vec<_> = (0..2_000)
            .map(|_| Box::pin(unconstrained(dispatcher.run_attempts(&request, None, None))))
            .collect();
        assert!(writes.iter_mut().all(|write| write.now_or_never().is_none()));
        drop(writes);
        assert!(
            !dispatcher.write_window.has_backlog(),
            "cancelled writes free the window"
        );
        dispatcher.session.low_water() - 1
    }

    #[tokio::test]
    async fn in_flight_limit_admits_more_small_writes_than_large_writes() {
        let put = |bytes| vec!["/k".into(), Value::Binary(vec![0; bytes])];
        assert_eq!(count_admitted("put", put(MAX_LIGHT_WRITE_BYTES - 2)).await, 1_024);
        assert_eq!(count_admitted("put", put(MAX_LIGHT_WRITE_BYTES - 1)).await, 256);
        assert_eq!(count_admitted("delete", vec!["/k".into()]).await, 1_024);
        assert_eq!(count_admitted("delete_prefix", vec!["/k".into()]).await, 256);
    }

    /// `execute` runs its timers on the paused clock of this test, whereas `call` would use the I/O thread's clock.
    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_time_out_if_all_endpoints_hang() {
        // The kernel accepts the connections, but no greeting is ever sent.
        let listeners = [listen().await, listen().await, listen().await];
        let names = listeners.each_ref().map(|(_, name)| &**name);
        let dispatcher = dispatcher(&names, Duration::from_millis(500));
        let started_at = Instant::now();
        let tasks: Vec<_> = (0..1_000)
            .map(|_| {
                let dispatcher = dispatcher.clone();
                tokio::spawn(async move { dispatcher.execute(put(&dispatcher)).await.unwrap_err() })
            })
            .collect();
        for task in tasks {
            let error = timeout(WAIT_LIMIT, task).await.expect("a request hangs").unwrap();
            let is_overloaded = error.reason() == Some(Reason::Overloaded);
            assert!(
                is_overloaded || error.message().starts_with("no connection to"),
                "{error}"
            );
        }
        let elapsed = started_at.elapsed();
        assert!(elapsed < Duration::from_secs(3), "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn request_with_short_timeout_does_not_wait_for_cluster_discovery() {
        let listeners = [listen().await, listen().await];
        let names = listeners.each_ref().map(|(_, name)| &**name);
        let dispatcher = dispatcher(&names, WAIT_LIMIT);
        let mut long_call = Box::pin(dispatcher.execute(put(&dispatcher)));
        assert!((&mut long_call).now_or_never().is_none());
        let mut short_call = put(&dispatcher);
        short_call.timeout = Duration::from_millis(50);
        let started_at = Instant::now();
        let short_call = dispatcher.execute(short_call);
        let error = tokio::select! {
            _ = long_call => panic!("the long request completed without a node"),
            result = short_call => result.unwrap_err(),
        };
        assert_eq!(error.reason(), Some(Reason::NoConnection));
        let elapsed = started_at.elapsed();
        assert!(elapsed < Duration::from_millis(500), "{elapsed:?}");
    }

    #[test]
    fn slow_dns_lookup_is_reported_and_outlives_its_request() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            // Lookups wait for the only blocking thread.
            let (lookup_guard, release_signal) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || release_signal.recv());
            let mut node = FakeNode::start().await;
            let name = node.endpoint.replace("127.0.0.1", "localhost");
            let dispatcher = dispatcher(&[&name], WAIT_LIMIT);
            let mut request = put(&dispatcher);
            request.timeout = Duration::from_secs(1);
            let error = dispatcher.execute(request).await.unwrap_err();
            assert_eq!(error.reason(), Some(Reason::NoConnection));
            assert!(error.message().contains(&format!("DNS lookup of {name}")), "{error}");

            drop(lookup_guard);
            node.connection = Some(with_timeout(accept(&node.listener)).await);
            tokio::spawn(async move {
                loop {
                    let id = node.next().await.id;
                    node.respond(id, Vec::new()).await;
                }
            });
            dispatcher.execute(put(&dispatcher)).await.unwrap();
        });
    }

    /// The delay of a client's first hedge, and the resolution of Tokio's timers.
    const FIRST_HEDGE_DELAY: Duration = Duration::from_millis(251);

    #[tokio::test(start_paused = true)]
    async fn successful_hedge_completes_the_request_and_moves_the_client() {
        let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
        let nodes = async {
            node.expect_request("put").await;
            advance(FIRST_HEDGE_DELAY).await;
            other_node.serve("put", Vec::new()).await;
        };
        let started_at = Instant::now();
        let (result, ()) = tokio::join!(dispatcher.execute(put(&dispatcher)), nodes);
        assert_eq!(result.unwrap().endpoint_index, 1);
        assert_eq!(dispatcher.endpoints.preferred_index(), 1);
        assert_eq!(started_at.elapsed(), FIRST_HEDGE_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn hedge_of_a_rejected_write_is_never_sent() {
        let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
        let mut request = put(&dispatcher);
        request.timeout = Duration::from_secs(1);
        let first_node = async {
            let attempt = node.expect_request("put").await;
            // The hedge waits for the handshake of the other node.
            advance(FIRST_HEDGE_DELAY).await;
            node.drain(&dispatcher).await;
            node.send(attempt.id, 1, Vec::new()).await;
            node.drain(&dispatcher).await;
            advance(Duration::from_secs(1)).await;
        };
        let (result, ()) = tokio::join!(dispatcher.execute(request), first_node);
        assert_eq!(result.unwrap_err().reason(), Some(Reason::Refused));
        assert_eq!(other_node.drain(&dispatcher).await, [""; 0]);
    }

    #[tokio::test]
    async fn garbage_responses_cause_a_bounded_number_of_reconnects() {
        let (listener, endpoint) = listen().await;
        let mut count = 0;
        let serve_garbage = async {
            loop {
                let (mut writer, mut reader) = accept(&listener).await;
                count += 1;
                while reader.receive().await.is_ok() && writer.send(b"\xc1\xff what?").await.is_ok() {}
            }
        };
        let dispatcher = dispatcher(&[&endpoint], Duration::from_millis(1_500));
        let started_at = Instant::now();
        let error = tokio::select! {
            result = with_timeout(dispatcher.call(put(&dispatcher))) => result.unwrap_err(),
            never = serve_garbage => never,
        };
        assert!(
            matches!(error, Error::Uncertain(_)),
            "the peer may have applied the write: {error}"
        );
        assert!(started_at.elapsed() >= Duration::from_millis(1_500));
        assert!((2..30).contains(&count), "{count} connections");
    }

    #[tokio::test]
    async fn maximum_timeout_does_not_overflow() {
        let (dispatcher, mut node) = start_node(Duration::MAX).await;
        let (result, ()) = tokio::join!(dispatcher.call(put(&dispatcher)), node.serve("put", Vec::new()));
        assert_eq!(result.unwrap().revision, 4);
    }

    #[tokio::test]
    async fn full_send_queue_is_not_a_connection_failure() {
        let (dispatcher, node) = start_node(Duration::from_millis(500)).await;
        let (connection, mut inbox) = (dispatcher.connection(&node.endpoint.into()), Inbox::new());
        // More data than the kernel buffers for a node that does not read.
        let message = Message::new(0, vec![0; 64 << 20], ExpectedResponses::Nothing, inbox.sender());
        assert!(connection.send(message));
        let _link = accept(&node.listener).await;
        let notification = crate::connection::tests::next(&mut inbox).await;
        assert!(matches!(notification, Notification::Sent(..)));
        let error = dispatcher.call(put(&dispatcher)).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::Overloaded), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn renewal_uses_a_second_connection_only_behind_a_backlog() {
        let _clock_guard = hold_clock();
        for (weight, size_bytes, has_backlog) in [(16, 64 << 10, false), (17, 0, true), (1, 65 << 10, true)] {
            let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
            node.drain(&dispatcher).await;
            let _unread_link = node.connection.take_if(|_| has_backlog);
            let _writes = dispatcher.write_window.acquire(weight, size_bytes).await;
            tokio::join!(renew(&dispatcher), node.serve("lease_keep_alive", Vec::new()));
        }
    }

    /// New connections are refused or hang, as when the process has no free descriptor or DNS is down.
    #[tokio::test]
    async fn renewal_uses_the_first_connection_if_no_second_opens() {
        for is_refused in [true, false] {
            let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
            node.drain(&dispatcher).await;
            if is_refused {
                node.listener = listen().await.0;
            }
            let _writes = dispatcher.write_window.acquire(17, 0).await;
            tokio::join!(renew(&dispatcher), node.serve("lease_keep_alive", Vec::new()));
        }
    }

    #[tokio::test]
    async fn renewal_does_not_await_a_second_connection_at_each_node() {
        let mut nodes = futures_util::future::join_all((0..5).map(|_| FakeNode::start())).await;
        let names: Vec<&str> = nodes.iter().map(|node| &*node.endpoint).collect();
        let dispatcher = dispatcher(&names, Duration::from_secs(5));
        for node in &mut nodes {
            node.drain(&dispatcher).await;
        }
        let _writes = dispatcher.write_window.acquire(17, 0).await;
        let responses = nodes
            .iter_mut()
            .map(|node| Box::pin(node.serve("lease_keep_alive", Vec::new())));
        let _ = tokio::join!(renew(&dispatcher), futures_util::future::select_all(responses));
    }

    #[tokio::test]
    async fn renewal_returns_to_a_second_connection_that_opens_late() {
        let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
        node.drain(&dispatcher).await;
        let _writes = dispatcher.write_window.acquire(17, 0).await;
        let serve = async {
            node.expect_request("lease_keep_alive").await;
            let second_link = with_timeout(accept(&node.listener)).await;
            let _first_link = node.connection.replace(second_link);
            node.serve("lease_keep_alive", Vec::new()).await;
        };
        tokio::join!(renew(&dispatcher), serve);
    }

    /// The node acknowledges the requests but never responds, like a proxy that has lost its other connection.
    #[tokio::test(start_paused = true)]
    async fn renewal_moves_to_a_new_connection_and_accepts_a_late_response() {
        let _clock_guard = hold_clock();
        let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
        let serve = async {
            let id = node.expect_request("lease_keep_alive").await.id;
            advance(Duration::from_millis(1_010)).await;
            node.expect_request("lease_keep_alive").await;
            advance(Duration::from_millis(1_510)).await;
            let mut new_link = with_timeout(accept(&node.listener)).await;
            with_timeout(new_link.1.receive()).await.unwrap();
            node.respond(id, Vec::new()).await;
            new_link
        };
        tokio::join!(renew(&dispatcher), serve);
    }

    fn skip_discovery(dispatcher: &Dispatcher) {
        dispatcher.endpoints.should_discover_members(Instant::now());
    }

    /// Starts a put, which the node reads without responding, and returns its request ID.
    async fn ignore_put(dispatcher: &Arc<Dispatcher>, node: &mut FakeNode, timeout: Duration) -> u64 {
        let (client, mut request) = (dispatcher.clone(), put(dispatcher));
        request.timeout = timeout;
        skip_discovery(dispatcher);
        tokio::spawn(async move { client.execute(request).await });
        node.expect_request("put").await.id
    }

    /// Whether the client has no reason to replace the connection that the node has accepted.
    fn is_connection_trusted(dispatcher: &Dispatcher, node: &FakeNode) -> bool {
        let connection = dispatcher.connection(&node.endpoint.as_str().into());
        !connection.is_overdue(Instant::now())
    }

    #[tokio::test(start_paused = true)]
    async fn request_after_an_overdue_response_uses_a_new_connection() {
        let _clock_guard = hold_clock();
        for (timeout_ms, due_ms) in [(5, 2_000), (500, 2_000), (1_900, 2_900), (5_000, 6_000)] {
            let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
            ignore_put(&dispatcher, &mut node, Duration::from_millis(timeout_ms)).await;
            advance(Duration::from_millis(due_ms - 1)).await;
            assert!(is_connection_trusted(&dispatcher, &node));
            advance(Duration::from_millis(1)).await;
            let _mute_link = node.accept_replacement(&dispatcher).await;
            skip_discovery(&dispatcher);
            let (result, ()) = tokio::join!(dispatcher.execute(put(&dispatcher)), node.serve("put", Vec::new()));
            result.unwrap();
        }
    }

    /// The listener completes no handshake, like a frozen node.
    #[tokio::test(start_paused = true)]
    async fn frozen_node_keeps_its_connection() {
        let _clock_guard = hold_clock();
        let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
        for _ in 0..10 {
            ignore_put(&dispatcher, &mut node, Duration::from_millis(500)).await;
            advance(Duration::from_secs(1)).await;
        }
        assert!(!is_connection_trusted(&dispatcher, &node));

        // A response shows that the replacement is not needed.
        node.drain(&dispatcher).await;
        assert!(is_connection_trusted(&dispatcher, &node));
    }

    #[tokio::test(start_paused = true)]
    async fn write_with_a_long_timeout_leaves_a_mute_connection() {
        let _clock_guard = hold_clock();
        let (dispatcher, mut node) = start_node(MAX_REQUEST_TIMEOUT).await;
        let serve = async {
            node.expect_request("put").await;
            advance(Duration::from_secs(62)).await;
            let _mute_link = node.accept_replacement(&dispatcher).await;
            advance(Duration::from_secs(1)).await;
            node.serve("put", Vec::new()).await;
        };
        tokio::join!(dispatcher.execute(put(&dispatcher)), serve).0.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn late_response_keeps_the_connection() {
        let _clock_guard = hold_clock();
        let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
        let id = ignore_put(&dispatcher, &mut node, Duration::from_millis(100)).await;
        advance(Duration::from_millis(1_500)).await;
        node.respond(id, Vec::new()).await;
        node.drain(&dispatcher).await;
        advance(Duration::from_secs(3)).await;
        assert!(is_connection_trusted(&dispatcher, &node));
    }

    #[tokio::test(start_paused = true)]
    async fn older_call_keeps_the_connection_unless_it_waits_for_a_lock() {
        let _clock_guard = hold_clock();
        for op in ["get", "lock"] {
            let (dispatcher, mut node) = start_node(Duration::from_secs(20)).await;
            let client = dispatcher.clone();
            let request = client.request(op, vec!["/k".into(), 1.into(), 20_000.into()]);
            tokio::spawn(async move { client.execute(request).await });
            node.expect_request(op).await;
            ignore_put(&dispatcher, &mut node, Duration::from_millis(100)).await;
            advance(Duration::from_secs(3)).await;
            assert_eq!(is_connection_trusted(&dispatcher, &node), op == "get");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn write_on_a_new_connection_does_not_overtake_one_on_the_mute_connection() {
        let _clock_guard = hold_clock();
        let (dispatcher, mut node) = start_node(WAIT_LIMIT).await;
        dispatcher.session.observe_revision(CLUSTER_ID, 4);
        ignore_put(&dispatcher, &mut node, Duration::from_millis(100)).await;
        advance(Duration::from_millis(1_900)).await;
        ignore_put(&dispatcher, &mut node, WAIT_LIMIT).await;
        advance(Duration::from_millis(100)).await;
        let _mute_link = node.accept_replacement(&dispatcher).await;
        skip_discovery(&dispatcher);
        let client = dispatcher.clone();
        tokio::spawn(async move { client.execute(client.request("delete", vec!["/k".into()])).await });
        assert_eq!(with_timeout(node.next()).await.op, "put");
        assert_eq!(with_timeout(node.next()).await.op, "delete");
    }

    #[tokio::test]
    async fn connection_is_not_retired_during_its_handshake() {
        let (_listener, endpoint) = listen().await;
        let dispatcher = dispatcher(&[&endpoint], WAIT_LIMIT);
        dispatcher.connection(&endpoint.as_str().into());
        dispatcher.retire_connections(&endpoint, 0, Instant::now() + WAIT_LIMIT);
        assert_eq!(lock_mutex(&dispatcher.connections)[&*endpoint].len(), 1);
    }

    #[tokio::test]
    async fn lease_renewal_does_not_wait_behind_reads() {
        let dispatcher = dispatcher(&["a:1"], WAIT_LIMIT);
        let _reads = dispatcher.read_window.acquire(MAX_WINDOW_PERMITS, 0).await;
        let is_admitted = |op| {
            let request = dispatcher.request(op, Vec::new());
            dispatcher.acquire_permits(&request).now_or_never().is_some()
        };
        assert!(!is_admitted("get") && is_admitted("lease_keep_alive"));
        dispatcher.lease_renewal_permits.forget_permits(MAX_IN_FLIGHT_RENEWALS);
        assert!(!is_admitted("lease_keep_alive") && is_admitted("lease_confirm"));
    }
}
