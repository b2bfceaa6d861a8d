//! The choice of the cluster that a client uses. It performs no I/O, and has the same rules as the Python client.
//!
//! The endpoints may belong to several clusters: by mistake, after `node recover`, or because a node without its data
//! directory has bootstrapped an empty cluster. Every request therefore carries the cluster ID, and nodes of other
//! clusters reject it. Before its first request and after such a rejection, the client queries each endpoint, and
//! `choose_cluster` applies these rules:
//!
//! - A client that has a cluster can use only that cluster and its recoveries. A *recovery* lists that cluster as
//!   replaced, and has reached the revision that the client has seen. Two restores of one backup do not replace each
//!   other, and each may lack the other's writes.
//! - The client uses the one such cluster that has a leader. While two have a leader, or only an unusable cluster has
//!   one, every request fails. While no cluster has a leader, the client stays.
//! - The client starts on a node that has a leader. Its first read reflects at least the highest revision that any
//!   endpoint reported.

use std::collections::BTreeSet;

use crate::endpoints::Endpoints;
use crate::error::{Error, Reason, Result};
use crate::session::Session;

/// One endpoint's response during cluster discovery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndpointStatus {
    pub index: usize,
    pub cluster_id: u64,
    pub has_leader: bool,
    pub revision: u64,
    /// Whether the node reports that its cluster has replaced the client's.
    pub has_replaced_own_cluster: bool,
}

/// Whether the client may use a cluster.
pub(crate) fn is_usable(session: &Session, cluster_id: u64, statuses: &[EndpointStatus]) -> bool {
    let Some((own_id, seen_revision)) = session.seen_revision() else {
        return true;
    };
    let has_seen_revision = in_cluster(statuses, cluster_id).any(|status| status.revision >= seen_revision);
    cluster_id == own_id || (is_replacement(cluster_id, statuses) && has_seen_revision)
}

fn is_replacement(cluster_id: u64, statuses: &[EndpointStatus]) -> bool {
    in_cluster(statuses, cluster_id).any(|status| status.has_replaced_own_cluster)
}

fn in_cluster(statuses: &[EndpointStatus], cluster_id: u64) -> impl Iterator<Item = &EndpointStatus> {
    statuses.iter().filter(move |status| status.cluster_id == cluster_id)
}

/// Chooses the cluster to use and a preferred endpoint in it.
pub(crate) fn choose_cluster(session: &Session, endpoints: &Endpoints, statuses: &[EndpointStatus]) -> Result<()> {
    let (usable_ids, unusable_ids): (BTreeSet<u64>, BTreeSet<u64>) = statuses
        .iter()
        .filter(|status| status.has_leader)
        .map(|status| status.cluster_id)
        .partition(|cluster_id| is_usable(session, *cluster_id, statuses));
    if usable_ids.len() > 1 {
        return Err(ambiguous_cluster_error(endpoints, statuses, &usable_ids));
    }
    if let (None, Some(cluster_id)) = (usable_ids.first(), unusable_ids.first()) {
        return Err(unusable_cluster_error(
            session.cluster_id(),
            endpoints,
            statuses,
            *cluster_id,
        ));
    }

    // A client never leaves its cluster for an unrelated one, so a new client must not guess among several.
    let must_guess = session.cluster_id() == 0
        && usable_ids.is_empty()
        && statuses
            .iter()
            .any(|status| status.cluster_id != statuses[0].cluster_id);
    let first_status = statuses.first().filter(|_| !must_guess);
    endpoints.set_cluster_known(first_status.is_some());
    let Some(first_status) = first_status else {
        return Ok(());
    };
    if let Some(cluster_id) = usable_ids.first() {
        session.adopt_cluster(*cluster_id);
    } else if session.cluster_id() == 0 {
        session.adopt_cluster(first_status.cluster_id);
    }
    choose_endpoint(session, endpoints, statuses);
    Ok(())
}

fn choose_endpoint(session: &Session, endpoints: &Endpoints, statuses: &[EndpointStatus]) {
    let cluster_id = session.cluster_id();
    let cluster_statuses = || in_cluster(statuses, cluster_id);
    let Some(newest_revision) = cluster_statuses().map(|status| status.revision).max() else {
        return;
    };
    session.observe_revision(cluster_id, newest_revision);

    let mut candidates: Vec<_> = cluster_statuses().filter(|status| status.has_leader).collect();
    if candidates.is_empty() {
        // Without a leader, a lagging node cannot catch up.
        candidates.extend(cluster_statuses().filter(|status| status.revision == newest_revision));
    }
    let preferred_index = endpoints.preferred_index();
    if candidates.iter().all(|status| status.index != preferred_index) {
        endpoints.prefer(candidates[0].index);
    }
}

fn describe_cluster(endpoints: &Endpoints, statuses: &[EndpointStatus], cluster_id: u64) -> String {
    let names = endpoints.names();
    let addresses: Vec<&str> = in_cluster(statuses, cluster_id)
        .map(|status| &*names[status.index])
        .collect();
    format!("cluster {cluster_id} at {}", addresses.join(", "))
}

fn ambiguous_cluster_error(endpoints: &Endpoints, statuses: &[EndpointStatus], cluster_ids: &BTreeSet<u64>) -> Error {
    let describe = |cluster_id: &u64| describe_cluster(endpoints, statuses, *cluster_id);
    let descriptions: Vec<String> = cluster_ids.iter().map(describe).collect();
    let message = format!(
        "the endpoints belong to different clusters, and each has a leader: {}. Use the endpoints of one cluster only",
        descriptions.join("; ")
    );
    Error::Rejected(Reason::ClusterIdMismatch, message)
}

