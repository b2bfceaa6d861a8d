//! Keeps a fleet of clients from overloading its nodes with timers and reconnects. It performs no I/O.
//!
//! The Python client has the same rules, in `pacing.py`:
//!
//! - A node with many clients announces a longer heartbeat interval. The excess is the *slack*, which the client adds
//!   to the timers of its watches. A quarter of it is the *grace*, by which a response may be later than usual.
//! - An *outage* lasts from when every endpoint has failed until any responds. All requests and watches then take
//!   turns to connect, after a random delay that grows with the outage. A failover is no outage, and takes no turn.
//! - Turns are not fair, so every response must end the outage, even a rejection of the access key. Otherwise the
//!   waiters that get no turn would never learn of it.
//! - Shortly before its deadline, a request has a *last turn*, which lasts until every endpoint has failed again.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::session::random_below;

/// The interval of a node with few clients.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);
pub(crate) const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// An announcement outlasts a failover, because the other clients move too.
const ANNOUNCEMENT_LIFETIME: Duration = Duration::from_secs(60);
const TURN_DELAY_MIN: Duration = Duration::from_millis(200);
const MAX_TURN_DELAY: Duration = Duration::from_secs(2);
/// The time from a last turn to the deadline, which covers the connect timeouts of two endpoints.
pub(crate) const LAST_TURN: Duration = Duration::from_millis(450);
/// A waiter notices within this time that the turn of another has ended the outage.
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A random duration up to `limit`.
pub(crate) fn jitter(limit: Duration) -> Duration {
    Duration::from_micros(random_below(1 + u64::try_from(limit.as_micros()).unwrap_or(0)))
}

/// The slack and the outage of one client.
#[derive(Debug, Default)]
pub(crate) struct Pacing {
    /// The slack, and when it expires.
    announcement: Option<(Duration, Instant)>,
    failed_at_by_index: BTreeMap<usize, Instant>,
    outage: Option<Outage>,
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    started_at: Instant,
    previous_turn_at: Instant,
    turn_delay: Duration,
}

impl Pacing {
    pub fn record_interval(&mut self, interval: Duration, now: Instant) {
        let slack = interval.min(MAX_HEARTBEAT_INTERVAL).saturating_sub(HEARTBEAT_INTERVAL);
        // The first clients to arrive at a node must not lose their slack, because the others follow.
        if slack >= self.slack(now) {
            self.announcement = Some((slack, now + ANNOUNCEMENT_LIFETIME));
        }
    }

    pub fn slack(&self, now: Instant) -> Duration {
        match self.announcement {
            Some((slack, expires_at)) if now < expires_at => slack,
            _ => Duration::ZERO,
        }
    }

    pub fn grace(&self, now: Instant) -> Duration {
        self.slack(now) / 4
    }

    pub fn is_in_outage(&self) -> bool {
        self.outage.is_some()
    }

    /// Records that a connection to an endpoint was refused or lost.
    pub fn record_failure(&mut self, index: usize, endpoint_count: usize, now: Instant) {
        self.failed_at_by_index.insert(index, now);
        if self.failed_at_by_index.len() >= endpoint_count && !self.is_in_outage() {
            self.start_turn(now, now);
        }
    }

    pub fn end_outage(&mut self) {
        self.failed_at_by_index.clear();
        self.outage = None;
    }

    /// Allows the caller to connect, or returns when to call again. `max_delay` is for a caller that has little time.
    pub fn take_turn(&mut self, max_delay: Duration, deadline: Option<Instant>, now: Instant) -> Result<(), Instant> {
        let Some(outage) = self.outage else {
            return Ok(());
        };

        let mut turn_at = outage.previous_turn_at + outage.turn_delay.min(max_delay);
        if let Some(last_turn_at) = deadline.and_then(|deadline| deadline.checked_sub(LAST_TURN.min(max_delay))) {
            let has_untried_endpoint = self.failed_at_by_index.values().any(|time| *time < last_turn_at);
            if has_untried_endpoint {
                turn_at = turn_at.min(last_turn_at);
            }
        }
        if now < turn_at {
            return Err(turn_at.min(now + TURN_POLL_INTERVAL));
        }

        if now > turn_at + MAX_TURN_DELAY + self.grace(now) {
            // The client was idle, so its failures are outdated.
            self.end_outage();
        } else {
            self.start_turn(outage.started_at, now);
        }
        Ok(())
    }

    fn start_turn(&mut self, started_at: Instant, now: Instant) {
        // The slack outlasts the outage, because the whole fleet returns at its end.
        self.announcement = Some((self.slack(now), now + ANNOUNCEMENT_LIFETIME));
        let delay = MAX_TURN_DELAY.min(TURN_DELAY_MIN + (now - started_at) / 2) + self.grace(now);
        self.outage = Some(Outage {
            started_at,
            previous_turn_at: now,
            turn_delay: delay / 2 + jitter(delay / 2),
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn slack_is_bounded_and_expires() {
        let (mut pacing, now) = (Pacing::default(), Instant::now());
        for (interval_ms, slack_ms) in [(0, 0), (400, 0), (1_200, 800), (u64::MAX, 9_600)] {
            pacing.record_interval(Duration::from_millis(interval_ms), now);
            assert_eq!(pacing.slack(now).as_millis(), slack_ms);
        }
        assert!(pacing.slack(now + ANNOUNCEMENT_LIFETIME).is_zero());
    }

    #[test]
    fn slack_outlasts_a_long_outage() {
        let (mut pacing, mut now) = (Pacing::default(), Instant::now());
        pacing.record_interval(Duration::from_millis(1_200), now);
        pacing.record_failure(0, 1, now);
        let ends_at = now + 3 * ANNOUNCEMENT_LIFETIME;
        while now < ends_at {
            now = pacing.take_turn(Duration::MAX, None, now).err().unwrap_or(now);
        }
        pacing.end_outage();
        assert_eq!(pacing.slack(now + ANNOUNCEMENT_LIFETIME / 2).as_millis(), 800);
        assert!(pacing.slack(now + ANNOUNCEMENT_LIFETIME).is_zero());
    }

    #[test]
    fn fleet_in_an_outage_connects_rarely_and_not_in_step() {
        let (started_at, mut turn_times) = (Instant::now(), Vec::new());
        for _ in 0..300 {
            let (mut pacing, mut now) = (Pacing::default(), started_at);
            for index in 0..3 {
                assert!(
                    pacing.take_turn(Duration::MAX, None, now).is_ok(),
                    "a failover does not wait"
                );
                pacing.record_failure(index, 3, now);
            }
            while now < started_at + Duration::from_secs(10) {
                match pacing.take_turn(Duration::MAX, None, now) {
                    Ok(()) => turn_times.push(now),
                    Err(retry_at) => now = retry_at,
                }
            }
            pacing.end_outage();
            assert!((0..3).all(|_| pacing.take_turn(Duration::MAX, None, now).is_ok()));
        }
        assert!((2_400..3_600).contains(&turn_times.len()));
        assert!(BTreeSet::from_iter(turn_times).len() > 1_500);
    }
}
