//! What each feature prepares, times and checks.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use serde_json::Value;

use crate::{Query, Result, Store, Totals};

/// etcd accepts 128 steps in a transaction.
const BATCH_KEYS: usize = 125;

pub const FEATURES: [&str; 24] = [
    "get",
    "put",
    "get-serializable",
    "put-value",
    "get-value",
    "list",
    "list-keys",
    "list-old",
    "count",
    "list-limit",
    "txn-gets",
    "txn-puts",
    "update",
    "delete-prefix",
    "lease",
    "renew",
    "lock",
    "elect",
    "watch-new",
    "watch-event",
    "watch-backlog",
    "mirror",
    "members",
    "status",
];

pub struct Job {
    feature: String,
    size: usize,
    duration: Duration,
    value: Vec<u8>,
    data: String,
    data_keys: usize,
    scratch: String,
}

impl Job {
    pub fn parse(fields: &Value) -> Option<Job> {
        let text = |name: &str| Some(fields.get(name)?.as_str()?.to_owned());
        let number = |name: &str| fields.get(name)?.as_u64();
        fastrand::seed(number("seed")?);
        Some(Job {
            feature: text("feature")?,
            size: number("size")? as usize,
            duration: Duration::from_secs_f64(fields.get("seconds")?.as_f64()?),
            value: draw_bytes(number("value_bytes")? as usize),
            data: text("data")?,
            data_keys: number("data_keys")? as usize,
            scratch: text("scratch")?,
        })
    }

    fn draw_data_key(&self) -> String {
        format!("{}{:08}", self.data, fastrand::usize(..self.data_keys))
    }

    fn scratch_key(&self, index: usize) -> String {
        format!("{}{index:08}", self.scratch)
    }

    fn scratch_keys(&self) -> Vec<String> {
        (0..self.size).map(|index| self.scratch_key(index)).collect()
    }

    /// Checks that a result has `size` whole records.
    fn check_records(&self, totals: Totals) -> Result<()> {
        check(totals.records, self.size)?;
        check(totals.value_bytes, self.size * self.value.len())
    }
}

#[derive(Default)]
pub struct Timing {
    pub operations: u64,
    pub duration: Duration,
}

fn draw_bytes(count: usize) -> Vec<u8> {
    std::iter::repeat_with(|| fastrand::u8(..)).take(count).collect()
}

fn check<T: Debug + PartialEq>(actual: T, expected: T) -> Result<()> {
    if actual != expected {
        return Err(format!("expected {expected:?}, but got {actual:?}").into());
    }
    Ok(())
}

/// Writes the keys, and returns the revision of each transaction.
async fn fill(store: &impl Store, job: &Job, keys: &[String]) -> Result<Vec<u64>> {
    let mut revisions = Vec::new();
    for batch in keys.chunks(BATCH_KEYS) {
        revisions.push(store.put_keys(batch, &job.value, None).await?);
    }
    Ok(revisions)
}

/// Repeats the operation concurrently for each client, which has its own state.
async fn time_clients<C>(
    job: &Job,
    clients: &mut [C],
    operation: impl AsyncFn(&mut C) -> Result<()>,
) -> Result<Timing> {
    try_join_all(clients.iter_mut().map(|client| operation(client))).await?;
    let started_at = Instant::now();
    let repeat = async |client: &mut C| -> Result<u64> {
        let mut count = 0;
        while count == 0 || started_at.elapsed() < job.duration {
            operation(client).await?;
            count += 1;
        }
        Ok(count)
    };
    let counts = try_join_all(clients.iter_mut().map(|client| repeat(client))).await?;
    Ok(Timing {
        operations: counts.iter().sum(),
        duration: started_at.elapsed(),
    })
}

async fn by_clients(job: &Job, operation: impl AsyncFn() -> Result<()>) -> Result<Timing> {
    time_clients(job, &mut vec![(); job.size], async |()| operation().await).await
}

