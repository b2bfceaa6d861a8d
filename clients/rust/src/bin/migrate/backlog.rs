//! The check for unread messages, which no consumer receives after a migration.
//!
//! Danube's metadata has neither a topic's last offset nor a current cursor, so the only source is a broker's lag
//! metric. It can show that messages are unread, but never that none are: it is 0 or absent until a subscription has
//! acknowledged a message since its topic was loaded, and a broker can run without metrics. So a lag fails the run, and
//! the operator must confirm all other reliable subscriptions.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{ensure, Context as _, Result};
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::learner::Learner;
use crate::output::Output;
use crate::replica::Replica;
use crate::subscription::{reliable_subscriptions, Subscription};
use crate::wire::Record;

const LAG_METRIC: &str = "danube_subscription_lag_messages{";
/// A firewall may drop connection attempts to the metrics port, which the migration does not require.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_METRICS_BYTES: u64 = 256 << 20;

/// Fails unless no broker reports unread messages, and the operator confirms that there are none.
pub async fn check_no_backlog(learner: &mut Learner, time_limit: Duration, output: &Output) -> Result<()> {
    let subscriptions = check_no_lag(learner, time_limit).await?;
    if subscriptions.is_empty() {
        return Ok(());
    }

    output.print("Danube cannot tell whether these reliable subscriptions have read all messages:");
    for Subscription { name, topic, .. } in &subscriptions {
        output.print(&format!("  {name} on {topic}"));
    }
    let question = "Unread messages are never delivered after the migration. Enter \"yes\" if the producers have \
                    stopped, and the consumers have read everything:";
    output.print_checked(question, time_limit).await?;
    let answer = spawn_blocking(|| std::io::stdin().lines().next().transpose()).await?;
    ensure!(
        answer.context("failed to read from stdin")?.as_deref().map(str::trim) == Some("yes"),
        "stdin did not confirm that all messages have been read: keep the brokers running, let the consumers read the \
         remaining messages, run the command again, and enter \"yes\""
    );

    // The answer can have taken any time.
    check_no_lag(learner, time_limit).await.map(drop)
}

/// Returns the reliable subscriptions, or fails if a broker reports a lag for any of them.
async fn check_no_lag(learner: &mut Learner, time_limit: Duration) -> Result<Vec<Subscription>> {
    let read_records_and_nodes = |replica: &Replica| {
        let read = || (replica.state().0, replica.membership().nodes.clone());
        replica.is_caught_up.then(read)
    };
    let (records, nodes) = learner.wait_for(time_limit, read_records_and_nodes).await?;
    let subscriptions = reliable_subscriptions(&records);

    let fetch = async |id: u64, raft_address: &str| {
        let address = metrics_address(&records, id, raft_address)?;
        let metrics = timeout(METRICS_TIMEOUT, fetch_metrics(&address)).await.ok()?.ok()?;
        Some((id, metrics))
    };
    let reports = join_all(nodes.iter().map(|(id, node)| fetch(*id, &node.addr))).await;

    let mut lags = Vec::new();
    for (id, metrics) in reports.into_iter().flatten() {
        let samples = positive_lag_samples(&metrics);
        // A key-shared subscription stops updating its lag while it waits for a message, even if it has read them all.
        for subscription in subscriptions.iter().filter(|subscription| !subscription.is_key_shared) {
            let Subscription { name, topic, .. } = subscription;
            // A broker keeps reporting the last lag of a moved topic or a deleted subscription.
            let is_assigned = records.contains_key(&format!("/cluster/brokers/{id}{topic}"));
            if let Some(lag) = find_lag(&samples, id, subscription).filter(|_| is_assigned) {
                lags.push(format!("{name} on {topic} has {lag}"));
            }
        }
    }
    ensure!(
        lags.is_empty(),
        "the migration would lose unread messages ({}): keep the brokers running, stop the producers, and run the \
         command again when the consumers have caught up. To discard a subscription's messages, remove it \
         with `danube-admin topics unsubscribe`",
        lags.join(", ")
    );
    Ok(subscriptions)
}

/// The host comes from the broker's Raft address, because the registered listen address is usually a wildcard.
fn metrics_address(records: &BTreeMap<String, Record>, id: u64, raft_address: &str) -> Option<String> {
    let registration = &records.get(&format!("/cluster/register/{id}"))?.value;
    let (_, port) = registration["prom_exporter"].as_str()?.rsplit_once(':')?;
    let (host, _) = raft_address.rsplit_once(':')?;
    Some(format!("{host}:{port}"))
}

/// Uses HTTP/1.0, whose response is never chunked and ends with the connection.
async fn fetch_metrics(address: &str) -> std::io::Result<String> {
    let mut connection = TcpStream::connect(address).await?;
    connection.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    connection.take(MAX_METRICS_BYTES).read_to_string(&mut response).await?;
    Ok(response)
}

/// Returns the labels and the value of each lag above 0.
fn positive_lag_samples(metrics: &str) -> Vec<(&str, u64)> {
    let samples = metrics
        .lines()
        .filter_map(|line| line.strip_prefix(LAG_METRIC)?.rsplit_once("} "));
    samples
        .filter_map(|(labels, value)| Some((labels, value.parse().ok().filter(|lag| *lag > 0)?)))
        .collect()
}

fn find_lag(samples: &[(&str, u64)], broker_id: u64, subscription: &Subscription) -> Option<u64> {
    let name = subscription.name.replace('\\', r"\\").replace('"', "\\\"");
    let topic = &subscription.topic;
    let expected = format!(r#"broker="{broker_id}",topic="{topic}",subscription="{name}""#);
    let sample = samples.iter().find(|(labels, _)| *labels == expected);
    sample.map(|(_, lag)| *lag)
}
