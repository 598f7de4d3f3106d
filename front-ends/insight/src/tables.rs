//! The rows of all tables, for one statement.
//!
//! Not here: SQLite (`sql.rs`). Invariants: no server is asked before a table is read. Conditions
//! only save work: SQLite checks them again.

mod cards;
mod catalog;
mod checkpoint_order;
mod datasets;
mod deletions;
mod directories;
mod file_cells;
mod lineage;
mod models;
mod runs;
mod snapshots;
mod totals;
mod usage;
mod uses;

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use pando_client::user_view::UserView;
use pando_client::{Client, OpenMode};
use pando_types::acl::READ;
use pando_types::request::NamedInode;
use pando_types::request::ScanFilter;
use pando_types::{FileKind, FileName, Timestamp};
use parking_lot::Mutex;
use rusqlite::types::Value;
use tokio::runtime::Runtime;
use tokio::sync::{OnceCell, mpsc};

use self::catalog::{Catalog, CatalogDepth};
use crate::connection::{self, unless_gone};
use crate::error::{Result, failed};
use crate::files::{self, FilePages, FileQuery, retain};
use crate::job::QueryScope;
use crate::limits::PAGES_AHEAD_MAX;
use crate::tree::{DirectoryTree, find_top};
use crate::{client_file, layouts, locate, samples, text};

const NANOSECONDS: i64 = 1_000_000_000;
/// The threads that receive and decode pages while SQLite works. Their stacks count as memory.
const THREADS: usize = 2;
/// A session that is not closed in this time expires by itself.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);
const READ_BYTES: usize = 4 << 20;

/// Some rows of a table.
pub(crate) trait RowPage: Send + Sync {
    fn rows(&self) -> usize;
    fn cell(&self, row: usize, column: &str) -> Value;
    /// A number that differs between the rows of a table, and is the same in each read of it.
    fn row_id(&self, row: usize) -> i64;
}

/// A row that can be told from all others of its table, whichever columns a statement uses.
trait KeyedRow: Send + Sync {
    fn key(&self) -> impl Hash;
}

/// A row as a pair of its key and the rest.
impl<K: Hash + Send + Sync, V: Send + Sync> KeyedRow for (K, V) {
    fn key(&self) -> impl Hash {
        &self.0
    }
}

impl KeyedRow for files::FileRow {
    fn key(&self) -> impl Hash {
        (self.parent, &self.name)
    }
}

pub(crate) type RowPages = Box<dyn Iterator<Item = Result<Arc<dyn RowPage>>> + Send>;

/// Rows of any type, with the function that gives their cells.
struct TypedPage<T, F>(Vec<T>, F);

impl<T: KeyedRow, F: Fn(&T, &str) -> Value + Send + Sync> RowPage for TypedPage<T, F> {
    fn rows(&self) -> usize {
        self.0.len()
    }

    fn cell(&self, row: usize, column: &str) -> Value {
        self.1(&self.0[row], column)
    }

    fn row_id(&self, row: usize) -> i64 {
        let mut hasher = DefaultHasher::new();
        self.0[row].key().hash(&mut hasher);
        hasher.finish() as i64
    }
}

fn one_page<T: KeyedRow + 'static>(rows: Vec<T>, cell: impl Fn(&T, &str) -> Value + Send + Sync + 'static) -> RowPages {
    Box::new(std::iter::once(Ok(Arc::new(TypedPage(rows, cell)) as Arc<dyn RowPage>)))
}

/// What a statement wants of one table.
#[derive(Default)]
pub(crate) struct TableRequest {
    pub used: Vec<&'static str>,
    /// The lowest and highest value of integer columns.
    pub ranges: HashMap<&'static str, (i64, i64)>,
    /// The only value of text columns.
    pub texts: HashMap<&'static str, String>,
    /// The snapshot or path that the table is called with.
    pub argument: String,
}

