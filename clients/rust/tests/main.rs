//! The integration tests, against real nodes. They form one crate, because every crate links all dependencies again.

mod authentication;
mod bad_endpoints;
#[cfg(feature = "danube")]
mod danube;
mod election;
mod examples;
mod faults;
mod lease;
mod members;
mod mirror;
mod scheduling;
mod store;
mod support;
mod watch;
