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
const MESSAGE: &[u8] = b"\x07MESSAGE";

/// The peer violated the protocol or uses a different key pair.
#[derive(Debug)]
pub(crate) struct Broken;

impl From<crypto_box::aead::Error> for Broken {
    fn from(_: crypto_box::aead::Error) -> Broken {
        Broken
    }
}

fn nonce(name: &[u8], rest: &[u8]) -> crypto_box::Nonce {
    let mut nonce = crypto_box::Nonce::default();
    nonce[..name.len()].copy_from_slice(name);
    nonce[name.len()..].copy_from_slice(rest);
    nonce
}

/// The client side of a handshake. Call `hello`, `initiate` and `ready`, in that order.
pub(crate) struct Handshake {
    /// The long-term public key of the node's client port.
    port: PublicKey,
    own: SecretKey,
    /// The ephemeral secret key of this connection.
    short_term: SecretKey,
    session: Option<SalsaBox>,
}

impl Handshake {
    pub fn new(key: &UserKey) -> Handshake {
        Handshake {
            port: key.port.into(),
            own: key.secret.into(),
            short_term: SecretKey::generate(&mut OsRng),
            session: None,
        }
    }

    pub fn hello(&self) -> Vec<u8> {
        let number = 1_u64.to_be_bytes();
        let sealed = SalsaBox::new(&self.port, &self.short_term)
            .encrypt(&nonce(b"CurveZMQHELLO---", &number), &[0; 64][..])
            .expect("encrypting 64 bytes cannot fail");
        let own = self.short_term.public_key();
        [b"\x05HELLO\x01\x00", &[0; 72][..], own.as_bytes(), &number, &sealed].concat()
    }

    /// Builds the INITIATE command from the node's WELCOME and the client's socket properties.
    pub fn initiate(&mut self, welcome: &[u8], properties: &[u8]) -> Result<Vec<u8>, Broken> {
        let (number, sealed) = welcome.split_at_checked(16).ok_or(Broken)?;
        let opened = SalsaBox::new(&self.port, &self.short_term).decrypt(&nonce(b"WELCOME-", number), sealed)?;
        let (port, cookie) = opened.split_at_checked(KEY_BYTES).ok_or(Broken)?;
        if cookie.len() != COOKIE_BYTES {
            return Err(Broken);
        }
        let port = PublicKey::from(<[u8; KEY_BYTES]>::try_from(port).map_err(|_| Broken)?);
        let session = SalsaBox::new(&port, &self.short_term);

        let mut number = [0; 16];
        OsRng.fill_bytes(&mut number);
        let short_term = self.short_term.public_key();
        let vouch = SalsaBox::new(&port, &self.own).encrypt(
            &nonce(b"VOUCH---", &number),
            &*[&short_term.as_bytes()[..], self.port.as_bytes()].concat(),
        )?;
        let own = self.own.public_key();
        let proof = [&own.as_bytes()[..], &number, &vouch, properties].concat();
        let number = 2_u64.to_be_bytes();
        let sealed = session.encrypt(&nonce(b"CurveZMQINITIATE", &number), &*proof)?;
        self.session = Some(session);
        Ok([b"\x08INITIATE", cookie, &number, &sealed].concat())
    }

    /// Verifies the node's READY command, which completes the handshake.
    pub fn ready(self, ready: &[u8]) -> Result<(Sealer, Opener), Broken> {
        let session = self.session.ok_or(Broken)?;
        let (number, sealed) = ready.split_first_chunk().ok_or(Broken)?;
        session.decrypt(&nonce(b"CurveZMQREADY---", number), sealed)?;
        let key = Arc::new(session);
        Ok((
            Sealer {
                key: key.clone(),
                number: 2,
            },
            Opener {
                key,
                number: u64::from_be_bytes(*number),
            },
        ))
    }
}

/// Encrypts outgoing messages.
pub(crate) struct Sealer {
    key: Arc<SalsaBox>,
    /// The nonce counter. It is unique for each message.
    number: u64,
}

