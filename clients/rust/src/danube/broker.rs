//! The start of a broker: its identity, the checks of the store, and its background tasks.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::batch::{mod_revision, Expectation, Write};
use super::directory::{read_broker_id, Directory, BROKER_ID_FILE};
use super::history::{History, Receipt};
use super::import::check_is_imported;
use super::key_space::{DANUBE_BROKERS_PREFIX, IMPORT_KEY, MEMBERS_PREFIX, ROOT_PREFIX};
use super::leadership::Leadership;
use super::members::{Members, Role};
use super::outage::{is_outage, retry};
use super::store::Store;
use super::watches::Watches;
use super::writer::Writer;
use crate::client::Client;
use crate::error::{Error, Reason, Result};
use crate::mirror::Mirror;
use crate::session::random_below;

/// The exit code of [`exit_process`]. It is `EX_DATAERR` in `sysexits.h`.
pub const STALE_BROKER_EXIT_CODE: i32 = 65;

const ENDPOINTS_VARIABLE: &str = "DANUBE_RAFT_ENDPOINTS";
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Creates a client for the nodes in `DANUBE_RAFT_ENDPOINTS`. It finds its access key like [`Client::new`].
///
/// # Errors
/// Returns [`Reason::InvalidArgument`] if that variable is unset or empty. Otherwise fails like [`Client::new`].
pub fn client_from_environment() -> Result<Client> {
    let endpoints = std::env::var(ENDPOINTS_VARIABLE).unwrap_or_default();
    if endpoints.trim().is_empty() {
        return Err(Error::invalid(format!(
            "{ENDPOINTS_VARIABLE} is not set, and this build of Danube keeps its metadata in danube-raft. Set it to \
             the nodes' client addresses, such as host1:7750,host2:7750,host3:7750"
        )));
    }
    Client::new(&endpoints)
}

/// The stop handler of a real broker. Errors are not enough, because Danube would keep acknowledging messages.
pub fn exit_process(error: &Error) {
    eprintln!("Error: {}", error.message());
    std::process::exit(STALE_BROKER_EXIT_CODE)
}

/// Everything that a Danube broker otherwise gets from its embedded Raft node.
#[derive(Debug)]
#[must_use = "the broker leaves the election when it is dropped"]
pub struct Broker {
    /// Whether the broker has run before with this directory.
    pub is_restart: bool,
    /// The metadata.
    pub store: Store,
    /// The broker's ID, and its view of the election.
    pub leadership: Leadership,
    /// The brokers' membership.
    pub members: Members,
    campaign: AbortHandle,
}

impl Broker {
    /// Starts a broker on its metadata directory. While the nodes are unavailable, this logs warnings and waits.
    ///
    /// `client` must be unused, and stays with one cluster from now on. `on_stop` is called if the store does not
    /// continue the one that the broker knew, now or later, or if the broker can no longer read it. The handler must
    /// not block, and must make the broker stop serving its topics.
    ///
    /// # Errors
    /// Fails if the directory is unusable, if the nodes reject the client, or if the store lacks the broker's metadata.
    pub async fn start(client: &Client, path: &Path, on_stop: impl FnOnce(&Error) + Send + 'static) -> Result<Broker> {
        let directory = Directory::open(path)?;
        let saved_id = read_broker_id(path)?;
        let saved_position = directory.read_position()?;
        let broker_id = saved_id.unwrap_or_else(|| 1 + random_below(u64::MAX));

        let position_path = directory.position_path();
        let history = History::new(client, broker_id, saved_position, position_path, Box::new(on_stop));
        let store = open_store(client, Arc::new(history)).await?;

        let import_record = store.mirror.get(IMPORT_KEY)?;
        let embedded_log_path = directory.embedded_log_path();
        check_is_imported(import_record.as_deref(), broker_id, &embedded_log_path)?;
        if saved_id.is_some() && saved_position.is_none() {
            check_is_known(&store.mirror, broker_id, path)?;
        }
        let members = Members(store.clone());
        if let Some(mode) = directory.read_mode()?.filter(|mode| mode != "cluster") {
            check_is_alone(&members, broker_id, &mode)?;
        }

        // The receipt comes before the files, so that a crash never leaves an ID that the store does not know.
        let import_revision = mod_revision(import_record.as_deref());
        let first_write = Write {
            conditions: vec![(IMPORT_KEY.to_owned(), Expectation::ModRevision(import_revision))],
            ..Write::default()
        };
        if !store.writer.write(first_write).await? {
            return Err(refusal("an import into the store has just started. Wait for its end"));
        }
        if saved_id.is_none() {
            directory.write_broker_id(broker_id)?;
        }
        store.history.start_saving(directory)?;

        let leadership = Leadership::new(store.clone(), broker_id);
        let candidate = leadership.clone();
        Ok(Broker {
            is_restart: saved_id.is_some(),
            members,
            campaign: tokio::spawn(async move { candidate.campaign().await }).abort_handle(),
            store,
            leadership,
        })
    }

