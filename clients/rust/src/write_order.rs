//! Keeps a client's writes in the order in which they started, while the client moves between nodes.
//!
//! A node applies the writes of one connection in order, and the cluster applies only the first attempt of each write.
//! Each write has a position in one queue until its first attempt completes, fails or times out, and one rule suffices:
//!
//! *Before a write is sent to a node, every write ahead of it has been sent to that node, as a hedge if necessary.*
//!
//! If the retry budget does not cover those hedges, the write waits for the writes ahead of it instead. Only the first
//! write in the queue fails over for lack of a response.
//!
//! Retries have no order. Otherwise one write that keeps failing would block all others until its deadline. The rule
//! also does not order a write that a node rejects or loses, or that exceeds the default limits.

use std::collections::BTreeMap;
use std::future::{poll_fn, Future};
use std::sync::Mutex;
use std::task::{Poll, Waker};

use tokio::time::Instant;

use crate::endpoints::Endpoints;
use crate::mutex::lock_mutex;
use crate::retry_budget::BASE_COST_BYTES;

/// Writes of this total size may follow a hedge even in debt, or one large response would pin them to a slow node.
const MAX_UNCOVERED_BYTES: usize = 8 << 10;

#[derive(Debug, Default)]
pub(crate) struct WriteOrder(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    /// The writes by sequence number.
    writes: BTreeMap<u64, QueuedWrite>,
    next_number: u64,
    /// The writes below this number have requested their permits.
    permit_number: u64,
    progress_by_endpoint: BTreeMap<usize, Progress>,
}

#[derive(Debug, Default)]
struct QueuedWrite {
    size_bytes: usize,
    /// Wakes the write's task while it waits for its turn.
    waker: Option<Waker>,
}

impl QueuedWrite {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// How far an endpoint has got in the queue.
#[derive(Debug, Default)]
struct Progress {
    /// The writes below this number have been sent to the endpoint.
    sent_number: u64,
    /// The writes below this number must be sent to the endpoint.
    requested_number: u64,
}

impl Queue {
    fn progress(&mut self, endpoint_index: usize) -> &mut Progress {
        self.progress_by_endpoint.entry(endpoint_index).or_default()
    }

    /// Asks all writes below `end_number` to go to the endpoint. They wake together, so that they share a frame.
    fn request_writes(&mut self, endpoint_index: usize, end_number: u64, endpoints: &Endpoints) {
        let progress = self.progress(endpoint_index);
        let numbers = progress.sent_number.max(progress.requested_number)..end_number;
        if numbers.is_empty() {
            return;
        }

        let writes = self.writes.range(numbers.clone());
        let cost_bytes = writes.map(|(_, write)| write.size_bytes + BASE_COST_BYTES).sum();
        let is_affordable = cost_bytes <= MAX_UNCOVERED_BYTES
            || endpoints.with_retry_budget(|budget| budget.can_cover(cost_bytes, Instant::now()));
        if !is_affordable {
            return;
        }

        self.progress(endpoint_index).requested_number = end_number;
        for (_, write) in self.writes.range_mut(numbers) {
            write.wake();
        }
    }

    /// Returns an endpoint that needs this write next.
    fn find_due_endpoint(&self, number: u64) -> Option<usize> {
        self.progress_by_endpoint.iter().find_map(|(index, progress)| {
            let is_due = number < progress.requested_number && self.first_from(progress.sent_number) == Some(number);
            is_due.then_some(*index)
        })
    }

    fn first_from(&self, number: u64) -> Option<u64> {
        self.writes.range(number..).next().map(|(number, _)| *number)
    }

    fn wake_first_from(&mut self, number: u64) {
        if let Some((_, first_write)) = self.writes.range_mut(number..).next() {
            first_write.wake();
        }
    }
}

impl WriteOrder {
    /// Appends a write to the queue.
    pub fn enqueue(&self, size_bytes: usize) -> QueuePosition<'_> {
        let mut queue = lock_mutex(&self.0);
        let number = queue.next_number;
        queue.next_number += 1;
        queue.writes.insert(
            number,
            QueuedWrite {
                size_bytes,
                waker: None,
            },
        );
        QueuePosition { queue: &self.0, number }
    }

