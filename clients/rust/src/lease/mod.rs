//! Leases and locks that a task on the client's I/O thread keeps alive.
//!
//! ```text
//! last renewal      2/5 TTL: Suspended     2/3 TTL: Lost               TTL: the lease can expire
//! ├─────────────────┼──────────────────────┼───────────────────────────┤
//!                                          time to stop dependent work
//! ```
//!
//! The nodes measure the TTL from when they receive a renewal, and the client from before it sends the renewal. The
//! client therefore always detects the loss first, unless its process is paused. Fencing covers that case: a
//! transaction conditioned on [`Lock::fence`] does not apply its `then` branch once the lock has expired.
//!
//! TTLs do not advance while the cluster cannot commit. If a renewal is still missing when the next one starts, the
//! client therefore also *confirms* the lease with a read. A remaining time R, requested at time s, postpones the loss
//! as a renewal at s + R - TTL would, so the last third of the TTL always remains. The lease stays suspended.

mod lock;
mod lock_key;
mod observer;

use std::fmt;
use std::future::{poll_fn, Future};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rmpv::Value;
use tokio::sync::{oneshot, Notify};
use tokio::time::{sleep, sleep_until, timeout, Instant};

use crate::call::Request;
use crate::client::{check_renewal_reply, milliseconds, Client};
use crate::error::{Error, Reason, Result};
use crate::mutex::lock_mutex;
use crate::pacing::{Pacing, LAST_TURN};
use crate::state::{deadline_after, uptime, State};
use crate::wire::Arguments;

pub use lock::{Lock, LockRequest};
pub use observer::Observer;

const TTL_MIN: Duration = Duration::from_millis(100);
/// The number of renewals per TTL.
const RENEWALS_PER_TTL: u32 = 5;
/// The delay after a failed attempt. It is short because the TTL keeps running.
const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The pause before a failed revocation, or a failed removal of a lock's key, is retried.
const REVOKE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The limit for these retries, which keep the client's connections open. After a longer outage, the lease expires by
/// its TTL.
const REVOKE_RETRY_WINDOW: Duration = Duration::from_secs(3600);
/// The interval between clock checks. Timers stop while the machine is suspended, but a lease's TTL does not.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A lease that a background task renews. Created by [`Client::lease`].
///
/// The keys attached to the lease are deleted when it is released or dropped, or when it expires after a crash. The
/// renewals run on the client's I/O thread, so they continue while the application's runtime is busy or blocked.
///
/// Call [`Lease::release`] before the process exits. A dropped lease is revoked by the background task, which may not
/// get to run during shutdown.
///
/// ```no_run
/// # async fn serve() {}
/// # async fn example(store: danube_raft_client::Client) -> danube_raft_client::Result<()> {
/// let lease = store.lease(std::time::Duration::from_secs(30)).await?;
/// store.put("/brokers/b1", "10.0.0.7:6650").lease(lease.id()).await?;
/// lease.hold(serve()).await?;
/// lease.release().await
/// # }
/// ```
#[must_use = "the lease is revoked when it is dropped"]
pub struct Lease {
    shared: Arc<SharedLease>,
    /// Signals the background task when the lease is dropped.
    _drop_guard: oneshot::Sender<()>,
}

impl fmt::Debug for Lease {
    /// Prints only the ID, because applications log structs that contain a lease.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Lease({})", self.id())
    }
}

/// Identifies a lease. The cluster ID is needed because another cluster may use the same lease ID.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseId {
    pub id: u64,
    cluster_id: u64,
}

/// The state shared between a lease and its background task.
#[derive(Debug)]
struct SharedLease {
    client: Client,
    lease_id: LeaseId,
    ttl: Duration,
    renewal: Mutex<RenewalState>,
    /// Notified only when the lease is lost.
    loss_signal: Notify,
    lock_turns: lock_key::Turns,
}

#[derive(Debug)]
struct RenewalState {
    /// When the last successful renewal request started.
    started_at: Duration,
    /// The lease cannot expire before this time, according to its renewals and confirmations.
    earliest_expiry: Duration,
    /// Why the lease was lost. Never cleared, because the owner may already have observed the loss.
    loss_reason: Option<String>,
    /// The error of the last renewal, if it has found another cluster.
    cluster_mismatch: Option<String>,
    /// Whether the lease no longer exists on the nodes.
    is_deleted: bool,
}

