//! The client whose costs the release check counts, through the Rust client of this checkout or of a release.
//!
//! `tests/release_check/client_program.py` describes the arguments, the input and the output.

use std::time::Duration;

use danube_raft_client::{Client, Consistency, Result};

const TTL: Duration = Duration::from_secs(6);

async fn watch(client: Client, prefix: String) -> Result<()> {
    let mut events = client.watch(&prefix).await?;
    tokio::spawn(async move {
        while let Some(Ok(_)) = events.next().await {
            println!("event");
        }
        drop(client);
        eprintln!("the watch was closed");
        std::process::exit(1)
    });
    Ok(())
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, endpoints, key] = &arguments[..] else {
        return Err("usage: costs ENDPOINTS KEY".into());
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let tasks = runtime.handle().clone();
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    tasks.block_on(async {
        let (client, mut leases) = (Client::builder(endpoints).build()?, Vec::new());
        // This blocks only the main thread, because the watches run in the other.
        for line in std::io::stdin().lines() {
            match line?.as_str() {
                "put" => drop(client.put(key, [b'v'; 256]).await?),
                "get" => assert!(client.get(key).consistency(Consistency::Linearizable).await?.is_some()),
                "watch" => watch(Client::builder(endpoints).build()?, format!("{key}/a/")).await?,
                "idle" => {
                    let client = Client::builder(endpoints).build()?;
                    let lease = client.lease(TTL).await?;
                    watch(client.clone(), format!("{key}/a/")).await?;
                    watch(client.clone(), format!("{key}/b/")).await?;
                    leases.push(lease);
                }
                other => return Err(format!("unknown command {other:?}").into()),
            }
            println!("done");
        }
        Ok(())
    })
}
