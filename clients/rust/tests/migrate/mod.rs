//! Runs `danube-raft-migrate` between fake brokers and real nodes.
//!
//! The invariant is that the tool exits with 0 only if the destination equals the brokers' final state, and that every
//! failure leaves either running brokers or a file from which the tool can resume.

mod backlog;
mod brokers;
mod history;
#[cfg(target_os = "linux")]
mod terminal;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use danube_raft_client::Client;
use rustix::process::{kill_process, Pid, Signal};
use serde_json::{json, Value};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{sleep, timeout};
use tonic::transport::{Certificate, Identity};

use brokers::{bind_listener, Brokers, LEADER_LEASE, TOKEN};
use history::State;

use crate::support::{danube_raft, eventually, free_address, seeds, wait_until, Cluster};

const TOOL: &str = env!("CARGO_BIN_EXE_danube-raft-migrate");
const WAIT_LIMIT: Duration = Duration::from_secs(120);
const PROMPT: &str = "Stop all brokers now";
const STALE_COPY_ERROR: &str = "may lack the brokers' last changes";
const FOREIGN_METADATA_ERROR: &str = "already holds other Danube metadata";
const BROKER_RUNNING_ERROR: &str = "accepts connections";
const COUNTER: &str = "/schemas/_global/next_schema_id";

struct Run {
    child: Child,
    stdout: Lines<BufReader<ChildStdout>>,
    started_at: Instant,
}

impl Run {
    /// Reads the output up to a line that contains `text`. Returns false if the tool exits before that.
    async fn read_until(&mut self, text: &str) -> bool {
        while let Some(line) = timeout(WAIT_LIMIT, self.stdout.next_line()).await.unwrap().unwrap() {
            if line.contains(text) {
                return true;
            }
        }
        false
    }

    async fn wait_for(&mut self, text: &str) {
        assert!(
            self.read_until(text).await,
            "expected {text:?}: {:?}",
            self.finish().await
        );
    }

    /// Writes to stdin, and closes it.
    async fn answer(&mut self, text: &str) {
        let mut stdin = self.child.stdin.take().unwrap();
        stdin.write_all(text.as_bytes()).await.unwrap();
    }

    /// Waits for the tool to exit, and returns its error message if it fails.
    async fn finish(&mut self) -> Result<(), String> {
        let status = timeout(WAIT_LIMIT, self.child.wait()).await.unwrap().unwrap();
        let mut message = String::new();
        let stderr = self.child.stderr.as_mut().unwrap();
        tokio::io::AsyncReadExt::read_to_string(stderr, &mut message)
            .await
            .unwrap();
        match status.code() {
            Some(0) => Ok(()),
            Some(1) => Err(message),
            _ => panic!("{status}: {message}"),
        }
    }

    async fn assert_fails(&mut self, expected: &str) {
        let message = self.finish().await.unwrap_err();
        assert!(message.contains(expected), "{message}");
    }

    async fn assert_fails_before_prompt(&mut self, expected: &str) {
        assert!(!self.read_until(PROMPT).await, "expected {expected:?}");
        self.assert_fails(expected).await;
    }
}

struct Migration {
    brokers: Brokers,
    directory: TempDir,
    options: BTreeMap<&'static str, String>,
}

impl Migration {
    fn new(brokers: Brokers, cluster: &Cluster) -> Migration {
        let urls: Vec<_> = brokers.addresses.iter().map(|at| format!("http://{at}")).collect();
        let options = [
            ("--brokers", urls.join(",")),
            ("--endpoints", cluster.endpoints()),
            ("--file", "copy.json".to_owned()),
            ("--key-file", String::new()),
        ];
        Migration {
            brokers,
            directory: TempDir::new().unwrap(),
            options: options.into(),
        }
    }

    /// Returns a migration of one topic and one counter.
    fn small(cluster: &Cluster) -> Migration {
        Migration::new(Brokers::start(0, small_state(), None), cluster)
    }

    fn file(&self) -> PathBuf {
        self.directory.path().join("copy.json")
    }

