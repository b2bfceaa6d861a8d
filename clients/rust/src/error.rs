//! Error types, and the classification of the status codes that nodes return.

use std::fmt;

use rmpv::Value;

/// The result type of all client operations.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed request. The variant shows whether the request may have taken effect.
///
/// The client retries transient failures until the request's timeout expires, and only then returns an error. Match on
/// the variant and the [`Reason`]; the message is meant for humans.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The request was not applied.
    Rejected(Reason, String),
    /// The request was sent, but its result is unknown. It may have been applied, or may still be.
    Uncertain(String),
    /// The node or its data is unusable.
    Fatal(String),
}

/// The cause of an [`Error::Rejected`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Reason {
    /// No more specific reason applies. The message has the details.
    Refused,
    /// An argument or setting is invalid.
    InvalidArgument,
    /// A key is empty.
    KeyEmpty,
    /// A key, a value, the request, the data that a transaction reads, or a mirror exceeds its size limit.
    RequestTooLarge,
    /// A transaction has too many conditions or steps.
    TooManyOperations,
    /// A transaction writes the same key twice.
    DuplicateKey,
    /// The requested revision has been compacted. Read the current records instead.
    Compacted,
    /// The requested revision does not exist yet.
    FutureRevision,
    /// The lease does not exist, has expired, or was lost.
    LeaseNotFound,
    /// No leader was available before the deadline.
    NoLeader,
    /// A request queue in the client or the node is full.
    Overloaded,
    /// The deadline expired.
    Timeout,
    /// No member has the given address or node ID.
    MemberNotFound,
    /// The node to add belongs to another cluster, or is already a voter.
    MemberExists,
    /// The endpoints belong to two clusters, or to another than the client's, or a recovery has replaced the cluster.
    ClusterIdMismatch,
    /// The user lacks the permission for this operation.
    PermissionDenied,
    /// Authentication between the client and the nodes failed.
    Unauthenticated,
    /// The disk or the store is full. Deletes are still accepted.
    NoSpace,
    /// The node is older than this client and does not support the operation.
    ProtocolVersion,
    /// No endpoint was reachable, so the request was not sent.
    NoConnection,
    /// Another membership change is in progress.
    MembersChanging,
}

impl Error {
    /// Returns the reason of an [`Error::Rejected`], or `None` for the other variants.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Error::Rejected(reason, _) => Some(*reason),
            _ => None,
        }
    }

    /// Returns the human-readable message, without the variant or reason.
    #[must_use]
    pub fn message(&self) -> &str {
        match self {
            Error::Rejected(_, message) | Error::Uncertain(message) | Error::Fatal(message) => message,
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Error {
        Error::Rejected(Reason::InvalidArgument, message.into())
    }

    /// Whether the error is transient: a retry may succeed, on this node or another. Background tasks retry these.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Error::Rejected(reason, _) => matches!(
                reason,
                Reason::NoLeader
                    | Reason::Overloaded
                    | Reason::Timeout
                    | Reason::NoConnection
                    | Reason::Compacted
                    | Reason::FutureRevision
                    | Reason::ClusterIdMismatch
            ),
            Error::Uncertain(_) | Error::Fatal(_) => true,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Rejected(reason, message) => write!(formatter, "{reason:?}: {message}"),
            Error::Uncertain(message) => write!(formatter, "Uncertain: {message}"),
            Error::Fatal(message) => write!(formatter, "Fatal: {message}"),
        }
    }
}

impl std::error::Error for Error {}

/// An error response from a node. `docs/reference/protocol.md` lists the status codes.
#[derive(Clone, Debug)]
pub(crate) struct ErrorResponse {
    pub status: u64,
    pub message: String,
    pub details: Value,
}

/// Takes the place of `UNAUTHENTICATED` if the client has another access key by now. No error of a node has status 0.
pub(crate) const ACCESS_KEY_REPLACED: u64 = 0;
pub(crate) const REQUEST_TOO_LARGE: u64 = 4;
pub(crate) const TOO_MANY_OPERATIONS: u64 = 5;
pub(crate) const FUTURE_REVISION: u64 = 8;
pub(crate) const NO_LEADER: u64 = 12;
pub(crate) const OVERLOADED: u64 = 13;
const TIMEOUT: u64 = 14;
/// The cluster ID in the request differs from the node's.
pub(crate) const CLUSTER_ID_MISMATCH: u64 = 18;
pub(crate) const UNAUTHENTICATED: u64 = 20;
/// The nodes have discarded the cached result of this write.
pub(crate) const STALE_SERIAL: u64 = 101;
const UNCERTAIN_STATUS_MIN: u64 = 100;
const FATAL_STATUS_MIN: u64 = 150;

impl ErrorResponse {
    /// Whether this attempt definitely had no effect. Other attempts of the same request still may.
    pub fn is_rejection(&self) -> bool {
        self.status < UNCERTAIN_STATUS_MIN
    }

    /// Whether the rejection depends only on the request, so every duplicate of a write is rejected too.
    pub fn applies_to_all_attempts(&self) -> bool {
        matches!(self.status, 2..=10)
    }

    /// Whether the request exceeds one of the node's size limits.
    pub fn is_limit_error(&self) -> bool {
        matches!(self.status, REQUEST_TOO_LARGE | TOO_MANY_OPERATIONS)
    }

    /// Whether a retry may succeed, on another node or later on this node.
    pub fn is_transient(&self) -> bool {
        matches!(self.status, ACCESS_KEY_REPLACED | 11..=14)
            || (UNCERTAIN_STATUS_MIN..FATAL_STATUS_MIN).contains(&self.status)
    }

    /// Whether the node has more work than it can complete in time.
    pub fn is_busy(&self) -> bool {
        matches!(self.status, OVERLOADED | TIMEOUT | UNCERTAIN_STATUS_MIN)
    }

    /// Whether the error may be local to the node: its disk, its data, its version, or a permission change that it has
    /// not applied yet. The error is final only if every node returns it.
    pub fn is_node_local(&self) -> bool {
        matches!(self.status, 19..=22) || self.status >= FATAL_STATUS_MIN
    }

    /// Converts the response to the public error type.
    pub fn into_error(self) -> Error {
        let reason = match self.status {
            2 => Reason::InvalidArgument,
            3 => Reason::KeyEmpty,
            4 => Reason::RequestTooLarge,
            5 => Reason::TooManyOperations,
            6 => Reason::DuplicateKey,
            7 => Reason::Compacted,
            8 => Reason::FutureRevision,
            9 => Reason::LeaseNotFound,
            11 | 12 => Reason::NoLeader,
            13 => Reason::Overloaded,
            14 => Reason::Timeout,
            16 => Reason::MemberNotFound,
            17 => Reason::MemberExists,
            18 => Reason::ClusterIdMismatch,
            19 => Reason::PermissionDenied,
            UNAUTHENTICATED | ACCESS_KEY_REPLACED => Reason::Unauthenticated,
            21 => Reason::NoSpace,
            22 => Reason::ProtocolVersion,
            25 => Reason::MembersChanging,
            UNCERTAIN_STATUS_MIN..FATAL_STATUS_MIN => return Error::Uncertain(self.message),
            FATAL_STATUS_MIN.. => return Error::Fatal(self.message),
            _ => Reason::Refused,
        };
        Error::Rejected(reason, self.message)
    }
}
