//! Watches against real nodes deliver every change exactly once, in order and in complete revisions.

use std::time::Duration;

use danube_raft_client::{Client, Event, Kind, Output, Reason, State, Step, Transaction, Watch};
use futures_util::future::join_all;
use tokio::io::{copy, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{interval, timeout, MissedTickBehavior};

use crate::support::{wait_until, Cluster};

const WAIT_LIMIT: Duration = Duration::from_secs(20);

async fn next(changes: &mut Watch) -> danube_raft_client::Result<Event> {
    let next = timeout(WAIT_LIMIT, changes.next()).await.expect("no event arrived");
    next.expect("the watch has closed")
}

/// The next events: kind, key, value.
async fn next_events(changes: &mut Watch, count: usize) -> Vec<(Kind, String, String)> {
    let mut events = Vec::new();
    for _ in 0..count {
        let Event { kind, record, .. } = next(changes).await.unwrap();
        events.push((kind, record.key, String::from_utf8(record.value).unwrap()));
    }
    events
}

fn event(kind: Kind, key: &str, value: &str) -> (Kind, String, String) {
    (kind, key.to_owned(), value.to_owned())
}

#[tokio::test]
async fn watch_options_select_the_delivered_events() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let first = store.put("/a/1", "1").await.unwrap().revision;
    let mut from_now = store.watch("/a/").await.unwrap();
    store.put("/a/1", "2").await.unwrap();
    store.put("/b/1", "3").await.unwrap();
    store.put("/c/1", "4").await.unwrap();
    store.delete("/a/1").await.unwrap();

    let first_put = event(Kind::Put, "/a/1", "1");
    let second_put = event(Kind::Put, "/a/1", "2");
    let other_prefix_put = event(Kind::Put, "/b/1", "3");
    let deletion = event(Kind::Delete, "/a/1", "");
    assert_eq!(
        next_events(&mut from_now, 2).await,
        [second_put.clone(), deletion.clone()]
    );
    let mut two_prefixes = store.watch("/a/").and("/b/").from(first).await.unwrap();
    assert_eq!(
        next_events(&mut two_prefixes, 4).await,
        [first_put, second_put, other_prefix_put.clone(), deletion.clone()]
    );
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
    assert_eq!(next_events(&mut puts, 1).await, [event(Kind::Put, "/c/1", "")]);
    let mut last = store.watch("/a/").and("/b/").from(first).latest().await.unwrap();
    assert_eq!(next_events(&mut last, 2).await, [other_prefix_put, deletion]);

    store.compact(first + 1).await.unwrap();
    let mut compacted_watch = store.watch("/a/").from(first + 1).await.unwrap();
    assert_eq!(
        next(&mut compacted_watch).await.unwrap_err().reason(),
        Some(Reason::Compacted)
    );
    assert_eq!(compacted_watch.next().await, None);
    let listing = store.range("/a/").await.unwrap();
    let mut new_watch = store.watch("/a/").from(listing.revision + 1).await.unwrap();
    store.put("/a/2", "5").await.unwrap();
    let final_put = [event(Kind::Put, "/a/2", "5")];
    assert_eq!(next_events(&mut new_watch, 1).await, final_put);
    // These watches had received all events, so the compaction does not affect them.
    assert_eq!(next_events(&mut from_now, 1).await, final_put);
    assert_eq!(next_events(&mut two_prefixes, 1).await, final_put);

    assert_slow_watcher_blocks_no_other_and_misses_nothing(&store).await;
}

