//! Committing a file: close, fsync, and the barriers before rename and link.
//!
//! Not here: putting several files into one commit (`packer.rs`). Invariants: bytes are stored before they are committed;
//! commits of one inode are made one after the other; a failure is told, never swallowed; a clean file costs nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt};
use pando_metrics::Wait;
use pando_types::command::CommitContent;
use pando_types::limits::{EXTENTS_PER_COMMIT_MAX, PACKED_FILE_BYTES_MAX};
use pando_types::request::Content;
use pando_types::{Errno, FsError, InodeId};

use crate::detached::detached;
use crate::file::Files;
use crate::file::handle::HandleId;
use crate::file::open_file::OpenFile;
use crate::file::packer::{Landed, Lane, Outcome};
use crate::file::sealed::{Block, Progress};
use crate::file::state::{State, TakeOff, Wanted};
use crate::file::table::Left;

/// Files that one barrier commits at the same time.
const SETTLE_PARALLEL_MAX: usize = 64;

/// A closed file that could not be committed is tried again after so long, then after twice as long, and so on,
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
/// up to this.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// How many bytes are looked through to find out whether a commit was carried out: others may have appended before it.
const DOUBTFUL_BYTES_MAX: u64 = 1 << 20;

/// Tries to commit a small file that other clients change at the same time.
const COMMITS_MAX: u32 = 64;

/// How long a commit waits for writes that are being appended: as long as the largest one (2 GiB) takes.
const APPEND_TIME_MAX: Duration = Duration::from_secs(2);
/// How often it looks.
const APPEND_INTERVAL: Duration = Duration::from_millis(1);

/// The next step of a commit.
#[expect(clippy::large_enum_variant, reason = "one lives for a moment, in the future that takes the step")]
enum Step {
    Nothing,
    /// A write is being appended, and must not be torn.
    Later,
    /// Small: stored together with others, or in the inode.
    Small(TakeOff, Lane),
    /// These blocks are stored by themselves first.
    Large(Vec<Arc<Block>>, Wanted),
}

impl Files {
    /// See [`crate::Client::flush`].
    pub(crate) async fn flush(self: &Arc<Self>, id: HandleId) -> Result<(), FsError> {
        let handle = self.handle(id)?;
        if !handle.mode.write {
            return Ok(());
        }
        handle.tell()?;
        handle.file.with(|state| state.writes_are_complete(Some(id)));
        if handle.file.is_clean() || self.table.is_orphan(handle.file.inode) || self.close_later(&handle.file) {
            return Ok(());
        }
        handle.telling(self.commit(&handle.file).await)
    }

    /// Commits a small file soon, together with others, if nobody else can see it before: its name is not with the servers either.
    fn close_later(self: &Arc<Self>, file: &Arc<OpenFile>) -> bool {
        let inode = file.inode;
        let alone = self.async_close && !file.is_failing() && self.metadata.own(inode).is_some();
        if !alone || !file.with(|state| !state.lost && is_small(state)) {
            return false;
        }
        let Ok(permit) = self.closed.clone().try_acquire_owned() else { return false };
        if !self.table.close(inode) {
            return false;
        }
        let (files, file) = (Arc::downgrade(self), file.clone());
        tokio::spawn(async move {
            let _permit = permit;
            let mut pause = RETRY_PAUSE_MIN;
            while let Some(files) = files.upgrade() {
                let is_done = files.table.is_orphan(inode) || files.commit_with_others(&file).await.is_ok();
                match files.table.closed(inode, file.with(|state| state.lost)) {
                    Some(Left::Orphan) => return files.orphans.release(inode),
                    Some(_) => return,
                    None if is_done => {}
                    None => {
                        drop(files);
                        tokio::time::sleep(pause).await;
                        pause = RETRY_PAUSE_MAX.min(2 * pause);
                    }
                }
            }
        });
        true
    }

    /// Commits every file that is closed by now. Tells the first failure, after all have been tried; they are tried again later.
    pub(crate) async fn settle_closed(self: &Arc<Self>) -> Result<(), FsError> {
        self.settle_files(self.table.closing()).await
    }

    /// See [`crate::Client::fsync`].
    pub(crate) async fn fsync(self: &Arc<Self>, id: HandleId) -> Result<(), FsError> {
        let handle = self.handle(id)?;
        handle.tell()?;
        if handle.file.is_clean() {
            return Ok(());
        }
        // The kernel lets no fsync in before the writes of the file have ended.
        handle.file.with(|state| state.writes_are_complete(None));
        handle.telling(self.commit(&handle.file).await)
    }

    /// Commits an inode, if it is open and has something to commit, before something is done with its name.
    pub(crate) async fn settle(self: &Arc<Self>, inode: InodeId) -> Result<(), FsError> {
        let Some(file) = self.table.find(inode) else { return Ok(()) };
        self.settle_file(&file).await
    }

