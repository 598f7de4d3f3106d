//! Support for tests of open files: a fake metadata server, and pseudo-random numbers.
//!
//! The server applies commits as [`FileCommit`] specifies, with simpler code than the client's
//! content map. It panics on a commit that no client may send.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use pando_metaclient::BootInstant;
use pando_metaclient::Precondition;
use pando_metaclient::sent_commit::{CommitFate, CommitId, SentCommit};
use pando_segments::{Store, StoreConfig, StoreFaults, StoreRetryPolicy, Writer, format};
use pando_tasks::Supervisor;
use pando_types::command::{Commit, CommitContent, FileCommit, LoggedObject, SetTime};
use pando_types::limits::{EXTENTS_PER_COMMIT_MAX, FILES_PER_COMMIT_MAX, INLINE_BYTES_MAX};
use pando_types::request::{Content, LoggedBytes};
use pando_types::{
    Attr, Errno, Extent, FileKind, FileName, FsError, InodeId, OpId, Reply, SegmentId, SessionId, ShardId, Timestamp,
};

use crate::file::Files;
use crate::file::handle::{OpenMode, Opened};
use crate::file::metadata::{Committed, Metadata, OutgoingCommit};
use crate::file::receipt::{CommitReceipt, FileFate};
use crate::segments::metadata::SegmentMetadata;

/// Xorshift: the same seed gives the same test.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % limit.max(1)
    }

    pub(crate) fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(length + 8);
        while bytes.len() < length {
            bytes.extend_from_slice(&(self.below(u64::MAX) | 1 << 40).to_le_bytes());
        }
        bytes.truncate(length);
        bytes
    }
}

