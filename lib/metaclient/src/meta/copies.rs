//! Answers the reads of a client that caches from its copies, and fetches those that it lacks.
//!
//! Not here: the copies and their policy (`copies.rs`).
//! Invariant: a live copy is kept only if no recall has arrived since its request was sent.

use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::{
    Answer, Content, InodeRead, Lookup, Partial, Query, ReadContent, ReadCopies, ReadDir, Response, WantedCopy,
};
use pando_types::{Attr, Errno, ErrorKind, FeatureLevel, FsError, InodeId};

use super::Meta;
use crate::copies::answer::Lack;
use crate::copies::{CopyContext, CopyKey, CopyTable, Fetched};
use crate::leases::Attachment;
use crate::snapshot_inodes::is_snapshot_inode;

/// A read can lack a listing, then attributes, and then content.
const FETCHES_MAX: usize = 3;
/// How often a read checks whether this client has attached to a shard.
const ATTACH_PAUSE: Duration = Duration::from_millis(4);

impl Meta {
    /// The first page of a content map, for an open. `None` if the file is not worth a copy. Its
    /// bytes may have moved since; [`Meta::content`] then says where they are.
    #[doc(hidden)]
    pub async fn copied_content(&self, inode: InodeId) -> Result<Option<Content>, FsError> {
        let Some(key) = self.copy_key(inode) else { return Ok(None) };
        let Some(answer) = self.read_from_copies(key, &ReadContent { offset: 0 }.into()).await? else {
            return Ok(None);
        };
        let mut content = Content::from_response(answer)?;
        content.attr.inode = inode;
        Ok(Some(content))
    }

    /// Whether lookups in a directory need no request.
    #[doc(hidden)]
    pub fn has_copy(&self, directory: InodeId) -> bool {
        self.copy_key(directory).is_some_and(|key| self.with_copies(|table, context| table.has_listing(context, key)))
    }

    /// A directory's attributes, if a server has read them since this client last changed it. They
    /// are current if no other client can have changed it since, as under a delegation.
    #[doc(hidden)]
    pub fn attr_since_own_change(&self, directory: InodeId) -> Option<Attr> {
        self.connection().copies.lock().attr_since_own_change(directory, Instant::now())
    }

    /// Drops all copies and takes no more while the host's memory is short.
    #[doc(hidden)]
    pub fn suspend_copies(&self, is_suspended: bool) {
        self.connection().copies.lock().suspend(is_suspended);
    }

    pub(super) fn keeps_copies(&self) -> bool {
        let connection = self.connection();
        connection.leases.are_enabled()
            && self.level() >= FeatureLevel::COPIES
            && connection.router.check_usable().is_ok()
    }

    fn copy_key(&self, number: InodeId) -> Option<CopyKey> {
        if !self.keeps_copies() {
            return None;
        }
        if !is_snapshot_inode(number) {
            return Some(CopyKey::live(number));
        }
        self.decode_snapshot_inode(number).map(|(generation, inode)| CopyKey { inode, snapshot: Some(generation) })
    }