impl TableRequest {
    fn uses(&self, columns: &[&str]) -> bool {
        columns.iter().any(|column| self.used.contains(column))
    }

    fn filter(&self) -> ScanFilter {
        let range = |column| self.ranges.get(column).copied().unwrap_or((i64::MIN, i64::MAX));
        let id = |id: i64| id.clamp(0, u32::MAX.into()) as u32;
        let (uid, gid, size, mtime) = (range("uid"), range("gid"), range("size"), range("mtime"));
        ScanFilter {
            uid: (id(uid.0), id(uid.1)),
            gid: (id(gid.0), id(gid.1)),
            size: (size.0.max(0) as u64, size.1.max(0) as u64),
            mtime: (mtime.0.saturating_mul(NANOSECONDS), mtime.1.saturating_add(1).saturating_mul(NANOSECONDS)),
            ..ScanFilter::FILES
        }
    }
}

pub(crate) struct Tables {
    runtime: Runtime,
    /// `None` if statements are only checked.
    scope: Option<QueryScope>,
    asker: OnceCell<UserView>,
    tree: OnceCell<Arc<DirectoryTree>>,
    client: OnceCell<Client>,
    catalog: Mutex<Option<Arc<Catalog>>>,
    owners: OwnerNames,
}

impl Tables {
    pub fn new(scope: Option<QueryScope>) -> Result<Tables> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(THREADS).enable_all().build();
        Ok(Tables {
            runtime: runtime.map_err(failed)?,
            scope,
            asker: OnceCell::new(),
            tree: OnceCell::new(),
            client: OnceCell::new(),
            catalog: Mutex::default(),
            owners: OwnerNames::default(),
        })
    }

    pub fn close(&self) {
        let close = async {
            if let Some(client) = self.client.get() {
                // Nothing was written, so nothing can be lost.
                client.close().await.ok();
            }
            if let Some(asker) = self.asker.get() {
                asker.end_session().await;
            }
        };
        self.runtime.block_on(async { tokio::time::timeout(CLOSE_TIME_MAX, close).await.ok() });
    }

    fn scope(&self) -> Result<&QueryScope> {
        self.scope.as_ref().ok_or_else(|| failed("a statement that is only checked has read a table"))
    }

    async fn asker(&self) -> Result<&UserView> {
        self.asker.get_or_try_init(|| async { connection::view(self.scope()?).await }).await
    }

    async fn tree(&self) -> Result<&Arc<DirectoryTree>> {
        let load = async || DirectoryTree::load(self.asker().await?, &self.scope()?.top).await.map(Arc::new);
        self.tree.get_or_try_init(load).await
    }

    async fn client(&self) -> Result<&Client> {
        self.client.get_or_try_init(|| async { connection::client(self.scope()?).await }).await
    }

    async fn catalog(&self, depth: CatalogDepth) -> Result<Arc<Catalog>> {
        let known = self.catalog.lock().clone();
        if let Some(known) = known.filter(|known| known.depth >= depth) {
            return Ok(known);
        }
        let catalog = Arc::new(Catalog::load(self, depth).await?);
        *self.catalog.lock() = Some(catalog.clone());
        Ok(catalog)
    }

    /// The tables that are made from the catalog.
    async fn things(&self, table: &str, request: &TableRequest) -> Result<RowPages> {
        let needs_notes = table != "checkpoints" || request.uses(&runs::NOTED_COLUMNS);
        let catalog = self.catalog(if needs_notes { CatalogDepth::Notes } else { CatalogDepth::Names }).await?;
        let owners = self.owners.clone();
        Ok(match table {
            "models" => {
                let rows = models::find(&catalog).into_iter().map(|model| (model.path.clone(), model)).collect();
                one_page(rows, move |(_, model), column| model.cell(column, &owners))
            }
            "datasets" => {
                let rows = datasets::find(&catalog).into_iter().map(|data| (data.path.clone(), data)).collect();
                one_page(rows, move |(_, dataset), column| dataset.cell(column, &owners))
            }
            "runs" => {
                let runs = runs::find(&catalog).into_iter().filter(|run| run.is_training(&catalog));
                let rows = runs.map(|run| (run.path.clone(), run)).collect();
                one_page(rows, move |(_, run), column| run.cell(column, &catalog, &owners))
            }
            "cards" => cards::read(&catalog, self.scope()?.hides_text),
            _ => runs::checkpoint_rows(catalog, owners),
        })
    }

    pub fn read(&self, table: &str, request: &TableRequest) -> Result<RowPages> {
        self.runtime.block_on(async {
            match table {
                "files" | "contents" => Ok(self.read_ahead(self.live_files(table == "contents", request).await?)),
                "files_at" => {
                    Ok(self.read_ahead(without_directories(snapshots::walk(self, &request.argument).await?.1)))
                }
                "usage" | "usage_at" => usage::read(self, request, table == "usage_at").await,
                "directories" => directories::read(self, request).await,
                "checkpoints" | "models" | "datasets" | "runs" | "cards" => self.things(table, request).await,
                "deletions" => deletions::read(self).await,
                "lineage" => lineage::read(self, &request.argument).await,
                "jobs" => uses::jobs(self).await,
                "heat" => uses::heat(self).await,
                "activity" => directories::activity(self).await,
                "snapshots" => snapshots::read(self).await,
                other => Err(failed(format!("the table {other} has no rows defined"))),
            }
        })
    }

    async fn live_files(&self, is_contents: bool, request: &TableRequest) -> Result<FilePages> {
        let asker = self.asker().await?;
        let tree = self.tree().await?;
        let query = FileQuery {
            filter: ScanFilter { has_note: is_contents, ..request.filter() },
            notes: is_contents || request.uses(&["checksum"]),
            storage: request.uses(&["storage"]),
            first_names: request.uses(&["is_first"]),
        };
        let of_path = || request.texts.get("path").and_then(|path| split(path)).map(|(directory, _)| directory);
        let pages = match request.texts.get("directory").map(String::as_str).or_else(of_path) {
            None => files::scan(asker, tree, query),
            Some(path) => match tree.open_at(path) {
                Some(directory) => files::list(asker, tree, directory.attr.inode, query),
                None => stream::empty().boxed(),
            },
        };
        let has_format = |row: &files::FileRow| row.description.as_ref().is_some_and(|found| found.format.is_some());
        Ok(if is_contents { retain(pages, has_format) } else { pages })
    }

    /// Keeps the servers at work while SQLite takes in a page.
    fn read_ahead(&self, mut pages: FilePages) -> RowPages {
        let (sender, mut receiver) = mpsc::channel(PAGES_AHEAD_MAX);
        let owners = self.owners.clone();
        self.runtime.spawn(async move {
            while let Some(page) = pages.next().await {
                if sender.send(Some(page)).await.is_err() {
                    return;
                }
            }
            sender.send(None).await.ok();
        });
        Box::new(std::iter::from_fn(move || {
            // A task that has panicked must not look like the end of the table.
            let page = receiver.blocking_recv().unwrap_or_else(|| Some(Err(failed("a scan ended early"))))?;
            let owners = owners.clone();
            let cell = move |row: &files::FileRow, column: &str| file_cells::cell(row, column, &owners);
            Some(page.map(|rows| Arc::new(TypedPage(rows, cell)) as Arc<dyn RowPage>))
        }))
    }

    /// The path of the top directory.
    pub fn top_directory(&self) -> Result<String> {
        self.runtime.block_on(async { Ok(find_top(self.asker().await?, &self.scope()?.top).await?.0) })
    }

    /// A name that the asker can see, by its path as answers write it.
    async fn find(&self, path: &str) -> Result<Option<NamedInode>> {
        let asker = self.asker().await?;
        let tree = self.tree().await?;
        let Some((directory, name)) = split(path) else { return Ok(None) };
        let (Some(directory), Ok(name)) = (tree.open_at(directory), FileName::new(&text::to_name(name))) else {
            return Ok(None);
        };
        Ok(asker.lookup(directory.attr.inode, &name, false).await?)
    }

    /// The text of a symbolic link that the asker can see.
    pub fn link_target(&self, path: &str) -> Result<Option<String>> {
        self.runtime.block_on(async {
            let found = self.find(path).await?;
            let Some(link) = found.filter(|found| found.attr.kind == FileKind::Symlink) else { return Ok(None) };
            let target = unless_gone(self.asker().await?.readlink(link.attr.inode).await)?;
            Ok(target.map(|target| text::of_name(&target)))
        })
    }

    /// The start of a file that the asker can see and read.
    pub fn peek(&self, path: &str) -> Result<Option<String>> {
        self.runtime.block_on(async {
            let scope = self.scope()?;
            if scope.hides_text {
                return Err(failed("a model gets the contents of files only with --contents"));
            }
            let asker = self.asker().await?;
            let attr = locate::find(asker, &scope.top, path).await?.attr;
            if attr.kind != FileKind::File || !asker.may((&attr).into(), READ).await? {
                return Err(failed(format!("{path} is no file that this user can read")));
            }
            let path = path.to_owned();
            let read = client_file::read(self.client().await?, attr.inode, move |file| {
                let size = file.size;
                let start = samples::peek(file, size, layouts::name_of(&path).as_bytes());
                start.map_err(|error| failed(format!("cannot show {path}: {error}")))
            });
            Ok(read.await?.map(|(_, start)| start))
        })
    }

    /// The SHA-256 of a regular file that the asker can see and read.
    pub fn sha256(&self, path: &str) -> Result<Option<String>> {
        self.runtime.block_on(async {
            let asker = self.asker().await?;
            let found = self.find(path).await?.map(|named| named.attr);
            let Some(attr) = found.filter(|attr| attr.kind == FileKind::File) else { return Ok(None) };
            if !asker.may((&attr).into(), READ).await? {
                return Ok(None);
            }
            let client = self.client().await?;
            let mode = OpenMode { read: true, ..OpenMode::default() };
            let Some(opened) = unless_gone(client.open_unnoted(attr.inode, mode).await)? else { return Ok(None) };
            let (mut digest, mut offset) = (ring::digest::Context::new(&ring::digest::SHA256), 0);
            loop {
                let bytes = client.read(opened.handle, offset, READ_BYTES).await?;
                if bytes.is_empty() {
                    client.release(opened.handle).await;
                    return Ok(Some(hex(digest.finish().as_ref())));
                }
                digest.update(&bytes);
                offset += bytes.len() as u64;
            }
        })
    }
}

/// The directory and the name of a path.
fn split(path: &str) -> Option<(&str, &str)> {
    path.contains('/').then(|| (layouts::parent_of(path), layouts::name_of(path)))
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn without_directories(pages: FilePages) -> FilePages {
    retain(pages, |row| row.attr.kind != FileKind::Directory)
}

/// The user names of this machine, each looked up once.
#[derive(Clone, Default)]
struct OwnerNames(Arc<Mutex<HashMap<u32, String>>>);

impl OwnerNames {
    fn of(&self, uid: u32) -> Value {
        Value::Text(self.0.lock().entry(uid).or_insert_with(|| text::user_name(uid)).clone())
    }
}

fn count(number: impl Into<u64>) -> Value {
    Value::Integer(i64::try_from(number.into()).unwrap_or(i64::MAX))
}

fn optional<T>(value: Option<T>, cell: impl FnOnce(T) -> Value) -> Value {
    value.map_or(Value::Null, cell)
}

fn string(text: &str) -> Value {
    Value::Text(text.to_owned())
}

fn seconds(time: Timestamp) -> Value {
    Value::Integer(time.0.div_euclid(NANOSECONDS))
}

fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice | FileKind::BlockDevice => "device",
    }
}
