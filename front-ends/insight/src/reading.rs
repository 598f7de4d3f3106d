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
use pando_types::request::ScanFilter;
use pando_types::{FileKind, FsError};
use tokio::runtime::Handle;

use crate::connection::{self, unless_gone};
use crate::error::{InsightError, Result, failed};
use crate::files::{self, FileRow};
use crate::formats::{self, FileDescription};
use crate::job::{WorkerJob, WorkerLimits};
use crate::limits::{CHECKSUM_PART_BYTES, FOOTER_MEMORY_BYTES_MAX, FOOTER_TIME_MAX, READERS_MAX};
use crate::runner::{AnswerPart, QueryRunner};
use crate::tree::DirectoryTree;

/// Which files are read, and how far.
#[derive(Debug, Clone, Copy)]
pub struct ReadingOptions {
    /// A file of no known format gets a checksum if it has at least this size.
    pub size_min: u64,
    /// Reads all headers of tar files.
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
    let mut pages = files::scan(&asker, &tree, ScanFilter { size: (1, u64::MAX), ..ScanFilter::FILES }, true, false);
    let mut counts = ReadingCounts::default();
    while let Some(mut page) = pages.try_next().await? {
        page.retain(|row| {
            let is_wanted = row.attr.size >= options.size_min || formats::by_extension(row.name.as_bytes()).is_some();
            is_wanted && row.attr.kind == FileKind::File && (row.is_first || is_due(row, options))
        });
        let all = page.len();
        page.retain(|row| is_due(row, options));
        counts.unchanged += (all - page.len()) as u64;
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

/// A note is also due if the file has been renamed to a known extension since.
fn is_due(row: &FileRow, options: ReadingOptions) -> bool {
    let format = formats::by_extension(row.name.as_bytes());
    match row.description.as_deref() {
        None => row.is_first || format.is_some(),
        Some(old) if options.counts_samples && old.estimated_samples.is_some() && old.samples.is_none() => true,
        Some(old) => format.is_some() && !old.was_parsed,
    }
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
    let (format, runner) = (formats::by_extension(row.name.as_bytes()), runner.clone());
    let description = tokio::task::spawn_blocking(move || file.describe(format, &runner, options)).await;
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
        format: Option<&str>,
        runner: &QueryRunner,
        options: ReadingOptions,
    ) -> Result<FileDescription> {
        let size = self.size;
        let parsed = match format {
            Some("safetensors") => formats::safetensors::describe(self, size).map(Some),
            Some("pytorch") => formats::pytorch::describe(self, size),
            Some("webdataset") => formats::webdataset::describe(self, size, options.counts_samples),
            Some(_) => match formats::parquet::footer(self, size) {
                Ok(footer) => Ok(Some(self.runtime.block_on(parse_footer(runner, &footer))?)),
                Err(error) => Err(error),
            },
            None => Ok(None),
        };
        let parsed = parsed.unwrap_or_else(|error| Some(formats::damaged(&error)));
        let checksum = formats::checksum(self, size);
        if let Some(failure) = self.failure.take() {
            return Err(failure.into());
        }
        let (was_parsed, format) = (format.is_some(), format.filter(|_| parsed.is_some()).map(str::to_owned));
        Ok(FileDescription {
            checksum: Some(checksum.map_err(failed)?),
            format,
            was_parsed,
            ..parsed.unwrap_or_default()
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
