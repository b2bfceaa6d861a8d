//! The integration tests, against real nodes. They form one crate, because every crate links all dependencies again.

mod authentication;
mod bad_endpoints;
#[cfg(feature = "danube")]
mod danube;
#[cfg(feature = "danube")]
mod danube_contract;
#[cfg(feature = "danube")]
mod danube_failover;
#[cfg(feature = "danube")]
mod danube_history;
#[cfg(feature = "danube")]
mod danube_outages;
#[cfg(feature = "danube")]
mod danube_rebalance;
#[cfg(feature = "danube")]
mod danube_support;
#[cfg(feature = "danube")]
mod danube_writes;
mod election;
mod examples;
mod faults;
mod lease;
mod members;
#[cfg(feature = "migrate")]
mod migrate;
mod mirror;
mod scheduling;
mod store;
mod support;
mod watch;