/// The start of a safetensors file with tensors of these sizes, and their places in that file.
pub(crate) fn safetensors_header(sizes: impl IntoIterator<Item = u64>) -> (Vec<u8>, Vec<Range<u64>>) {
    let mut tensors: Vec<Range<u64>> = Vec::new();
    for size in sizes {
        let start = tensors.last().map_or(0, |last| last.end);
        tensors.push(start..start + size);
    }
    let entry = |Range { start, end }: &Range<u64>| format!(r#""t{start}": {{"data_offsets": [{start}, {end}]}}"#);
    let header = format!("{{{}}}", Vec::from_iter(tensors.iter().map(entry)).join(", "));
    let start = [&(header.len() as u64).to_le_bytes()[..], header.as_bytes()].concat();
    let base = start.len() as u64;
    (start, tensors.into_iter().map(|tensor| base + tensor.start..base + tensor.end).collect())
}

/// Attributes of an empty file.
pub(crate) fn attr(inode: InodeId) -> Attr {
    let time = Timestamp(1);
    Attr {
        inode,
        kind: FileKind::File,
        mode: 0o644,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        allocated: 0,
        atime: time,
        mtime: time,
        ctime: time,
        version: 1,
    }
}

/// A file on the fake server.
#[derive(Clone)]
struct FakeFile {
    attr: Attr,
    inline: Vec<u8>,
    extents: Vec<Extent>,
}

/// A metadata server that keeps files in memory.
#[derive(Default)]
pub(crate) struct FakeServer {
    files: Mutex<HashMap<InodeId, FakeFile>>,
    sequence: AtomicU64,
    moves: AtomicU64,
    segments: Mutex<HashSet<SegmentId>>,
    pub(crate) commits: AtomicU64,
    pub(crate) pages: AtomicU64,
    pub(crate) released: Mutex<Vec<InodeId>>,
    /// One value for each coming commit that gets no answer: whether the commit is applied anyway.
    pub(crate) unanswered: Mutex<Vec<bool>>,
    /// The next commit gets no answer, and is applied just before its client asks about it.
    pub(crate) lacks_majority: AtomicBool,
    in_log: Mutex<HashMap<OpId, Commit>>,
    /// An unanswered commit without an entry has an unknown fate.
    pub(crate) fates: Mutex<HashMap<OpId, CommitFate>>,
    /// Questions about unanswered commits fail.
    pub(crate) hides_fates: AtomicBool,
    /// Commits fail before they are sent.
    pub(crate) is_down: AtomicBool,
    /// The segments so far belong to an ended session.
    pub(crate) has_expired: AtomicBool,
    /// Extents in one page; 0 is no limit.
    pub(crate) page: AtomicU64,
    /// The registered staging disks.
    pub(crate) staged: Mutex<BTreeMap<SessionId, String>>,
    /// The entries of the root directory.
    pub(crate) names: Mutex<HashMap<FileName, InodeId>>,
    pub(crate) takes_logged: AtomicBool,
    pub(crate) is_log_full: AtomicBool,
    logged: Mutex<HashMap<SegmentId, LoggedObject>>,
}

impl FakeServer {
    pub(crate) fn create(&self, inode: InodeId) -> Attr {
        let attr = attr(inode);
        let record = FakeFile { attr: attr.clone(), inline: Vec::new(), extents: Vec::new() };
        self.files.lock().unwrap().insert(inode, record);
        attr
    }

    pub(crate) fn attr(&self, inode: InodeId) -> Attr {
        self.files.lock().unwrap()[&inode].attr.clone()
    }

    pub(crate) fn set_mode(&self, inode: InodeId, mode: u32) {
        self.files.lock().unwrap().get_mut(&inode).unwrap().attr.mode = mode;
    }

    /// The segments that a file refers to.
    pub(crate) fn segments_of(&self, inode: InodeId) -> HashSet<SegmentId> {
        self.files.lock().unwrap()[&inode].extents.iter().map(|e| e.segment).collect()
    }

    pub(crate) fn inline_of(&self, inode: InodeId) -> Vec<u8> {
        self.files.lock().unwrap()[&inode].inline.clone()
    }

    /// Moves the extents of all logged segments into one stored segment.
    pub(crate) async fn move_logged(&self, store: &Store) {
        let mut extents = Vec::new();
        for (inode, file) in self.files.lock().unwrap().iter() {
            extents.extend(
                file.extents.iter().filter(|extent| extent.segment.is_logged()).map(|extent| (*inode, *extent)),
            );
        }
        extents.sort();
        if extents.is_empty() {
            return;
        }
        let mut writer = Writer::new();
        let offsets = Vec::from_iter(
            extents.iter().map(|(inode, from)| writer.push_slice(*inode, from.offset, &self.logged_part(*from))),
        );
        let segment = SegmentId { session: SessionId(2), sequence: self.moves.fetch_add(1, Ordering::Relaxed) };
        store.put(segment, writer.finish().0).await.unwrap();
        let mut files = self.files.lock().unwrap();
        for ((inode, from), segment_offset) in extents.into_iter().zip(offsets) {
            let unchanged = files.get_mut(&inode).unwrap().extents.iter_mut().find(|extent| **extent == from);
            unchanged.into_iter().for_each(|extent| *extent = Extent { segment, segment_offset, ..from });
        }
    }

    fn logged_part(&self, part: Extent) -> Vec<u8> {
        let object = &self.logged.lock().unwrap()[&part.segment];
        format::read_unsealed(&object.0, part.segment_offset..part.segment_offset + part.length).unwrap().to_vec()
    }

    fn apply_all(&self, commit: &Commit) -> Vec<Result<Attr, Errno>> {
        assert!(commit.files.len() <= FILES_PER_COMMIT_MAX && commit.segments.len() <= EXTENTS_PER_COMMIT_MAX);
        let mut known = self.segments.lock().unwrap();
        for segment in &commit.segments {
            assert!(known.insert(segment.id), "a segment is committed once");
        }
        let mut extents = 0;
        let mut files = self.files.lock().unwrap();
        let results = commit.files.iter().map(|file| {
            let all = file.content.extents();
            extents += all.len();
            assert!(all.windows(2).all(|w| w[0].end() <= w[1].offset), "ascending, no overlap");
            let end = match &file.content {
                CommitContent::Appended { from, length, .. } => from + length,
                _ => file.size,
            };
            for extent in all {
                let segment = commit.segments.iter().find(|s| s.id == extent.segment).expect("a segment is named");
                assert!(extent.length > 0 && extent.segment_offset + extent.length <= segment.length);
                assert!(extent.end() <= end, "the size covers the extents");
            }
            let record = files.get_mut(&file.inode).ok_or(Errno::ENOENT)?;
            if file.base.is_some_and(|base| base != record.attr.version) {
                return Err(Errno::EAGAIN);
            }
            if let CommitContent::AppendedInline(bytes) = &file.content {
                assert!(file.cut.is_none() && file.punch.is_empty());
                if record.attr.size as usize + bytes.len() > INLINE_BYTES_MAX {
                    return Err(Errno::EAGAIN);
                }
            }
            apply(record, file);
            Ok(record.attr.clone())
        });
        let results = results.collect();
        assert!(extents <= EXTENTS_PER_COMMIT_MAX);
        results
    }
}

fn apply(record: &mut FakeFile, file: &FileCommit) {
    let before = (record.attr.size, record.inline.clone(), record.extents.clone());
    if let Some(cut) = file.cut {
        clear(record, cut, u64::MAX);
        record.inline.truncate(cut as usize);
        record.attr.size = record.attr.size.min(cut);
    }
    for range in &file.punch {
        clear(record, range.offset, range.end());
    }
    match &file.content {
        CommitContent::Extents(extents) => put(record, extents.iter().copied()),
        CommitContent::Appended { extents, from, length } => {
            put(record, extents.iter().filter_map(|extent| extent.clip(0, *from)));
            let end = record.attr.size.max(file.size);
            let appended = extents.iter().filter_map(|extent| extent.clip(*from, u64::MAX));
            put(record, appended.map(|extent| Extent { offset: extent.offset - from + end, ..extent }));
            record.attr.size = end + length;
        }
        CommitContent::AppendedInline(bytes) => {
            record.inline.resize(record.attr.size as usize, 0);
            record.inline.extend_from_slice(bytes);
            record.attr.size += bytes.len() as u64;
        }
        CommitContent::Inline(bytes) => {
            assert!(bytes.len() <= INLINE_BYTES_MAX);
            record.extents.clear();
            record.inline.clone_from(bytes);
            record.attr.size = bytes.len() as u64;
        }
    }
    record.attr.size = record.attr.size.max(file.size);
    record.extents.sort();
    record.attr.mode = file.change.mode.unwrap_or(record.attr.mode);
    if let Some(SetTime::At(time)) = file.change.mtime {
        record.attr.mtime = time;
    }
    if !file.moved && before != (record.attr.size, record.inline.clone(), record.extents.clone()) {
        record.attr.version += 1;
    }
}

fn put(record: &mut FakeFile, extents: impl Iterator<Item = Extent>) {
    for extent in extents {
        clear(record, extent.offset, extent.end());
        record.extents.push(extent);
        record.attr.size = record.attr.size.max(extent.end());
    }
}

fn clear(record: &mut FakeFile, from: u64, to: u64) {
    let rest = |e: &Extent| [e.clip(0, from), e.clip(to, u64::MAX)].into_iter().flatten().collect::<Vec<_>>();
    record.extents = record.extents.iter().flat_map(rest).collect();
    let end = to.min(record.inline.len() as u64) as usize;
    if (from as usize) < end {
        record.inline[from as usize..end].fill(0);
    }
    if end == record.inline.len() {
        record.inline.truncate(from as usize);
    }
}

impl SegmentMetadata for FakeServer {
    fn supervisor(&self) -> Supervisor {
        Supervisor::default()
    }

    fn stage(&self, session: SessionId, location: String, is_stored: bool) -> BoxFuture<'_, Result<(), FsError>> {
        let mut staged = self.staged.lock().unwrap();
        match is_stored {
            false => drop(staged.insert(session, location)),
            true => drop(staged.remove(&session)),
        }
        Box::pin(async { Ok(()) })
    }

    fn staged(&self) -> BoxFuture<'_, Result<Vec<(SessionId, String)>, FsError>> {
        let staged = self.staged.lock().unwrap().clone();
        Box::pin(async { Ok(staged.into_iter().collect()) })
    }
}

