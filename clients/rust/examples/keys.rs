//! Authenticates with an access key: `cargo run --example keys -- HOST:PORT broker.key`.
//!
//! An administrator generates the key file with `danube-raft user add broker --write '*'`. Without the second argument,
//! the client looks for an access key in `DANUBE_RAFT_KEY`, `DANUBE_RAFT_KEY_FILE` and `~/.config/danube-raft/key`.

use danube_raft_client::{Client, Reason, Result};

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let endpoints = arguments.next().unwrap_or_else(|| "127.0.0.1:7750".to_owned());
    let mut builder = Client::builder(&endpoints);
    if let Some(path) = arguments.next() {
        builder = builder.key_file(path);
    }
    let store = builder.build()?;
    match store.count("/topics/").await {
        Ok(count) => println!("{count} topics"),
        Err(error) if error.reason() == Some(Reason::Unauthenticated) => println!("authentication failed: {error}"),
        Err(error) if error.reason() == Some(Reason::PermissionDenied) => println!("no read permission: {error}"),
        Err(error) => return Err(error),
    }
    Ok(())
}
