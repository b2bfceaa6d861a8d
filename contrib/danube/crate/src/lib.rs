//! Exports the names that Danube's broker takes from its crate `danube-raft`, and backs them with danube-raft nodes.
//!
//! This crate only converts types. The logic is in `danube_raft_client::danube`, whose tests do not need Danube.

pub mod leadership;
pub mod node;
mod raft;
mod store;

pub use node::{BootstrapResult, RaftTlsConfig};
pub use raft::{BasicNode, Raft};

/// The type parameter of [`Raft`].
pub mod typ {
    /// Has no meaning here.
    #[derive(Clone, Debug)]
    pub struct TypeConfig;
}
