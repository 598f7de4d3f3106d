//! Lists a folder of the store.
//!
//! A bucket is listed page by page, each with its own deadline and retries: delete markers of a
//! versioned bucket make pages slow and empty.

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectMeta;
use object_store::list::PaginatedListOptions;
use object_store::path::Path;

use super::objects::{Objects, RequestFailure};
use super::transport::TransferProgress;
use crate::faults::StoreOperation;

type Listing = BoxStream<'static, Result<ObjectMeta, RequestFailure>>;

impl Objects {
    /// All objects below a folder. An error ends the listing.
    pub(super) fn list(&self, folder: Path) -> Listing {
        match self.bucket {
            Some(_) => list_bucket(self.clone(), folder),
            None => stream::once(list_directory(self.clone(), folder)).try_flatten().boxed(),
        }
    }

    /// One page of a bucket, and the options for the following page if there is one.
    pub(super) async fn list_page(
        &self,
        folder: &Path,
        options: PaginatedListOptions,
    ) -> Result<(Vec<ObjectMeta>, Option<PaginatedListOptions>), RequestFailure> {
        let bucket = self.bucket.as_ref().expect("only a bucket has pages");
        let mut objects = self.clone();
        objects.policy.try_timeout = objects.policy.page_timeout;
        let prefix = format!("{folder}/");
        let ask = |_, progress: TransferProgress| async {
            let options = PaginatedListOptions { extensions: progress.into_extensions(), ..options.clone() };
            bucket.pages().list_paginated(Some(&prefix), options).await.map_err(|e| objects.classify(&e))
        };
        let page = objects.call(StoreOperation::List, 0, ask).await?;
        let page_token = page.page_token.filter(|token| !token.is_empty());
        if page_token.is_some() && page_token == options.page_token {
            return Err(RequestFailure::Other(objects.failed("its listing repeats a page", false)));
        }
        Ok((page.result.objects, page_token.is_some().then(|| PaginatedListOptions { page_token, ..options })))
    }
}

fn list_bucket(objects: Objects, folder: Path) -> Listing {
    let pages = stream::try_unfold(Some(PaginatedListOptions::default()), move |next| {
        let (objects, folder) = (objects.clone(), folder.clone());
        async move {
            let Some(options) = next else { return Ok(None) };
            let (page, next) = objects.list_page(&folder, options).await?;
            Ok(Some((stream::iter(page).map(Ok), next)))
        }
    });
    pages.try_flatten().boxed()
}

/// A directory is listed in no fixed order, so only the start of a listing can be retried.
async fn list_directory(objects: Objects, folder: Path) -> Result<Listing, RequestFailure> {
    let start = |_, _| async {
        let mut rest = objects.store.list(Some(&folder)).fuse();
        Ok((rest.try_next().await.map_err(|e| objects.classify(&e))?, rest))
    };
    let (first, rest) = objects.call(StoreOperation::List, 0, start).await?;
    let rest = stream::try_unfold((objects, rest), |(objects, mut rest)| async move {
        let deadline = objects.policy.try_timeout;
        let next = tokio::time::timeout(deadline, rest.try_next()).await.map_err(|_| objects.timed_out(deadline))?;
        Ok::<_, RequestFailure>(next.map_err(|e| objects.classify(&e))?.map(|meta| (meta, (objects, rest))))
    });
    Ok(stream::iter(first.map(Ok)).chain(rest).boxed())
}
