//! Connects to the cluster of a scope.

use pando_client::user_view::UserView;
use pando_client::{Client, ClientConfig, Tls, TlsFiles};
use pando_types::{Errno, FsError};

use crate::error::{Result, failed};
use crate::job::QueryScope;
use crate::limits::READ_BUFFER_BYTES;

fn certificates(scope: &QueryScope) -> Result<Option<Tls>> {
    scope.tls.as_ref().map(|folder| Tls::read(&TlsFiles::in_folder(folder))).transpose().map_err(failed)
}

/// A connection to the object store too, for the bytes of files.
pub(crate) async fn client(scope: &QueryScope) -> Result<Client> {
    let tls = certificates(scope)?;
    let config = ClientConfig { tls, memory_max: Some(READ_BUFFER_BYTES), sync_names: true, ..Default::default() };
    Ok(Client::connect_as(&scope.addresses, config, scope.tenant.clone()).await?)
}

/// A connection to the metadata servers alone, with the asker's permissions.
pub(crate) async fn view(scope: &QueryScope) -> Result<UserView> {
    let config = ClientConfig { tls: certificates(scope)?, ..ClientConfig::default() };
    Ok(UserView::connect(&scope.addresses, &config, scope.tenant.clone(), scope.user.clone()).await?)
}

fn is_gone(error: &FsError) -> bool {
    matches!(error.errno, Errno::ENOENT | Errno::ESTALE)
}

/// `None` if the inode or name was removed meanwhile.
pub(crate) fn unless_gone<T>(result: std::result::Result<T, FsError>) -> Result<Option<T>> {
    match result {
        Err(error) if is_gone(&error) => Ok(None),
        other => Ok(Some(other?)),
    }
}
