//! The behaviour that Danube's brokers rely on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{Engine as _, BASE64_STANDARD};
use danube_core::admin_proto::{AddNodeRequest, PromoteNodeRequest, RemoveNodeRequest};
use danube_core::metadata::{MetaOptions, MetadataError, MetadataStore, WatchEvent};
use danube_raft_client::danube::{join, join_with_key_file, Identity, Leadership, Nodes, Settings, Store};
use danube_raft_client::{Client, Error, Reason, Step, Transaction};
use futures_util::StreamExt as _;
use serde_json::json;
use tokio::time::timeout;

use crate::danube_support::next_event;
use crate::support::{danube_raft, eventually, wait_until, Cluster};

const WAIT_LIMIT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn store_reads_its_own_writes() {
    let cluster = Cluster::start(1);
    let store = Store::open(&cluster.client()).await.unwrap();
    let value = json!({"partitions": 3, "a": 1.5});
    for key in ["/topics/default/b", "/topics/default/b/schema", "/topics/defaults"] {
        store.put(key, value.clone(), MetaOptions::None).await.unwrap();
        assert_eq!(store.get(key, MetaOptions::None).await.unwrap(), Some(value.clone()));
    }
    store
        .put("/topics/default/a", json!("first"), MetaOptions::None)
        .await
        .unwrap();
    assert_eq!(
        store.get("/topics/default", MetaOptions::WithPrefix).await.unwrap(),
        Some(json!("first"))
    );
    let children = store.get_childrens("/topics/default").await.unwrap();
    assert_eq!(
        children,
        [
            "/topics/default/a",
            "/topics/default/b",
            "/topics/default/b/schema",
            "/topics/defaults"
        ]
    );
    let records = store.get_bulk("/topics/default/b").await.unwrap();
    assert_eq!(records.len(), 2);
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&records[0].value).unwrap(),
        value
    );
    for _ in 0..2 {
        store.delete("/topics/default/b").await.unwrap();
        assert_eq!(store.get("/topics/default/b", MetaOptions::None).await.unwrap(), None);
    }
    let ids = [
        store.allocate_monotonic_id("/ids").await.unwrap(),
        store.allocate_monotonic_id("/ids").await.unwrap(),
    ];
    assert_eq!(ids, [1, 2]);
}

#[tokio::test]
async fn each_renewal_of_a_registration_is_one_put_event() {
    let cluster = Cluster::start(1);
    let (client, mut rng) = (cluster.client(), fastrand::Rng::with_seed(0));
    let store = Store::open(&client).await.unwrap();
    let leader = Store::open(&cluster.client()).await.unwrap();
    let mut events = leader.watch("/cluster/register").await.unwrap();
    let mut versions = BTreeMap::new();
    for _ in 0..30 {
        let (registration, address) = (format!("/cluster/register/{}", rng.u8(..3)), json!(rng.u8(..2)));
        store
            .put_with_ttl(&registration, address.clone(), 10 * WAIT_LIMIT)
            .await
            .unwrap();
        let put_count = versions.entry(registration.clone()).or_insert(0_i64);
        *put_count += 1;
        let record = store.mirror().get(&registration).unwrap().unwrap();
        assert_eq!(record.version, put_count.unsigned_abs());
        assert_ne!(record.lease, 0);
        let WatchEvent::Put {
            key, value, version, ..
        } = next_event(&mut events).await
        else {
            panic!("a registration was deleted");
        };
        assert_eq!((key, version), (registration.into_bytes(), Some(*put_count)));
        assert_eq!(value, address.to_string().as_bytes());
    }
}

#[tokio::test]
async fn registration_is_renewed_while_the_store_is_full() {
    let cluster = Cluster::start_with(1, &["--quota-bytes=1048576"]);
    let (client, key) = (cluster.client(), "/cluster/register/1");
    let store = Store::open(&client).await.unwrap();
    let renew = || timeout(WAIT_LIMIT, store.put_with_ttl(key, json!(1), 10 * WAIT_LIMIT));
    renew().await.unwrap().unwrap();
    let fill = async || {
        let filler_key = format!("filler/{}", client.revision().await.unwrap());
        client.put(&filler_key, vec![0; 300_000]).await.err()?.reason()
    };
    eventually(fill, |reason| *reason == Some(Reason::NoSpace)).await;
    renew().await.unwrap().unwrap();
    assert_eq!(client.get(key).await.unwrap().unwrap().version, 1);
}