impl Sealer {
    pub fn seal(&mut self, body: &[u8]) -> Vec<u8> {
        self.number += 1;
        let number = self.number.to_be_bytes();
        let mut message = Vec::with_capacity(MESSAGE.len() + number.len() + TAG_BYTES + 1 + body.len());
        message.extend_from_slice(MESSAGE);
        message.extend_from_slice(&number);
        let tag_at = message.len();
        message.extend_from_slice(&[0; TAG_BYTES]);
        // The flags: no further frame follows.
        message.push(0);
        message.extend_from_slice(body);
        let tag = self
            .key
            .encrypt_in_place_detached(
                &nonce(b"CurveZMQMESSAGEC", &number),
                b"",
                &mut message[tag_at + TAG_BYTES..],
            )
            .expect("a frame is at most a few megabytes");
        message[tag_at..tag_at + TAG_BYTES].copy_from_slice(&tag);
        message
    }
}

/// Decrypts and authenticates incoming messages.
pub(crate) struct Opener {
    key: Arc<SalsaBox>,
    /// The nonce counter of the last message. It must increase, which prevents replay attacks.
    number: u64,
}

impl Opener {
    pub fn open(&mut self, mut message: Vec<u8>) -> Result<Vec<u8>, Broken> {
        let head = MESSAGE.len() + 8;
        if message.len() <= head + TAG_BYTES || !message.starts_with(MESSAGE) {
            return Err(Broken);
        }
        let number = <[u8; 8]>::try_from(&message[MESSAGE.len()..head]).map_err(|_| Broken)?;
        if u64::from_be_bytes(number) <= self.number {
            return Err(Broken);
        }
        self.number = u64::from_be_bytes(number);
        let nonce = nonce(b"CurveZMQMESSAGES", &number);
        let mut body = message.split_off(head + TAG_BYTES);
        let tag = GenericArray::clone_from_slice(&message[head..]);
        self.key.decrypt_in_place_detached(&nonce, b"", &mut body, &tag)?;
        body.remove(0);
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encrypts a message as a node does.
    fn sealed(key: &SalsaBox, number: u64, body: &[u8]) -> Vec<u8> {
        let number = number.to_be_bytes();
        let text = key
            .encrypt(&nonce(b"CurveZMQMESSAGES", &number), &*[b"\0", body].concat())
            .unwrap();
        [MESSAGE, &number, &text].concat()
    }

    #[test]
    fn only_new_and_whole_messages_are_opened() {
        let (own, port) = (SecretKey::generate(&mut OsRng), SecretKey::generate(&mut OsRng));
        let key = SalsaBox::new(&port.public_key(), &own);
        let (first, second) = (sealed(&key, 2, b"first"), sealed(&key, 3, b""));
        let mut opener = Opener {
            key: Arc::new(key),
            number: 1,
        };
        assert_eq!(opener.open(first.clone()).unwrap(), b"first");
        assert!(opener.open(first.clone()).is_err(), "somebody has repeated it");
        for end in 0..second.len() {
            assert!(opener.open(second[..end].to_vec()).is_err());
        }
        let mut damaged = sealed(&SalsaBox::new(&port.public_key(), &own), 4, b"third");
        *damaged.last_mut().unwrap() ^= 1;
        assert!(opener.open(damaged).is_err());
        assert_eq!(
            opener
                .open(sealed(&SalsaBox::new(&port.public_key(), &own), 5, b""))
                .unwrap(),
            b""
        );
    }

    #[test]
    fn a_port_that_answers_anything_else_is_no_node() {
        let key = UserKey {
            port: [1; 32],
            secret: [2; 32],
        };
        for length in [0, 15, 16, 100, 160, 1_000] {
            let mut handshake = Handshake::new(&key);
            assert_eq!(handshake.hello().len(), 200);
            assert!(handshake.initiate(&vec![7; length], b"").is_err());
            assert!(handshake.ready(&vec![7; length]).is_err());
        }
    }
}
