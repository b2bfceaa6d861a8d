//! Metadata storage and leader election for [Danube](https://github.com/danube-messaging/danube) brokers.
//!
//! This module behaves like Danube's embedded store, but uses none of Danube's types. The crate in `contrib/danube`
//! of the danube-raft repository adapts it to a broker, and `docs/build/danube.md` is the operator's guide.
//!
//! | Invariant                                                                     | Module       |
//! |-------------------------------------------------------------------------------|--------------|
//! | A write outlasts any outage, and is applied at most once                      | `writer`     |
//! | A broker's registration does not expire while the nodes are unavailable       | `expiry`     |
//! | At most one broker leads                                                      | `leadership` |
//! | A broker acts only on a store that continues the one that it knew             | `history`    |
//! | A broker with metadata of the embedded store starts only after its import     | `import`     |

mod batch;
mod broker;
mod directory;
mod embedded;
mod expiry;
mod history;
mod import;
mod key_space;
mod leadership;
mod members;
mod outage;
mod store;
mod watches;
mod writer;

pub use broker::{client_from_environment, exit_process, Broker, STALE_BROKER_EXIT_CODE};
pub use embedded::{EmbeddedLog, EmbeddedState};
pub use import::{import, ImportSummary};
pub use leadership::Leadership;
pub use members::{Members, Membership};
pub use store::{Entry, Store};
pub use watches::{Change, Lagged};