    /// Makes the broker a voter unless it is a member, and waits until a broker leads. Returns whether it is the first.
    ///
    /// # Errors
    /// Fails like a write.
    pub async fn bootstrap(&self) -> Result<bool> {
        let is_first = self.members.membership().voters.is_empty();
        self.members.add(self.leadership.broker_id(), Role::Voter).await?;
        // Leadership also depends on the clock, so a change of the mirror is not enough to wait for.
        while self.leadership.leader_id().is_none() {
            self.store.history.ensure_running()?;
            sleep(LEADER_POLL_INTERVAL).await;
        }
        Ok(is_first)
    }

    /// Returns the leader, or `None` until the broker is a member. That keeps a broker with `--join` waiting.
    #[must_use]
    pub fn leader_id_if_member(&self) -> Option<u64> {
        self.members.role(self.leadership.broker_id())?;
        self.leadership.leader_id()
    }

    /// Returns the revision that the broker's reads reflect.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.store.mirror.revision()
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.campaign.abort();
    }
}

async fn open_store(client: &Client, history: Arc<History>) -> Result<Store> {
    history.connect().await?;
    let watches = Arc::new(Watches::new(history.clone()));
    // A key of another application must not keep the brokers from starting.
    let reader = client.skip_non_utf8_keys().with_session_reads();
    let request = || {
        reader
            .mirror(ROOT_PREFIX)
            .max_bytes(usize::MAX)
            .with_listener(watches.clone())
    };
    let mirror = retry("load the metadata", is_outage, request).await?;
    Ok(Store {
        client: client.clone(),
        writer: Writer::start(client, &mirror, &history)?,
        start_revision: mirror.revision(),
        mirror,
        history,
        watches,
    })
}

/// Checks the store for a broker that has run before, but has no position.
fn check_is_known(mirror: &Mirror, broker_id: u64, path: &Path) -> Result<()> {
    let state_key = format!("{DANUBE_BROKERS_PREFIX}{broker_id}/state");
    if mirror.get(&Receipt::key(broker_id))?.is_some() || mirror.get(&state_key)?.is_some() {
        return Ok(());
    }
    Err(refusal(&format!(
        "broker {broker_id} has run before, but the metadata store has no record of it. Check DANUBE_RAFT_ENDPOINTS \
         and the nodes' volumes. To start as a new broker, delete {}",
        path.join(BROKER_ID_FILE).display()
    )))
}

/// A standalone or edge broker takes all topics for its own, and would assign none if it led a cluster.
fn check_is_alone(members: &Members, broker_id: u64, mode: &str) -> Result<()> {
    let voters = members.membership().voters;
    let Some(other_id) = voters.iter().find(|id| **id != broker_id) else {
        return Ok(());
    };
    Err(refusal(&format!(
        "in the mode {mode}, it needs a store of its own, but broker {other_id} uses this one. Use Danube's own build, \
         or other nodes. If this broker replaces that one, delete the key {MEMBERS_PREFIX}{other_id}"
    )))
}

pub(super) fn refusal(cause: &str) -> Error {
    Error::Rejected(Reason::Refused, format!("cannot start the broker: {cause}"))
}