impl Client {
    /// Grants a lease and renews it in the background until it is released, dropped or lost.
    ///
    /// If the future is dropped after its first poll, the grant still completes, and the lease is then revoked.
    ///
    /// # Errors
    /// Returns [`Reason::InvalidArgument`] if `ttl` is less than 100 ms, or another [`Error`] if the request fails.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease> {
        if ttl < TTL_MIN {
            return Err(Error::invalid(format!(
                "invalid lease TTL {ttl:?}: automatic renewal requires at least {TTL_MIN:?}"
            )));
        }

        // The grant outlives a dropped future, because only its response has the ID that the revocation needs.
        let client = self.clone();
        let grant_job = move |result_sender| async move {
            let lease = client.start_lease(ttl, &result_sender).await;
            drop(result_sender.send(lease));
        };
        self.0.io_thread.spawn(grant_job).await
    }

    /// Grants a lease and spawns the task that renews it. `result_sender` closes if the caller is gone.
    async fn start_lease(&self, ttl: Duration, result_sender: &oneshot::Sender<Result<Lease>>) -> Result<Lease> {
        let mut started_at = uptime();
        let mut lease_id = self.grant(ttl).await?;
        while uptime().saturating_sub(started_at) > ttl / RENEWALS_PER_TTL && !result_sender.is_closed() {
            // The grant was slow, so the lease may be new or about to expire. Renew it to get a known start time.
            started_at = uptime();
            match self.keep_alive(lease_id, self.0.timeout).await {
                Ok(()) => break,
                Err(error) if error.reason() == Some(Reason::LeaseNotFound) => lease_id = self.grant(ttl).await?,
                Err(error) => return Err(error),
            }
        }

        let shared = Arc::new(SharedLease::new(self.clone(), lease_id, ttl, started_at));
        let (drop_guard, drop_signal) = oneshot::channel();
        tokio::spawn(maintain_lease(shared.clone(), drop_signal));
        Ok(Lease {
            shared,
            _drop_guard: drop_guard,
        })
    }

    pub(crate) async fn grant(&self, ttl: Duration) -> Result<LeaseId> {
        let mut reply = self
            .send_request("lease_grant", vec![milliseconds(ttl)?.into()])
            .await?;
        Ok(LeaseId {
            id: reply.result.read_u64()?,
            cluster_id: reply.cluster_id,
        })
    }

    /// Renews a lease. This runs on the I/O thread and bypasses its job queue, which may have a backlog.
    async fn keep_alive(&self, lease: LeaseId, time_limit: Duration) -> Result<()> {
        let lease_ids = Value::Array(vec![lease.id.into()]);
        let mut request = self.request_for_lease(lease, "lease_keep_alive", vec![lease_ids]);
        request.timeout = request.timeout.min(time_limit);
        check_renewal_reply(self.0.execute(request).await?, lease.id)
    }

    /// Creates a request that has no effect if the lease's cluster has been replaced.
    fn request_for_lease(&self, lease: LeaseId, op: &'static str, arguments: Arguments) -> Request {
        Request {
            cluster_id: lease.cluster_id,
            ..self.0.request(op, arguments)
        }
    }
}

impl Lease {
    /// Returns the lease ID, for use with [`crate::Put::lease`].
    #[must_use]
    pub fn id(&self) -> u64 {
        self.shared.lease_id.id
    }

    /// Returns the state of the lease, based on the time since its last renewal.
    ///
    /// The lease is [`State::Suspended`] after two fifths of its TTL and [`State::Lost`] after two thirds. While the
    /// nodes' disks are stalled, the TTL pauses, and the lease stays suspended for as long as the leader confirms that.
    #[must_use]
    pub fn state(&self) -> State {
        self.shared.state()
    }

    /// Waits until the lease is lost, and returns the cause. A lost lease never recovers; create a new lease instead.
    pub async fn lost(&self) -> Error {
        self.shared.lost().await
    }

