//! Converts the stored [`Reply`] of a command to the type that its caller expects.
//!
//! Only this file handles a reply of the wrong type.

use std::ops::Range;

use pando_types::file_lock::LockReply;
use pando_types::{Attr, Errno, FsError, InodeId, Reply};

/// The result of `Meta::unlink`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unlinked {
    /// The inode that lost a name.
    pub inode: InodeId,
    /// The inode has no name left and is kept until `Meta::release_orphans`.
    pub held: bool,
}

/// The result of `Meta::rename`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renamed {
    /// The moved inode.
    pub inode: InodeId,
    /// The inode that had the new name before, if any.
    pub replaced: Option<InodeId>,
    /// The replaced inode has no name left and is kept until `Meta::release_orphans`.
    pub held: bool,
}

/// The result of [`pando_types::Command::CreateDelegated`].
pub(crate) struct CreatedDirectory {
    pub(crate) attr: Attr,
    pub(crate) is_delegated: bool,
}

/// The result of cloning a batch of files.
#[derive(PartialEq, Eq)]
pub(crate) enum CloneOutcome {
    Cloned,
    /// Nothing was cloned, because the target directory is fragmented.
    Fragmented,
}

/// A type that the reply to a command converts to.
pub(crate) trait FromReply: Sized {
    fn from_reply(reply: Reply) -> Result<Self, FsError>;
}

impl FromReply for Reply {
    fn from_reply(reply: Reply) -> Result<Reply, FsError> {
        Ok(reply)
    }
}

/// Implements [`FromReply`] for each type, from the replies that it accepts.
macro_rules! conversions {
    ($($result:ty { $($reply:pat => $value:expr),+ $(,)? })*) => {
        $(impl FromReply for $result {
            fn from_reply(reply: Reply) -> Result<Self, FsError> {
                match reply {
                    $($reply => Ok($value),)+
                    other => Err(wrong_type(&other)),
                }
            }
        })*
    };
}

conversions! {
    () { Reply::Done => () }
    Attr { Reply::Inode(attr) => attr }
    (Attr, pando_types::Timestamp) { Reply::Adopted(attr, time) => (attr, time) }
    Option<Attr> { Reply::Inode(attr) => Some(attr), Reply::Done => None }
    Unlinked { Reply::Unlinked { inode, held } => Unlinked { inode, held } }
    Renamed { Reply::Renamed { inode, replaced, held } => Renamed { inode, replaced, held } }
    Vec<Result<Attr, Errno>> { Reply::Committed(results) => results }
    Vec<Reply> { Reply::Delivered(replies) => replies }
    Range<u64> { Reply::Reserved { first, count } => first.0..first.0 + u64::from(count) }
    LockReply { Reply::Lock(reply) => reply }
    CloneOutcome { Reply::Cloned(_) => CloneOutcome::Cloned, Reply::Fragmented(..) => CloneOutcome::Fragmented }
    CreatedDirectory {
        Reply::Delegated(attr) => CreatedDirectory { attr, is_delegated: true },
        Reply::Inode(attr) => CreatedDirectory { attr, is_delegated: false },
    }
}

fn wrong_type(reply: &Reply) -> FsError {
    let text = format!("{reply:?}");
    FsError::bug(format!("the metadata server sent a reply of the wrong type: {text:.200}"))
}
