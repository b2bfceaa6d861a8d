//! The thread on which a client runs its connections, requests, timers, watches and lease renewals.
//!
//! The application's runtime may be busy, idle or shut down, its clock may be paused, and it may leave a future
//! unpolled for any length of time. None of that may fail a request or lose a lease, so the client follows these rules:
//!
//! - A future that the application polls only submits work with [`IoThread::run`] and waits on a channel. It uses no
//!   socket and no timer, and holds no permit, serial or lock.
//! - An operation whose steps must follow each other promptly, such as a grant and its first renewal, is one job.
//! - The thread runs no application code. Long computations yield, because they would delay lease renewals.
//!
//! A process has at most one thread per CPU, or `SHARED_THREADS_MIN`, and further clients share them. A thread exits
//! when the last [`IoThread`] handle of its clients is dropped. A task that must finish first holds a handle.
//!
//! The `danube` module is an application of the client. Its own tasks run on the broker's runtime.

use std::future::Future;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::sync::mpsc::{unbounded_channel, UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{sleep_until, timeout, Instant};

use crate::error::{Error, Reason, Result};
use crate::hedging::HEDGE_DELAY_MIN;
use crate::mutex::lock_mutex;

/// The unit tests share no threads, because some block their thread.
const SHARED_THREADS_MIN: usize = if cfg!(test) { 1_000 } else { 4 };
static MAX_THREADS: LazyLock<usize> =
    LazyLock::new(|| SHARED_THREADS_MIN.max(std::thread::available_parallelism().map_or(1, usize::from)));
static THREADS: Mutex<Threads> = Mutex::new(Vec::new());
/// The ID of the process that uses `THREADS`, or 0. After `fork`, the threads are gone and the mutex may stay locked.
static OWNER_PROCESS_ID: AtomicU32 = AtomicU32::new(0);

/// How often a task yields to the connections before it times out. In each iteration a connection decodes up to a
/// megabyte, so this covers the receive buffer of a socket.
const SOCKET_DRAIN_YIELD_COUNT: usize = 16;

/// Tokio makes a system call for each timer that becomes the earliest of its runtime. While jobs arrive, a timer of
/// this length stays ahead of the timer that each request sets for its hedge.
const SENTINEL_TIMER_DURATION: Duration = HEDGE_DELAY_MIN.checked_div(2).unwrap();

/// A function that spawns a task. The task's future is large, so it is cheaper to create on the thread than to send.
type Job = Box<dyn FnOnce() + Send>;

/// The job queue of each shared thread.
type Threads = Vec<Weak<UnboundedSender<Job>>>;

/// A handle to a client's I/O thread.
///
/// The first job starts the thread, so that an application can create a client and then fork to become a daemon.
#[derive(Clone, Debug, Default)]
pub(crate) struct IoThread(Arc<OnceLock<Arc<UnboundedSender<Job>>>>);

impl IoThread {
    /// Runs the future that `make_future` returns on the thread, starting at the first poll. Dropping the returned
    /// future cancels it.
    pub async fn run<T, F>(&self, make_future: impl FnOnce() -> F + Send + 'static) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.spawn(|mut result_sender| async move {
            tokio::select! {
                biased;
                () = result_sender.closed() => {}
                result = make_future() => drop(result_sender.send(result)),
            }
        })
        .await
    }

    /// Like `run`, but the task is not cancelled. It sends its result on a channel, which closes if the caller is gone.
    pub async fn spawn<T, F>(&self, task: impl FnOnce(oneshot::Sender<Result<T>>) -> F + Send + 'static) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let (result_sender, result_receiver) = oneshot::channel();
        let job_sender = self.job_sender()?;
        let _ = job_sender.send(Box::new(move || drop(tokio::spawn(task(result_sender)))));
        result_receiver
            .await
            .unwrap_or_else(|_| Err(task_panic_error("request")))
    }

    /// Returns the job queue, and starts the thread if necessary.
    fn job_sender(&self) -> Result<&UnboundedSender<Job>> {
        if let Some(job_sender) = self.0.get() {
            return Ok(job_sender);
        }
        let job_sender = acquire_thread(std::process::id()).map_err(|error| {
            let message = format!("cannot start the client's I/O thread: {error}; the request was not sent");
            Error::Rejected(Reason::NoConnection, message)
        })?;
        // If two callers race, the queue of the loser is dropped here.
        Ok(self.0.get_or_init(|| job_sender))
    }
}

