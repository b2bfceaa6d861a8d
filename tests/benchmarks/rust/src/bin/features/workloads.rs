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
    data_revision: u64,
    scratch: String,
    sample: String,
    sample_revision: u64,
    pauses: Vec<Duration>,
}

impl Job {
    pub fn parse(fields: &Value) -> Option<Job> {
        let text = |name: &str| Some(fields.get(name)?.as_str()?.to_owned());
        let number = |name: &str| fields.get(name)?.as_u64();
        let pauses = fields.get("pauses")?.as_array()?;
        fastrand::seed(number("seed")?);
        Some(Job {
            feature: text("feature")?,
            size: number("size")? as usize,
            duration: parse_seconds(fields.get("seconds")?)?,
            value: draw_bytes(number("value_bytes")? as usize),
            data: text("data")?,
            data_keys: number("data_keys")? as usize,
            data_revision: number("data_revision")?,
            scratch: text("scratch")?,
            sample: text("sample")?,
            sample_revision: number("sample_revision")?,
            pauses: pauses.iter().map(parse_seconds).collect::<Option<_>>()?,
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

fn parse_seconds(field: &Value) -> Option<Duration> {
    field.as_f64().map(Duration::from_secs_f64)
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

async fn fill(store: &impl Store, job: &Job, keys: &[String]) -> Result<()> {
    for batch in keys.chunks(BATCH_KEYS) {
        store.put_keys(batch, &job.value, None).await?;
    }
    Ok(())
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

/// Repeats the operation. Neither `prepare`, which gets the round's number, nor the dropping of a result is timed.
async fn time_rounds<T>(
    job: &Job,
    prepare: impl AsyncFn(usize) -> Result<()>,
    operation: impl AsyncFn() -> Result<T>,
) -> Result<Timing> {
    let mut timing = Timing::default();
    let started_at = Instant::now();
    while timing.operations == 0 || started_at.elapsed() < job.duration {
        prepare(timing.operations as usize).await?;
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
        "list" => time_list(store, job, Query::default()).await,
        "list-keys" => time_key_list(store, job).await,
        "list-old" => time_old_list(store, job).await,
        "count" => by_one_client(job, async || check(store.count(&job.sample).await?, job.size)).await,
        "mirror" => time_mirror(store, job).await,
        "list-limit" => time_limited_list(store, job).await,
        "txn-gets" => time_txn_gets(store, job).await,
        "txn-puts" => by_one_client(job, async || fill(store, job, &job.scratch_keys()).await).await,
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

async fn time_list(store: &impl Store, job: &Job, query: Query) -> Result<Timing> {
    by_one_client(job, async || job.check_records(store.list(&job.sample, query).await?)).await
}

async fn time_key_list(store: &impl Store, job: &Job) -> Result<Timing> {
    let query = Query {
        keys_only: true,
        ..Query::default()
    };
    let expected = Totals {
        records: job.size,
        value_bytes: 0,
    };
    by_one_client(job, async || check(&store.list(&job.sample, query).await?, &expected)).await
}

/// Some current values are shorter, so only the old ones have the expected bytes.
async fn time_old_list(store: &impl Store, job: &Job) -> Result<Timing> {
    let query = Query {
        revision: Some(job.data_revision),
        ..Query::default()
    };
    time_list(store, job, query).await
}

/// The native mirror opens before a node serves its watch. On both stores, the copy must therefore receive a put.
async fn time_mirror(store: &impl Store, job: &Job) -> Result<Timing> {
    let key = format!("{}{:08}", job.sample, 0);
    let open = async || {
        let mut mirror = store.mirror(&job.sample).await?;
        let revision = store.put(&key, &job.value).await?;
        check(store.wait_for_copy(&mut mirror, revision).await?, job.size)?;
        Ok(mirror)
    };
    time_rounds(job, async |_| Ok(()), open).await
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
    time_rounds(job, async |_| fill(store, job, &keys).await, delete).await
}

async fn time_lease(store: &impl Store, job: &Job) -> Result<Timing> {
    let use_lease = async || {
        let lease = store.grant().await?;
        store.put_keys(&job.scratch_keys(), &job.value, Some(lease)).await?;
        store.revoke(lease).await
    };
    let timing = by_one_client(job, use_lease).await?;
    check(store.count(&job.scratch).await?, 0)?;
    Ok(timing)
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
    time_rounds(job, async |_| Ok(()), async || store.watch_keys(&keys).await).await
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
    let catch_up = async || -> Result<_> {
        let mut watches = store.watch_prefix(&job.sample, job.sample_revision).await?;
        job.check_records(store.receive(&mut watches, job.size).await?)?;
        Ok(watches)
    };
    let pause = async |round: usize| {
        tokio::time::sleep(job.pauses[round % job.pauses.len()]).await;
        Ok(())
    };
    catch_up().await?;
    time_rounds(job, pause, catch_up).await
}
