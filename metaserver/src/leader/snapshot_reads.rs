//! Reads of files as they were at the end of a generation.
//!
//! Nothing of that changes any more, so that no lock and no delegation is in the way. Invariant: a generation that has not ended here is not read.

use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyView;
use pando_engine::read::{self, Past};
use pando_engine::{ReadError, View};
use pando_types::limits::CHANGES_PER_PAGE_MAX;
use pando_types::request::{ChangesPage, InodeQuery, Query, Response};
use pando_types::{Errno, FsError, Generation, InodeId, MapEpoch, ShardId};

use super::namespace::with_map;
use crate::replicas::Replicas;
use crate::tasks::off_workers;

/// ESTALE if the snapshot was deleted.
pub(super) async fn answer(
    here: &Replicas,
    epoch: MapEpoch,
    generation: Generation,
    file: InodeId,
    query: Query,
) -> Result<Response, FsError> {
    let shard = here.shard_of(epoch, file)?;
    let id = shard.id;
    let look = |view: &AnyView<'_>, slots: &Slots| {
        let has_ended = read::generation(view, id)? > generation;
        // A directory that has grown since is long to read.
        let read = || off_workers(|| then(&Past::new(view, generation), slots, file, &query));
        has_ended.then(read).transpose()
    };
    let answer = shard.read_of(file.slot(), |_| false, look).await;
    // After the read: what it has passed over may be dropped since the snapshot is gone.
    if shard.territory().snapshots.have_lost(generation) {
        return Err(FsError::user(Errno::ESTALE));
    }
    let answer = answer?;
    answer.ok_or_else(|| FsError::unavailable("this snapshot is being made"))
}

/// ESTALE if there is no snapshot of the first generation.
pub(super) async fn changed(
    here: &Replicas,
    shard: ShardId,
    generations: (Generation, Generation),
    behind: Option<Vec<u8>>,
) -> Result<ChangesPage, FsError> {
    let shard = here.led(shard)?;
    let id = shard.id;
    let look = move |view: &AnyView<'_>| read::changed(view, id, generations, behind.as_deref(), CHANGES_PER_PAGE_MAX);
    let (directories, behind) = shard.read_long(look).await?;
    if shard.territory().snapshots.have_lost(generations.0) {
        return Err(FsError::user(Errno::ESTALE));
    }
    Ok(ChangesPage { directories, cursor: behind })
}

fn then(view: &impl View, slots: &Slots, inode: InodeId, query: &Query) -> Result<Response, ReadError> {
    Ok(match query {
        Query::Lookup(query) => query.respond(read::lookup(view, slots, inode, &query.name)?),
        Query::GetAttr(query) => {
            let (attr, map) = read::getattr_and_map(view, inode)?;
            query.respond(with_map(map, attr))
        }
        Query::ReadContent(query) => query.respond(read::content(view, inode, query.offset)?),
        Query::ReadDir(query) => {
            let page = read::readdir(view, slots, inode, query.after.as_ref(), query.plus, query.limit)?;
            query.respond(with_map(read::map(view, inode)?, page))
        }
        Query::ReadLink(query) => query.respond(read::readlink(view, inode)?),
        Query::GetXattr(query) => query.respond(read::getxattr(view, inode, &query.name)?),
        Query::ListXattr(query) => query.respond(read::listxattr(view, inode)?),
        Query::ReadParent(query) => query.respond(read::parent(view, slots, inode)?),
    })
}
