//! A minimal implementation of ZMTP, ZeroMQ's wire protocol (ZeroMQ RFCs 23 and 37), for a DEALER socket.
//!
//! A client needs only the greeting, the handshake and length-prefixed frames. Implementing them here avoids a C++
//! compiler and a dependency on libzmq, which can abort the host process. It also lets the client detect a lost
//! connection immediately and report why a handshake failed.

use std::io::ErrorKind;

use bytes::Buf;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::TcpStream;

use super::curve::{Broken, Handshake, Opener, Sealer};
use crate::key::UserKey;

const GREETING_BYTES: usize = 64;
/// The position of the security mechanism in the greeting.
const MECHANISM: std::ops::Range<usize> = 12..32;

const LONG: u8 = 2;
const COMMAND: u8 = 4;
const NO_NODE: &str = "the peer is not a danube-raft node";
/// The maximum accepted frame size. Nodes never send frames this large.
const FRAME_MAX_BYTES: u64 = 64 << 20;

/// The client's socket properties: the socket type and an empty identity.
const PROPERTIES: &[u8] = b"\x0bSocket-Type\x00\x00\x00\x06DEALER\x08Identity\x00\x00\x00\x00";

/// The reason why a connection failed.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// The connection was refused or lost, or the peer is not a node. The string is the cause, and may be empty.
    Lost(String),
    /// Authentication failed. The string is a message that reads as a sentence when prefixed with the endpoint.
    Refused(String),
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        Failure::Lost(match error.kind() {
            ErrorKind::UnexpectedEof => "connection closed by the peer".to_owned(),
            _ => error.to_string(),
        })
    }
}

impl From<Broken> for Failure {
    fn from(_: Broken) -> Failure {
        Failure::Lost(NO_NODE.to_owned())
    }
}

/// The write half of a connection.
pub(crate) struct Writer {
    stream: OwnedWriteHalf,
    sealer: Option<Sealer>,
}

/// The read half of a connection.
pub(crate) struct Reader {
    stream: BufReader<OwnedReadHalf>,
    opener: Option<Opener>,
}

impl Writer {
    /// Sends a single-frame message.
    pub async fn send(&mut self, body: &[u8]) -> std::io::Result<()> {
        match &mut self.sealer {
            Some(sealer) => write(&mut self.stream, 0, &sealer.seal(body)).await,
            None => write(&mut self.stream, 0, body).await,
        }
    }
}

impl Reader {
    /// Receives the next message frame, skipping commands.
    pub async fn receive(&mut self) -> Result<Vec<u8>, Failure> {
        loop {
            let (flags, body) = read(&mut self.stream).await?;
            match &mut self.opener {
                _ if flags & COMMAND != 0 => {}
                Some(opener) => return Ok(opener.open(body)?),
                None => return Ok(body),
            }
        }
    }
}

async fn write(stream: &mut OwnedWriteHalf, flags: u8, body: &[u8]) -> std::io::Result<()> {
    let mut head = vec![flags];
    match u8::try_from(body.len()) {
        Ok(short) => head.push(short),
        Err(_) => {
            head[0] |= LONG;
            head.extend_from_slice(&(body.len() as u64).to_be_bytes());
        }
    }
    stream.write_all_buf(&mut Buf::chain(&*head, body)).await
}

async fn read(stream: &mut BufReader<OwnedReadHalf>) -> Result<(u8, Vec<u8>), Failure> {
    let flags = stream.read_u8().await?;
    let length = if flags & LONG == 0 {
        stream.read_u8().await?.into()
    } else {
        stream.read_u64().await?
    };
    if length > FRAME_MAX_BYTES {
        return Err(Failure::Lost(NO_NODE.to_owned()));
    }
    // Grow the buffer as data arrives instead of trusting the announced length.
    let mut body = Vec::new();
    if stream.take(length).read_to_end(&mut body).await? as u64 == length {
        Ok((flags, body))
    } else {
        Err(Failure::Lost(NO_NODE.to_owned()))
    }
}

