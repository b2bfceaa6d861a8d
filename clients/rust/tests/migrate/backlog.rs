//! Runs the tool on brokers with reliable subscriptions, whose lag a fake metrics port reports.

use std::sync::{Arc, Mutex};

use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::history::{subscription, State};
use super::{Brokers, Migration, PROMPT};
use crate::support::{free_address, Cluster};

const QUESTION: &str = "Enter \"yes\"";

/// Returns a migration in which broker 1 has the reliable topic `a` and the non-reliable topic `b`.
fn migration_with_subscriptions(cluster: &Cluster, metrics_address: &str) -> Migration {
    let mut state = State::default();
    for (topic, delivery) in [("a", "Reliable"), ("b", "NonReliable")] {
        state.put(&format!("/cluster/brokers/1/default/{topic}"), json!(null));
        state.put(&format!("/topics/default/{topic}/delivery"), json!(delivery));
        state.put(&format!("/topics/default/{topic}/subscriptions/s"), subscription("s"));
    }
    let key_shared = json!({"subscription_name": "k", "subscription_type": 3});
    state.put("/topics/default/a/subscriptions/k", key_shared);
    let registration = json!({"prom_exporter": metrics_address});
    for id in 1..=2 {
        state.put(&format!("/cluster/register/{id}"), registration.clone());
    }
    Migration::new(Brokers::start(0, state, None), cluster)
}

/// Returns the address of a metrics port, and the text that it serves.
async fn serve_metrics() -> (String, Arc<Mutex<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let metrics = Arc::new(Mutex::new(String::new()));
    let served = metrics.clone();
    tokio::spawn(async move {
        while let Ok((mut connection, _)) = listener.accept().await {
            let mut request = BufReader::new(&mut connection).lines();
            while !request.next_line().await.unwrap().unwrap().is_empty() {}
            let response = format!("HTTP/1.0 200 OK\r\n\r\n{}", served.lock().unwrap());
            connection.write_all(response.as_bytes()).await.unwrap();
        }
    });
    (address, metrics)
}

fn lag(broker: u64, topic: &str, subscription: &str, count: u64) -> String {
    let labels = format!(r#"broker="{broker}",topic="/default/{topic}",subscription="{subscription}""#);
    format!("danube_subscription_lag_messages{{{labels}}} {count}\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_messages_stop_the_tool_before_the_fence() {
    let cluster = Cluster::start(1);
    let (address, metrics) = serve_metrics().await;
    let mut migration = migration_with_subscriptions(&cluster, &address);
    *metrics.lock().unwrap() = lag(1, "a", "s", 7);
    let mut run = migration.run(&[]);
    assert!(!run.read_until(QUESTION).await);
    run.assert_fails("(s on /default/a has 7)").await;

    // Messages arrive while the tool waits for the confirmation.
    *metrics.lock().unwrap() = lag(1, "a", "s", 0);
    let mut run = migration.run(&[]);
    run.wait_for(QUESTION).await;
    *metrics.lock().unwrap() = lag(1, "a", "s", 1);
    run.answer("yes\n").await;
    run.assert_fails_before_prompt("(s on /default/a has 1)").await;
    assert_eq!(migration.brokers.group().fence_count, 0);
    assert!(!migration.file().exists());

    // These lags are of a former broker, a deleted subscription, a key-shared one and a non-reliable topic.
    let ignored = [(2, "a", "s"), (1, "a", "s2"), (1, "a", "k"), (1, "b", "s")];
    *metrics.lock().unwrap() = ignored
        .map(|(broker, topic, name)| lag(broker, topic, name, 7))
        .concat();
    let mut run = migration.run(&[]);
    run.answer("yes\n").await;
    run.wait_for(PROMPT).await;
    migration.complete(run).await;
    migration.assert_migrated(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_backlog_requires_a_confirmation() {
    let cluster = Cluster::start(1);
    let mut migration = migration_with_subscriptions(&cluster, &free_address());
    for answer in ["", "\n", "no\n"] {
        let mut run = migration.run(&[]);
        run.wait_for("s on /default/a").await;
        run.answer(answer).await;
        run.assert_fails_before_prompt("did not confirm").await;
    }
    assert_eq!(migration.brokers.group().fence_count, 0);

    let mut run = migration.run(&[]);
    run.answer("yes\n").await;
    run.wait_for(PROMPT).await;
    migration.complete(run).await;
    migration.assert_migrated(&cluster.client()).await;
}
