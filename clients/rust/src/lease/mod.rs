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

mod lock;

use std::fmt;
use std::future::{poll_fn, Future};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join;
use rmpv::Value;
use tokio::sync::{oneshot, Notify};
use tokio::time::{sleep, timeout, Instant};

use crate::call::Request;
use crate::client::{milliseconds, renewed, Client};
use crate::error::{Error, Reason, Result};
use crate::session::locked;
use crate::state::{now, State};
use crate::wire::Arguments;

#[cfg(feature = "danube")]
pub(crate) use lock::holder_of;
pub use lock::{Lock, Locking};

const TTL_MIN: Duration = Duration::from_millis(100);
/// The number of renewals per TTL.
const RENEWALS: u32 = 5;
/// The delay after a failed attempt. It is short because the TTL keeps running.
const AGAIN_MIN: Duration = Duration::from_millis(100);
/// The pause before a failed revocation is retried.
const REVOKE_AGAIN: Duration = Duration::from_millis(500);
/// The limit for these retries, which keep the client's connections open. After a longer outage, the lease expires by its TTL.
const REVOKE_MAX: Duration = Duration::from_secs(3600);
/// The interval between clock checks. Timers stop while the machine is suspended, but a lease's TTL does not.
const LOOK: Duration = Duration::from_secs(1);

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
pub struct Lease {
    held: Arc<Held>,
    /// Signals the background task when the lease is dropped.
    _owned: oneshot::Sender<()>,
}

impl fmt::Debug for Lease {
    /// Prints only the ID, because applications log structs that contain a lease.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Lease({})", self.id())
    }
}

/// Identifies a lease. The cluster ID is needed because another cluster may use the same lease ID.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Granted {
    pub id: u64,
    cluster_id: u64,
}

/// The state shared between a lease and its background task.
#[derive(Debug)]
struct Held {
    client: Client,
    granted: Granted,
    ttl: Duration,
    renewal: Mutex<Renewal>,
    /// Notified only when the lease is lost.
    changed: Notify,
}

#[derive(Debug)]
struct Renewal {
    /// When the last successful renewal request started.
    began: Duration,
    /// Why the lease was lost. Never cleared, because the owner may already have observed the loss.
    lost: Option<String>,
    /// Whether the lease no longer exists on the nodes.
    is_gone: bool,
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
        let start = move |caller| async move {
            let lease = client.start_lease(ttl, &caller).await;
            drop(caller.send(lease));
        };
        self.0.io_thread.spawn(start).await
    }

    /// Grants a lease for `caller` and spawns the task that renews it.
    async fn start_lease(&self, ttl: Duration, caller: &oneshot::Sender<Result<Lease>>) -> Result<Lease> {
        let mut began = now();
        let mut granted = self.grant(ttl).await?;
        while now().saturating_sub(began) > ttl / RENEWALS && !caller.is_closed() {
            // The grant was slow, so the lease may be new or about to expire. Renew it to get a known start time.
            began = now();
            match self.keep_alive(granted, self.0.timeout).await {
                Err(error) if error.reason() == Some(Reason::LeaseNotFound) => granted = self.grant(ttl).await?,
                other => {
                    other?;
                    break;
                }
            }
        }
        let held = Arc::new(Held {
            client: self.clone(),
            granted,
            ttl,
            renewal: Mutex::new(Renewal {
                began,
                lost: None,
                is_gone: false,
            }),
            changed: Notify::new(),
        });
        let (owned, dropped) = oneshot::channel();
        tokio::spawn(keep(held.clone(), dropped));
        Ok(Lease { held, _owned: owned })
    }

    pub(crate) async fn grant(&self, ttl: Duration) -> Result<Granted> {
        let mut reply = self.ask("lease_grant", vec![milliseconds(ttl)?.into()]).await?;
        Ok(Granted {
            id: reply.result.number()?,
            cluster_id: reply.cluster_id,
        })
    }

    /// Renews a lease. This runs on the I/O thread and bypasses its job queue, which may have a backlog.
    async fn keep_alive(&self, lease: Granted, within: Duration) -> Result<()> {
        let leases = Value::Array(vec![lease.id.into()]);
        let mut request = self.request_for(lease, "lease_keep_alive", vec![leases]);
        request.timeout = request.timeout.min(within);
        renewed(self.0.execute(request).await?, lease.id)
    }

    /// Creates a request that has no effect if the lease's cluster has been replaced.
    fn request_for(&self, lease: Granted, op: &'static str, arguments: Arguments) -> Request {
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
        self.held.granted.id
    }

    /// Returns the state of the lease, based on the time since its last renewal.
    ///
    /// The lease is [`State::Suspended`] after two fifths of its TTL and [`State::Lost`] after two thirds.
    #[must_use]
    pub fn state(&self) -> State {
        self.held.state()
    }

    /// Waits until the lease is lost, and returns the cause. A lost lease never recovers; create a new lease instead.
    pub async fn lost(&self) -> Error {
        self.held.lost().await
    }

    /// Runs `work` while the lease is held, and cancels it if the lease is lost.
    ///
    /// # Errors
    /// Returns [`Reason::LeaseNotFound`] if the lease is lost before `work` completes.
    pub async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.held.hold(work).await
    }

    /// Revokes the lease, which deletes its keys.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails. After a transient error, a background task retries for up to an hour.
    pub async fn release(self) -> Result<()> {
        self.held.lose("it was released");
        self.held.revoke().await
    }
}

