//! Writes, reads and lists keys: `cargo run --example put_and_get -- HOST:PORT`.

use danube_raft_client::{Client, Expected, Result, SwapResult};

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7750".to_owned());
    let store = Client::new(&endpoints)?;

    let written = store.put("/topics/orders", r#"{"partitions":3}"#).await?;
    println!("written at revision {}", written.revision);
    if let Some(record) = store.get("/topics/orders").await? {
        println!("{} = {}", record.key, String::from_utf8_lossy(&record.value));
    }

    // If another client has modified the key in the meantime, the swap fails and returns the current record.
    let expected = Expected::Revision(written.revision);
    match store
        .compare_and_swap("/topics/orders", expected, r#"{"partitions":4}"#)
        .await?
    {
        SwapResult::Yes(written) => println!("changed at revision {}", written.revision),
        SwapResult::No(current) => println!("modified by another client: {current:?}"),
    }
    println!("allocated unique ID {}", store.allocate_id("topic-ids").await?);

    for record in store.range("/topics/").await?.records {
        println!("{} was created at revision {}", record.key, record.create_revision);
    }
    store.delete("/topics/orders").await?;
    Ok(())
}
