//! `pando-fill META FILES`: fills an empty file system with small files, as fast as it takes them.
//!
//! The tree is `/set-N/part-N/file-N.EXTENSION`, with ten owners. `./dev bench insight` uses it.

use anyhow::{Context, Result};
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::{Create, FileName, FsError, InodeId, Meta, NewNode, RetryPolicy, Timestamp};
use pando_types::command::{Expected, Publish, PublishedContent, PublishedFile};

const FILES_PER_DIRECTORY: u64 = 1000;
const SETS: u64 = 10;
const DIRECTORIES_AT_ONCE: usize = 4;
const EXTENSIONS: [&str; 4] = ["jpg", "json", "txt", "wav"];

async fn mkdir(meta: &Meta, parent: InodeId, name: String) -> Result<InodeId, FsError> {
    let (name, node) = (FileName::new(name.as_bytes())?, NewNode::Directory { slot: parent.slot() });
    Ok(meta.create(Create { parent, name, node, mode: 0o755, umask: 0, uid: 0, gid: 0 }).await?.inode)
}

async fn fill(meta: &Meta, set: InodeId, part: u64, count: u64) -> Result<(), FsError> {
    let parent = mkdir(meta, set, format!("part-{part}")).await?;
    let file = |number: u64| {
        let name = format!("file-{number:06}.{}", EXTENSIONS[number as usize % EXTENSIONS.len()]);
        let content = PublishedContent::Inline(vec![0; (number % 13) as usize]);
        let mtime = Some(Timestamp((1_700_000_000 + part + number) as i64 * 1_000_000_000));
        Ok(PublishedFile {
            name: FileName::new(name.as_bytes())?,
            expected: Expected::Nothing,
            mtime,
            content,
            xattr: None,
        })
    };
    let (files, uid) = ((0..count).map(file).collect::<Result<_, FsError>>()?, 2000 + (part % SETS) as u32);
    for result in meta.publish(Publish { parent, mode: 0o644, umask: 0, uid, gid: uid, files }).await? {
        result?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let usage = "usage: pando-fill META FILES";
    let address = std::env::args().nth(1).context(usage)?;
    let files: u64 = std::env::args().nth(2).context(usage)?.parse().context(usage)?;
    let meta = Meta::connect(&address, RetryPolicy::default()).await?;
    let mut sets = Vec::new();
    for set in 0..SETS {
        sets.push(mkdir(&meta, meta.root(), format!("set-{set}")).await?);
    }
    let parts = stream::iter(0..files.div_ceil(FILES_PER_DIRECTORY)).map(|part| {
        let count = FILES_PER_DIRECTORY.min(files - part * FILES_PER_DIRECTORY);
        fill(&meta, sets[(part % SETS) as usize], part, count)
    });
    parts.buffer_unordered(DIRECTORIES_AT_ONCE).try_collect::<()>().await?;
    meta.close().await;
    Ok(())
}
