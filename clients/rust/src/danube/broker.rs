//! The one call with which a broker starts.

use std::path::{Path, PathBuf};

use super::{Identity, Leadership, Nodes, Store};
use crate::client::Client;
use crate::error::{Error, Result};

/// The settings that the patch adds to `meta_store` in a broker's configuration file.
#[derive(Clone, Debug, Default, serde::Deserialize)]
pub struct Settings {
    endpoints: Option<Vec<String>>,
    key_file: Option<PathBuf>,
}

impl Settings {
    /// Starts a broker on the configured nodes. Returns `None` without endpoints, which selects the embedded store.
    ///
    /// # Errors
    /// Fails like [`join_with_key_file`].
    pub async fn join(&self, data_dir: impl AsRef<Path>) -> Result<Option<Broker>> {
        let endpoints = self.endpoints.as_deref().unwrap_or_default();
        if endpoints.is_empty() {
            return Ok(None);
        }
        let broker = join_with_key_file(data_dir, endpoints, self.key_file.as_deref()).await?;
        Ok(Some(broker))
    }
}

/// The target of a broker's `danube-admin cluster` commands.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "a broker creates it once")]
pub enum Membership<Raft> {
    /// The Raft group of Danube's embedded store.
    Embedded(Raft),
    /// The brokers that are registered in danube-raft.
    External(Nodes),
}

/// Everything that a Danube broker otherwise gets from its embedded Raft node. Created by [`join`].
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "the broker leaves the election when `leadership` is dropped"]
pub struct Broker {
    /// The broker ID, which is stable across restarts.
    pub id: u64,
    /// Whether the broker has run before with this data directory.
    pub was_restart: bool,
    /// The broker's `MetadataStore`.
    pub store: Store,
    /// The broker's candidacy in the leader election. Dropping it ends the candidacy.
    pub leadership: Leadership,
    /// The handlers of `danube-admin cluster`. They never change the danube-raft nodes.
    pub nodes: Nodes,
}

/// Loads the broker's [`Identity`] from `data_dir`, opens the [`Store`] on the nodes at `endpoints`, and joins the
/// leader election.
///
/// Like [`Store::open`], this waits until a node is available, and **exits the process** if the broker later becomes
/// stale. For another stop handler or other client options, create the parts of [`Broker`] separately.
///
/// # Errors
/// Returns [`Error::Fatal`] if the broker ID cannot be read or saved. Otherwise fails like [`Client::new`] and
/// [`Store::open`].
pub async fn join(data_dir: impl AsRef<Path>, endpoints: &[String]) -> Result<Broker> {
    join_with_key_file(data_dir, endpoints, None).await
}

/// Starts a broker like [`join`], with the access key in `key_file`.
///
/// With `None`, the access key comes from the environment, as for [`Client::new`]. An empty path means no access key.
///
/// # Errors
/// Fails like [`join`], or if the file cannot be read or contains no valid access key.
pub async fn join_with_key_file(
    data_dir: impl AsRef<Path>,
    endpoints: &[String],
    key_file: Option<&Path>,
) -> Result<Broker> {
    let mut builder = Client::builder(&endpoints.join(","));
    if let Some(key_file) = key_file {
        builder = builder.key_file(key_file);
    }
    let client = builder.build()?;

    let data_dir = data_dir.as_ref();
    let identity = Identity::of(data_dir).map_err(|error| {
        Error::Fatal(format!(
            "failed to load the broker ID from {}: {error}",
            data_dir.display()
        ))
    })?;

    let store = Store::open(&client).await?;
    Ok(Broker {
        id: identity.broker_id,
        was_restart: identity.was_there,
        leadership: Leadership::join(&store, identity.broker_id),
        nodes: Nodes::of_brokers(&store),
        store,
    })
}
