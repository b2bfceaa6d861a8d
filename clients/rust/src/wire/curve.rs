//! The client side of CURVE, ZeroMQ's mechanism for mutual authentication and encryption (ZeroMQ RFC 26).

use std::sync::Arc;

use crypto_box::aead::generic_array::GenericArray;
use crypto_box::aead::rand_core::RngCore;
use crypto_box::aead::{Aead, AeadInPlace, OsRng};
use crypto_box::{PublicKey, SalsaBox, SecretKey};

use crate::key::UserKey;

const KEY_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
const COOKIE_BYTES: usize = 96;
const MESSAGE_COMMAND: &[u8] = b"\x07MESSAGE";

/// The peer violated the protocol or uses a different key pair.
#[derive(Debug)]
pub(crate) struct CurveError;

impl From<crypto_box::aead::Error> for CurveError {
    fn from(_: crypto_box::aead::Error) -> CurveError {
        CurveError
    }
}

fn nonce(prefix: &[u8], suffix: &[u8]) -> crypto_box::Nonce {
    let mut nonce = crypto_box::Nonce::default();
    nonce[..prefix.len()].copy_from_slice(prefix);
    nonce[prefix.len()..].copy_from_slice(suffix);
    nonce
}

/// The client side of a handshake. Call `hello`, `initiate` and `ready`, in that order.
pub(crate) struct Handshake {
    /// The long-term public key of the node's client port.
    server_key: PublicKey,
    client_key: SecretKey,
    /// The ephemeral secret key of this connection.
    ephemeral_key: SecretKey,
    ephemeral_public_key: PublicKey,
    /// Encrypts HELLO and decrypts WELCOME. Deriving boxes and public keys is most of the cost of a handshake.
    hello_box: SalsaBox,
    session_box: Option<SalsaBox>,
}

impl Handshake {
    pub fn new(key: &UserKey) -> Handshake {
        let server_key = PublicKey::from(key.server_key);
        let ephemeral_key = SecretKey::generate(&mut OsRng);
        Handshake {
            hello_box: SalsaBox::new(&server_key, &ephemeral_key),
            ephemeral_public_key: ephemeral_key.public_key(),
            server_key,
            client_key: key.secret.into(),
            ephemeral_key,
            session_box: None,
        }
    }

    pub fn hello(&self) -> Vec<u8> {
        let nonce_counter = 1_u64.to_be_bytes();
        let ciphertext = self
            .hello_box
            .encrypt(&nonce(b"CurveZMQHELLO---", &nonce_counter), &[0; 64][..])
            .expect("encrypting 64 bytes cannot fail");
        [
            b"\x05HELLO\x01\x00",
            &[0; 72][..],
            self.ephemeral_public_key.as_bytes(),
            &nonce_counter,
            &ciphertext,
        ]
        .concat()
    }

    /// Builds the INITIATE command from the node's WELCOME and the client's socket properties.
    pub fn initiate(&mut self, welcome: &[u8], properties: &[u8]) -> Result<Vec<u8>, CurveError> {
        let (nonce_suffix, ciphertext) = welcome.split_at_checked(16).ok_or(CurveError)?;
        let plaintext = self.hello_box.decrypt(&nonce(b"WELCOME-", nonce_suffix), ciphertext)?;
        let (server_key, cookie) = plaintext.split_at_checked(KEY_BYTES).ok_or(CurveError)?;
        if cookie.len() != COOKIE_BYTES {
            return Err(CurveError);
        }
        let server_key = PublicKey::from(<[u8; KEY_BYTES]>::try_from(server_key).map_err(|_| CurveError)?);
        let session_box = SalsaBox::new(&server_key, &self.ephemeral_key);

        let mut nonce_suffix = [0; 16];
        OsRng.fill_bytes(&mut nonce_suffix);
        let vouch = SalsaBox::new(&server_key, &self.client_key).encrypt(
            &nonce(b"VOUCH---", &nonce_suffix),
            &*[&self.ephemeral_public_key.as_bytes()[..], self.server_key.as_bytes()].concat(),
        )?;
        let client_key = self.client_key.public_key();
        let credentials = [&client_key.as_bytes()[..], &nonce_suffix, &vouch, properties].concat();

        let nonce_counter = 2_u64.to_be_bytes();
        let ciphertext = session_box.encrypt(&nonce(b"CurveZMQINITIATE", &nonce_counter), &*credentials)?;
        self.session_box = Some(session_box);
        Ok([b"\x08INITIATE", cookie, &nonce_counter, &ciphertext].concat())
    }

    /// Verifies the node's READY command, which completes the handshake.
    pub fn ready(self, ready: &[u8]) -> Result<(Encryptor, Decryptor), CurveError> {
        let session_box = self.session_box.ok_or(CurveError)?;
        let (nonce_counter, ciphertext) = ready.split_first_chunk().ok_or(CurveError)?;
        session_box.decrypt(&nonce(b"CurveZMQREADY---", nonce_counter), ciphertext)?;

        let key = Arc::new(session_box);
        Ok((
            Encryptor {
                key: key.clone(),
                nonce_counter: 2,
            },
            Decryptor {
                key,
                nonce_counter: u64::from_be_bytes(*nonce_counter),
            },
        ))
    }
}

