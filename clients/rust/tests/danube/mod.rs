//! The store of Danube's brokers, on a real node.

mod contract;
mod history;
mod import;
mod leadership;
mod outages;
mod support;
