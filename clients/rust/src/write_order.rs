//! Keeps a client's writes in the order in which they started, while the client moves between nodes.
//!
//! A node applies the writes of one connection in order, so only a second node can reorder them. Each write therefore
//! has a position in one queue, from its start until its first attempt completes, fails or times out:
//!
//! - A write is sent after all writes ahead of it, whatever they must do first, such as refreshing the revision.
//! - All sent writes in the queue are at one node. A write for another node waits until it is the first in the queue.
//! - Only the first write in the queue is hedged.
//!
//! Retries have no order. Otherwise one write that keeps failing would block all others until its deadline.

use std::collections::BTreeMap;
use std::future::{poll_fn, Future};
use std::sync::Mutex;
use std::task::{Poll, Waker};

use crate::endpoints::Endpoints;
use crate::session::lock_mutex;

#[derive(Debug, Default)]
pub(crate) struct WriteOrder(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    /// The writes by sequence number, each with the waker of its task while it waits for an earlier write.
    writes: BTreeMap<u64, Option<Waker>>,
    next_number: u64,
    /// The writes below this number have requested their permits.
    permit_number: u64,
    /// The writes below this number have been admitted for sending.
    admission_number: u64,
    /// The endpoint of the admitted writes.
    endpoint_index: usize,
}

impl Queue {
    fn first_from(&self, number: u64) -> Option<u64> {
        self.writes.range(number..).next().map(|(number, _)| *number)
    }

    fn wake_first_from(&mut self, number: u64) {
        if let Some(waker) = self
            .writes
            .range_mut(number..)
            .next()
            .and_then(|(_, waker)| waker.take())
        {
            waker.wake();
        }
    }
}

impl WriteOrder {
    /// Appends a write to the queue.
    pub fn enqueue(&self) -> QueuePosition<'_> {
        let mut queue = lock_mutex(&self.0);
        let number = queue.next_number;
        queue.next_number += 1;
        queue.writes.insert(number, None);
        QueuePosition { queue: &self.0, number }
    }
}

/// A write stays in the queue until this guard is dropped.
#[derive(Debug)]
pub(crate) struct QueuePosition<'a> {
    queue: &'a Mutex<Queue>,
    number: u64,
}

impl QueuePosition<'_> {
    pub fn is_first(&self) -> bool {
        lock_mutex(self.queue).first_from(0) == Some(self.number)
    }

    pub async fn wait_until_first(&self) {
        self.wait_until_first_from(|_| 0).await;
    }

    /// Waits until the write has its permits and may go to the preferred endpoint. The caller must then send it
    /// without yielding. The permits must be granted in the order of their requests.
    pub async fn admit<T>(&self, acquire_permits: impl Future<Output = T>, endpoints: &Endpoints) -> T {
        // A write must not take the permits that an earlier write still needs.
        self.wait_until_first_from(|queue| queue.permit_number).await;
        {
            // The writes wait for their permits together, so that they also wake together and share a frame.
            let mut queue = lock_mutex(self.queue);
            queue.permit_number = self.number + 1;
            queue.wake_first_from(self.number + 1);
        }
        let permits = acquire_permits.await;
        self.wait_until_first_from(|queue| queue.admission_number).await;
        if endpoints.preferred_index() != lock_mutex(self.queue).endpoint_index {
            self.wait_until_first().await;
        }
        let (endpoint_index, mut queue) = (endpoints.preferred_index(), lock_mutex(self.queue));
        (queue.admission_number, queue.endpoint_index) = (self.number + 1, endpoint_index);
        queue.wake_first_from(self.number + 1);
        permits
    }

    async fn wait_until_first_from(&self, start_number: fn(&Queue) -> u64) {
        poll_fn(|context| {
            let mut queue = lock_mutex(self.queue);
            if queue.first_from(start_number(&queue)) == Some(self.number) {
                return Poll::Ready(());
            }
            queue.writes.insert(self.number, Some(context.waker().clone()));
            Poll::Pending
        })
        .await;
    }
}