/// Returns the job queue for a new client. In a child of the process that owns the shared threads, it is not shared.
fn acquire_thread(process_id: u32) -> std::io::Result<Arc<UnboundedSender<Job>>> {
    match OWNER_PROCESS_ID.compare_exchange(0, process_id, Ordering::SeqCst, Ordering::SeqCst) {
        Err(owner_id) if owner_id != process_id => start_thread().map(Arc::new),
        _ => select_thread(&mut lock_mutex(&THREADS), *MAX_THREADS),
    }
}

/// Returns the job queue of a new thread or, at the limit, of the thread with the fewest clients.
fn select_thread(threads: &mut Threads, max_threads: usize) -> std::io::Result<Arc<UnboundedSender<Job>>> {
    threads.retain(|queue| queue.strong_count() > 0);
    if threads.len() >= max_threads {
        let least_used = threads.iter().min_by_key(|queue| queue.strong_count());
        if let Some(queue) = least_used.and_then(Weak::upgrade) {
            return Ok(queue);
        }
    }

    let queue = Arc::new(start_thread()?);
    threads.push(Arc::downgrade(&queue));
    Ok(queue)
}

/// Starts a thread that runs jobs until the returned queue is dropped. Does not wait for the thread to be scheduled.
fn start_thread() -> std::io::Result<UnboundedSender<Job>> {
    let (job_sender, job_receiver) = unbounded_channel();
    let (runtime_sender, runtime_receiver) = std::sync::mpsc::channel::<Runtime>();
    let thread_main = move || {
        if let Ok(runtime) = runtime_receiver.recv() {
            let _ = runtime.block_on(runtime.spawn(dispatch_jobs(job_receiver)));
        }
    };
    std::thread::Builder::new()
        .name("danube-raft-io".to_owned())
        .spawn(thread_main)?;

    // The runtime is built last, because dropping it in the caller's async context would panic.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _ = runtime_sender.send(runtime);
    Ok(job_sender)
}

/// Spawns the submitted jobs in order.
///
/// This task yields to the other tasks, so a backlog of jobs does not delay the connections and the lease renewals.
async fn dispatch_jobs(mut job_receiver: UnboundedReceiver<Job>) {
    while let Some(job) = job_receiver.recv().await {
        job();
        let spawn_jobs = async {
            while let Some(job) = job_receiver.recv().await {
                job();
            }
        };
        let _ = timeout(SENTINEL_TIMER_DURATION, spawn_jobs).await;
    }
}

/// Waits for `response` until `deadline`. Data that has already reached a socket takes precedence over the deadline.
///
/// After the process was paused, the timers can fire before the connections have read anything.
pub(crate) async fn receive_until<T>(deadline: Instant, response: impl Future<Output = T>) -> Option<T> {
    let expiry = async {
        sleep_until(deadline).await;
        for _ in 0..SOCKET_DRAIN_YIELD_COUNT {
            yield_now().await;
        }
    };
    tokio::select! {
        biased;
        response = response => Some(response),
        () = expiry => None,
    }
}