#[tokio::test]
async fn broker_joins_with_the_access_key_in_its_key_file() {
    let directory = tempfile::TempDir::new().unwrap();
    let path = directory.path();
    danube_raft(path, &["key", "new"]);
    let cluster = Cluster::start_with(1, &[&format!("--cluster-key-file={}/cluster.key", path.display())]);
    let endpoints = [cluster.endpoints()];
    let join_with = async |name| join_with_key_file(path, &endpoints, Some(&path.join(name))).await;
    let error = join_with("missing.key").await.unwrap_err();
    assert!(error.message().contains("missing.key"), "{error}");
    let broker = join_with("admin.key").await.unwrap();
    wait_until(WAIT_LIMIT, || broker.leadership.is_leader()).await;

    let block = json!({"endpoints": endpoints, "key_file": path.join("admin.key")});
    let settings: Settings = serde_json::from_value(block).unwrap();
    assert_eq!(settings.join(path).await.unwrap().unwrap().id, broker.id);
}

#[tokio::test]
async fn settings_without_endpoints_select_the_embedded_store() {
    let directory = tempfile::TempDir::new().unwrap();
    for block in [json!({}), json!({"endpoints": []}), json!({"endpoints": null})] {
        let settings: Settings = serde_json::from_value(block).unwrap();
        assert!(settings.join(directory.path()).await.unwrap().is_none());
    }
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}

#[tokio::test]
async fn broker_registration_expires_only_after_renewals_stop() {
    let cluster = Cluster::start(1);
    let store = Store::open(&cluster.client()).await.unwrap();
    let mut changes = store.watch("/cluster/register").await.unwrap();
    store
        .put_with_ttl("/cluster/register/0", json!(0), Duration::ZERO)
        .await
        .unwrap();
    // Each renewal may be two seconds late on a busy machine.
    let ttl = Duration::from_secs(3);
    for _ in 0..6 {
        store.put_with_ttl("/cluster/register/1", json!(1), ttl).await.unwrap();
        tokio::time::sleep(ttl / 3).await;
        assert_eq!(
            store.get("/cluster/register/1", MetaOptions::None).await.unwrap(),
            Some(json!(1))
        );
    }
    loop {
        let event = timeout(WAIT_LIMIT, changes.next()).await.unwrap().unwrap().unwrap();
        if let WatchEvent::Delete { key, .. } = event {
            assert_eq!(key, b"/cluster/register/1");
            break;
        }
    }
    // Reads already reflect the delivered event.
    assert_eq!(
        store.get_childrens("/cluster/register").await.unwrap(),
        ["/cluster/register/0"]
    );
}