    /// Runs `work` while the lease is held, and cancels it if the lease is lost.
    ///
    /// # Errors
    /// Returns [`Reason::LeaseNotFound`] if the lease is lost before `work` completes.
    pub async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.shared.hold(work).await
    }

    /// Revokes the lease, which deletes its keys.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails. After a transient error, a background task retries for up to an hour.
    pub async fn release(self) -> Result<()> {
        self.shared.mark_lost("it was released");
        self.shared.revoke().await
    }
}

impl SharedLease {
    /// `started_at` is when the grant or the last successful renewal started.
    fn new(client: Client, lease_id: LeaseId, ttl: Duration, started_at: Duration) -> SharedLease {
        SharedLease {
            client,
            lease_id,
            ttl,
            renewal: Mutex::new(RenewalState {
                started_at,
                earliest_expiry: started_at + ttl,
                loss_reason: None,
                cluster_mismatch: None,
                is_deleted: false,
            }),
            loss_signal: Notify::new(),
            lock_turns: lock_key::Turns::default(),
        }
    }

    fn state(&self) -> State {
        let mut renewal = lock_mutex(&self.renewal);
        let now = uptime();
        if renewal.loss_reason.is_none() && now + self.ttl / 3 >= renewal.earliest_expiry {
            let loss_threshold = 2 * self.ttl / 3;
            let default_cause = "the cluster was unavailable or this process was paused";
            let cause = renewal.cluster_mismatch.as_deref().unwrap_or(default_cause);
            renewal.loss_reason = Some(format!("it was not renewed for {loss_threshold:?}, because {cause}"));
        }

        if renewal.loss_reason.is_some() {
            State::Lost
        } else if 5 * now.saturating_sub(renewal.started_at) >= 2 * self.ttl {
            State::Suspended
        } else {
            State::Connected
        }
    }

    /// Records a successful renewal that started at `started_at`. Renewals may complete in any order.
    fn record_renewal(&self, started_at: Duration) {
        if self.state() != State::Lost {
            let mut renewal = lock_mutex(&self.renewal);
            renewal.started_at = renewal.started_at.max(started_at);
            renewal.earliest_expiry = renewal.earliest_expiry.max(started_at + self.ttl);
        }
    }

    /// Postpones the loss by the time for which the cluster's clock has paused.
    async fn confirm(&self) -> Result<()> {
        let started_at = uptime();
        let arguments = vec![self.lease_id.id.into()];
        let mut request = self.client.request_for_lease(self.lease_id, "lease_confirm", arguments);
        request.timeout = request.timeout.min(self.renewal_timeout());
        let mut reply = self.client.0.execute(request).await?;

        let remaining_time = Duration::from_millis(reply.result.read_u64()?);
        if self.state() != State::Lost {
            let mut renewal = lock_mutex(&self.renewal);
            renewal.earliest_expiry = renewal.earliest_expiry.max(started_at + remaining_time);
        }
        Ok(())
    }

    /// A later response would be useless. This timeout also leaves time to fail over from a hung node.
    fn renewal_timeout(&self) -> Duration {
        2 * self.ttl / 3
    }

    fn time_until_expiry(&self) -> Duration {
        lock_mutex(&self.renewal).earliest_expiry.saturating_sub(uptime())
    }

    /// Marks the lease as lost. The first reason is kept.
    fn mark_lost(&self, reason: &str) {
        lock_mutex(&self.renewal)
            .loss_reason
            .get_or_insert_with(|| reason.to_owned());
        self.loss_signal.notify_waiters();
    }

    fn loss_error(&self) -> Error {
        let reason = lock_mutex(&self.renewal).loss_reason.clone().unwrap_or_default();
        let message = format!("lost lease {}: {reason}", self.lease_id.id);
        Error::Rejected(Reason::LeaseNotFound, message)
    }

    async fn lost(&self) -> Error {
        let loss_signal = self.loss_signal.notified();
        if self.state() != State::Lost {
            loss_signal.await;
        }
        self.loss_error()
    }

