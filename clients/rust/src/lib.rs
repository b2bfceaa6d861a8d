//! An async client for danube-raft, a distributed key-value store for cluster metadata, replicated with Raft.
//!
//! ```no_run
//! # async fn example() -> danube_raft_client::Result<()> {
//! use danube_raft_client::Client;
//!
//! let store = Client::new("host1:7750,host2:7750,host3:7750")?;
//! store.put("/topics/orders", r#"{"partitions":3}"#).await?;
//! let record = store.get("/topics/orders").await?;
//! # Ok(()) }
//! ```
//!
//! - [`Client`] reads and writes keys. It discovers the cluster's members and retries failed requests on other nodes.
//!   Retried writes are deduplicated, so no write is applied twice.
//! - [`Client::watch`] streams changes in order, without gaps or duplicates, and survives node failures.
//! - [`Client::mirror`] keeps a live copy of a prefix in memory, so reads need no network round trip.
//! - [`Client::lease`] and [`Client::lock`] return leases and locks that a background task renews.
//! - [`Error`] distinguishes requests that were definitely not applied from those with an uncertain outcome.
//!
//! # Consistency
//!
//! Unlike in etcd, reads are *session reads* by default. A client never sees data older than what it has already read
//! or written, but it may miss a recent write by another client. Use [`Consistency::Linearizable`] where that matters.
//!
//! # Runtime and logging
//!
//! Each client has its own I/O thread, which runs its requests, watches and lease renewals. A request starts when its
//! future is first polled, and then completes even if the application's runtime is busy or the future is not polled
//! again. Dropping the future cancels the request. The client logs through the `tracing` crate, to the global
//! subscriber.
//!
//! # Cargo features
//!
//! - `danube`: enables the `danube` module, a metadata store for Danube brokers. Building it requires `protoc`.

mod batching;
mod call;
mod client;
#[cfg(feature = "danube")]
pub mod danube;
mod endpoints;
mod error;
mod inbox;
mod io_thread;
mod key;
mod lease;
mod line;
mod members;
mod mirror;
mod record;
mod requests;
mod session;
mod state;
mod transaction;
mod watch;
mod wire;

pub use client::{Builder, Client, Consistency, Expected, Get, Pages, Put, Range};
pub use error::{Error, Reason, Result};
pub use lease::{Lease, Lock, Locking};
pub use members::{Member, Status};
pub use mirror::{Mirror, Mirroring};
pub use record::{Event, Kind, LeaseInfo, Listing, Record, Swapped, Written};
pub use state::State;
pub use transaction::{Condition, Outcome, Output, Step, Transaction};
pub use watch::{Watch, Watching};

/// Compiles the examples in the README as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Manual;

#[cfg(test)]
mod tests {
    use std::future::IntoFuture;
    use std::time::Duration;

    use super::*;

    fn can_be_shared<T: Send + Sync + 'static>() {}
    fn can_be_spawned(_: impl IntoFuture<IntoFuture: Send>) {}

    #[test]
    fn programs_can_use_all_of_it_in_many_tasks() {
        can_be_shared::<(Client, Builder, Error, Transaction)>();
        can_be_shared::<(Watch, Mirror, Lease, Lock)>();
        let _ = |store: &Client, mut mirror: Mirror, lease: Lease, lock: Lock, mut watch: Watch| {
            can_be_spawned(store.get("/a"));
            can_be_spawned(store.put("/a", ""));
            can_be_spawned(store.range("/a"));
            can_be_spawned(store.range("/a").pages().next());
            can_be_spawned(store.transact(&Transaction::default()));
            can_be_spawned(store.watch("/a"));
            can_be_spawned(store.mirror("/a"));
            can_be_spawned(store.lease(Duration::MAX));
            can_be_spawned(store.lock("/a"));
            can_be_spawned(store.members());
            can_be_spawned(store.add_member("", Duration::MAX));
            can_be_spawned(watch.next());
            can_be_spawned(mirror.wait(1));
            can_be_spawned(mirror.changed());
            can_be_spawned(lease.hold(async {}));
            can_be_spawned(lease.release());
            can_be_spawned(lock.lost());
        };
    }
}
