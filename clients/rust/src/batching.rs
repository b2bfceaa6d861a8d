//! Decides how long a connection waits for more messages before it sends a frame.
//!
//! A few large frames cost a node less CPU time than many small frames, above all for writes, because each batch of
//! writes is replicated and fsynced. A caller that just got a response is probably about to send again, so a frame
//! waits while the send queue grows, and until the callers have collected the results of their writes.
//!
//! The wait is bounded by one full frame and by `MAX_BATCH_DELAY`. A sequential caller never waits, because it collects
//! each result before it sends the next request.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{timeout_at, Instant};

use crate::mutex::lock_mutex;
use crate::wire::MAX_FRAME_REQUESTS;

/// The longest time that a message waits for others to share its frame.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(5);

/// Accompanies the result of a write until its caller collects it.
pub(crate) type UncollectedResult = watch::Receiver<()>;

/// Counts a client's uncollected results, as the receivers of a channel on which nothing is sent.
#[derive(Debug, Default)]
pub(crate) struct Batching(Mutex<watch::Sender<()>>);

impl Batching {
    pub fn track_result(&self) -> UncollectedResult {
        lock_mutex(&self.0).subscribe()
    }

    /// Waits until a frame should be sent. `queue_length` returns the number of messages behind the first.
    pub async fn wait_for_batch(&self, queue_length: impl Fn() -> usize) {
        if queue_length() == 0 && lock_mutex(&self.0).is_closed() {
            // The caller is probably sequential, and a yield costs a system call.
            return;
        }

        let deadline = Instant::now() + MAX_BATCH_DELAY;
        let mut previous_queue_length = usize::MAX;
        while previous_queue_length != queue_length()
            && queue_length() < MAX_FRAME_REQUESTS
            && Instant::now() < deadline
        {
            previous_queue_length = queue_length();
            let uncollected_results = lock_mutex(&self.0).clone();
            if timeout_at(deadline, uncollected_results.closed()).await.is_err() {
                // Stop counting these results, so that an unpolled future delays only one frame.
                *lock_mutex(&self.0) = watch::Sender::default();
            }
            yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join;
    use futures_util::FutureExt as _;
    use tokio::time::sleep;

    use super::*;

    /// Measures a wait on the paused clock.
    async fn measure_delay(batching: &Batching) -> Duration {
        let started = Instant::now();
        batching.wait_for_batch(|| 0).await;
        started.elapsed()
    }

    #[tokio::test]
    async fn single_message_is_sent_without_yielding() {
        let batching = Batching::default();
        assert_eq!(batching.wait_for_batch(|| 0).now_or_never(), Some(()));
        assert_eq!(batching.wait_for_batch(|| 1).now_or_never(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn batching_delays_a_frame_until_callers_collect_write_results() {
        let batching = Batching::default();
        assert_eq!(measure_delay(&batching).await, Duration::ZERO);
        let (result, collect_delay) = (batching.track_result(), Duration::from_millis(1));
        let collect = async {
            sleep(collect_delay).await;
            drop(result);
        };
        assert_eq!(join(measure_delay(&batching), collect).await.0, collect_delay);
    }

    #[tokio::test(start_paused = true)]
    async fn unpolled_write_future_delays_only_one_outgoing_frame() {
        let batching = Batching::default();
        let _result = batching.track_result();
        assert_eq!(measure_delay(&batching).await, MAX_BATCH_DELAY);
        assert_eq!(measure_delay(&batching).await, Duration::ZERO);
    }

    /// Adds a message to the queue per `interval`, and returns the queue's length when the wait is over.
    async fn measure_batch_size(interval: Duration) -> usize {
        let (batching, length) = (Batching::default(), Cell::new(0));
        let produce = async {
            while length.replace(length.get() + 1) < 2 * MAX_FRAME_REQUESTS {
                tokio::time::advance(interval).await;
            }
        };
        tokio::select! {
            biased;
            () = produce => {}
            () = batching.wait_for_batch(|| length.get()) => {}
        }
        length.get()
    }

    #[tokio::test(start_paused = true)]
    async fn batching_delay_is_bounded_while_the_send_queue_keeps_growing() {
        assert_eq!(measure_batch_size(Duration::ZERO).await, MAX_FRAME_REQUESTS);
        assert_eq!(measure_batch_size(MAX_BATCH_DELAY / 5).await, 6);
    }
}
