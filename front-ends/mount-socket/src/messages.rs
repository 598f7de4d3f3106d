//! The messages on the socket. Each is its length in four bytes, little-endian, and its postcard
//! encoding.
//!
//! Invariant: a new message goes at the end, and an older mount closes the connection at it. Any
//! other change of a message raises the version in the ticket (`ticket.rs`).

pub(crate) mod questions;

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;

use pando_client::path::Shortcut;
use pando_types::level::FeatureLevel;
use pando_types::request::DirectoryPage;
use pando_types::{Attr, FileKind};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use self::questions::MountCertificates;
use crate::limits::{DIRECTORIES_PER_REQUEST_MAX, PATHS_PER_REQUEST_MAX};

/// The attributes of a file, as stat(2) has them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStatus {
    /// The kind and the permissions.
    pub mode: u32,
    pub inode: u64,
    pub links: u64,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    pub mtime_ns: i64,
    pub ctime_ns: i64,
}

/// A part of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathRange {
    pub path: ByteBuf,
    pub offset: u64,
    /// The range ends earlier at the end of the file.
    pub length: u64,
}

/// A directory, and the name after which its listing continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingStart {
    pub path: ByteBuf,
    pub after: Option<ByteBuf>,
}

/// Entries of a directory in the order of their names. Symlinks are not followed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPage {
    pub entries: Vec<(ByteBuf, FileStatus)>,
    pub is_last: bool,
}

/// What a caller sends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SocketRequest {
    /// The first message: the text of a ticket. The answer is one byte with the shared memory.
    Hello(String),
    Stat(Vec<ByteBuf>),
    Read(Vec<PathRange>),
    /// The caller has copied the bytes of the last answer, and wants the next ranges of its read.
    More,
    List(Vec<ListingStart>),
    Certificates,
    /// With the newest level that the caller knows.
    Status(FeatureLevel),
    /// The last request of a connection. Data Insight defines it, and the bytes that answer it.
    Query(ByteBuf),
}

/// What the mount answers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SocketAnswer {
    Stat(Vec<Shortcut<FileStatus>>),
    /// The lengths of the next ranges. Their bytes follow each other in the shared memory.
    Read(Vec<Shortcut<u32>>),
    List(Vec<Shortcut<ListedPage>>),
    Certificates(MountCertificates),
    /// A [`questions::StatusAnswer`] with the fields of this level.
    Status(FeatureLevel, ByteBuf),
}

impl SocketRequest {
    /// Decodes a message without its length, and checks its limits.
    pub fn decode(bytes: &[u8]) -> io::Result<SocketRequest> {
        let request = decode(bytes)?;
        let is_within_limits = match &request {
            SocketRequest::Hello(_) | SocketRequest::More => true,
            SocketRequest::Certificates | SocketRequest::Status(_) | SocketRequest::Query(_) => true,
            SocketRequest::Stat(paths) => paths.len() <= PATHS_PER_REQUEST_MAX,
            SocketRequest::Read(ranges) => ranges.len() <= PATHS_PER_REQUEST_MAX,
            SocketRequest::List(starts) => starts.len() <= DIRECTORIES_PER_REQUEST_MAX,
        };
        if is_within_limits { Ok(request) } else { Err(violation("a request has too many paths")) }
    }

    /// The message with its length.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        encode(self)
    }
}

pub(crate) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; 4];
    postcard::to_extend(message, &mut frame).map_err(io::Error::other)?;
    let length = u32::try_from(frame.len() - 4).map_err(io::Error::other)?;
    frame[..4].copy_from_slice(&length.to_le_bytes());
    Ok(frame)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(|_| violation("a message cannot be decoded"))
}

/// A buffer for the message that has this header.
pub(crate) fn buffer_for(header: [u8; 4], bytes_max: usize) -> io::Result<Vec<u8>> {
    let length = u32::from_le_bytes(header) as usize;
    if length <= bytes_max { Ok(vec![0; length]) } else { Err(violation("a message is too long")) }
}

pub(crate) fn violation(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

impl From<&Attr> for FileStatus {
    fn from(attr: &Attr) -> FileStatus {
        let kind = match attr.kind {
            FileKind::File => libc::S_IFREG,
            FileKind::Directory => libc::S_IFDIR,
            FileKind::Symlink => libc::S_IFLNK,
            FileKind::Fifo => libc::S_IFIFO,
            FileKind::Socket => libc::S_IFSOCK,
            FileKind::CharDevice => libc::S_IFCHR,
            FileKind::BlockDevice => libc::S_IFBLK,
        };
        FileStatus {
            mode: kind | attr.mode,
            inode: attr.inode.0,
            links: attr.nlink.into(),
            uid: attr.uid,
            gid: attr.gid,
            size: attr.size,
            mtime_ns: attr.mtime.0,
            ctime_ns: attr.ctime.0,
        }
    }
}

impl From<&Metadata> for FileStatus {
    fn from(metadata: &Metadata) -> FileStatus {
        let nanoseconds = |seconds: i64, rest: i64| seconds.saturating_mul(1_000_000_000).saturating_add(rest);
        FileStatus {
            mode: metadata.mode(),
            inode: metadata.ino(),
            links: metadata.nlink(),
            uid: metadata.uid(),
            gid: metadata.gid(),
            size: metadata.size(),
            mtime_ns: nanoseconds(metadata.mtime(), metadata.mtime_nsec()),
            ctime_ns: nanoseconds(metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

impl From<DirectoryPage> for ListedPage {
    /// Leaves out the entries that have no attributes.
    fn from(page: DirectoryPage) -> ListedPage {
        let entries = page
            .entries
            .iter()
            .filter_map(|entry| Some((ByteBuf::from(entry.name.as_bytes()), FileStatus::from(entry.attr.as_ref()?))));
        ListedPage { entries: entries.collect(), is_last: page.end }
    }
}
