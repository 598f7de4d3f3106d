//! What the collectors need from a large store: deleting many segments with one request, and
//! listing only those of some sessions.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectMeta;
use object_store::list::PaginatedListOptions;
use object_store::path::Path;
use pando_types::{SegmentId, SessionId};

use super::objects::{Objects, RequestFailure};
use super::{Store, listed};
use crate::error::SegmentError;
use crate::faults::StoreOperation;

/// S3 takes no more keys in one request.
const KEYS_PER_BATCH: usize = 1000;
/// Fewer segments are deleted one by one, which takes no longer and is free of charge.
const BATCH_KEYS_MIN: usize = 8;
/// The single deletions that run at a time. At 30 ms each, a bucket makes 2,000 a second.
const FAR_DELETES_MAX: usize = 64;
const NEAR_DELETES_MAX: usize = 8;

/// The result of [`Store::delete_many`].
#[derive(Debug, Default)]
pub struct DeletedSegments {
    pub gone: Vec<SegmentId>,
    /// Why one of the others is left.
    pub failure: Option<SegmentError>,
}

impl Store {
    /// Deletes segments in batches if the store can. Those of a failed batch go one by one.
    pub async fn delete_many(&self, ids: &[SegmentId]) -> DeletedSegments {
        let mut deleted = DeletedSegments::default();
        let at_once = if self.is_far() { FAR_DELETES_MAX } else { NEAR_DELETES_MAX };
        for batch in ids.chunks(KEYS_PER_BATCH) {
            if batch.len() >= BATCH_KEYS_MIN && self.delete_batch(batch).await {
                deleted.gone.extend(batch);
                continue;
            }
            let singles = stream::iter(batch.to_vec()).map(|id| async move { self.delete(id).await.map(|()| id) });
            for result in singles.buffer_unordered(at_once).collect::<Vec<_>>().await {
                match result {
                    Ok(id) => deleted.gone.push(id),
                    Err(error) => deleted.failure = Some(error),
                }
            }
        }
        deleted
    }

    /// Returns whether all are gone.
    async fn delete_batch(&self, ids: &[SegmentId]) -> bool {
        let objects = self.objects();
        let Some(client) = objects.bucket.as_ref().and_then(|bucket| bucket.batch_client()) else { return false };
        ids.iter().for_each(|id| self.reader.forget(*id));
        let one_try = |_, _| async {
            let keys = Vec::from_iter(ids.iter().map(|id| Ok(self.key(*id))));
            match client.delete_stream(stream::iter(keys).boxed()).try_collect::<Vec<_>>().await {
                Ok(gone) => Ok(gone.len() == ids.len()),
                Err(error) => match objects.classify(&error) {
                    busy @ RequestFailure::Other(SegmentError::Busy { .. }) => Err(busy),
                    // Not every store that is compatible with S3 has this request.
                    _ => Ok(false),
                },
            }
        };
        objects.call(StoreOperation::Delete, 0, one_try).await.unwrap_or(false)
    }

    /// Lists the segments of these sessions in one of the store's folders. A bucket skips the
    /// pages that have none of them.
    pub fn list_sessions(
        &self,
        folder: u8,
        sessions: &[SessionId],
    ) -> BoxStream<'static, Result<SegmentId, SegmentError>> {
        let objects = self.objects().clone();
        let depth = self.cluster.parts().count();
        let folder = self.cluster.clone().join(format!("{folder:02x}"));
        let prefixes = sessions.iter().map(|session| format!("{folder}/{:x}-", session.0)).collect();
        let wanted = BTreeSet::from_iter(sessions.iter().copied());
        let listing = if objects.bucket.is_some() {
            list_prefixes(objects.clone(), folder, prefixes)
        } else {
            objects.list(folder)
        };
        let ids = listing.try_filter_map(move |meta| {
            let id = listed(&meta, depth, std::time::UNIX_EPOCH).map(|(id, ..)| id);
            std::future::ready(Ok(id.filter(|id| wanted.contains(&id.session))))
        });
        ids.map_err(move |failure| objects.to_error(failure)).boxed()
    }
}

/// Lists at least the objects of a bucket's folder that begin with one of the prefixes.
fn list_prefixes(
    objects: Objects,
    folder: Path,
    prefixes: BTreeSet<String>,
) -> BoxStream<'static, Result<ObjectMeta, RequestFailure>> {
    let first = prefixes.first().map(|prefix| from_key(prefix));
    let shared = Arc::new((objects, folder, prefixes));
    let pages = stream::try_unfold(first, move |options| {
        let shared = shared.clone();
        async move {
            let (objects, folder, prefixes) = &*shared;
            let Some(options) = options else { return Ok(None) };
            let (page, following) = objects.list_page(folder, options).await?;
            let next = following.and_then(|following| skip_ahead(&page, following, prefixes));
            Ok(Some((stream::iter(page).map(Ok), next)))
        }
    });
    pages.try_flatten().boxed()
}

fn from_key(key: &str) -> PaginatedListOptions {
    PaginatedListOptions { offset: Some(key.to_owned()), ..PaginatedListOptions::default() }
}

/// Where to go on after a page: with the `following` one, at the next prefix, or nowhere.
fn skip_ahead(
    page: &[ObjectMeta],
    following: PaginatedListOptions,
    prefixes: &BTreeSet<String>,
) -> Option<PaginatedListOptions> {
    let Some(last) = page.last().map(|meta| meta.location.to_string()) else { return Some(following) };
    // A store may ignore the offset.
    let is_early = following.offset.as_ref().is_some_and(|offset| page[0].location.as_ref() < offset.as_str());
    if is_early || following.offset.is_none() {
        return Some(PaginatedListOptions { offset: None, ..following });
    }
    if prefixes.range(..last.clone()).next_back().is_some_and(|prefix| last.starts_with(prefix)) {
        return Some(following);
    }
    prefixes.range(last..).next().map(|prefix| from_key(prefix))
}
