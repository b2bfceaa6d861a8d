//! Locating, parsing and rotating a user's access key.

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use base64::engine::general_purpose::URL_SAFE;
use base64::Engine as _;

use crate::error::{Error, Result};
use crate::session::locked;

const KEY_BYTES: usize = 32;
const PREFIX: &str = "danube-user:";
const CLUSTER_PREFIX: &str = "danube-cluster:";
const VERSION: u8 = 1;
const LINES_MAX: usize = 2;
/// Characters trimmed from environment variables. `docker --env-file` passes quotes through literally.
const QUOTES: [char; 6] = [' ', '\t', '\r', '\n', '\'', '"'];

/// One access key of a user.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct UserKey {
    /// The public key of the client ports.
    pub port: [u8; KEY_BYTES],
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
pub(crate) enum Source {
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
#[derive(Clone, Debug)]
pub(crate) struct Keys {
    pub held: Vec<UserKey>,
    pub source: String,
}

/// A client's access keys, and the one to try next for each endpoint.
///
/// During a cluster key rotation, a key file has two lines, and each node authenticates with one of them. When a node
/// rejects an access key, the client reloads the file, so a running application needs no restart. The client never
/// switches to another user's access key: sessions are per user, so a retried write could be applied twice.
#[derive(Debug)]
pub(crate) struct Keyring {
    given: Source,
    state: Mutex<(Keys, HashMap<Arc<str>, UserKey>)>,
}

impl Keyring {
    pub fn new(given: Source) -> Result<Keyring> {
        let mut keys = given.find()?;
        if let Some(user) = keys.held.first().map(|key| key.secret) {
            keys.held.retain(|key| key.secret == user);
        }
        Ok(Keyring {
            given,
            state: Mutex::new((keys, HashMap::new())),
        })
    }

    /// The access key for the next connection to an endpoint, and its source. `None` means connect unencrypted.
    pub fn key_for(&self, endpoint: &str) -> (Option<UserKey>, String) {
        let state = locked(&self.state);
        let (keys, next) = &*state;
        (next.get(endpoint).or(keys.held.first()).cloned(), keys.source.clone())
    }

    /// Records that the endpoint rejected this access key: reloads the keys and selects the next one.
    pub fn refused(&self, endpoint: &Arc<str>, key: &UserKey) {
        let found = self.given.find();
        let mut state = locked(&self.state);
        let (keys, next) = &mut *state;
        if let Ok(found) = found {
            let own: Vec<UserKey> = found
                .held
                .into_iter()
                .filter(|other| other.secret == key.secret)
                .collect();
            if !own.is_empty() {
                keys.held = own;
            }
        }
        let place = keys
            .held
            .iter()
            .position(|held| held == key)
            .map_or(0, |place| place + 1);
        next.insert(endpoint.clone(), keys.held[place % keys.held.len()].clone());
    }
}

impl Source {
    #[allow(deprecated)] // `home_dir` was deprecated until Rust 1.87
    pub fn find(&self) -> Result<Keys> {
        match self {
            Source::Nothing => Ok(Keys {
                held: Vec::new(),
                source: String::new(),
            }),
            Source::Text(Secret(text)) => parse(text, "the text passed to Builder::key"),
            Source::File(path) => read(path),
            Source::Environment => from_environment(|name| std::env::var(name).ok(), std::env::home_dir()),
        }
    }
}

fn from_environment(variable: impl Fn(&str) -> Option<String>, home: Option<PathBuf>) -> Result<Keys> {
    let variable = |name| variable(name).map(|value| value.trim_matches(QUOTES).to_owned());
    if let Some(text) = variable("DANUBE_RAFT_KEY").filter(|text| !text.is_empty()) {
        return parse(&text, "DANUBE_RAFT_KEY");
    }
    match (variable("DANUBE_RAFT_KEY_FILE"), home) {
        (Some(path), _) if path.is_empty() => Source::Nothing.find(),
        (Some(path), home) => match (path.strip_prefix("~/"), home) {
            (Some(rest), Some(home)) => read(&home.join(rest)),
            _ => read(Path::new(&path)),
        },
        (None, Some(home)) if home.join(".config/danube-raft/key").exists() => {
            read(&home.join(".config/danube-raft/key"))
        }
        _ => Source::Nothing.find(),
    }
}

fn read(path: &Path) -> Result<Keys> {
    let shown = path.display();
    let unreadable = |error: std::io::Error| Error::invalid(format!("key file {shown} cannot be read: {error}"));
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        if std::fs::metadata(path).map_err(unreadable)?.permissions().mode() & 0o007 != 0 {
            return Err(Error::invalid(format!(
                "key file {shown} is accessible to all users; run: chmod 600 {shown}"
            )));
        }
    }
    parse(
        &String::from_utf8_lossy(&std::fs::read(path).map_err(unreadable)?),
        &shown.to_string(),
    )
}

