//! The consistency levels of reads.
//!
//! Every request names its level, because nodes of different releases have different defaults.

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The node's local data, but never older than what this client has already read or written. Needs no quorum.
    Session,
    /// Reflects every write acknowledged to any client before the read started. Needs a quorum. This is the default.
    #[default]
    Linearizable,
    /// The node's local data, however old.
    Stale,
}

impl Consistency {
    /// The name of the level in a request.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Consistency::Session => "session",
            Consistency::Linearizable => "linearizable",
            Consistency::Stale => "stale",
        }
    }
}