impl Held {
    fn state(&self) -> State {
        let mut renewal = locked(&self.renewal);
        let passed = now().saturating_sub(renewal.began);
        if renewal.lost.is_none() && 3 * passed >= 2 * self.ttl {
            let limit = 2 * self.ttl / 3;
            renewal.lost = Some(format!(
                "it was not renewed for {limit:?}, because the cluster was unavailable or this process was paused"
            ));
        }
        if renewal.lost.is_some() {
            State::Lost
        } else if 5 * passed >= 2 * self.ttl {
            State::Suspended
        } else {
            State::Connected
        }
    }

    /// Records a successful renewal that started at `began`. Returns false if the lease is already lost.
    fn renewed(&self, began: Duration) -> bool {
        if self.state() == State::Lost {
            return false;
        }
        locked(&self.renewal).began = began;
        true
    }

    /// Marks the lease as lost. The first reason is kept.
    fn lose(&self, reason: &str) {
        locked(&self.renewal).lost.get_or_insert_with(|| reason.to_owned());
        self.changed.notify_waiters();
    }

    fn loss(&self) -> Error {
        let reason = locked(&self.renewal).lost.clone().unwrap_or_default();
        Error::Rejected(
            Reason::LeaseNotFound,
            format!("lost lease {}: {reason}", self.granted.id),
        )
    }

    async fn lost(&self) -> Error {
        let changed = self.changed.notified();
        if self.state() != State::Lost {
            changed.await;
        }
        self.loss()
    }

    /// Checks the clock until the lease is lost, and then wakes the callers of `lost`.
    async fn detect_loss(&self) {
        while self.state() != State::Lost {
            let passed = now().saturating_sub(locked(&self.renewal).began);
            let left = (2 * self.ttl / 3).saturating_sub(passed);
            let _ = timeout(left.clamp(Duration::from_millis(1), LOOK), self.lost()).await;
        }
        self.changed.notify_waiters();
    }

    async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let (mut lost, mut work) = (pin!(self.lost()), pin!(work));
        poll_fn(|context| {
            // After a process pause, another event may wake the work before the timer fires.
            if self.state() == State::Lost {
                return Poll::Ready(Err(self.loss()));
            }
            match lost.as_mut().poll(context) {
                Poll::Ready(error) => Poll::Ready(Err(error)),
                Poll::Pending => work.as_mut().poll(context).map(Ok),
            }
        })
        .await
    }

    /// Whether the client has switched to another cluster since the lease was granted.
    fn was_left_behind(&self) -> bool {
        ![0, self.granted.cluster_id].contains(&self.client.0.session.cluster_id())
    }

    async fn revoke(&self) -> Result<()> {
        let request = self
            .client
            .request_for(self.granted, "lease_revoke", vec![self.granted.id.into()]);
        match self.client.0.call(request).await {
            Err(error) if error.reason() != Some(Reason::LeaseNotFound) => return Err(error),
            _ => locked(&self.renewal).is_gone = true,
        }
        Ok(())
    }
}

