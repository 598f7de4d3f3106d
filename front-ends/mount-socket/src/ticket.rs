//! The ticket that a mount gives in the attribute `system.pando.socket` of a directory.
//!
//! Any process on the host can connect to an abstract socket, also one that cannot reach the mount.
//! A ticket proves that the kernel has let its user reach one directory, and it opens only the tree
//! below that directory. It is worthless to another user, after a few minutes, and after the mount
//! has ended.

use std::fmt;
use std::time::SystemTime;

use pando_types::InodeId;
use ring::hmac;

/// The version of the ticket and of the messages.
const VERSION: &str = "1";
/// A ticket is valid in the period in which it was issued, and in the next.
const PERIOD_SECONDS: u64 = 600;

/// The address of a mount's socket, and the right to use it. Format: `1 ADDRESS UID INODE PROOF`.
#[derive(Clone, PartialEq, Eq)]
pub struct SocketTicket {
    /// The socket's name in the abstract namespace.
    pub(crate) address: String,
    /// The user of the mount process.
    pub(crate) listener_uid: u32,
    pub(crate) root: InodeId,
    proof: Vec<u8>,
}

impl SocketTicket {
    pub(crate) fn issue(key: &hmac::Key, address: &str, root: InodeId, uid: u32) -> SocketTicket {
        let proof = hmac::sign(key, &claim(root, uid, 0)).as_ref().to_vec();
        SocketTicket { address: address.into(), listener_uid: nix::unistd::geteuid().as_raw(), root, proof }
    }

    pub(crate) fn is_valid_for(&self, key: &hmac::Key, uid: u32) -> bool {
        (0..2).any(|age| hmac::verify(key, &claim(self.root, uid, age), &self.proof).is_ok())
    }

    /// `None` for a text that is no ticket of this version.
    pub fn parse(text: &str) -> Option<SocketTicket> {
        let [VERSION, address, uid, root, proof] = text.split(' ').collect::<Vec<_>>()[..] else { return None };
        let byte = |at| u8::from_str_radix(proof.get(at..at + 2)?, 16).ok();
        let proof = (0..proof.len()).step_by(2).map(byte).collect::<Option<_>>()?;
        let (listener_uid, root) = (uid.parse().ok()?, InodeId(root.parse().ok()?));
        Some(SocketTicket { address: address.into(), listener_uid, root, proof })
    }
}

impl fmt::Display for SocketTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{VERSION} {} {} {} ", self.address, self.listener_uid, self.root.0)?;
        self.proof.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// What the proof of a ticket from `age` periods ago covers.
fn claim(root: InodeId, uid: u32, age: u64) -> Vec<u8> {
    let period = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / PERIOD_SECONDS;
    [&root.0.to_le_bytes()[..], &uid.to_le_bytes(), &period.wrapping_sub(age).to_le_bytes()].concat()
}