/// The error for a request, watch or mirror whose task is gone. Only a bug in this crate can cause it.
pub(crate) fn task_panic_error(subject: &str) -> Error {
    Error::Fatal(format!(
        "the {subject} stopped because its task on the client's I/O thread panicked"
    ))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::RefCell;
    use std::future::pending;
    use std::sync::mpsc::{channel, RecvTimeoutError, Sender};

    use futures_util::FutureExt as _;

    use super::*;
    use crate::watch::tests::FakeNode;
    use crate::wire::zmtp::tests::{with_timeout, WAIT_LIMIT};
    use crate::Client;

    /// Blocks a client's I/O thread, as a process pause does, until the returned guard is dropped.
    pub fn pause(client: &Client) -> Sender<()> {
        let ((guard, resume_signal), (sender, pause_signal)) = (channel(), channel());
        let block = move || {
            sender.send(()).unwrap();
            let _ = resume_signal.recv();
        };
        client.0.io_thread.job_sender().unwrap().send(Box::new(block)).unwrap();
        pause_signal.recv_timeout(WAIT_LIMIT).unwrap();
        guard
    }

    #[test]
    fn unused_client_starts_no_io_thread() {
        let store = Client::builder("127.0.0.1:1").key_file("").build().unwrap();
        assert!(store.0.io_thread.0.get().is_none());
    }

    #[test]
    fn forked_child_ignores_the_threads_and_the_mutex_of_its_parent() {
        let parent_queue = acquire_thread(std::process::id()).unwrap();
        let _guard = lock_mutex(&THREADS);
        let child_queue = acquire_thread(std::process::id() + 1).unwrap();
        assert!(!child_queue.same_channel(&parent_queue));
    }

    #[test]
    fn clients_share_the_threads_evenly() {
        let mut threads = Vec::new();
        let queues: Vec<_> = (0..6).map(|_| select_thread(&mut threads, 2).unwrap()).collect();
        assert!(queues.iter().all(|queue| Arc::strong_count(queue) == 3));
        drop(queues);
        assert!(threads.iter().all(|queue| queue.upgrade().is_none()));
    }

    #[test]
    fn concurrent_first_jobs_share_one_io_thread() {
        let (io_thread, barrier) = (IoThread::default(), std::sync::Barrier::new(4));
        let run_job = || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            barrier.wait();
            runtime.block_on(io_thread.run(|| async { Ok(std::thread::current().id()) }))
        };
        let ids = std::thread::scope(|scope| {
            let callers = [(); 4].map(|()| scope.spawn(run_job));
            callers.map(|caller| caller.join().unwrap().unwrap())
        });
        assert_eq!(ids, [ids[0]; 4]);
    }

    #[tokio::test]
    async fn dropping_the_future_cancels_the_job() {
        let io_thread = IoThread::default();
        let ((sender, start_signal), (drop_guard, drop_signal)) = (oneshot::channel(), oneshot::channel::<()>());
        let mut job = Box::pin(io_thread.run(|| async move {
            let _drop_guard = drop_guard;
            sender.send(()).unwrap();
            pending::<Result<()>>().await
        }));
        assert!((&mut job).now_or_never().is_none());
        with_timeout(start_signal).await.unwrap();
        drop(job);
        assert!(with_timeout(drop_signal).await.is_err());
    }

    #[tokio::test]
    async fn panic_fails_only_its_own_job() {
        let io_thread = IoThread::default();
        let result = io_thread.run::<(), _>(|| async { panic!("injected") }).await;
        assert_eq!(result, Err(task_panic_error("request")));
        assert_eq!(io_thread.run(|| async { Ok(1) }).await, Ok(1));
    }

    #[tokio::test]
    async fn io_thread_exits_after_handles_are_dropped_and_leases_revoked() {
        thread_local!(static EXIT_GUARD: RefCell<Option<Sender<()>>> = const { RefCell::new(None) });
        let mut node = FakeNode::start().await;
        let (store, (drop_guard, exit)) = (node.client(), channel());
        let mark_thread = || async move { Ok(EXIT_GUARD.replace(Some(drop_guard))) };
        store.0.io_thread.run(mark_thread).await.unwrap();
        let (mirror, _) = crate::mirror::tests::mirror(&mut node, &store).await;
        let watch = store.watch("/a").from(5).await.unwrap();
        let lease = crate::lease::tests::grant(&mut node, store, Duration::from_secs(60)).await;
        drop((mirror, watch, lease));
        node.serve("lease_revoke", vec![0.into()]).await;
        assert_eq!(exit.recv_timeout(WAIT_LIMIT), Err(RecvTimeoutError::Disconnected));
    }

    #[tokio::test(start_paused = true)]
    async fn receive_until_yields_to_socket_reads_before_timing_out() {
        let read = async |yields| {
            for _ in 0..yields {
                yield_now().await;
            }
        };
        for (factor, expected) in [(1, Some(())), (2, None)] {
            let response = read(factor * SOCKET_DRAIN_YIELD_COUNT);
            assert_eq!(receive_until(Instant::now(), response).await, expected);
        }
    }

    #[tokio::test]
    async fn response_buffered_during_a_pause_is_returned_after_the_deadline() {
        const TIMEOUT: Duration = Duration::from_secs(2);
        let mut node = FakeNode::start().await;
        let builder = Client::builder(&node.endpoint).key_file("");
        let store = builder.timeout(TIMEOUT).build().unwrap();
        let client = store.clone();
        let allocation = tokio::spawn(async move { client.allocate_id("/ids").await });
        let request = node.expect_request("allocate_id").await;
        let pause_guard = pause(&store);
        // The response is behind many other frames.
        for _ in 0..100 {
            node.respond(u64::MAX, vec![vec![0; 100].into()]).await;
        }
        node.respond(request.id, vec![7.into()]).await;
        tokio::time::sleep(TIMEOUT).await;
        drop(pause_guard);
        assert_eq!(allocation.await.unwrap(), Ok(7));
    }
}
