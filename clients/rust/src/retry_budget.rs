//! Bounds the bytes that a client sends again merely because a response is late. It performs no I/O.
//!
//! The budget grows with successes, so duplicates remain a small share of the useful work. It starts with only enough
//! for small requests, because every new client brings a new budget. Some costs are known only afterwards, such as the
//! size of a response, so the balance can be negative. The debt is bounded, because it keeps the client at a slow node.
//! The Python client has the same rules, in `retry_budget.py`.

use std::time::Duration;

use tokio::time::Instant;

const INITIAL_BALANCE_BYTES: f64 = 64.0 * 1_024.0;
const MAX_BALANCE_BYTES: f64 = 2.0 * 1_024.0 * 1_024.0;
/// This many successful requests earn one retry of the same cost.
pub(crate) const SUCCESSES_PER_RETRY: usize = 20;
/// A request costs this much more than its size, because even an empty request is work for a node.
pub(crate) const BASE_COST_BYTES: usize = 256;
/// A balance below the initial balance recovers with time, for clients that send few requests.
const RECOVERY_HALF_LIFE: Duration = Duration::from_secs(40);

/// The retry budget of one client.
#[derive(Debug, Default)]
pub(crate) struct RetryBudget {
    /// The balance minus the initial balance.
    surplus_bytes: f64,
    recovered_at: Option<Instant>,
}

impl RetryBudget {
    pub fn deposit(&mut self, size_bytes: usize) {
        self.surplus_bytes = (self.surplus_bytes + to_float(size_bytes)).min(MAX_BALANCE_BYTES - INITIAL_BALANCE_BYTES);
    }

    pub fn can_cover(&mut self, size_bytes: usize, now: Instant) -> bool {
        self.recover(now);
        to_float(size_bytes) <= INITIAL_BALANCE_BYTES + self.surplus_bytes
    }

    pub fn spend(&mut self, size_bytes: usize, now: Instant) {
        self.recover(now);
        self.surplus_bytes = (self.surplus_bytes - to_float(size_bytes)).max(-2.0 * INITIAL_BALANCE_BYTES);
    }

    fn recover(&mut self, now: Instant) {
        let elapsed = now - self.recovered_at.unwrap_or(now);
        self.recovered_at = Some(now);
        if self.surplus_bytes < 0.0 {
            self.surplus_bytes /= elapsed.div_duration_f64(RECOVERY_HALF_LIFE).exp2();
        }
    }
}

fn to_float(size_bytes: usize) -> f64 {
    u32::try_from(size_bytes).unwrap_or(u32::MAX).into()
}
