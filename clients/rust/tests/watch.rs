//! Watches against real nodes deliver every change exactly once, in order and in complete revisions.

mod support;

use std::time::Duration;

use danube_raft_client::{Client, Event, Kind, Output, Reason, State, Step, Transaction, Watch};
use futures_util::future::join_all;
use support::{until, Cluster};
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(20);

async fn next(changes: &mut Watch) -> danube_raft_client::Result<Event> {
    let next = timeout(LIMIT, changes.next()).await.expect("no event comes");
    next.expect("it has ended")
}

/// The next events: kind, key, value.
async fn told(changes: &mut Watch, count: usize) -> Vec<(Kind, String, String)> {
    let mut told = Vec::new();
    for _ in 0..count {
        let Event { kind, record, .. } = next(changes).await.unwrap();
        told.push((kind, record.key, String::from_utf8(record.value).unwrap()));
    }
    told
}

fn event(kind: Kind, key: &str, value: &str) -> (Kind, String, String) {
    (kind, key.to_owned(), value.to_owned())
}

#[tokio::test]
async fn a_watch_delivers_what_it_is_asked_for() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let first = store.put("/a/1", "1").await.unwrap().revision;
    let mut from_now = store.watch("/a/").await.unwrap();
    store.put("/a/1", "2").await.unwrap();
    store.put("/b/1", "3").await.unwrap();
    store.put("/c/1", "4").await.unwrap();
    store.delete("/a/1").await.unwrap();

    let one = event(Kind::Put, "/a/1", "1");
    let two = event(Kind::Put, "/a/1", "2");
    let three = event(Kind::Put, "/b/1", "3");
    let gone = event(Kind::Delete, "/a/1", "");
    assert_eq!(told(&mut from_now, 2).await, [two.clone(), gone.clone()]);
    let mut both = store.watch("/a/").and("/b/").from(first).await.unwrap();
    assert_eq!(told(&mut both, 4).await, [one, two, three.clone(), gone.clone()]);
    let mut deletes = store
        .watch("/")
        .from(first)
        .deletes_only()
        .with_previous()
        .await
        .unwrap();
    let delete = next(&mut deletes).await.unwrap();
    assert_eq!(
        (delete.kind, &*delete.previous.unwrap().value),
        (Kind::Delete, &b"2"[..])
    );
    let mut puts = store.watch("/").from(first + 3).puts_only().keys_only().await.unwrap();
    assert_eq!(told(&mut puts, 1).await, [event(Kind::Put, "/c/1", "")]);
    let mut last = store.watch("/a/").and("/b/").from(first).latest().await.unwrap();
    assert_eq!(told(&mut last, 2).await, [three, gone]);

    store.compact(first + 1).await.unwrap();
    let mut late = store.watch("/a/").from(first + 1).await.unwrap();
    assert_eq!(next(&mut late).await.unwrap_err().reason(), Some(Reason::Compacted));
    assert_eq!(late.next().await, None);
    let listing = store.range("/a/").await.unwrap();
    let mut again = store.watch("/a/").from(listing.revision + 1).await.unwrap();
    store.put("/a/2", "5").await.unwrap();
    let five = [event(Kind::Put, "/a/2", "5")];
    assert_eq!(told(&mut again, 1).await, five);
    // These watches had received all events, so the compaction does not affect them.
    assert_eq!(told(&mut from_now, 1).await, five);
    assert_eq!(told(&mut both, 1).await, five);

    a_slow_reader_holds_up_nobody_and_misses_nothing(&store).await;
}

async fn a_slow_reader_holds_up_nobody_and_misses_nothing(store: &Client) {
    let mut slow = store.watch("/large/").await.unwrap();
    let mut fast = store.watch("/large/").await.unwrap();
    let mut written = Vec::new();
    for number in 0..40 {
        // The total far exceeds the watch's credit, and most frames end inside a revision.
        let puts = (0..3).map(|part| Step::put(&format!("/large/{part}"), vec![b'x'; 100_000 + number]));
        let done = store.transact(&Transaction::default().then(puts)).await.unwrap();
        written.extend((0..3).map(|part| (done.revision, format!("/large/{part}"), 100_000 + number)));
    }
    for changes in [&mut fast, &mut slow] {
        for expected in &written {
            let record = next(changes).await.unwrap().record;
            assert_eq!((record.mod_revision, record.key, record.value.len()), *expected);
        }
    }
}

/// More than a node accepts on one connection.
const WATCHES: usize = 1_100;

