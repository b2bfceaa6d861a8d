//! Distributed locks. Each waiter has a lease and a key under the lock's name, and the oldest key holds the lock.
//!
//! A waiter runs on the client's I/O thread. It keeps its queue position for as long as its lease lives, and queues
//! again with a new lease otherwise, unless the lease is the application's (see `lock_key`). The holder watches its
//! key, because an operator can delete the key.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout_at, Instant};

use super::lock_key::{KeyGuard, LockKey};
use super::{Lease, SharedLease, RETRY_BACKOFF_MIN};
use crate::client::Client;
use crate::error::{Error, Reason, Result};
use crate::record::{Kind, Record};
use crate::state::{deadline_after, State};
use crate::transaction::Condition;
use crate::wire::Fields;

const DEFAULT_TTL: Duration = Duration::from_secs(30);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(2);
/// How long one lock request blocks on the node before the client sends another.
const MAX_LONG_POLL_TIME: Duration = Duration::from_secs(20);
/// How long a request that has timed out waits for the holder's key, which its error names.
const HOLDER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

impl Client {
    /// Acquires a distributed lock. Waiters are served in FIFO order.
    ///
    /// Once its future has been polled, the request keeps its queue position and acquires the lock in turn, even if the
    /// future is not polled again. Drop the future to leave the queue.
    ///
    /// # Errors
    /// The request fails after the client's timeout if no node is reachable at the start. Once queued, it waits through
    /// outages. It returns [`Reason::Timeout`] if the lock is still taken when the [`LockRequest::wait`] limit expires,
    /// and [`Reason::InvalidArgument`] if an ordinary key such as `NAME/1001` is ahead of it in the queue.
    pub fn lock<'a>(&'a self, name: &'a str) -> LockRequest<'a> {
        let options = LockOptions {
            name: name.to_owned(),
            ttl: None,
            lease: None,
            max_wait: None,
            value: Vec::new(),
        };
        LockRequest { client: self, options }
    }

    /// Returns the record of a lock's current holder, or `None` if the lock is free.
    ///
    /// The record contains the value set with [`LockRequest::value`], which identifies the leader in an election. The
    /// holder may be an etcd client. The read is linearizable.
    ///
    /// # Errors
    /// Returns [`Reason::InvalidArgument`] if an ordinary key such as `NAME/1001` is first in the queue, or another
    /// [`Error`] if the request fails.
    pub async fn holder(&self, name: &str) -> Result<Option<Record>> {
        let waiters = self
            .skip_non_utf8_keys()
            .range(&format!("{name}/"))
            .consistency(crate::Consistency::Linearizable)
            .await?;
        find_valid_holder(name, waiters.records.iter())
    }
}

/// Like `find_holder`, but fails if that is an ordinary key.
pub(super) fn find_valid_holder<'a>(name: &str, records: impl Iterator<Item = &'a Record>) -> Result<Option<Record>> {
    match find_holder(name, records) {
        Some(holder) if is_ordinary_key(holder) => Err(ordinary_key_error(name, &holder.key)),
        holder => Ok(holder.cloned()),
    }
}

/// Selects the holder's record from the records under a lock's name.
fn find_holder<'a>(name: &str, records: impl Iterator<Item = &'a Record>) -> Option<&'a Record> {
    records
        .filter(|record| is_waiter(name, &record.key, record.lease))
        .min_by_key(|record| (record.create_revision, &record.key))
}

/// Returns whether a key, which is attached to `lease`, is a waiter of a native client or an etcd client.
///
/// The nodes apply the same rules, which `danube_raft/wire/lock_keys.py` explains.
fn is_waiter(name: &str, key: &str, lease: u64) -> bool {
    let Some(segment) = key.strip_prefix(name).and_then(|remainder| remainder.strip_prefix('/')) else {
        return false;
    };
    let is_negative_id = lease >= 1 << 63 && segment == format!("-{:x}", lease.wrapping_neg());
    is_decimal(segment) || is_generated_id(segment) || is_negative_id || segment == format!("{lease:x}")
}

/// Returns whether a waiter is data whose name ends with a number, such as `/orders/1001`, and not the key of a client.
fn is_ordinary_key(Record { key, lease, .. }: &Record) -> bool {
    let segment = key.rsplit('/').next().unwrap_or(key);
    let is_lease_id = segment == lease.to_string() || segment == format!("{lease:x}") || is_generated_id(segment);
    *lease == 0 || (is_decimal(segment) && !is_lease_id)
}

