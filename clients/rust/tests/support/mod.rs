//! Starts real danube-raft nodes for a test. The nodes exit with the test, even if it panics or is killed.
//!
//! The nodes of a cluster run as `danube-raft node start`. A single node runs in the threads of one process, which a
//! client cannot tell apart, and which needs less CPU time. Nodes and commands are forks of
//! `tests/support/nodes/rust_launcher.py` in the repository, which imports the Python modules once.
#![cfg_attr(not(feature = "danube"), allow(dead_code))]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, TcpListener};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use danube_raft_client::Client;
use tempfile::{NamedTempFile, TempDir};

/// The launcher and the path of its socket. It exits when its stdin closes, which happens when the tests exit.
static LAUNCHER: LazyLock<(Child, String)> = LazyLock::new(|| {
    // `scripts/rust` builds a copy of the crate, and names the repository in this variable.
    let root = std::env::var("REPOSITORY_ROOT").unwrap_or_else(|_| {
        let prepared = Command::new("../../scripts/run").arg("--version").output().unwrap();
        assert!(prepared.status.success(), "{prepared:?}");
        "../..".to_owned()
    });
    let root = Path::new(&root).canonicalize().unwrap();
    let mut launcher = Command::new(root.join(".venv/bin/python"))
        .arg("-P")
        .arg(root.join("tests/support/nodes/rust_launcher.py"))
        .env("DANUBE_RAFT_LOG_LEVEL", "warning")
        .env_remove("PYTHONDONTWRITEBYTECODE")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let address = BufReader::new(launcher.stdout.take().unwrap()).lines().next();
    (launcher, address.expect("the launcher has failed").unwrap())
});

/// A process that the launcher has started. The launcher describes the protocol.
struct Fork(BufReader<UnixStream>);

impl Fork {
    /// Returns the process and its ID.
    fn start(kind: &str, directory: &Path, log_path: &Path, arguments: &[&str]) -> (Fork, String) {
        let header = [kind, directory.to_str().unwrap(), log_path.to_str().unwrap()];
        let mut connection = UnixStream::connect(&LAUNCHER.1).unwrap();
        writeln!(connection, "{}", [&header, arguments].concat().join("\0")).unwrap();
        let mut fork = Fork(BufReader::new(connection));
        let pid = fork.read_line();
        (fork, pid)
    }

    /// Stops a node, or waits for a command. Returns the exit code.
    fn finish(mut self) -> String {
        self.0.get_ref().shutdown(Shutdown::Write).unwrap();
        self.read_line()
    }

    fn read_line(&mut self) -> String {
        (&mut self.0).lines().next().expect("the launcher has failed").unwrap()
    }
}

/// The limit for a state that a cluster reaches asynchronously.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The seeds of a search: `short` seeds from 0 by default, `long` seeds from 17 with `SEEDS=17`, and exactly the given
/// range with `SEEDS=17..20`.
pub fn seeds(short: u64, long: u64) -> Range<u64> {
    let Ok(text) = std::env::var("SEEDS") else {
        return 0..short;
    };
    let parse = |number: &str| number.parse::<u64>().expect("SEEDS is FIRST or FIRST..END");
    match text.split_once("..") {
        Some((first, end)) => parse(first)..parse(end),
        None => parse(&text)..parse(&text) + long,
    }
}

