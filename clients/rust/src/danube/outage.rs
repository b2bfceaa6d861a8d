//! Retries that outlast an outage of the nodes.

use std::future::IntoFuture;
use std::time::Duration;

use tokio::time::{sleep, Instant};

use crate::error::{Error, Reason, Result};

/// The delay before a retry.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The shortest interval between two log lines about the same wait.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Whether the nodes are unavailable or full. Another cluster at the endpoints counts too, because the right nodes may
/// return, for example once their volumes are mounted.
pub(super) fn is_outage(error: &Error) -> bool {
    error.is_transient() || error.reason() == Some(Reason::NoSpace)
}

/// Retries a request as long as `should_retry` returns true for its error.
pub(super) async fn retry<T, R>(
    operation_name: &str,
    mut should_retry: impl FnMut(&Error) -> bool,
    request: impl Fn() -> R,
) -> Result<T>
where
    R: IntoFuture<Output = Result<T>>,
{
    let mut logged_at: Option<Instant> = None;
    loop {
        let error = match request().await {
            Err(error) if should_retry(&error) => error,
            result => return result,
        };
        if logged_at.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL) {
            tracing::warn!("waiting for the danube-raft nodes to {operation_name}: {error}");
            logged_at = Some(Instant::now());
        }
        sleep(RETRY_DELAY).await;
    }
}