fn is_decimal(segment: &str) -> bool {
    !segment.is_empty() && segment.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether this is a hexadecimal lease ID in the range in which the etcd port generates IDs.
fn is_generated_id(segment: &str) -> bool {
    segment.len() == 14
        && segment.starts_with('1')
        && segment.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn ordinary_key_error(name: &str, key: &str) -> Error {
    Error::invalid(format!(
        "cannot use {name} as a lock or election: {key} is an ordinary key, which clients count as a waiter. Use a \
         name that has no data under it, or delete that key"
    ))
}

/// A request to acquire a lock, created by [`Client::lock`] and sent when awaited.
#[derive(Clone, Debug)]
#[must_use = "the lock is not acquired unless you `.await` this request"]
pub struct LockRequest<'a> {
    client: &'a Client,
    options: LockOptions,
}

/// The settings of a request to acquire a lock.
#[derive(Clone, Debug)]
struct LockOptions {
    name: String,
    ttl: Option<Duration>,
    /// The application's lease. Without it, the lock has a lease of its own.
    lease: Option<Arc<SharedLease>>,
    max_wait: Option<Duration>,
    value: Vec<u8>,
}

impl<'a> LockRequest<'a> {
    /// Sets the TTL of the lock's lease: how long other clients wait if this process crashes. The default is 30 s.
    pub fn ttl(mut self, ttl: Duration) -> LockRequest<'a> {
        self.options.ttl = Some(ttl);
        self
    }

    /// Puts the lock on an existing lease of this client, so that it is lost together with the lease's other keys.
    ///
    /// Releasing or dropping the lock, or giving up the wait, removes only the lock's key, and leaves the lease open.
    /// The lock is not reentrant: a second request with this name and lease waits until the first lock is released or
    /// dropped, even if it was lost.
    ///
    /// The request returns [`Reason::LeaseNotFound`] if the lease is lost, or the key is deleted, while it waits. It
    /// returns [`Reason::InvalidArgument`] if it also has a [`LockRequest::ttl`], or the lease is another client's.
    pub fn lease(mut self, lease: &Lease) -> LockRequest<'a> {
        self.options.lease = Some(lease.shared.clone());
        self
    }

    /// Limits how long to wait for the lock. By default there is no limit.
    ///
    /// The total time can exceed `limit` by twice the client's request timeout, plus one second to look up the holder.
    pub fn wait(mut self, limit: Duration) -> LockRequest<'a> {
        self.options.max_wait = Some(limit);
        self
    }

    /// Sets a value that identifies the holder, as in an election. Other clients read it with [`Client::holder`].
    pub fn value(mut self, value: impl Into<Vec<u8>>) -> LockRequest<'a> {
        self.options.value = value.into();
        self
    }
}

impl LockOptions {
    async fn acquire(self, client: Client) -> Result<Lock> {
        let deadline = self.max_wait.map(deadline_after);
        match &self.lease {
            Some(lease) => self.acquire_on_lease(&client, lease, deadline).await,
            None => self.acquire_on_own_lease(&client, deadline).await,
        }
    }

    async fn acquire_on_lease(
        &self,
        client: &Client,
        lease: &Arc<SharedLease>,
        deadline: Option<Instant>,
    ) -> Result<Lock> {
        let name = &self.name;
        if self.ttl.is_some() {
            return Err(Error::invalid(format!(
                "lock {name} cannot have both a lease and a TTL"
            )));
        }
        if !Arc::ptr_eq(&client.0, &lease.client.0) {
            let message = format!("lock {name} cannot use another client's lease; use the client that granted it");
            return Err(Error::invalid(message));
        }

        let key = LockKey::new(lease.clone(), name, &self.value);
        let turn_deadline = deadline.unwrap_or_else(|| deadline_after(Duration::MAX));
        let Ok(guard) = lease.hold(timeout_at(turn_deadline, key.take_turn())).await? else {
            return Err(self.timeout_error(": another lock with this name is open on the same lease"));
        };
        let token = self.wait_in_queue(client, &key, deadline).await?;
        Ok(Lock::new(key, token, Guard::Key(guard)))
    }

    async fn acquire_on_own_lease(&self, client: &Client, deadline: Option<Instant>) -> Result<Lock> {
        let ttl = self.ttl.unwrap_or(DEFAULT_TTL);
        let mut lease = client.lease(ttl).await?;
        let mut backoff = RETRY_BACKOFF_MIN;
        loop {
            let key = LockKey::new(lease.shared.clone(), &self.name, &self.value);
            match self.wait_in_queue(client, &key, deadline).await {
                Ok(token) => return Ok(Lock::new(key, token, Guard::Lease(lease))),
                Err(error) if error.reason() != Some(Reason::LeaseNotFound) => return Err(error),
                Err(_) => {}
            }

            // The lease is lost, and its queue position with it. Queue again with a new lease.
            lease = loop {
                sleep(backoff).await;
                backoff = MAX_RETRY_BACKOFF.min(2 * backoff);
                match client.lease(ttl).await {
                    Ok(new_lease) => break new_lease,
                    Err(error) => {
                        let has_time_left = deadline.is_none_or(|deadline| Instant::now() < deadline);
                        let is_other_cluster = error.reason() == Some(Reason::ClusterIdMismatch);
                        if !error.is_transient() || is_other_cluster || !has_time_left {
                            return Err(error);
                        }
                    }
                }
            };
        }
    }

