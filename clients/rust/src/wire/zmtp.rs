//! A minimal implementation of ZMTP, ZeroMQ's wire protocol (ZeroMQ RFCs 23 and 37), for a DEALER socket.
//!
//! A client needs only the greeting, the handshake and length-prefixed frames. Implementing them here avoids a C++
//! compiler and a dependency on libzmq, which can abort the host process. It also lets the client detect a lost
//! connection immediately and report why a handshake failed.

use std::io::ErrorKind;
use std::time::Duration;

use bytes::Buf;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::curve::{CurveError, Decryptor, Encryptor, Handshake};
use crate::key::UserKey;

const GREETING_BYTES: usize = 64;
/// The position of the security mechanism in the greeting.
const MECHANISM_RANGE: std::ops::Range<usize> = 12..32;

const LONG_FRAME_FLAG: u8 = 2;
const COMMAND_FLAG: u8 = 4;
const NOT_A_NODE_MESSAGE: &str = "the peer is not a danube-raft node";
/// The maximum accepted frame size. An event with two values of the largest size has half as much.
const MAX_FRAME_BYTES: u64 = 128 << 20;
/// A later disconnect says nothing about the access key, because a node drops every handshake that takes 3 s.
const MAX_REJECTION_DELAY: Duration = Duration::from_secs(2);

/// The client's socket properties: the socket type and an empty identity.
const SOCKET_PROPERTIES: &[u8] = b"\x0bSocket-Type\x00\x00\x00\x06DEALER\x08Identity\x00\x00\x00\x00";

/// The reason why a connection failed.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// The connection was refused or lost, or the peer is not a node. The string is the cause, and may be empty.
    Lost(String),
    /// Authentication failed. The string is a message that reads as a sentence when prefixed with the endpoint.
    AuthFailed(String),
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        Failure::Lost(match error.kind() {
            ErrorKind::UnexpectedEof => "connection closed by the peer".to_owned(),
            _ => error.to_string(),
        })
    }
}

impl From<CurveError> for Failure {
    fn from(_: CurveError) -> Failure {
        Failure::Lost(NOT_A_NODE_MESSAGE.to_owned())
    }
}

/// The write half of a connection.
pub(crate) struct Writer {
    stream: OwnedWriteHalf,
    encryptor: Option<Encryptor>,
}

/// The read half of a connection.
pub(crate) struct Reader {
    stream: BufReader<OwnedReadHalf>,
    decryptor: Option<Decryptor>,
}

impl Writer {
    /// The socket's file descriptor, or -1 on systems that have none.
    pub fn descriptor(&self) -> i32 {
        #[cfg(unix)]
        return std::os::fd::AsRawFd::as_raw_fd(self.stream.as_ref());
        #[cfg(not(unix))]
        return -1;
    }

    /// Sends a single-frame message.
    pub async fn send(&mut self, body: &[u8]) -> std::io::Result<()> {
        match &mut self.encryptor {
            Some(encryptor) => write_frame(&mut self.stream, 0, &encryptor.encrypt(body)).await,
            None => write_frame(&mut self.stream, 0, body).await,
        }
    }
}

impl Reader {
    /// Receives the next message frame, skipping commands.
    pub async fn receive(&mut self) -> Result<Vec<u8>, Failure> {
        loop {
            let (flags, body) = read_frame(&mut self.stream).await?;
            if flags & COMMAND_FLAG != 0 {
                continue;
            }
            return match &mut self.decryptor {
                Some(decryptor) => Ok(decryptor.decrypt(body)?),
                None => Ok(body),
            };
        }
    }
}

async fn write_frame(stream: &mut OwnedWriteHalf, flags: u8, body: &[u8]) -> std::io::Result<()> {
    let mut header = vec![flags];
    match u8::try_from(body.len()) {
        Ok(short_length) => header.push(short_length),
        Err(_) => {
            header[0] |= LONG_FRAME_FLAG;
            header.extend_from_slice(&(body.len() as u64).to_be_bytes());
        }
    }
    stream.write_all_buf(&mut Buf::chain(&*header, body)).await
}

