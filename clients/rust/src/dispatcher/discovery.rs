//! The requests that a client sends on its own behalf, to learn its cluster, the members and the current revision.
//!
//! `endpoints` decides when they are due, and `cluster` which cluster to use.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rmpv::Value;
use tokio::time::{timeout_at, Instant};

use super::{time_left, Dispatcher};
use crate::call::{Reply, CONNECT_TIMEOUT};
use crate::cluster::{choose_cluster, is_usable, EndpointStatus};
use crate::consistency::Consistency;
use crate::endpoints::Endpoints;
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

    /// Determines which cluster to use. Fails if there are two, or only an unusable cluster has a leader.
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

    /// Fetches the cluster IDs of the configured endpoints and, if none has a usable cluster, of the discovered ones.
    async fn query_endpoints(&self, connect_timeout: Duration, time_limit: Duration) -> Vec<EndpointStatus> {
        let endpoint_names = self.endpoints.names();
        let configured_count = self.endpoints.configured_count();
        let query = |index: usize| self.query_endpoint(index, &endpoint_names[index], connect_timeout, time_limit);

        let responses = join_all((0..configured_count).map(query)).await;
        let mut statuses: Vec<_> = responses.into_iter().flatten().collect();
        let is_in_usable_cluster = |status: &EndpointStatus| is_usable(&self.session, status.cluster_id, &statuses);
        if statuses.iter().any(is_in_usable_cluster) {
            return statuses;
        }

        // From this host, a member's advertised address may lead to a node of another cluster.
        let is_trusted = |status: &EndpointStatus| status.cluster_id == self.session.cluster_id();
        let responses = join_all((configured_count..endpoint_names.len()).map(query)).await;
        statuses.extend(responses.into_iter().flatten().filter(is_trusted));
        statuses
    }

    /// Fetches the cluster ID of one endpoint.
    async fn query_endpoint(
        &self,
        index: usize,
        name: &Arc<str>,
        connect_timeout: Duration,
        time_limit: Duration,
    ) -> Option<EndpointStatus> {
        let deadline = Instant::now() + DISCOVERY_TIMEOUT.min(time_limit);
        let query = |op| self.send_to_endpoint(op, name, connect_timeout, deadline);
        let mut reply = query("leadership_poll").await?;
        let mut status = EndpointStatus {
            index,
            cluster_id: reply.cluster_id,
            has_leader: reply.result.read_u64().is_ok_and(|leader| leader != 0),
            revision: reply.revision,
            has_replaced_own_cluster: false,
        };

        let own_id = self.session.cluster_id();
        if own_id != 0 && status.has_leader && status.cluster_id != own_id {
            let report = query("status")
                .await
                .map_or(Value::Nil, |mut reply| reply.result.next());
            let replaced_ids = report["replaced_cluster_ids"].as_array();
            status.has_replaced_own_cluster = replaced_ids.is_some_and(|ids| ids.contains(&own_id.into()));
        }
        Some(status)
    }

    /// Sends one attempt of an operation without arguments to one endpoint.
    async fn send_to_endpoint(
        &self,
        op: &'static str,
        name: &Arc<str>,
        connect_timeout: Duration,
        deadline: Instant,
    ) -> Option<Reply> {
        let mut request = self.request(op, Vec::new());
        request.timeout = time_left(deadline);
        request.is_single_attempt = true;

        let endpoint = Endpoints::new(vec![name.clone()]);
        let target = Some((&endpoint, connect_timeout));
        self.run_attempts(&request, target, None).await.ok()
    }
}
