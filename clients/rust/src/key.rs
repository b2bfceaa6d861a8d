//! Locating, parsing and rotating a user's access key.

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use base64::engine::general_purpose::URL_SAFE;
use base64::Engine as _;

use crate::error::{Error, Result};
use crate::mutex::lock_mutex;

const KEY_BYTES: usize = 32;
const ACCESS_KEY_PREFIX: &str = "danube-user:";
const CLUSTER_KEY_PREFIX: &str = "danube-cluster:";
const KEY_FORMAT_VERSION: u8 = 1;
const MAX_KEYS_PER_FILE: usize = 2;
/// Characters trimmed from environment variables. `docker --env-file` passes quotes through literally.
const TRIMMED_CHARACTERS: [char; 6] = [' ', '\t', '\r', '\n', '\'', '"'];

/// One access key of a user.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct UserKey {
    /// The public key of the client ports.
    pub server_key: [u8; KEY_BYTES],
    /// Identifies the key's owner. A cluster key rotation changes only `server_key`.
    pub secret: [u8; KEY_BYTES],
}

impl fmt::Debug for UserKey {
    /// Omits the secret, because applications log their data structures.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("UserKey")
    }
}

/// The source of a client's access key.
#[derive(Clone, Debug, Default)]
pub(crate) enum KeySource {
    /// The environment variables `DANUBE_RAFT_KEY` and `DANUBE_RAFT_KEY_FILE`, then `~/.config/danube-raft/key`.
    #[default]
    Environment,
    /// The contents of a key file.
    Text(Secret),
    File(PathBuf),
    /// No access key: connect unencrypted.
    Nothing,
}

/// A string that is redacted in debug output.
#[derive(Clone)]
pub(crate) struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("…")
    }
}

/// A client's access keys and their source. There are two during a cluster key rotation, otherwise at most one.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadedKeys {
    pub access_keys: Vec<UserKey>,
    pub source: String,
    /// The file that they came from, if any.
    path: Option<PathBuf>,
}

/// A client's access keys, and the one to try next for each endpoint.
///
/// During a cluster key rotation, a key file has two lines, and each node authenticates with one of them. When a node
/// rejects an access key, the client reloads the file, so neither that rotation nor a new access key needs a restart.
#[derive(Debug)]
pub(crate) struct Keyring {
    state: Mutex<(LoadedKeys, HashMap<Arc<str>, UserKey>)>,
}

impl Keyring {
    pub fn new(source: &KeySource) -> Result<Keyring> {
        Ok(Keyring {
            state: Mutex::new((source.load()?, HashMap::new())),
        })
    }

    /// The access key for the next connection to an endpoint, and its source. `None` means connect unencrypted.
    pub fn key_for_endpoint(&self, endpoint: &str) -> (Option<UserKey>, String) {
        let state = lock_mutex(&self.state);
        let (keys, next_key_by_endpoint) = &*state;
        let key = next_key_by_endpoint.get(endpoint).or(keys.access_keys.first());
        (key.cloned(), keys.source.clone())
    }

    /// Records that the endpoint rejected this access key: reloads the keys and selects the next one.
    pub fn record_rejection(&self, endpoint: &Arc<str>, key: &UserKey) {
        self.reload();
        let (LoadedKeys { access_keys, .. }, next_key_by_endpoint) = &mut *lock_mutex(&self.state);
        let index = access_keys.iter().position(|candidate| candidate == key);
        let next_index = index.map_or(0, |index| (index + 1) % access_keys.len());
        next_key_by_endpoint.insert(endpoint.clone(), access_keys[next_index].clone());
    }

    /// Reads the key file again, which may block. The keys stay as they are if it is missing or malformed.
    pub fn reload(&self) {
        let path = lock_mutex(&self.state).0.path.clone();
        if let Some(Ok(new_keys)) = path.as_deref().map(read_key_file) {
            let (keys, next_key_by_endpoint) = &mut *lock_mutex(&self.state);
            next_key_by_endpoint.retain(|_, key| new_keys.access_keys.contains(key));
            *keys = new_keys;
        }
    }

    /// Whether new connections use the key of another owner than this one.
    pub fn has_replaced(&self, key: &UserKey) -> bool {
        lock_mutex(&self.state).0.access_keys[0].secret != key.secret
    }
}

impl KeySource {
    #[allow(deprecated)] // `home_dir` was deprecated until Rust 1.87
    pub fn load(&self) -> Result<LoadedKeys> {
        match self {
            KeySource::Nothing => Ok(LoadedKeys::default()),
            KeySource::Text(Secret(text)) => parse_keys(text, "the text passed to Builder::key"),
            KeySource::File(path) => read_key_file(path),
            KeySource::Environment => from_environment(|name| std::env::var(name).ok(), std::env::home_dir()),
        }
    }
}

