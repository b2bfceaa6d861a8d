//! Keeps in flight only the requests that complete well within their timeout. The others wait in the client, in order,
//! where their deadline runs and they cost the nodes nothing.
//!
//! By Little's law, a request that was admitted at `load` and took `latency` shows that `load * target / latency`
//! permits would take the target latency. The limit follows that estimate, and is reset when the client is idle.
//!
//! Fewer requests would not shorten the *base latency*: the lowest latency, or a pause between responses, as during an
//! fsync. Unless requests fail, the target is therefore at least twice the base latency.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::mutex::lock_mutex;

/// A node appends the writes that arrive together as one entry, so a wide window saves CPU time.
pub(crate) const MAX_WINDOW_PERMITS: u32 = 1_024;
/// Below this load, the latency says nothing about the window, and the client has no backlog.
const WINDOW_PERMITS_MIN: u32 = 16;
const BACKLOG_BYTES: usize = 64 << 10;
const TARGET_LATENCY_MIN: Duration = Duration::from_millis(500);
const MAX_TARGET_LATENCY: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct Window {
    semaphore: Semaphore,
    timeout: Duration,
    state: Mutex<WindowState>,
}

#[derive(Debug, Default)]
struct WindowState {
    limit: u32,
    /// The permits that are free or in use. This exceeds the limit until enough requests have completed.
    issued_count: u32,
    load: u32,
    /// The permits of all requests, including those that wait.
    demanded_permits: u32,
    /// The size of all requests, including those that wait.
    demanded_bytes: usize,
    recent_latency: Duration,
    base_latency: Duration,
    last_outcome_at: Option<Instant>,
}

/// A request's share of a window.
#[derive(Debug)]
pub(crate) struct Permit<'a> {
    window: &'a Window,
    weight: u32,
    size_bytes: usize,
    /// The load including this request, or 0 while it waits.
    load: u32,
    has_waited: bool,
}

impl Window {
    pub fn new(timeout: Duration) -> Window {
        let state = WindowState {
            limit: MAX_WINDOW_PERMITS,
            issued_count: MAX_WINDOW_PERMITS,
            ..WindowState::default()
        };
        Window {
            semaphore: Semaphore::new(MAX_WINDOW_PERMITS as usize),
            timeout,
            state: Mutex::new(state),
        }
    }

    pub fn has_backlog(&self) -> bool {
        let state = lock_mutex(&self.state);
        state.demanded_permits > WINDOW_PERMITS_MIN || state.demanded_bytes > BACKLOG_BYTES
    }

    pub async fn acquire(&self, weight: u32, size_bytes: usize) -> Permit<'_> {
        let has_waited = self.semaphore.available_permits() < weight as usize;
        // The permit exists before the wait, so that a cancelled request also withdraws its demand.
        let mut permit = Permit {
            window: self,
            weight,
            size_bytes,
            load: 0,
            has_waited,
        };
        {
            let mut state = lock_mutex(&self.state);
            state.demanded_permits += weight;
            state.demanded_bytes += size_bytes;
        }

        let permits = self.semaphore.acquire_many(weight).await;
        permits.expect("the semaphore is never closed").forget();

        let mut state = lock_mutex(&self.state);
        state.load += weight;
        permit.load = state.load;
        permit
    }
}