/// Encrypts outgoing messages.
pub(crate) struct Encryptor {
    key: Arc<SalsaBox>,
    /// The nonce counter. It is unique for each message.
    nonce_counter: u64,
}

impl Encryptor {
    pub fn encrypt(&mut self, body: &[u8]) -> Vec<u8> {
        self.nonce_counter += 1;
        let nonce_counter = self.nonce_counter.to_be_bytes();

        let mut message = Vec::with_capacity(MESSAGE_COMMAND.len() + nonce_counter.len() + TAG_BYTES + 1 + body.len());
        message.extend_from_slice(MESSAGE_COMMAND);
        message.extend_from_slice(&nonce_counter);
        let tag_offset = message.len();
        message.extend_from_slice(&[0; TAG_BYTES]);
        // The flags: no further frame follows.
        message.push(0);
        message.extend_from_slice(body);

        let nonce = nonce(b"CurveZMQMESSAGEC", &nonce_counter);
        let plaintext = &mut message[tag_offset + TAG_BYTES..];
        let result = self.key.encrypt_in_place_detached(&nonce, b"", plaintext);
        let tag = result.expect("a frame is at most a few megabytes");
        message[tag_offset..tag_offset + TAG_BYTES].copy_from_slice(&tag);
        message
    }
}

/// Decrypts and authenticates incoming messages.
pub(crate) struct Decryptor {
    key: Arc<SalsaBox>,
    /// The nonce counter of the last message. It must increase, which prevents replay attacks.
    nonce_counter: u64,
}

impl Decryptor {
    pub fn decrypt(&mut self, mut message: Vec<u8>) -> Result<Vec<u8>, CurveError> {
        let header_bytes = MESSAGE_COMMAND.len() + 8;
        if message.len() <= header_bytes + TAG_BYTES || !message.starts_with(MESSAGE_COMMAND) {
            return Err(CurveError);
        }

        let nonce_counter =
            <[u8; 8]>::try_from(&message[MESSAGE_COMMAND.len()..header_bytes]).map_err(|_| CurveError)?;
        if u64::from_be_bytes(nonce_counter) <= self.nonce_counter {
            return Err(CurveError);
        }
        self.nonce_counter = u64::from_be_bytes(nonce_counter);

        let nonce = nonce(b"CurveZMQMESSAGES", &nonce_counter);
        let mut body = message.split_off(header_bytes + TAG_BYTES);
        let tag = GenericArray::clone_from_slice(&message[header_bytes..]);
        self.key.decrypt_in_place_detached(&nonce, b"", &mut body, &tag)?;
        body.remove(0);
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encrypts a message as a node does.
    fn encrypt_as_node(key: &SalsaBox, nonce_counter: u64, body: &[u8]) -> Vec<u8> {
        let nonce_counter = nonce_counter.to_be_bytes();
        let ciphertext = key
            .encrypt(&nonce(b"CurveZMQMESSAGES", &nonce_counter), &*[b"\0", body].concat())
            .unwrap();
        [MESSAGE_COMMAND, &nonce_counter, &ciphertext].concat()
    }

    #[test]
    fn replayed_truncated_and_corrupt_messages_are_rejected() {
        let (client_key, server_key) = (SecretKey::generate(&mut OsRng), SecretKey::generate(&mut OsRng));
        let key = Arc::new(SalsaBox::new(&server_key.public_key(), &client_key));
        let (first, second) = (encrypt_as_node(&key, 2, b"first"), encrypt_as_node(&key, 3, b""));
        let mut decryptor = Decryptor {
            key: key.clone(),
            nonce_counter: 1,
        };
        assert_eq!(decryptor.decrypt(first.clone()).unwrap(), b"first");
        assert!(decryptor.decrypt(first).is_err(), "a replayed message is rejected");
        for end in 0..second.len() {
            assert!(decryptor.decrypt(second[..end].to_vec()).is_err());
        }
        let mut corrupt = encrypt_as_node(&key, 4, b"third");
        *corrupt.last_mut().unwrap() ^= 1;
        assert!(decryptor.decrypt(corrupt).is_err());
        assert_eq!(decryptor.decrypt(encrypt_as_node(&key, 5, b"")).unwrap(), b"");
    }

    #[test]
    fn handshake_rejects_malformed_welcome_and_ready_commands() {
        for length in [0, 15, 16, 100, 160, 1_000] {
            let mut handshake = Handshake::new(&crate::wire::zmtp::tests::KEY);
            assert_eq!(handshake.hello().len(), 200);
            assert!(handshake.initiate(&vec![7; length], b"").is_err());
            assert!(handshake.ready(&vec![7; length]).is_err());
        }
    }
}
