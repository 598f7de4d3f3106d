//! Opens the object store at a server's start, and makes sure that it is the cluster's.
//!
//! The file BUCKET in the data directory says that the bucket has its identity object, and holds
//! the endpoint at which it was last found. Without the file, the configured bucket is trusted.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use pando_segments::{Environment, SegmentError, Store, StoreConfig};
use pando_types::input;
use pando_types::limits::SETTINGS_FILE_BYTES_MAX;
use pando_types::request::MountInfo;
use tracing::warn;

use super::data_dir::{DataDirError, Identity, io_error};

const NAME: &str = "BUCKET";

/// Reads the description of the store from the data directory.
pub(super) fn recorded(data: &Path, identity: &Identity) -> Result<MountInfo, DataDirError> {
    let Identity { object_store, s3_endpoint, cluster, .. } = identity.clone();
    let endpoint = read(data)?;
    let has_identity = endpoint.is_some();
    let server_endpoint = endpoint.filter(|endpoint| !endpoint.is_empty());
    Ok(MountInfo { object_store, s3_endpoint, cluster, server_endpoint, has_identity })
}

/// Opens and checks the store; returns it with the description that mounts get.
pub(super) async fn open(mut mount: MountInfo, is_founding: bool) -> Result<(Store, MountInfo), SegmentError> {
    let config = StoreConfig::from(&mount);
    let environment = Environment::of_process().with_default_endpoint(mount.server_endpoint.take());
    // Only the founder creates folders. Later, a missing folder may mean an unmounted disk.
    let store = match is_founding {
        true => Store::open_in(&config, environment).await?,
        false => Store::find_in(&config, environment).await?,
    };
    let is_written = |result: Result<(), SegmentError>| match result {
        Err(error @ SegmentError::Full { .. }) if !is_founding => {
            warn!(%error, "files can only be read and deleted");
            Ok(false)
        }
        result => result.map(|()| true),
    };
    is_written(store.check().await)?;
    mount.has_identity = store.is_bucket() && is_written(store.claim(mount.has_identity).await)?;
    mount.server_endpoint = store.endpoint().map(Into::into);
    Ok((store, mount))
}

/// Records the endpoint at which [`open`] found the bucket.
pub(super) fn record(data: &Path, mount: &MountInfo) -> Result<(), DataDirError> {
    let endpoint = mount.server_endpoint.as_deref().unwrap_or_default();
    if !mount.has_identity || read(data)?.as_deref() == Some(endpoint) {
        return Ok(());
    }
    let part = data.join(NAME).with_extension("part");
    File::create(&part)
        .and_then(|mut file| writeln!(file, "{endpoint}").and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&part, data.join(NAME)))
        .and_then(|()| File::open(data)?.sync_all())
        .map_err(|error| io_error("write", &part, error))
}

fn read(data: &Path) -> Result<Option<String>, DataDirError> {
    let path = data.join(NAME);
    match File::open(&path).and_then(|file| input::read_text(file, SETTINGS_FILE_BYTES_MAX)) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", &path, error)),
    }
}
