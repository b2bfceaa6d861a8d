//! Distinguishes a failed node from a busy cluster, with at most one duplicate per second. It performs no I/O.
//!
//! A node is *silent* if it has recently completed none of the client's similar requests. That proves no failure,
//! because all nodes are silent while their disks stall. So one late request, the *scout*, is retried beyond the
//! budget. The node has *failed* if a retry succeeds elsewhere and the node stays silent.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

const SCOUT_INTERVAL: Duration = Duration::from_secs(1);
/// At the end of a stall, the nodes respond within this time of each other.
const OVERTAKING_GRACE: Duration = Duration::from_millis(100);

/// An endpoint index, and whether the requests have side effects, because a partitioned node still serves reads.
pub(crate) type Route = (usize, bool);

#[derive(Debug, Default)]
pub(crate) struct Silence {
    pub succeeded_at: BTreeMap<Route, Instant>,
    next_scout_at: Option<Instant>,
    /// The endpoint at which a retry has succeeded, and the period in which that success counts.
    overtakings: BTreeMap<Route, (usize, Instant, Instant)>,
}

impl Silence {
    pub fn try_start_scout(&mut self, now: Instant) -> bool {
        let is_due = self.next_scout_at <= Some(now);
        if is_due {
            self.next_scout_at = Some(now + SCOUT_INTERVAL);
        }
        is_due
    }

    /// Records that a request has left a silent node, and has succeeded at the endpoint `index`.
    pub fn record_overtaking(&mut self, route: Route, index: usize, now: Instant) {
        let current = self.overtakings.get(&route).filter(|(.., end)| now < *end);
        let start = current.map_or(now + OVERTAKING_GRACE, |(_, start, _)| *start);
        self.overtakings
            .insert(route, (index, start, now + OVERTAKING_GRACE + SCOUT_INTERVAL));
    }

    /// Returns the endpoint to use instead of a silent node, or `None` if that node has not failed.
    pub fn find_replacement(&self, route: Route, now: Instant) -> Option<usize> {
        let (index, start, end) = *self.overtakings.get(&route)?;
        (start..end).contains(&now).then_some(index)
    }
}
