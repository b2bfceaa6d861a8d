//! Keeps a broker registered while the process runs: `cargo run --example lease -- HOST:PORT`.

use std::time::Duration;

use danube_raft_client::{Client, Lease, Result};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7750".to_owned());
    let store = Client::new(&endpoints)?;

    let lease = register(&store).await?;
    tokio::select! {
        () = stay_registered(&store, lease) => {}
        () = serve() => {}
    }
    // Otherwise the registration could remain visible until its TTL expires.
    store.delete("/brokers/b1").await?;
    Ok(())
}

/// Registers again whenever the lease is lost, for example after a long outage.
async fn stay_registered(store: &Client, mut lease: Lease) {
    loop {
        println!("registering again: {}", lease.lost().await);
        drop(lease);
        lease = loop {
            match register(store).await {
                Ok(lease) => break lease,
                Err(error) => println!("registration failed, retrying: {error}"),
            }
            sleep(Duration::from_secs(1)).await;
        };
    }
}

async fn register(store: &Client) -> Result<Lease> {
    // If this process crashes, its registration expires after 10 seconds.
    let lease = store.lease(Duration::from_secs(10)).await?;
    store.put("/brokers/b1", "10.0.0.7:6650").lease(lease.id()).await?;
    println!("registered");
    Ok(lease)
}

async fn serve() {
    sleep(Duration::from_secs(1)).await;
}