#[tokio::test]
async fn a_program_may_have_more_watches_than_a_connection() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let mut watches = join_all((0..WATCHES).map(|_| async { store.watch("/w").await.unwrap() })).await;
    store.put("/w", "1").await.unwrap();
    for changes in &mut watches {
        assert_eq!(told(changes, 1).await, [event(Kind::Put, "/w", "1")]);
    }
}

const MANY: usize = 100_000;

async fn write_many(store: &Client) {
    let keys: Vec<_> = (0..MANY).map(|number| format!("/many/{number}")).collect();
    let parts: Vec<_> = keys
        .chunks(125)
        .map(|keys| Transaction::default().then(keys.iter().map(|key| Step::put(key, ""))))
        .collect();
    for some in parts.chunks(50) {
        for done in join_all(some.iter().map(|part| store.transact(part))).await {
            done.unwrap();
        }
    }
}

#[tokio::test]
async fn a_hundred_thousand_changes_at_once_are_one_revision() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    write_many(&store).await;
    let mirror = store.mirror("/many/").await.unwrap();
    let mut changes = store.watch("/many/").await.unwrap();
    let looking = tokio::spawn({
        let mut mirror = mirror.clone();
        async move {
            let mut counts = vec![mirror.count().unwrap()];
            while counts.last() != Some(&0) {
                mirror.changed().await.unwrap();
                counts.push(mirror.count().unwrap());
            }
            counts.dedup();
            counts
        }
    });
    let delete = Transaction::default().then([Step::delete_prefix("/many/")]);
    let done = store.transact(&delete).await.unwrap();
    assert_eq!(done.outputs, [Output::Removed(MANY as u64)]);
    let deleted = loop {
        let events = timeout(LIMIT, changes.changes()).await.unwrap().unwrap().unwrap();
        if !events.is_empty() {
            break events;
        }
    };
    assert_eq!((deleted.len(), changes.revision()), (MANY, done.revision));
    mirror.wait_for(done.revision, LIMIT).await.unwrap();
    assert_eq!((mirror.count(), mirror.size_bytes()), (Ok(0), 0));
    assert_eq!(looking.await.unwrap(), [MANY, 0]);
}

/// The last value in the next test.
const LAST: usize = 60;

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_mirrors_go_on_while_one_node_after_the_other_is_killed() {
    let mut cluster = Cluster::start(3);
    let store = cluster.client();
    let created = store.put("/k", "0").await.unwrap().revision;
    let mut watches = Vec::new();
    let mut mirrors = Vec::new();
    for first in 0..3 {
        let mut endpoints: Vec<&str> = cluster.nodes.iter().map(|node| &*node.endpoint).collect();
        endpoints.rotate_left(first);
        let own = Client::builder(&endpoints.join(","))
            .key_file("")
            .timeout(LIMIT)
            .build()
            .unwrap();
        watches.push(own.watch("/k").from(1).await.unwrap());
        let mirror = own.mirror("/k").await.unwrap();
        // This client has its own session, so its node may not have applied the first put yet.
        mirror.wait_for(created, LIMIT).await.unwrap();
        mirrors.push(mirror);
    }
    let looking = mirrors.iter().cloned().map(|mut mirror| {
        tokio::spawn(async move {
            let mut newest = (0, 0);
            while newest.1 < LAST {
                mirror.changed().await.unwrap();
                let revision = mirror.revision();
                let value = mirror.get("/k").unwrap().unwrap().value.clone();
                let seen = (revision, String::from_utf8(value).unwrap().parse().unwrap());
                assert!(seen.0 >= newest.0 && seen.1 >= newest.1, "{seen:?} after {newest:?}");
                newest = seen;
            }
        })
    });
    let looking: Vec<_> = looking.collect();
    for number in 1..=LAST {
        match number {
            10 => cluster.nodes[0].kill(),
            20 => cluster.nodes[0].restart(),
            40 => cluster.nodes[1].kill(),
            _ => {}
        }
        store.put("/k", number.to_string()).await.unwrap();
    }
    for changes in &mut watches {
        let values = told(changes, LAST + 1)
            .await
            .into_iter()
            .map(|(_, _, value)| value.parse::<usize>().unwrap());
        assert!(values.eq(0..=LAST));
    }
    for each in looking {
        timeout(LIMIT, each).await.unwrap().unwrap();
    }
    until(LIMIT, || {
        mirrors.iter().all(|mirror| mirror.state() == State::Connected)
    })
    .await;
}
