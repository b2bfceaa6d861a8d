//! Distinguishes a failed node from a busy cluster or a narrow link, without sending a payload again. It performs no
//! I/O. The Python client has the same rules, in `silence.py`.
//!
//! A node is *silent* if it has recently completed none of the client's similar requests. That proves no failure,
//! because all nodes are silent while their disks stall. So a request that is expensive to retry sends each node
//! a *canary* of two empty reads. The stale read shows that a node runs, and the linearizable that it has a quorum.
//! A silent node has *failed* if another node *overtakes* it, by completing a canary or a retry that it does not.
//! A *busy* node completes only old requests. It fails only against a *prompt* node, which an overload does not leave.
//!
//! Every `timeout` is the attempt timeout of a call, and the fractions refer to it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// A suspect has this long to respond, from the sending of a canary.
const RESPONSE_TIME_FRACTION: f64 = 0.4;
/// A suspect may also respond this much later than another node, which is the *lag tolerance*.
const LAG_TOLERANCE_FRACTION: f64 = 0.1;
/// The lag tolerance grows with the stale read's latency, because a congested link also loses packets of the canaries.
const LAG_TOLERANCE_LATENCY_FACTOR: u32 = 4;
/// A prompt node completes the linearizable read within this time.
const PROMPT_FRACTION: f64 = 0.05;

/// Requests that a node completes or fails alike. For example, a partitioned node still serves reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Traffic {
    Read,
    LinearizableRead,
    SideEffect,
    StaleCanary,
    LinearizableCanary,
}

/// An endpoint index, and a part of its traffic.
pub(crate) type Route = (usize, Traffic);

/// A canary or a retry, whose completion on `route` is evidence against the suspect endpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trial {
    pub route: Route,
    pub suspect_index: usize,
    pub sent_at: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Silence {
    completed_at: BTreeMap<Route, Instant>,
    /// When that request was sent, because a node that falls ever further behind keeps completing old requests.
    sent_at: BTreeMap<Route, Instant>,
    canary_sent_at: BTreeMap<usize, Instant>,
    stale_latencies: BTreeMap<usize, Duration>,
    is_prompt: BTreeMap<usize, bool>,
    /// For a suspect's route: the trial that has overtaken it, and the period in which that counts.
    overtakings: BTreeMap<Route, (Trial, Range<Instant>)>,
}

impl Silence {
    pub fn is_silent(&self, route: Route, duration: Duration, now: Instant) -> bool {
        self.completed_at.get(&route).is_none_or(|time| now >= *time + duration)
    }

    /// Allows the caller to test a suspect, or returns when to call again.
    pub fn start_canary(&mut self, route: Route, timeout: Duration, now: Instant) -> Result<(), Instant> {
        let (index, _) = route;
        let last_event_at = self.sent_at.get(&route).max(self.canary_sent_at.get(&index));
        let due_at = last_event_at.map_or(now, |time| *time + timeout / 2);
        if now < due_at {
            return Err(due_at);
        }
        self.canary_sent_at.insert(index, now);
        Ok(())
    }

    pub fn record_completion(&mut self, route: Route, sent_at: Instant, now: Instant) {
        self.sent_at.insert(route, sent_at);
        self.completed_at.insert(route, now);
        self.overtakings.remove(&route);
    }

    /// Records that a trial has completed, which may be at the suspect itself.
    pub fn record_trial(&mut self, trial: Trial, timeout: Duration, now: Instant) {
        self.record_completion(trial.route, trial.sent_at, now);

        let (index, traffic) = trial.route;
        let stale_latency = self.stale_latencies.entry(index).or_default();
        if traffic == Traffic::StaleCanary {
            *stale_latency = now - trial.sent_at;
        } else {
            let is_prompt = now <= trial.sent_at + timeout.mul_f64(PROMPT_FRACTION);
            self.is_prompt.insert(index, is_prompt);
        }

        let mut start = now + timeout.mul_f64(LAG_TOLERANCE_FRACTION);
        if matches!(traffic, Traffic::StaleCanary | Traffic::LinearizableCanary) {
            start = start.max(now + LAG_TOLERANCE_LATENCY_FACTOR * *stale_latency);
            start = start.max(trial.sent_at + timeout.mul_f64(RESPONSE_TIME_FRACTION));
        }
        self.record_overtaking(trial, start..start + timeout, now);
    }

    /// Counts a completed trial against its suspect during `period`, unless the suspect has kept up.
    fn record_overtaking(&mut self, trial: Trial, mut period: Range<Instant>, now: Instant) {
        let (_, traffic) = trial.route;
        let suspect_route = (trial.suspect_index, traffic);
        let has_kept_up = self
            .completed_at
            .get(&suspect_route)
            .is_some_and(|time| *time >= trial.sent_at);
        if has_kept_up {
            return;
        }

        let current = self
            .overtakings
            .get(&suspect_route)
            .filter(|(_, current_period)| now < current_period.end);
        if let Some((current_trial, current_period)) = current {
            // Of the nodes that complete the same canary, the fastest replaces the suspect.
            if current_trial.sent_at >= trial.sent_at {
                return;
            }
            period.start = period.start.min(current_period.start);
        }
        self.overtakings.insert(suspect_route, (trial, period));
    }

    /// Returns the endpoint to use instead of a failed node, which has completed nothing sent within `duration`.
    pub fn find_replacement(
        &self,
        (index, traffic): Route,
        is_silent: bool,
        duration: Duration,
        now: Instant,
    ) -> Option<usize> {
        let last_sent_at = self.sent_at.get(&(index, traffic));
        if last_sent_at.is_some_and(|sent_at| now < *sent_at + duration) {
            return None;
        }

        for trial_traffic in [Traffic::LinearizableCanary, traffic, Traffic::StaleCanary] {
            let Some((trial, period)) = self.overtakings.get(&(index, trial_traffic)) else {
                continue;
            };
            let (other_index, _) = trial.route;
            let is_other_prompt = self.is_prompt.get(&other_index) == Some(&true);
            if period.contains(&now) && (is_silent || is_other_prompt) {
                return Some(other_index);
            }
        }
        None
    }
}
