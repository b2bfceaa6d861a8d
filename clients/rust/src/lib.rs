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
//!   Reads are [linearizable](Consistency). Retried writes are deduplicated, except in rare cases long after their
//!   session has expired.
//! - [`Client::watch`] streams changes in order, without gaps or duplicates, and survives node failures.
//! - [`Client::mirror`] keeps a live copy of a prefix in memory, so reads need no network round trip.
//! - [`Client::lease`] and [`Client::lock`] return leases and locks that a background task renews.
//!   [`Client::observe`] follows the leader of an election.
//! - [`Error`] distinguishes requests that were definitely not applied from those with an uncertain outcome.
//!
//! # Runtime and logging
//!
//! A client runs its requests, watches and lease renewals on an I/O thread of this crate. A request starts when its
//! future is first polled, and then completes even if the application's runtime is busy or the future is not polled
//! again. Dropping the future cancels the request. The client logs through the `tracing` crate, to the global
//! subscriber.
//!
//! # Cargo features
//!
//! - `danube`: enables the `danube` module, a metadata store for Danube brokers.

mod attempt;
mod batching;
mod call;
mod check_state;
mod client;
mod cluster;
mod connection;
mod consistency;
#[cfg(feature = "danube")]
pub mod danube;
mod dispatcher;
mod endpoints;
mod error;
mod hedging;
mod inbox;
mod io_thread;
mod key;
mod lease;
mod members;
mod mirror;
mod mutex;
mod pacing;
mod record;
mod retry_budget;
mod session;
mod silence;
mod state;
mod swap;
mod tcp_state;
mod transaction;
mod watch;
mod window;
mod wire;
mod write_order;

pub use client::{Builder, Client, Get, Pages, Put, Range};
pub use consistency::Consistency;
pub use error::{Error, Reason, Result};
pub use lease::{Lease, Lock, LockRequest, Observer};
pub use members::{Member, Status};
pub use mirror::{Mirror, MirrorRequest};
pub use record::{Event, Kind, LeaseInfo, Listing, PutResult, Record, SwapResult};
pub use state::State;
pub use swap::{Expected, Swap};
pub use transaction::{Condition, Outcome, Output, Step, Transaction};
pub use watch::{Watch, WatchRequest};

/// Compiles the examples in the README as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

#[cfg(test)]
mod tests {
    use std::future::IntoFuture;
    use std::time::Duration;

    use super::*;

    fn assert_send_sync<T: Send + Sync + 'static>() {}
    fn assert_send_future(_: impl IntoFuture<IntoFuture: Send>) {}

    #[test]
    #[deny(unfulfilled_lint_expectations)]
    fn compiler_warns_about_a_discarded_outcome_handle_or_builder() {
        let _ = async |store: &Client, transaction: Transaction| -> Result<()> {
            #[expect(unused_must_use)]
            store.transact(&transaction).await?;
            #[expect(unused_must_use)]
            store.compare_and_swap("/a", Expected::Absent, "").await?;
            #[expect(unused_must_use)]
            store.lock("/a").await?;
            #[expect(unused_must_use)]
            store.lease(Duration::MAX).await?;
            #[expect(unused_must_use)]
            store.watch("/a").await?;
            #[expect(unused_must_use)]
            store.put("/a", "").lease(1);
            #[expect(unused_must_use)]
            transaction.then([Step::delete("/a")]);
            Ok(())
        };
    }

    #[test]
    fn public_types_and_futures_are_thread_safe() {
        assert_send_sync::<(Client, Builder, Error, Transaction)>();
        assert_send_sync::<(Watch, Mirror, Lease, Lock, Observer)>();
        let _ = |store: &Client, mut mirror: Mirror, lease: Lease, lock: Lock, mut watch: Watch| {
            assert_send_future(store.get("/a"));
            assert_send_future(store.put("/a", ""));
            assert_send_future(store.compare_and_swap("/a", Expected::Absent, ""));
            assert_send_future(store.range("/a"));
            assert_send_future(store.range("/a").pages().next());
            assert_send_future(store.transact(&Transaction::default()));
            assert_send_future(store.watch("/a"));
            assert_send_future(store.mirror("/a"));
            assert_send_future(store.lease(Duration::MAX));
            assert_send_future(store.lock("/a"));
            assert_send_future(store.observe("/a"));
            assert_send_future(store.members());
            assert_send_future(store.add_member("", Duration::MAX));
            assert_send_future(watch.next());
            assert_send_future(mirror.wait(1));
            assert_send_future(mirror.changed());
            assert_send_future(lease.hold(async {}));
            assert_send_future(lease.release());
            assert_send_future(lock.lost());
            assert_send_future(lock.hold(async {}));
            assert_send_future(lock.release());
        };
    }
}
