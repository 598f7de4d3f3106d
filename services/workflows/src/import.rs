//! Makes the objects of a bucket appear as files, by metadata alone.
//!
//! One task lists the bucket while several pages of keys are published. Not here: reading the
//! bytes (`client/src/segments/foreign.rs`), and retiring the bucket (`import/retirement.rs`).
//!
//! Invariants:
//! - No request changes the bucket, or reads more than a byte of an object.
//! - Only a file that is still as an import left it is replaced or removed.
//! - Every step can be repeated, so an interrupted import needs no state to continue.

mod directories;
mod endpoint;
mod files;
mod record;
mod removal;
pub mod retirement;
mod search;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::{Environment, ForeignStore, ListedObject, Meta, ObjectPage, SegmentError, Tls};
use pando_types::foreign::ForeignBucket;
use pando_types::{Attr, FileKind, FileName, InodeId, Timestamp};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use self::directories::Directories;
use self::endpoint::{RecordedBucket, recorded_bucket};
use self::removal::ListedKeys;
use crate::error::{PathContext, Result, WorkflowError};
use crate::limits::{IMPORT_DIRECTORIES_PARALLEL_MAX, IMPORT_PAGES_PARALLEL_MAX};
use crate::mount_path::{MountPath, SNAPSHOTS, must_be_mounted, must_be_writable};

/// New files and directories can be written by their owner, unless a default ACL says more.
const UMASK: u32 = 0o022;

/// Where the objects are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportSource {
    /// `s3://BUCKET[/PREFIX]`. The prefix is a folder: `s3://b/a` has `a/x`, but not `ab`.
    pub url: String,
    /// The default comes from the AWS variables and files. The one in use is recorded.
    pub endpoint: Option<String>,
    /// The profile in the AWS files. Its name is recorded, and every reader needs one of that name.
    pub profile: Option<String>,
}

/// What an import may do.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ImportMode {
    /// Also replace and remove the files whose objects have changed or are gone.
    pub is_refresh: bool,
    /// Only count, and report what a refresh would replace and remove.
    pub is_dry_run: bool,
    /// Believe a listing that is empty, lacks whole folders, or comes from another service. Also
    /// remove files that were copied in.
    pub is_forced: bool,
}

/// What an import has done so far.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImportCounts {
    /// The keys in the listing, and the sum of their sizes.
    pub listed: u64,
    pub bytes: u64,
    pub added: u64,
    pub unchanged: u64,
    /// Files whose object has changed. A refresh replaces them; otherwise they are `outdated`.
    pub replaced: u64,
    pub outdated: u64,
    pub removed: u64,
    /// Keys whose name belongs to a file that somebody has made or changed.
    pub kept: u64,
    /// Files whose objects are gone, and which stay because they were copied in.
    pub only_here: u64,
    /// Keys that cannot be files.
    pub skipped: u64,
}

/// A report while an import runs.
#[derive(Debug, Clone, Copy)]
pub enum ImportEvent<'a> {
    Progress(ImportCounts),
    Skipped {
        key: &'a str,
        why: &'static str,
    },
    /// A dry run would `replace` or `remove` the file at a path below the target.
    Planned {
        action: &'static str,
        path: &'a str,
    },
}

/// Observes and cancels an import.
pub struct ImportWatch<'a> {
    pub on_event: Box<dyn FnMut(ImportEvent<'_>) + Send + 'a>,
    /// When this future completes, the import stops and fails. Its files stay.
    pub cancel: BoxFuture<'a, ()>,
}

/// Adds the objects that `target` lacks, and creates `target` if necessary.
pub async fn import(
    source: &ImportSource,
    target: &Path,
    mode: ImportMode,
    tls: Option<&Tls>,
    watch: ImportWatch<'_>,
) -> Result<ImportCounts> {
    let (bucket, prefix) = parse(source)?;
    must_be_mounted(target)?;
    if !nix::unistd::geteuid().is_root() {
        return Err(WorkflowError::ImportNotRoot);
    }
    let store = open_source(bucket, &prefix, target, mode, tls).await?;
    let first = store.list_page(&prefix, None).await?;
    if first.objects.is_empty() && first.next.is_none() && !mode.is_refresh {
        return Err(WorkflowError::NothingToImport(source.url.clone()));
    }
    if !target.exists() && !mode.is_dry_run {
        // `mkdir` would make a snapshot.
        if target.iter().any(|name| name == SNAPSHOTS) {
            return Err(WorkflowError::ImportInSnapshot(target.into()));
        }
        std::fs::create_dir_all(target).context("create", target)?;
    }
    must_be_writable(target)?;
    let place = MountPath::connect(target, tls).await?;
    let work = async {
        if place.meta.root() != InodeId::ROOT {
            return Err(WorkflowError::ImportByTenant);
        }
        let top = place.meta.getattr(place.inode).await.context("find", &place.path)?;
        if top.kind != FileKind::Directory {
            return Err(WorkflowError::NotADirectory(place.path.clone()));
        }
        let import = Import {
            meta: &place.meta,
            path: &place.path,
            bucket: store.address().clone(),
            prefix: prefix.clone(),
            mode,
            top,
            began: Timestamp(0).plus(UNIX_EPOCH.elapsed().unwrap_or_default()),
            directories: Directories::default(),
            listed_keys: mode.is_refresh.then(Mutex::default),
            counts: Mutex::default(),
            displaced: Mutex::default(),
            temporaries: Mutex::default(),
            on_event: Mutex::new(watch.on_event),
        };
        let (sender, pages) = mpsc::channel(IMPORT_PAGES_PARALLEL_MAX);
        // The task ends with the page after the receiver is dropped.
        tokio::spawn(list(store, prefix, first, sender));
        let counts = tokio::select! {
            () = watch.cancel => Err(WorkflowError::ImportCancelled),
            counts = import.run(pages) => counts,
        };
        import.remove_temporaries().await;
        counts
    };
    place.close_after(work).await
}

