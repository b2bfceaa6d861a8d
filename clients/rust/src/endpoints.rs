//! The client's endpoints: their addresses, their health, and the choice of cluster.
//!
//! The endpoints may belong to two clusters, through misconfiguration or because `node recover` created a new cluster.
//! Every request therefore carries the cluster ID, and nodes of other clusters reject it. Before its first request and
//! after such a rejection, the client queries each endpoint, and `decide` applies these rules:
//!
//! - Only a cluster with a leader is eligible. While two clusters have a leader, every request fails.
//! - The client stays with the cluster of its first response until that cluster has no leader and another one does.
//! - The client starts on a node that has a leader. Its first read reflects at least the highest revision that any
//!   endpoint reported.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::error::{Error, Reason, Result};
use crate::session::{locked, Session};

/// The initial delay before an unreachable endpoint is retried. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(200);
/// The delay before the first member discovery. Short-lived clients skip discovery.
const LOOK_FIRST: Duration = Duration::from_secs(1);
/// The interval between member discoveries while the client is in use.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// The endpoints in order of preference, shared by all requests of a client.
///
/// An unreachable endpoint is marked *down*. After a delay, one request probes it, and the others use it again only
/// once it has responded. Otherwise hundreds of requests would keep connecting to a cluster that is down.
#[derive(Debug)]
pub(crate) struct Endpoints(Mutex<State>);

#[derive(Debug)]
struct State {
    /// The configured endpoints, followed by the discovered endpoints.
    names: Vec<Arc<str>>,
    given: usize,
    /// The index of the preferred endpoint, normally the last to respond.
    place: usize,
    answered: bool,
    /// Whether the client has determined which cluster to use.
    checked: bool,
    /// For each endpoint index that is down: the time of the next probe, and the delay after that probe.
    down: HashMap<usize, (Instant, Duration)>,
    look_at: Option<Instant>,
}

impl Endpoints {
    /// Parses a comma-separated list of `host:port` addresses.
    pub fn parse(given: &str) -> Result<Endpoints> {
        let quotes = [' ', '\t', '\r', '\n', '\'', '"'];
        let names: Vec<Arc<str>> = given
            .split(',')
            .map(|name| name.trim_matches(quotes))
            .filter(|name| !name.is_empty())
            .map(Arc::from)
            .collect();
        if names.is_empty() {
            return Err(Error::invalid("no endpoint given: expected host:port,host:port"));
        }
        if let Some(wrong) = names.iter().find(|name| !is_address(name)) {
            return Err(Error::invalid(format!(
                "invalid endpoint {wrong:?}: expected host:port with a port from 1 to 65535"
            )));
        }
        Ok(Endpoints::new(names))
    }

    pub fn new(names: Vec<Arc<str>>) -> Endpoints {
        Endpoints(Mutex::new(State {
            given: names.len(),
            place: 0,
            answered: false,
            // A single endpoint belongs to one cluster only.
            checked: names.len() == 1,
            down: HashMap::new(),
            look_at: None,
            names,
        }))
    }

    /// Whether the client has determined which cluster to use.
    pub fn checked(&self) -> bool {
        locked(&self.0).checked
    }

    pub fn set_checked(&self, checked: bool) {
        locked(&self.0).checked = checked;
    }

    pub fn names(&self) -> Vec<Arc<str>> {
        locked(&self.0).names.clone()
    }

    /// The number of configured endpoints.
    pub fn given(&self) -> usize {
        locked(&self.0).given
    }

    pub fn count(&self) -> usize {
        locked(&self.0).names.len()
    }

    pub fn place(&self) -> usize {
        locked(&self.0).place
    }

    /// Whether any endpoint has ever responded.
    pub fn answered(&self) -> bool {
        locked(&self.0).answered
    }

    /// Whether member discovery is due. The first call only starts the timer.
    pub fn is_time_to_look(&self, now: Instant) -> bool {
        let mut state = locked(&self.0);
        let is_due = state.look_at.is_some_and(|at| at <= now);
        if is_due {
            state.look_at = Some(now + LOOK_EVERY);
        } else if state.look_at.is_none() {
            state.look_at = Some(now + LOOK_FIRST);
        }
        is_due
    }

    /// Adds the members' endpoints after the configured endpoints. A new member reuses the slot of a former member.
    pub fn add_members(&self, members: &[String]) {
        let mut state = locked(&self.0);
        for name in members {
            if state.names.iter().any(|known| **known == **name) || !is_address(name) {
                continue;
            }
            let left = (state.given..state.names.len())
                .find(|place| !members.iter().any(|member| **member == *state.names[*place]));
            match left {
                Some(place) => {
                    state.names[place] = name.as_str().into();
                    state.down.remove(&place);
                }
                None => state.names.push(name.as_str().into()),
            }
        }
    }

