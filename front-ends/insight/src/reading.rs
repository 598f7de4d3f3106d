//! `pando insight read`: describes the files that have no valid note, and stores the notes.
//!
//! Invariants: a note has the content version that was opened, so the servers drop it if the file
//! changes. A damaged file gets a note that says so; a file that could not be read gets none.

use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;

use base64::Engine;
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::user_view::{FoundInode, UserView};
use pando_client::{Client, HandleId, OpenMode};
use pando_types::acl::READ;
use pando_types::limits::NOTES_PER_COMMAND_MAX;
use pando_types::note::Note;
use pando_types::{FileKind, FsError};
use tokio::runtime::Handle;

use crate::connection::{self, unless_gone};
use crate::error::{InsightError, Result, failed};
use crate::files::{self, FileQuery, FileRow};
use crate::formats::{self, FileDescription, FileFinding, FileFormat, READERS_VERSION};
use crate::job::{WorkerJob, WorkerLimits};
use crate::limits::{CHECKSUM_PART_BYTES, FOOTER_MEMORY_BYTES_MAX, FOOTER_TIME_MAX, READERS_MAX};
use crate::runner::{AnswerPart, QueryRunner};
use crate::tree::DirectoryTree;

/// Which files are read, and how far.
#[derive(Debug, Clone, Copy)]
pub struct ReadingOptions {
    /// A smaller file is read only if its name suggests a model or a dataset.
    pub size_min: u64,
    /// Reads all of a file whose samples would be estimated.
    pub counts_samples: bool,
}

/// The files of one round.
#[derive(Debug, Clone, Copy, Default, serde::Serialize)]
pub struct ReadingCounts {
    /// They have a new note.
    pub read: u64,
    /// Of these, the files of a known format, and those of them that are damaged.
    pub described: u64,
    pub damaged: u64,
    pub unchanged: u64,
    /// They were not opened, because of their size and name.
    pub skipped: u64,
    pub failed: u64,
}

/// Reads the new and changed files of the runner's scope once. `on_failure` gets a path and why.
pub async fn read_once(
    runner: &QueryRunner,
    options: ReadingOptions,
    on_failure: impl FnMut(&str, &InsightError),
) -> Result<ReadingCounts> {
    let client = connection::client(&runner.scope).await?;
    let counts = read_all(&client, runner, options, on_failure).await;
    // Nothing was written, so nothing can be lost.
    client.close().await.ok();
    counts
}

async fn read_all(
    client: &Client,
    runner: &QueryRunner,
    options: ReadingOptions,
    mut on_failure: impl FnMut(&str, &InsightError),
) -> Result<ReadingCounts> {
    let asker = UserView::of(client, runner.scope.user.clone());
    let tree = Arc::new(DirectoryTree::load(&asker, &runner.scope.top).await?);
    let mut pages = files::scan(&asker, &tree, FileQuery { notes: true, ..FileQuery::ALL });
    let mut counts = ReadingCounts::default();
    while let Some(mut page) = pages.try_next().await? {
        page.retain(|row| {
            let is_wanted = row.attr.size >= options.size_min || is_promising(row) || row.description.is_some();
            if row.attr.kind != FileKind::File {
                return false;
            }
            let is_due = is_wanted && is_due(row, options);
            counts.skipped += u64::from(row.is_first && !is_wanted);
            counts.unchanged += u64::from(row.is_first && is_wanted && !is_due);
            is_due
        });
        for batch in page.chunks(NOTES_PER_COMMAND_MAX) {
            let asker = &asker;
            let reads = stream::iter(batch)
                .map(|row| async move { (row, read_file(client, asker, runner, row, options).await) });
            let mut notes = Vec::new();
            for (row, outcome) in reads.buffer_unordered(READERS_MAX).collect::<Vec<_>>().await {
                match outcome {
                    Ok(Some((version, description))) => {
                        counts.read += 1;
                        counts.described += u64::from(description.format.is_some());
                        counts.damaged += u64::from(description.error.is_some());
                        notes.push((row.attr.inode, Note::Contents { version, text: description.to_note() }));
                    }
                    Ok(None) => {}
                    Err(error) => {
                        counts.failed += 1;
                        on_failure(&row.path(), &error);
                    }
                }
            }
            asker.annotate(notes).await?;
        }
    }
    Ok(counts)
}

/// Whether a file is worth a read however small it is. Hugging Face's cache names files by a hash.
fn is_promising(row: &FileRow) -> bool {
    let name = row.name.as_bytes();
    let is_cached = row.directory.ends_with("/blobs") && name.len() == 64 && name.iter().all(u8::is_ascii_hexdigit);
    is_cached || name == b".metadata" || name.ends_with(b".bin") || FileFormat::of_name(name).is_some()
}