    /// Returns a command of `program` and the tool's options. `changes` adds or replaces options.
    fn command(&self, program: &[&str], changes: &[(&'static str, &str)]) -> Command {
        let mut options = self.options.clone();
        options.insert("--listen", free_address());
        options.extend(changes.iter().map(|(name, value)| (*name, (*value).to_owned())));
        let format = |(name, value)| match name {
            "--allow-stale" => name.to_owned(),
            _ => format!("{name}={value}"),
        };
        let mut command = Command::new(program[0]);
        command
            .args(&program[1..])
            .args(
                options
                    .into_iter()
                    .filter(|option| *option != ("--key-file", String::new()))
                    .map(format),
            )
            .env_clear()
            .env("HOME", self.directory.path())
            .current_dir(self.directory.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    fn run(&self, changes: &[(&'static str, &str)]) -> Run {
        let mut child = self.command(&[TOOL], changes).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap()).lines();
        let started_at = Instant::now();
        Run {
            child,
            stdout,
            started_at,
        }
    }

    async fn run_to_prompt(&self) -> Run {
        let mut run = self.run(&[]);
        run.wait_for(PROMPT).await;
        run
    }

    /// Stops the brokers, and asserts that the tool succeeds. Returns false if that required `--allow-stale`.
    async fn complete(&mut self, mut run: Run) -> bool {
        self.brokers.stop_all();
        if let Err(message) = run.finish().await {
            // A machine that stalls for a whole leader lease makes this failure correct.
            assert!(
                message.contains(STALE_COPY_ERROR) && run.started_at.elapsed() > LEADER_LEASE,
                "{message}"
            );
            self.run(&[("--allow-stale", "")]).finish().await.unwrap();
            return false;
        }
        true
    }

    /// Stops the brokers, and waits until the tool has marked the file as final.
    async fn stop_until_final(&mut self) {
        self.brokers.stop_all();
        let read = || std::fs::read_to_string(self.file()).unwrap();
        wait_until(WAIT_LIMIT, || read().contains("\"is_final\": true")).await;
    }

    async fn assert_migrated(&self, store: &Client) {
        let expected = self.brokers.group().state().expected_after_migration();
        assert_eq!(contents(store).await, expected);
    }
}

fn small_state() -> State {
    let mut state = State::default();
    state.put("/topics/default/a", json!(0));
    state.put("/danube/storage/a", json!({"sealed": true}));
    state.counters.insert(COUNTER.to_owned(), 7);
    state
}

/// Returns all keys except those of the nodes and of other applications.
async fn contents(store: &Client) -> BTreeMap<String, Value> {
    let records = store
        .range("")
        .consistency(danube_raft_client::Consistency::Linearizable);
    let records = records.await.unwrap().records.into_iter();
    records
        .filter(|record| !matches!(record.key.split('/').nth(1), Some("danube-raft" | "users" | "other")))
        .map(|record| (record.key, serde_json::from_slice(&record.value).unwrap()))
        .collect()
}

/// Returns the revision after an import of `small_state`, once the nodes no longer change it.
///
/// If the import precedes a new cluster's first raise of its feature level, that raise writes the counter's mark.
async fn settled_revision(store: &Client) -> u64 {
    let count_marks = async || store.count("/danube-raft/counters/").await.unwrap();
    eventually(count_marks, |count| *count == 1).await;
    store.revision().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_matches_the_model_for_random_writes_and_interruptions() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    for seed in seeds(4, 40) {
        eprintln!("SEEDS={seed}..{}", seed + 1);
        for prefix in ["/", "danube/"] {
            store.delete_prefix(prefix).await.unwrap();
        }
        // Counters cannot be deleted, so each seed has its own prefix for them.
        let mut expected = contents(&store).await;
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut state = State::default();
        for (name, limit) in [("small", 10), ("large", 5_000_000)] {
            state.counters.insert(format!("/seed{seed}/{name}"), rng.u64(1..limit));
        }
        for number in 0..rng.u32(..400) {
            state.put(&format!("/topics/bulk/{number}"), json!(number));
        }
        state.put("/topics/default/a/delivery", json!("Reliable"));
        state.put("/topics/default/a/subscriptions/s", history::subscription("s"));
        if seed % 4 == 0 {
            state = State::default();
        }
        let mut migration = Migration::new(Brokers::start(seed, state, None), &cluster);
        migration.brokers.group().changes_left = rng.usize(50..250);
        let mut run = migration.run(&[]);
        run.answer("yes\n").await;
        run.wait_for(PROMPT).await;
        if seed % 2 == 0 {
            migration.complete(run).await;
        } else {
            let revision = store.revision().await.unwrap() + rng.u64(1..4);
            migration.brokers.stop_all();
            let progress = async {
                eventually(async || store.revision().await.unwrap(), |now| *now >= revision).await;
            };
            tokio::select! {
                () = progress => run.child.kill().await.unwrap(),
                _ = run.child.wait() => {}
            }
        }
        migration.run(&[("--allow-stale", "")]).finish().await.unwrap();
        expected.extend(migration.brokers.group().state().expected_after_migration());
        assert_eq!(contents(&store).await, expected, "seed {seed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_retries_to_copy_a_write_that_its_learner_missed() {
    let cluster = Cluster::start(1);
    let mut migration = Migration::small(&cluster);
    migration.brokers.group().hidden_writes = 1;
    let mut run = migration.run(&[]);
    run.wait_for("Retrying").await;
    run.wait_for(PROMPT).await;

    migration.brokers.stop(0);
    run.wait_for("has stopped").await;
    migration.brokers.restart(0);
    run.wait_for("is running again").await;
    migration.brokers.stop(1);
    migration.brokers.stop(2);
    run.wait_for("has stopped").await;
    run.wait_for("has stopped").await;
    assert_eq!(contents(&cluster.client()).await, BTreeMap::new());

    migration.complete(run).await;
    assert!(contents(&cluster.client()).await.contains_key("/topics/default/last"));
    migration.assert_migrated(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_copy_is_not_imported_after_the_write_fence_lapses() {
    let cluster = Cluster::start(1);
    let mut migration = Migration::small(&cluster);
    let mut run = migration.run_to_prompt().await;
    migration.brokers.group().elect();
    run.assert_fails(STALE_COPY_ERROR).await;
    migration
        .run(&[("--allow-stale", ""), ("--timeout", "1")])
        .assert_fails(BROKER_RUNNING_ERROR)
        .await;

    // The tool is killed at the prompt.
    std::fs::remove_file(migration.file()).unwrap();
    migration.run_to_prompt().await.child.kill().await.unwrap();
    migration.brokers.stop_all();
    migration.run(&[]).assert_fails(STALE_COPY_ERROR).await;

    // The brokers are unreachable for long enough to elect a leader, and then stop.
    let mut migration = Migration::small(&cluster);
    let mut run = migration.run_to_prompt().await;
    migration.brokers.group().is_silent = true;
    sleep(LEADER_LEASE).await;
    migration.brokers.stop_all();
    run.assert_fails("lost contact with broker").await;
    migration.run(&[]).assert_fails(STALE_COPY_ERROR).await;
    assert_eq!(contents(&cluster.client()).await, BTreeMap::new());

    migration.run(&[("--allow-stale", "")]).finish().await.unwrap();
    migration.assert_migrated(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn signals_at_the_prompt_do_not_lift_the_fence() {
    let cluster = Cluster::start(1);
    let mut migration = Migration::small(&cluster);
    let mut run = migration.run_to_prompt().await;
    let pid = Pid::from_raw(run.child.id().unwrap().try_into().unwrap()).unwrap();
    for signal in [Signal::INT, Signal::TERM] {
        kill_process(pid, signal).unwrap();
        run.wait_for("Ignoring the signal").await;
    }
    migration.complete(run).await;
    migration.assert_migrated(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_resumes_from_the_file_after_the_destination_fails() {
    let mut cluster = Cluster::start(1);
    let mut migration = Migration::small(&cluster);
    let mut run = migration.run_to_prompt().await;
    assert_eq!(migration.file().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    cluster.nodes[0].kill();
    migration.stop_until_final().await;
    run.child.kill().await.unwrap();
    migration
        .run(&[("--timeout", "1")])
        .assert_fails("run the command again to resume")
        .await;

    cluster.nodes[0].restart();
    let store = cluster.client();
    migration.run(&[]).finish().await.unwrap();
    let revision = settled_revision(&store).await;
    migration.run(&[]).finish().await.unwrap();
    migration.assert_migrated(&store).await;
    assert_eq!(store.revision().await.unwrap(), revision);

    // Patched brokers have changed the metadata, so the file must not be imported again.
    store.put("/topics/default/a", "1").await.unwrap();
    migration.run(&[]).assert_fails(FOREIGN_METADATA_ERROR).await;
    store.put("/topics/default/a", "0").await.unwrap();
    assert_eq!(store.allocate_id(COUNTER).await.unwrap(), 8);
    migration.run(&[]).assert_fails(FOREIGN_METADATA_ERROR).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn export_file_of_another_danube_cluster_is_rejected() {
    let cluster = Cluster::start(1);
    let mut rehearsal = Migration::small(&cluster);
    let run = rehearsal.run_to_prompt().await;
    rehearsal.complete(run).await;
    let mut urls: Vec<_> = rehearsal.options["--brokers"].split(',').collect();
    urls.reverse();
    let reordered = [("--brokers", &*urls.join(",")), ("--allow-stale", "")];
    rehearsal.run(&reordered).finish().await.unwrap();

    let store = cluster.client();
    store.delete_prefix("/").await.unwrap();
    let revision = settled_revision(&store).await;
    let production = Migration::small(&cluster);
    std::fs::copy(rehearsal.file(), production.file()).unwrap();
    let mut run = production.run(&[("--allow-stale", "")]);
    run.assert_fails("was copied from other brokers").await;
    assert_eq!(store.revision().await.unwrap(), revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_restart_marks_the_exported_metadata_as_stale() {
    let mut cluster = Cluster::start(1);
    let mut migration = Migration::small(&cluster);
    let mut run = migration.run_to_prompt().await;
    cluster.nodes[0].kill();
    migration.stop_until_final().await;
    migration.brokers.restart(0);
    cluster.nodes[0].restart();
    // The other brokers may be unable to restart, so the remedy must not discard the only copy.
    run.assert_fails("Otherwise keep the file").await;

    // A proxy in front of the stopped broker accepts and closes each connection.
    migration.brokers.stop(0);
    let proxy = bind_listener(&migration.brokers.addresses[0]);
    tokio::spawn(async move { while proxy.accept().await.is_ok() {} });
    migration.run(&[]).assert_fails(STALE_COPY_ERROR).await;
    migration.run(&[("--allow-stale", "")]).finish().await.unwrap();
    migration.assert_migrated(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_gives_up_after_three_fence_attempts_on_busy_brokers() {
    let cluster = Cluster::start(1);
    let migration = Migration::small(&cluster);
    migration.brokers.group().hidden_writes = 4;
    let mut run = migration.run(&[]);
    run.assert_fails_before_prompt("stop the producers and consumers").await;
    assert!(migration.brokers.group().fence_count <= 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_destination_fails_before_the_prompt_to_stop_brokers() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let mut migration = Migration::small(&cluster);
    let unreachable = [("--endpoints", &*free_address()), ("--timeout", "1")];
    migration
        .run(&unreachable)
        .assert_fails_before_prompt("failed to read from danube-raft")
        .await;
    store.put("/cluster/MY_CLUSTER", "null").await.unwrap();
    migration
        .run(&[])
        .assert_fails_before_prompt(FOREIGN_METADATA_ERROR)
        .await;
    store.delete_prefix("/").await.unwrap();
    migration
        .run(&[("--file", "missing/copy.json")])
        .assert_fails_before_prompt("failed to write")
        .await;
    assert_eq!(migration.brokers.group().learners, []);

    store.put("/danube/storage/b", "null").await.unwrap();
    migration
        .run(&[])
        .assert_fails_before_prompt(FOREIGN_METADATA_ERROR)
        .await;
    store.delete_prefix("/").await.unwrap();
    std::fs::write(migration.file(), "notes").unwrap();
    migration.run(&[]).assert_fails_before_prompt("is not a copy").await;
    std::fs::remove_file(migration.file()).unwrap();

    for (key, bytes) in [("/topics/a".repeat(500), 1), ("/topics/a".to_owned(), 1600 << 10)] {
        let mut state = State::default();
        state.put(&key, json!("x".repeat(bytes)));
        let oversized = Migration::new(Brokers::start(0, state, None), &cluster);
        oversized
            .run(&[])
            .assert_fails_before_prompt("does not accept the metadata")
            .await;
        assert_eq!(oversized.brokers.group().fence_count, 0);
    }

    store.put("/other/application", "1").await.unwrap();
    let run = migration.run_to_prompt().await;
    migration.complete(run).await;
    migration.assert_migrated(&store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_source_cluster_fails_before_the_prompt_to_stop_brokers() {
    let cluster = Cluster::start(1);
    let mut migration = Migration::small(&cluster);
    let follower = format!("http://{}", migration.brokers.addresses[0]);
    migration
        .run(&[("--brokers", &follower)])
        .assert_fails_before_prompt("not the leader")
        .await;

    migration.brokers.stop(2);
    let listen = [("--listen", &*free_address())];
    migration
        .run(&listen)
        .assert_fails_before_prompt("failed to reach broker 3")
        .await;
    migration
        .run(&listen)
        .assert_fails_before_prompt("choose another port")
        .await;

    migration
        .brokers
        .group()
        .commit(|_, _| json!({"Put": {"key": "/a", "value": 1, "lease": 1}}));
    migration.run(&[]).assert_fails_before_prompt("not supported").await;

    migration.brokers.group().commit(|state, _| {
        state.membership["configs"] = json!([[2]]);
        Value::Null
    });
    migration.run(&[]).assert_fails_before_prompt("only one voter").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_addresses_exit_with_code_2() {
    let cluster = Cluster::start(1);
    let migration = Migration::small(&cluster);
    for option in [
        ("--brokers", "127.0.0.1:1"),
        ("--endpoints", "http://127.0.0.1:1"),
        ("--listen", "127.0.0.1"),
        ("--listen", "0.0.0.0:0"),
    ] {
        let status = timeout(WAIT_LIMIT, migration.run(&[option]).child.wait()).await;
        assert_eq!(status.unwrap().unwrap().code(), Some(2), "{option:?}");
    }
}

/// Generates a self-signed certificate for 127.0.0.1. Returns `None` if openssl is not installed.
fn generate_certificate(directory: &Path) -> Option<(Certificate, Identity)> {
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem \
                     -subj /CN=broker -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    let mut openssl = std::process::Command::new("openssl");
    let output = openssl
        .args(arguments.split_whitespace())
        .current_dir(directory)
        .output()
        .ok()?;
    assert!(output.status.success(), "{output:?}");
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| std::fs::read(directory.join(name)).unwrap());
    Some((
        Certificate::from_pem(&certificate),
        Identity::from_pem(certificate, key),
    ))
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_uses_tls_and_checks_the_token_and_access_key() {
    let directory = TempDir::new().unwrap();
    let path = |name| directory.path().join(name).display().to_string();
    let Some(tls) = generate_certificate(directory.path()) else {
        assert!(std::env::var("CI").is_err(), "openssl is not installed");
        return eprintln!("skipped: the TLS test, because openssl is not installed");
    };
    danube_raft(directory.path(), &["key", "new"]);
    let cluster = Cluster::start_with(1, &[&format!("--cluster-key-file={}", path("cluster.key"))]);
    let store = Client::builder(&cluster.endpoints()).key_file(path("admin.key"));
    let store = store.timeout(WAIT_LIMIT).build().unwrap();
    store.revision().await.unwrap();
    let add_user = format!(
        "user add partial --read * --write /auth/* --write /cluster/* --write /namespaces/* --write /schemas/* \
         --write /topics/* --key-file admin.key --endpoints {}",
        cluster.endpoints()
    );
    danube_raft(directory.path(), &add_user.split_whitespace().collect::<Vec<_>>());

    let mut migration = Migration::new(Brokers::start(0, small_state(), Some(&tls)), &cluster);
    migration.options.extend([
        ("--brokers", migration.options["--brokers"].replace("http:", "https:")),
        ("--key-file", path("admin.key")),
        ("--tls-ca", path("cert.pem")),
        ("--tls-cert", path("cert.pem")),
        ("--tls-key", path("key.pem")),
        ("--token", TOKEN.to_owned()),
    ]);
    migration
        .run(&[("--token", "wrong")])
        .assert_fails_before_prompt("invalid token")
        .await;
    let partial = [("--key-file", &*path("partial.key"))];
    migration
        .run(&partial)
        .assert_fails_before_prompt("does not accept the metadata")
        .await;
    let run = migration.run_to_prompt().await;
    migration.complete(run).await;
    migration.assert_migrated(&store).await;
}
