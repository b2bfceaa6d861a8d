//! The key of a lock: its place in the queue, its loss and its removal.
//!
//! A lock's own lease takes the key with it. The application's lease outlives the lock, so the key is removed on its
//! own. All locks with one name and lease have the same key, and three rules keep them apart:
//!
//! - They take turns. A turn starts before the first `lock` request, and ends when the key is gone or the lease is
//!   lost.
//! - The delete names the key's fencing token, so a delayed one cannot remove the key of a later turn.
//! - The nodes reject a delayed `lock` request only if the key was deleted after it was sent. If a request has had no
//!   response, the key is therefore created first, and then deleted.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::{pending, Future};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{oneshot, OwnedMutexGuard, SetOnce};
use tokio::time::sleep;

use super::{SharedLease, REVOKE_RETRY_DELAY};
use crate::attempt::milliseconds;
use crate::call::Request;
use crate::consistency::Consistency;
use crate::error::{Error, Reason, Result};
use crate::io_thread::task_panic_error;
use crate::mutex::lock_mutex;
use crate::record::Record;
use crate::state::State;
use crate::transaction::{Condition, Step, Transaction};
use crate::wire::Arguments;

type Responder = oneshot::Sender<Result<()>>;

/// The turns of a lease's locks, by name.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl Turns {
    async fn take(&self, name: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = lock_mutex(&self.0);
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(name).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(name.to_owned(), Arc::downgrade(&turn));
            turn
        };
        turn.lock_owned().await
    }
}

/// The key of one waiter or holder, on any lease.
pub(super) struct LockKey {
    pub lease: Arc<SharedLease>,
    name: String,
    value: Vec<u8>,
    /// The fencing token in the response to the last `lock` request, if it has had one.
    token: Mutex<Option<u64>>,
    /// Why the key no longer represents the lock.
    loss_reason: SetOnce<&'static str>,
}

/// Removes a key when it is dropped.
pub(super) struct KeyGuard(oneshot::Sender<Responder>);

impl KeyGuard {
    /// Returns the result of the first attempt to remove the key.
    pub async fn release(self) -> Result<()> {
        let (responder, response) = oneshot::channel();
        let _ = self.0.send(responder);
        response.await.unwrap_or_else(|_| Err(task_panic_error("lock")))
    }
}

impl LockKey {
    pub fn new(lease: Arc<SharedLease>, name: &str, value: &[u8]) -> Arc<LockKey> {
        Arc::new(LockKey {
            lease,
            name: name.to_owned(),
            value: value.to_vec(),
            token: Mutex::default(),
            loss_reason: SetOnce::new(),
        })
    }

    pub fn path(&self) -> String {
        format!("{}/{}", self.name, self.lease.lease_id.id)
    }

    pub fn state(&self) -> State {
        if self.loss_reason.initialized() {
            return State::Lost;
        }
        self.lease.state()
    }

    /// Marks the lock as lost, but not its lease. The first reason is kept.
    pub fn mark_lost(&self, reason: &'static str) {
        let _ = self.loss_reason.set(reason);
    }

    pub async fn lost(&self) -> Error {
        let Err(error) = self.hold(pending::<Infallible>()).await;
        error
    }

    /// Runs `work` until the key or its lease is lost.
    pub async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let work_with_key = async {
            tokio::select! {
                biased;
                reason = self.loss_reason.wait() => {
                    Err(Error::Rejected(Reason::LeaseNotFound, format!("lost lock {}: {reason}", self.name)))
                }
                result = work => Ok(result),
            }
        };
        self.lease.hold(work_with_key).await?
    }

    /// Waits until the earlier locks with this name and lease have removed their key.
    pub async fn take_turn(self: &Arc<Self>) -> KeyGuard {
        let turn = self.lease.lock_turns.take(&self.name).await;
        let (guard, close_signal) = oneshot::channel();
        tokio::spawn(self.clone().remove_when_closed(turn, close_signal));
        KeyGuard(guard)
    }

    /// Joins the queue or stays in it, and waits at most `wait_time` for the lock.
    pub async fn poll_queue(&self, wait_time: Duration) -> Result<QueuePosition> {
        let arguments = vec![
            self.name.as_str().into(),
            self.lease.lease_id.id.into(),
            milliseconds(wait_time).into(),
            self.value.clone().into(),
        ];
        *lock_mutex(&self.token) = None;
        let request = self.request("lock", arguments);
        let mut result = self.lease.client.0.execute(request).await?.result;
        let position = QueuePosition {
            token: result.read_u64()?,
            waiters_ahead: result.read_u64()?,
            ordinary_key: result.read_string().ok(),
        };
        *lock_mutex(&self.token) = Some(position.token);
        Ok(position)
    }

    fn request(&self, op: &'static str, arguments: Arguments) -> Request {
        self.lease.client.request_for_lease(self.lease.lease_id, op, arguments)
    }

    async fn remove_when_closed(self: Arc<Self>, turn: OwnedMutexGuard<()>, signal: oneshot::Receiver<Responder>) {
        let mut responder = signal.await.ok();
        self.mark_lost("it was released");
        let removal = async {
            while let Err(error) = self.remove().await {
                if let Some(responder) = responder.take() {
                    let _ = responder.send(Err(error));
                }
                sleep(REVOKE_RETRY_DELAY).await;
            }
        };
        // A lost lease is revoked, which deletes the key.
        let _ = self.lease.hold(removal).await;
        drop(turn);
        if let Some(responder) = responder {
            let _ = responder.send(Ok(()));
        }
    }

    async fn remove(&self) -> Result<()> {
        let Some(token) = self.find_token().await? else {
            return Ok(());
        };
        let key = self.path();
        let conditions = [
            Condition::create_revision(&key, token),
            Condition::lease(&key, self.lease.lease_id.id),
        ];
        let transaction = Transaction::when(conditions).then([Step::delete(&key)]);
        let request = self.request("txn", transaction.arguments()?);
        self.lease.client.0.execute(request).await.map(drop)
    }

    /// Returns the key's fencing token, or `None` if the key does not exist and the nodes refuse to create it.
    async fn find_token(&self) -> Result<Option<u64>> {
        if let Some(token) = *lock_mutex(&self.token) {
            return Ok(Some(token));
        }
        match self.poll_queue(Duration::ZERO).await {
            Ok(position) => return Ok(Some(position.token)),
            Err(error) if may_pass(&error) => return Err(error),
            Err(error) if error.reason() == Some(Reason::PermissionDenied) => {
                // The key may be older than the denial. Listing the lease's keys then fails until it ends.
                let arguments = vec![self.lease.lease_id.id.into(), true.into()];
                let request = self.request("lease_time_to_live", arguments);
                self.lease.client.0.execute(request).await?;
            }
            Err(_) => {}
        }

        // A rejected request may have joined the queue.
        let mut request = self.request("get", vec![self.path().into()]);
        request.consistency = Consistency::Linearizable;
        match self.lease.client.0.execute(request).await {
            Ok(mut reply) => Ok(Record::read_optional(&mut reply.result)?.map(|record| record.create_revision)),
            Err(error) if may_pass(&error) => Err(error),
            Err(_) => Ok(None),
        }
    }
}

/// The response to a `lock` request.
pub(super) struct QueuePosition {
    pub token: u64,
    pub waiters_ahead: u64,
    /// A key that blocks the queue and belongs to no client.
    pub ordinary_key: Option<String>,
}

/// Whether a later request may succeed. A rejected access key may be replaced before the lease is lost.
fn may_pass(error: &Error) -> bool {
    error.is_transient() || error.reason() == Some(Reason::Unauthenticated)
}