/// Opens the bucket. A refresh asks the service that `target` was imported from.
async fn open_source(
    mut bucket: ForeignBucket,
    prefix: &str,
    target: &Path,
    mode: ImportMode,
    tls: Option<&Tls>,
) -> Result<ForeignStore> {
    let mut recorded = None;
    if mode.is_refresh && target.is_dir() {
        let place = MountPath::connect(target, tls).await?;
        let origin = format!("s3://{}/{prefix}", bucket.name);
        let search = async { recorded_bucket(&place.meta, place.inode, &origin).await.context("refresh", target) };
        match place.close_after(search).await? {
            RecordedBucket::Found(found) => recorded = Some(found),
            // The default service may have another bucket of this name.
            RecordedBucket::Forgotten if bucket.endpoint.is_none() && !mode.is_forced => {
                return Err(WorkflowError::EndpointForgotten);
            }
            RecordedBucket::Forgotten | RecordedBucket::NoFiles => {}
        }
    }
    if let Some(recorded) = &recorded {
        bucket.endpoint = bucket.endpoint.or_else(|| recorded.endpoint.clone());
        bucket.profile = bucket.profile.or_else(|| recorded.profile.clone());
    }
    let store = ForeignStore::open(bucket, Environment::of_process()).await?;
    if let Some(recorded) = recorded
        && recorded.endpoint != store.address().endpoint
        && !mode.is_forced
    {
        return Err(WorkflowError::OtherEndpoint(recorded.endpoint.unwrap_or_else(|| "AWS".to_owned())));
    }
    Ok(store)
}

/// The bucket, and a prefix that is empty or ends with a slash.
fn parse(source: &ImportSource) -> Result<(ForeignBucket, String)> {
    let rest = source.url.strip_prefix("s3://").filter(|rest| !rest.is_empty() && !rest.starts_with('/'));
    let rest = rest.ok_or(WorkflowError::NotABucket)?;
    let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let prefix = if prefix.is_empty() || prefix.ends_with('/') { prefix.to_owned() } else { format!("{prefix}/") };
    Ok((
        ForeignBucket { name: name.into(), endpoint: source.endpoint.clone(), profile: source.profile.clone() },
        prefix,
    ))
}

type ListedPage = std::result::Result<ObjectPage, SegmentError>;

async fn list(store: ForeignStore, prefix: String, first: ObjectPage, pages: mpsc::Sender<ListedPage>) {
    let mut page = Ok(first);
    loop {
        let next = page.as_ref().ok().and_then(|page| page.next.clone());
        let (Ok(()), Some(token)) = (pages.send(page).await, next) else { return };
        page = store.list_page(&prefix, Some(&token)).await;
    }
}

/// The objects of one page that belong in one directory, by their names.
type NamedObjects = BTreeMap<FileName, ListedObject>;

/// A running import.
struct Import<'a> {
    meta: &'a Meta,
    path: &'a Path,
    bucket: ForeignBucket,
    prefix: String,
    mode: ImportMode,
    /// The target directory. Its owner and group get all that is new.
    top: Attr,
    /// Only decides how a displaced file is counted.
    began: Timestamp,
    directories: Directories,
    /// Set for a refresh.
    listed_keys: Option<Mutex<ListedKeys>>,
    counts: Mutex<ImportCounts>,
    /// Files that were counted as added, and then made way for a directory.
    displaced: Mutex<u64>,
    /// The temporary names in use, each with its directory.
    temporaries: Mutex<BTreeMap<FileName, InodeId>>,
    on_event: Mutex<OnImportEvent<'a>>,
}

