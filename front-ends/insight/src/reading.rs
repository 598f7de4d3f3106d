//! `pando insight read`: describes the files that have no valid note, and stores the notes.
//!
//! Invariants: a note has the content version that was opened, so the servers drop it if the file
//! changes. A damaged file gets a note that says so; a file that could not be read gets none.

use std::sync::Arc;

use base64::Engine;
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::Client;
use pando_client::user_view::{FoundInode, UserView};
use pando_types::FileKind;
use pando_types::acl::READ;
use pando_types::limits::NOTES_PER_COMMAND_MAX;
use pando_types::note::Note;
use tokio::runtime::Handle;

use crate::client_file::{self, ClientFile};
use crate::connection;
use crate::error::{InsightError, Result, failed};
use crate::files::{self, FileQuery, FileRow};
use crate::formats::facts::SideFile;
use crate::formats::{self, FileDescription, FileFinding, FileFormat, READERS_VERSION};
use crate::job::{WorkerJob, WorkerLimits};
use crate::limits::{FOOTER_MEMORY_BYTES_MAX, FOOTER_TIME_MAX, READERS_MAX};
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
    is_cached
        || side_file(row).is_some()
        || name == b".metadata"
        || name.ends_with(b".bin")
        || FileFormat::of_name(name).is_some()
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
    let named = FileFormat::of_name(row.name.as_bytes());
    let side = side_file(row);
    let runner = runner.clone();
    client_file::read(client, row.attr.inode, move |file| describe(file, named, side, &runner, options)).await
}

fn side_file(row: &FileRow) -> Option<SideFile> {
    SideFile::of(&row.directory, row.name.as_bytes())
}

fn describe(
    mut file: ClientFile,
    named: Option<FileFormat>,
    side: Option<SideFile>,
    runner: &QueryRunner,
    options: ReadingOptions,
) -> Result<FileDescription> {
    let size = file.size;
    let (format, found) = match formats::examine(&mut file, size, named, options.counts_samples) {
        FileFinding::Unknown => {
            let facts = side.and_then(|side| side.read(&mut file, size));
            (None, FileDescription { facts, ..FileDescription::default() })
        }
        FileFinding::Described(format, found) => (Some(format), *found),
        FileFinding::ParquetFooter(footer) => {
            (Some(FileFormat::Parquet), Handle::current().block_on(parse_footer(runner, &footer))?)
        }
    };
    let checksum = formats::checksum(&mut file, size);
    file.check()?;
    Ok(FileDescription {
        checksum: Some(checksum.map_err(failed)?),
        format: format.map(|format| format.name().to_owned()),
        named_as: named.map(|format| format.name().to_owned()),
        was_parsed: true,
        readers_version: READERS_VERSION,
        ..found
    })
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
