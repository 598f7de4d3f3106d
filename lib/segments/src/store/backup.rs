//! The objects below `CLUSTER/backup`, and the search for the clusters of a store.
//!
//! Not here: their names and content (metaserver).

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use object_store::GetRange;
use object_store::path::Path;

use super::classify::classify_io;
use super::objects::RequestFailure;
use super::{Environment, Store, StoreConfig, local};
use crate::error::SegmentError;
use crate::faults::StoreOperation;

const FOLDER: &str = "backup";
/// Several times the size of the largest object that a backup has.
const OBJECT_BYTES_MAX: u64 = 32 << 20;

impl Store {
    /// The names of the folders directly below a store's address. Those of clusters are among them.
    pub async fn folders(
        url: &str,
        s3_endpoint: Option<&str>,
        environment: Environment,
    ) -> Result<Vec<String>, SegmentError> {
        if let Some(directory) = url.strip_prefix("file://") {
            let entries = std::fs::read_dir(directory).map_err(|error| classify_io(&error, directory))?;
            let folders = entries.flatten().filter(|entry| entry.path().is_dir());
            return Ok(folders.filter_map(|entry| entry.file_name().into_string().ok()).collect());
        }
        let config = StoreConfig { url: url.into(), s3_endpoint: s3_endpoint.map(Into::into), cluster: "any".into() };
        let store = Store::open_in(&config, environment).await?;
        let top: Path = store.cluster.parts().take(store.cluster.parts().count() - 1).collect();
        let objects = store.objects().interactive();
        let list =
            |_, _| async { objects.store.list_with_delimiter(Some(&top)).await.map_err(|e| objects.classify(&e)) };
        let listed = objects.call(StoreOperation::List, 0, list).await.map_err(|failure| objects.to_error(failure))?;
        Ok(listed.common_prefixes.iter().filter_map(|folder| folder.filename().map(Into::into)).collect())
    }

    /// Stores an object durably. It leaves the reserve of a local disk free, as a segment does.
    pub async fn put_backup(&self, name: &str, parts: Vec<Bytes>) -> Result<(), SegmentError> {
        let objects = self.objects();
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        if bytes > OBJECT_BYTES_MAX {
            return Err(objects.failed("an object of the backup is too large to be read again", false));
        }
        objects.require_space(bytes).await?;
        if let Some(directory) = &objects.directory {
            let top = directory.join(self.cluster.as_ref());
            let path = format!("{FOLDER}/{name}");
            let store = objects.name.clone();
            let made = tokio::task::spawn_blocking(move || local::make_parents(top, &path, &store)).await;
            made.map_err(|_| objects.failed("making a folder was interrupted", false))??;
        }
        objects.put(&self.backup_key(name), parts).await.map_err(|failure| objects.to_error(failure))
    }

    /// `None` if the object is missing or empty.
    pub async fn read_backup(&self, name: &str) -> Result<Option<Bytes>, SegmentError> {
        let objects = self.objects();
        match objects.read(&self.backup_key(name), GetRange::Bounded(0..OBJECT_BYTES_MAX)).await {
            Ok(part) => Ok(Some(part.bytes)),
            Err(RequestFailure::Missing | RequestFailure::Short) => Ok(None),
            // Only the object's own folder is missing.
            Err(RequestFailure::Other(SegmentError::NoDirectory { .. })) if self.missing_directory().is_none() => {
                Ok(None)
            }
            Err(failure) => Err(objects.to_error(failure)),
        }
    }

    pub async fn delete_backup(&self, name: &str) -> Result<(), SegmentError> {
        self.objects().delete(&self.backup_key(name)).await.map_err(|failure| self.objects().to_error(failure))
    }

    /// The paths of all objects below a folder, from that folder and in no particular order.
    pub async fn list_backup(
        &self,
        folder: &str,
    ) -> Result<BoxStream<'static, Result<String, SegmentError>>, SegmentError> {
        let objects = self.objects().clone();
        // A disk that is not mounted must not look like a backup without restore points.
        objects
            .require_folder(&self.cluster.clone().join(FOLDER))
            .await
            .map_err(|failure| objects.to_error(failure))?;
        let folder = self.backup_key(folder);
        let prefix = format!("{folder}/");
        let paths = objects.list(folder).map_ok(move |meta| meta.location.as_ref().replacen(&prefix, "", 1));
        Ok(paths.map_err(move |failure| objects.to_error(failure)).boxed())
    }

    fn backup_key(&self, name: &str) -> Path {
        name.split('/').fold(self.cluster.clone().join(FOLDER), |path, part| path.join(part))
    }
}
