//! Tests of watches, and the scripted node that other unit tests use too.

use tokio::net::TcpListener;
use tokio::time::timeout;

use super::*;
use crate::session::random;
use crate::wire::zmtp::tests::{accept, listen};
use crate::wire::zmtp::{Reader, Writer};

const LIMIT: Duration = Duration::from_secs(10);
const CLUSTER: u64 = 9;

/// A request as received by the fake node.
#[derive(Debug)]
pub struct Asked {
    pub op: String,
    pub id: u64,
    pub consistency: Option<String>,
    pub arguments: Vec<Value>,
}

/// A scripted node at the other end of a client's connection.
pub struct FakeNode {
    port: TcpListener,
    pub endpoint: String,
    connection: Option<(Writer, Reader)>,
    asked: VecDeque<Asked>,
}

impl FakeNode {
    pub async fn start() -> FakeNode {
        let (port, endpoint) = listen().await;
        FakeNode {
            port,
            endpoint,
            connection: None,
            asked: VecDeque::new(),
        }
    }

    pub fn client(&self) -> Client {
        Client::builder(&self.endpoint).key_file("").build().unwrap()
    }

    /// Returns the next request for this operation, skipping all others.
    pub async fn asked(&mut self, op: &str) -> Asked {
        loop {
            let next = timeout(LIMIT, self.next()).await.expect(op);
            if next.op == op {
                return next;
            }
        }
    }

    /// The next request.
    pub async fn next(&mut self) -> Asked {
        while self.asked.is_empty() {
            let Some((_, reader)) = &mut self.connection else {
                self.connection = Some(accept(&self.port).await);
                continue;
            };
            let Ok(frame) = reader.receive().await else {
                self.connection = None;
                continue;
            };
            let mut rest = &*frame;
            while !rest.is_empty() {
                let Ok(Value::Array(mut fields)) = rmpv::decode::read_value(&mut rest) else {
                    panic!("no request");
                };
                let arguments = fields.split_off(9);
                self.asked.push_back(Asked {
                    op: fields[1].as_str().unwrap().to_owned(),
                    id: fields[2].as_u64().unwrap(),
                    consistency: fields[4].as_str().map(str::to_owned),
                    arguments,
                });
            }
        }
        self.asked.pop_front().unwrap()
    }

    pub async fn answer(&mut self, id: u64, result: Vec<Value>) {
        self.send(id, 0, result).await;
    }

    pub async fn send(&mut self, id: u64, status: u64, result: Vec<Value>) {
        let (writer, _) = self.connection.as_mut().unwrap();
        writer.send(&encoded(id, status, &result)).await.unwrap();
    }

    pub async fn events(&mut self, watch: u64, events: Vec<Value>, last: u64, more: bool) {
        let result = vec![0.into(), Value::Array(events), last.into(), more.into()];
        self.answer(watch, result).await;
    }

    pub async fn mark(&mut self, watch: u64, revision: u64) {
        self.answer(watch, vec![1.into(), revision.into()]).await;
    }
}

fn encoded(id: u64, status: u64, result: &[Value]) -> Vec<u8> {
    let head = [1, id, status, CLUSTER, 1, 1, 4].map(Value::from);
    let mut body = Vec::new();
    rmpv::encode::write_value(&mut body, &Value::Array([&head[..], result].concat())).unwrap();
    body
}

/// Counts how often other tasks are scheduled while `work` runs.
pub async fn turns(work: impl Future) -> usize {
    let mut turns = 0;
    let others = async {
        loop {
            tokio::task::yield_now().await;
            turns += 1;
        }
    };
    tokio::select! {
        _ = work => {}
        () = others => {}
    }
    turns
}

pub fn put(key: &str, revision: u64, size: usize) -> Value {
    let value = Value::Binary(vec![b'x'; size]);
    let numbers = [revision, revision, 1, 0, 0].map(Value::from);
    let record = [&[key.into(), value], &numbers[..]].concat();
    Value::Array(vec![0.into(), Value::Array(record), Value::Nil])
}

/// The keys of the next events, and the revision after them.
async fn taken(changes: &mut Watch) -> (Vec<String>, u64) {
    loop {
        let events = timeout(LIMIT, changes.changes()).await.unwrap().unwrap().unwrap();
        if !events.is_empty() {
            return (
                events.into_iter().map(|event| event.record.key).collect(),
                changes.revision(),
            );
        }
    }
}

fn following(store: &Client) -> Following {
    Following {
        requests: store.0.clone(),
        arguments: Vec::new(),
        position: Position {
            next: 5,
            partial: Vec::new(),
        },
        cluster_id: CLUSTER,
        shared: Arc::default(),
        changes: unbounded_channel().0,
        is_served: true,
        losses: 0,
        patience: CONNECT,
    }
}