    fn with_copies<T>(&self, visit: impl FnOnce(&mut CopyTable, &CopyContext<'_>) -> T) -> T {
        let context = CopyContext {
            covers: &|lease, since| self.covers(lease, since),
            shard_of: &|inode| self.shard(inode),
            grants_leases: &|inode| !self.leases().is_attachment_overdue(self.shard(inode)),
            now: Instant::now(),
            cluster_time: crate::clock::now(),
        };
        visit(&mut self.connection().copies.lock(), &context)
    }

    /// Runs a query on an inode of the servers.
    pub(super) async fn read(&self, read: InodeRead) -> Result<Response, FsError> {
        let key = CopyKey { inode: read.inode, snapshot: read.snapshot };
        if self.keeps_copies()
            && !matches!(read.query, Query::ReadContent(_))
            && let Some(answer) = self.read_from_copies(key, &read.query).await?
        {
            return Ok(answer);
        }
        match &read.query {
            Query::Lookup(Lookup { name, in_fragment: false }) if key.snapshot.is_none() && self.keeps_copies() => {
                if self.with_copies(|table, context| table.is_absent(context, key.inode, name)) {
                    return Err(FsError::user(Errno::ENOENT));
                }
                let answer = self.read_at_server(read).await;
                if answer.as_ref().is_err_and(|error| error.errno == Errno::ENOENT) {
                    self.count_absent_name(key.inode).await;
                }
                answer
            }
            _ => self.read_at_server(read).await,
        }
    }

    async fn count_absent_name(&self, directory: InodeId) {
        let fetched = Fetched { since: self.leases().now(), at: Instant::now() };
        if self.with_copies(|table, context| table.begin_filter(context, directory, fetched)) {
            // A filter that is left unfinished answers nothing, and ends with its lease.
            let _ = (Box::pin(self.load_filter(directory, fetched)) as BoxFuture<'_, Result<(), FsError>>).await;
        }
    }

    async fn load_filter(&self, directory: InodeId, fetched: Fetched) -> Result<(), FsError> {
        let mut after = None;
        loop {
            let query = ReadDir { after, plus: false, limit: DIR_ENTRIES_PER_PAGE_MAX as u32 }.into();
            let answer = self.read_at_server(InodeRead { inode: directory, snapshot: None, query }).await?;
            let Response::Directory(Partial { own: page, fragments: None }) = answer else { return Ok(()) };
            let names = page.entries.iter().map(|entry| &entry.name);
            let wants_more = self.connection().copies.lock().extend_filter(directory, fetched, names, page.end);
            after = page.entries.last().map(|entry| entry.name.clone());
            if !wants_more || after.is_none() {
                return Ok(());
            }
        }
    }

    /// Like [`Meta::read`], but asks a server in any case. The copies learn from the answer.
    pub(super) async fn read_at_server(&self, read: InodeRead) -> Result<Response, FsError> {
        let key = CopyKey { inode: read.inode, snapshot: read.snapshot };
        let keeps_copies = self.keeps_copies();
        let is_first_page = matches!(read.query, Query::ReadContent(ReadContent { offset: 0 }));
        let answer = self.calls.send(key.inode.slot(), read.into()).await;
        if keeps_copies && answer.as_ref().err().is_none_or(|error| error.errno == Errno::ENOENT) {
            let mut table = self.connection().copies.lock();
            table.note_answered(key, Instant::now());
            answer.iter().for_each(|answer| table.observe(key, answer, is_first_page, Instant::now()));
        }
        answer
    }

    /// Returns `None` if a server must be asked.
    async fn read_from_copies(&self, key: CopyKey, query: &Query) -> Result<Option<Response>, FsError> {
        let mut fetches = 0;
        loop {
            let lack = match self.with_copies(|table, context| table.answer(context, key, query)) {
                Ok(answer) => return answer.map(Some),
                Err(lack) if lack == Lack::Server || fetches == FETCHES_MAX => return Ok(None),
                Err(lack) => lack,
            };
            let Some(lock) = self.with_copies(|table, context| table.admit(context, key, &lack)) else {
                return Ok(None);
            };
            (Box::pin(self.fetch_lacking(key, query, lack, &lock)) as BoxFuture<'_, Result<(), FsError>>).await?;
            fetches += 1;
        }
    }

    /// Fetches what a query lacks, unless the holder of the lock has done so.
    async fn fetch_lacking(
        &self,
        key: CopyKey,
        query: &Query,
        lack: Lack,
        lock: &tokio::sync::Mutex<()>,
    ) -> Result<(), FsError> {
        // In an outage each reader has its own deadline, and not the sum of those before it.
        let _fetching = tokio::time::timeout(self.connection().policy.attempt, lock.lock()).await;
        let wanted = self.with_copies(|table, context| {
            let still = table.answer(context, key, query).err().filter(|still| *still == lack)?;
            table.plan(context, key, still)
        });
        match wanted {
            Some(wanted) => self.fetch_copies(key.with(wanted[0].inode), wanted).await,
            None => Ok(()),
        }
    }

    /// Waits briefly until the shard of these copies grants leases in their slots.
    async fn prepare_leases(&self, wanted: &[WantedCopy]) -> Result<(), FsError> {
        let first = wanted[0].inode;
        loop {
            for same_slot in wanted.chunk_by(|one, next| one.inode.slot() == next.inode.slot()) {
                self.calls.use_slot(same_slot[0].inode.slot(), self.connection().deadline()).await?;
            }
            match self.leases().await_attachment(self.shard(first)) {
                Attachment::Awaited(until) if Instant::now() < until => self.calls.join_in_background(first.slot()),
                _ => return Ok(()),
            }
            tokio::time::sleep(ATTACH_PAUSE).await;
        }
    }

    async fn fetch_copies(&self, first: CopyKey, wanted: Vec<WantedCopy>) -> Result<(), FsError> {
        let connection = self.connection();
        let CopyKey { inode, snapshot } = first;
        // Before the count, which a declaration and an attachment raise.
        if snapshot.is_none() {
            self.prepare_leases(&wanted).await?;
        }
        let recall_count = connection.leases.recall_count();
        let mark = connection.copies.lock().change_mark();
        let read = InodeRead { inode, snapshot, query: ReadCopies { wanted: wanted.clone() } };
        let (mut leases, copies) = match self.calls.ask(inode.slot(), read).await {
            Ok(answer) => (answer.leases, answer.copies),
            // The query itself reports its refusal. The damage may be in an inode that it spares.
            Err(error) if matches!(error.kind, ErrorKind::User | ErrorKind::Corrupt) => (Vec::new(), vec![None]),
            Err(error) => return Err(error),
        };
        connection.leases.accept_declared(&mut leases, recall_count, |slot| connection.router.shard(slot));
        let fetched = Fetched { since: connection.leases.now(), at: Instant::now() };
        let is_recalled = connection.leases.recall_count() != recall_count;
        let mut table = connection.copies.lock();
        if copies.iter().any(Option::is_some) {
            table.note_answered(first, fetched.at);
        }
        for (wanted, copy) in wanted.into_iter().zip(copies) {
            let is_leased =
                snapshot.is_some() || wanted.lease().is_none_or(|lease| !is_recalled && leases.contains(&lease));
            // A recall says nothing about this inode, so it does not delay the next fetch.
            if is_leased || copy.is_none() {
                table.insert(first.with(wanted.inode), wanted.part, copy, mark, fetched);
            }
        }
        Ok(())
    }
}
