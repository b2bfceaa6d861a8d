//! When a slow request is also sent to a second node (Dean and Barroso, "The Tail at Scale", 2013). It performs no I/O.
//!
//! The Python client follows the same rules, in `danube_raft/client/core/hedging.py`:
//!
//! - The *hedge delay* is a multiple of the mean latency of similar requests, so distance, load and slow disks on all
//!   nodes raise it.
//! - Hedges are paced, because one hedge is enough to find a faster node. Only the requests that still wait at a node
//!   that the client has left are hedged without pacing.
//! - hedges ≤ `MAX_BUDGET` + responses / `RESPONSES_PER_HEDGE` + time / `BUDGET_INTERVAL`.
//! - A mean would also adapt to a slow node. The delay is therefore *held* for some seconds after a hedge, and an
//!   occasional *comparison* hedges a request after the minimum delay.
//!
//! The writes at a node that the client has left need no budget, because the next write would have them
//! hedged anyway (see `write_order`).

use std::time::Duration;

use tokio::time::Instant;

/// A client moves only to a node that is faster by at least this much, which prevents flapping.
pub(crate) const HEDGE_DELAY_MIN: Duration = Duration::from_millis(50);
/// The minimum delay of a listing leaves time for a full page, because the size of a response is unknown in advance.
const SCAN_DELAY_MIN: Duration = Duration::from_millis(150);
/// The delay before the first response of a class.
const INITIAL_DELAY: Duration = Duration::from_millis(250);
const DELAY_FACTOR: u32 = 3;
/// Each new latency has a weight of one part in this many.
const MEAN_SAMPLE_COUNT: u32 = 8;
pub(crate) const MAX_HEDGED_REQUEST_BYTES: usize = 64 << 10;

const HEDGE_INTERVAL: Duration = Duration::from_millis(500);
/// A slow leader slows all nodes, so no hedge wins before it has been replaced. The hold outlasts that.
const HOLD_DURATION: Duration = Duration::from_secs(5);
/// A comparison is due before the first hedge, and when both of these intervals have passed since the last hedge.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(10);
const COMPARISON_INTERVAL_RESPONSES: u32 = 300;

const MAX_BUDGET: f64 = 20.0;
/// The part of the budget that only paced hedges may use. It lasts for one hold.
const PACED_RESERVE: f64 = HOLD_DURATION.div_duration_f64(HEDGE_INTERVAL);
const RESPONSES_PER_HEDGE: f64 = 200.0;
/// The budget also grows with time, for clients that send few requests.
const BUDGET_INTERVAL: Duration = Duration::from_secs(10);

/// Requests that take a similar time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LatencyClass {
    Write,
    LocalRead,
    QuorumRead,
    Scan,
}

impl LatencyClass {
    const ALL: [LatencyClass; 4] = [Self::Write, Self::LocalRead, Self::QuorumRead, Self::Scan];

    fn min_delay(self) -> Duration {
        match self {
            Self::Scan => SCAN_DELAY_MIN,
            _ => HEDGE_DELAY_MIN,
        }
    }
}

/// The observed latency of one class.
#[derive(Debug, Default)]
struct Latency {
    mean: Option<Duration>,
    /// The highest delay until `held_until`.
    held_delay: Duration,
    held_until: Option<Instant>,
}

impl Latency {
    /// The hedge delay that follows from the mean.
    fn delay(&self, class: LatencyClass) -> Duration {
        self.mean
            .map_or(INITIAL_DELAY, |mean| class.min_delay().max(DELAY_FACTOR * mean))
    }

    fn is_held(&self, now: Instant) -> bool {
        self.held_until.is_some_and(|held_until| now < held_until)
    }

    /// Keeps the delay from rising. Once the latency has doubled, further hedges do not extend the hold.
    fn hold_delay(&mut self, class: LatencyClass, now: Instant) {
        if !self.is_held(now) {
            self.held_delay = self.delay(class);
        }
        if self.mean.is_some() && self.delay(class) <= 2 * self.held_delay {
            self.held_until = Some(now + HOLD_DURATION);
        }
    }
}

/// The latencies and the hedge budget of one client.
#[derive(Debug, Default)]
pub(crate) struct Hedging {
    pub hedge_count: usize,
    latencies: [Latency; LatencyClass::ALL.len()],
    last_hedge: Option<LastHedge>,
}

#[derive(Clone, Copy, Debug)]
struct LastHedge {
    sent_at: Instant,
    remaining_budget: f64,
    later_response_count: u32,
}

impl Hedging {
    /// Returns the hedge delay of a request that starts now.
    pub fn select_delay(&self, class: LatencyClass, now: Instant) -> Duration {
        let latency = &self.latencies[class as usize];
        let is_comparison_due = self.last_hedge.is_none_or(|hedge| {
            hedge.later_response_count >= COMPARISON_INTERVAL_RESPONSES && now - hedge.sent_at >= COMPARISON_INTERVAL
        });
        if is_comparison_due && latency.mean.is_some() {
            class.min_delay()
        } else if latency.is_held(now) {
            latency.delay(class).min(latency.held_delay)
        } else {
            latency.delay(class)
        }
    }

    /// Records how long the successful attempt of a request took.
    pub fn record_latency(&mut self, class: LatencyClass, sample: Duration) {
        let mean = &mut self.latencies[class as usize].mean;
        *mean = Some(mean.map_or(sample, |mean| {
            ((MEAN_SAMPLE_COUNT - 1) * mean + sample) / MEAN_SAMPLE_COUNT
        }));
        if let Some(hedge) = &mut self.last_hedge {
            hedge.later_response_count = hedge.later_response_count.saturating_add(1);
        }
    }

    /// Counts a hedge, if the budget and the pacing allow it.
    pub fn try_spend(&mut self, is_paced: bool, now: Instant) -> bool {
        let budget = self.last_hedge.map_or(MAX_BUDGET, |hedge| {
            let earned_hedges = f64::from(hedge.later_response_count) / RESPONSES_PER_HEDGE
                + (now - hedge.sent_at).div_duration_f64(BUDGET_INTERVAL);
            MAX_BUDGET.min(hedge.remaining_budget + earned_hedges)
        });
        let is_allowed = if is_paced {
            let is_too_soon = self
                .last_hedge
                .is_some_and(|hedge| now - hedge.sent_at < HEDGE_INTERVAL);
            budget >= 1.0 && !is_too_soon
        } else {
            budget >= 1.0 + PACED_RESERVE
        };
        if !is_allowed {
            return false;
        }

        self.hedge_count += 1;
        self.last_hedge = Some(LastHedge {
            sent_at: now,
            remaining_budget: budget - 1.0,
            later_response_count: 0,
        });
        for class in LatencyClass::ALL {
            self.latencies[class as usize].hold_delay(class, now);
        }
        true
    }
}

#[cfg(test)]
mod tests;
