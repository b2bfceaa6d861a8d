//! Runs the example programs against a node and checks their output.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::support::Cluster;

/// Cargo builds the examples before it runs the tests.
fn example(name: &str, endpoints: &str) -> Command {
    let tests = std::env::current_exe().unwrap();
    let path: PathBuf = tests.parent().unwrap().with_file_name("examples").join(name);
    assert!(path.exists(), "run `cargo build --examples` before this test alone");
    let mut command = Command::new(path);
    command.arg(endpoints).env("DANUBE_RAFT_KEY_FILE", "");
    command
}

/// A child process that is killed when the test finishes.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn examples_print_their_expected_output() {
    let cluster = Cluster::start(1);
    let (store, endpoints) = (cluster.client(), cluster.endpoints());
    store.put("/topics/first", "").await.unwrap();
    for (name, expected_last_line) in [
        ("put_and_get", "/topics/orders was created at revision 3"),
        ("transaction", "moved to b2 at revision"),
        ("lease", "registered"),
        ("lock", "acquired the lock with fencing token"),
        ("election", "b1 is the leader"),
        ("keys", "2 topics"),
    ] {
        let output = example(name, &endpoints).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let last_line = text.lines().last().unwrap_or_default();
        assert!(
            output.status.success() && last_line.starts_with(expected_last_line),
            "{name}: {text}{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    for (name, first_line, next_line) in [
        ("watch", "found /topics/orders/owner", "put /topics/next"),
        ("mirror", "Some(Record", "4 topics"),
    ] {
        let child = example(name, &endpoints).stdout(Stdio::piped()).spawn().unwrap();
        let mut guard = ChildGuard(child);
        let lines = BufReader::new(guard.0.stdout.take().unwrap()).lines();
        let mut lines = lines.map_while(Result::ok);
        let found = tokio::task::spawn_blocking(move || (lines.any(|line| line.starts_with(first_line)), lines));
        let (found, mut lines) = tokio::time::timeout(Duration::from_secs(20), found)
            .await
            .unwrap()
            .unwrap();
        assert!(found, "{name}");
        store.put("/topics/next", "").await.unwrap();
        let found = tokio::task::spawn_blocking(move || lines.any(|line| line.starts_with(next_line)));
        assert!(
            tokio::time::timeout(Duration::from_secs(20), found)
                .await
                .unwrap()
                .unwrap(),
            "{name}"
        );
    }
}
