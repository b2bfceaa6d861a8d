//! Why a request's connections have failed, and when the rejection of its access key is final.

use std::collections::HashMap;

use crate::endpoints::Endpoints;
use crate::wire::zmtp::Failure;

/// The number of authentication failures after which an endpoint's rejection is final. One is not enough, because a key
/// file may contain two access keys and the node may be restarting.
pub(crate) const MAX_AUTH_FAILURES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct HandshakeFailures {
    /// The message of the last authentication failure.
    pub auth_error: String,
    /// The message of the last connection failure.
    pub connection_error: String,
    /// The number of authentication failures, by endpoint index.
    auth_failure_counts: HashMap<usize, u32>,
}

impl HandshakeFailures {
    pub fn record_cause(&mut self, failure: Failure) {
        match failure {
            Failure::Lost(cause) if cause.is_empty() => {}
            Failure::Lost(cause) => self.connection_error = cause,
            Failure::AuthFailed(cause) => self.auth_error = cause,
        }
    }

    pub fn count_auth_failure(&mut self, endpoint_index: usize) {
        *self.auth_failure_counts.entry(endpoint_index).or_default() += 1;
    }

    /// Whether an endpoint has rejected the access key so often that this is final.
    pub fn is_rejected_by(&self, endpoint_index: usize) -> bool {
        let failure_count = self.auth_failure_counts.get(&endpoint_index);
        failure_count.is_some_and(|count| *count >= MAX_AUTH_FAILURES)
    }

    /// Whether the request continues after an endpoint has finally rejected the access key.
    pub fn should_keep_trying(&self, endpoints: &Endpoints) -> bool {
        let is_rejected_by_all = (0..endpoints.count()).all(|index| self.is_rejected_by(index));
        // A client that has had responses before keeps trying, because an endpoint that is down may recover.
        endpoints.has_responded() && !is_rejected_by_all
    }
}