    /// Returns the index and address of the first usable endpoint from `place` on, or the retry time if all are down.
    pub fn choose(&self, place: usize, now: Instant) -> std::result::Result<(usize, Arc<str>), Instant> {
        let mut state = locked(&self.0);
        let count = state.names.len();
        for candidate in (0..count).map(|step| (place + step) % count) {
            match state.down.get_mut(&candidate) {
                Some((retry_at, _)) if *retry_at > now => continue,
                Some((retry_at, pause)) => {
                    *retry_at = now + *pause;
                    *pause = RETRY_MAX.min(2 * *pause);
                }
                None => {}
            }
            return Ok((candidate, state.names[candidate].clone()));
        }
        Err(state.down.values().map(|(retry_at, _)| *retry_at).min().unwrap_or(now))
    }

    /// Marks an endpoint as down. New requests start with the next endpoint.
    pub fn unreachable(&self, place: usize, now: Instant) {
        locked(&self.0)
            .down
            .entry(place)
            .or_insert((now + RETRY_MIN, 2 * RETRY_MIN));
        self.silent(place);
    }

    /// Records that an endpoint timed out or cannot serve requests now. New requests start with the next endpoint.
    pub fn silent(&self, place: usize) {
        let mut state = locked(&self.0);
        if state.place == place {
            state.place = (place + 1) % state.names.len();
        }
    }

    /// Records that an endpoint responded.
    pub fn reached(&self, place: usize) {
        let mut state = locked(&self.0);
        state.answered = true;
        state.down.remove(&place);
    }

    /// Makes new requests start with this endpoint.
    pub fn prefer(&self, place: usize) {
        locked(&self.0).place = place;
    }
}

fn is_address(name: &str) -> bool {
    let Some((host, port)) = name.rsplit_once(':') else {
        return false;
    };
    !host.is_empty()
        && name.is_ascii()
        && !host.contains(['/', ' '])
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// One endpoint's response during cluster discovery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Told {
    pub place: usize,
    pub cluster_id: u64,
    pub has_leader: bool,
    pub revision: u64,
}

