//! The [`Client`], its [`Builder`], and the request builders for reads and writes.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use rmpv::Value;

use crate::call::{Reply, Request};
use crate::consistency::Consistency;
use crate::dispatcher::Dispatcher;
use crate::endpoints::Endpoints;
use crate::error::{Error, Reason, Result};
use crate::key::{KeySource, Keyring, Secret};
use crate::record::{BinaryKeys, LeaseInfo, Listing, PutResult, Record};
use crate::transaction::{LeaseChoice, Outcome, Output, Step, Transaction};
use crate::wire::{empty_range_arguments, nil_or, unexpected_response, Arguments};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Configures a [`Client`]. Created by [`Client::builder`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Builder {
    endpoints: String,
    timeout: Duration,
    consistency: Consistency,
    key_source: KeySource,
}

impl Builder {
    /// Sets the timeout of each request, including all retries. The default is 5 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Builder {
        self.timeout = timeout;
        self
    }

    /// Sets the consistency level of reads that do not specify their own, of mirrors' listings, and of the read that
    /// finds the start of a watch. The default is [`Consistency::Linearizable`].
    pub fn consistency(mut self, consistency: Consistency) -> Builder {
        self.consistency = consistency;
        self
    }

    /// Sets the access key, given as the contents of a key file.
    pub fn key(mut self, text: impl Into<String>) -> Builder {
        self.key_source = KeySource::Text(Secret(text.into()));
        self
    }

    /// Reads the access key from a file. An empty path disables authentication and encryption.
    ///
    /// If a node rejects the access key, the client reads the file again.
    pub fn key_file(mut self, path: impl Into<PathBuf>) -> Builder {
        let path = path.into();
        self.key_source = if path.as_os_str().is_empty() {
            KeySource::Nothing
        } else {
            KeySource::File(path)
        };
        self
    }

    /// Validates the settings and creates the client. The first request starts the I/O thread and opens a connection.
    ///
    /// # Errors
    /// Returns [`Reason::InvalidArgument`] if an endpoint is not of the form `host:port`, the timeout is zero, the
    /// access key is unreadable or malformed, or the key file is accessible to all users.
    pub fn build(self) -> Result<Client> {
        if self.timeout.is_zero() {
            return Err(Error::invalid("the timeout must be positive"));
        }
        let keyring = Keyring::new(&self.key_source)?;
        let endpoints = Endpoints::parse(&self.endpoints)?;
        let dispatcher = Dispatcher::new(endpoints, keyring, self.timeout);
        let read_options = ReadOptions {
            consistency: self.consistency,
            binary_keys: BinaryKeys::Fail,
        };
        Ok(Client(Arc::new(dispatcher), read_options))
    }
}

/// A client for a danube-raft cluster.
///
/// Requests can go to any node. Concurrent requests are multiplexed over one connection per node, and the client opens
/// another connection for every 500 watches. Requests and watches move from a slow node to a faster one.
///
/// Clones are cheap and share the connections, the session and the I/O thread. The thread exits once all clones and
/// their watches, mirrors and leases are dropped, and the leases revoked, unless other clients share it.
///
/// # Cancellation
/// A request starts when its future is first polled, and continues whether or not the future is polled again. Dropping
/// the future stops the retries. A write that was already sent may still be applied.
#[derive(Clone)]
pub struct Client(pub(crate) Arc<Dispatcher>, pub(crate) ReadOptions);

/// The settings in which the clones of a client can differ.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadOptions {
    pub consistency: Consistency,
    pub binary_keys: BinaryKeys,
}

impl fmt::Debug for Client {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Client").field(&self.0).finish()
    }
}

/// The future that a request builder turns into when it is awaited.
pub(crate) type RequestFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