fn unusable_cluster_error(own_id: u64, endpoints: &Endpoints, statuses: &[EndpointStatus], cluster_id: u64) -> Error {
    let description = describe_cluster(endpoints, statuses, cluster_id);
    let defect = if is_replacement(cluster_id, statuses) {
        "older than the data that the client has seen"
    } else {
        "not a recovery that replaces it"
    };
    let message = format!(
        "this client uses cluster {own_id}, but found {description}, which is {defect}. Check that the endpoints are \
         right, and that those nodes have their data directories: a node whose volume is not mounted bootstraps an \
         empty cluster. To use that cluster, restart the client"
    );
    Error::Rejected(Reason::ClusterIdMismatch, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER_ID: u64 = 9;
    const OTHER_CLUSTER_ID: u64 = 11;
    /// Another restore of the same backup, whose ID has the same low bits.
    const SIBLING_ID: u64 = CLUSTER_ID + (1 << 26);
    /// Its nodes report that it has replaced `CLUSTER_ID`.
    const RECOVERED_ID: u64 = 13;

    fn parse(names: &str) -> Endpoints {
        Endpoints::parse(names).unwrap()
    }

    /// Reports the index, the cluster, whether it has a leader, and the revision of each endpoint.
    fn discover(session: &Session, endpoints: &Endpoints, rows: &[(usize, u64, bool, u64)]) -> Result<()> {
        let to_status = |&(index, cluster_id, has_leader, revision): &_| EndpointStatus {
            index,
            cluster_id,
            has_leader,
            revision,
            has_replaced_own_cluster: cluster_id == RECOVERED_ID,
        };
        choose_cluster(session, endpoints, &rows.iter().map(to_status).collect::<Vec<_>>())
    }

    #[test]
    fn client_rejects_an_unrelated_or_older_cluster_until_its_own_returns() {
        for (cluster_id, revision, defect) in [
            (OTHER_CLUSTER_ID, 50, "not a recovery"),
            (SIBLING_ID, 50, "not a recovery"),
            (RECOVERED_ID, 6, "older"),
        ] {
            let (session, endpoints) = (Session::new(), parse("a:1,b:1"));
            session.observe_revision(CLUSTER_ID, 7);
            let other_status = (0, cluster_id, true, revision);
            let error = discover(&session, &endpoints, &[other_status]).unwrap_err();
            assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
            assert!(
                error.message().contains(&format!("at a:1, which is {defect}")),
                "{error}"
            );
            assert!(!endpoints.is_cluster_known());

            discover(&session, &endpoints, &[other_status, (1, CLUSTER_ID, true, 7)]).unwrap();
            assert_eq!(session.seen_revision(), Some((CLUSTER_ID, 7)));
            assert_eq!(endpoints.preferred_index(), 1);
        }
    }

    #[test]
    fn new_client_chooses_neither_of_two_clusters_without_leaders() {
        let (session, endpoints) = (Session::new(), parse("a:1,b:1"));
        for (has_leader, seen_revision) in [(false, None), (true, Some((CLUSTER_ID, 5)))] {
            let statuses = [(0, OTHER_CLUSTER_ID, false, 1), (1, CLUSTER_ID, has_leader, 5)];
            discover(&session, &endpoints, &statuses).unwrap();
            assert_eq!(session.seen_revision(), seen_revision);
            assert_eq!(endpoints.is_cluster_known(), has_leader);
        }
    }

    #[test]
    fn endpoints_of_two_clusters_with_leaders_are_rejected() {
        let (session, endpoints) = (Session::new(), parse("a:1,b:1,c:1"));
        let statuses = [
            (0, CLUSTER_ID, true, 5),
            (1, OTHER_CLUSTER_ID, true, 5),
            (2, CLUSTER_ID, false, 5),
        ];
        let error = discover(&session, &endpoints, &statuses).unwrap_err();
        assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
        assert!(error.message().contains("cluster 9 at a:1, c:1; cluster 11 at b:1"));
        assert!(!endpoints.is_cluster_known());
        assert_eq!(session.seen_revision(), None);
    }

    #[test]
    fn client_follows_a_recovery_only_once_it_has_a_leader() {
        let (session, endpoints) = (Session::new(), parse("a:1,b:1"));
        session.observe_revision(CLUSTER_ID, 7);
        for (has_leader, seen_revision, index) in [(false, (CLUSTER_ID, 7), 1), (true, (RECOVERED_ID, 50), 0)] {
            let statuses = [(0, RECOVERED_ID, has_leader, 50), (1, CLUSTER_ID, false, 5)];
            discover(&session, &endpoints, &statuses).unwrap();
            assert_eq!(session.seen_revision(), Some(seen_revision));
            assert_eq!(endpoints.preferred_index(), index);
        }
    }

    #[test]
    fn session_starts_at_the_highest_reported_revision() {
        let (session, endpoints) = (Session::new(), parse("a:1,b:1,c:1"));
        discover(&session, &endpoints, &[]).unwrap();
        assert!(!endpoints.is_cluster_known(), "no endpoint has responded");
        let statuses = [
            (0, CLUSTER_ID, false, 3),
            (1, CLUSTER_ID, true, 8),
            (2, CLUSTER_ID, true, 9),
        ];
        discover(&session, &endpoints, &statuses).unwrap();
        assert!(endpoints.is_cluster_known());
        assert_eq!(session.seen_revision(), Some((CLUSTER_ID, 9)));
        assert_eq!(endpoints.preferred_index(), 1);
        // Without a leader, a node that lags cannot catch up.
        let statuses = [(0, CLUSTER_ID, false, 3), (2, CLUSTER_ID, false, 9)];
        discover(&session, &endpoints, &statuses).unwrap();
        assert_eq!(endpoints.preferred_index(), 2);
    }
}