/// Parses the contents of a key file. The preferred access key comes first.
fn parse(text: &str, source: &str) -> Result<Keys> {
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    let held: Vec<UserKey> = lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| parse_line(line, source))
        .collect::<Result<_>>()?;
    if held.is_empty() || held.len() > LINES_MAX {
        let text = format!("{source} must contain one access key, or two during a cluster key rotation");
        return Err(Error::invalid(text));
    }
    Ok(Keys {
        held,
        source: source.to_owned(),
    })
}

fn parse_line(line: &str, source: &str) -> Result<UserKey> {
    let Some(encoded) = line.strip_prefix(PREFIX) else {
        return Err(Error::invalid(if line.starts_with(CLUSTER_PREFIX) {
            format!("{source} is the cluster key, but a client needs an access key; see `danube-raft user key add`")
        } else {
            format!("{source} is not an access key: expected a line that starts with {PREFIX}")
        }));
    };
    let damaged = || {
        Error::invalid(format!(
            "{source}: the access key is corrupt or truncated; copy the whole line again"
        ))
    };
    let data = URL_SAFE.decode(encoded).map_err(|_| damaged())?;
    let (data, sum) = data.split_last_chunk::<4>().ok_or_else(damaged)?;
    if data.len() != 1 + 2 * KEY_BYTES || crc32fast::hash(data) != u32::from_be_bytes(*sum) {
        return Err(damaged());
    }
    if data[0] != VERSION {
        return Err(Error::invalid(format!(
            "{source}: the access key was generated by a newer version of danube-raft; upgrade this client"
        )));
    }
    let part = |from: usize| data[from..from + KEY_BYTES].try_into().expect("the length was checked");
    Ok(UserKey {
        port: part(1),
        secret: part(1 + KEY_BYTES),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use tempfile::TempDir;

    use super::*;

    /// An access key generated by the Python implementation.
    const LINE: &str =
        "danube-user:AbXccykaXE9exTp4X16X_E-ue1lvLaSh7t4IUCjcx6oSAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh_N2XUg";
    const CLUSTER: &str =
        "danube-cluster:AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgJuK_Kr";

    fn line(port: u8, secret: u8) -> String {
        let mut data = [&[VERSION][..], &[port; KEY_BYTES], &[secret; KEY_BYTES]].concat();
        data.extend(crc32fast::hash(&data).to_be_bytes());
        format!("{PREFIX}{}", URL_SAFE.encode(data))
    }

    fn write(path: &Path, text: &str) {
        std::fs::write(path, text).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    #[test]
    fn a_key_is_read_as_people_save_it() {
        for text in [
            LINE.to_owned(),
            format!("{LINE}\n"),
            format!("\u{feff}{LINE}\r\n"),
            format!("# broker 7\r\n\r\n  {LINE}  \r\n\n"),
        ] {
            let keys = parse(&text, "k").unwrap();
            assert_eq!(keys.held.len(), 1);
            assert_eq!(keys.held[0].port[..4], [0xb5, 0xdc, 0x73, 0x29]);
            assert_eq!(keys.held[0].secret.to_vec(), (0..32).collect::<Vec<u8>>());
        }
        let both = parse(&format!("{}\n{}", line(1, 5), line(2, 5)), "k").unwrap().held;
        assert_eq!((both[0].port[0], both[1].port[0]), (1, 2), "the first is used first");
    }

    #[test]
    fn a_text_that_is_no_good_key_is_told() {
        let cut = &LINE[..LINE.len() - 4];
        let wrong = LINE.replace("CwwN", "CwwO").replace("DA0O", "DA0P");
        let newer = {
            let mut data = vec![VERSION + 1; 1 + 2 * KEY_BYTES];
            data.extend(crc32fast::hash(&data).to_be_bytes());
            format!("{PREFIX}{}", URL_SAFE.encode(data))
        };
        for (text, said) in [
            ("", "one access key, or two"),
            ("# nothing", "one access key, or two"),
            (&*[LINE; 3].join("\n"), "one access key, or two"),
            (
                "secret",
                "not an access key: expected a line that starts with danube-user:",
            ),
            (CLUSTER, "the cluster key, but a client needs an access key"),
            (cut, "corrupt or truncated"),
            (&wrong, "corrupt or truncated"),
            (PREFIX, "corrupt or truncated"),
            ("danube-user:ä", "corrupt or truncated"),
            (&newer, "newer version"),
        ] {
            let error = parse(text, "b.key").expect_err(text);
            assert!(
                error.message().starts_with("b.key") && error.message().contains(said),
                "{error}"
            );
            assert!(
                text.len() < 20 || !error.message().contains(&text[12..20]),
                "an error never quotes a key"
            );
        }
    }

    #[test]
    fn the_nearest_key_wins() {
        let home = TempDir::new().unwrap();
        let found = |key: Option<&str>, file: Option<&str>| {
            let variable = |name: &str| {
                let value = if name == "DANUBE_RAFT_KEY" { key } else { file };
                value.map(str::to_owned)
            };
            from_environment(variable, Some(home.path().to_owned()))
                .map(|keys| keys.held.first().map(|key| key.secret[0]))
        };
        assert_eq!(found(None, None), Ok(None));
        std::fs::create_dir_all(home.path().join(".config/danube-raft")).unwrap();
        write(&home.path().join(".config/danube-raft/key"), &line(1, 1));
        write(&home.path().join("my.key"), &line(1, 2));
        assert_eq!(found(None, None), Ok(Some(1)));
        assert_eq!(found(Some(""), Some("'~/my.key'")), Ok(Some(2)));
        assert_eq!(
            found(Some(&format!("\"{}\"", line(1, 3))), Some("~/my.key")),
            Ok(Some(3))
        );
        assert_eq!(found(None, Some("")), Ok(None), "in the clear");
        assert!(found(None, Some("~/none"))
            .unwrap_err()
            .message()
            .contains("cannot be read"));
        std::fs::set_permissions(home.path().join("my.key"), std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(found(None, Some("~/my.key"))
            .unwrap_err()
            .message()
            .contains("chmod 600"));
    }

    #[test]
    fn a_client_that_is_refused_reads_its_file_again_and_stays_the_same_user() {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("key");
        let endpoint = Arc::from("a:1");
        write(&path, &[line(1, 5), line(1, 6)].join("\n"));
        let keyring = Keyring::new(Source::File(path.clone())).unwrap();
        let refuse = || {
            let key = keyring.key_for("a:1").0.unwrap();
            keyring.refused(&endpoint, &key);
            let next = keyring.key_for("a:1").0.unwrap();
            (next.port[0], next.secret[0])
        };
        write(&path, &[line(1, 5), line(2, 5)].join("\n"));
        assert_eq!([refuse(), refuse()], [(2, 5), (1, 5)]);
        write(&path, &line(3, 6));
        assert_eq!(
            [refuse(), refuse()],
            [(2, 5), (1, 5)],
            "the file has another user's key now"
        );
        std::fs::remove_file(&path).unwrap();
        assert_eq!([refuse(), refuse()], [(2, 5), (1, 5)]);
        assert_eq!(
            keyring.key_for("b:1").0.unwrap().port[0],
            1,
            "each endpoint has its own"
        );
    }

    #[test]
    fn a_client_never_takes_the_key_of_another_user() {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("key");
        write(&path, &[line(1, 5), line(1, 6)].join("\n"));
        let keyring = Keyring::new(Source::File(path.clone())).unwrap();
        std::fs::remove_file(&path).unwrap();
        let key = keyring.key_for("a:1").0.unwrap();
        keyring.refused(&Arc::from("a:1"), &key);
        assert_eq!(keyring.key_for("a:1").0.unwrap().secret[0], 5);
    }

    #[test]
    fn a_key_does_not_show_in_logs() {
        let keys = parse(LINE, "k").unwrap();
        let source = Source::Text(Secret(LINE.to_owned()));
        let shown = format!("{keys:?} {source:?}");
        assert!(!shown.contains("AAEC") && !shown.contains("1, 2, 3"), "{shown}");
    }
}