impl Client {
    /// Creates a client with the default settings.
    ///
    /// `endpoints` is a comma-separated list of `host:port` addresses. List several nodes, because the client discovers
    /// the other members only after one second of use.
    ///
    /// The access key is read from the environment variable `DANUBE_RAFT_KEY`, the file named by
    /// `DANUBE_RAFT_KEY_FILE`, or `~/.config/danube-raft/key`, in that order. Without an access key, the client
    /// connects unencrypted.
    ///
    /// # Errors
    /// Returns [`Reason::InvalidArgument`] if an endpoint or the access key is invalid. See [`Builder::build`].
    pub fn new(endpoints: &str) -> Result<Client> {
        Client::builder(endpoints).build()
    }

    /// Returns a builder for a client with custom settings. `endpoints` has the same format as in [`Client::new`].
    pub fn builder(endpoints: &str) -> Builder {
        Builder {
            endpoints: endpoints.to_owned(),
            timeout: DEFAULT_TIMEOUT,
            consistency: Consistency::default(),
            key_source: KeySource::default(),
        }
    }

    /// Returns a clone whose listings, transactions, watches and mirrors omit keys that are not valid UTF-8.
    ///
    /// etcd clients can write such keys. By default they cause [`Error::Fatal`], so that an incomplete listing is not
    /// mistaken for a complete one. [`Client::count`] and [`Client::delete_prefix`] always include them.
    #[must_use]
    pub fn skip_non_utf8_keys(&self) -> Client {
        let mut client = self.clone();
        client.1.binary_keys = BinaryKeys::Skip;
        client
    }

    /// Returns a clone whose reads need no quorum.
    pub(crate) fn with_session_reads(&self) -> Client {
        let mut client = self.clone();
        client.1.consistency = Consistency::Session;
        client
    }

    /// Creates the request for a read of the current revision, at the client's consistency level.
    pub(crate) fn revision_request(&self) -> Request {
        Request {
            consistency: self.1.consistency,
            ..self.0.request("range", empty_range_arguments())
        }
    }

    pub(crate) async fn send_request(&self, op: &'static str, arguments: Arguments) -> Result<Reply> {
        self.0.call(self.0.request(op, arguments)).await
    }

    /// Sends a request whose result starts with a number.
    async fn request_u64(&self, op: &'static str, arguments: Arguments) -> Result<u64> {
        self.send_request(op, arguments).await?.result.read_u64()
    }

    /// Runs an operation of several steps on the I/O thread. `operation` receives a clone of this client.
    pub(crate) async fn run_on_io_thread<T, F>(&self, operation: impl FnOnce(Client) -> F + Send + 'static) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let client = self.clone();
        self.0.io_thread.run(|| operation(client)).await
    }

    // ---------------------------------------------------------------- reads

    /// Reads a key. Awaiting the request returns its record, or `None` if the key does not exist.
    ///
    /// # Errors
    /// The request returns an [`Error`] if it fails. See also [`Get::at`].
    pub fn get<'a>(&'a self, key: &'a str) -> Get<'a> {
        Get {
            client: self,
            key,
            revision: None,
            consistency: self.1.consistency,
        }
    }

    /// Lists all records whose keys start with `prefix`, in key order and at a single revision.
    ///
    /// # Errors
    /// The request returns an [`Error`] if it fails. See also [`Range::at`] and [`Client::skip_non_utf8_keys`].
    pub fn range<'a>(&'a self, prefix: &'a str) -> Range<'a> {
        Range {
            client: self,
            prefix,
            limit: None,
            revision: None,
            keys_only: false,
            reverse: false,
            consistency: self.1.consistency,
        }
    }

    /// Returns the number of keys that start with `prefix`.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request is rejected or times out.
    pub async fn count(&self, prefix: &str) -> Result<u64> {
        let count_only = true;
        let mut request = self.range(prefix).request(count_only);
        let mut count = 0;
        loop {
            let mut reply = self.0.call(request.clone()).await?;
            let _records = reply.result.next();
            let page_token = reply.result.next();
            let revision = reply.result.read_u64()?;
            count += reply.result.read_u64()?;
            if page_token.is_nil() {
                return Ok(count);
            }
            advance_to_next_page(&mut request, page_token, revision, reply.cluster_id);
        }
    }

