//! The conditions of a caller, which must still hold when its change takes effect.
//!
//! A call can wait through the end of its session, so one check at its start is not enough.

use std::sync::Arc;

use futures::future::BoxFuture;
use pando_types::{Errno, FsError};

type Check = dyn Fn() -> BoxFuture<'static, Result<(), FsError>> + Send + Sync;

#[derive(Clone)]
pub struct Precondition {
    check: Option<Arc<Check>>,
    /// Whether the caller has stopped waiting. Others may have changed the file since.
    is_given_up: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
}

impl Precondition {
    /// It always holds.
    pub const NONE: Precondition = Precondition { check: None, is_given_up: None };

    pub fn new(check: impl Fn() -> BoxFuture<'static, Result<(), FsError>> + Send + Sync + 'static) -> Precondition {
        Precondition { check: Some(Arc::new(check)), is_given_up: None }
    }

    pub(crate) fn until(&self, is_given_up: Arc<dyn Fn() -> bool + Send + Sync>) -> Precondition {
        Precondition { check: self.check.clone(), is_given_up: Some(is_given_up) }
    }

    pub fn has_check(&self) -> bool {
        self.check.is_some()
    }

    pub fn can_fail(&self) -> bool {
        self.check.is_some() || self.is_given_up.is_some()
    }

    pub(crate) fn is_given_up(&self) -> bool {
        self.is_given_up.as_ref().is_some_and(|is_given_up| is_given_up())
    }

    /// EINTR if the caller has stopped waiting.
    pub async fn check(&self) -> Result<(), FsError> {
        if let Some(check) = &self.check {
            check().await?;
        }
        if self.is_given_up() { Err(FsError::user(Errno::EINTR)) } else { Ok(()) }
    }
}
