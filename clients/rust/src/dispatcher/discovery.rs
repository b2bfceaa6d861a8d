//! The requests that a client sends on its own behalf, to learn its cluster, the members and the current revision.
//!
//! `endpoints` decides when they are due, and which cluster to use.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rmpv::Value;
use tokio::time::{timeout_at, Instant};

use super::{time_left, Dispatcher};
use crate::call::CONNECT_TIMEOUT;
use crate::consistency::Consistency;
use crate::endpoints::{choose_cluster, EndpointStatus, Endpoints};
use crate::error::{Error, Reason, Result};
use crate::wire::empty_range_arguments;

/// The timeout for fetching an endpoint's cluster ID.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);

impl Dispatcher {
    /// Tries to learn the current revision, with a read that fails over and that no lagging node can serve.
    pub(super) async fn refresh_revision(&self, deadline: Instant) {
        let mut request = self.request("range", empty_range_arguments());
        request.timeout = time_left(deadline);
        request.consistency = Consistency::Linearizable;
        drop(self.run_attempts(&request, None, None).await);
        self.endpoints.record_refresh();
    }

    /// Discovers the endpoints of all members, because the configured nodes may all be replaced over time. Also moves
    /// away from a node that has no leader.
    pub async fn discover_members(&self, time_limit: Duration) {
        let mut request = self.request("members", Vec::new());
        request.timeout = DISCOVERY_TIMEOUT.min(time_limit).max(Duration::from_millis(1));
        let Ok(mut reply) = self.run_attempts(&request, None, None).await else {
            return;
        };
        let Value::Array(members) = reply.result.next() else {
            return;
        };
        let is_from_leader = reply.result.next().as_bool() == Some(true);

        let addresses: Vec<String> = members
            .iter()
            .filter_map(|member| member["client_addr"].as_str().map(str::to_owned))
            .collect();
        self.endpoints.add_members(&addresses);
        if !is_from_leader {
            self.endpoints.deprioritize(reply.endpoint_index);
        }
    }

    /// Determines which cluster to use. Fails if the endpoints belong to two clusters that both have a leader.
    pub async fn discover_cluster(&self, deadline: Instant) -> Result<()> {
        let requested_at = Instant::now();
        let Ok(mut last_discovery) = timeout_at(deadline, self.last_discovery.lock()).await else {
            let message = "timed out fetching the cluster ID; the request was not sent".to_owned();
            return Err(self
                .pool
                .explain_slow_dns(Error::Rejected(Reason::NoConnection, message)));
        };
        match &*last_discovery {
            // Reuse the result of a concurrent discovery, even a failure. Repeating it for each waiter is too slow.
            Some((finished_at, result)) if *finished_at >= requested_at => return result.clone(),
            _ if self.endpoints.is_cluster_known() => return Ok(()),
            _ => {}
        }

        let query_deadline = Instant::now() + time_left(deadline) / 2;
        let mut statuses = self.query_endpoints(CONNECT_TIMEOUT, time_left(query_deadline)).await;
        if statuses.is_empty() && time_left(query_deadline) > CONNECT_TIMEOUT {
            // Retry with a longer connect timeout, in case the nodes or DNS have high latency.
            statuses = self.query_endpoints(DISCOVERY_TIMEOUT, time_left(query_deadline)).await;
        }

        let result = choose_cluster(&self.session, &self.endpoints, &statuses);
        *last_discovery = Some((Instant::now(), result.clone()));
        result
    }

    /// Fetches the cluster IDs of the configured endpoints or, if none responds, of the discovered endpoints.
    async fn query_endpoints(&self, connect_timeout: Duration, time_limit: Duration) -> Vec<EndpointStatus> {
        let endpoint_names = self.endpoints.names();
        let configured_count = self.endpoints.configured_count();
        for indexes in [0..configured_count, configured_count..endpoint_names.len()] {
            let queries =
                indexes.map(|index| self.query_endpoint(index, &endpoint_names[index], connect_timeout, time_limit));
            // From this host, a member's advertised address may lead to a node of another cluster.
            let is_trusted = |status: &EndpointStatus| {
                status.index < configured_count || status.cluster_id == self.session.cluster_id()
            };
            let mut statuses: Vec<_> = join_all(queries).await.into_iter().flatten().collect();
            statuses.retain(is_trusted);
            if !statuses.is_empty() {
                return statuses;
            }
        }
        Vec::new()
    }

    /// Fetches the cluster ID of one endpoint.
    async fn query_endpoint(
        &self,
        index: usize,
        name: &Arc<str>,
        connect_timeout: Duration,
        time_limit: Duration,
    ) -> Option<EndpointStatus> {
        let mut request = self.request("leadership_poll", Vec::new());
        request.timeout = DISCOVERY_TIMEOUT.min(time_limit);
        request.is_single_attempt = true;

        let endpoint = Endpoints::new(vec![name.clone()]);
        let target = Some((&endpoint, connect_timeout));
        let mut reply = self.run_attempts(&request, target, None).await.ok()?;
        Some(EndpointStatus {
            index,
            cluster_id: reply.cluster_id,
            has_leader: reply.result.read_u64().is_ok_and(|leader| leader != 0),
            revision: reply.revision,
        })
    }
}
