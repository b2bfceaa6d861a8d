//! Moves a topic to another broker if that broker is registered: `cargo run --example transaction -- HOST:PORT`.

use danube_raft_client::{Client, Condition, Output, Result, Step, Transaction};

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7750".to_owned());
    let store = Client::new(&endpoints)?;
    store.put("/topics/orders/owner", "b1").await?;
    store.put("/brokers/b2", "10.0.0.7:6650").await?;

    let unchanged = Condition::value("/topics/orders/owner", "b1");
    let transaction = Transaction::when([unchanged, Condition::exists("/brokers/b2")])
        .then([
            Step::put("/topics/orders/owner", "b2"),
            Step::delete("/topics/orders/lag"),
        ])
        .otherwise([Step::get("/topics/orders/owner")]);
    let outcome = store.transact(&transaction).await?;
    if outcome.held {
        println!("moved to b2 at revision {}", outcome.revision);
    } else if let [Output::Read(owner)] = &*outcome.outputs {
        println!("not moved; the current owner is {owner:?}");
    }
    Ok(())
}
