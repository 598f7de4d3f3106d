//! Reads of one inode, live or in a snapshot, and their answers.
//!
//! Invariant: a live read sees every change that was acknowledged before the read was sent.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Answer, Ask, Copies, ReadCopies, Request, Response};
use crate::attr::{Attr, FileKind};
use crate::epoch::Generation;
use crate::extent::Extent;
use crate::fragments::Fragments;
use crate::ids::InodeId;
use crate::name::{FileName, XattrName};
use crate::uses::{UseKey, UseRecord};

/// A query together with the inode that it is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeRead<Q = Query> {
    pub inode: InodeId,
    /// Reads the state at the end of this generation instead of the live state.
    pub snapshot: Option<Generation>,
    pub query: Q,
}

impl InodeRead {
    /// Whether a follower may answer. It can be ahead of its leader's applied state, so it answers
    /// only where no change is in progress: in snapshots, and under leases.
    pub fn is_for_any_replica(&self) -> bool {
        self.snapshot.is_some() || matches!(self.query, Query::ReadCopies(_))
    }
}

/// A query that knows the type of its answer.
pub trait InodeQuery: Into<Query> {
    type Answer: Answer;

    /// Converts the answer to this query to the wire form.
    fn respond(&self, answer: Self::Answer) -> Response {
        answer.into_response()
    }

    /// The request that runs this query on a live inode.
    fn of(self, inode: InodeId) -> InodeRead<Self> {
        InodeRead { inode, snapshot: None, query: self }
    }

    /// The request that runs this query on an inode as it was at the end of `generation`.
    fn in_snapshot(self, generation: Generation, inode: InodeId) -> InodeRead<Self> {
        InodeRead { inode, snapshot: Some(generation), query: self }
    }
}

impl<Q: Into<Query>> From<InodeRead<Q>> for Request {
    fn from(InodeRead { inode, snapshot, query }: InodeRead<Q>) -> Request {
        Request::Read(InodeRead { inode, snapshot, query: query.into() })
    }
}

impl<Q: InodeQuery> Ask for InodeRead<Q> {
    type Answer = Q::Answer;
}

/// Declares [`Query`], and the answer of each query.
macro_rules! queries {
    ($($query:ident => $answer:ty,)*) => {
        /// Any query about one inode.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Query {
            $($query($query),)*
        }

        $(impl From<$query> for Query {
            fn from(query: $query) -> Query {
                Query::$query(query)
            }
        }

        impl InodeQuery for $query {
            type Answer = $answer;
        })*
    };
}

queries! {
    Lookup => Located,
    GetAttr => Partial<Attr>,
    ReadContent => Content,
    ReadDir => Partial<DirectoryPage>,
    ReadLink => Vec<u8>,
    GetXattr => Vec<u8>,
    ListXattr => Vec<XattrName>,
    ReadParent => InodeRef,
    ReadProjectId => crate::project::ProjectId,
    ReadNames => Vec<NameRead>,
    ReadLogged => LoggedBytes,
    ReadCopies => Copies,
    ReadUses => Vec<(UseKey, UseRecord)>,
    ReadSharedBytes => SharedBytes,
}

/// Looks a name up in a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lookup {
    pub name: FileName,
    /// If the fragment is gone, the answer is a map without fragments, and not ENOENT.
    #[serde(with = "crate::codec::Since::<3>")]
    pub in_fragment: bool,
}

/// Reads the attributes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetAttr;

/// Reads the attributes and a page of the extents of a regular file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadContent {
    /// Extents that end at or before this byte are left out.
    pub offset: u64,
}

/// Reads bytes of a file that lie in one extent of a logged segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLogged {
    pub part: Extent,
}

/// The answer to [`ReadLogged`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoggedBytes {
    /// The bytes, verified by their checksums.
    Found(Bytes),
    /// The store has the segment.
    Stored,
    /// The file has other extents by now.
    Moved,
}

