//! Leases and locks that a task keeps alive.
//!
//! ```text
//! last renewal      2/5 TTL: Suspended     2/3 TTL: Lost               TTL: others may have it
//! ├─────────────────┼──────────────────────┼───────────────────────────┤
//!                                          time to stop what needs it
//! ```
//!
//! The nodes count the time of a lease from when they have got the request, and this program from before it has sent it. So the program is
//! always the first to know. If it was stopped, it cannot know. Then the fence of a lock protects the data: a transaction with
//! [`Lock::fence`] has no effect after the lock was lost.

use std::fmt;
use std::future::{poll_fn, Future, IntoFuture};
use std::pin::{pin, Pin};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use rmpv::Value;
use tokio::sync::{oneshot, Notify};
use tokio::time::{sleep, timeout, Instant};

use crate::call::Request;
use crate::client::{milliseconds, renewed, Client};
use crate::error::{Error, Reason, Result};
use crate::record::Record;
use crate::session::locked;
use crate::state::{after, now, State};
use crate::transaction::Condition;
use crate::wire::Arguments;

const TTL: Duration = Duration::from_secs(30);
const TTL_MIN: Duration = Duration::from_millis(100);
/// Renewals in the time of one TTL.
const RENEWALS: u32 = 5;
/// Pause after a failed attempt. The time is limited, and the next one may succeed.
const AGAIN_MIN: Duration = Duration::from_millis(100);
const AGAIN_MAX: Duration = Duration::from_secs(2);
/// The pause before a failed revocation is retried.
const REVOKE_AGAIN: Duration = Duration::from_millis(500);
/// The limit for these retries, which keep the client's connections open. After a longer outage, the lease expires by its TTL.
const REVOKE_MAX: Duration = Duration::from_secs(3600);
/// How often to look at the clock. Timers stand still while the machine is suspended, and the time of a lease goes on.
const LOOK: Duration = Duration::from_secs(1);
/// How long one request waits for a lock, before the next one is sent.
const QUEUE: Duration = Duration::from_secs(20);

/// A lease that a task keeps alive. Its keys are deleted when it ends: when this is dropped, or soon after the program has died.
///
/// Before the program ends, call [`Lease::release`]. A task deletes the keys of a dropped lease, and it may not get to that any more.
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
    /// Tells the task that this was dropped.
    _owned: oneshot::Sender<()>,
}

impl fmt::Debug for Lease {
    /// Programs log what holds a lease.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Lease({})", self.id())
    }
}

/// A lease as the nodes know it. In another cluster, somebody else's lease may have the same id.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Granted {
    pub id: u64,
    cluster_id: u64,
}

/// What a lease shares with the task that keeps it alive.
#[derive(Debug)]
struct Held {
    client: Client,
    granted: Granted,
    ttl: Duration,
    renewal: Mutex<Renewal>,
    changed: Notify,
}

#[derive(Debug)]
struct Renewal {
    /// When the last request began that has renewed the lease.
    began: Duration,
    /// Why it is lost. It stays so: its owner may know.
    lost: Option<String>,
    /// It does not exist any more.
    is_gone: bool,
}

impl Client {
    /// Begin a lease, and keep it alive.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease> {
        if ttl < TTL_MIN {
            return Err(Error::invalid(format!(
                "{ttl:?}: a lease of less than {TTL_MIN:?} could not be renewed in time"
            )));
        }
        let mut began = now();
        let mut granted = self.grant(ttl).await?;
        while now().saturating_sub(began) > ttl / RENEWALS {
            // The nodes may have granted it just now, or so long ago that it is about to end.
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

    async fn keep_alive(&self, lease: Granted, within: Duration) -> Result<()> {
        let leases = Value::Array(vec![lease.id.into()]);
        let mut request = self.request_for(lease, "lease_keep_alive", vec![leases]);
        request.timeout = request.timeout.min(within);
        renewed(self.0.call(request).await?, lease.id)
    }

    /// A request that has no effect if the cluster of the lease was replaced.
    fn request_for(&self, lease: Granted, op: &'static str, arguments: Arguments) -> Request {
        Request {
            cluster_id: lease.cluster_id,
            ..self.0.request(op, arguments)
        }
    }

    /// Wait for a lock, which one client of the cluster holds at a time: first come, first served.
    ///
    /// If no node can be reached at the beginning, this fails at the deadline of a request. After that it waits for the nodes, too.
    pub fn lock<'a>(&'a self, name: &'a str) -> Locking<'a> {
        Locking {
            client: self,
            name,
            ttl: TTL,
            wait: None,
            value: Vec::new(),
        }
    }

    /// The record of the client that holds a lock, or leads an election, with the value that it has given.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn holder(&self, name: &str) -> Result<Option<Record>> {
        let places = self
            .range(&format!("{name}/"))
            .consistency(crate::Consistency::Linearizable)
            .await?;
        Ok(holder_of(name, places.records.iter()).cloned())
    }
}

