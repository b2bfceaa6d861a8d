//! The client's endpoints: their addresses and their health. `cluster` decides which cluster they are used for.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::hedging::{Hedging, LatencyClass};
use crate::mutex::lock_mutex;
use crate::pacing::Pacing;
use crate::retry_budget::RetryBudget;
use crate::silence::Silence;

/// The initial delay before an unreachable endpoint is retried. It doubles with each failure.
const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(20);
const MAX_RECONNECT_BACKOFF: Duration = Duration::from_millis(200);
/// The delay before the first member discovery. Short-lived clients skip discovery.
const FIRST_DISCOVERY_DELAY: Duration = Duration::from_secs(1);
/// The interval between member discoveries while the client is in use.
const MEMBER_DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
/// While the preferred node is known to be up to date, that interval grows by this multiple of the slack.
const DISCOVERY_SLACK_FACTOR: u32 = 25;
/// While that node sends heartbeats, the interval grows by this much more.
const DISCOVERY_HEARTBEAT_EXTENSION: Duration = Duration::from_secs(20);
/// A write first reads the current revision if no quorum has confirmed the client's revision for this long. Nodes may
/// reject an older revision, and an attempt without a response would commit the write to it.
const MAX_REVISION_AGE: Duration = Duration::from_secs(60);

/// The endpoints in order of preference, shared by all requests of a client.
///
/// An unreachable endpoint is marked *down*. After a delay, one request tries it, and the others use it again only
/// once it has responded. Otherwise hundreds of requests would keep connecting to a cluster that is down.
#[derive(Debug)]
pub(crate) struct Endpoints(Mutex<EndpointsState>);

#[derive(Debug, Default)]
struct EndpointsState {
    /// The configured endpoints, followed by the discovered endpoints.
    names: Vec<Arc<str>>,
    configured_count: usize,
    /// The index of the preferred endpoint, which changes when another endpoint serves a request in its place.
    preferred_index: usize,
    has_responded: bool,
    /// Whether the client has determined which cluster to use.
    is_cluster_known: bool,
    /// For each endpoint index that is down: the time of the next attempt, and the delay after that attempt.
    down_endpoints: HashMap<usize, (Instant, Duration)>,
    next_discovery_at: Option<Instant>,
    /// The latest time to which the next discovery can be postponed.
    discovery_deadline: Option<Instant>,
    /// The time of the last write, or else of the first request.
    revision_confirmed_at: Option<Instant>,
    has_refreshed_since_write: bool,
    last_write_latency: Duration,
    last_request_latency: Duration,
    hedging: Hedging,
    pacing: Pacing,
    retry_budget: RetryBudget,
    silence: Silence,
    /// The index of the endpoint that completed the last write, and when that write started.
    last_write: Option<(usize, Instant)>,
}

impl EndpointsState {
    /// Records that the preferred node was up to date, so that its session reads were recent.
    fn postpone_discovery(&mut self, up_to_date_at: Instant, extension: Duration) {
        let due_at = up_to_date_at + MEMBER_DISCOVERY_INTERVAL + self.pacing.grace(up_to_date_at);
        if let Some(deadline) = self.discovery_deadline {
            let postponed_at = due_at.min(deadline + extension);
            self.next_discovery_at = self.next_discovery_at.max(Some(postponed_at));
        }
    }
}

impl Endpoints {
    /// Parses a comma-separated list of `host:port` addresses.
    pub fn parse(list: &str) -> Result<Endpoints> {
        let trimmed_characters = [' ', '\t', '\r', '\n', '\'', '"'];
        let names: Vec<Arc<str>> = list
            .split(',')
            .map(|name| name.trim_matches(trimmed_characters))
            .filter(|name| !name.is_empty())
            .map(Arc::from)
            .collect();

        if names.is_empty() {
            return Err(Error::invalid("no endpoint given: expected host:port,host:port"));
        }
        if let Some(invalid_name) = names.iter().find(|name| !is_valid_address(name)) {
            return Err(Error::invalid(format!(
                "invalid endpoint {invalid_name:?}: expected host:port with a port from 1 to 65535"
            )));
        }
        Ok(Endpoints::new(names))
    }

    pub fn new(names: Vec<Arc<str>>) -> Endpoints {
        Endpoints(Mutex::new(EndpointsState {
            configured_count: names.len(),
            // A single endpoint belongs to one cluster only.
            is_cluster_known: names.len() == 1,
            names,
            ..EndpointsState::default()
        }))
    }