/// Keeps a lease alive until it is lost, and then revokes it.
///
/// The owner of a lost lease needs time to stop its work, so the revocation waits until the owner drops the lease or
/// the full TTL has elapsed.
async fn keep(held: Arc<Held>, mut dropped: oneshot::Receiver<()>) {
    tokio::select! {
        _ = &mut dropped => {}
        _ = join(held.detect_loss(), held.hold(renew(&held))) => {
            let passed = now().saturating_sub(locked(&held.renewal).began);
            let _ = timeout(held.ttl.saturating_sub(passed), dropped).await;
        }
    }
    held.lose("it was dropped");
    // A TTL does not run while the cluster has no leader. Without retries, the lease would block its lock after an outage.
    let end = Instant::now() + REVOKE_MAX;
    while !locked(&held.renewal).is_gone && !held.was_left_behind() && Instant::now() < end {
        match held.revoke().await {
            Err(error) if error.may_pass() => sleep(REVOKE_AGAIN).await,
            _ => return,
        }
    }
}

async fn renew(held: &Held) {
    let mut pause = held.ttl / RENEWALS;
    loop {
        sleep(pause).await;
        let began = now();
        // A later response would be useless. This timeout also leaves time to fail over from a hung node.
        let result = held.client.keep_alive(held.granted, 2 * held.ttl / 3).await;
        match result {
            Ok(()) if held.renewed(began) => {
                pause = (held.ttl / RENEWALS).saturating_sub(now().saturating_sub(began));
            }
            Ok(()) => return,
            Err(error) if error.reason() == Some(Reason::LeaseNotFound) || held.was_left_behind() => {
                locked(&held.renewal).is_gone = true;
                return held.lose("it expired or was revoked");
            }
            Err(_) => pause = AGAIN_MIN.min(held.ttl / RENEWALS),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::Cell;
    use std::future::IntoFuture as _;
    use std::task::Context;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::watch::tests::{put, FakeNode};

    const ID: u64 = 7;
    /// No renewal is due during a test.
    const LONG_TTL: Duration = Duration::from_secs(3600);
    const LIMIT: Duration = Duration::from_secs(10);

    async fn lease(node: &mut FakeNode, ttl: Duration) -> Lease {
        let store = node.client();
        grant(node, store, ttl).await
    }

    pub async fn grant(node: &mut FakeNode, store: Client, ttl: Duration) -> Lease {
        let granting = tokio::spawn(async move { store.lease(ttl).await });
        let asked = node.asked("lease_grant").await;
        node.answer(asked.id, vec![ID.into()]).await;
        granting.await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn after_a_pause_the_work_goes_no_step_further() {
        let mut node = FakeNode::start().await;
        let lease = lease(&mut node, Duration::from_secs(30)).await;
        let steps = Cell::new(0);
        let work = poll_fn(|_| {
            steps.set(steps.get() + 1);
            Poll::<()>::Pending
        });
        let mut holding = pin!(lease.hold(work));
        let mut context = Context::from_waker(std::task::Waker::noop());
        assert!(holding.as_mut().poll(&mut context).is_pending());
        locked(&lease.held.renewal).began = Duration::ZERO;
        // No timer has fired yet.
        assert!(holding.as_mut().poll(&mut context).is_ready());
        assert_eq!(steps.get(), 1);
        assert!(!lease.held.renewed(now()), "its owner knows that it is lost");
        assert_eq!(lease.state(), State::Lost);
        assert_eq!(format!("{lease:?}"), "Lease(7)");
    }

    #[tokio::test]
    async fn a_lease_that_was_granted_late_begins_with_a_renewal() {
        let mut node = FakeNode::start().await;
        let store = node.client();
        let granting = tokio::spawn(async move { store.lease(Duration::from_millis(500)).await });
        let asked = node.asked("lease_grant").await;
        sleep(Duration::from_millis(400)).await;
        node.answer(asked.id, vec![ID.into()]).await;
        let asked = node.asked("lease_keep_alive").await;
        node.answer(asked.id, vec![Value::Array(vec![500.into()])]).await;
        assert_ne!(granting.await.unwrap().unwrap().state(), State::Lost);
    }

    #[tokio::test]
    async fn a_lost_lease_ends_at_the_nodes_when_its_owner_has_stopped() {
        let mut node = FakeNode::start().await;
        let lease = lease(&mut node, Duration::from_secs(3)).await;
        let error = timeout(LIMIT, lease.lost()).await.unwrap();
        assert!(error.message().contains("not renewed for 2s"), "{error}");
        let early = timeout(Duration::from_millis(200), node.asked("lease_revoke")).await;
        assert!(early.is_err(), "its owner may still work");
        // Dropping must also work on a thread without a runtime.
        std::thread::spawn(move || drop(lease)).join().unwrap();
        assert_eq!(node.asked("lease_revoke").await.arguments, [ID.into()]);
    }

    #[tokio::test]
    async fn a_key_that_somebody_has_put_back_is_no_lock() {
        let mut node = FakeNode::start().await;
        let store = node.client();
        let locking = tokio::spawn(async move { store.lock("/l").await });
        let asked = node.asked("lease_grant").await;
        node.answer(asked.id, vec![ID.into()]).await;
        let asked = node.asked("lock").await;
        node.answer(asked.id, vec![4.into(), 0.into()]).await;
        let lock = locking.await.unwrap().unwrap();
        let asked = node.asked("range").await;
        let record = put(&lock.key(), 5, 0).as_array().unwrap()[1].clone();
        let records = Value::Array(vec![record]);
        node.answer(asked.id, vec![records, Value::Nil, 5.into(), 1.into()])
            .await;
        timeout(LIMIT, lock.lost()).await.unwrap();
    }

    #[tokio::test]
    async fn a_lease_is_released_once() {
        let mut node = FakeNode::start().await;
        let lease = lease(&mut node, LIMIT).await;
        let releasing = tokio::spawn(lease.release());
        let asked = node.asked("lease_revoke").await;
        node.answer(asked.id, vec![0.into()]).await;
        releasing.await.unwrap().unwrap();
        let again = timeout(Duration::from_millis(200), node.next()).await;
        assert!(again.is_err(), "{again:?}");
    }

    #[tokio::test]
    async fn lease_is_revoked_if_its_future_is_dropped_during_the_grant() {
        let mut node = FakeNode::start().await;
        let store = node.client();
        let mut granting = Box::pin(store.lease(LONG_TTL));
        assert!((&mut granting).now_or_never().is_none());
        let grant = node.asked("lease_grant").await;
        drop(granting);
        node.answer(grant.id, vec![ID.into()]).await;
        assert_eq!(node.asked("lease_revoke").await.arguments, [ID.into()]);
    }

    #[tokio::test]
    async fn acquired_lock_is_released_if_its_future_is_dropped() {
        let mut node = FakeNode::start().await;
        let store = node.client();
        let mut locking = store.lock("/l").ttl(LONG_TTL).into_future();
        assert!((&mut locking).now_or_never().is_none());
        let grant = node.asked("lease_grant").await;
        node.answer(grant.id, vec![ID.into()]).await;
        let lock = node.asked("lock").await;
        node.answer(lock.id, vec![4.into(), 0.into()]).await;
        // The holder reads its key once it has acquired the lock.
        node.asked("range").await;
        drop(locking);
        assert_eq!(node.asked("lease_revoke").await.arguments, [ID.into()]);
    }

    #[tokio::test]
    async fn lease_is_lost_while_the_io_thread_is_paused() {
        let mut node = FakeNode::start().await;
        let ttl = Duration::from_secs(3);
        let lease = lease(&mut node, ttl).await;
        let _paused = crate::io_thread::tests::pause(&lease.held.client);
        std::thread::sleep(2 * ttl / 3);
        assert_eq!(lease.state(), State::Lost);
        assert!(lease.hold(async {}).await.is_err());
    }
}