/// Polls until `condition` holds. Panics after `limit`.
pub async fn wait_until(limit: Duration, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + limit;
    while !condition() {
        assert!(Instant::now() < deadline, "the condition still fails after {limit:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Repeats `read` until its result satisfies `condition`, and returns that result.
///
/// A node reports its own view of the leader and the members, which can lag behind a completed request.
pub async fn eventually<T: std::fmt::Debug>(read: impl AsyncFn() -> T, condition: impl Fn(&T) -> bool) -> T {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let result = read().await;
        if condition(&result) {
            return result;
        }
        assert!(Instant::now() < deadline, "still {result:?} after {SETTLE_TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs `ps` and returns the words of its output.
fn ps(arguments: &[&str]) -> Vec<String> {
    let output = Command::new("ps").args(arguments).output().unwrap().stdout;
    let text = String::from_utf8(output).unwrap();
    text.split_whitespace().map(str::to_owned).collect()
}

/// Runs a `danube-raft` command in a directory, and asserts that it succeeds.
pub fn danube_raft(directory: &Path, arguments: &[&str]) {
    let log = NamedTempFile::new().unwrap();
    let exit_code = Fork::start("command", directory, log.path(), arguments).0.finish();
    let stderr = std::fs::read_to_string(log.path()).unwrap();
    assert_eq!(exit_code, "0", "{arguments:?}: {stderr}");
}

pub struct Node {
    pub endpoint: String,
    kind: &'static str,
    arguments: Vec<String>,
    log_path: PathBuf,
    fork: Option<Fork>,
    /// The process ID of the supervisor. Its child processes exit with it.
    pid: String,
}

impl Node {
    fn start(&mut self) {
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        let (fork, pid) = Fork::start(self.kind, self.log_path.parent().unwrap(), &self.log_path, &arguments);
        (self.fork, self.pid) = (Some(fork), pid);
    }

    /// Kills the node without a shutdown, and waits until none of its processes can write to the data directory.
    pub fn kill(&mut self) {
        let children = ps(&["-o", "pid=", "--ppid", &self.pid]).join(",");
        self.signal("-KILL");
        self.wait();
        // The kernel kills the children asynchronously. They stay zombies if no init process reaps them.
        let is_running = |state: &String| !state.starts_with('Z');
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while !children.is_empty() && ps(&["-o", "stat=", "-p", &children]).iter().any(is_running) {
            assert!(
                Instant::now() < deadline,
                "processes {children} outlive their supervisor"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub fn signal(&self, name: &str) {
        assert!(Command::new("kill").args([name, &self.pid]).status().unwrap().success());
    }

    /// Sends a signal to all processes of the node.
    pub fn signal_all(&self, name: &str) {
        let script = r#"kill "$1" "$2" $(ps -o pid= --ppid "$2")"#;
        let outcome = Command::new("sh").args(["-c", script, "sh", name, &self.pid]).status();
        assert!(outcome.unwrap().success());
    }

    pub fn restart(&mut self) {
        self.start();
    }

    fn wait(&mut self) {
        if let Some(fork) = self.fork.take() {
            fork.finish();
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.wait();
        if std::thread::panicking() {
            eprintln!(
                "--- {}\n{}",
                self.endpoint,
                std::fs::read_to_string(&self.log_path).unwrap()
            );
        }
    }
}

/// Returns a free address that no other test gets. The port is below those of the Python tests, which may
/// run at the same time, and below the kernel's ephemeral range.
pub fn free_address() -> String {
    static NEXT_OFFSET: AtomicU16 = AtomicU16::new(0);
    loop {
        let offset = u32::from(NEXT_OFFSET.fetch_add(1, Ordering::Relaxed));
        let address = format!("127.0.0.1:{}", 8_000 + (std::process::id() * 97 + offset) % 2_000);
        if TcpListener::bind(&address).is_ok() {
            return address;
        }
    }
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub directory: TempDir,
}

impl Cluster {
    pub fn start(count: usize) -> Cluster {
        Cluster::start_with(count, &[])
    }

    /// Starts nodes with additional command-line options.
    pub fn start_with(count: usize, options: &[&str]) -> Cluster {
        let directory = TempDir::new().unwrap();
        let kind = if count == 1 { "threads" } else { "processes" };
        let addresses: Vec<String> = (0..2 * count).map(|_| free_address()).collect();
        let (raft_addresses, client_addresses) = addresses.split_at(count);
        let mut nodes: Vec<Node> = (0..count)
            .map(|index| {
                let data = directory.path().join(index.to_string());
                let mut arguments = vec![
                    format!("--data-dir={}", data.display()),
                    format!("--raft-listen={}", raft_addresses[index]),
                    format!("--client-listen={}", client_addresses[index]),
                    "--health-listen=".to_owned(),
                ];
                if count > 1 {
                    arguments.push(format!("--seed-nodes={}", raft_addresses.join(",")));
                }
                arguments.extend(options.iter().map(ToString::to_string));
                let log_path = directory.path().join(format!("{index}.log"));
                Node {
                    endpoint: client_addresses[index].clone(),
                    kind,
                    arguments,
                    log_path,
                    fork: None,
                    pid: String::new(),
                }
            })
            .collect();
        nodes.iter_mut().for_each(Node::start);
        Cluster { nodes, directory }
    }

    /// Starts another node with the original nodes as its seeds. Returns its Raft address.
    pub fn add(&mut self) -> String {
        let index = self.nodes.len();
        let (raft_address, endpoint) = (free_address(), free_address());
        let mut arguments = self.nodes[0].arguments.clone();
        arguments[0] = format!("--data-dir={}", self.directory.path().join(index.to_string()).display());
        arguments[1] = format!("--raft-listen={raft_address}");
        arguments[2] = format!("--client-listen={endpoint}");
        let mut node = Node {
            endpoint,
            kind: self.nodes[0].kind,
            arguments,
            log_path: self.directory.path().join(format!("{index}.log")),
            fork: None,
            pid: String::new(),
        };
        node.start();
        self.nodes.push(node);
        raft_address
    }

    /// Runs `danube-raft node recover` for a stopped node.
    pub fn recover(&self, index: usize, options: &[&str]) {
        let mut arguments = vec!["node", "recover"];
        // The data directory and the two listen addresses.
        arguments.extend(self.nodes[index].arguments[..3].iter().map(String::as_str));
        danube_raft(self.directory.path(), &[&arguments, options].concat());
    }

    pub fn endpoints(&self) -> String {
        let endpoints: Vec<&str> = self.nodes.iter().map(|node| &*node.endpoint).collect();
        endpoints.join(",")
    }

    /// A client whose first request waits until the nodes are ready.
    pub fn client(&self) -> Client {
        Client::builder(&self.endpoints())
            .key_file("")
            .timeout(Duration::from_secs(60))
            .build()
            .unwrap()
    }

    /// Waits for a leader and returns its node.
    pub async fn leader(&mut self, store: &Client) -> &mut Node {
        let find = async || {
            let members = store.members().await.unwrap();
            members.into_iter().find(|member| member.is_leader)
        };
        let leader = eventually(find, Option::is_some).await.unwrap();
        self.nodes
            .iter_mut()
            .find(|node| node.endpoint == leader.client_address)
            .unwrap()
    }
}
