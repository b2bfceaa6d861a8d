//! The connection state of mirrors, leases and locks, and the clocks that they use.

use std::time::Duration;

use tokio::time::Instant;

/// The current state of a mirror, lease or lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The mirror is following the store, or the lease is being renewed on time.
    Connected,
    /// The nodes are unreachable. A lease or lock is still held; a mirror serves the last revision that it received.
    Suspended,
    /// The mirror has failed, or the lease or lock has expired or may be about to. This state is permanent.
    Lost,
}

/// The deadline `limit` from now, capped so that it cannot overflow an `Instant`.
pub(crate) fn deadline_after(limit: Duration) -> Instant {
    const MAX_TIME_LIMIT: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);
    Instant::now() + limit.min(MAX_TIME_LIMIT)
}

/// The time since boot. Like a lease's TTL, this clock keeps running while the machine is suspended.
#[cfg(target_os = "linux")]
pub(crate) fn uptime() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// The time since the first call.
#[cfg(not(target_os = "linux"))]
pub(crate) fn uptime() -> Duration {
    static FIRST_CALL_AT: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    FIRST_CALL_AT.get_or_init(std::time::Instant::now).elapsed()
}
