//! The limits on a client's concurrent requests. A request waits here, in order, before its first attempt.
//!
//! Reads and writes each have an adaptive window (see `window`). Locks and leases have fixed limits.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::call::{ConcurrencyLimit, Request};
use crate::session::{InFlightWrite, Session};
use crate::window::{Permit, Window};
use crate::wire::payload_bytes;

/// A write is large if its key and values together exceed this size.
pub(super) const MAX_LIGHT_WRITE_BYTES: usize = 1_024;
/// The weight of a write that is large or may touch many keys. With more than 256 such writes in flight, attempts would
/// time out while they wait in the node.
const HEAVY_WRITE_WEIGHT: u32 = 4;
/// Lock requests can block for a long time. They have their own limit so that they cannot starve reads.
const MAX_IN_FLIGHT_LOCKS: usize = 16_384;
/// Lease renewals have their own limit so that they do not wait behind a backlog of reads. Confirmations have the
/// same limit again, because they are needed while the renewals are stalled.
pub(super) const MAX_IN_FLIGHT_RENEWALS: usize = 1_024;

/// What an admitted request holds until its outcome.
#[derive(Default)]
pub(super) struct Permits<'a> {
    /// The request's share of an adaptive window.
    pub window_permit: Option<Permit<'a>>,
    /// The request's share of a fixed limit.
    pub fixed_permit: Option<SemaphorePermit<'a>>,
    /// The serial of a write.
    pub write: Option<InFlightWrite<'a>>,
}

impl Permits<'_> {
    /// See `Permit::is_too_late`.
    pub fn is_too_late(&self, deadline: Instant) -> bool {
        self.window_permit
            .as_ref()
            .is_some_and(|permit| permit.is_too_late(deadline))
    }
}

pub(super) struct Admission {
    pub write_window: Window,
    pub read_window: Window,
    pub lock_permits: Semaphore,
    pub lease_renewal_permits: Semaphore,
    pub lease_confirmation_permits: Semaphore,
}

impl Admission {
    pub fn new(timeout: Duration) -> Admission {
        Admission {
            write_window: Window::new(timeout),
            read_window: Window::new(timeout),
            lock_permits: Semaphore::new(MAX_IN_FLIGHT_LOCKS),
            lease_renewal_permits: Semaphore::new(MAX_IN_FLIGHT_RENEWALS),
            lease_confirmation_permits: Semaphore::new(MAX_IN_FLIGHT_RENEWALS),
        }
    }

    pub fn has_backlog(&self) -> bool {
        self.write_window.has_backlog() || self.read_window.has_backlog()
    }

    /// Waits until the request is within the client's concurrency limits, and assigns the serial of a write.
    pub async fn acquire_permits<'a>(&'a self, request: &Request, session: &'a Session) -> Permits<'a> {
        let semaphore = match request.traits().concurrency_limit {
            ConcurrencyLimit::Locks => &self.lock_permits,
            ConcurrencyLimit::LeaseRenewals => &self.lease_renewal_permits,
            ConcurrencyLimit::LeaseConfirmations => &self.lease_confirmation_permits,
            ConcurrencyLimit::Reads => {
                let permit = self.read_window.acquire(1, 0).await;
                return Permits {
                    window_permit: Some(permit),
                    ..Permits::default()
                };
            }
            ConcurrencyLimit::Writes => {
                let size_bytes = payload_bytes(&request.arguments);
                let weight = write_weight(request, size_bytes);
                let permit = self.write_window.acquire(weight, size_bytes).await;
                let write = session.start_write().await;
                return Permits {
                    window_permit: Some(permit),
                    write: Some(write),
                    ..Permits::default()
                };
            }
        };
        let fixed_permit = semaphore.acquire().await.ok();
        Permits {
            fixed_permit,
            ..Permits::default()
        }
    }
}

/// The number of permits that a write takes.
fn write_weight(request: &Request, size_bytes: usize) -> u32 {
    if request.traits().has_one_key && size_bytes <= MAX_LIGHT_WRITE_BYTES {
        1
    } else {
        HEAVY_WRITE_WEIGHT
    }
}