    /// Returns the current revision of the store, read at the client's consistency level.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request is rejected or times out.
    pub async fn revision(&self) -> Result<u64> {
        Ok(self.0.call(self.revision_request()).await?.revision)
    }

    // ---------------------------------------------------------------- writes

    /// Writes a value to a key, creating the key if necessary.
    ///
    /// # Errors
    /// The request returns [`Error::Rejected`] if the write was not applied, and [`Error::Uncertain`] if its outcome is
    /// unknown. A key that has a lease or a TTL rejects a put without [`Put::lease`], [`Put::ttl`] or
    /// [`Put::keep_lease`].
    pub fn put<'a>(&'a self, key: &'a str, value: impl Into<Vec<u8>>) -> Put<'a> {
        Put {
            client: self,
            key,
            value: value.into(),
            with_previous: false,
            lease: LeaseChoice::default(),
            ttl: None,
        }
    }

    /// Deletes a key, and returns whether it existed.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if the delete was not applied, and [`Error::Uncertain`] if its outcome is unknown.
    pub async fn delete(&self, key: &str) -> Result<bool> {
        Ok(self.request_u64("delete", vec![key.into()]).await? > 0)
    }

    /// Deletes all keys that start with `prefix` in one revision, and returns their number.
    ///
    /// # Errors
    /// Returns [`Reason::TooManyOperations`] if there are more keys than the nodes' `delete_max_keys`: see
    /// [`Client::delete_prefix_in_steps`]. Returns another [`Error::Rejected`] if the delete was not applied, and
    /// [`Error::Uncertain`] if its outcome is unknown.
    pub async fn delete_prefix(&self, prefix: &str) -> Result<u64> {
        self.request_u64("delete_prefix", vec![prefix.into()]).await
    }

    /// Like [`Client::delete_prefix`], but takes several revisions if there are too many keys for one. Readers then see
    /// a part of the keys.
    ///
    /// Deleting millions of keys can take a minute; the timeout restarts whenever the node reports progress.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if the delete was not applied, and [`Error::Uncertain`] if its outcome is unknown.
    pub async fn delete_prefix_in_steps(&self, prefix: &str) -> Result<u64> {
        let in_steps = true;
        self.request_u64("delete_prefix", vec![prefix.into(), in_steps.into()])
            .await
    }

    /// Allocates the next unique ID from a counter. IDs start at 1, or higher in a recovered cluster.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if no ID was allocated, and [`Error::Uncertain`] if the outcome is unknown.
    pub async fn allocate_id(&self, counter: &str) -> Result<u64> {
        self.allocate_ids(counter, 1).await
    }

    /// Allocates `count` consecutive unique IDs from a counter, and returns the first.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if no IDs were allocated, and [`Error::Uncertain`] if the outcome is unknown.
    pub async fn allocate_ids(&self, counter: &str, count: u64) -> Result<u64> {
        let arguments = vec![counter.into(), count.into()];
        self.request_u64("allocate_id", arguments).await
    }

    /// Runs a transaction: evaluates its conditions and applies one of its two branches atomically.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if neither branch was applied, and [`Error::Uncertain`] if the result is unknown.
    /// A failed condition is not an error: check [`Outcome::held`].
    pub async fn transact(&self, transaction: &Transaction) -> Result<Outcome> {
        let reply = self.send_request("txn", transaction.arguments()?).await?;
        transaction.read_outcome(reply.result, reply.revision, self.1.binary_keys)
    }

    /// Discards the history before `revision`.
    ///
    /// Afterwards, the oldest readable revision is `revision`, and watches can start at `revision + 1` or later.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if the request was not applied, and [`Error::Uncertain`] if its outcome is unknown.
    pub async fn compact(&self, revision: u64) -> Result<()> {
        self.send_request("compact", vec![revision.into()]).await.map(drop)
    }