impl Metadata for FakeServer {
    fn name(&self, inode: InodeId) -> Option<(InodeId, FileName)> {
        let names = self.names.lock().unwrap();
        names.iter().find(|(_, found)| **found == inode).map(|(name, _)| (InodeId::ROOT, name.clone()))
    }

    fn find(&self, _beside: InodeId, _directory: InodeId, name: FileName) -> BoxFuture<'_, Option<Attr>> {
        let inode = self.names.lock().unwrap().get(&name).copied();
        Box::pin(async move { inode.map(|inode| self.attr(inode)) })
    }

    fn content(&self, inode: InodeId, offset: u64) -> BoxFuture<'_, Result<Content, FsError>> {
        self.pages.fetch_add(1, Ordering::Relaxed);
        let record = self.files.lock().unwrap().get(&inode).cloned();
        let limit = self.page.load(Ordering::Relaxed) as usize;
        Box::pin(async move {
            let record = record.ok_or(Errno::ENOENT)?;
            let mut extents: Vec<_> = record.extents.into_iter().filter(|e| e.end() > offset).collect();
            let more = limit > 0 && extents.len() > limit;
            if more {
                extents.truncate(limit);
            }
            Ok(Content { attr: record.attr, inline: record.inline, extents, more })
        })
    }

    fn commit(&self, OutgoingCommit { commit, object, senders, .. }: OutgoingCommit) -> BoxFuture<'_, Committed> {
        Box::pin(async move {
            if self.is_down.load(Ordering::Relaxed) {
                return Err(FsError::unavailable("no session"));
            }
            if let Some(object) = object {
                if self.is_log_full.load(Ordering::Relaxed) {
                    return Err(FsError::user(Errno::EBUSY));
                }
                self.logged.lock().unwrap().insert(object.segment_in(&commit).unwrap(), object);
            }
            tokio::task::yield_now().await;
            assert!(commit.segments.iter().all(|segment| Some(segment.id.session) == self.session()));
            let op = OpId { session: self.session().unwrap(), sequence: self.commits.fetch_add(1, Ordering::Relaxed) };
            let Some(terms) = senders.into_terms() else { return Ok(self.apply_all(&commit)) };
            let id = CommitId { op, home: commit.files[0].inode, sent: BootInstant::now() };
            (terms.on_send)(&Arc::new(SentCommit::unanswered(id)));
            if self.lacks_majority.swap(false, Ordering::Relaxed) {
                self.in_log.lock().unwrap().insert(op, commit);
                return Err(FsError::unavailable("no majority"));
            }
            let fate = match self.unanswered.lock().unwrap().pop() {
                None => return Ok(self.apply_all(&commit)),
                Some(true) => CommitFate::Answered(Reply::Committed(self.apply_all(&commit))),
                Some(false) => CommitFate::NotApplied,
            };
            self.fates.lock().unwrap().insert(op, fate);
            Err(FsError::unavailable("no answer"))
        })
    }

    fn commit_fate(&self, _: InodeId, receipt: CommitReceipt) -> BoxFuture<'_, Result<FileFate, FsError>> {
        if self.hides_fates.load(Ordering::Relaxed) {
            return Box::pin(async { Err(FsError::unavailable("no answer")) });
        }
        let op = receipt.command.id.op;
        let mut fates = self.fates.lock().unwrap();
        if let Some(commit) = self.in_log.lock().unwrap().remove(&op) {
            fates.insert(op, CommitFate::Answered(Reply::Committed(self.apply_all(&commit))));
        }
        let fate = receipt.position.fate_in(fates.get(&op).unwrap_or(&CommitFate::Unknown));
        Box::pin(async { Ok(fate) })
    }

    fn session(&self) -> Option<SessionId> {
        Some(SessionId(if self.has_expired.load(Ordering::Relaxed) { 3 } else { 1 }))
    }

    fn takes_logged(&self) -> bool {
        self.takes_logged.load(Ordering::Relaxed)
    }

    fn logged_bytes(&self, inode: InodeId, part: Extent) -> BoxFuture<'_, Result<LoggedBytes, FsError>> {
        let has_part = |extent: &Extent| extent.clip(part.offset, part.end()) == Some(part);
        let is_there = self.files.lock().unwrap()[&inode].extents.iter().any(has_part);
        let answer = if is_there { LoggedBytes::Found(self.logged_part(part).into()) } else { LoggedBytes::Moved };
        Box::pin(async { Ok(answer) })
    }

    fn release_orphans(&self, inodes: Vec<InodeId>) -> BoxFuture<'_, Result<(), FsError>> {
        self.released.lock().unwrap().extend(inodes);
        Box::pin(async { Ok(()) })
    }

    fn segment_id(&self, _: InodeId) -> BoxFuture<'_, Result<SegmentId, FsError>> {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed) + 1;
        Box::pin(async move { Ok(SegmentId { session: self.session().unwrap(), sequence }) })
    }

    fn shard(&self, _: InodeId) -> ShardId {
        ShardId(0)
    }
}

