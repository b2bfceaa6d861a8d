//! One shard of `scripts/bench fleet`, through the unmodified Rust client of this checkout or of a release.
//!
//! `../../../fleet/clients.py` describes the input and the output.

use std::future::Future;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use danube_raft_client::{Client, Record, Result};
use libc::{c_int, sockaddr, sockaddr_in, socklen_t};
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
const MEMBERS_PREFIX: &str = "/fleet/members/";
const SOURCES_PER_SHARD: u32 = 1_000;

static REGISTERED: AtomicI64 = AtomicI64::new(0);
static WATCHES: AtomicI64 = AtomicI64::new(0);
static GENERATIONS: AtomicI64 = AtomicI64::new(0);
static COMPLETED: AtomicI64 = AtomicI64::new(0);
static ABANDONED: AtomicI64 = AtomicI64::new(0);
static ERRORS: AtomicI64 = AtomicI64::new(0);
static DIALS: AtomicI64 = AtomicI64::new(0);
static FIRST_SOURCE: AtomicU32 = AtomicU32::new(Ipv4Addr::new(127, 1, 0, 0).to_bits());

/// Replaces libc's `connect` in this program, because the client has no option for its source address. Clients share
/// their I/O threads, so the connections take the shard's addresses in turn.
///
/// # Safety
///
/// The arguments must be valid for `connect(2)`, and the socket must use IPv4.
#[no_mangle]
pub unsafe extern "C" fn connect(socket: c_int, address: *const sockaddr, length: socklen_t) -> c_int {
    let offset = DIALS.fetch_add(1, Relaxed) as u32 % SOURCES_PER_SHARD;
    let mut source: sockaddr_in = std::mem::zeroed();
    source.sin_family = libc::AF_INET as _;
    source.sin_addr.s_addr = (FIRST_SOURCE.load(Relaxed) + offset).to_be();
    // Without this option, a fleet would use up the machine's ephemeral ports.
    let (option, enabled) = (libc::IP_BIND_ADDRESS_NO_PORT, 1_i32.to_ne_bytes());
    if libc::setsockopt(socket, libc::IPPROTO_IP, option, enabled.as_ptr().cast(), 4) < 0
        || libc::bind(socket, std::ptr::from_ref(&source).cast(), size_of_val(&source) as _) < 0
    {
        return -1;
    }
    libc::syscall(libc::SYS_connect, socket, address, length) as c_int
}

async fn retry<T, F: Future<Output = Result<T>>>(attempt: impl Fn() -> F) -> T {
    loop {
        let error = match attempt().await {
            Ok(result) => return result,
            Err(error) => error,
        };
        let count = ERRORS.fetch_add(1, Relaxed) + 1;
        if count.count_ones() == 1 {
            eprintln!("error {count}: {error}");
        }
        sleep(Duration::from_secs_f64(0.5 + fastrand::f64())).await;
    }
}

struct Member {
    client: Client,
    lease_id: AtomicU64,
}

impl Member {
    async fn stay_registered(&self, key: String, ttl: Duration) {
        let register = || async {
            let lease = self.client.lease(ttl).await?;
            self.client.put(&key, [b'1'; 100]).lease(lease.id()).await?;
            Ok(lease)
        };
        loop {
            let lease = retry(register).await;
            self.lease_id.store(lease.id(), Relaxed);
            REGISTERED.fetch_add(1, Relaxed);
            lease.lost().await;
            REGISTERED.fetch_sub(1, Relaxed);
            ABANDONED.fetch_add(1, Relaxed);
        }
    }

    async fn watch(&self, prefix: String) {
        let newest = AtomicI64::new(0);
        let observe = |record: &Record| {
            let generation: i64 = String::from_utf8_lossy(&record.value).parse().expect("a number");
            GENERATIONS.fetch_add((generation - newest.fetch_max(generation, Relaxed)).max(0), Relaxed);
        };
        let open = || async {
            let listing = self.client.range(&prefix).await?;
            listing.records.iter().for_each(observe);
            self.client.watch(&prefix).from(listing.revision + 1).await
        };
        loop {
            let mut events = retry(open).await;
            WATCHES.fetch_add(1, Relaxed);
            while let Some(Ok(event)) = events.next().await {
                observe(&event.record);
            }
            WATCHES.fetch_sub(1, Relaxed);
            ERRORS.fetch_add(1, Relaxed);
        }
    }

    async fn list(&self) {
        retry(|| async { self.client.range(MEMBERS_PREFIX).await }).await;
        COMPLETED.fetch_add(1, Relaxed);
    }

    /// The client does not report renewals, so this waits for a deadline that only a new renewal explains.
    async fn confirm(&self, ttl: Duration) {
        let started_at = Instant::now();
        sleep(ttl / 3).await;
        loop {
            sleep(ttl.mul_f64(fastrand::f64() / 8.0)).await;
            let elapsed = started_at.elapsed();
            let info = retry(|| self.client.lease_info(self.lease_id.load(Relaxed))).await;
            if elapsed + info.left > ttl {
                break;
            }
        }
        COMPLETED.fetch_add(1, Relaxed);
    }
}

fn report() {
    let counts = [
        &REGISTERED,
        &WATCHES,
        &GENERATIONS,
        &COMPLETED,
        &ABANDONED,
        &ERRORS,
        &DIALS,
    ];
    loop {
        println!("{}", counts.map(|count| count.load(Relaxed).to_string()).join(" "));
        std::thread::sleep(REPORT_INTERVAL);
    }
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, endpoints, ttl_s, first, key_file] = &arguments[..] else {
        return Err("usage: fleet ENDPOINTS TTL_S FIRST KEY_FILE".into());
    };
    let (ttl, first) = (Duration::from_secs(ttl_s.parse()?), first.parse()?);
    FIRST_SOURCE.fetch_add(first, Relaxed);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let tasks = runtime.handle().clone();
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    std::thread::spawn(report);
    let mut members: Vec<&'static Member> = Vec::new();
    for command in std::io::stdin().lines() {
        match command?.as_str() {
            "add" => {
                let number = first as usize + members.len();
                let member: &Member = Box::leak(Box::new(Member {
                    client: Client::builder(endpoints).key_file(key_file).timeout(TIMEOUT).build()?,
                    lease_id: AtomicU64::new(0),
                }));
                members.push(member);
                tasks.spawn(member.stay_registered(format!("{MEMBERS_PREFIX}{number}"), ttl));
                tasks.spawn(member.watch("/fleet/shared/".to_owned()));
                tasks.spawn(member.watch(format!("/fleet/private/{number}/")));
            }
            "list" => members.iter().for_each(|member| drop(tasks.spawn(member.list()))),
            "confirm" => members.iter().for_each(|member| drop(tasks.spawn(member.confirm(ttl)))),
            other => return Err(format!("unknown command {other:?}").into()),
        }
    }
    Ok(())
}
