//! A condition of the caller, which must still hold when its change takes effect.
//!
//! A call can wait through the end of its session, so one check at its start is not enough.

use std::sync::Arc;

use futures::future::BoxFuture;
use pando_types::FsError;

type Check = dyn Fn() -> BoxFuture<'static, Result<(), FsError>> + Send + Sync;

#[derive(Clone)]
pub struct Precondition(Option<Arc<Check>>);

impl Precondition {
    /// It always holds.
    pub const NONE: Precondition = Precondition(None);

    pub fn new(check: impl Fn() -> BoxFuture<'static, Result<(), FsError>> + Send + Sync + 'static) -> Precondition {
        Precondition(Some(Arc::new(check)))
    }

    pub fn can_fail(&self) -> bool {
        self.0.is_some()
    }

    pub async fn check(&self) -> Result<(), FsError> {
        match &self.0 {
            Some(check) => check().await,
            None => Ok(()),
        }
    }
}