fn from_environment(read_variable: impl Fn(&str) -> Option<String>, home: Option<PathBuf>) -> Result<LoadedKeys> {
    let read_variable = |name| read_variable(name).map(|value| value.trim_matches(TRIMMED_CHARACTERS).to_owned());
    if let Some(text) = read_variable("DANUBE_RAFT_KEY").filter(|text| !text.is_empty()) {
        return parse_keys(&text, "DANUBE_RAFT_KEY");
    }
    match (read_variable("DANUBE_RAFT_KEY_FILE"), home) {
        (Some(path), _) if path.is_empty() => KeySource::Nothing.load(),
        (Some(path), home) => match (path.strip_prefix("~/"), home) {
            (Some(remainder), Some(home)) => read_key_file(&home.join(remainder)),
            _ => read_key_file(Path::new(&path)),
        },
        (None, Some(home)) if home.join(".config/danube-raft/key").exists() => {
            read_key_file(&home.join(".config/danube-raft/key"))
        }
        _ => KeySource::Nothing.load(),
    }
}

/// Returns both users and the remedy if another user owns the file, because `chmod` alone would not make it usable.
#[cfg(unix)]
fn describe_other_owner(path: &Path) -> Option<String> {
    use std::os::unix::fs::MetadataExt as _;
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let user_ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    // The line lists the real user ID first, and then the effective one.
    let user: u32 = user_ids.split_whitespace().nth(1)?.parse().ok()?;
    describe_owner_remedy(path, std::fs::metadata(path).ok()?.uid(), user)
}

#[cfg(not(unix))]
fn describe_other_owner(_path: &Path) -> Option<String> {
    None
}

#[cfg(unix)]
fn describe_owner_remedy(path: &Path, owner: u32, user: u32) -> Option<String> {
    let path = path.display();
    (owner != user).then(|| {
        format!(
            "it is owned by user {owner}, and this process runs as user {user}; as root, run: chown {user} {path} && \
             chmod 600 {path}"
        )
    })
}

fn read_key_file(path: &Path) -> Result<LoadedKeys> {
    let display_path = path.display();
    let read_error = |error: std::io::Error| {
        let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
        let remedy = if is_denied { describe_other_owner(path) } else { None };
        let suffix = remedy.map(|text| format!("; {text}")).unwrap_or_default();
        Error::invalid(format!("key file {display_path} cannot be read: {error}{suffix}"))
    };

    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        let mode = std::fs::metadata(path).map_err(read_error)?.permissions().mode();
        // Group access is allowed, because secrets mounted into a container are owned by root and a group.
        if mode & 0o007 != 0 {
            let remedy = describe_other_owner(path).unwrap_or_else(|| format!("run: chmod 600 {display_path}"));
            return Err(Error::invalid(format!(
                "key file {display_path} is accessible to all users; {remedy}"
            )));
        }
    }

    let contents = std::fs::read(path).map_err(read_error)?;
    let mut keys = parse_keys(&String::from_utf8_lossy(&contents), &display_path.to_string())?;
    keys.path = Some(path.to_owned());
    Ok(keys)
}

/// Parses the contents of a key file. The preferred access key comes first, and keys of other owners are ignored.
fn parse_keys(text: &str, source: &str) -> Result<LoadedKeys> {
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    let mut access_keys: Vec<UserKey> = lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| parse_line(line, source))
        .collect::<Result<_>>()?;
    if access_keys.is_empty() || access_keys.len() > MAX_KEYS_PER_FILE {
        let message = format!("{source} must contain one access key, or two during a cluster key rotation");
        return Err(Error::invalid(message));
    }
    let secret = access_keys[0].secret;
    access_keys.retain(|key| key.secret == secret);
    Ok(LoadedKeys {
        access_keys,
        source: source.to_owned(),
        path: None,
    })
}