#[tokio::test]
async fn broker_registration_renewal_survives_an_outage() {
    let mut cluster = Cluster::start(1);
    let client = Client::builder(&cluster.endpoints())
        .key_file("")
        .timeout(Duration::from_secs(1))
        .build()
        .unwrap();
    cluster.client().revision().await.unwrap();
    let store = Store::open(&client).await.unwrap();
    cluster.nodes[0].kill();
    let key = "/cluster/register/1";
    let ttl = Duration::from_secs(1);
    let other = store.put_with_ttl("/other", json!(1), ttl);
    timeout(WAIT_LIMIT, other).await.unwrap().unwrap_err();
    // Danube counts each error towards draining the broker.
    let mut renewal = tokio::spawn(async move { store.put_with_ttl(key, json!(1), ttl).await });
    timeout(5 * ttl, &mut renewal).await.unwrap_err();
    cluster.nodes[0].restart();
    timeout(WAIT_LIMIT, renewal).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn watch_reports_lag_and_continues_after_a_gap() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let store = Store::open(&client).await.unwrap();
    let mut changes = store.watch("/cluster/unassigned").await.unwrap();
    // These events exceed the credit of the watch, so the node holds most of them back.
    let large_value = json!("x".repeat(100_000));
    for number in 0..40 {
        store
            .put(
                &format!("/cluster/unassigned/{number}"),
                large_value.clone(),
                MetaOptions::None,
            )
            .await
            .unwrap();
    }
    // An automatic compaction could come only after the broker has read all events.
    client.compact(client.revision().await.unwrap()).await.unwrap();
    loop {
        match timeout(WAIT_LIMIT, changes.next()).await.unwrap().unwrap() {
            Ok(_) => {}
            Err(MetadataError::WatchError(text)) => break assert!(text.contains("lagged")),
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(store.get_childrens("/cluster/unassigned").await.unwrap().len(), 40);
    store
        .put("/cluster/unassigned/last", json!(null), MetaOptions::None)
        .await
        .unwrap();
    let next = timeout(WAIT_LIMIT, changes.next()).await.unwrap().unwrap().unwrap();
    assert!(matches!(next, WatchEvent::Put { key, .. } if key == b"/cluster/unassigned/last"));
}

#[tokio::test]
async fn leadership_passes_to_the_next_broker_when_dropped() {
    let cluster = Cluster::start(1);
    let stores = [
        Store::open(&cluster.client()).await.unwrap(),
        Store::open(&cluster.client()).await.unwrap(),
    ];
    let first = Leadership::join(&stores[0], u64::MAX);
    wait_until(WAIT_LIMIT, || first.is_leader()).await;
    let second = Leadership::join(&stores[1], 7);
    wait_until(WAIT_LIMIT, || second.current_leader() == Some(u64::MAX)).await;
    assert_eq!(
        (second.is_leader(), second.node_id(), first.current_leader()),
        (false, 7, Some(u64::MAX))
    );
    drop(first);
    wait_until(WAIT_LIMIT, || second.is_leader()).await;
    assert_eq!(second.current_leader(), Some(7));
}

#[tokio::test]
async fn restarted_broker_ignores_its_stale_lock_when_naming_the_leader() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let store = Store::open(&client).await.unwrap();
    // The lock of a broker that has just crashed.
    let _crashed_lock = client.lock("/danube-raft/brokers/leader").value("7").await.unwrap();
    let other = Leadership::join(&store, 8);
    wait_until(WAIT_LIMIT, || other.current_leader() == Some(7)).await;
    let restarted = Leadership::join(&store, 7);
    wait_until(WAIT_LIMIT, || restarted.current_leader() == Some(8)).await;
    assert!(!restarted.is_leader() && !other.is_leader());
}

#[test]
fn broker_id_persists_in_the_data_directory() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path().join("raft");
    let identity = Identity::of(&data_dir).unwrap();
    assert!(identity.broker_id > 0 && !identity.was_there);
    assert_eq!(
        Identity::of(&data_dir).unwrap(),
        Identity {
            was_there: true,
            ..identity
        }
    );
    std::fs::write(data_dir.join("node_id"), "18446744073709551615\n").unwrap();
    assert_eq!(Identity::of(&data_dir).unwrap().broker_id, u64::MAX);
    std::fs::write(data_dir.join("node_id"), "").unwrap();
    assert!(Identity::of(&data_dir).unwrap_err().to_string().contains("node_id"));
}

#[tokio::test]
async fn one_call_starts_a_broker_that_keeps_its_id() {
    let cluster = Cluster::start(1);
    let (data_dir, endpoints) = (cluster.directory.path().join("broker"), [cluster.endpoints()]);
    let broker = join(&data_dir, &endpoints).await.unwrap();
    wait_until(WAIT_LIMIT, || broker.leadership.current_leader() == Some(broker.id)).await;
    assert_eq!(broker.nodes.status().await.unwrap().self_node_id, broker.id);
    broker.store.put("/a", json!(1), MetaOptions::None).await.unwrap();

    let restarted = join(&data_dir, &endpoints).await.unwrap();
    assert_eq!(
        (restarted.id, broker.was_restart, restarted.was_restart),
        (broker.id, false, true)
    );
    assert_eq!(restarted.store.get_childrens("/").await.unwrap()[0], "/a");
    let error = join(data_dir.join("node_id"), &endpoints).await.unwrap_err();
    assert!(error.message().contains("failed to load the broker ID"), "{error}");
}