/// Of the records below the name of a lock: that of its holder.
pub(crate) fn holder_of<'a>(name: &str, records: impl Iterator<Item = &'a Record>) -> Option<&'a Record> {
    records
        .filter(|record| {
            let lease = record.key.strip_prefix(name).and_then(|rest| rest.strip_prefix('/'));
            lease.is_some_and(|lease| !lease.is_empty() && lease.bytes().all(|byte| byte.is_ascii_digit()))
        })
        .min_by_key(|record| (record.create_revision, &record.key))
}

impl Lease {
    /// Its id, for [`crate::Put::lease`].
    #[must_use]
    pub fn id(&self) -> u64 {
        self.held.granted.id
    }

    /// Whether it is still held.
    #[must_use]
    pub fn state(&self) -> State {
        self.held.state()
    }

    /// Wait until it is lost. Returns the reason. It does not come back: begin another one.
    pub async fn lost(&self) -> Error {
        self.held.lost().await
    }

    /// Do something as long as it is held. If it is lost, that is cancelled.
    ///
    /// # Errors
    /// [`Reason::LeaseNotFound`] if it was lost.
    pub async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.held.hold(work).await
    }

    /// Revoke the lease, which deletes its keys.
    ///
    /// # Errors
    /// See [`Error`]. After a transient error, a task retries until the nodes respond.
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
                "it was not renewed for {limit:?}: no node could do that, or this program was paused"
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

    /// A request has renewed it that began then. Returns false if that came too late.
    fn renewed(&self, began: Duration) -> bool {
        if self.state() == State::Lost {
            return false;
        }
        locked(&self.renewal).began = began;
        true
    }

    /// It is lost for this reason, unless there was another one before.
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
        loop {
            let changed = self.changed.notified();
            if self.state() == State::Lost {
                return self.loss();
            }
            let passed = now().saturating_sub(locked(&self.renewal).began);
            let left = (2 * self.ttl / 3).saturating_sub(passed);
            let _ = timeout(left.clamp(Duration::from_millis(1), LOOK), changed).await;
        }
    }

    async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let (mut lost, mut work) = (pin!(self.lost()), pin!(work));
        poll_fn(|context| {
            // After a pause of this program, something else may wake the work before the timer does.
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

    /// Whether the client uses another cluster now.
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

/// Keep a lease alive until it is lost, and then revoke it.
///
/// The owner of a lost lease needs time to stop. So the revocation waits until the owner has dropped the lease, or until the whole TTL has passed.
async fn keep(held: Arc<Held>, mut dropped: oneshot::Receiver<()>) {
    tokio::select! {
        _ = &mut dropped => {}
        () = renew(&held) => {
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
    while held.hold(sleep(pause)).await.is_ok() {
        let began = now();
        // A later answer is of no use. With this timeout, the next node gets the request in time if one is frozen.
        let result = held.client.keep_alive(held.granted, 2 * held.ttl / 3).await;
        match result {
            Ok(()) if held.renewed(began) => {
                pause = (held.ttl / RENEWALS).saturating_sub(now().saturating_sub(began));
            }
            Ok(()) => return,
            Err(error) if error.reason() == Some(Reason::LeaseNotFound) || held.was_left_behind() => {
                locked(&held.renewal).is_gone = true;
                return held.lose("it has ended");
            }
            Err(_) => pause = AGAIN_MIN.min(held.ttl / RENEWALS),
        }
    }
}

/// A lock that is waited for when this is awaited. See [`Client::lock`].
#[derive(Clone, Debug)]
#[must_use = "it is waited for when this is awaited"]
pub struct Locking<'a> {
    client: &'a Client,
    name: &'a str,
    ttl: Duration,
    wait: Option<Duration>,
    value: Vec<u8>,
}

impl<'a> Locking<'a> {
    /// If this program dies, the others wait for this time; 30 s unless you set another one.
    pub fn ttl(mut self, ttl: Duration) -> Locking<'a> {
        self.ttl = ttl;
        self
    }

    /// Wait no longer than this for the others to release it. The requests may take the timeout of the client in addition.
    pub fn wait(mut self, limit: Duration) -> Locking<'a> {
        self.wait = Some(limit);
        self
    }

    /// Tell the others who holds it, as in an election. See [`Client::holder`].
    pub fn value(mut self, value: impl Into<Vec<u8>>) -> Locking<'a> {
        self.value = value.into();
        self
    }

    async fn acquire(self) -> Result<Lock> {
        let until = self.wait.map(after);
        let mut lease = self.client.lease(self.ttl).await?;
        let mut pause = AGAIN_MIN;
        loop {
            match self.queue(&lease, until).await {
                Ok(token) => {
                    let lock = Lock {
                        lease,
                        name: self.name.to_owned(),
                        token,
                    };
                    tokio::spawn(watch_key(lock.lease.held.clone(), lock.key(), token));
                    return Ok(lock);
                }
                Err(error) if error.reason() != Some(Reason::LeaseNotFound) => return Err(error),
                Err(_) => {}
            }
            // The lease is lost, and its queue position with it. Queue again with a new lease.
            lease = loop {
                sleep(pause).await;
                pause = AGAIN_MAX.min(2 * pause);
                match self.client.lease(self.ttl).await {
                    Err(error) if error.may_pass() && until.is_none_or(|until| Instant::now() < until) => {}
                    other => break other?,
                }
            };
        }
    }

    /// Wait for the lock with this lease. Returns the fencing token.
    async fn queue(&self, lease: &Lease, until: Option<Instant>) -> Result<u64> {
        let mut pause = AGAIN_MIN;
        loop {
            let left = until.map(|until| until.saturating_duration_since(Instant::now()));
            let wait = QUEUE.min(left.unwrap_or(QUEUE));
            let wait_ms = milliseconds(wait).unwrap_or(0);
            let arguments = vec![
                self.name.into(),
                lease.id().into(),
                wait_ms.into(),
                self.value.clone().into(),
            ];
            let request = self.client.request_for(lease.held.granted, "lock", arguments);
            match lease.hold(self.client.0.call(request)).await? {
                Ok(mut reply) => {
                    let (token, ahead) = (reply.result.number()?, reply.result.number()?);
                    if ahead == 0 {
                        return Ok(token);
                    }
                }
                Err(error) if !error.may_pass() => return Err(error),
                Err(error) if left == Some(Duration::ZERO) => return Err(error),
                Err(_) => {
                    sleep(pause).await;
                    pause = AGAIN_MAX.min(2 * pause);
                }
            }
            if left == Some(Duration::ZERO) {
                let text = format!("{} was not free within {:?}", self.name, self.wait.unwrap_or_default());
                return Err(Error::Rejected(Reason::Timeout, text));
            }
        }
    }
}