    // ---------------------------------------------------------------- leases by ID

    /// Grants a lease and returns its ID. The caller must renew it; use [`Client::lease`] for automatic renewal.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if no lease was granted, and [`Error::Uncertain`] if the outcome is unknown.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<u64> {
        Ok(self.grant(ttl).await?.id)
    }

    /// Renews a lease, resetting its remaining time to the full TTL.
    ///
    /// # Errors
    /// Returns [`Reason::LeaseNotFound`] if the lease has expired or was revoked, or another [`Error`] if the request
    /// fails.
    pub async fn renew_lease(&self, lease: u64) -> Result<()> {
        let arguments = vec![Value::Array(vec![lease.into()])];
        check_renewal_reply(self.send_request("lease_keep_alive", arguments).await?, lease)
    }

    /// Revokes a lease and deletes its keys in one revision. Returns the number of deleted keys.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if the request was not applied, and [`Error::Uncertain`] if its outcome is unknown.
    pub async fn revoke_lease(&self, lease: u64) -> Result<u64> {
        self.request_u64("lease_revoke", vec![lease.into()]).await
    }

    /// Returns the TTL, the remaining time and the key count of a lease.
    ///
    /// # Errors
    /// Returns [`Reason::LeaseNotFound`] if the lease has expired or was revoked, or another [`Error`] if the request
    /// fails.
    pub async fn lease_info(&self, lease: u64) -> Result<LeaseInfo> {
        let arguments = vec![lease.into()];
        let mut result = self.send_request("lease_time_to_live", arguments).await?.result;
        Ok(LeaseInfo {
            lease,
            ttl: Duration::from_millis(result.read_u64()?),
            left: Duration::from_millis(result.read_u64()?),
            keys: result.read_u64()?,
        })
    }
}

/// Checks a keep-alive response, which reports a TTL of 0 for a lease that does not exist.
pub(crate) fn check_renewal_reply(mut reply: Reply, lease: u64) -> Result<()> {
    if let Some(Ok(1..)) = reply.result.read_array()?.map(|mut ttls| ttls.read_u64()) {
        return Ok(());
    }
    let message = format!("lease {lease} does not exist or has expired");
    Err(Error::Rejected(Reason::LeaseNotFound, message))
}

pub(crate) fn milliseconds(duration: Duration) -> Result<u64> {
    match duration.as_millis() {
        0 => Err(Error::invalid(format!(
            "invalid duration {duration:?}: the minimum is 1ms"
        ))),
        // The nodes enforce the upper limit.
        ms => Ok(u64::try_from(ms).unwrap_or(u64::MAX)),
    }
}

/// A put request, created by [`Client::put`] and sent when awaited.
///
/// Call `into_future()` to pass it to a function that requires a `Future`, such as `join_all`.
#[derive(Clone, Debug)]
#[must_use = "requests are not sent unless you `.await` them"]
pub struct Put<'a> {
    client: &'a Client,
    key: &'a str,
    value: Vec<u8>,
    with_previous: bool,
    lease: LeaseChoice,
    ttl: Option<Duration>,
}

impl<'a> Put<'a> {
    /// Attaches the key to a lease, so that it is deleted when the lease expires or is revoked.
    pub fn lease(mut self, lease: u64) -> Put<'a> {
        self.lease.id = lease;
        self
    }

    /// With `true`, the key must exist, and keeps its lease or TTL. With `false`, the key becomes permanent.
    pub fn keep_lease(mut self, keep_lease: bool) -> Put<'a> {
        self.lease.keep = Some(keep_lease);
        self
    }

    /// Expires the key after `ttl` unless it is written again. Writing the same value again only renews the TTL.
    ///
    /// A TTL cannot be combined with [`Put::lease`].
    pub fn ttl(mut self, ttl: Duration) -> Put<'a> {
        self.ttl = Some(ttl);
        self
    }

    /// Requests the key's previous record, which is returned in [`PutResult::previous`].
    pub fn with_previous(mut self) -> Put<'a> {
        self.with_previous = true;
        self
    }
}

