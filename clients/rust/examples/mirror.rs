//! Mirrors all topics in memory and prints their count until Ctrl-C: `cargo run --example mirror -- HOST:PORT`.

use danube_raft_client::{Client, Result};

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7750".to_owned());
    let store = Client::new(&endpoints)?;
    let mut topics = store.mirror("/topics/").await?;

    let written = store.put("/topics/orders", "3").await?;
    topics.wait(written.revision).await?;
    // `get` and `count` read from memory and send no request.
    println!("{:?}", topics.get("/topics/orders")?);
    loop {
        println!("{} topics at revision {}", topics.count()?, topics.revision());
        topics.changed().await?;
    }
}
