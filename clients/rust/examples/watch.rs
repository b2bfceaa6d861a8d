//! Prints all changes under a prefix until Ctrl-C: `cargo run --example watch -- HOST:PORT /topics/`.

use danube_raft_client::{Client, Kind, Reason, Result};

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let endpoints = arguments.next().unwrap_or_else(|| "127.0.0.1:7750".to_owned());
    let prefix = arguments.next().unwrap_or_else(|| "/".to_owned());
    let store = Client::new(&endpoints)?;
    loop {
        // List the current keys, then watch from the next revision so that no change is missed.
        let listing = store.range(&prefix).await?;
        for record in listing.records {
            println!("found {}", record.key);
        }
        let mut changes = store.watch(&prefix).from(listing.revision + 1).await?;
        while let Some(event) = changes.next().await {
            match event {
                Ok(event) if event.kind == Kind::Put => println!("put {}", event.record.key),
                Ok(event) => println!("deleted {}", event.record.key),
                // The watch fell behind and the missed revisions were compacted. List the keys again.
                Err(error) if error.reason() == Some(Reason::Compacted) => break,
                Err(error) => return Err(error),
            }
        }
    }
}
