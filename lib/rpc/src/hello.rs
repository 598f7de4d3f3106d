//! The first bytes on a connection, by which two programs agree on a version of messages.
//!
//! ```text
//! hello          "PANDO\0" | version u16 BE
//! introduction   length of the rest u8 | oldest, newest message version u8 | release 3 x u16 BE
//!                and from a client: length u8 | tenant | length u8 | host name
//! ```
//! The client sends its hello, the server its hello and introduction, the client its introduction.
//! A program of another hello version thus leaves no byte unread, and gets the other's hello.
//! Invariant: a later release may only add bytes at the end of the introduction, which are ignored.

use pando_types::caller::Peer;
use pando_types::limits::HOST_NAME_BYTES_MAX;
use pando_types::project::TenantName;
use pando_types::{Format, FormatVersion, Release};

pub(crate) const HELLO_BYTES: usize = 8;
pub(crate) const VERSION: u16 = Format::Hello.only().number as u16;
/// The hello version of release 0.1.0.
const VERSION_OF_FIRST_RELEASE: u16 = 3;
/// The versions and the release in an introduction.
const VERSIONS_BYTES: usize = 8;
const MAGIC: &[u8; 6] = b"PANDO\0";

/// The hello that this program sends.
pub(crate) fn hello() -> [u8; HELLO_BYTES] {
    let mut bytes = [0; HELLO_BYTES];
    bytes[..MAGIC.len()].copy_from_slice(MAGIC);
    bytes[MAGIC.len()..].copy_from_slice(&VERSION.to_be_bytes());
    bytes
}

/// The version in the other side's hello. `None` if the bytes are not a hello.
pub(crate) fn read_hello(bytes: &[u8; HELLO_BYTES]) -> Option<u16> {
    bytes.strip_prefix(MAGIC)?.try_into().ok().map(u16::from_be_bytes)
}

/// Whether the bytes start a TLS handshake or alert, of versions 1.0 to 1.3.
pub(crate) fn is_tls(bytes: &[u8]) -> bool {
    matches!(bytes, [0x15 | 0x16, 3, ..])
}

/// Why a program with another hello version is refused. The sentence lacks its subject.
pub(crate) fn other_version(theirs: u16) -> String {
    match theirs {
        VERSION_OF_FIRST_RELEASE => mismatch("Pando 0.1.0", true),
        _ => mismatch(&format!("a Pando with rpc version {theirs}"), theirs < VERSION),
    }
}

fn mismatch(program: &str, is_older: bool) -> String {
    let (ours, older) = (Release::CURRENT, if is_older { "there" } else { "here" });
    format!("runs {program}, which cannot work with Pando {ours}; upgrade Pando {older}")
}

/// A program's statement of its release and of the versions of messages that it knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Introduction {
    pub oldest: u8,
    pub newest: u8,
    pub release: Release,
}

impl Introduction {
    /// The introduction of this program.
    pub const OWN: Introduction = Introduction {
        oldest: Format::Message.versions()[0].number,
        newest: Format::Message.newest().number,
        release: Release::CURRENT,
    };

    /// The bytes, with their length.
    pub fn encode(self) -> Vec<u8> {
        let Release(major, minor, patch) = self.release;
        let fields = [[self.oldest, self.newest], major.to_be_bytes(), minor.to_be_bytes(), patch.to_be_bytes()];
        [&[fields.as_flattened().len() as u8], fields.as_flattened()].concat()
    }

    /// Reads the bytes after the length.
    pub fn decode(bytes: &[u8]) -> Option<Introduction> {
        let ([[oldest, newest], major, minor, patch, ..], _) = bytes.as_chunks::<2>() else { return None };
        let [major, minor, patch] = [*major, *minor, *patch].map(u16::from_be_bytes);
        Some(Introduction { oldest: *oldest, newest: *newest, release: Release(major, minor, patch) })
    }

