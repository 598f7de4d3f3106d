//! Encrypts the objects of a backup: every mount can read the store, and they hold all names.
//!
//! ```text
//! object   version u8 | key id, 8 bytes | salt, 32 bytes | AES-256-GCM of the content
//! ```
//! Invariants: each object has a key of its own, from the token and its salt, so the nonce may be
//! fixed. An object opens only under its own name.

use bytes::Bytes;
use pando_types::backup::BackupObject;
use pando_types::format::UnknownVersion;
use pando_types::request::Secret;
use pando_types::{Format, FormatVersion, codec};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};
use ring::rand::{SecureRandom, SystemRandom};

const VERSION: &FormatVersion = Format::BackupObject.only();
const ID_BYTES: usize = 8;
const SALT_BYTES: usize = 32;

/// Why an object cannot be read. The text follows the object's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ObjectFault {
    #[error("is missing")]
    Missing,
    #[error("is damaged")]
    Damaged,
    #[error("is damaged, or was written with another token")]
    OtherToken,
    #[error("is damaged, or needs a later Pando (it has format version {})", .0.number)]
    TooNew(UnknownVersion),
}

#[derive(Clone)]
pub(crate) struct BackupKey(hmac::Key);

pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel gives random bytes");
    bytes
}

impl BackupKey {
    pub fn new(token: &Secret, cluster: &str) -> BackupKey {
        let purpose = hmac::Key::new(HMAC_SHA256, format!("pando backup {cluster}").as_bytes());
        BackupKey(hmac::Key::new(HMAC_SHA256, hmac::sign(&purpose, token.0.as_bytes()).as_ref()))
    }

    /// Tells keys apart, and is no secret.
    pub fn id(&self) -> [u8; ID_BYTES] {
        *hmac::sign(&self.0, b"id").as_ref().first_chunk().expect("a hash is longer than an id")
    }

    fn cipher(&self, salt: &[u8; SALT_BYTES]) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, hmac::sign(&self.0, salt).as_ref());
        LessSafeKey::new(key.expect("the hash has the length of a key"))
    }

    /// The parts of the stored object.
    pub fn seal(&self, name: &str, object: &BackupObject) -> Vec<Bytes> {
        let salt = random_bytes();
        let head = [&[VERSION.number][..], &self.id(), &salt].concat();
        let mut content = codec::encode(VERSION, object);
        let sealed = self.cipher(&salt).seal_in_place_append_tag(nonce(), Aad::from(name), &mut content);
        sealed.expect("an object is far below the cipher's limit");
        vec![head.into(), content.into()]
    }

    pub fn open(&self, name: &str, stored: &[u8]) -> Result<BackupObject, ObjectFault> {
        let (version, rest) = stored.split_first().ok_or(ObjectFault::Damaged)?;
        Format::BackupObject.version(*version).map_err(ObjectFault::TooNew)?;
        let (id, rest) = rest.split_first_chunk().ok_or(ObjectFault::Damaged)?;
        let (salt, rest) = rest.split_first_chunk().ok_or(ObjectFault::Damaged)?;
        let mut content = rest.to_vec();
        match self.cipher(salt).open_in_place(nonce(), Aad::from(name), &mut content) {
            Ok(content) => codec::decode(Format::BackupObject, content).map_err(|_| ObjectFault::Damaged),
            Err(_) if *id == self.id() => Err(ObjectFault::Damaged),
            Err(_) => Err(ObjectFault::OtherToken),
        }
    }
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_opens_only_whole_and_with_its_own_name_token_and_cluster() {
        let key = |token: &str, cluster| BackupKey::new(&Secret(token.into()), cluster);
        let own = key("t", "c");
        let object = BackupObject::Image(vec!["a file's name".into()]);
        let stored = own.seal("a", &object).concat();
        assert!(!stored.windows(6).any(|part| part == b"file's"));
        assert_ne!(stored, own.seal("a", &object).concat());
        assert_eq!(own.open("a", &stored), Ok(object));
        assert_eq!(own.open("b", &stored), Err(ObjectFault::Damaged));
        assert_eq!(key("u", "c").open("a", &stored), Err(ObjectFault::OtherToken));
        assert_eq!(key("t", "d").open("a", &stored), Err(ObjectFault::OtherToken));
        for at in 0..stored.len() {
            let mut flipped = stored.clone();
            flipped[at] ^= 1;
            assert_eq!(own.open("a", &flipped).is_ok(), (1..=ID_BYTES).contains(&at));
            assert!(own.open("a", &stored[..at]).is_err());
        }
    }
}