    /// Whether the client has determined which cluster to use.
    pub fn is_cluster_known(&self) -> bool {
        lock_mutex(&self.0).is_cluster_known
    }

    pub fn set_cluster_known(&self, is_cluster_known: bool) {
        lock_mutex(&self.0).is_cluster_known = is_cluster_known;
    }

    pub fn names(&self) -> Vec<Arc<str>> {
        lock_mutex(&self.0).names.clone()
    }

    /// The number of configured endpoints.
    pub fn configured_count(&self) -> usize {
        lock_mutex(&self.0).configured_count
    }

    pub fn count(&self) -> usize {
        lock_mutex(&self.0).names.len()
    }

    pub fn preferred_index(&self) -> usize {
        lock_mutex(&self.0).preferred_index
    }

    /// Whether any endpoint has ever responded.
    pub fn has_responded(&self) -> bool {
        lock_mutex(&self.0).has_responded
    }

    /// Whether member discovery is due. The first call only starts the timer.
    pub fn should_discover_members(&self, now: Instant) -> bool {
        let mut state = lock_mutex(&self.0);
        let is_due = state.next_discovery_at.is_some_and(|due_at| due_at <= now) && !state.pacing.is_in_outage();
        if is_due {
            let due_at = now + MEMBER_DISCOVERY_INTERVAL;
            state.next_discovery_at = Some(due_at);
            state.discovery_deadline = Some(due_at + DISCOVERY_SLACK_FACTOR * state.pacing.slack(now));
        } else if state.next_discovery_at.is_none() {
            state.next_discovery_at = Some(now + FIRST_DISCOVERY_DELAY);
        }
        is_due
    }

    /// Records a heartbeat or a successful check of an endpoint.
    pub fn postpone_discovery(&self, endpoint: &str, up_to_date_at: Instant) {
        let mut state = lock_mutex(&self.0);
        if *state.names[state.preferred_index] == *endpoint {
            state.postpone_discovery(up_to_date_at, DISCOVERY_HEARTBEAT_EXTENSION);
        }
    }

    /// Whether a write must refresh the client's revision first. The first call only starts the timer.
    pub fn is_revision_old(&self, now: Instant) -> bool {
        let mut state = lock_mutex(&self.0);
        let confirmed_at = *state.revision_confirmed_at.get_or_insert(now);
        !state.has_refreshed_since_write && now.saturating_duration_since(confirmed_at) > MAX_REVISION_AGE
    }

    /// Allows no further refresh until a write succeeds, because refreshes may take the time that writes need.
    pub fn record_refresh(&self) {
        lock_mutex(&self.0).has_refreshed_since_write = true;
    }

    /// The time for updating the revision and members: half of what the request is not expected to need.
    pub fn preparation_timeout(&self, is_write: bool, timeout: Duration) -> Duration {
        timeout.saturating_sub(self.estimate_latency(is_write)) / 2
    }

    /// How long a request is expected to take.
    pub fn estimate_latency(&self, is_write: bool) -> Duration {
        let state = lock_mutex(&self.0);
        if is_write {
            state.last_request_latency.max(state.last_write_latency)
        } else {
            state.last_request_latency
        }
    }

    /// Adds the members' endpoints after the configured endpoints. A new member reuses the slot of a former member.
    pub fn add_members(&self, members: &[String]) {
        let mut state = lock_mutex(&self.0);
        for name in members {
            if state.names.iter().any(|known| **known == **name) || !is_valid_address(name) {
                continue;
            }
            let free_slot = (state.configured_count..state.names.len())
                .find(|index| !members.iter().any(|member| **member == *state.names[*index]));
            match free_slot {
                Some(index) => {
                    state.names[index] = name.as_str().into();
                    state.down_endpoints.remove(&index);
                }
                None => state.names.push(name.as_str().into()),
            }
        }
    }

    /// Returns the index and address of the first usable endpoint from `index` on, or the retry time if all are down.
    pub fn choose(&self, index: usize, now: Instant) -> std::result::Result<(usize, Arc<str>), Instant> {
        let mut state = lock_mutex(&self.0);
        let count = state.names.len();
        for candidate in (0..count).map(|step| (index + step) % count) {
            match state.down_endpoints.get_mut(&candidate) {
                Some((retry_at, _)) if *retry_at > now => continue,
                Some((retry_at, backoff)) => {
                    *retry_at = now + *backoff;
                    *backoff = MAX_RECONNECT_BACKOFF.min(2 * *backoff);
                }
                None => {}
            }
            return Ok((candidate, state.names[candidate].clone()));
        }

        let retry_times = state.down_endpoints.values().map(|(retry_at, _)| *retry_at);
        Err(retry_times.min().unwrap_or(now))
    }