    /// Waits for the lock with this key, and returns the fencing token.
    async fn wait_in_queue(&self, client: &Client, key: &LockKey, deadline: Option<Instant>) -> Result<u64> {
        let mut backoff = RETRY_BACKOFF_MIN;
        loop {
            let remaining_time = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let is_last_poll = remaining_time == Some(Duration::ZERO);
            let poll_time = MAX_LONG_POLL_TIME.min(remaining_time.unwrap_or(MAX_LONG_POLL_TIME));
            match key.lease.hold(key.poll_queue(poll_time)).await? {
                Ok(position) if position.waiters_ahead == 0 => return Ok(position.token),
                Ok(position) => {
                    if let Some(key) = position.ordinary_key {
                        return Err(ordinary_key_error(&self.name, &key));
                    }
                }
                Err(error) if error.reason() == Some(Reason::InvalidArgument) => {
                    // The name may have too many keys under it, as a prefix with data has.
                    let key = self.find_ordinary_key(client).await.ok().flatten();
                    return Err(key.map_or(error, |key| ordinary_key_error(&self.name, &key)));
                }
                Err(error) if is_last_poll || !error.is_transient() => return Err(error),
                Err(_) => {
                    sleep(backoff).await;
                    backoff = MAX_RETRY_BACKOFF.min(2 * backoff);
                }
            }
            if is_last_poll {
                return Err(self.timeout_error(&self.describe_holder(client, key).await));
            }
        }
    }

    /// Returns an ordinary key among the lock's waiters.
    async fn find_ordinary_key(&self, client: &Client) -> Result<Option<String>> {
        let client = client.skip_non_utf8_keys().with_session_reads();
        let listing = client.range(&format!("{}/", self.name)).keys_only().await?;
        let blocker = listing
            .records
            .into_iter()
            .find(|record| is_waiter(&self.name, &record.key, record.lease) && is_ordinary_key(record));
        Ok(blocker.map(|record| record.key))
    }

    /// Names the holder for the error of a wait that has timed out, if possible.
    async fn describe_holder(&self, client: &Client, key: &LockKey) -> String {
        let holder = self.look_up_holder(client).await.ok().flatten();
        let other_holder = holder.filter(|holder| holder.lease != key.lease.lease_id.id);
        other_holder.map_or_else(String::new, |holder| format!(": it is held by the key {}", holder.key))
    }

    fn timeout_error(&self, explanation: &str) -> Error {
        let name = &self.name;
        let max_wait = self.max_wait.unwrap_or_default();
        let message = format!("timed out after {max_wait:?} waiting for lock {name}{explanation}");
        Error::Rejected(Reason::Timeout, message)
    }

    /// Unlike [`Client::holder`], this does not transfer the data that shares the lock's name.
    async fn look_up_holder(&self, client: &Client) -> Result<Option<Record>> {
        let mut request = client.0.request("lock_list", vec![format!("{}/", self.name).into()]);
        request.timeout = request.timeout.min(HOLDER_LOOKUP_TIMEOUT);
        let read_lock = |mut row: Fields| Ok((row.read_string()?, row.read_array()?));
        let locks = client.0.execute(request).await?.result.read_rows(read_lock)?;
        let lock = locks.into_iter().find(|(name, _)| *name == self.name);
        lock.and_then(|(_, holder)| holder).map(Record::read).transpose()
    }
}

impl<'a> IntoFuture for LockRequest<'a> {
    type Output = Result<Lock>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<Lock>> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.client.run_on_io_thread(|client| self.options.acquire(client)))
    }
}

/// Marks a lock as lost when its key is deleted, or detached from its lease.
async fn watch_lock_key(key: Arc<LockKey>, fencing_token: u64, has_own_lease: bool) {
    const REASON: &str = "the lock key was deleted or modified";
    let (lease, path) = (&key.lease, key.path());
    let key_loss = async {
        // Errors are retried. Detecting an outage is left to the lease.
        while !matches!(
            wait_for_key_loss(&lease.client, &path, fencing_token, lease.lease_id.id).await,
            Ok(true)
        ) {
            sleep(MAX_RETRY_BACKOFF).await;
        }
    };
    match key.hold(key_loss).await {
        Ok(()) if has_own_lease => lease.mark_lost(REASON),
        Ok(()) => key.mark_lost(REASON),
        Err(_) => {}
    }
}

