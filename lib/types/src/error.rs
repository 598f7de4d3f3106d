//! Errors on the wire, and the errno that a system call reports for each.

use serde::{Deserialize, Serialize};

use crate::ids::ShardId;
use crate::shard_map::ShardMap;

/// A Linux errno value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Errno(pub i32);

macro_rules! errnos {
    ($($name:ident = $value:literal),+ $(,)?) => {
        #[allow(missing_docs)]
        impl Errno {
            $(pub const $name: Errno = Errno($value);)+
        }

        impl std::fmt::Debug for Errno {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                match self.0 {
                    $($value => f.write_str(stringify!($name)),)+
                    other => write!(f, "errno {other}"),
                }
            }
        }
    };
}

// Linux, generic ABI (x86_64, aarch64): asm-generic/errno-base.h and errno.h.
errnos! {
    EPERM = 1, ENOENT = 2, EINTR = 4, EIO = 5, ENXIO = 6, E2BIG = 7, EBADF = 9, EAGAIN = 11, ENOMEM = 12, EACCES = 13,
    EBUSY = 16, EEXIST = 17, EXDEV = 18, ENODEV = 19, ENOTDIR = 20, EISDIR = 21, EINVAL = 22, ENFILE = 23, ENOTTY = 25, ETXTBSY = 26,
    EFBIG = 27, ENOSPC = 28, EROFS = 30, EMLINK = 31, ERANGE = 34, EDEADLK = 35, ENAMETOOLONG = 36, ENOLCK = 37, ENOSYS = 38, ENOTEMPTY = 39,
    ELOOP = 40, ENODATA = 61, EPROTO = 71, EOVERFLOW = 75, EOPNOTSUPP = 95, ESHUTDOWN = 108, ETIMEDOUT = 110,
    EREMCHG = 78, EHOSTDOWN = 112, ESTALE = 116, EDQUOT = 122,
    ECANCELED = 125, EKEYREVOKED = 128,
}

impl std::fmt::Display for Errno {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:?}")
    }
}

impl std::error::Error for Errno {}

/// What a caller should do about an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The request cannot be granted; report the errno.
    User,
    /// Send the request again, routed by this newer map.
    Redirect(Box<ShardMap>),
    /// Over a limit: wait this many milliseconds, then retry.
    Throttled(u64),
    /// No leader, starting or stopping: retry with backoff.
    Unavailable,
    /// The session has ended: open a new one; unfinished operations are lost.
    Stale,
    /// Stored data is damaged; reading it again will not help.
    Corrupt,
    /// A defect of Pando; the detail belongs in a report.
    Bug,
    /// The server belongs to another cluster: try other servers.
    OtherCluster,
}

/// An error on the wire and at every crate's edge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{detail} ({errno})")]
pub struct FsError {
    /// How the caller should react.
    pub kind: ErrorKind,
    /// The errno that a system call reports if the caller gives up.
    pub errno: Errno,
    /// A sentence for a person, without secrets.
    pub detail: String,
}

const NO_MAJORITY: &str = " has no majority; `pando status` shows which nodes to start";

impl FsError {
    /// A refusal that needs no explanation beyond its errno.
    pub fn user(errno: Errno) -> FsError {
        FsError { kind: ErrorKind::User, errno, detail: "the request was refused".into() }
    }

    /// A temporary failure: the caller retries, possibly on another node.
    pub fn unavailable(detail: impl Into<String>) -> FsError {
        FsError { kind: ErrorKind::Unavailable, errno: Errno::EIO, detail: detail.into() }
    }

    /// A node's program is too old or too new for the caller or its cluster. The node is alive, and
    /// another node may answer.
    pub fn incompatible(detail: impl Into<String>) -> FsError {
        FsError { kind: ErrorKind::Unavailable, errno: Errno::EPROTO, detail: detail.into() }
    }

    /// Whether this is an [`FsError::incompatible`].
    pub fn is_incompatible(&self) -> bool {
        self.errno == Errno::EPROTO
    }

    /// The request needs a shard that has been without a majority for longer than an election.
    pub fn shard_down(shard: ShardId) -> FsError {
        let detail = format!("shard {shard}{NO_MAJORITY}");
        FsError { kind: ErrorKind::Unavailable, errno: Errno::EHOSTDOWN, detail }
    }

    /// Whether this is an [`FsError::shard_down`].
    pub fn is_shard_down(&self) -> bool {
        self.errno == Errno::EHOSTDOWN
    }

    /// The sentence of an [`FsError::shard_down`], also if this error only quotes it.
    pub fn quoted_outage(&self) -> Option<&str> {
        let middle = self.detail.find(NO_MAJORITY)?;
        let start = self.detail[..middle].rfind("shard ")?;
        Some(&self.detail[start..middle + NO_MAJORITY.len()])
    }

    /// The request names a shard that a merge has replaced.
    pub fn shard_merged(shard: ShardId) -> FsError {
        let detail = format!("shard {shard} has been merged meanwhile; try again");
        FsError { kind: ErrorKind::Unavailable, errno: Errno::EREMCHG, detail }
    }

    /// Whether this is an [`FsError::shard_merged`].
    pub fn is_shard_merged(&self) -> bool {
        self.errno == Errno::EREMCHG
    }

    /// A limit or a long preparation delays the request, and this attempt has had no effect. The
    /// client repeats it after `retry_after_ms`, without a deadline, and logs `detail` meanwhile.
    pub fn held_back(retry_after_ms: u64, detail: impl Into<String>) -> FsError {
        FsError { kind: ErrorKind::Throttled(retry_after_ms), errno: Errno::EAGAIN, detail: detail.into() }
    }

    /// Whether this is an [`FsError::held_back`]. Other throttled calls end at their deadline.
    pub fn is_held_back(&self) -> bool {
        matches!(self.kind, ErrorKind::Throttled(_)) && self.errno == Errno::EAGAIN
    }

    /// The client's session has ended.
    pub fn stale(detail: impl Into<String>) -> FsError {
        FsError { kind: ErrorKind::Stale, errno: Errno::ESTALE, detail: detail.into() }
    }

    /// Stored bytes are damaged.
    pub fn corrupt(detail: impl Into<String>) -> FsError {
        FsError { kind: ErrorKind::Corrupt, errno: Errno::EIO, detail: detail.into() }
    }

    /// A broken invariant of Pando itself.
    pub fn bug(detail: impl Into<String>) -> FsError {
        FsError { kind: ErrorKind::Bug, errno: Errno::EIO, detail: detail.into() }
    }
}

impl From<Errno> for FsError {
    fn from(errno: Errno) -> FsError {
        FsError::user(errno)
    }
}