    /// Checks the clock until the lease is lost, and then wakes the callers of `lost`.
    async fn detect_loss(&self) {
        while self.state() != State::Lost {
            let time_until_loss = self.time_until_expiry().saturating_sub(self.ttl / 3);
            let delay = if time_until_loss >= LAST_TURN {
                time_until_loss.saturating_sub(LAST_TURN)
            } else {
                // The next turn of the renewals may come too late.
                self.client.0.endpoints.with_pacing(Pacing::end_outage);
                time_until_loss
            };
            let _ = timeout(delay.clamp(Duration::from_millis(1), CLOCK_CHECK_INTERVAL), self.lost()).await;
        }
        self.loss_signal.notify_waiters();
    }

    async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let mut loss_future = pin!(self.lost());
        let mut work = pin!(work);
        poll_fn(|context| {
            // After a process pause, another event may wake the work before the timer fires.
            if self.state() == State::Lost {
                return Poll::Ready(Err(self.loss_error()));
            }
            match loss_future.as_mut().poll(context) {
                Poll::Ready(error) => Poll::Ready(Err(error)),
                Poll::Pending => work.as_mut().poll(context).map(Ok),
            }
        })
        .await
    }

    /// Whether the client has switched to another cluster since the lease was granted.
    fn is_cluster_replaced(&self) -> bool {
        let current_cluster_id = self.client.0.session.cluster_id();
        current_cluster_id != 0 && current_cluster_id != self.lease_id.cluster_id
    }

    async fn revoke(&self) -> Result<()> {
        let request = self
            .client
            .request_for_lease(self.lease_id, "lease_revoke", vec![self.lease_id.id.into()]);
        match self.client.0.call(request).await {
            Err(error) if error.reason() != Some(Reason::LeaseNotFound) => return Err(error),
            _ => lock_mutex(&self.renewal).is_deleted = true,
        }
        Ok(())
    }
}

/// Keeps a lease alive until it is lost, and then revokes it.
///
/// The owner of a lost lease needs time to stop its work, so the revocation waits until the owner drops the lease or
/// the full TTL has elapsed.
async fn maintain_lease(shared: Arc<SharedLease>, mut drop_signal: oneshot::Receiver<()>) {
    tokio::select! {
        _ = &mut drop_signal => {}
        _ = join(shared.detect_loss(), shared.hold(keep_renewing(&shared))) => {
            let _ = timeout(shared.time_until_expiry(), drop_signal).await;
        }
    }
    shared.mark_lost("it was dropped");

    // A TTL does not run while the cluster has no leader. Without retries, the lease would block its lock after an
    // outage.
    let deadline = Instant::now() + REVOKE_RETRY_WINDOW;
    while !lock_mutex(&shared.renewal).is_deleted && !shared.is_cluster_replaced() && Instant::now() < deadline {
        match shared.revoke().await {
            Err(error) if error.is_transient() => sleep(REVOKE_RETRY_DELAY).await,
            _ => return,
        }
    }
}

/// Starts renewals at a fixed rate. If each waited for its predecessor, a slow disk would count twice against the TTL.
async fn keep_renewing(shared: &SharedLease) {
    let interval = shared.ttl / RENEWALS_PER_TTL;
    let mut started_at = lock_mutex(&shared.renewal).started_at;
    let mut next_renewal_at = deadline_after((started_at + interval).saturating_sub(uptime()));
    let mut renewals = FuturesUnordered::new();
    let mut confirmations = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(()) = renewals.next() => {}
            // A failed confirmation proves nothing.
            Some(_) = confirmations.next() => {}
            () = sleep_until(next_renewal_at) => {
                let is_renewal_missing = lock_mutex(&shared.renewal).started_at < started_at;
                if is_renewal_missing {
                    confirmations.push(shared.confirm());
                }
                started_at = uptime();
                next_renewal_at = deadline_after(interval);
                renewals.push(renew_with_retries(shared, next_renewal_at));
            }
        }
    }
}