async fn assert_slow_watcher_blocks_no_other_and_misses_nothing(store: &Client) {
    let mut slow = store.watch("/large/").await.unwrap();
    let mut fast = store.watch("/large/").await.unwrap();
    let mut written = Vec::new();
    for number in 0..40 {
        // The total far exceeds the watch's credit, and most frames end inside a revision.
        let puts = (0..3).map(|part| Step::put(&format!("/large/{part}"), vec![b'x'; 100_000 + number]));
        let outcome = store.transact(&Transaction::default().then(puts)).await.unwrap();
        written.extend((0..3).map(|part| (outcome.revision, format!("/large/{part}"), 100_000 + number)));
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
async fn client_can_exceed_the_watch_limit_of_one_connection() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let mut watches = join_all((0..WATCHES).map(|_| async { store.watch("/w").await.unwrap() })).await;
    store.put("/w", "1").await.unwrap();
    for changes in &mut watches {
        assert_eq!(next_events(changes, 1).await, [event(Kind::Put, "/w", "1")]);
    }
}

/// The events of this many long keys are twice the watch's credit.
const KEY_COUNT: usize = 20_000;

async fn write_many(store: &Client) {
    let keys: Vec<_> = (0..KEY_COUNT).map(|number| format!("/many/{number:0100}")).collect();
    let transactions: Vec<_> = keys
        .chunks(125)
        .map(|keys| Transaction::default().then(keys.iter().map(|key| Step::put(key, ""))))
        .collect();
    for batch in transactions.chunks(50) {
        for outcome in join_all(batch.iter().map(|part| store.transact(part))).await {
            assert!(outcome.unwrap().held);
        }
    }
}

#[tokio::test]
async fn large_delete_reaches_watch_and_mirror_as_one_revision() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    write_many(&store).await;
    let mirror = store.mirror("/many/").await.unwrap();
    let mut changes = store.watch("/many/").await.unwrap();
    let observer = tokio::spawn({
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
    let outcome = store.transact(&delete).await.unwrap();
    assert_eq!(outcome.outputs, [Output::Removed(KEY_COUNT as u64)]);
    let deleted = loop {
        let events = timeout(WAIT_LIMIT, changes.changes()).await.unwrap().unwrap().unwrap();
        if !events.is_empty() {
            break events;
        }
    };
    assert_eq!((deleted.len(), changes.revision()), (KEY_COUNT, outcome.revision));
    mirror.wait_for(outcome.revision, WAIT_LIMIT).await.unwrap();
    assert_eq!((mirror.count(), mirror.size_bytes()), (Ok(0), 0));
    assert_eq!(observer.await.unwrap(), [KEY_COUNT, 0]);
}

/// The last value in the next test.
const LAST_VALUE: usize = 60;

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_mirrors_survive_successive_node_kills() {
    let mut cluster = Cluster::start(3);
    let store = cluster.client();
    let create_revision = store.put("/k", "0").await.unwrap().revision;
    let mut watches = Vec::new();
    let mut mirrors = Vec::new();
    for first in 0..3 {
        let mut endpoints: Vec<&str> = cluster.nodes.iter().map(|node| &*node.endpoint).collect();
        endpoints.rotate_left(first);
        let client = Client::builder(&endpoints.join(","))
            .key_file("")
            .timeout(WAIT_LIMIT)
            .build()
            .unwrap();
        watches.push(client.watch("/k").from(1).await.unwrap());
        let mirror = client.mirror("/k").await.unwrap();
        // This client has its own session, so its node may not have applied the first put yet.
        mirror.wait_for(create_revision, WAIT_LIMIT).await.unwrap();
        mirrors.push(mirror);
    }
    let observers = mirrors.iter().cloned().map(|mut mirror| {
        tokio::spawn(async move {
            let mut newest = (0, 0);
            while newest.1 < LAST_VALUE {
                mirror.changed().await.unwrap();
                let revision = mirror.revision();
                let value = mirror.get("/k").unwrap().unwrap().value.clone();
                let seen = (revision, String::from_utf8(value).unwrap().parse().unwrap());
                assert!(seen.0 >= newest.0 && seen.1 >= newest.1, "{seen:?} after {newest:?}");
                newest = seen;
            }
        })
    });
    let observers: Vec<_> = observers.collect();
    for number in 1..=LAST_VALUE {
        match number {
            10 => cluster.nodes[0].kill(),
            20 => cluster.nodes[0].restart(),
            40 => cluster.nodes[1].kill(),
            _ => {}
        }
        store.put("/k", number.to_string()).await.unwrap();
    }
    for changes in &mut watches {
        let values = next_events(changes, LAST_VALUE + 1)
            .await
            .into_iter()
            .map(|(_, _, value)| value.parse::<usize>().unwrap());
        assert!(values.eq(0..=LAST_VALUE));
    }
    for observer in observers {
        timeout(WAIT_LIMIT, observer).await.unwrap().unwrap();
    }
    wait_until(WAIT_LIMIT, || {
        mirrors.iter().all(|mirror| mirror.state() == State::Connected)
    })
    .await;
}

/// Starts a proxy that forwards up to 200 kB per second to each client, and returns its address.
async fn start_narrow_link(node: String) -> String {
    async fn forward(client: TcpStream, node: String) -> std::io::Result<()> {
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_node, mut to_node) = TcpStream::connect(node).await?.into_split();
        tokio::spawn(async move { copy(&mut from_client, &mut to_node).await });

        let mut buffer = [0; 4_000];
        let mut turns = interval(Duration::from_millis(20));
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while let size @ 1.. = from_node.read(&mut buffer).await? {
            turns.tick().await;
            to_client.write_all(&buffer[..size]).await?;
        }
        Ok(())
    }

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, node.clone()));
        }
    });
    address
}

#[tokio::test]
async fn backlog_arrives_although_it_outlasts_the_wait_for_the_first_mark() {
    let cluster = Cluster::start(1);
    let revision = cluster.client().put("/a", "x".repeat(700_000)).await.unwrap().revision;

    let endpoint = start_narrow_link(cluster.endpoints()).await;
    let store = Client::builder(&endpoint).key_file("").build().unwrap();
    let mut changes = store.watch("/a").from(revision).await.unwrap();
    assert_eq!(next(&mut changes).await.unwrap().record.value.len(), 700_000);
}