/// Reads one list of uses of this directory, and then of others. An answer with
/// [`crate::limits::USES_PER_PAGE_MAX`] records may not have all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadUses {
    /// In the same slot; at most [`crate::limits::NOTES_PER_COMMAND_MAX`].
    pub others: Vec<InodeId>,
    /// As in [`UseKey`].
    pub list: u64,
    /// The first entry that is wanted of the first directory.
    pub from: u64,
}

/// Reads how many bytes of a file its clones would keep.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadSharedBytes;

/// The answer to [`ReadSharedBytes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedBytes(pub u64);

/// Reads a page of a directory in name order, without `.` and `..`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadDir {
    /// The page starts after this name.
    pub after: Option<FileName>,
    /// Whether the entries include attributes.
    pub plus: bool,
    /// The most entries to return, up to [`crate::limits::DIR_ENTRIES_PER_PAGE_MAX`].
    pub limit: u32,
}

/// Reads the target of a symbolic link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLink;

/// Reads the value of an extended attribute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetXattr {
    pub name: XattrName,
}

/// Lists the names of the extended attributes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListXattr;

/// Reads the parent (`..`) of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadParent;

/// Reads the id of the innermost project that contains an inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadProjectId;

/// Looks many names up in a directory, and reads what a caller would ask for next.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReadNames {
    /// At most [`crate::limits::NAMES_PER_READ_MAX`].
    pub names: Vec<FileName>,
    /// Read the content maps of regular files.
    pub content: bool,
    /// Read this extended attribute.
    pub xattr: Option<XattrName>,
}

/// The answer to [`ReadNames`] for one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NameRead {
    Absent,
    Found(Box<NamedInode>),
    /// The name needs requests of its own: another shard is involved, or the answer is full.
    Skipped,
}

/// An inode that [`ReadNames`] has found. All parts are of one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedInode {
    pub attr: Attr,
    /// The inode has no extended attributes.
    pub is_plain: bool,
    pub xattr: Option<Vec<u8>>,
    /// The first page of a regular file's content map.
    pub content: Option<Content>,
}

/// The answer to [`Lookup`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Located {
    Inode(InodeRef),
    /// The directory is fragmented, and the name belongs to one of these fragments.
    Fragmented(Fragments),
}

/// An inode that a read has led to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum InodeRef {
    /// The answering shard has all its attributes.
    Here(Attr),
    /// Its attributes need a [`GetAttr`]: it is in another shard, or is a fragmented directory.
    Elsewhere(InodeId),
}

impl InodeRef {
    pub fn id(&self) -> InodeId {
        match self {
            InodeRef::Here(attr) => attr.inode,
            InodeRef::Elsewhere(inode) => *inode,
        }
    }
}

/// An answer that is incomplete if the inode is a fragmented directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partial<T> {
    /// The attributes or names that the inode itself holds.
    pub own: T,
    /// The fragments that hold the rest.
    pub fragments: Option<Fragments>,
}

impl<T> Partial<T> {
    /// An answer without fragments.
    pub fn whole(own: T) -> Partial<T> {
        Partial { own, fragments: None }
    }
}

/// The location of a file's bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The attributes, read atomically with the extents.
    pub attr: Attr,
    /// The bytes from offset 0, except where an extent covers them. Bytes in neither are zero.
    #[serde(with = "serde_bytes")]
    pub inline: Vec<u8>,
    /// At most [`crate::limits::EXTENTS_PER_PAGE_MAX`], ascending, without overlap.
    pub extents: Vec<Extent>,
    /// There are more extents after the last.
    pub more: bool,
}

/// A page of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryPage {
    /// In name order.
    pub entries: Vec<DirectoryEntry>,
    /// There are no names after the last entry.
    pub end: bool,
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryEntry {
    pub name: FileName,
    pub inode: InodeId,
    pub kind: FileKind,
    /// The attributes, if they were requested and the directory's shard has all of them.
    pub attr: Option<Attr>,
    /// The inode has no extended attributes, and therefore no ACL. Set only together with `attr`.
    pub is_plain: bool,
}