    async fn settle_file(self: &Arc<Self>, file: &Arc<OpenFile>) -> Result<(), FsError> {
        // What went wrong with a closed file behind its back may yet go well.
        if !self.table.is_closing(file.inode) {
            file.tell(&file.told_by_name)?;
        }
        if file.is_clean() {
            return Ok(());
        }
        let result = self.commit(file).await;
        if result.is_err() {
            file.told_by_name.fetch_max(file.failures(), Ordering::AcqRel);
        }
        result
    }

    /// Commits every open file of these. Tells the first failure, after all have been tried.
    pub(crate) async fn settle_all(self: &Arc<Self>, which: impl Fn(InodeId) -> bool) -> Result<(), FsError> {
        self.settle_files(self.table.all().into_iter().filter(|file| which(file.inode)).collect()).await
    }

    async fn settle_files(self: &Arc<Self>, files: Vec<Arc<OpenFile>>) -> Result<(), FsError> {
        let unsettled = files.into_iter().filter(|f| !f.is_clean() && !self.table.is_orphan(f.inode));
        let commits = stream::iter(unsettled.map(|file| async move { self.settle_file(&file).await }));
        let results: Vec<_> = commits.buffer_unordered(SETTLE_PARALLEL_MAX).collect().await;
        results.into_iter().collect()
    }

    /// Commits an inode if attributes of it wait to be committed.
    pub(crate) async fn settle_attributes(self: &Arc<Self>, inode: InodeId) -> Result<(), FsError> {
        match self.table.find(inode) {
            Some(file) if file.with(|state| state.has_pending_attributes()) => self.commit(&file).await,
            _ => Ok(()),
        }
    }

    /// Commits everything and releases what can be released.
    pub(crate) async fn shutdown(self: &Arc<Self>) -> Result<(), FsError> {
        let result = self.settle_all(|_| true).await;
        self.destager.flush().await;
        if let Some(staging) = &self.segments.staging {
            let left = staging.flush().await;
            if left > 0 {
                tracing::warn!(
                    "{} MiB are on the staging disk and not in the store; mount again with it",
                    left.div_ceil(1 << 20)
                );
            }
        }
        self.orphans.flush(&*self.metadata).await;
        result
    }

    /// Commits what the file has when this is called.
    pub(crate) async fn commit(self: &Arc<Self>, file: &Arc<OpenFile>) -> Result<(), FsError> {
        let _hurry = self.metadata.hurry(file.inode);
        self.commit_with_others(file).await
    }

    async fn commit_with_others(self: &Arc<Self>, file: &Arc<OpenFile>) -> Result<(), FsError> {
        let turn = Wait::SharedCommit.during(file.committing.clone().lock_owned()).await;
        let (files, file) = (self.clone(), file.clone());
        // A caller that goes away must not leave a commit in the air, nor its turn to others.
        detached(async move {
            let _turn = turn;
            let (mut attempt, patience) = (0, Instant::now() + APPEND_TIME_MAX);
            while attempt < COMMITS_MAX {
                let inline_max = files.destager.inline_max();
                files.clear_doubt(&file).await?;
                if attempt > 0 || file.with(|state| state.inline_lacks_base(inline_max)) {
                    files.fetch_base(&file).await?;
                }
                let done = match file.with(|state| next_step(state, inline_max, patience))? {
                    Step::Nothing => Ok(()),
                    Step::Later => {
                        tokio::time::sleep(APPEND_INTERVAL).await;
                        continue;
                    }
                    Step::Small(take_off, Lane::Packed) if file.is_staged.load(Ordering::Relaxed) => {
                        files.fly(&file, take_off, Lane::Staged).await
                    }
                    Step::Small(take_off, lane) => files.fly(&file, take_off, lane).await,
                    Step::Large(blocks, wanted) => files.commit_large(&file, blocks, wanted).await,
                };
                if !done.as_ref().is_err_and(|error| error.errno == Errno::EAGAIN) {
                    return done;
                }
                attempt += 1;
            }
            let error = FsError::unavailable("others have changed the file again and again while it was committed");
            files.failed(&file, &error);
            Err(error)
        })
        .await
    }

    /// An inline commit replaces all of the content: what was committed before must be in it, and its version known.
    async fn fetch_base(&self, file: &OpenFile) -> Result<(), FsError> {
        let page = self.metadata.content(file.inode, 0).await.inspect_err(|error| self.failed(file, error))?;
        file.with(|state| state.take_page(0, &page));
        Ok(())
    }

    /// Finds out whether an earlier commit was carried out that nobody has answered for.
    pub(super) async fn clear_doubt(&self, file: &OpenFile) -> Result<(), FsError> {
        let evidence = file.with(|state| state.in_doubt().map(|evidence| (evidence.from, evidence.is_in_bytes())));
        let Some((from, is_in_bytes)) = evidence else { return Ok(()) };
        let found = async {
            let page = self.metadata.content(file.inode, from).await?;
            let bytes = if is_in_bytes { self.committed_bytes(&page, from).await? } else { Vec::new() };
            Ok((page, bytes))
        };
        let (page, bytes) = found.await.inspect_err(|error: &FsError| {
            if matches!(error.errno, Errno::ENOENT | Errno::ESTALE) {
                file.with(|state| state.lose());
            }
            self.failed(file, error);
        })?;
        if file.with(|state| state.resolve(&page, &bytes)) {
            file.recovered();
        }
        Ok(())
    }

