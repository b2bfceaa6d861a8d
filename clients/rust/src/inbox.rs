//! The channel on which a connection reports to one request or watch.
//!
//! Every request creates one, so it is smaller than Tokio's channel, which allocates more than a kilobyte. It can also
//! queue an item without waking the receiver, which saves each request a poll.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};
use std::task::{ready, Poll, Waker};

use tokio::task::coop::poll_proceed;

use crate::mutex::lock_mutex;

#[derive(Debug)]
struct Queue<T> {
    items: VecDeque<T>,
    receiver_waker: Option<Waker>,
}

/// The receiving end. Dropping it closes the channel.
#[derive(Debug)]
pub(crate) struct Inbox<T>(Arc<Mutex<Queue<T>>>);

#[derive(Debug)]
pub(crate) struct Sender<T>(Weak<Mutex<Queue<T>>>);

impl<T> Inbox<T> {
    pub fn new() -> Inbox<T> {
        Inbox(Arc::new(Mutex::new(Queue {
            items: VecDeque::new(),
            receiver_waker: None,
        })))
    }

    pub fn sender(&self) -> Sender<T> {
        Sender(Arc::downgrade(&self.0))
    }

    /// Waits for the next item. This method is cancel safe.
    pub async fn receive(&mut self) -> T {
        poll_fn(|context| {
            let coop_budget = ready!(poll_proceed(context));
            let mut queue = lock_mutex(&self.0);
            let Some(item) = queue.items.pop_front() else {
                queue.receiver_waker = Some(context.waker().clone());
                return Poll::Pending;
            };
            coop_budget.made_progress();
            Poll::Ready(item)
        })
        .await
    }
}

impl<T> Sender<T> {
    /// Queues an item and wakes the receiver. Returns false if the inbox was dropped.
    pub fn send(&self, item: T) -> bool {
        let Some(queue) = self.0.upgrade() else {
            return false;
        };
        let receiver_waker = {
            let mut queue = lock_mutex(&queue);
            queue.items.push_back(item);
            queue.receiver_waker.take()
        };
        if let Some(receiver_waker) = receiver_waker {
            receiver_waker.wake();
        }
        true
    }

    /// Queues an item that the receiver finds when the next item or its own timer wakes it.
    pub fn send_without_waking(&self, item: T) {
        if let Some(queue) = self.0.upgrade() {
            lock_mutex(&queue).items.push_back(item);
        }
    }

    pub fn is_closed(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Sender<T> {
        Sender(self.0.clone())
    }
}