fn keys(names: &[&str]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

#[tokio::test]
async fn a_revision_comes_whole_whatever_comes_in_between() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let mut changes = store.watch("/a").from(5).await.unwrap();
    let watch = node.asked("watch").await.id;
    node.mark(watch, 4).await;
    node.events(watch, vec![put("/a1", 5, 1), put("/a2", 6, 1)], 6, true)
        .await;
    node.mark(watch, 5).await;
    node.events(watch, vec![put("/a3", 6, 1)], 6, true).await;
    node.mark(watch, 5).await;
    node.events(watch, vec![put("/a4", 6, 1), put("/a5", 7, 1)], 7, false)
        .await;
    assert_eq!(taken(&mut changes).await, (keys(&["/a1"]), 5));
    assert_eq!(taken(&mut changes).await, (keys(&["/a2", "/a3", "/a4", "/a5"]), 7));
    // With `latest`, the rest of a revision may be superseded before it is sent.
    node.events(watch, vec![put("/a6", 8, 1)], 8, true).await;
    node.mark(watch, 9).await;
    assert_eq!(taken(&mut changes).await, (keys(&["/a6"]), 9));
}

/// Serves a watch with random frame sizes, interleaved progress marks and random disconnects.
async fn serve_badly(mut node: FakeNode, history: Vec<(u64, String)>) {
    let end = history.last().unwrap().0;
    loop {
        let asked = node.asked("watch").await;
        let from = asked.arguments[1].as_u64().unwrap();
        let mut at = history.partition_point(|(revision, _)| *revision < from);
        while random(8) > 0 {
            let next = history.get(at).map_or(end + 1, |(revision, _)| *revision);
            if random(3) == 0 {
                node.mark(asked.id, next - 1).await;
            }
            let until = history.len().min(at + 1 + usize::try_from(random(6)).unwrap());
            if at < until {
                let last = history[until - 1].0;
                let more = history.get(until).is_some_and(|(revision, _)| *revision == last);
                let events = history[at..until].iter().map(|(revision, key)| put(key, *revision, 1));
                node.events(asked.id, events.collect(), last, more).await;
                at = until;
            }
        }
        if random(2) == 0 {
            node.connection = None;
        } else {
            node.send(asked.id, 13, vec!["full".into(), Value::Nil]).await;
        }
    }
}

#[tokio::test]
async fn every_event_comes_once_and_in_order_however_a_node_sends_them() {
    // Revisions of 1 to 9 events, and some without any.
    let mut history = Vec::new();
    for revision in (5..105).filter(|_| random(4) > 0) {
        history.extend((0..=random(9)).map(|number| (revision, format!("/a{number}"))));
    }
    let node = FakeNode::start().await;
    let store = node.client();
    let serving = tokio::spawn(serve_badly(node, history.clone()));
    let mut changes = store.watch("/a").from(5).await.unwrap();
    let mut seen = Vec::new();
    while seen.len() < history.len() {
        let one_by_one = random(2) == 0;
        let events = if one_by_one {
            vec![timeout(LIMIT, changes.next()).await.unwrap().unwrap().unwrap()]
        } else {
            timeout(LIMIT, changes.changes()).await.unwrap().unwrap().unwrap()
        };
        seen.extend(
            events
                .into_iter()
                .map(|event| (event.record.mod_revision, event.record.key)),
        );
        assert_eq!(seen, history[..seen.len()]);
        // A new watch could continue from here, and would miss nothing.
        let whole = history.partition_point(|(revision, _)| *revision <= changes.revision());
        assert!(whole == seen.len() || (one_by_one && whole < seen.len()));
    }
    serving.abort();
}

#[tokio::test]
async fn a_watch_of_the_future_leaves_reads_alone() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let mut changes = store.watch("/a").from(1_000).await.unwrap();
    let watch = node.asked("watch").await.id;
    node.mark(watch, 4).await;
    assert_eq!(timeout(LIMIT, changes.changes()).await.unwrap(), Some(Ok(Vec::new())));
    assert_eq!(store.0.session.seen(), Some((CLUSTER, 4)));
}

#[tokio::test]
async fn a_node_gets_credit_for_what_the_program_has_taken() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let mut changes = store.watch("/a").from(5).await.unwrap();
    let asked = node.asked("watch").await;
    let (watch, size) = (asked.id, usize::try_from(asked.arguments[2].as_u64().unwrap()).unwrap());
    // Each frame ends in the middle of a revision, as with many large ones.
    node.events(watch, vec![put("/a1", 5, size), put("/a2", 6, 1)], 6, true)
        .await;
    let early = timeout(Duration::from_millis(200), node.asked("watch_credit")).await;
    assert!(early.is_err(), "nobody has taken it: {early:?}");
    taken(&mut changes).await;
    let arguments = node.asked("watch_credit").await.arguments;
    assert!(arguments[1].as_u64().unwrap() >= size as u64);
    // A partial revision cannot be consumed, so its credit is returned immediately.
    node.events(watch, vec![put("/a3", 6, size)], 6, true).await;
    let arguments = node.asked("watch_credit").await.arguments;
    assert!(arguments[1].as_u64().unwrap() >= size as u64);
}