fn is_due(row: &FileRow, options: ReadingOptions) -> bool {
    let named = FileFormat::of_name(row.name.as_bytes()).map(FileFormat::name);
    // The first name of a small file may promise nothing, while another does.
    let Some(old) = row.description.as_deref() else { return row.is_first || row.attr.size < options.size_min };
    let is_estimated = old.estimated_samples.is_some() && old.samples.or(old.rows).is_none();
    // Only where the bytes say nothing does the name count.
    let is_renamed = named != old.named_as.as_deref() && (old.format.is_none() || old.error.is_some());
    row.is_first && (old.readers_version < READERS_VERSION || is_renamed || (is_estimated && options.counts_samples))
}

/// The content version and its description. `None` if the file is gone or closed to the user.
async fn read_file(
    client: &Client,
    asker: &UserView,
    runner: &QueryRunner,
    row: &FileRow,
    options: ReadingOptions,
) -> Result<Option<(u64, FileDescription)>> {
    if !asker.may(FoundInode { attr: &row.attr, is_plain: !row.may_have_acl }, READ).await? {
        return Ok(None);
    }
    let mode = OpenMode { read: true, ..OpenMode::default() };
    let Some(opened) = unless_gone(client.open_unnoted(row.attr.inode, mode).await)? else { return Ok(None) };
    let (handle, size, runtime) = (opened.handle, opened.attr.size, Handle::current());
    let mut file = ClientFile {
        client: client.clone(),
        handle,
        size,
        runtime,
        position: 0,
        window: (0, Vec::new()),
        failure: None,
    };
    let named = FileFormat::of_name(row.name.as_bytes());
    let runner = runner.clone();
    let description = tokio::task::spawn_blocking(move || file.describe(named, &runner, options)).await;
    client.release(handle).await;
    Ok(Some((opened.attr.version, description.map_err(failed)??)))
}

/// An open file for parsers that block.
struct ClientFile {
    client: Client,
    handle: HandleId,
    size: u64,
    runtime: Handle,
    position: u64,
    /// The offset and bytes of the last read. Parsers read a few bytes at a time.
    window: (u64, Vec<u8>),
    /// Tells a failure of the store from a damaged file.
    failure: Option<FsError>,
}

impl ClientFile {
    fn describe(
        &mut self,
        named: Option<FileFormat>,
        runner: &QueryRunner,
        options: ReadingOptions,
    ) -> Result<FileDescription> {
        let size = self.size;
        let (format, found) = match formats::examine(self, size, named, options.counts_samples) {
            FileFinding::Unknown => (None, FileDescription::default()),
            FileFinding::Described(format, found) => (Some(format), *found),
            FileFinding::ParquetFooter(footer) => {
                (Some(FileFormat::Parquet), self.runtime.block_on(parse_footer(runner, &footer))?)
            }
        };
        let checksum = formats::checksum(self, size);
        if let Some(failure) = self.failure.take() {
            return Err(failure.into());
        }
        Ok(FileDescription {
            checksum: Some(checksum.map_err(failed)?),
            format: format.map(|format| format.name().to_owned()),
            named_as: named.map(|format| format.name().to_owned()),
            was_parsed: true,
            readers_version: READERS_VERSION,
            ..found
        })
    }
}

async fn parse_footer(runner: &QueryRunner, footer: &[u8]) -> Result<FileDescription> {
    let limits = WorkerLimits { time: FOOTER_TIME_MAX, memory_bytes: FOOTER_MEMORY_BYTES_MAX };
    let (job, mut found) = (WorkerJob::Footer(base64::prelude::BASE64_STANDARD.encode(footer)), None);
    let take = |part| {
        if let AnswerPart::Row(mut values) = part {
            found = values.pop().and_then(|value| serde_json::from_value(value).ok());
        }
        true
    };
    match (QueryRunner { limits, ..runner.clone() }).run_job(job, take).await {
        Ok(_) | Err(InsightError::Memory | InsightError::Crashed(_)) => {
            Ok(found.unwrap_or_else(|| formats::damaged(&"its footer cannot be parsed")))
        }
        Err(error) => Err(error),
    }
}

impl Read for ClientFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position >= self.size {
            return Ok(0);
        }
        if !(self.window.0..self.window.0 + self.window.1.len() as u64).contains(&self.position) {
            let length = buffer.len().clamp(CHECKSUM_PART_BYTES as usize, 1 << 20);
            match self.runtime.block_on(self.client.read(self.handle, self.position, length)) {
                Ok(bytes) => self.window = (self.position, bytes.to_vec()),
                Err(error) => return Err(io::Error::other(self.failure.insert(error).detail.clone())),
            }
        }
        let count = (&self.window.1[(self.position - self.window.0) as usize..]).read(buffer)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for ClientFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(offset) => self.size.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