async fn by_one_client(job: &Job, operation: impl AsyncFn() -> Result<()>) -> Result<Timing> {
    time_clients(job, &mut [()], async |()| operation().await).await
}

/// Repeats the operation. Neither `prepare` nor the dropping of the operation's result is timed.
async fn time_rounds<P, T>(
    job: &Job,
    prepare: impl AsyncFn() -> Result<P>,
    operation: impl AsyncFn() -> Result<T>,
) -> Result<Timing> {
    let mut timing = Timing::default();
    let started_at = Instant::now();
    while timing.operations == 0 || started_at.elapsed() < job.duration {
        prepare().await?;
        let round_started_at = Instant::now();
        let _result = operation().await?;
        timing.duration += round_started_at.elapsed();
        timing.operations += 1;
    }
    Ok(timing)
}

pub async fn run(store: &impl Store, job: &Job) -> Result<Timing> {
    match job.feature.as_str() {
        "get" => time_get(store, job, false).await,
        "get-serializable" => time_get(store, job, true).await,
        "put" => time_put(store, job).await,
        "put-value" | "get-value" | "update" => time_value(store, job).await,
        "list" | "list-keys" | "list-old" | "count" | "mirror" => time_prefix(store, job).await,
        "list-limit" => time_limited_list(store, job).await,
        "txn-gets" => time_txn_gets(store, job).await,
        "txn-puts" => by_one_client(job, async || fill(store, job, &job.scratch_keys()).await.map(drop)).await,
        "delete-prefix" => time_delete_prefix(store, job).await,
        "lease" => time_lease(store, job).await,
        "renew" => time_renewals(store, job).await,
        "lock" | "elect" => time_contenders(store, job).await,
        "watch-new" => time_new_watches(store, job).await,
        "watch-event" => time_watch_event(store, job).await,
        "watch-backlog" => time_watch_backlog(store, job).await,
        "members" => by_clients(job, async || check(store.count_members().await?, 3)).await,
        "status" => by_clients(job, async || check(store.has_leader().await?, true)).await,
        other => Err(format!("unknown feature {other}").into()),
    }
}

async fn time_get(store: &impl Store, job: &Job, is_local: bool) -> Result<Timing> {
    let get = async || {
        check(
            store.get(&job.draw_data_key(), is_local).await?.value_bytes,
            job.value.len(),
        )
    };
    by_clients(job, get).await
}

async fn time_put(store: &impl Store, job: &Job) -> Result<Timing> {
    let put = async || store.put(&job.scratch_key(fastrand::usize(..1_000)), &job.value).await;
    by_clients(job, async || put().await.map(drop)).await
}

/// The features of one value with `size` bytes.
async fn time_value(store: &impl Store, job: &Job) -> Result<Timing> {
    let key = job.scratch_key(0);
    let value = draw_bytes(job.size);
    store.put(&key, &value).await?;
    match job.feature.as_str() {
        "put-value" => by_one_client(job, async || store.put(&key, &value).await.map(drop)).await,
        "get-value" => by_one_client(job, async || check(store.get(&key, false).await?.value_bytes, job.size)).await,
        _ => by_one_client(job, async || store.update(&key).await).await,
    }
}

/// The features that read a prefix with `size` keys.
async fn time_prefix(store: &impl Store, job: &Job) -> Result<Timing> {
    let keys = job.scratch_keys();
    let revisions = fill(store, job, &keys).await?;
    let mut query = Query::default();
    match job.feature.as_str() {
        "count" => return by_one_client(job, async || check(store.count(&job.scratch).await?, job.size)).await,
        "mirror" => return time_mirror(store, job).await,
        "list-keys" => query.keys_only = true,
        "list-old" => {
            query.revision = revisions.last().copied();
            let overwritten_keys: Vec<String> = keys.into_iter().step_by(10).collect();
            fill(store, job, &overwritten_keys).await?;
        }
        _ => {}
    }
    by_one_client(job, async || {
        check(store.list(&job.scratch, query).await?.records, job.size)
    })
    .await
}