/// Renews the lease once. Errors are retried until the next renewal starts.
async fn renew_with_retries(shared: &SharedLease, next_renewal_at: Instant) {
    loop {
        let started_at = uptime();
        let renewal = shared.client.keep_alive(shared.lease_id, shared.renewal_timeout());
        let result = renewal.await;
        lock_mutex(&shared.renewal).cluster_mismatch = match &result {
            Err(Error::Rejected(Reason::ClusterIdMismatch, message)) => Some(message.clone()),
            _ => None,
        };
        match result {
            Ok(()) => return shared.record_renewal(started_at),
            Err(error) if error.reason() == Some(Reason::LeaseNotFound) || shared.is_cluster_replaced() => {
                lock_mutex(&shared.renewal).is_deleted = true;
                return shared.mark_lost("it expired or was revoked");
            }
            Err(_) if Instant::now() + RETRY_BACKOFF_MIN >= next_renewal_at => return,
            Err(_) => sleep(RETRY_BACKOFF_MIN).await,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::Cell;
    use std::future::IntoFuture as _;
    use std::task::Context;

    use futures_util::FutureExt as _;
    use tokio::time::advance;

    use super::*;
    use crate::watch::tests::{hold_clock, FakeNode};
    use crate::wire::zmtp::tests::{with_timeout, WAIT_LIMIT};

    const LEASE_ID: u64 = 7;
    /// No renewal is due during a test.
    const LONG_TTL: Duration = Duration::from_secs(3600);

    async fn start_lease(ttl: Duration) -> (FakeNode, Lease) {
        let mut node = FakeNode::start().await;
        let store = node.client();
        let lease = grant(&mut node, store, ttl).await;
        (node, lease)
    }

    pub async fn grant(node: &mut FakeNode, store: Client, ttl: Duration) -> Lease {
        let grant_task = tokio::spawn(async move { store.lease(ttl).await });
        node.serve("lease_grant", vec![LEASE_ID.into()]).await;
        grant_task.await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn lease_hold_stops_polling_its_future_after_a_long_process_pause() {
        let (_node, lease) = start_lease(Duration::from_secs(30)).await;
        let steps = Cell::new(0);
        let work = poll_fn(|_| {
            steps.set(steps.get() + 1);
            Poll::<()>::Pending
        });
        let mut hold_future = pin!(lease.hold(work));
        let mut context = Context::from_waker(std::task::Waker::noop());
        assert!(hold_future.as_mut().poll(&mut context).is_pending());
        lock_mutex(&lease.shared.renewal).earliest_expiry = Duration::ZERO;
        // No timer has fired yet.
        assert!(hold_future.as_mut().poll(&mut context).is_ready());
        assert_eq!(steps.get(), 1);
        lease.shared.record_renewal(uptime());
        assert_eq!(lease.state(), State::Lost, "a lost lease never recovers");
        assert_eq!(lease.shared.time_until_expiry(), Duration::ZERO);
        assert_eq!(format!("{lease:?}"), "Lease(7)");
    }

    /// A lease without a task, whose requests run on the test's runtime and its clock.
    fn shared_lease(node: &FakeNode) -> Arc<SharedLease> {
        let client = Client::builder(&node.endpoint).key_file("").timeout(LONG_TTL);
        let lease_id = LeaseId {
            id: LEASE_ID,
            cluster_id: 0,
        };
        let shared = SharedLease::new(client.build().unwrap(), lease_id, LONG_TTL, uptime());
        // Postpone member discovery until after the test.
        let endpoints = &shared.client.0.endpoints;
        endpoints.should_discover_members(Instant::now() + LONG_TTL);
        Arc::new(shared)
    }

    #[tokio::test(start_paused = true)]
    async fn late_renewal_delays_no_other_and_causes_a_confirmation() {
        let _clock_guard = hold_clock();
        let mut node = FakeNode::start().await;
        let shared = shared_lease(&node);
        let dispatcher = shared.client.0.clone();
        tokio::spawn(async move { keep_renewing(&shared).await });
        let run_interval = async |node: &mut FakeNode| {
            assert_eq!(node.drain(&dispatcher).await, [""; 0]);
            advance(LONG_TTL / RENEWALS_PER_TTL + Duration::from_millis(1)).await;
        };
        run_interval(&mut node).await;
        let renewal = node.next().await;
        node.respond(renewal.id, vec![Value::Array(vec![1.into()])]).await;
        run_interval(&mut node).await;
        assert_eq!(node.drain(&dispatcher).await, ["lease_keep_alive"]);
        run_interval(&mut node).await;
        let mut ops = node.drain(&dispatcher).await;
        ops.sort();
        // One of the renewals is a retry of the late renewal.
        assert_eq!(ops, ["lease_confirm", "lease_keep_alive", "lease_keep_alive"]);
    }

    #[tokio::test]
    async fn confirmation_postpones_the_loss_from_when_it_was_sent() {
        let mut node = FakeNode::start().await;
        let shared = shared_lease(&node);
        let earliest_expiry = || lock_mutex(&shared.renewal).earliest_expiry;
        let mut confirm = async |remaining_time: Duration| {
            let serve = async {
                let request = node.expect_request("lease_confirm").await;
                let received_at = uptime();
                node.respond(request.id, vec![remaining_time.as_secs().saturating_mul(1_000).into()])
                    .await;
                received_at
            };
            let (result, received_at) = join(shared.confirm(), serve).await;
            result.map(|()| received_at).unwrap()
        };
        let started_at = uptime();
        lock_mutex(&shared.renewal).earliest_expiry = started_at + LONG_TTL / 2;
        confirm(Duration::ZERO).await;
        assert_eq!(earliest_expiry(), started_at + LONG_TTL / 2);
        let received_at = confirm(LONG_TTL).await;
        assert!((started_at..=received_at).contains(&earliest_expiry().saturating_sub(LONG_TTL)));
        assert!(lock_mutex(&shared.renewal).started_at <= started_at, "it is no renewal");

        lock_mutex(&shared.renewal).earliest_expiry = started_at + LONG_TTL / 3;
        confirm(LONG_TTL).await;
        assert_eq!(shared.state(), State::Lost, "a lost lease never recovers");
    }

    #[tokio::test]
    async fn imminent_loss_ends_the_wait_for_a_turn() {
        let shared = shared_lease(&FakeNode::start().await);
        let endpoints = &shared.client.0.endpoints;
        endpoints.record_failure(0, Instant::now());
        for (time_until_loss, is_in_outage) in [(LONG_TTL, true), (LAST_TURN.mul_f64(0.99), false)] {
            lock_mutex(&shared.renewal).earliest_expiry = uptime() + LONG_TTL / 3 + time_until_loss;
            let _ = timeout(Duration::ZERO, shared.detect_loss()).await;
            assert_eq!(endpoints.with_pacing(|pacing| pacing.is_in_outage()), is_in_outage);
        }
    }

    #[tokio::test]
    async fn slow_lease_grant_is_followed_by_an_immediate_renewal() {
        let mut node = FakeNode::start().await;
        let store = node.client();
        let grant_task = tokio::spawn(async move { store.lease(Duration::from_millis(2_500)).await });
        let request = node.expect_request("lease_grant").await;
        sleep(Duration::from_secs(2)).await;
        node.respond(request.id, vec![LEASE_ID.into()]).await;
        node.serve("lease_keep_alive", vec![Value::Array(vec![2_500.into()])])
            .await;
        assert_ne!(grant_task.await.unwrap().unwrap().state(), State::Lost);
    }

    #[tokio::test]
    async fn lost_lease_is_revoked_only_after_its_owner_drops_it() {
        let (mut node, lease) = start_lease(Duration::from_secs(3)).await;
        let error = with_timeout(lease.lost()).await;
        assert!(error.message().contains("not renewed for 2s"), "{error}");
        let early_revocation = timeout(Duration::from_millis(200), node.expect_request("lease_revoke")).await;
        assert!(early_revocation.is_err(), "the owner may still be working");
        // Dropping must also work on a thread without a runtime.
        std::thread::spawn(move || drop(lease)).join().unwrap();
        assert_eq!(node.expect_request("lease_revoke").await.arguments, [LEASE_ID.into()]);
    }

    #[tokio::test]
    async fn lock_is_lost_if_its_key_was_recreated() {
        let mut node = FakeNode::start().await;
        let store = node.client();
        let lock_task = tokio::spawn(async move { store.lock("/l").await });
        node.serve("lease_grant", vec![LEASE_ID.into()]).await;
        node.serve("lock", vec![4.into(), 0.into()]).await;
        let lock = lock_task.await.unwrap().unwrap();
        // Only the create_revision differs from the holder's record.
        let numbers = [5, 5, 1, LEASE_ID, 0].map(Value::from);
        let record = Value::Array([&[lock.key().into(), Value::Nil], &numbers[..]].concat());
        let listing = vec![Value::Array(vec![record]), Value::Nil, 5.into(), 1.into()];
        node.serve("range", listing).await;
        with_timeout(lock.lost()).await;
    }

    #[tokio::test]
    async fn lease_release_sends_only_one_revocation() {
        let (mut node, lease) = start_lease(WAIT_LIMIT).await;
        let release_task = tokio::spawn(lease.release());
        node.serve("lease_revoke", vec![0.into()]).await;
        release_task.await.unwrap().unwrap();
        let next_request = timeout(Duration::from_millis(200), node.next()).await;
        assert!(next_request.is_err(), "{next_request:?}");
    }

    #[tokio::test]
    async fn lease_is_revoked_if_its_future_is_dropped_during_the_grant() {
        let mut node = FakeNode::start().await;
        let store = node.client();
        let mut grant_task = Box::pin(store.lease(LONG_TTL));
        assert!((&mut grant_task).now_or_never().is_none());
        let grant = node.expect_request("lease_grant").await;
        drop(grant_task);
        node.respond(grant.id, vec![LEASE_ID.into()]).await;
        assert_eq!(node.expect_request("lease_revoke").await.arguments, [LEASE_ID.into()]);
    }

    #[tokio::test]
    async fn acquired_lock_is_released_if_its_future_is_dropped() {
        let mut node = FakeNode::start().await;
        let store = node.client();
        let mut lock_task = store.lock("/l").ttl(LONG_TTL).into_future();
        assert!((&mut lock_task).now_or_never().is_none());
        node.serve("lease_grant", vec![LEASE_ID.into()]).await;
        node.serve("lock", vec![4.into(), 0.into()]).await;
        // The holder reads its key once it has acquired the lock.
        node.expect_request("range").await;
        drop(lock_task);
        assert_eq!(node.expect_request("lease_revoke").await.arguments, [LEASE_ID.into()]);
    }

    #[tokio::test]
    async fn unanswered_lock_request_is_settled_before_the_next_lock_on_its_lease() {
        let (mut node, lease) = start_lease(LONG_TTL).await;
        let store = lease.shared.client.clone();
        let mut first = store.lock("/l").lease(&lease).into_future();
        assert!((&mut first).now_or_never().is_none());
        node.expect_request("lock").await;
        drop(first);
        let mut second = store.lock("/l").lease(&lease).value("second").into_future();
        assert!((&mut second).now_or_never().is_none());

        // Deleting an absent key would not stop the unanswered request.
        let join = node.expect_request("lock").await;
        assert_eq!(join.arguments[2..], [0.into(), Value::Binary(Vec::new())]);
        node.respond(join.id, vec![4.into(), 1.into()]).await;
        let fence = Value::Array(vec!["create_revision".into(), "/l/7".into(), 4.into()]);
        // The first delete is refused.
        for status in [1, 0] {
            let mut delete = with_timeout(node.next()).await;
            while delete.op == "members" {
                delete = with_timeout(node.next()).await;
            }
            assert_eq!((&*delete.op, &delete.arguments[0][0]), ("txn", &fence));
            node.send(delete.id, status, vec!["".into(), Value::Nil]).await;
        }
        let request = node.expect_request("lock").await;
        assert_eq!(request.arguments[3], Value::Binary(b"second".to_vec()));
    }

    #[tokio::test]
    async fn lease_is_lost_while_the_io_thread_is_paused() {
        let ttl = Duration::from_secs(3);
        let (_node, lease) = start_lease(ttl).await;
        let _pause_guard = crate::io_thread::tests::pause(&lease.shared.client);
        std::thread::sleep(2 * ttl / 3);
        assert_eq!(lease.state(), State::Lost);
        assert!(lease.hold(async {}).await.is_err());
    }
}