/// Applies a commit, for fakes that wrap this server.
pub(crate) async fn commit(server: &FakeServer, commit: Commit) -> Committed {
    tokio::task::yield_now().await;
    server.commits.fetch_add(1, Ordering::Relaxed);
    Ok(server.apply_all(&commit))
}

/// A page of a content map, for fakes that wrap this server.
pub(crate) async fn content(server: &FakeServer, inode: InodeId, offset: u64) -> Result<Content, FsError> {
    Metadata::content(server, inode, offset).await
}

/// A store in a directory, with fault injection and short retry pauses.
pub(crate) async fn store(directory: &std::path::Path) -> (Store, StoreFaults) {
    let url = format!("file://{}", directory.display());
    let config = StoreConfig { url, s3_endpoint: None, cluster: "test".into() };
    let faults = StoreFaults::new();
    let short = std::time::Duration::from_millis(1);
    let retry = StoreRetryPolicy { tries: 2, first_pause: short, ..StoreRetryPolicy::LOCAL };
    let store = Store::open(&config).await.unwrap().with_faults(faults.clone()).with_retry(retry);
    (store, faults)
}

/// A server that several clients can share.
pub(crate) fn server() -> Arc<FakeServer> {
    Arc::default()
}

impl Files {
    /// Opens an inode through the same metadata that the background work uses.
    pub(crate) async fn open_for_test(self: &Arc<Self>, inode: InodeId, mode: OpenMode) -> Result<Opened, FsError> {
        self.open(&*self.metadata, inode, mode, crate::file::handle::OpenView::Current, &Precondition::NONE).await
    }
}