#[tokio::test]
async fn a_watch_that_continues_has_no_more_credit_than_before() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let mut changes = store.watch("/a").from(5).await.unwrap();
    let asked = node.asked("watch").await;
    let (watch, size) = (asked.id, usize::try_from(asked.arguments[2].as_u64().unwrap()).unwrap());
    node.events(watch, vec![put("/a1", 5, size)], 5, false).await;
    node.send(watch, 13, vec!["full".into(), Value::Nil]).await;
    let arguments = node.asked("watch").await.arguments;
    assert_eq!((arguments[1].as_u64(), arguments[2].as_u64()), (Some(6), Some(0)));
    taken(&mut changes).await;
    let arguments = node.asked("watch_credit").await.arguments;
    assert_eq!(arguments[1].as_u64(), Some(size as u64));
}

#[tokio::test]
async fn a_watch_in_a_hurry_asks_once_and_stays_with_its_node() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let changes = store.watch("/a").from(5).await.unwrap();
    let watch = node.asked("watch").await.id;
    node.asked("watch_progress").await;
    node.mark(watch, 4).await;
    changes.hurry();
    node.asked("watch_progress").await;
    node.mark(watch, 4).await;
    let next = timeout(SILENCE + Duration::from_millis(500), node.next()).await;
    assert!(next.is_err(), "{next:?}");
}

#[tokio::test]
async fn a_watch_that_is_dropped_ends_at_its_node() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let changes = store.watch("/a").from(5).await.unwrap();
    let watch = node.asked("watch").await.id;
    node.mark(watch, 4).await;
    drop(changes);
    let arguments = node.asked("watch_cancel").await.arguments;
    assert_eq!(arguments[0].as_u64(), Some(watch));
}

#[tokio::test]
async fn a_watch_that_nobody_reads_takes_no_more_and_more_memory() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let mut changes = store.watch("/a").from(5).await.unwrap();
    let watch = node.asked("watch").await.id;
    for revision in 4..1_000 {
        node.mark(watch, revision).await;
    }
    node.events(watch, vec![put("/a1", 1_000, 1)], 1_000, false).await;
    while store.0.session.seen() != Some((CLUSTER, 1_000)) {
        tokio::task::yield_now().await;
    }
    assert!(changes.arriving.len() as u64 <= MARKS_MAX + 1);
    assert_eq!(taken(&mut changes).await, (keys(&["/a1"]), 1_000));
}

#[tokio::test]
async fn a_client_that_only_watches_learns_of_new_members() {
    let mut node = FakeNode::start().await;
    let store = node.client();
    let following = following(&store);
    tokio::time::pause();
    following.look_for_members();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
    following.look_for_members();
    let asked = node.asked("members").await;
    let text = |name: &str, value: &str| (name.into(), value.into());
    let member = vec![
        ("node_id".into(), 1.into()),
        text("raft_addr", "b:1"),
        text("client_addr", "b:2"),
        text("kind", "voter"),
    ];
    node.answer(asked.id, vec![Value::Array(vec![Value::Map(member)])])
        .await;
    let added = async {
        while store.0.endpoints.count() < 2 {
            tokio::task::yield_now().await;
        }
    };
    timeout(LIMIT, added).await.unwrap();
}

#[tokio::test]
async fn others_get_their_turns_while_a_large_revision_is_read() {
    const MANY: usize = 10 * AT_ONCE;
    let mut node = FakeNode::start().await;
    let store = node.client();
    let events: Vec<_> = (0..MANY).map(|number| put(&format!("/a{number}"), 5, 1)).collect();

    let mut following = following(&store);
    let frame = encoded(1, 0, &[0.into(), Value::Array(events.clone()), 5.into(), false.into()]);
    let mut frame = Answer::decode(&mut &*frame).unwrap().result.unwrap();
    assert!(turns(following.take(&mut frame, 1)).await >= MANY / AT_ONCE - 1);

    let mut changes = store.watch("/a").from(5).await.unwrap();
    let watch = node.asked("watch").await.id;
    node.events(watch, events, 5, false).await;
    changes.next().await.unwrap().unwrap();
    let rest = async {
        for _ in 1..MANY {
            changes.next().await.unwrap().unwrap();
        }
    };
    assert!(turns(rest).await >= MANY / AT_ONCE - 1);
}

#[test]
fn a_watch_does_not_end_without_an_error() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let begun = async { Client::new("127.0.0.1:1").unwrap().watch("/a").from(5).await };
    let mut changes = runtime.block_on(begun).unwrap();
    // A task that panics drops its sender.
    changes.arriving = unbounded_channel().1;
    assert!(runtime.block_on(changes.next()).unwrap().is_err());
    assert_eq!(runtime.block_on(changes.next()), None);
}