fn parse_line(line: &str, source: &str) -> Result<UserKey> {
    let Some(encoded_key) = line.strip_prefix(ACCESS_KEY_PREFIX) else {
        return Err(Error::invalid(if line.starts_with(CLUSTER_KEY_PREFIX) {
            format!("{source} is the cluster key, but a client needs an access key; see `danube-raft user key add`")
        } else {
            format!("{source} is not an access key: expected a line that starts with {ACCESS_KEY_PREFIX}")
        }));
    };

    let key_error = |cause| Error::invalid(format!("{source}: the access key {cause}"));
    let corrupt_error = || key_error("is corrupt or truncated; copy the whole line again");
    let data = URL_SAFE.decode(encoded_key).map_err(|_| corrupt_error())?;
    let (data, checksum) = data.split_last_chunk::<4>().ok_or_else(corrupt_error)?;
    if data.len() != 1 + 2 * KEY_BYTES || crc32fast::hash(data) != u32::from_be_bytes(*checksum) {
        return Err(corrupt_error());
    }
    if data[0] != KEY_FORMAT_VERSION {
        return Err(key_error(
            "was generated by a newer version of danube-raft; upgrade this client",
        ));
    }

    let key_at = |offset: usize| *data[offset..].first_chunk().expect("the length was checked");
    Ok(UserKey {
        server_key: key_at(1),
        secret: key_at(1 + KEY_BYTES),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::process::Command;

    use tempfile::TempDir;

    use super::*;
    use crate::wire::zmtp::tests::{demand_access_key, listen, HELLO_BYTES, WAIT_LIMIT};

    /// An access key generated by the Python implementation.
    const ACCESS_KEY_LINE: &str =
        "danube-user:AbXccykaXE9exTp4X16X_E-ue1lvLaSh7t4IUCjcx6oSAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh_N2XUg";
    const CLUSTER_KEY_LINE: &str =
        "danube-cluster:AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgJuK_Kr";

    fn key_line(server_key: u8, secret: u8) -> String {
        encode_key(KEY_FORMAT_VERSION, server_key, secret)
    }

    fn encode_key(version: u8, server_key: u8, secret: u8) -> String {
        let mut data = [&[version][..], &[server_key; KEY_BYTES], &[secret; KEY_BYTES]].concat();
        data.extend(crc32fast::hash(&data).to_be_bytes());
        format!("{ACCESS_KEY_PREFIX}{}", URL_SAFE.encode(data))
    }

    fn write(path: &Path, text: &str) {
        std::fs::write(path, text).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    #[tokio::test]
    async fn hung_key_file_does_not_block_the_io_thread() {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("user.key");
        write(&path, ACCESS_KEY_LINE);
        let (listener, endpoint) = listen().await;
        let _connection = crate::connection::tests::open(&endpoint, &KeySource::File(path.clone()));
        std::fs::remove_file(&path).unwrap();
        let status = Command::new("mkfifo").arg("-m600").arg(&path).status();
        assert!(status.unwrap().success());
        demand_access_key(&listener, HELLO_BYTES).await;
        let (runtime, (sender, receiver)) = (tokio::runtime::Handle::current(), std::sync::mpsc::channel());
        let is_running = tokio::task::spawn_blocking(move || {
            // The pipe opens when the client starts to read it, and the read blocks until the pipe is closed.
            let _pipe = std::fs::File::create(path).unwrap();
            runtime.spawn(async move { sender.send(()) });
            receiver.recv_timeout(WAIT_LIMIT).is_ok()
        });
        assert!(is_running.await.unwrap());
    }

    #[test]
    fn key_file_tolerates_bom_comments_and_whitespace() {
        for text in [
            ACCESS_KEY_LINE.to_owned(),
            format!("{ACCESS_KEY_LINE}\n"),
            format!("\u{feff}{ACCESS_KEY_LINE}\r\n"),
            format!("# broker 7\r\n\r\n  {ACCESS_KEY_LINE}  \r\n\n"),
        ] {
            let keys = parse_keys(&text, "k").unwrap();
            assert_eq!(keys.access_keys.len(), 1);
            assert_eq!(keys.access_keys[0].server_key[..4], [0xb5, 0xdc, 0x73, 0x29]);
            assert_eq!(keys.access_keys[0].secret.to_vec(), (0..32).collect::<Vec<u8>>());
        }
        let two_keys = parse_keys(&format!("{}\n{}", key_line(1, 5), key_line(2, 5)), "k").unwrap();
        let server_keys = two_keys.access_keys.iter().map(|key| key.server_key[0]);
        assert!(server_keys.eq([1, 2]), "the keys keep their order");
    }

    #[test]
    fn malformed_access_key_fails_with_a_specific_error() {
        let truncated = &ACCESS_KEY_LINE[..ACCESS_KEY_LINE.len() - 4];
        let corrupt = ACCESS_KEY_LINE.replace("CwwN", "CwwO").replace("DA0O", "DA0P");
        let newer_version = encode_key(KEY_FORMAT_VERSION + 1, 2, 2);
        for (text, expected_message) in [
            ("", "one access key, or two"),
            ("# nothing", "one access key, or two"),
            (&*[ACCESS_KEY_LINE; 3].join("\n"), "one access key, or two"),
            (
                "secret",
                "not an access key: expected a line that starts with danube-user:",
            ),
            (CLUSTER_KEY_LINE, "the cluster key, but a client needs an access key"),
            (truncated, "corrupt or truncated"),
            (&corrupt, "corrupt or truncated"),
            (ACCESS_KEY_PREFIX, "corrupt or truncated"),
            ("danube-user:ä", "corrupt or truncated"),
            (&newer_version, "newer version"),
        ] {
            let error = parse_keys(text, "b.key").expect_err(text);
            assert!(
                error.message().starts_with("b.key") && error.message().contains(expected_message),
                "{error}"
            );
            assert!(
                text.len() < 20 || !error.message().contains(&text[12..20]),
                "an error never quotes a key"
            );
        }
    }

    #[test]
    fn access_key_env_var_overrides_key_file_env_var_and_default_file() {
        let home = TempDir::new().unwrap();
        let load_secret = |key: Option<&str>, file: Option<&str>| {
            let read_variable = |name: &str| {
                let value = if name == "DANUBE_RAFT_KEY" { key } else { file };
                value.map(str::to_owned)
            };
            from_environment(read_variable, Some(home.path().to_owned()))
                .map(|keys| keys.access_keys.first().map(|key| key.secret[0]))
        };
        assert_eq!(load_secret(None, None), Ok(None));
        std::fs::create_dir_all(home.path().join(".config/danube-raft")).unwrap();
        write(&home.path().join(".config/danube-raft/key"), &key_line(1, 1));
        write(&home.path().join("my.key"), &key_line(1, 2));
        for (key, file, secret) in [
            (None, None, Some(1)),
            (Some(""), Some("'~/my.key'"), Some(2)),
            (Some(&*format!("\"{}\"", key_line(1, 3))), Some("~/my.key"), Some(3)),
            // An empty path disables encryption.
            (None, Some(""), None),
        ] {
            assert_eq!(load_secret(key, file), Ok(secret));
        }
        std::fs::set_permissions(home.path().join("my.key"), std::fs::Permissions::from_mode(0o644)).unwrap();
        for (file, expected_message) in [("~/none", "cannot be read"), ("~/my.key", "chmod 600")] {
            let error = load_secret(None, Some(file)).unwrap_err();
            assert!(error.message().contains(expected_message));
        }
    }

    #[test]
    fn rejected_access_key_reloads_the_key_file() {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("key");
        let endpoint = Arc::from("a:1");
        write(&path, &[key_line(1, 5), key_line(1, 6)].join("\n"));
        let keyring = Keyring::new(&KeySource::File(path.clone())).unwrap();
        let reject_key = || {
            let key = keyring.key_for_endpoint("a:1").0.unwrap();
            keyring.record_rejection(&endpoint, &key);
            let next = keyring.key_for_endpoint("a:1").0.unwrap();
            (next.server_key[0], next.secret[0])
        };
        write(&path, &[key_line(1, 5), key_line(2, 5)].join("\n"));
        assert_eq!([reject_key(), reject_key()], [(2, 5), (1, 5)]);
        write(&path, &key_line(3, 6)[..40]);
        assert_eq!(
            [reject_key(), reject_key()],
            [(2, 5), (1, 5)],
            "the file is half written"
        );
        std::fs::remove_file(&path).unwrap();
        assert_eq!([reject_key(), reject_key()], [(2, 5), (1, 5)]);
        assert_eq!(
            keyring.key_for_endpoint("b:1").0.unwrap().server_key[0],
            1,
            "each endpoint has its own next key"
        );
        write(&path, &key_line(3, 6));
        keyring.record_rejection(&Arc::from("b:1"), &keyring.key_for_endpoint("b:1").0.unwrap());
        assert_eq!(keyring.key_for_endpoint("a:1").0.unwrap().secret[0], 6);
    }

    #[test]
    fn keyring_ignores_a_second_line_of_another_owner() {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("key");
        write(&path, &[key_line(1, 5), key_line(1, 6)].join("\n"));
        let keyring = Keyring::new(&KeySource::File(path.clone())).unwrap();
        std::fs::remove_file(&path).unwrap();
        let key = keyring.key_for_endpoint("a:1").0.unwrap();
        keyring.record_rejection(&Arc::from("a:1"), &key);
        assert_eq!(keyring.key_for_endpoint("a:1").0.unwrap().secret[0], 5);
    }

    #[test]
    fn debug_output_redacts_the_access_key() {
        let keys = parse_keys(ACCESS_KEY_LINE, "k").unwrap();
        let source = KeySource::Text(Secret(ACCESS_KEY_LINE.to_owned()));
        let debug_output = format!("{keys:?} {source:?}");
        assert!(
            !debug_output.contains("AAEC") && !debug_output.contains("1, 2, 3"),
            "{debug_output}"
        );
    }

    #[test]
    fn remedy_for_key_file_of_another_user_changes_the_owner() {
        let remedy = describe_owner_remedy(Path::new("k"), 7, 1000).unwrap();
        assert!(remedy.contains("owned by user 7") && remedy.ends_with("chown 1000 k && chmod 600 k"));
        assert_eq!(describe_owner_remedy(Path::new("k"), 7, 7), None);
    }
}
