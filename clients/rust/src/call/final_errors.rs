//! The errors of a request that ends without a definite response.
//!
//! The variant of the error is a guarantee to the application: if `AttemptHistory::may_be_applied`, it is Uncertain.

use std::time::Duration;

use super::attempt_history::AttemptHistory;
use super::handshake_failures::HandshakeFailures;
use crate::attempt::milliseconds;
use crate::endpoints::Endpoints;
use crate::error::{Error, Reason};

/// A node's error ends with the same sentence if no leader has confirmed the read in time.
const STALE_READ_HINT: &str =
    "Without a quorum, the consistency level \"stale\" still works, but may miss acknowledged writes";

/// Builds the error for a request that has sent no attempt within `timeout`.
pub(super) fn build_unsent_error(
    op: &str,
    history: &AttemptHistory,
    failures: &HandshakeFailures,
    endpoints: &Endpoints,
    timeout: Duration,
) -> Error {
    let timeout_ms = milliseconds(timeout);
    if !history.has_started || history.has_stalled_attempt {
        let message = format!("{op} was not sent within {timeout_ms} ms: this client has too many requests in flight");
        return Error::Rejected(Reason::Overloaded, message);
    }
    if !failures.auth_error.is_empty() {
        return Error::Rejected(Reason::Unauthenticated, failures.auth_error.clone());
    }

    let endpoint_names = endpoints.names().join(", ");
    let mut message = format!("no connection to {endpoint_names} within {timeout_ms} ms; the request was not sent");
    if !failures.connection_error.is_empty() {
        message = format!("{message}: {}", failures.connection_error);
    }
    Error::Rejected(Reason::NoConnection, message)
}

/// Builds the error for a request that has sent an attempt, and can no longer be retried.
pub(super) fn build_sent_error(op: &str, history: &AttemptHistory, endpoints: &Endpoints, timeout: Duration) -> Error {
    let endpoint_names = endpoints.names().join(", ");
    let message = format!(
        "no response to {op} from {endpoint_names} within {} ms",
        milliseconds(timeout)
    );
    // A connection that never produced a response may lead to the wrong port, such as the Raft port.
    let hint = if endpoints.has_responded() {
        ""
    } else {
        "; check that the cluster has a leader and that the endpoints are client ports"
    };

    if history.may_be_applied() {
        return Error::Uncertain(format!("{message}; it may have been applied{hint}"));
    }
    match &history.last_error {
        Some(error) => error.clone(),
        None => Error::Rejected(Reason::Timeout, message + hint),
    }
}

/// Adds the level that would work without a quorum to the error of a linearizable read.
pub(super) fn suggest_stale_read(error: Error) -> Error {
    match error {
        Error::Rejected(reason, message) if !message.ends_with(STALE_READ_HINT) => {
            Error::Rejected(reason, format!("{message}. {STALE_READ_HINT}"))
        }
        _ => error,
    }
}

/// Builds the error for a request whose cluster the client has left.
pub(super) fn build_cluster_switch_error(op: &str, history: &AttemptHistory, old_id: u64, new_id: u64) -> Error {
    let message = format!("{op} was for cluster {old_id}, but the client has switched to cluster {new_id}");
    if history.may_be_applied() {
        return Error::Uncertain(format!("{message}; it may have been applied in the old cluster"));
    }
    Error::Rejected(Reason::ClusterIdMismatch, message)
}

/// Returns the error for a membership change that was rejected after an earlier request may have started it.
pub(crate) fn uncertain_membership_change(error: Error) -> Error {
    match error {
        // No request can change a member that does not exist.
        Error::Rejected(Reason::MemberNotFound, _) => error,
        _ => Error::Uncertain(format!(
            "the outcome of the membership change is unknown, because an earlier request may have started it: {}",
            error.message()
        )),
    }
}
