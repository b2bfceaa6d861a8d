//! The connections of a client, by endpoint and lane.
//!
//! A connection is opened on first use, and leaves the pool when it is closed, may be dead, is mute or has a replaced
//! access key (see `connection`). Leaving the pool does not close it, because its requests and watches may still get
//! responses. A write on the next connection could overtake the writes on the old one, so the pool resets the
//! endpoint's write order when it retires or replaces a main connection.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use crate::batching::Batching;
use crate::connection::{Connection, HandshakeTimeout};
use crate::endpoints::Endpoints;
use crate::error::{Error, Reason};
use crate::io_thread::IoThread;
use crate::key::Keyring;
use crate::mutex::lock_mutex;
use crate::write_order::WriteOrder;

/// The maximum number of watches per connection. A node accepts up to 1,000.
const MAX_WATCHES_PER_CONNECTION: usize = 500;

/// By endpoint.
type HandshakeTimeouts = Mutex<HashMap<Arc<str>, HandshakeTimeout>>;

type ConnectionsByEndpoint = HashMap<Arc<str>, Vec<(Lane, Connection)>>;

/// The traffic of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    Main,
    /// Renewals, confirmations and canaries that would wait behind a backlog. A node reads its connections in turn.
    Bypass,
}

pub(crate) struct ConnectionPool {
    endpoints: Arc<Endpoints>,
    write_order: Arc<WriteOrder>,
    keyring: Arc<Keyring>,
    io_thread: IoThread,
    pub batching: Arc<Batching>,
    connections: Mutex<ConnectionsByEndpoint>,
    handshake_timeouts: HandshakeTimeouts,
    /// A frozen node drops the waiting replacements when it wakes, which must not delay the next regular connection.
    replacement_handshake_timeouts: HandshakeTimeouts,
}

impl ConnectionPool {
    pub fn new(endpoints: Arc<Endpoints>, write_order: Arc<WriteOrder>, keyring: Keyring, io_thread: IoThread) -> Self {
        ConnectionPool {
            endpoints,
            write_order,
            keyring: Arc::new(keyring),
            io_thread,
            batching: Arc::default(),
            connections: Mutex::default(),
            handshake_timeouts: Mutex::default(),
            replacement_handshake_timeouts: Mutex::default(),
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

    pub(super) fn select_connection(&self, endpoint: &Arc<str>, lane: Lane) -> Connection {
        let mut pool = lock_mutex(&self.connections);
        pool.retain(|_, connections| {
            connections.retain(|(_, connection)| !connection.is_closed() && !connection.is_key_replaced());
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

    /// Opens a replacement if a connection that a request depends on is overdue.
    ///
    /// Other overdue connections get none, or a client that has left a frozen node would keep connecting to it.
    pub fn prepare_replacement(&self, endpoint: &Arc<str>, connection: &Connection, now: Instant) {
        if connection.is_overdue(now) {
            self.ensure_replacement(endpoint, connection, now);
        }
    }

    /// Stops using the mute connections. They stay open for their requests and watches.
    ///
    /// Must not be called between the admission of a write and its first attempt, which would then overtake the writes
    /// on the old connection.
    pub fn replace_mute_connections(&self, now: Instant) {
        for (endpoint, connections) in lock_mutex(&self.connections).iter_mut() {
            for (lane, connection) in connections {
                if !connection.is_mute(now) {
                    continue;
                }

                let replacement = self.ensure_replacement(endpoint, connection, now);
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

    /// Makes the connections overdue that have delivered nothing since a time.
    pub fn suspect_connections(&self, alive_since: Instant) {
        let now = Instant::now();
        for (_, connection) in lock_mutex(&self.connections).values().flatten() {
            if connection.is_connected() && connection.alive_at() < alive_since {
                connection.mark_overdue(now);
            }
        }
    }

    pub(super) fn is_connected(&self, endpoint: &str) -> bool {
        let pool = lock_mutex(&self.connections);
        pool.get(endpoint)
            .is_some_and(|connections| connections.iter().any(|(_, connection)| connection.is_connected()))
    }

    /// Adds the pending DNS lookups to the error of a request that found no connection.
    pub(super) fn explain_slow_dns(&self, error: Error) -> Error {
        let Error::Rejected(Reason::NoConnection, message) = &error else {
            return error;
        };

        let mut delayed_names = self.endpoints.names();
        let pool = lock_mutex(&self.connections);
        let is_delayed = |(_, connection): &(Lane, Connection)| connection.is_delayed_by_dns();
        delayed_names.retain(|name| pool.get(name).into_iter().flatten().any(is_delayed));
        if delayed_names.is_empty() {
            return error;
        }

        let names = delayed_names.join(", ");
        let message = format!("{message}; the DNS lookup of {names} is still running: retry, or check the nameservers");
        Error::Rejected(Reason::NoConnection, message)
    }

    #[cfg(test)]
    pub(super) fn connection_count(&self, endpoint: &str) -> usize {
        lock_mutex(&self.connections)[endpoint].len()
    }
}