impl<'a> IntoFuture for Put<'a> {
    type Output = Result<PutResult>;
    type IntoFuture = RequestFuture<'a, PutResult>;

    fn into_future(self) -> RequestFuture<'a, PutResult> {
        Box::pin(async move {
            let mut arguments = vec![self.key.into(), self.value.into()];
            let op = match self.ttl {
                Some(_) if self.lease.id != 0 || self.lease.keep == Some(true) => {
                    return Err(Error::invalid("a put cannot have both a lease and a TTL"));
                }
                Some(ttl) => {
                    arguments.extend([milliseconds(ttl)?.into(), self.with_previous.into()]);
                    "put_with_ttl"
                }
                None => {
                    arguments.push(self.with_previous.into());
                    self.lease.append_to(&mut arguments)?;
                    "put"
                }
            };
            if self.lease.keep != Some(true) {
                return PutResult::read(&mut self.client.send_request(op, arguments).await?.result);
            }

            // Only a step can keep the lease.
            let transaction = Transaction::default().then([Step::new(op, arguments)]);
            match self.client.transact(&transaction).await?.outputs.pop() {
                Some(Output::Written(result)) => Ok(result),
                _ => Err(unexpected_response()),
            }
        })
    }
}

/// A request to read one key, created by [`Client::get`] and sent when awaited.
///
/// Call `into_future()` to pass it to a function that requires a `Future`, such as `join_all`.
#[derive(Clone, Copy, Debug)]
#[must_use = "requests are not sent unless you `.await` them"]
pub struct Get<'a> {
    client: &'a Client,
    key: &'a str,
    revision: Option<u64>,
    consistency: Consistency,
}

impl<'a> Get<'a> {
    /// Reads the key as of a past revision.
    ///
    /// The request fails with [`Reason::Compacted`] or [`Reason::FutureRevision`] if the revision is not available.
    pub fn at(mut self, revision: u64) -> Get<'a> {
        self.revision = Some(revision);
        self
    }

    /// Overrides the client's consistency level for this read.
    pub fn consistency(mut self, consistency: Consistency) -> Get<'a> {
        self.consistency = consistency;
        self
    }
}

impl<'a> IntoFuture for Get<'a> {
    type Output = Result<Option<Record>>;
    type IntoFuture = RequestFuture<'a, Option<Record>>;

    fn into_future(self) -> RequestFuture<'a, Option<Record>> {
        Box::pin(async move {
            let dispatcher = &self.client.0;
            let mut request = dispatcher.request("get", vec![self.key.into(), nil_or(self.revision)]);
            request.consistency = self.consistency;
            Record::read_optional(&mut dispatcher.call(request).await?.result)
        })
    }
}

/// A request to list a prefix, created by [`Client::range`] and sent when awaited.
///
/// Call `into_future()` to pass it to a function that requires a `Future`, such as `join_all`.
#[derive(Clone, Copy, Debug)]
#[must_use = "requests are not sent unless you `.await` them"]
pub struct Range<'a> {
    client: &'a Client,
    prefix: &'a str,
    limit: Option<usize>,
    revision: Option<u64>,
    keys_only: bool,
    reverse: bool,
    consistency: Consistency,
}