    /// Records that the endpoint has a new connection, on which a write could overtake those on the old connection.
    pub fn reset_endpoint(&self, endpoint_index: usize) {
        lock_mutex(&self.0).progress_by_endpoint.remove(&endpoint_index);
    }
}

/// A write stays in the queue until this guard is dropped.
#[derive(Debug)]
pub(crate) struct QueuePosition<'a> {
    queue: &'a Mutex<Queue>,
    number: u64,
}

impl QueuePosition<'_> {
    /// Asks for hedges of this write and of all writes ahead of it.
    pub fn request_hedge(&self, endpoint_index: usize, endpoints: &Endpoints) {
        lock_mutex(self.queue).request_writes(endpoint_index, self.number + 1, endpoints);
    }

    /// Returns the endpoint to which this write must be hedged now, if any.
    pub fn due_endpoint(&self) -> Option<usize> {
        lock_mutex(self.queue).find_due_endpoint(self.number)
    }

    pub fn is_first(&self) -> bool {
        lock_mutex(self.queue).first_from(0) == Some(self.number)
    }

    /// Waits until a hedge is due, if the write `can_hedge`, or until the write is first, if it `is_awaiting_turn`.
    pub async fn wait_until_due(&self, can_hedge: bool, is_awaiting_turn: bool) {
        self.wait_for(|queue| {
            let is_due = (can_hedge && queue.find_due_endpoint(self.number).is_some())
                || (is_awaiting_turn && queue.first_from(0) == Some(self.number));
            is_due.then_some(())
        })
        .await;
    }

    /// Lets the next write go to the endpoint. The caller must send this write there without yielding.
    pub fn mark_sent(&self, endpoint_index: usize) {
        let mut queue = lock_mutex(self.queue);
        queue.progress(endpoint_index).sent_number = self.number + 1;
        queue.wake_first_from(self.number + 1);
    }

    /// Waits until the write has its permits and may go to the preferred endpoint. The caller must then send it
    /// without yielding. The permits must be granted in the order of their requests.
    pub async fn admit<T>(&self, acquire_permits: impl Future<Output = T>, endpoints: &Endpoints) -> T {
        // A write must not take the permits that an earlier write still needs.
        self.wait_for(|queue| (queue.first_from(queue.permit_number) == Some(self.number)).then_some(()))
            .await;
        {
            // The writes wait for their permits together, so that they also wake together and share a frame.
            let mut queue = lock_mutex(self.queue);
            queue.permit_number = self.number + 1;
            queue.wake_first_from(self.number + 1);
        }
        let permits = acquire_permits.await;

        let turn = self.wait_for(|queue| {
            let endpoint_index = endpoints.preferred_index();
            queue.request_writes(endpoint_index, self.number, endpoints);
            let sent_number = queue.progress(endpoint_index).sent_number;
            (queue.first_from(sent_number) == Some(self.number)).then_some(endpoint_index)
        });
        self.mark_sent(turn.await);
        permits
    }

    async fn wait_for<T>(&self, check: impl Fn(&mut Queue) -> Option<T>) -> T {
        poll_fn(|context| {
            let mut queue = lock_mutex(self.queue);
            if let Some(result) = check(&mut queue) {
                return Poll::Ready(result);
            }
            queue.writes.entry(self.number).or_default().waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await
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
    use crate::watch::tests::{start_two_nodes, FakeNode};

    /// Only the last of these is hedged for its own sake.
    const OPS: [&str; 3] = ["delete_prefix", "lease_revoke", "put"];

    async fn drain_values(node: &mut FakeNode, dispatcher: &Dispatcher) -> Vec<u64> {
        let requests = node.drain_requests(dispatcher).await;
        requests
            .iter()
            .map(|request| request.arguments[0].as_u64().unwrap())
            .collect()
    }

    fn start_write(dispatcher: &Arc<Dispatcher>, value: usize) -> JoinHandle<()> {
        let dispatcher = dispatcher.clone();
        let request = dispatcher.request(OPS[value % OPS.len()], vec![value.into()]);
        tokio::spawn(async move { drop(dispatcher.execute(request).await.unwrap()) })
    }

    /// Each node serves its requests in order and at its own pace. Too little time passes for a retry.
    #[tokio::test(start_paused = true)]
    async fn writes_are_applied_in_order_while_the_client_moves() {
        const WRITE_COUNT: usize = 20;
        let mut duplicate_count = 0;
        for seed in 0..12 {
            let mut random = Rng::with_seed(seed);
            let (dispatcher, node, other_node) = start_two_nodes().await;
            if seed % 2 == 0 {
                // The first writes must refresh the revision and discover the members.
                dispatcher.endpoints.is_revision_old(Instant::now());
                dispatcher.endpoints.should_discover_members(Instant::now());
                advance(Duration::from_secs(61)).await;
            }
            let mut nodes = [(node, VecDeque::new(), 1), (other_node, VecDeque::new(), 4)];
            let (mut writes, mut applied_count) = (Vec::new(), 0);
            for step in 0.. {
                assert!(step < 500, "seed {seed}: a write hangs");
                if step < WRITE_COUNT {
                    advance(Duration::from_millis(random.u64(..45))).await;
                    writes.push(start_write(&dispatcher, step));
                } else if writes.iter().all(JoinHandle::is_finished) {
                    break;
                }
                if random.u8(..5) == 0 {
                    dispatcher.endpoints.prefer(random.usize(..2));
                }
                for (node, backlog, max_batch) in &mut nodes {
                    backlog.extend(node.drain_requests(&dispatcher).await);
                    for request in backlog.drain(..backlog.len().min(random.usize(..=*max_batch))) {
                        if OPS.contains(&request.op.as_str()) {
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
    async fn writes_leave_a_frozen_node_without_waiting_for_responses() {
        let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
        let writes: Vec<_> = (0..30).map(|value| start_write(&dispatcher, value)).collect();
        assert_eq!(node.drain(&dispatcher).await.len(), 30);
        advance(Duration::from_millis(300)).await;
        let mut values = drain_values(&mut other_node, &dispatcher).await;
        assert!(values.starts_with(&[0, 1, 2]), "{values:?}");
        writes[0].abort();
        dispatcher.endpoints.prefer(1);
        start_write(&dispatcher, 30);
        values.extend(drain_values(&mut other_node, &dispatcher).await);
        assert_eq!(values, (0..=30).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn late_write_fails_over_only_after_the_bulk_write_ahead_of_it() {
        let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
        let request = dispatcher.request("put", vec![0.into(), vec![0_u8; 70_000].into()]);
        let writer = dispatcher.clone();
        let bulk_write = tokio::spawn(async move { writer.execute(request).await });
        let _writes: Vec<_> = (1..4).map(|value| start_write(&dispatcher, value)).collect();
        assert_eq!(drain_values(&mut node, &dispatcher).await, [0, 1, 2, 3]);
        for _ in 0..5 {
            advance(Duration::from_millis(600)).await;
            let ops = other_node.drain(&dispatcher).await;
            assert!(ops.iter().all(|op| op == "range"), "only canaries: {ops:?}");
        }
        bulk_write.abort();
        assert_eq!(drain_values(&mut other_node, &dispatcher).await, [1, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn write_waits_for_small_writes_that_the_budget_does_not_cover() {
        let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
        let _writes: Vec<_> = (0..300).map(|value| start_write(&dispatcher, value)).collect();
        let requests = node.drain_requests(&dispatcher).await;
        dispatcher.endpoints.prefer(1);
        start_write(&dispatcher, 300);
        assert!(other_node.drain(&dispatcher).await.is_empty());
        for request in requests {
            node.respond(request.id, Vec::new()).await;
        }
        node.drain(&dispatcher).await;
        assert_eq!(drain_values(&mut other_node, &dispatcher).await, [300]);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_of_a_lost_connection_are_retried_in_order() {
        let (dispatcher, mut node, mut other_node) = start_two_nodes().await;
        let _writes: Vec<_> = (0..30).map(|value| start_write(&dispatcher, value)).collect();
        assert_eq!(node.drain(&dispatcher).await.len(), 30);
        drop(node);
        let values = drain_values(&mut other_node, &dispatcher).await;
        assert_eq!(values, (0..30).collect::<Vec<_>>());
    }
}
