//! The canaries of one call: empty reads at every node, which show whether the call's node has failed.
//!
//! `RetryPolicy` decides when a call sends them, and `silence` what their results mean.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use super::time_limits::MAX_SERVER_TIMEOUT;
use crate::attempt::{milliseconds, Attempt};
use crate::connection::ResponseDeadline;
use crate::consistency::Consistency;
use crate::endpoints::Endpoints;
use crate::error::OVERLOADED;
use crate::session::Session;
use crate::silence::{Traffic, Trial};
use crate::wire::{empty_range_arguments, encode, Header, Response};

/// The two reads of a canary, and their consistency levels.
const CANARY_READS: [(Traffic, Consistency); 2] = [
    (Traffic::StaleCanary, Consistency::Stale),
    (Traffic::LinearizableCanary, Consistency::Linearizable),
];

#[derive(Debug)]
pub(super) struct Canaries<'a> {
    session: &'a Session,
    endpoints: &'a Endpoints,
    /// The reads that may get a response, by request ID.
    trials: HashMap<u64, Trial>,
}

impl<'a> Canaries<'a> {
    pub fn new(session: &'a Session, endpoints: &'a Endpoints) -> Canaries<'a> {
        Canaries {
            session,
            endpoints,
            trials: HashMap::new(),
        }
    }

    /// Returns the reads of one canary for each endpoint, each with whether it goes to the suspect node.
    pub fn start(
        &mut self,
        suspect_index: usize,
        timeout: Duration,
        response_deadline: ResponseDeadline,
        now: Instant,
    ) -> Vec<(Attempt, bool)> {
        self.trials.retain(|_, trial| now < trial.sent_at + MAX_SERVER_TIMEOUT);

        let mut reads = Vec::new();
        for (index, name) in self.endpoints.names().into_iter().enumerate() {
            for (traffic, consistency) in CANARY_READS {
                let id = self.session.request_id();
                let trial = Trial {
                    route: (index, traffic),
                    suspect_index,
                    sent_at: now,
                };
                self.trials.insert(id, trial);

                let header = Header::new(id, milliseconds(timeout).max(1), consistency);
                let body = encode("range", &header, &empty_range_arguments());
                let read = Attempt::new(id, name.clone(), body, now + timeout, response_deadline);
                reads.push((read, index == suspect_index));
            }
        }
        reads
    }

    /// Records the response to a canary, if it shows that its node works. Ignores any other response.
    pub fn receive(&mut self, response: &Response, timeout: Duration, now: Instant) {
        let Some(trial) = self.trials.remove(&response.id) else {
            return;
        };
        let is_completed = match &response.result {
            Ok(_) => true,
            // A node whose read queue is full is busy, and has not failed.
            Err(error_response) => error_response.status == OVERLOADED,
        };
        let cluster_id = self.session.cluster_id();
        let is_own_cluster = cluster_id == 0 || cluster_id == response.cluster_id;
        if is_completed && is_own_cluster {
            self.endpoints
                .with_silence(|silence| silence.record_trial(trial, timeout, now));
        }
    }
}
