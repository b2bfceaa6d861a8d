//! One transmission of a request.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

/// An instruction to send `body` to `endpoint`. The endpoint is unreachable if not connected by `connect_deadline`.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub id: u64,
    pub endpoint: Arc<str>,
    pub body: Vec<u8>,
    pub connect_deadline: Instant,
    /// How long the attempt may wait in the send queue of an established connection.
    pub send_deadline: Instant,
    /// The attempt needs a connection that was opened, or has received something, since this time.
    pub alive_since: Option<Instant>,
}

pub(crate) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
