//! Prefetches the footers of the Parquet files that follow an open one.
//!
//! Not here: when, and of which files (`file_plan/footer_run.rs`).
//! Invariant: no read waits for this work, and a failure is not reported.

use std::sync::Arc;
use std::time::Instant;

use futures::future::join_all;

use crate::file::Files;
use crate::file::handle::ReadCaches;
use crate::file::open_file::OpenFile;
use crate::file::read::prefetch::KERNEL_READ_BYTES;

/// Arrow's reader begins with this much of a file's end.
const FOOTER_BYTES_MIN: u64 = 64 << 10;
/// The kernel's read begins at a page.
const PAGE_BYTES: u64 = 4096;

impl Files {
    /// Call it when a read of `read_bytes` has reached the end of a Parquet file.
    pub(super) async fn prefetch_footers(self: Arc<Self>, file: Arc<OpenFile>, read_bytes: u64) {
        let Some(directory) = self.metadata.directory(file.inode) else { return };
        let footer_bytes = read_bytes.clamp(FOOTER_BYTES_MIN, KERNEL_READ_BYTES) + PAGE_BYTES;
        let run = self.plans.footer_run(directory);
        // While the servers are slow, no further tasks wait for them.
        let Ok(mut run) = run.try_lock() else { return };
        let name = || {
            let (parent, name) = self.metadata.name(file.inode)?;
            Some((parent, String::from_utf8_lossy(name.as_bytes()).into_owned()))
        };
        let names = run.read(file.inode, name, Instant::now());
        let Some(named_in) = run.directory() else { return };
        let siblings = join_all(names.iter().map(|name| self.find_sibling(&file, named_in, name))).await;
        run.found(&Vec::from_iter(siblings.iter().map(|sibling| sibling.as_ref().map(|sibling| sibling.inode))));
        drop(run);
        let affordable = (self.look_ahead_bytes(file.inode) / footer_bytes) as usize;
        let siblings = siblings.iter().flatten().take(affordable);
        join_all(siblings.map(|sibling| self.prefetch_end(sibling, footer_bytes))).await;
    }

    async fn prefetch_end(self: &Arc<Self>, file: &OpenFile, bytes: u64) {
        let size = file.query(|state| state.size());
        let end = size.saturating_sub(bytes)..size;
        if end.is_empty() || self.has_local_copy(file, &end) {
            return;
        }
        if self.with_map(file, |state| state.source(end.start, end.end).map(drop)).await.is_ok() {
            self.prefetch_range(file, end, ReadCaches::All);
        }
    }
}