/// Waits until the key no longer represents the lock. Returns false if the watch closes first.
async fn wait_for_key_loss(client: &Client, key: &str, fencing_token: u64, lease_id: u64) -> Result<bool> {
    let client = client.skip_non_utf8_keys().with_session_reads();
    let listing = client.range(key).keys_only().await?;
    // A recreated key fails the fence. A key with another lease can expire while this lease is still being renewed.
    let is_own_record =
        |record: &Record| record.key == key && record.create_revision == fencing_token && record.lease == lease_id;
    if !listing.records.iter().any(is_own_record) {
        return Ok(true);
    }

    let mut watch = client.watch(key).from(listing.revision + 1).keys_only().await?;
    while let Some(event) = watch.next().await {
        let event = event?;
        // The watch covers a prefix, so it can match other keys.
        if event.record.key == key && (event.kind == Kind::Delete || !is_own_record(&event.record)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// An acquired distributed lock. Created by [`Client::lock`].
///
/// The lock is freed when it is released or dropped, or when its lease expires after a crash. Call [`Lock::release`]
/// before the process exits. Otherwise the next waiter may have to wait for the TTL.
///
/// ```no_run
/// use danube_raft_client::{Step, Transaction};
/// # async fn example(store: danube_raft_client::Client) -> danube_raft_client::Result<()> {
/// let lock = store.lock("/locks/plan").await?;
/// let fenced = Transaction::when([lock.fence()]).then([Step::put("/plan", "rebalance")]);
/// if !store.transact(&fenced).await?.held {
///     println!("the lock was lost");
/// }
/// lock.release().await
/// # }
/// ```
#[must_use = "the lock is released when it is dropped"]
pub struct Lock {
    key: Arc<LockKey>,
    token: u64,
    guard: Guard,
}

/// What releasing a lock removes.
enum Guard {
    Lease(Lease),
    Key(KeyGuard),
}

impl fmt::Debug for Lock {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Lock({}, token {})", self.key(), self.token)
    }
}

impl Lock {
    fn new(key: Arc<LockKey>, token: u64, guard: Guard) -> Lock {
        tokio::spawn(watch_lock_key(key.clone(), token, matches!(guard, Guard::Lease(_))));
        Lock { key, token, guard }
    }

    /// Returns the key that represents this holder. Deleting the key forcibly releases the lock.
    ///
    /// The holder may write a new value to the key with [`crate::Put::keep_lease`]. It loses the lock if the key gets
    /// another lease or becomes permanent.
    #[must_use]
    pub fn key(&self) -> String {
        self.key.path()
    }

    /// Returns the fencing token, which increases with each new holder.
    ///
    /// An external system can reject stale holders by comparing it with the highest token that it has seen.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns a transaction condition that holds only while this lock is held.
    #[must_use]
    pub fn fence(&self) -> Condition {
        Condition::create_revision(&self.key(), self.token)
    }

    /// Returns the state of the lock. See [`Lease::state`].
    #[must_use]
    pub fn state(&self) -> State {
        self.key.state()
    }

    /// Waits until the lock is lost, and returns the cause.
    pub async fn lost(&self) -> Error {
        self.key.lost().await
    }

    /// Runs `work` while the lock is held, and cancels it if the lock is lost.
    ///
    /// # Errors
    /// Returns [`Reason::LeaseNotFound`] if the lock is lost before `work` completes.
    pub async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.key.hold(work).await
    }

    /// Releases the lock. A lease that was passed to [`LockRequest::lease`] stays open.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails. After a transient error, a background task retries for up to an hour,
    /// or for as long as such a lease lives.
    pub async fn release(self) -> Result<()> {
        match self.guard {
            Guard::Lease(lease) => lease.release().await,
            Guard::Key(guard) => guard.release().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiter_is_ordinary_unless_its_name_can_be_a_lease_id() {
        for (key, lease, expected) in [
            ("/a/1001", 0, true),
            ("/a/1001", 7, true),
            ("/a/1001", 1_001, false),
            ("/a/1001", 0x1001, false),
            ("/a/10000000000001", 7, false),
            ("/a/10000000000001", 0, true),
        ] {
            let waiter = Record {
                key: key.to_owned(),
                lease,
                ..Record::default()
            };
            assert_eq!(is_ordinary_key(&waiter), expected, "{waiter:?}");
        }
    }

    #[test]
    fn waiters_are_the_same_keys_as_on_the_nodes() {
        let root = std::env::var("REPOSITORY_ROOT").unwrap_or_else(|_| "../..".to_owned());
        let path = format!("{root}/tests/wire/lock_keys.txt");
        let table = std::fs::read_to_string(path).unwrap();
        for row in table.lines().filter(|row| !row.starts_with('#')) {
            let fields: Vec<&str> = row.split(' ').collect();
            let lease = fields[2].parse().unwrap();
            assert_eq!(is_waiter("/a", fields[1], lease), fields[0] == "waiter", "{row}");
        }
    }
}
