//! One transmission of a request or of a canary.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::connection::ResponseDeadline;

/// An instruction to send `body` to `endpoint`. The endpoint is unreachable if not connected by `connect_deadline`.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub id: u64,
    pub endpoint: Arc<str>,
    pub body: Vec<u8>,
    pub connect_deadline: Instant,
    /// How long the attempt may wait in the send queue of an established connection.
    pub send_deadline: Instant,
    pub response_deadline: ResponseDeadline,
    /// The attempt needs a connection that was opened, or has received something, since this time.
    pub alive_since: Option<Instant>,
}

impl Attempt {
    /// Creates a hedge or a canary, which has one deadline to be sent and accepts any connection.
    pub fn new(
        id: u64,
        endpoint: Arc<str>,
        body: Vec<u8>,
        deadline: Instant,
        response_deadline: ResponseDeadline,
    ) -> Attempt {
        Attempt {
            id,
            endpoint,
            body,
            connect_deadline: deadline,
            send_deadline: deadline,
            response_deadline,
            alive_since: None,
        }
    }
}

pub(crate) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
