//! Acquires a distributed lock and performs a fenced write: `cargo run --example lock -- HOST:PORT`.

use danube_raft_client::{Client, Result, Step, Transaction};

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7750".to_owned());
    let store = Client::new(&endpoints)?;

    let lock = store.lock("/locks/plan").await?;
    println!("acquired the lock with fencing token {}", lock.token());
    // If this process was paused and lost the lock in the meantime, the transaction has no effect.
    let change = Transaction::when([lock.fence()]).then([Step::put("/plan", "rebalance")]);
    if !store.transact(&change).await?.held {
        println!("the lock was lost");
    }
    lock.release().await
}
