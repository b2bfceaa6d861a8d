//! Request I/O. The decisions about retries are in the `call` module.
//!
//! A request passes through these parts:
//!
//! 1. `discovery` determines the cluster, and refreshes the members and the revision if they are old.
//! 2. `admission` holds the request until it is within the client's concurrency limits.
//! 3. `call_driver` sends its attempts, on the connections of the `connection_pool`.
//!
//! Any thread may use `Dispatcher::call`. The other async methods run on the client's I/O thread.

mod admission;
mod call_driver;
mod connection_pool;
mod discovery;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout_at, Instant};

use crate::call::{Call, OperationTraits, Reply, Request, CONNECT_TIMEOUT};
use crate::check_state::WatchChecks;
use crate::consistency::Consistency;
use crate::endpoints::Endpoints;
use crate::error::{Error, Reason, Result};
use crate::io_thread::IoThread;
use crate::key::Keyring;
use crate::session::Session;
use crate::state;
use crate::wire::{payload_bytes, Arguments};
use crate::write_order::{QueuePosition, WriteOrder};
use admission::{Admission, Permits};
use call_driver::CallDriver;
use connection_pool::{ConnectionPool, Lane};

/// The maximum timeout, 24 days. Much longer deadlines could overflow the clock.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 24 * 60 * 60);
/// The delay before retrying a request that a node of another cluster rejected.
const CLUSTER_MISMATCH_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The connections, the session and the settings of a client.
pub(crate) struct Dispatcher {
    pub io_thread: IoThread,
    pub session: Session,
    pub endpoints: Arc<Endpoints>,
    pub watch_checks: WatchChecks,
    pub timeout: Duration,
    pub pool: ConnectionPool,
    admission: Admission,
    write_order: Arc<WriteOrder>,
    /// Held during cluster discovery. Contains the time and the result of the last attempt.
    last_discovery: tokio::sync::Mutex<Option<(Instant, Result<()>)>>,
}

impl fmt::Debug for Dispatcher {
    /// Prints only the endpoints, because applications log structs that contain a client.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.endpoints.names().join(","))
    }
}

impl Dispatcher {
    pub fn new(endpoints: Endpoints, keyring: Keyring, timeout: Duration) -> Dispatcher {
        let timeout = timeout.min(MAX_REQUEST_TIMEOUT);
        let io_thread = IoThread::default();
        let endpoints = Arc::new(endpoints);
        let write_order = Arc::new(WriteOrder::default());
        let pool = ConnectionPool::new(endpoints.clone(), write_order.clone(), keyring, io_thread.clone());
        Dispatcher {
            io_thread,
            session: Session::new(),
            endpoints,
            watch_checks: WatchChecks::default(),
            timeout,
            pool,
            admission: Admission::new(timeout),
            write_order,
            last_discovery: tokio::sync::Mutex::default(),
        }
    }

    /// Creates a request with this client's timeout. The application's reads replace the consistency level.
    pub fn request(&self, op: &'static str, arguments: Arguments) -> Request {
        Request {
            op,
            arguments,
            timeout: self.timeout,
            consistency: Consistency::Session,
            cluster_id: 0,
            is_single_attempt: false,
        }
    }

    /// Submits a request to the I/O thread and waits for its outcome.
    pub async fn call(self: &Arc<Self>, request: Request) -> Result<Reply> {
        let dispatcher = self.clone();
        let make_future = || async move {
            let is_write = request.traits().is_write;
            let reply = dispatcher.execute(request).await?;
            let uncollected_result = is_write.then(|| dispatcher.pool.batching.track_result());
            Ok((reply, uncollected_result))
        };
        let (reply, _collected_result) = self.io_thread.run(make_future).await?;
        Ok(reply)
    }

    /// Runs a request, after determining which cluster to use if necessary.
    ///
    /// The rare steps are boxed to keep the future small, because every put and get allocates one.
    pub async fn execute(&self, mut request: Request) -> Result<Reply> {
        let started_at = Instant::now();
        let deadline = started_at + request.timeout;
        let traits = request.traits();
        let mut queue_position = None;
        if traits.is_write {
            queue_position = Some(self.write_order.enqueue(payload_bytes(&request.arguments)));
        }

        let preparation_deadline = || started_at + self.endpoints.preparation_timeout(traits.is_write, request.timeout);
        // `is_revision_old` comes first, because the client's first request of any kind starts its timer.
        if self.endpoints.is_revision_old(started_at) && traits.is_write && self.endpoints.is_cluster_known() {
            Box::pin(self.refresh_revision(preparation_deadline())).await;
        }
        let may_wait = self.select_lane(traits) == Lane::Main;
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
                return result.map_err(|error| self.pool.explain_slow_dns(error));
            };

            // The request had no effect. A retry may go to another endpoint, or to another cluster.
            let has_switched_cluster = request.cluster_id != 0 && request.cluster_id != self.session.cluster_id();
            // Retry only if there is time for a response. Otherwise a rejected write would become Uncertain.
            if has_switched_cluster || time_left(deadline) <= 2 * CLUSTER_MISMATCH_RETRY_DELAY {
                return result;
            }
            sleep(CLUSTER_MISMATCH_RETRY_DELAY).await;
        }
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
        let started_at = Instant::now();
        let start_uptime = state::uptime();
        let deadline = started_at + request.timeout;
        self.pool.replace_mute_connections(started_at);

        let admission = async {
            let acquire_permits = || self.admission.acquire_permits(request, &self.session);
            match &queue_position {
                Some(position) => position.admit(acquire_permits(), endpoints).await,
                None => acquire_permits().await,
            }
        };
        let permits = timeout_at(deadline, admission).await.ok();
        let Some(Permits {
            window_permit,
            fixed_permit: _fixed_permit,
            write,
        }) = permits.filter(|permits| !permits.is_too_late(deadline))
        else {
            let message = "the request was not sent: this client has too many requests in flight".to_owned();
            return Err(Error::Rejected(Reason::Overloaded, message));
        };

        let mut call = Call::new(&self.session, endpoints, request, write, connect_timeout, started_at);
        call.queue_position = queue_position;
        let admitted_at = Instant::now();
        let result = CallDriver::new(self, &mut call, start_uptime).run().await;
        if let Some(permit) = window_permit {
            permit.record_latency(admitted_at.elapsed(), result.is_err());
        }
        result
    }

    fn select_lane(&self, traits: OperationTraits) -> Lane {
        if traits.is_renewal && self.admission.has_backlog() {
            Lane::Bypass
        } else {
            Lane::Main
        }
    }
}

fn time_left(deadline: Instant) -> Duration {
    deadline
        .saturating_duration_since(Instant::now())
        .max(Duration::from_millis(1))
}

#[cfg(test)]
mod tests;