/// Chooses the cluster to use and a preferred endpoint in it.
pub(crate) fn decide(session: &Session, endpoints: &Endpoints, told: &[Told]) -> Result<()> {
    let led: BTreeSet<u64> = told
        .iter()
        .filter(|each| each.has_leader)
        .map(|each| each.cluster_id)
        .collect();
    if led.len() > 1 {
        let names = endpoints.names();
        let parts: Vec<String> = led
            .iter()
            .map(|cluster_id| {
                let own = told.iter().filter(|each| each.cluster_id == *cluster_id);
                let own: Vec<&str> = own.map(|each| &*names[each.place]).collect();
                format!("cluster {cluster_id} at {}", own.join(", "))
            })
            .collect();
        let text = format!(
            "the endpoints belong to different clusters, and each has a leader: {}. Use the endpoints of one cluster only",
            parts.join("; ")
        );
        return Err(Error::Rejected(Reason::ClusterIdMismatch, text));
    }
    endpoints.set_checked(!told.is_empty());
    let Some(first) = told.first() else {
        return Ok(());
    };
    let used = session.cluster_id();
    session.adopt(
        led.first()
            .copied()
            .unwrap_or(if used == 0 { first.cluster_id } else { used }),
    );
    let cluster_id = session.cluster_id();
    let own: Vec<&Told> = told.iter().filter(|each| each.cluster_id == cluster_id).collect();
    let Some(newest) = own.iter().map(|each| each.revision).max() else {
        return Ok(());
    };
    session.observe(cluster_id, newest);
    let mut places: Vec<usize> = own
        .iter()
        .filter(|each| each.has_leader)
        .map(|each| each.place)
        .collect();
    if places.is_empty() {
        // Without a leader, a lagging node cannot catch up.
        places = own
            .iter()
            .filter(|each| each.revision == newest)
            .map(|each| each.place)
            .collect();
    }
    if !places.contains(&endpoints.place()) {
        endpoints.prefer(places[0]);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: u64 = 9;
    const OTHER: u64 = 11;

    fn endpoints(names: &str) -> Endpoints {
        Endpoints::parse(names).unwrap()
    }

    fn told(place: usize, cluster_id: u64, has_leader: bool, revision: u64) -> Told {
        Told {
            place,
            cluster_id,
            has_leader,
            revision,
        }
    }

    #[test]
    fn endpoints_are_written_in_many_ways() {
        for given in ["a:1,b:2", " a:1, b:2,", "'a:1,b:2'", "\"a:1\",'b:2'", "a:1,\r\nb:2\n"] {
            assert_eq!(endpoints(given).names(), ["a:1", "b:2"].map(Arc::from));
        }
        assert_eq!(endpoints("[::1]:7750").names(), ["[::1]:7750"].map(Arc::from));
        for wrong in [
            "",
            ",",
            "host",
            "host:",
            "host:0",
            ":7750",
            "host:70000",
            "host:+1",
            "a:1,b",
            "http://a:1",
            "ä:1",
        ] {
            let error = Endpoints::parse(wrong).unwrap_err();
            assert_eq!(error.reason(), Some(Reason::InvalidArgument));
            assert!(error.message().contains("host:port"), "{wrong}");
        }
    }

    #[test]
    fn one_request_at_a_time_tries_a_dead_cluster() {
        let endpoints = endpoints("a:1");
        let mut now = Instant::now();
        endpoints.unreachable(0, now);
        let mut pauses = Vec::new();
        for _ in 0..6 {
            let retry_at = endpoints.choose(0, now).unwrap_err();
            pauses.push((retry_at - now).as_millis());
            now = retry_at;
            assert!(endpoints.choose(0, now).is_ok());
        }
        assert_eq!(pauses, [20, 40, 80, 160, 200, 200]);
        endpoints.reached(0);
        assert!((0..3).all(|_| endpoints.choose(0, now).is_ok()), "it has answered");
    }

    #[test]
    fn given_endpoints_stay_and_former_members_go() {
        let endpoints = endpoints("a:1,b:1");
        let add = |names: &[&str]| endpoints.add_members(&names.iter().map(ToString::to_string).collect::<Vec<_>>());
        add(&["b:1", "c:1", "d:1", "no address"]);
        assert_eq!(endpoints.names(), ["a:1", "b:1", "c:1", "d:1"].map(Arc::from));
        let now = Instant::now();
        endpoints.unreachable(2, now);
        add(&["d:1", "e:1"]);
        assert_eq!(endpoints.names(), ["a:1", "b:1", "e:1", "d:1"].map(Arc::from));
        assert_eq!(endpoints.choose(2, now).unwrap().0, 2, "the new one is not down");
    }

    #[test]
    fn the_client_looks_for_members_now_and_then() {
        let (endpoints, now) = (endpoints("a:1"), Instant::now());
        assert!(!endpoints.is_time_to_look(now));
        assert!(!endpoints.is_time_to_look(now + LOOK_FIRST / 2));
        assert!(endpoints.is_time_to_look(now + LOOK_FIRST));
        assert!(!endpoints.is_time_to_look(now + LOOK_EVERY), "one request does it");
        assert!(endpoints.is_time_to_look(now + LOOK_FIRST + LOOK_EVERY));
    }

    #[test]
    fn two_clusters_with_leaders_are_an_error() {
        let (session, endpoints) = (Session::new(), endpoints("a:1,b:1,c:1"));
        let all = [told(0, OWN, true, 5), told(1, OTHER, true, 5), told(2, OWN, false, 5)];
        let error = decide(&session, &endpoints, &all).unwrap_err();
        assert_eq!(error.reason(), Some(Reason::ClusterIdMismatch));
        assert!(error.message().contains("cluster 9 at a:1, c:1; cluster 11 at b:1"));
        assert!(!endpoints.checked());
        assert_eq!(session.seen(), None);
    }

    #[test]
    fn the_client_stays_with_its_cluster_while_no_other_has_a_leader() {
        let (session, endpoints) = (Session::new(), endpoints("a:1,b:1"));
        session.observe(OTHER, 7);
        decide(
            &session,
            &endpoints,
            &[told(0, OWN, false, 50), told(1, OTHER, false, 5)],
        )
        .unwrap();
        assert_eq!((session.seen(), endpoints.place()), (Some((OTHER, 7)), 1));
        decide(
            &session,
            &endpoints,
            &[told(0, OWN, true, 50), told(1, OTHER, false, 5)],
        )
        .unwrap();
        assert_eq!((session.seen(), endpoints.place()), (Some((OWN, 50)), 0));
    }

    #[test]
    fn the_first_read_shows_what_any_endpoint_has() {
        let (session, endpoints) = (Session::new(), endpoints("a:1,b:1,c:1"));
        decide(&session, &endpoints, &[]).unwrap();
        assert!(!endpoints.checked(), "nobody has answered");
        let all = [told(0, OWN, false, 3), told(1, OWN, true, 8), told(2, OWN, true, 9)];
        decide(&session, &endpoints, &all).unwrap();
        assert!(endpoints.checked());
        assert_eq!((session.seen(), endpoints.place()), (Some((OWN, 9)), 1));
        // Without a leader, a node that lags cannot catch up.
        decide(&session, &endpoints, &[told(0, OWN, false, 3), told(2, OWN, false, 9)]).unwrap();
        assert_eq!(endpoints.place(), 2);
    }
}