/// Starts a broker with the four public calls that `join` combines.
async fn start_with_separate_calls(
    data_dir: &String,
    client: &Client,
) -> Result<(u64, Arc<dyn MetadataStore>, Leadership, Nodes), Box<dyn std::error::Error>> {
    let identity = Identity::of(data_dir.as_ref())?;
    let store = Store::open(client).await?;
    let leadership = Leadership::join(&store, identity.broker_id);
    let nodes = Nodes::of(&store);
    let key = format!("/cluster/register/{}", identity.broker_id);
    store.put_with_ttl(&key, json!(null), 10 * WAIT_LIMIT).await?;
    Ok((identity.broker_id, Arc::new(store), leadership, nodes))
}

#[tokio::test]
async fn admin_commands_change_a_node_only_if_they_name_it() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    let mut brokers = Vec::new();
    for name in ["a", "b"] {
        let data_dir = cluster.directory.path().join(name).display().to_string();
        brokers.push(start_with_separate_calls(&data_dir, &client).await.unwrap());
        wait_until(WAIT_LIMIT, || brokers[0].2.is_leader()).await;
    }
    let joined_broker = join(cluster.directory.path().join("c"), &[cluster.endpoints()])
        .await
        .unwrap();
    let (nodes, addr) = (&brokers[1].3, cluster.add());
    let learner_id = nodes.add(&AddNodeRequest { node_id: 1, addr }).await.unwrap().node_id;
    let members = async || {
        let members = client.members().await.unwrap().into_iter();
        let members = members.map(|member| (member.node_id, (member.is_voter, member.raft_address)));
        members.collect::<BTreeMap<_, _>>()
    };
    let initial_members = eventually(members, |members| members.len() == 4).await;
    assert!(!initial_members[&learner_id].0);

    // Danube's procedures for scaling up and down take each broker's ID and address from its own status.
    for (broker_id, _, _, own_nodes) in &brokers {
        let status = async || own_nodes.status().await.unwrap();
        let status = eventually(status, |status| status.leader_id != 0 && status.voters.len() >= 2).await;
        assert_eq!((status.self_node_id, status.leader_id), (*broker_id, brokers[0].0));
        assert_eq!((status.voters.len(), status.learners.len()), (2, 0));
        assert!(status.voters.contains(&status.leader_id) && status.voters.contains(&status.self_node_id));
        assert!(status.current_term > 0 && status.last_applied > 0);
        let (node_id, addr) = (status.self_node_id, status.raft_addr);
        assert!(nodes.add(&AddNodeRequest { node_id, addr }).await.unwrap().success);
        assert!(nodes.promote(&PromoteNodeRequest { node_id }).await.unwrap().success);
        for nodes in [nodes, &joined_broker.nodes] {
            assert!(nodes.remove(&RemoveNodeRequest { node_id }).await.unwrap().success);
        }
    }
    // A broker that has already expired.
    assert!(nodes.remove(&RemoveNodeRequest { node_id: 1 }).await.unwrap().success);

    for (&node_id, (_, addr)) in &initial_members {
        let (nodes, addr) = (&joined_broker.nodes, addr.clone());
        for error in [
            nodes.add(&AddNodeRequest { node_id: 1, addr }).await.unwrap_err(),
            nodes.promote(&PromoteNodeRequest { node_id }).await.unwrap_err(),
            nodes.remove(&RemoveNodeRequest { node_id }).await.unwrap_err(),
        ] {
            assert!(error.message().contains("`danube-raft members"), "{error}");
            assert_eq!(tonic::Status::from(error).code(), tonic::Code::FailedPrecondition);
        }
    }
    eventually(members, |members| *members == initial_members).await;
    let not_found_error = nodes.promote(&PromoteNodeRequest { node_id: 1 }).await.unwrap_err();
    let status = tonic::Status::from(not_found_error.clone());
    assert_eq!(
        (status.code(), status.message()),
        (tonic::Code::NotFound, not_found_error.message())
    );

    // An administration tool is no broker, so its status shows the nodes.
    let tool = Nodes::of(&Store::open(&client).await.unwrap());
    let (status, node_id) = (async || tool.status().await.unwrap(), learner_id);
    let initial = eventually(status, |status| status.learners == [node_id]).await;
    let addr = initial_members[&initial.voters[0]].1.clone();
    let error = tool.add(&AddNodeRequest { node_id, addr }).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::MemberExists));
    let error = tool.remove(&RemoveNodeRequest { node_id: 1 }).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::MemberNotFound));
    nodes.promote(&PromoteNodeRequest { node_id }).await.unwrap();
    eventually(status, |status| status.voters.contains(&node_id)).await;
    nodes.remove(&RemoveNodeRequest { node_id }).await.unwrap();
    eventually(status, |status| {
        status.voters == initial.voters && status.learners.is_empty()
    })
    .await;
}

