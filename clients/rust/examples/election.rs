//! Elects a leader: `cargo run --example election -- HOST:PORT NAME`. Run two instances to see the failover.

use std::time::Duration;

use danube_raft_client::{Client, Result};

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let endpoints = arguments.next().unwrap_or_else(|| "127.0.0.1:7750".to_owned());
    let name = arguments.next().unwrap_or_else(|| "b1".to_owned());
    let store = Client::new(&endpoints)?;

    if let Some(leader) = store.holder("/elections/brokers").await? {
        println!("current leader: {}", String::from_utf8_lossy(&leader.value));
    }
    // If the leader crashes, the next candidate is elected when the TTL expires.
    let candidate = store
        .lock("/elections/brokers")
        .value(&*name)
        .ttl(Duration::from_secs(10));
    let leadership = candidate.await?;
    println!("{name} is the leader");
    leadership.hold(lead()).await?;
    leadership.release().await
}

async fn lead() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}
