//! The state that the watches at one node share with the task that checks the node for lag.
//!
//! The dispatcher holds this state for its client. The task is in `watch::check`, because it uses the dispatcher.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// The running checks of a client, by endpoint. Each state lives as long as its task.
pub(crate) type WatchChecks = Mutex<HashMap<Arc<str>, Weak<CheckState>>>;

#[derive(Debug)]
pub(crate) struct CheckState {
    pub schedule: Mutex<Schedule>,
    pub faster_node: watch::Sender<FasterNode>,
}

#[derive(Debug)]
pub(crate) struct Schedule {
    pub last_check_at: Instant,
    /// When the node was up to date, according to its last heartbeat.
    pub heartbeat_at: Option<Instant>,
    pub hedge_delay: Duration,
}

/// A node that has completed a check before the node of a watch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FasterNode {
    pub endpoint_index: usize,
    /// The minimum hedge delay of the next check there.
    pub hedge_delay: Duration,
}