    /// Marks an endpoint as down. New requests start with the next endpoint.
    pub fn mark_down(&self, index: usize, now: Instant) {
        lock_mutex(&self.0)
            .down_endpoints
            .entry(index)
            .or_insert((now + RECONNECT_BACKOFF_MIN, 2 * RECONNECT_BACKOFF_MIN));
        self.deprioritize(index);
    }

    /// Counts a failed connection towards an outage.
    pub fn record_failure(&self, index: usize, now: Instant) {
        let count = self.count();
        self.with_pacing(|pacing| pacing.record_failure(index, count, now));
    }

    /// Records that an endpoint timed out or cannot serve requests now. New requests start with the next endpoint.
    pub fn deprioritize(&self, index: usize) {
        let mut state = lock_mutex(&self.0);
        if state.preferred_index == index {
            state.preferred_index = (index + 1) % state.names.len();
        }
    }

    /// Records that an endpoint responded.
    pub fn mark_up(&self, index: usize) {
        let mut state = lock_mutex(&self.0);
        state.has_responded = true;
        state.pacing.end_outage();
        state.down_endpoints.remove(&index);
    }

    /// Makes new requests start with this endpoint.
    pub fn prefer(&self, index: usize) {
        lock_mutex(&self.0).preferred_index = index;
    }

    /// Records how long a successful request took.
    pub fn record_request_latency(&self, latency: Duration) {
        lock_mutex(&self.0).last_request_latency = latency;
    }

    /// Records that an endpoint completed a write, so that it had applied everything committed before `started_at`.
    pub fn record_write(&self, index: usize, started_at: Instant) {
        let mut state = lock_mutex(&self.0);
        state.last_write = Some((index, started_at));
        state.revision_confirmed_at = Some(started_at);
        state.last_write_latency = started_at.elapsed();
        state.has_refreshed_since_write = false;
        if index == state.preferred_index {
            state.postpone_discovery(started_at, Duration::ZERO);
        }
    }

    /// When the client's last write started, if this endpoint completed it.
    pub fn last_write_at(&self, name: &str) -> Option<Instant> {
        let state = lock_mutex(&self.0);
        let (index, started_at) = state.last_write?;
        (*state.names[index] == *name).then_some(started_at)
    }

    pub fn with_retry_budget<T>(&self, action: impl FnOnce(&mut RetryBudget) -> T) -> T {
        action(&mut lock_mutex(&self.0).retry_budget)
    }

    pub fn with_pacing<T>(&self, action: impl FnOnce(&mut Pacing) -> T) -> T {
        action(&mut lock_mutex(&self.0).pacing)
    }

    /// The current slack (see `pacing`).
    pub fn slack(&self) -> Duration {
        self.with_pacing(|pacing| pacing.slack(Instant::now()))
    }

    /// The current grace (see `pacing`).
    pub fn grace(&self) -> Duration {
        self.with_pacing(|pacing| pacing.grace(Instant::now()))
    }

    pub fn with_silence<T>(&self, action: impl FnOnce(&mut Silence) -> T) -> T {
        action(&mut lock_mutex(&self.0).silence)
    }

    /// Returns the hedge delay of a request that starts now, or `None` if there is no second endpoint.
    pub fn select_hedge_delay(&self, class: LatencyClass, now: Instant) -> Option<Duration> {
        let state = lock_mutex(&self.0);
        (state.names.len() > 1).then(|| state.hedging.select_delay(class, now))
    }

    /// Records how long the successful attempt of a request took.
    pub fn record_latency(&self, class: LatencyClass, latency: Duration) {
        lock_mutex(&self.0).hedging.record_latency(class, latency);
    }

    /// Returns the index of the endpoint for the hedge of a request that waits at `slow_index`, or `None`
    /// if the hedge must not be sent now. `is_ordered_write` is set for a write that has a queue position.
    pub fn reserve_hedge(&self, slow_index: usize, is_ordered_write: bool, now: Instant) -> Option<usize> {
        let mut state = lock_mutex(&self.0);
        let count = state.names.len();
        let is_in_use = slow_index == state.preferred_index;
        // An endpoint that is marked down takes its turn too, because nothing else would notice its recovery.
        let index = if is_in_use {
            (slow_index + 1 + state.hedging.hedge_count % (count - 1)) % count
        } else {
            state.preferred_index
        };

        // The next write would have this write hedged anyway (see `hedging`).
        let is_free = is_ordered_write && !is_in_use;
        let is_allowed = is_free || state.hedging.try_spend(is_in_use, now);
        is_allowed.then_some(index)
    }
}

