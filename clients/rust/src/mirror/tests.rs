//! Tests of mirrors, against a scripted node.

use rmpv::Value;
use tokio::time::timeout;

use super::*;
use crate::record::BinaryKeys;
use crate::watch::tests::{count_yields, listing, put, FakeNode};
use crate::wire::zmtp::tests::{with_timeout, WAIT_LIMIT};
use crate::wire::Fields;
use crate::Consistency;

/// Creates an empty mirror at revision 4. Also returns the ID of its watch.
pub async fn mirror(node: &mut FakeNode, store: &Client) -> (Mirror, u64) {
    let is_linearizable = store.1.consistency == Consistency::Linearizable;
    let store = store.clone();
    let load_task = tokio::spawn(async move { store.mirror("/a").await });
    let request = node.expect_request("range").await;
    let expected = if is_linearizable { "linearizable" } else { "session" };
    assert_eq!(request.consistency, expected, "a mirror never uses a stale read");
    let empty_listing = vec![Value::Array(Vec::new()), Value::Nil, 4.into(), 0.into()];
    node.respond(request.id, empty_listing).await;
    let watch = node.expect_request("watch").await.id;
    node.send_progress(watch, 4).await;
    (load_task.await.unwrap().unwrap(), watch)
}

#[tokio::test]
async fn mirror_requests_progress_only_while_a_caller_waits() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let (mirror, watch) = mirror(&mut node, &store).await;
    let waiter_mirror = mirror.clone();
    let wait_task = tokio::spawn(async move { waiter_mirror.wait(6).await });
    for revision in [4, 5, 6] {
        node.expect_request("watch_progress").await;
        node.send_progress(watch, revision).await;
    }
    with_timeout(wait_task).await.unwrap().unwrap();
    let error = mirror.wait_for(1_000, Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::Timeout));
    // Requests that were sent during the wait may arrive late.
    let silence = async {
        while timeout(Duration::from_millis(400), node.next()).await.is_ok() {
            node.send_progress(watch, 6).await;
        }
    };
    let has_stopped = timeout(WAIT_LIMIT, silence).await.is_ok();
    assert!(has_stopped, "progress requests continue although no caller is waiting");
}

#[tokio::test]
async fn mirror_loads_with_a_session_read_despite_stale_consistency() {
    let mut node = FakeNode::start().await;
    let store = Client::builder(&node.endpoint)
        .key_file("")
        .consistency(Consistency::Stale);
    let (mirror, watch) = mirror(&mut node, &store.build().unwrap()).await;
    node.send_events(watch, vec![put("/a1", 5, 1)], false).await;
    with_timeout(mirror.wait(5)).await.unwrap();
    assert_eq!(mirror.count(), Ok(1));
    assert_eq!(format!("{mirror:?}"), "Mirror(1 records at revision 5)");
}

#[tokio::test]
async fn mirror_reloads_after_a_compaction() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let (mut mirror, watch) = mirror(&mut node, &store).await;
    node.send_events(watch, vec![put("/a1", 5, 1)], false).await;
    with_timeout(mirror.wait(5)).await.unwrap();
    node.send(watch, 7, vec!["compacted".into(), 8.into()]).await;
    let request = node.expect_request("range").await;
    assert_eq!(
        mirror.count(),
        Ok(1),
        "the mirror serves its old view during the reload"
    );
    node.respond(request.id, listing("/a2", 9)).await;
    while mirror.revision() < 9 {
        with_timeout(mirror.changed()).await.unwrap();
    }
    assert_eq!(mirror.range("").unwrap()[0].key, "/a2");
    assert_eq!(node.expect_request("watch").await.arguments[1], 10.into());
}

#[tokio::test]
async fn mirror_backs_off_and_is_suspended_while_every_watch_fails() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let (mirror, mut watch) = mirror(&mut node, &store).await;
    let mut reload_count = 0;
    while mirror.state() == State::Connected {
        assert!(reload_count < 10, "the mirror reloads without a pause");
        reload_count += 1;
        node.send(watch, 7, vec!["compacted".into(), 8.into()]).await;
        node.serve("range", listing("/a2", 9)).await;
        watch = node.expect_request("watch").await.id;
    }
    assert_eq!(mirror.state(), State::Suspended);

    node.send_events(watch, vec![put("/a1", 10, 1)], false).await;
    with_timeout(mirror.wait(10)).await.unwrap();
    assert_eq!(mirror.state(), State::Connected);
}

#[tokio::test]
async fn mirror_is_suspended_if_no_node_serves_its_first_watch() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let load_task = tokio::spawn(async move { store.mirror("/a").await });
    node.serve("range", listing("/a1", 4)).await;
    let mirror = load_task.await.unwrap().unwrap();
    assert_eq!(mirror.state(), State::Connected);
    with_timeout(async {
        while mirror.state() != State::Suspended {
            sleep(RELOAD_BACKOFF_MIN).await;
        }
    })
    .await;
}

#[tokio::test]
async fn applying_a_large_revision_yields_to_other_tasks() {
    const EVENT_COUNT: usize = 10 * EVENTS_PER_YIELD;
    let mut updater = Updater {
        client: Client::new("127.0.0.1:1").unwrap(),
        prefix_requests: mpsc::channel(1).1,
        max_bytes: DEFAULT_MAX_BYTES,
        view: watch::channel(View::default()).0,
        progress_request_signal: Arc::default(),
        revision_sender: None,
        listener: None,
    };
    let mut rows = Fields::from_values((0..EVENT_COUNT).map(|index| put(&format!("/a{index}"), 5, 1)).collect());
    let events = std::iter::from_fn(|| Event::read(rows.read_array().unwrap()?, BinaryKeys::Fail).unwrap()).collect();
    assert!(count_yields(updater.apply_events(events, 5, true)).await >= EVENT_COUNT / EVENTS_PER_YIELD - 1);
    assert_eq!(updater.view.borrow().entries.len(), EVENT_COUNT);
}

fn mirror_without_task() -> (watch::Sender<View>, Mirror) {
    let (view, view_receiver) = watch::channel(View::default());
    let mirror = Mirror {
        view_receiver,
        progress_request_signal: Arc::default(),
        prefix_request_sender: mpsc::channel(1).0,
        io_thread: IoThread::default(),
    };
    (view, mirror)
}

#[tokio::test]
async fn mirror_fails_reads_after_its_task_exits() {
    let (task, mut mirror) = mirror_without_task();
    assert_eq!(mirror.count(), Ok(0));
    drop(task);
    assert!(mirror.get("/a").is_err());
    assert_eq!(mirror.state(), State::Lost);
    assert!(mirror.wait(5).await.is_err());
    assert!(mirror.changed().await.is_err());
}

/// The application's writer can block, for example on a full pipe.
#[test]
fn debug_formatting_a_mirror_does_not_block_the_io_thread() {
    struct Output<'a>(&'a watch::Sender<View>);

    impl fmt::Write for Output<'_> {
        fn write_str(&mut self, _: &str) -> fmt::Result {
            let (view, (sender, receiver)) = (self.0.clone(), std::sync::mpsc::channel());
            std::thread::spawn(move || sender.send(view.send_replace(View::default())).is_ok());
            receiver.recv_timeout(WAIT_LIMIT).map(drop).map_err(|_| fmt::Error)
        }
    }

    let (view, mirror) = mirror_without_task();
    fmt::write(&mut Output(&view), format_args!("{mirror:?}")).expect("an update was blocked");
}