fn greeting(mechanism: &[u8]) -> [u8; GREETING_BYTES] {
    let mut greeting = [0; GREETING_BYTES];
    greeting[..MECHANISM.start].copy_from_slice(b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0");
    greeting[MECHANISM.start..][..mechanism.len()].copy_from_slice(mechanism);
    greeting
}

/// Exchanges greetings and, with an access key, authenticates both sides. `source` names the key's origin in errors.
pub(crate) async fn shake_hands(
    stream: TcpStream,
    key: Option<&UserKey>,
    source: &str,
) -> Result<(Writer, Reader), Failure> {
    let (receiving, mut sending) = stream.into_split();
    let mut receiving = BufReader::with_capacity(1 << 16, receiving);
    let greeting = greeting(if key.is_some() { b"CURVE" } else { b"NULL" });
    // Withhold the mechanism for now. On a mismatch, the node would disconnect before it reveals its own mechanism.
    sending.write_all(&greeting[..MECHANISM.start]).await?;

    let mut theirs = [0; GREETING_BYTES];
    // Check the first byte separately, because another kind of server may send fewer than 64 bytes and then wait.
    receiving.read_exact(&mut theirs[..1]).await?;
    if theirs[0] == 0xff {
        receiving.read_exact(&mut theirs[1..]).await?;
    }
    if theirs[9] != 0x7f || theirs[10] < 3 {
        return Err(Failure::Lost(NO_NODE.to_owned()));
    }
    let their_mechanism = theirs[MECHANISM].split(|byte| *byte == 0).next().unwrap_or_default();
    match (their_mechanism, key) {
        (b"CURVE", Some(_)) | (b"NULL", None) => {}
        (b"CURVE", None) => {
            let text = "requires an access key: set DANUBE_RAFT_KEY_FILE or call Builder::key_file";
            return Err(Failure::Refused(text.to_owned()));
        }
        (b"NULL", Some(_)) => {
            let text = format!(
                "does not use access keys, but this client has one ({source}) and will not connect \
                 unencrypted"
            );
            return Err(Failure::Refused(text));
        }
        _ => return Err(Failure::Lost(NO_NODE.to_owned())),
    }
    sending.write_all(&greeting[MECHANISM.start..]).await?;

    let Some(key) = key else {
        write(&mut sending, COMMAND, &[b"\x05READY", PROPERTIES].concat()).await?;
        expect(&mut receiving, b"\x05READY", source).await?;
        return Ok((
            Writer {
                stream: sending,
                sealer: None,
            },
            Reader {
                stream: receiving,
                opener: None,
            },
        ));
    };
    let mut handshake = Handshake::new(key);
    write(&mut sending, COMMAND, &handshake.hello()).await?;
    let welcome = match expect(&mut receiving, b"\x07WELCOME", source).await {
        // The node disconnected after its greeting, so it probably could not decrypt HELLO. A node that is shutting
        // down does the same, but not repeatedly.
        Err(Failure::Lost(_)) => {
            return Err(Failure::Refused(format!(
                "failed the handshake with the access key from {source}: check that this is a client port (default \
                 7750), not a Raft port (7650). Otherwise the access key belongs to another cluster, or \
                 the cluster key was rotated; an admin can generate a new one with `danube-raft user key add`"
            )))
        }
        other => other?,
    };
    let initiate = handshake.initiate(&welcome, PROPERTIES)?;
    write(&mut sending, COMMAND, &initiate).await?;
    let (sealer, opener) = handshake.ready(&expect(&mut receiving, b"\x05READY", source).await?)?;
    Ok((
        Writer {
            stream: sending,
            sealer: Some(sealer),
        },
        Reader {
            stream: receiving,
            opener: Some(opener),
        },
    ))
}

/// Reads the next frame, which must be the command `name`, and returns its body.
async fn expect(stream: &mut BufReader<OwnedReadHalf>, name: &[u8], source: &str) -> Result<Vec<u8>, Failure> {
    let (_, command) = read(stream).await?;
    match command.strip_prefix(name) {
        Some(body) => Ok(body.to_vec()),
        None if command == b"\x05ERROR\x03400" => Err(Failure::Refused(format!(
            "rejected the access key ({source}): it was removed or belongs to another cluster; an admin can generate \
             a new one with `danube-raft user key add`"
        ))),
        None => Err(Failure::Lost(NO_NODE.to_owned())),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::future::Future;
    use std::time::Duration;

    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    /// Accepts a connection as a node with authentication disabled does.
    pub async fn accept(port: &TcpListener) -> (Writer, Reader) {
        let (stream, _) = port.accept().await.unwrap();
        let (receiving, mut stream) = stream.into_split();
        let mut receiving = BufReader::new(receiving);
        stream.write_all(&greeting(b"NULL")).await.unwrap();
        receiving.read_exact(&mut [0; GREETING_BYTES]).await.unwrap();
        write(&mut stream, COMMAND, b"\x05READY").await.unwrap();
        expect(&mut receiving, b"\x05READY", "").await.unwrap();
        let (sealer, opener) = (None, None);
        (
            Writer { stream, sealer },
            Reader {
                stream: receiving,
                opener,
            },
        )
    }

    pub async fn listen() -> (TcpListener, String) {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap().to_string();
        (port, address)
    }

    async fn within<T>(work: impl Future<Output = T>) -> T {
        timeout(LIMIT, work).await.expect("it takes too long")
    }

    /// A read limit at which the port never disconnects.
    const STAYS: u64 = u64::MAX;
    /// The number of bytes that a client has sent by the time a node detects a wrong access key.
    const HELLO: u64 = 64 + 2 + 200;

    /// Runs a handshake against a port that sends `sent` and disconnects after reading `reads` bytes.
    async fn greet(sent: Vec<u8>, key: Option<&UserKey>, reads: u64) -> Result<(Writer, Reader), Failure> {
        let (port, address) = listen().await;
        let other = async {
            let (mut stream, _) = port.accept().await.unwrap();
            // The client may have disconnected.
            let _ = stream.write_all(&sent).await;
            let _ = stream.take(reads).read_to_end(&mut Vec::new()).await;
        };
        let own = async { shake_hands(TcpStream::connect(address).await.unwrap(), key, "a.key").await };
        within(futures_util::future::join(own, other)).await.0
    }

    #[tokio::test]
    async fn frames_of_every_size_arrive_whole() {
        let (port, address) = listen().await;
        let own = async { shake_hands(TcpStream::connect(address).await.unwrap(), None, "").await };
        let (own, (_writer, mut reader)) = within(futures_util::future::join(own, accept(&port))).await;
        let (mut writer, _reader) = own.unwrap();
        for size in [0, 1, 255, 256, 65_535, 65_536, 3 << 20] {
            let body: Vec<u8> = (0..size).map(|at: u32| at.to_le_bytes()[0]).collect();
            let sent = async { writer.send(&body).await.unwrap() };
            let ((), received) = within(futures_util::future::join(sent, reader.receive())).await;
            assert!(received.unwrap() == body, "{size} bytes");
        }
    }

    #[tokio::test]
    async fn a_frame_of_256_bytes_has_a_long_head() {
        let (port, address) = listen().await;
        let (_receiving, mut sending) = TcpStream::connect(address).await.unwrap().into_split();
        let (mut stream, _) = port.accept().await.unwrap();
        write(&mut sending, 0, &[7; 255]).await.unwrap();
        write(&mut sending, COMMAND, &[7; 256]).await.unwrap();
        drop(sending);
        let mut sent = Vec::new();
        within(stream.read_to_end(&mut sent)).await.unwrap();
        assert_eq!(sent[..3], [0, 255, 7]);
        assert_eq!(sent[257..267], [LONG | COMMAND, 0, 0, 0, 0, 0, 0, 1, 0, 7]);
        assert_eq!(sent.len(), 2 + 255 + 9 + 256);
    }

    #[tokio::test]
    async fn a_port_that_is_no_node_is_told() {
        let ready = |body: &[u8]| [&greeting(b"NULL")[..], body].concat();
        for sent in [
            b"SSH-2.0-OpenSSH_9.2p1\r\n".to_vec(),
            b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\nServer: nginx\r\n\r\n".to_vec(),
            // ZMTP 2, and a mechanism that nodes do not use.
            b"\xff\0\0\0\0\0\0\0\x01\x7f\x01\x05".repeat(6),
            greeting(b"PLAIN").to_vec(),
            ready(b"\x04\x03\x02NO"),
            // Implausible frame lengths.
            ready(b"\x06\xff\xff\xff\xff\xff\xff\xff\xff"),
            ready(b"\x06\0\0\0\0\xff\xff\xff\xff"),
        ] {
            let shown = String::from_utf8_lossy(&sent).into_owned();
            match greet(sent, None, STAYS).await {
                Err(Failure::Lost(why)) => assert_eq!(why, NO_NODE, "{shown:?}"),
                Err(Failure::Refused(why)) => panic!("{shown:?}: {why}"),
                Ok(_) => panic!("{shown:?} is no node"),
            }
        }
    }

    #[tokio::test]
    async fn a_connection_that_breaks_says_nothing_about_keys() {
        let key = UserKey {
            port: [1; 32],
            secret: [2; 32],
        };
        for sent in [Vec::new(), greeting(b"NULL")[..20].to_vec()] {
            for key in [None, Some(&key)] {
                assert!(matches!(greet(sent.clone(), key, 12).await, Err(Failure::Lost(_))));
            }
        }
    }

    #[tokio::test]
    async fn a_key_that_does_not_fit_is_told() {
        let key = UserKey {
            port: [1; 32],
            secret: [2; 32],
        };
        for (mechanism, key, reads, said) in [
            (&b"CURVE"[..], None, STAYS, "requires an access key"),
            (
                b"NULL",
                Some(&key),
                STAYS,
                "does not use access keys, but this client has one (a.key)",
            ),
            (
                b"CURVE",
                Some(&key),
                HELLO,
                "failed the handshake with the access key from a.key",
            ),
        ] {
            match greet(greeting(mechanism).to_vec(), key, reads).await {
                Err(Failure::Refused(why)) => assert!(why.contains(said), "{why}"),
                Err(Failure::Lost(why)) => panic!("only lost: {why}"),
                Ok(_) => panic!("it is no node"),
            }
        }
    }

    #[tokio::test]
    async fn a_frame_that_does_not_end_is_an_error() {
        let (port, address) = listen().await;
        let own = async { shake_hands(TcpStream::connect(address).await.unwrap(), None, "").await };
        let (own, (mut writer, reading)) = within(futures_util::future::join(own, accept(&port))).await;
        let (_writer, mut reader) = own.unwrap();
        writer.stream.write_all(b"\0\x05abc").await.unwrap();
        drop(writer);
        drop(reading);
        assert!(within(reader.receive()).await.is_err());
    }
}
