//! Tests of mirrors, against a scripted node.

use rmpv::Value;
use tokio::time::timeout;

use super::*;
use crate::watch::tests::{put, turns, FakeNode};
use crate::Consistency;

const LIMIT: Duration = Duration::from_secs(10);

/// Creates an empty mirror at revision 4. Also returns the ID of its watch.
pub async fn mirror(node: &mut FakeNode, store: &Client) -> (Mirror, u64) {
    let store = store.clone();
    let beginning = tokio::spawn(async move { store.mirror("/a").await });
    let asked = node.asked("range").await;
    assert_eq!(
        asked.consistency.as_deref(),
        Some("session"),
        "it never goes back in time"
    );
    node.answer(asked.id, vec![Value::Array(Vec::new()), Value::Nil, 4.into(), 0.into()])
        .await;
    let watch = node.asked("watch").await.id;
    node.mark(watch, 4).await;
    (beginning.await.unwrap().unwrap(), watch)
}

#[tokio::test]
async fn a_wait_asks_the_node_as_long_as_somebody_waits() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let (mirror, watch) = mirror(&mut node, &store).await;
    let own = mirror.clone();
    let waiting = tokio::spawn(async move { own.wait(6).await });
    for revision in [4, 5, 6] {
        node.asked("watch_progress").await;
        node.mark(watch, revision).await;
    }
    timeout(LIMIT, waiting).await.unwrap().unwrap().unwrap();
    let error = mirror.wait_for(1_000, Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::Timeout));
    while timeout(Duration::from_millis(100), node.next()).await.is_ok() {
        node.mark(watch, 6).await;
    }
    let later = timeout(Duration::from_millis(300), node.next()).await;
    assert!(later.is_err(), "nobody waits any more: {later:?}");
}

#[tokio::test]
async fn a_mirror_of_a_client_that_reads_the_past_does_not_go_back() {
    let mut node = FakeNode::start().await;
    let store = Client::builder(&node.endpoint)
        .key_file("")
        .consistency(Consistency::Stale);
    let (mirror, watch) = mirror(&mut node, &store.build().unwrap()).await;
    node.events(watch, vec![put("/a1", 5, 1)], 5, false).await;
    timeout(LIMIT, mirror.wait(5)).await.unwrap().unwrap();
    assert_eq!(mirror.count(), Ok(1));
    assert_eq!(format!("{mirror:?}"), "Mirror(1 records at revision 5)");
}

#[tokio::test]
async fn after_a_compaction_a_mirror_lists_again() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let (mut mirror, watch) = mirror(&mut node, &store).await;
    node.events(watch, vec![put("/a1", 5, 1)], 5, false).await;
    timeout(LIMIT, mirror.wait(5)).await.unwrap().unwrap();
    node.send(watch, 7, vec!["compacted".into(), 8.into()]).await;
    let asked = node.asked("range").await;
    assert_eq!(mirror.count(), Ok(1), "it shows what it has");
    let record = put("/a2", 9, 1).as_array().unwrap()[1].clone();
    let records = Value::Array(vec![record]);
    node.answer(asked.id, vec![records, Value::Nil, 9.into(), 1.into()])
        .await;
    while mirror.revision() < 9 {
        timeout(LIMIT, mirror.changed()).await.unwrap().unwrap();
    }
    assert_eq!(mirror.range("").unwrap()[0].key, "/a2");
    assert_eq!(node.asked("watch").await.arguments[1], 10.into());
}

#[tokio::test]
async fn others_get_their_turns_while_a_large_revision_is_put_in() {
    const MANY: usize = 10 * AT_ONCE;
    let mut keeper = Keeper {
        client: Client::new("127.0.0.1:1").unwrap(),
        prefix: "/a".to_owned(),
        max_bytes: MAX_BYTES,
        view: watch::channel(View::default()).0,
        hurry: Arc::default(),
    };
    let event = |number| Event {
        kind: Kind::Put,
        record: Record {
            key: format!("/a{number}"),
            ..Record::default()
        },
        previous: None,
    };
    let events = (0..MANY).map(event).collect();
    assert!(turns(keeper.apply(events, 5, true)).await >= MANY / AT_ONCE - 1);
    assert_eq!(keeper.view.borrow().entries.len(), MANY);
}

#[test]
fn a_mirror_without_its_task_does_not_pretend_to_follow() {
    let (task, shown) = watch::channel(View::default());
    let mut mirror = Mirror {
        shown,
        hurry: Arc::default(),
        io_thread: IoThread::default(),
    };
    assert_eq!(mirror.count(), Ok(0));
    drop(task);
    assert!(mirror.get("/a").is_err());
    assert_eq!(mirror.state(), State::Lost);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    assert!(runtime.block_on(mirror.wait(5)).is_err());
    assert!(runtime.block_on(mirror.changed()).is_err());
}

/// The application's writer can block, for example on a full pipe.
#[test]
fn printing_a_mirror_does_not_block_the_io_thread() {
    struct Output<'a>(&'a watch::Sender<View>);

    impl fmt::Write for Output<'_> {
        fn write_str(&mut self, _: &str) -> fmt::Result {
            let (view, (report, updated)) = (self.0.clone(), std::sync::mpsc::channel());
            std::thread::spawn(move || report.send(view.send_replace(View::default())).is_ok());
            updated.recv_timeout(LIMIT).map(drop).map_err(|_| fmt::Error)
        }
    }

    let (view, shown) = watch::channel(View::default());
    let mirror = Mirror {
        shown,
        hurry: Arc::default(),
        io_thread: IoThread::default(),
    };
    fmt::write(&mut Output(&view), format_args!("{mirror:?}")).expect("an update was blocked");
}