impl Permit<'_> {
    /// Whether the request has waited so long that its response would probably miss the deadline.
    pub fn is_too_late(&self, deadline: Instant) -> bool {
        if !self.has_waited {
            return false;
        }
        let state = lock_mutex(&self.window.state);
        let latency = state.recent_latency.min(self.window.timeout / 2);
        let queueing_time = latency.saturating_sub(state.base_latency);
        deadline < Instant::now() + latency + queueing_time / 2
    }

    /// Adapts the limit to the time from the request's first attempt to its outcome.
    pub fn record_latency(&self, latency: Duration, has_failed: bool) {
        let timeout = self.window.timeout;
        let target = (2 * timeout / 5).clamp(TARGET_LATENCY_MIN, MAX_TARGET_LATENCY);
        let mut state = lock_mutex(&self.window.state);
        state.recent_latency = (7 * state.recent_latency + latency.min(timeout)) / 8;

        let now = Instant::now();
        let pause = state.last_outcome_at.map_or(latency, |time| now - time);
        state.last_outcome_at = Some(now);
        state.base_latency = if has_failed && latency > target {
            Duration::ZERO
        } else {
            state.base_latency.max(pause).min(latency)
        };
        if self.load < WINDOW_PERMITS_MIN {
            return;
        }

        let reachable_target = target.max(2 * state.base_latency);
        let estimate = (self.load * reachable_target).as_micros() / latency.as_micros().max(1);
        let new_limit = u32::try_from(estimate).unwrap_or(u32::MAX).min(2 * self.load);
        // By the time a request misses the target, a spike has queued several times as much.
        let is_queueing = latency > (target / 2).max(TARGET_LATENCY_MIN).max(2 * state.base_latency);
        let floor = if is_queueing { WINDOW_PERMITS_MIN } else { state.limit };
        state.limit = new_limit.clamp(floor, MAX_WINDOW_PERMITS);
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut state = lock_mutex(&self.window.state);
        state.demanded_permits -= self.weight;
        state.demanded_bytes -= self.size_bytes;
        if self.load > 0 {
            state.load -= self.weight;
            state.issued_count -= self.weight;
        }
        let is_idle = state.demanded_permits == 0;
        if is_idle {
            state.limit = MAX_WINDOW_PERMITS;
            state.recent_latency = Duration::ZERO;
        }

        // Only free permits can be removed. The rest of an excess is removed as further requests complete.
        let excess_count = state.issued_count.saturating_sub(state.limit);
        let missing_count = state.limit.saturating_sub(state.issued_count);
        let removed_count = self.window.semaphore.forget_permits(excess_count as usize);
        self.window.semaphore.add_permits(missing_count as usize);
        state.issued_count = state.issued_count.max(state.limit) - u32::try_from(removed_count).unwrap_or(0);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::task::unconstrained;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn fill(window: &Window) -> Vec<Permit<'_>> {
        std::iter::from_fn(|| unconstrained(window.acquire(1, 0)).now_or_never()).collect()
    }

    #[test]
    fn limit_follows_the_latency_until_the_client_is_idle() {
        let window = Window::new(TIMEOUT);
        let other_request = window.acquire(1, 0).now_or_never();
        for (limit, latency_ms) in [
            (1_024, 4_000),
            (512, 600_000),
            (16, 1),
            (32, 1_600),
            (40, 4_000),
            (20, 2_000),
        ] {
            let permits = fill(&window);
            assert_eq!(permits.len() + 1, limit);
            permits
                .last()
                .unwrap()
                .record_latency(Duration::from_millis(latency_ms), true);
        }
        drop(other_request);
        assert_eq!(fill(&window).len(), 1_024);
    }

    #[tokio::test(start_paused = true)]
    async fn latency_that_is_independent_of_the_load_leaves_the_window_open() {
        for (timeout_ms, latency_ms, fast_count) in [(5_000, 2_600, 0), (5_000, 2_600, 5), (1_200, 700, 5)] {
            let window = Window::new(Duration::from_millis(timeout_ms));
            let write_in_a_loop = async || {
                for round in 0..20 {
                    let latency = Duration::from_millis(if round < fast_count { 5 } else { latency_ms });
                    let permit = window.acquire(1, 0).await;
                    assert!(!permit.has_waited);
                    tokio::time::sleep(latency).await;
                    permit.record_latency(latency, false);
                }
            };
            futures_util::future::join_all((0..100).map(|_| write_in_a_loop())).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn latency_of_a_queue_narrows_the_window_without_failures() {
        let (window, started_at) = (Window::new(TIMEOUT), Instant::now());
        let permits = fill(&window);
        for permit in &permits {
            tokio::time::advance(Duration::from_millis(4)).await;
            permit.record_latency(started_at.elapsed(), false);
        }
        assert_eq!(lock_mutex(&window.state).limit, 500);
    }

    #[tokio::test(start_paused = true)]
    async fn only_request_that_has_waited_can_be_too_late() {
        let (window, deadline) = (Window::new(TIMEOUT), |ms| Instant::now() + Duration::from_millis(ms));
        let mut permits = fill(&window);
        permits[0].record_latency(Duration::ZERO, false);
        for permit in &permits {
            permit.record_latency(Duration::from_secs(1), false);
        }
        assert!(!permits[0].is_too_late(deadline(1)));
        let mut waiter = Box::pin(window.acquire(1, 0));
        assert!((&mut waiter).now_or_never().is_none());
        permits.pop();
        let permit = waiter.await;
        assert!(permit.is_too_late(deadline(1_400)) && !permit.is_too_late(deadline(1_600)));
        lock_mutex(&window.state).base_latency = Duration::from_secs(1);
        assert!(permit.is_too_late(deadline(900)) && !permit.is_too_late(deadline(1_100)));
    }
}
