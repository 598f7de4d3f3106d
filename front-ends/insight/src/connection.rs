//! Connects to the cluster of a scope, and applies the asker's permissions to single inodes.

use pando_client::{Client, ClientConfig, Meta, Pool, RetryPolicy, Tls, TlsFiles, access, permission};
use pando_types::caller::User;
use pando_types::{Attr, Errno, FsError};

use crate::error::{Result, failed};
use crate::job::QueryScope;
use crate::limits::READ_BUFFER_BYTES;

fn certificates(scope: &QueryScope) -> Result<Option<Tls>> {
    scope.tls.as_ref().map(|folder| Tls::read(&TlsFiles::in_folder(folder))).transpose().map_err(failed)
}

/// A connection to the object store too, for the bytes of files.
pub(crate) async fn client(scope: &QueryScope) -> Result<Client> {
    let (tls, memory_max) = (certificates(scope)?, Some(READ_BUFFER_BYTES));
    Ok(Client::connect(&scope.addresses, ClientConfig { tls, memory_max, sync_names: true, ..Default::default() })
        .await?)
}

/// The metadata servers, and the user whose permissions apply.
#[derive(Clone)]
pub(crate) struct Asker {
    pub meta: Meta,
    pub user: User,
}

impl Asker {
    pub async fn connect(scope: &QueryScope) -> Result<Asker> {
        let pool = Pool::new().with_tls(certificates(scope)?);
        Ok(Asker {
            meta: Meta::connect_by(pool, &scope.addresses, RetryPolicy::default()).await?,
            user: scope.user.clone(),
        })
    }

    /// The answer of [`Asker::may`], if it needs no request.
    pub fn may_at_once(&self, attr: &Attr, may_have_acl: bool, wanted: u32) -> Option<bool> {
        let needs_acl = may_have_acl && permission::needs_acl(&self.user, attr, wanted);
        (!needs_acl).then(|| permission::check_access(&self.user, attr, None, wanted).is_ok())
    }

    /// Whether the user has the `wanted` access. False for a file that is gone.
    pub async fn may(&self, attr: &Attr, may_have_acl: bool, wanted: u32) -> Result<bool> {
        if let Some(answer) = self.may_at_once(attr, may_have_acl, wanted) {
            return Ok(answer);
        }
        let getxattr = |name| async move { self.meta.getxattr(attr.inode, &name).await };
        match access::check(&self.user, attr, wanted, getxattr).await {
            Ok(()) => Ok(true),
            Err(error) if error.errno == Errno::EACCES || is_gone(&error) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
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