async fn time_mirror(store: &impl Store, job: &Job) -> Result<Timing> {
    let open = async || {
        let (mirror, key_count) = store.mirror(&job.scratch).await?;
        check(key_count, job.size)?;
        Ok(mirror)
    };
    time_rounds(job, async || Ok(()), open).await
}

async fn time_limited_list(store: &impl Store, job: &Job) -> Result<Timing> {
    let query = Query {
        limit: Some(job.size),
        ..Query::default()
    };
    by_one_client(job, async || job.check_records(store.list(&job.data, query).await?)).await
}

async fn time_txn_gets(store: &impl Store, job: &Job) -> Result<Timing> {
    let get_keys = async || {
        let keys: Vec<String> = (0..job.size).map(|_| job.draw_data_key()).collect();
        job.check_records(store.get_keys(&keys).await?)
    };
    by_one_client(job, get_keys).await
}

async fn time_delete_prefix(store: &impl Store, job: &Job) -> Result<Timing> {
    let keys = job.scratch_keys();
    let delete = async || check(store.delete_prefix(&job.scratch).await?, job.size);
    time_rounds(job, async || fill(store, job, &keys).await, delete).await
}

async fn time_lease(store: &impl Store, job: &Job) -> Result<Timing> {
    let use_lease = async || {
        let lease = store.grant().await?;
        store.put_keys(&job.scratch_keys(), &job.value, Some(lease)).await?;
        store.revoke(lease).await
    };
    by_one_client(job, use_lease).await
}

async fn time_renewals(store: &impl Store, job: &Job) -> Result<Timing> {
    let leases = try_join_all((0..job.size).map(|_| store.grant())).await?;
    let mut clients = try_join_all(leases.iter().map(|&lease| store.open_renewals(lease))).await?;
    let timing = time_clients(job, &mut clients, async |renewals| store.renew(renewals).await).await?;
    try_join_all(leases.iter().map(|&lease| store.revoke(lease))).await?;
    Ok(timing)
}

async fn time_contenders<S: Store>(store: &S, job: &Job) -> Result<Timing> {
    let name = format!("{}{}", job.scratch, job.feature);
    let contend = async |session: &mut S::Session| match job.feature.as_str() {
        "lock" => store.lock_and_release(&name, session).await,
        _ => store.campaign_and_resign(&name, session).await,
    };
    let mut sessions = try_join_all((0..job.size).map(|_| store.open_session())).await?;
    let timing = time_clients(job, &mut sessions, contend).await?;
    try_join_all(sessions.into_iter().map(|session| store.close_session(session))).await?;
    Ok(timing)
}

async fn time_new_watches(store: &impl Store, job: &Job) -> Result<Timing> {
    let keys = job.scratch_keys();
    store.watch_keys(&keys[..1]).await?;
    time_rounds(job, async || Ok(()), async || store.watch_keys(&keys).await).await
}

async fn time_watch_event<S: Store>(store: &S, job: &Job) -> Result<Timing> {
    let key = job.scratch_key(0);
    let watches = store.watch_keys(&vec![key.clone(); job.size]).await?;
    let put_and_receive = async |watches: &mut S::Watches| {
        store.put(&key, &job.value).await?;
        job.check_records(store.receive(watches, job.size).await?)
    };
    time_clients(job, &mut [watches], put_and_receive).await
}

async fn time_watch_backlog(store: &impl Store, job: &Job) -> Result<Timing> {
    let revisions = fill(store, job, &job.scratch_keys()).await?;
    let catch_up = async || {
        let mut watches = store.watch_prefix(&job.scratch, revisions[0]).await?;
        job.check_records(store.receive(&mut watches, job.size).await?)?;
        Ok(watches)
    };
    time_rounds(job, async || Ok(()), catch_up).await
}