    /// What a small file has from there on. Another client may have moved it from the inode to a segment.
    async fn committed_bytes(&self, page: &Content, from: u64) -> Result<Vec<u8>, FsError> {
        let mut bytes = page.inline.get(from as usize..).unwrap_or_default().to_vec();
        for extent in page.extents.iter().filter_map(|extent| extent.clip(from, from + DOUBTFUL_BYTES_MAX)) {
            bytes.resize((extent.offset - from) as usize, 0);
            let range = extent.segment_offset..extent.segment_offset + extent.length;
            bytes.extend_from_slice(&self.segments.read(extent.segment, range).await?);
        }
        Ok(bytes)
    }

    async fn commit_large(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        blocks: Vec<Arc<Block>>,
        wanted: Wanted,
    ) -> Result<(), FsError> {
        self.store_blocks(file, blocks.clone());
        let mut all_stored = true;
        for block in &blocks {
            all_stored &= Wait::Store.during(block.settled()).await == Progress::Stored;
        }
        if !all_stored {
            return Err(file.last_failure()); // noted by the upload
        }
        loop {
            let Some(take_off) = file.with(|state| state.take_off(&wanted, None)) else { return Ok(()) };
            let last = take_off.blocks.last().map_or(u64::MAX, |b| b.sequence);
            self.fly(file, take_off, Lane::Plain).await?;
            let left = file.with(|state| state.sealed_blocks().iter().any(|b| b.sequence <= wanted.sequence));
            if !left || last >= wanted.sequence {
                return Ok(());
            }
        }
    }

    /// Sends a commit that has taken off and brings its result home.
    async fn fly(&self, file: &OpenFile, take_off: TakeOff, lane: Lane) -> Result<(), FsError> {
        let outcome = Wait::SharedCommit.during(self.packer.submit(file.inode, take_off, lane)).await;
        self.bring_home(file, outcome)
    }

    fn bring_home(&self, file: &OpenFile, outcome: Outcome) -> Result<(), FsError> {
        let is_answered = !matches!(outcome, Outcome::Failed(_));
        let error = match outcome {
            Outcome::Landed(Landed { attr, content, packed }) => {
                self.chunks.keep_packed(packed);
                let version = attr.version;
                file.with(|state| state.land(attr, &content));
                let inline = match content {
                    CommitContent::Inline(bytes) => Some(bytes),
                    CommitContent::AppendedInline(_) => file.with(|state| state.committed_inline()),
                    _ => None,
                };
                if let Some(bytes) = inline {
                    self.destager.stage(file.inode, version, bytes);
                }
                file.recovered();
                return Ok(());
            }
            // Another client was faster: once more, with what that has committed.
            Outcome::Refused(Errno::EAGAIN) => {
                file.with(|state| {
                    state.turn_back();
                    state.forget_content();
                });
                return Err(FsError::user(Errno::EAGAIN));
            }
            Outcome::Refused(errno) => FsError::user(errno),
            Outcome::Unstored(error) | Outcome::Failed(error) => error,
        };
        file.with(|state| match error.errno {
            // Another client has removed the file: there is nothing left to write to.
            Errno::ENOENT | Errno::ESTALE => state.lose(),
            _ if is_answered => state.turn_back(),
            _ => state.doubt(),
        });
        self.failed(file, &error);
        Err(error)
    }
}

/// Nothing of it is on its way to the store, and it fits in a segment with others.
fn is_small(state: &State) -> bool {
    let sealed = state.sealed_blocks();
    let resting: u64 = sealed.iter().map(|b| b.length).sum();
    sealed.iter().all(|b| b.progress() == Progress::Resting)
        && resting + state.dirty_bytes() <= PACKED_FILE_BYTES_MAX as u64
}

fn next_step(state: &mut State, inline_max: usize, patience: Instant) -> Result<Step, FsError> {
    if state.lost {
        return Err(FsError::unavailable("bytes written to this file were lost; truncate it and write them again"));
    }
    if state.is_clean() {
        return Ok(Step::Nothing);
    }
    let now = Instant::now();
    if now < patience && state.is_being_appended(now) {
        return Ok(Step::Later);
    }
    let is_small = is_small(state);
    let inline = if is_small && state.has_pending_content() { state.inline(inline_max) } else { None };
    let is_inline = inline.is_some();
    state.seal_all();
    // The background may have begun to store some of it for its memory.
    if !is_small || !state.claim_blocks() {
        let wanted = Wanted { sequence: state.sequence(), pieces_max: EXTENTS_PER_COMMIT_MAX, size: state.size() };
        return Ok(Step::Large(state.sealed_blocks(), wanted));
    }
    Ok(match state.take_off(&Wanted::ALL, inline) {
        None => Step::Nothing,
        Some(take_off) if is_inline || take_off.pieces.is_empty() => Step::Small(take_off, Lane::Plain),
        Some(take_off) => Step::Small(take_off, Lane::Packed),
    })
}