impl<'a> Range<'a> {
    /// Returns at most `limit` records.
    pub fn limit(mut self, limit: usize) -> Range<'a> {
        self.limit = Some(limit);
        self
    }

    /// Lists the records as of a past revision.
    ///
    /// The request fails with [`Reason::Compacted`] or [`Reason::FutureRevision`] if the revision is not available.
    pub fn at(mut self, revision: u64) -> Range<'a> {
        self.revision = Some(revision);
        self
    }

    /// Omits the values: [`Record::value`] is empty in every record.
    pub fn keys_only(mut self) -> Range<'a> {
        self.keys_only = true;
        self
    }

    /// Lists the records in descending key order.
    pub fn reverse(mut self) -> Range<'a> {
        self.reverse = true;
        self
    }

    /// Overrides the client's consistency level for this read.
    pub fn consistency(mut self, consistency: Consistency) -> Range<'a> {
        self.consistency = consistency;
        self
    }

    /// Raises a stale read to a session read, because a watch follows this listing and must never go back in time.
    pub(crate) fn for_watch(mut self) -> Range<'a> {
        if self.consistency == Consistency::Stale {
            self.consistency = Consistency::Session;
        }
        self
    }

    /// Fetches the records one page at a time instead of all at once.
    #[must_use]
    pub fn pages(self) -> Pages<'a> {
        Pages {
            client: self.client,
            request: Some(self.request(false)),
            remaining_records: self.limit,
            revision: 0,
            cluster_id: 0,
        }
    }

    fn request(&self, count_only: bool) -> Request {
        let arguments = vec![
            self.prefix.into(),
            nil_or(self.limit.map(|limit| limit as u64)),
            Value::Nil,
            nil_or(self.revision),
            self.keys_only.into(),
            count_only.into(),
            self.reverse.into(),
        ];
        let mut request = self.client.0.request("range", arguments);
        request.consistency = self.consistency;
        request
    }
}

/// Turns `request` into the request for the next page. All pages are read at the revision of the first page.
fn advance_to_next_page(request: &mut Request, page_token: Value, revision: u64, cluster_id: u64) {
    request.arguments[2] = page_token;
    request.arguments[3] = revision.into();
    request.cluster_id = cluster_id;
    // The client has seen that revision, so a session read makes a lagging node wait until it has caught up.
    request.consistency = Consistency::Session;
}

impl<'a> IntoFuture for Range<'a> {
    type Output = Result<Listing>;
    type IntoFuture = RequestFuture<'a, Listing>;

    fn into_future(self) -> RequestFuture<'a, Listing> {
        Box::pin(async move {
            let mut pages = self.pages();
            let mut records = Vec::new();
            while let Some(mut page) = pages.next().await? {
                records.append(&mut page);
            }
            Ok(Listing {
                records,
                revision: pages.revision,
            })
        })
    }
}

/// A paginated listing, for results that are too large to hold in memory. Created by [`Range::pages`].
#[derive(Clone, Debug)]
pub struct Pages<'a> {
    client: &'a Client,
    request: Option<Request>,
    remaining_records: Option<usize>,
    revision: u64,
    cluster_id: u64,
}

impl Pages<'_> {
    /// Fetches the next page of records. Returns `None` after the last page.
    ///
    /// # Errors
    /// Returns [`Reason::Compacted`] if the revision of the first page has been compacted in the meantime, or another
    /// [`Error`] if the request fails.
    pub async fn next(&mut self) -> Result<Option<Vec<Record>>> {
        let Some(request) = &mut self.request else {
            return Ok(None);
        };

        let mut reply = self.client.0.call(request.clone()).await?;
        let mut records = Record::read_all(&mut reply.result, self.client.1.binary_keys)?;
        let page_token = reply.result.next();
        let revision = reply.result.read_u64()?;
        self.revision = revision;
        self.cluster_id = reply.cluster_id;

        if let Some(remaining_records) = &mut self.remaining_records {
            records.truncate(*remaining_records);
            *remaining_records -= records.len();
        }
        if page_token.is_nil() || self.remaining_records == Some(0) {
            self.request = None;
        } else {
            advance_to_next_page(request, page_token, revision, reply.cluster_id);
        }
        Ok(Some(records))
    }

    /// Returns the revision at which all pages are read, or 0 before the first page is fetched.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.cluster_id
    }
}
