//! The calls about S3 keys.

use pando_types::FsError;
use pando_types::access_key::{AccessKeyId, KeyHolder};
use pando_types::request::{AccessKeyReport, CreateAccessKey, FindAccessKey, ListAccessKeys, RevokeAccessKey};

use super::Meta;
use crate::connection::ROOT_SLOT;

impl Meta {
    /// Makes a key, and returns it with its secret. If an answer is lost, a second key can exist
    /// whose secret nobody has seen.
    pub async fn create_access_key(&self, holder: KeyHolder) -> Result<AccessKeyReport, FsError> {
        Ok(*self.calls.ask(ROOT_SLOT, CreateAccessKey { holder }).await?)
    }

    /// A key with its secret. ENOENT.
    pub async fn find_access_key(&self, id: AccessKeyId) -> Result<AccessKeyReport, FsError> {
        Ok(*self.calls.ask(ROOT_SLOT, FindAccessKey { id }).await?)
    }

    /// All keys, without their secrets.
    pub async fn list_access_keys(&self) -> Result<Vec<AccessKeyReport>, FsError> {
        self.calls.ask(ROOT_SLOT, ListAccessKeys).await
    }

    /// Removes a key. ENOENT.
    pub async fn revoke_access_key(&self, id: AccessKeyId) -> Result<(), FsError> {
        self.calls.ask(ROOT_SLOT, RevokeAccessKey { id }).await
    }
}