impl<'a> IntoFuture for Locking<'a> {
    type Output = Result<Lock>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<Lock>> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}

/// It is lost, too, if somebody deletes or changes its key.
async fn watch_key(held: Arc<Held>, key: String, token: u64) {
    let changed = async {
        // Whether the nodes can be reached is for the lease to judge.
        while !matches!(has_changed(&held.client, &key, token).await, Ok(true)) {
            sleep(AGAIN_MAX).await;
        }
    };
    if held.hold(changed).await.is_ok() {
        held.lose("somebody has deleted or changed its key");
    }
}

/// Wait until somebody deletes or changes the key. False: the watch has ended before.
async fn has_changed(client: &Client, key: &str, token: u64) -> Result<bool> {
    let listing = client.range(key).to_follow().keys_only().await?;
    let is_own = |record: &Record| record.key == key && record.create_revision == token;
    if !listing.records.iter().any(is_own) {
        return Ok(true);
    }
    let mut changes = client.watch(key).from(listing.revision + 1).keys_only().await?;
    while let Some(event) = changes.next().await {
        // Other keys may begin with it.
        if event?.record.key == key {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A lock that this program holds. It is released when this is dropped, or soon after the program has died.
///
/// Before the program ends, call [`Lock::release`]. Otherwise the next one may have to wait for the TTL.
///
/// ```no_run
/// use danube_raft_client::{Step, Transaction};
/// # async fn example(store: danube_raft_client::Client) -> danube_raft_client::Result<()> {
/// let lock = store.lock("/locks/plan").await?;
/// store.transact(&Transaction::when([lock.fence()]).then([Step::put("/plan", "rebalance")])).await?;
/// lock.release().await
/// # }
/// ```
#[derive(Debug)]
pub struct Lock {
    lease: Lease,
    name: String,
    token: u64,
}

impl Lock {
    /// The key that exists as long as the lock is held. Deleting it takes the lock away.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}/{}", self.name, self.lease.id())
    }

    /// The fencing token: it grows with every holder. Other systems can refuse a lower one than they have seen.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// A condition for transactions that must have no effect if the lock was lost.
    #[must_use]
    pub fn fence(&self) -> Condition {
        Condition::create_revision(&self.key(), self.token)
    }

    /// Whether it is still held.
    #[must_use]
    pub fn state(&self) -> State {
        self.lease.state()
    }

    /// Wait until it is lost. Returns the reason.
    pub async fn lost(&self) -> Error {
        self.lease.lost().await
    }

    /// The same for a task that does not hold the lock itself.
    #[cfg(feature = "danube")]
    pub(crate) fn when_lost(&self) -> impl Future<Output = Error> {
        let held = self.lease.held.clone();
        async move { held.lost().await }
    }

    /// Do something as long as it is held. If it is lost, that is cancelled.
    ///
    /// # Errors
    /// [`Reason::LeaseNotFound`] if it was lost.
    pub async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.lease.hold(work).await
    }

    /// Release the lock.
    ///
    /// # Errors
    /// See [`Error`]. After a transient error, a task retries until the nodes respond.
    pub async fn release(self) -> Result<()> {
        self.lease.release().await
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::task::Context;

    use super::*;
    use crate::watch::tests::{put, FakeNode};

    const ID: u64 = 7;
    const LIMIT: Duration = Duration::from_secs(10);

    async fn lease(node: &mut FakeNode, ttl: Duration) -> Lease {
        let store = node.client();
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
        // No timer has noticed it yet.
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
        // Another thread knows nothing of the runtime.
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
}