type OnImportEvent<'a> = Box<dyn FnMut(ImportEvent<'_>) + Send + 'a>;

impl Import<'_> {
    async fn run(&self, mut pages: mpsc::Receiver<ListedPage>) -> Result<ImportCounts> {
        let mut is_complete = false;
        let pages = stream::poll_fn(|context| pages.poll_recv(context)).err_into();
        let pages = pages.inspect_ok(|page| is_complete = page.next.is_none());
        pages.try_for_each_concurrent(IMPORT_PAGES_PARALLEL_MAX, |page| self.import_page(page.objects)).await?;
        // Without the last page, a refresh would remove files whose objects exist.
        if !is_complete {
            return Err(WorkflowError::ImportCancelled);
        }
        if let Some(keys) = &self.listed_keys {
            let keys = std::mem::take(&mut *keys.lock());
            self.remove_unlisted(keys).await?;
        }
        Ok(self.counts())
    }

    async fn import_page(&self, objects: Vec<ListedObject>) -> Result<()> {
        let bytes = objects.iter().fold(0, |sum: u64, object| sum.saturating_add(object.bytes));
        self.count(|counts| {
            counts.listed += objects.len() as u64;
            counts.bytes = counts.bytes.saturating_add(bytes);
        });
        if let Some(keys) = &self.listed_keys {
            keys.lock().extend(objects.iter().filter_map(|object| object.key.strip_prefix(&self.prefix)))?;
        }
        let mut by_directory = BTreeMap::<String, NamedObjects>::new();
        for object in objects {
            match self.split(&object) {
                Ok((directory, name)) => {
                    by_directory.entry(directory.to_owned()).or_default().extend(name.map(|name| (name, object)));
                }
                Err(why) => self.skip(&object.key, why),
            }
        }
        let groups = stream::iter(by_directory).map(Ok);
        let publish = |(directory, objects): (String, _)| async move { self.publish(&directory, objects).await };
        groups.try_for_each_concurrent(IMPORT_DIRECTORIES_PARALLEL_MAX, publish).await?;
        self.report_progress();
        Ok(())
    }

    /// The directory of an object below the target, which is empty or ends with a slash, and the
    /// name of its file. The marker of a folder has no name.
    fn split<'o>(&self, object: &'o ListedObject) -> std::result::Result<(&'o str, Option<FileName>), &'static str> {
        let relative = object.key.strip_prefix(&self.prefix).ok_or("it does not begin with the prefix")?;
        let (directory, name) = relative.split_at(relative.rfind('/').map_or(0, |slash| slash + 1));
        directory.split_terminator('/').try_for_each(|name| name_of(name).map(drop))?;
        if name.is_empty() {
            return if object.bytes == 0 { Ok((directory, None)) } else { Err("it ends with `/` and has content") };
        }
        let name = name_of(name)?;
        match ForeignStore::is_readable(&object.key) {
            true if object.etag.is_some() => Ok((directory, Some(name))),
            true => Err("the store gives no ETag for it, so a change could not be noticed"),
            false => Err("it has a control character, or its prefix is not a path"),
        }
    }

    /// The address of the object that belongs at a path below the target.
    fn origin(&self, relative: &str) -> String {
        format!("s3://{}/{}{relative}", self.bucket.name, self.prefix)
    }

    fn path_of(&self, relative: &str) -> PathBuf {
        self.path.join(relative)
    }

    fn count(&self, change: impl FnOnce(&mut ImportCounts)) {
        change(&mut self.counts.lock());
    }

    fn counts(&self) -> ImportCounts {
        let counts = *self.counts.lock();
        ImportCounts { added: counts.added.saturating_sub(*self.displaced.lock()), ..counts }
    }

    fn skip(&self, key: &str, why: &'static str) {
        self.count(|counts| counts.skipped += 1);
        (self.on_event.lock())(ImportEvent::Skipped { key, why });
    }

    fn announce(&self, action: &'static str, path: &str) {
        if self.mode.is_dry_run {
            (self.on_event.lock())(ImportEvent::Planned { action, path });
        }
    }

    fn report_progress(&self) {
        (self.on_event.lock())(ImportEvent::Progress(self.counts()));
    }
}

/// One part of a key as a name. Keys are never normalised, because two could then get one name.
fn name_of(part: &str) -> std::result::Result<FileName, &'static str> {
    match part {
        "" => Err("it has an empty name between slashes"),
        "." | ".." => Err("it has `.` or `..` as a name"),
        _ if part == SNAPSHOTS => Err("the name `.snap` is reserved for snapshots"),
        _ => FileName::new(part.as_bytes()).map_err(|_| "one of its names has a NUL or more than 255 bytes"),
    }
}