impl Drop for QueuePosition<'_> {
    fn drop(&mut self) {
        let mut queue = lock_mutex(self.queue);
        queue.writes.remove(&self.number);
        queue.wake_first_from(self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::Arc;
    use std::time::Duration;

    use fastrand::Rng;
    use tokio::task::JoinHandle;
    use tokio::time::{advance, Instant};

    use crate::dispatcher::Dispatcher;
    use crate::watch::tests::{hold_clock, start_two_nodes};

    fn start_put(dispatcher: &Arc<Dispatcher>, value: usize) -> JoinHandle<()> {
        let dispatcher = dispatcher.clone();
        let request = dispatcher.request("put", vec![value.into()]);
        tokio::spawn(async move { drop(dispatcher.execute(request).await.unwrap()) })
    }

    /// Each node serves its requests in order and at its own pace. Too little time passes for a retry.
    #[tokio::test(start_paused = true)]
    async fn writes_are_applied_in_order_while_the_client_moves() {
        const WRITE_COUNT: usize = 20;
        let mut duplicate_count = 0;
        for seed in 0..12 {
            let (_clock_guard, mut random) = (hold_clock(), Rng::with_seed(seed));
            let (dispatcher, node, other_node) = start_two_nodes().await;
            if seed % 2 == 0 {
                // The first writes must refresh the revision and discover the members.
                dispatcher.endpoints.confirm_revision(Instant::now());
                dispatcher.endpoints.should_discover_members(Instant::now());
                advance(Duration::from_secs(61)).await;
            }
            let mut nodes = [(node, VecDeque::new(), 1), (other_node, VecDeque::new(), 4)];
            let (mut writes, mut applied_count) = (Vec::new(), 0);
            for step in 0.. {
                assert!(step < 500, "seed {seed}: a write hangs");
                if step < WRITE_COUNT {
                    advance(Duration::from_millis(random.u64(..45))).await;
                    writes.push(start_put(&dispatcher, step));
                } else if writes.iter().all(JoinHandle::is_finished) {
                    break;
                }
                if random.u8(..5) == 0 {
                    dispatcher.endpoints.prefer(random.usize(..2));
                }
                for (node, backlog, max_batch) in &mut nodes {
                    backlog.extend(node.drain_requests(&dispatcher).await);
                    for request in backlog.drain(..backlog.len().min(random.usize(..=*max_batch))) {
                        if request.op == "put" {
                            let value = request.arguments[0].as_u64().unwrap();
                            assert!(value <= applied_count, "seed {seed}: {value} overtook {applied_count}");
                            duplicate_count += u64::from(value < applied_count);
                            applied_count = applied_count.max(value + 1);
                        }
                        node.respond(request.id, Vec::new()).await;
                    }
                }
            }
            futures_util::future::try_join_all(writes).await.unwrap();
        }
        assert!(duplicate_count > 0, "no write was hedged");
    }

    #[tokio::test(start_paused = true)]
    async fn writes_leave_a_frozen_node_one_by_one_without_a_timeout() {
        let _clock_guard = hold_clock();
        let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
        let mut writes: Vec<_> = (0..30).map(|value| start_put(&dispatcher, value)).collect();
        assert_eq!(node.drain(&dispatcher).await.len(), 30);
        advance(Duration::from_millis(300)).await;
        for value in (0..30).chain([31]) {
            let requests = other_node.drain_requests(&dispatcher).await;
            assert_eq!((requests.len(), &requests[0].arguments[0]), (1, &value.into()));
            match value {
                1 => writes.extend([30, 31].map(|value| start_put(&dispatcher, value))),
                2 => writes.remove(30).abort(),
                _ => {}
            }
            other_node.respond(requests[0].id, Vec::new()).await;
        }
        futures_util::future::try_join_all(writes).await.unwrap();
    }
}