fn is_valid_address(name: &str) -> bool {
    let Some((host, port)) = name.rsplit_once(':') else {
        return false;
    };
    !host.is_empty()
        && name.is_ascii()
        && !host.contains(['/', ' '])
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && port.parse::<u16>().is_ok_and(|port| port > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Reason;

    fn endpoints(names: &str) -> Endpoints {
        Endpoints::parse(names).unwrap()
    }

    #[test]
    fn endpoint_list_is_parsed_and_validated() {
        for list in ["a:1,b:2", " a:1, b:2,", "'a:1,b:2'", "\"a:1\",'b:2'", "a:1,\r\nb:2\n"] {
            assert_eq!(endpoints(list).names(), ["a:1", "b:2"].map(Arc::from));
        }
        assert_eq!(endpoints("[::1]:7750").names(), ["[::1]:7750"].map(Arc::from));
        for invalid in [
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
            let error = Endpoints::parse(invalid).unwrap_err();
            assert_eq!(error.reason(), Some(Reason::InvalidArgument));
            assert!(error.message().contains("host:port"), "{invalid}");
        }
    }

    #[test]
    fn down_endpoint_is_tried_by_one_request_with_backoff() {
        let endpoints = endpoints("a:1");
        let mut now = Instant::now();
        endpoints.mark_down(0, now);
        let mut backoffs = Vec::new();
        for _ in 0..6 {
            let retry_at = endpoints.choose(0, now).unwrap_err();
            backoffs.push((retry_at - now).as_millis());
            now = retry_at;
            assert!(endpoints.choose(0, now).is_ok());
        }
        assert_eq!(backoffs, [20, 40, 80, 160, 200, 200]);
        endpoints.mark_up(0);
        assert!(
            (0..3).all(|_| endpoints.choose(0, now).is_ok()),
            "the endpoint is up again"
        );
    }

    #[test]
    fn member_discovery_keeps_configured_endpoints_and_replaces_removed() {
        let endpoints = endpoints("a:1,b:1");
        let add = |names: &[&str]| endpoints.add_members(&names.iter().map(ToString::to_string).collect::<Vec<_>>());
        add(&["b:1", "c:1", "d:1", "no address"]);
        assert_eq!(endpoints.names(), ["a:1", "b:1", "c:1", "d:1"].map(Arc::from));
        let now = Instant::now();
        endpoints.mark_down(2, now);
        add(&["d:1", "e:1"]);
        assert_eq!(endpoints.names(), ["a:1", "b:1", "e:1", "d:1"].map(Arc::from));
        assert_eq!(
            endpoints.choose(2, now).unwrap().0,
            2,
            "the new member is not marked down"
        );
    }

    #[test]
    fn member_discovery_runs_periodically() {
        let (endpoints, now) = (endpoints("a:1"), Instant::now());
        assert!(!endpoints.should_discover_members(now));
        assert!(!endpoints.should_discover_members(now + FIRST_DISCOVERY_DELAY / 2));
        assert!(endpoints.should_discover_members(now + FIRST_DISCOVERY_DELAY));
        assert!(
            !endpoints.should_discover_members(now + MEMBER_DISCOVERY_INTERVAL),
            "the interval has not passed"
        );
        assert!(endpoints.should_discover_members(now + FIRST_DISCOVERY_DELAY + MEMBER_DISCOVERY_INTERVAL));
    }

    #[test]
    fn discovery_is_rare_only_while_preferred_node_sends_heartbeats() {
        let (endpoints, started_at) = (endpoints("a:1,b:1"), Instant::now());
        let discovery_seconds: Vec<u64> = (0..320)
            .filter(|&second| {
                let now = started_at + Duration::from_secs(second);
                if second % 10 == 0 {
                    endpoints.with_pacing(|pacing| pacing.record_interval(Duration::from_secs(10), now));
                    endpoints.postpone_discovery(if second < 300 { "a:1" } else { "b:1" }, now);
                }
                endpoints.should_discover_members(now)
            })
            .collect();
        assert_eq!(discovery_seconds, [1, 271, 303, 313]);
    }
}
