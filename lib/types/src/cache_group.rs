//! The members of a cache group, as the leader of shard 0 lists them.
//!
//! Not here: what members say to each other (`cache_group/message.rs`).

pub mod message;

use core::net::SocketAddr;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::SessionId;
use crate::withdrawn::CertificateId;

/// The leader answers a poll after this time, even if the list has not changed.
pub const POLL_WAIT: Duration = Duration::from_secs(4);
/// A member leaves the list if it has not polled for this long. One poll may be lost.
pub const MEMBER_TIMEOUT: Duration = Duration::from_secs(15);
/// The most sessions whose staged segments a member announces.
pub const STAGED_SESSIONS_PER_MEMBER_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 63;

/// The name of a group, which counts within one tenant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CacheGroupName(String);

impl CacheGroupName {
    pub fn is_valid(&self) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        (1..=NAME_BYTES_MAX).contains(&self.0.len()) && self.0.bytes().all(is_allowed)
    }
}

impl FromStr for CacheGroupName {
    type Err = String;

    fn from_str(text: &str) -> Result<CacheGroupName, String> {
        let name = CacheGroupName(text.trim().to_owned());
        if !name.is_valid() {
            return Err(format!("a cache group's name has 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` or `.`"));
        }
        Ok(name)
    }
}

impl fmt::Display for CacheGroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A random number that decides which pieces a member owns. Its cache folder keeps it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberId(pub u64);

/// What a member offers to the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberOffer {
    pub id: MemberId,
    /// A random number for each start of the member.
    pub process: u64,
    pub address: SocketAddr,
    /// Its weight as an owner. With 0 it owns nothing.
    pub capacity_bytes: u64,
    /// A hash of the rack's name.
    pub rack: u64,
    /// A hash of the machine's name.
    pub machine: u64,
    /// It keeps second copies of staged segments.
    pub takes_copies: bool,
    /// The sessions of which it may have staged segments.
    pub staged: Vec<SessionId>,
}

/// Names an entry of the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemberKey {
    Server(MemberId),
    /// All members that only read and have this certificate, such as the workers of a data loader.
    Readers(Option<CertificateId>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedMember {
    pub offer: Option<MemberOffer>,
    /// As [`crate::caller::Peer::certificate`].
    pub certificate: Option<CertificateId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberListVersion {
    /// The Raft term of the leader that keeps the list.
    pub term: u64,
    pub number: u64,
}

/// Keeps its sender in a group, and waits for a change of the list. EEXIST if another process has
/// taken the sender's id; ENOSPC if the tenant has too many members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollCacheGroup {
    pub group: CacheGroupName,
    pub offer: Option<MemberOffer>,
    /// `None` until the first answer.
    pub known: Option<MemberListVersion>,
    pub is_leaving: bool,
}

/// The entries that have changed since the known version. `None` is a member that has left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberChanges {
    pub version: MemberListVersion,
    pub entries: Vec<(MemberKey, Option<ListedMember>)>,
    /// The known version is of no use, so these are all entries.
    pub is_whole: bool,
    /// False while a new leader may not have heard from all members.
    pub is_settled: bool,
}