/// Writes a key that is not valid UTF-8 under each prefix, as an etcd client can.
fn put_binary_keys(cluster: &Cluster, prefixes: &[&str]) {
    let to_record = |prefix: &&str| {
        let key = BASE64_STANDARD.encode([prefix.as_bytes(), b"\xff"].concat());
        json!({"key": key, "value": BASE64_STANDARD.encode("1")})
    };
    let records: Vec<_> = prefixes.iter().map(to_record).collect();
    let directory = cluster.directory.path();
    std::fs::write(directory.join("keys.json"), json!({"kvs": records}).to_string()).unwrap();
    danube_raft(directory, &["import", "keys.json", "--endpoints", &cluster.endpoints()]);
}

#[tokio::test]
async fn non_utf8_keys_are_skipped_only_by_the_store_or_on_request() {
    let cluster = Cluster::start(1);
    let (client, prefixes) = (cluster.client(), ["/topics/", "danube/"]);
    let running_store = Store::open(&client).await.unwrap();
    running_store.get_childrens("danube/").await.unwrap();
    let mut events = running_store.watch("").await.unwrap();
    let (skipping_client, start_revision) = (client.skip_non_utf8_keys(), client.revision().await.unwrap() + 1);
    put_binary_keys(&cluster, &prefixes);

    let new_store = timeout(WAIT_LIMIT, Store::open(&client)).await.unwrap().unwrap();
    for prefix in prefixes {
        let key = format!("{prefix}a");
        running_store.put(&key, json!(1), MetaOptions::None).await.unwrap();
        let event = timeout(WAIT_LIMIT, events.next()).await.unwrap().unwrap().unwrap();
        assert!(matches!(&event, WatchEvent::Put { key: event_key, .. } if event_key == key.as_bytes()));
        new_store
            .mirror()
            .wait(running_store.mirror().revision())
            .await
            .unwrap();
        for store in [&running_store, &new_store] {
            assert_eq!(store.get_childrens(prefix).await.unwrap(), [&*key]);
        }
        assert_eq!(client.count(prefix).await.unwrap(), 2);
        // The first page holds only the binary key.
        let listing = skipping_client.range(prefix).reverse().limit(1).await.unwrap();
        assert_eq!(listing.records[0].key, key);
        assert_eq!(client.holder(prefix.trim_end_matches('/')).await.err(), None);

        let transaction = Transaction::default().then([Step::range(prefix, None)]);
        for (client, should_fail) in [(&client, true), (new_store.client(), true), (&skipping_client, false)] {
            let mut watch = client.watch(prefix).from(start_revision).await.unwrap();
            for error in [
                client.range(prefix).await.err(),
                client.range(prefix).keys_only().pages().next().await.err(),
                client.transact(&transaction).await.err(),
                client.mirror(prefix).await.err(),
                timeout(WAIT_LIMIT, watch.next()).await.unwrap().unwrap().err(),
            ] {
                let names_key = |error| matches!(error, Error::Fatal(text) if text.contains(&format!("{prefix}\\xff")));
                assert_eq!(error.map(names_key), should_fail.then_some(true));
            }
        }
    }
}