    /// The newest version of messages that the other program and this one know. The error is a
    /// sentence without its subject.
    pub fn common_version(self) -> Result<&'static FormatVersion, String> {
        let mut known = Format::Message.versions().iter().rev();
        known
            .find(|version| (self.oldest..=self.newest).contains(&version.number))
            .ok_or_else(|| mismatch(&format!("Pando {}", self.release), self.newest < Introduction::OWN.oldest))
    }
}

/// This process as a peer that states `tenant`.
pub(crate) fn own_peer(tenant: Option<TenantName>) -> Peer {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    Peer { host: short_host_name(host.trim()), tenant, ..Peer::default() }
}

fn short_host_name(host: &str) -> String {
    host[..host.floor_char_boundary(HOST_NAME_BYTES_MAX)].to_owned()
}

/// The introduction of this program as a client, with its length.
pub(crate) fn client_introduction(peer: &Peer) -> Vec<u8> {
    let mut bytes = Introduction::OWN.encode();
    for text in [peer.tenant.as_ref().map_or("", TenantName::as_str), &peer.host] {
        bytes.push(text.len() as u8);
        bytes.extend_from_slice(text.as_bytes());
    }
    bytes[0] = (bytes.len() - 1) as u8;
    bytes
}

/// The tenant and the host in a client's introduction. `None` if they are malformed.
pub(crate) fn read_peer(introduction: &[u8]) -> Option<Peer> {
    let mut rest = introduction.get(VERSIONS_BYTES..)?;
    let mut text = || {
        let length = rest.split_off_first().copied().unwrap_or(0);
        str::from_utf8(rest.split_off(..usize::from(length))?).ok()
    };
    let (tenant, host) = (text()?, text()?);
    let tenant = if tenant.is_empty() { None } else { Some(tenant.parse().ok()?) };
    Some(Peer { host: short_host_name(host), tenant, ..Peer::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_is_recognized_by_its_magic() {
        assert_eq!(read_hello(&hello()), Some(VERSION));
        assert_eq!(read_hello(b"GET / HT"), None);
        assert!(is_tls(&[0x16, 3, 1, 0]) && !is_tls(&hello()) && !is_tls(b"GET / HT"));
    }

    #[test]
    fn introduction_matches_its_golden_bytes_and_may_grow() {
        let introduction = Introduction { oldest: 2, newest: 2, release: Release(0, 2, 0) };
        let golden = Format::Hello.only().golden;
        assert_eq!([&hello()[..], &introduction.encode()].concat(), golden);
        let fields = &golden[HELLO_BYTES + 1..];
        assert_eq!(Introduction::decode(&[fields, b"later"].concat()), Some(introduction));
        assert_eq!(Introduction::decode(&fields[..fields.len() - 1]), None);
    }

    #[test]
    fn newest_common_version_is_chosen_or_the_older_side_is_named() {
        let Introduction { oldest, newest, .. } = Introduction::OWN;
        let common = |oldest, newest| Introduction { oldest, newest, release: Release(7, 8, 9) }.common_version();
        assert_eq!(common(0, u8::MAX).unwrap().number, newest);
        assert_eq!(common(0, oldest).unwrap().number, oldest);
        assert!(common(newest + 1, u8::MAX).unwrap_err().ends_with("upgrade Pando here"));
        assert!(common(0, oldest - 1).unwrap_err().ends_with("upgrade Pando there"));
    }

    #[test]
    fn client_states_its_tenant_and_a_malformed_one_is_not_ignored() {
        let peer = Peer { host: "h".into(), tenant: "red".parse().ok(), ..Peer::default() };
        let bytes = client_introduction(&peer);
        assert_eq!(bytes[1 + VERSIONS_BYTES..], *b"\x03red\x01h");
        assert_eq!(read_peer(&[&bytes[1..], b"later"].concat()), Some(peer));
        assert_eq!(read_peer(&[0; VERSIONS_BYTES]), Some(Peer::default()));
        for rest in [&b"\x03re"[..], b"\x03Red"] {
            assert_eq!(read_peer(&[&[0; VERSIONS_BYTES], rest].concat()), None);
        }
    }
}