async fn read_frame(stream: &mut BufReader<OwnedReadHalf>) -> Result<(u8, Vec<u8>), Failure> {
    let flags = stream.read_u8().await?;
    let length = if flags & LONG_FRAME_FLAG == 0 {
        stream.read_u8().await?.into()
    } else {
        stream.read_u64().await?
    };
    if length > MAX_FRAME_BYTES {
        return Err(Failure::Lost(NOT_A_NODE_MESSAGE.to_owned()));
    }

    // Grow the buffer as data arrives instead of trusting the announced length.
    let mut body = Vec::new();
    let received_bytes = stream.take(length).read_to_end(&mut body).await?;
    if received_bytes as u64 == length {
        Ok((flags, body))
    } else {
        Err(Failure::Lost(NOT_A_NODE_MESSAGE.to_owned()))
    }
}

fn greeting(mechanism: &[u8]) -> [u8; GREETING_BYTES] {
    let mut greeting = [0; GREETING_BYTES];
    greeting[..MECHANISM_RANGE.start].copy_from_slice(b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0");
    greeting[MECHANISM_RANGE.start..][..mechanism.len()].copy_from_slice(mechanism);
    greeting
}

/// Returns the halves of a connection that is not encrypted yet.
fn split_stream(stream: TcpStream) -> (Writer, Reader) {
    let (read_half, write_half) = stream.into_split();
    let writer = Writer {
        stream: write_half,
        encryptor: None,
    };
    let reader = Reader {
        stream: BufReader::with_capacity(1 << 16, read_half),
        decryptor: None,
    };
    (writer, reader)
}

/// Exchanges greetings and, with an access key, authenticates both sides. `key_source` appears in errors.
pub(crate) async fn perform_handshake(
    stream: TcpStream,
    key: Option<&UserKey>,
    key_source: &str,
) -> Result<(Writer, Reader), Failure> {
    let started_at = Instant::now();
    let (mut writer, mut reader) = split_stream(stream);
    let write_half = &mut writer.stream;
    let read_half = &mut reader.stream;
    let greeting = greeting(if key.is_some() { b"CURVE" } else { b"NULL" });
    // Withhold the mechanism for now. On a mismatch, the node would disconnect before it reveals its own mechanism.
    write_half.write_all(&greeting[..MECHANISM_RANGE.start]).await?;

    let mut peer_greeting = [0; GREETING_BYTES];
    // Check the first byte separately, because another kind of server may send fewer than 64 bytes and then wait.
    read_half.read_exact(&mut peer_greeting[..1]).await?;
    if peer_greeting[0] == 0xff {
        read_half.read_exact(&mut peer_greeting[1..]).await?;
    }
    if peer_greeting[9] != 0x7f || peer_greeting[10] < 3 {
        return Err(Failure::Lost(NOT_A_NODE_MESSAGE.to_owned()));
    }

    let peer_mechanism = peer_greeting[MECHANISM_RANGE]
        .split(|byte| *byte == 0)
        .next()
        .unwrap_or_default();
    match (peer_mechanism, key) {
        (b"CURVE", Some(_)) | (b"NULL", None) => {}
        (b"CURVE", None) => {
            let message = "requires an access key: set DANUBE_RAFT_KEY_FILE or call Builder::key_file";
            return Err(Failure::AuthFailed(message.to_owned()));
        }
        (b"NULL", Some(_)) => {
            let message = format!(
                "does not use access keys, but this client has one ({key_source}) and will not connect \
                 unencrypted"
            );
            return Err(Failure::AuthFailed(message));
        }
        _ => return Err(Failure::Lost(NOT_A_NODE_MESSAGE.to_owned())),
    }
    write_half.write_all(&greeting[MECHANISM_RANGE.start..]).await?;

    let Some(key) = key else {
        write_frame(write_half, COMMAND_FLAG, &[b"\x05READY", SOCKET_PROPERTIES].concat()).await?;
        expect_command(read_half, b"\x05READY", key_source).await?;
        return Ok((writer, reader));
    };

    let mut handshake = Handshake::new(key);
    write_frame(write_half, COMMAND_FLAG, &handshake.hello()).await?;
    let welcome = match expect_command(read_half, b"\x07WELCOME", key_source).await {
        // The node disconnected after its greeting, so it probably could not decrypt HELLO. A node that is shutting
        // down does the same, but not repeatedly.
        Err(Failure::Lost(_)) if started_at.elapsed() < MAX_REJECTION_DELAY => {
            return Err(Failure::AuthFailed(format!(
                "failed the handshake with the access key from {key_source}: check that this is a client port (default \
                 7750), not a Raft port (7650). Otherwise the access key belongs to another cluster, or \
                 the cluster key was rotated; an admin can generate a new one with `danube-raft user key add`"
            )))
        }
        other => other?,
    };

    let initiate = handshake.initiate(&welcome, SOCKET_PROPERTIES)?;
    write_frame(write_half, COMMAND_FLAG, &initiate).await?;
    let ready = expect_command(read_half, b"\x05READY", key_source).await?;
    let (encryptor, decryptor) = handshake.ready(&ready)?;
    writer.encryptor = Some(encryptor);
    reader.decryptor = Some(decryptor);
    Ok((writer, reader))
}

/// Reads the next frame, which must be the command `name`, and returns its body.
async fn expect_command(
    stream: &mut BufReader<OwnedReadHalf>,
    name: &[u8],
    key_source: &str,
) -> Result<Vec<u8>, Failure> {
    let (_, command) = read_frame(stream).await?;
    match command.strip_prefix(name) {
        Some(body) => Ok(body.to_vec()),
        None if command == b"\x05ERROR\x03400" => Err(Failure::AuthFailed(format!(
            "rejected the access key ({key_source}): it was removed or belongs to another cluster; an admin can \
             generate a new one with `danube-raft user key add`"
        ))),
        None => Err(Failure::Lost(NOT_A_NODE_MESSAGE.to_owned())),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::future::Future;

    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    pub const WAIT_LIMIT: Duration = Duration::from_secs(10);
    pub const KEY: UserKey = UserKey {
        server_key: [1; 32],
        secret: [2; 32],
    };

    /// Accepts a connection as a node with authentication disabled does.
    pub async fn accept(listener: &TcpListener) -> (Writer, Reader) {
        let (stream, _) = listener.accept().await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (mut writer, mut reader) = split_stream(stream);
        let (write_half, read_half) = (&mut writer.stream, &mut reader.stream);
        write_half.write_all(&greeting(b"NULL")).await.unwrap();
        read_half.read_exact(&mut [0; GREETING_BYTES]).await.unwrap();
        write_frame(write_half, COMMAND_FLAG, b"\x05READY").await.unwrap();
        expect_command(read_half, b"\x05READY", "").await.unwrap();
        (writer, reader)
    }

    /// Greets the next client as a node that requires an access key, and reads at most `read_limit` bytes.
    pub async fn demand_access_key(listener: &TcpListener, read_limit: u64) -> TcpStream {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(&greeting(b"CURVE")).await.unwrap();
        let _ = (&mut stream).take(read_limit).read_to_end(&mut Vec::new()).await;
        stream
    }

    pub async fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    /// Returns the client's and the node's end of a connection.
    async fn connect() -> ((Writer, Reader), (Writer, Reader)) {
        let (listener, address) = listen().await;
        let handshake = perform_handshake(TcpStream::connect(address).await.unwrap(), None, "");
        let (client, node) = with_timeout(futures_util::future::join(handshake, accept(&listener))).await;
        (client.unwrap(), node)
    }

    pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
        timeout(WAIT_LIMIT, future).await.expect("timed out")
    }

    /// A read limit at which the peer never disconnects.
    const NO_READ_LIMIT: u64 = u64::MAX;
    /// The number of bytes that a client has sent by the time a node detects a wrong access key.
    pub const HELLO_BYTES: u64 = 64 + 2 + 200;

    /// Runs a handshake against a peer that sends `peer_bytes` and disconnects after reading `read_limit` bytes.
    async fn handshake_with_fake_peer(
        peer_bytes: Vec<u8>,
        key: Option<&UserKey>,
        read_limit: u64,
    ) -> Result<(Writer, Reader), Failure> {
        let (listener, address) = listen().await;
        let peer = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            // The client may have disconnected.
            let _ = stream.write_all(&peer_bytes).await;
            let _ = stream.take(read_limit).read_to_end(&mut Vec::new()).await;
        };
        let client = async { perform_handshake(TcpStream::connect(address).await.unwrap(), key, "a.key").await };
        with_timeout(futures_util::future::join(client, peer)).await.0
    }

    /// Makes a socket ignore all further packets, as if a NAT had forgotten its connection.
    #[cfg(target_os = "linux")]
    pub fn drop_packets(writer: &Writer) {
        let return_zero = socket2::SockFilter::new(6, 0, 0, 0);
        socket2::SockRef::from(writer.stream.as_ref())
            .attach_filter(&[return_zero])
            .unwrap();
    }

    #[tokio::test]
    async fn frames_of_every_size_arrive_intact() {
        let ((mut writer, _reader), (_writer, mut reader)) = connect().await;
        for size in [0, 1, 255, 256, 65_535, 65_536, 3 << 20] {
            let body: Vec<u8> = (0..size).map(|offset: u32| offset.to_le_bytes()[0]).collect();
            let sent = async { writer.send(&body).await.unwrap() };
            let ((), received) = with_timeout(futures_util::future::join(sent, reader.receive())).await;
            assert!(received.unwrap() == body, "{size} bytes");
        }
    }

    #[tokio::test]
    async fn frame_of_256_bytes_uses_the_long_header() {
        let (listener, address) = listen().await;
        let (_read_half, mut write_half) = TcpStream::connect(address).await.unwrap().into_split();
        let (mut stream, _) = listener.accept().await.unwrap();
        write_frame(&mut write_half, 0, &[7; 255]).await.unwrap();
        write_frame(&mut write_half, COMMAND_FLAG, &[7; 256]).await.unwrap();
        drop(write_half);
        let mut sent = Vec::new();
        with_timeout(stream.read_to_end(&mut sent)).await.unwrap();
        assert_eq!(sent[..3], [0, 255, 7]);
        assert_eq!(
            sent[257..267],
            [LONG_FRAME_FLAG | COMMAND_FLAG, 0, 0, 0, 0, 0, 0, 1, 0, 7]
        );
        assert_eq!(sent.len(), 2 + 255 + 9 + 256);
    }

    #[tokio::test]
    async fn handshake_reports_a_peer_that_is_not_a_node() {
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
            let printable = String::from_utf8_lossy(&sent).into_owned();
            match handshake_with_fake_peer(sent, None, NO_READ_LIMIT).await {
                Err(Failure::Lost(cause)) => assert_eq!(cause, NOT_A_NODE_MESSAGE, "{printable:?}"),
                Err(Failure::AuthFailed(cause)) => panic!("{printable:?}: {cause}"),
                Ok(_) => panic!("{printable:?} was accepted as a node"),
            }
        }
    }

    #[tokio::test]
    async fn disconnect_during_greeting_is_not_an_auth_failure() {
        for sent in [Vec::new(), greeting(b"NULL")[..20].to_vec()] {
            for key in [None, Some(&KEY)] {
                let result = handshake_with_fake_peer(sent.clone(), key, 12).await;
                assert!(matches!(result, Err(Failure::Lost(_))));
            }
        }
    }

    #[tokio::test]
    async fn handshake_timeout_of_a_busy_node_is_not_an_auth_failure() {
        let (listener, address) = listen().await;
        let node = async {
            let _stream = demand_access_key(&listener, HELLO_BYTES).await;
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(3)).await;
            tokio::time::resume();
        };
        let client = perform_handshake(TcpStream::connect(address).await.unwrap(), Some(&KEY), "");
        let (result, ()) = with_timeout(futures_util::future::join(client, node)).await;
        assert!(matches!(result, Err(Failure::Lost(_))));
    }

    #[tokio::test]
    async fn missing_unexpected_or_wrong_access_key_is_reported() {
        let unexpected_key = "does not use access keys, but this client has one (a.key)";
        let wrong_key = "failed the handshake with the access key from a.key";
        for (mechanism, key, read_limit, expected_message) in [
            (&b"CURVE"[..], None, NO_READ_LIMIT, "requires an access key"),
            (b"NULL", Some(&KEY), NO_READ_LIMIT, unexpected_key),
            (b"CURVE", Some(&KEY), HELLO_BYTES, wrong_key),
        ] {
            match handshake_with_fake_peer(greeting(mechanism).to_vec(), key, read_limit).await {
                Err(Failure::AuthFailed(cause)) => assert!(cause.contains(expected_message), "{cause}"),
                Err(Failure::Lost(cause)) => panic!("expected an authentication failure: {cause}"),
                Ok(_) => panic!("the peer was accepted as a node"),
            }
        }
    }

    #[tokio::test]
    async fn truncated_frame_is_an_error() {
        let ((_writer, mut reader), (mut writer, node_reader)) = connect().await;
        writer.stream.write_all(b"\0\x05abc").await.unwrap();
        drop(writer);
        drop(node_reader);
        assert!(with_timeout(reader.receive()).await.is_err());
    }
}
