//! Refuses the changes of a program that has lost an exclusive lock.
//!
//! Invariant: each change is checked at its start, and again after a wait for a session or a lease.

use std::sync::Arc;

use pando_metaclient::Precondition;
use pando_types::FsError;

use crate::client::Client;
use crate::file::handle::HandleId;
use crate::file_locks::LockHolder;

impl Client {
    /// The same client, whose changes fail while their caller has lost an exclusive lock.
    #[doc(hidden)]
    pub fn as_lock_holder(&self, program: Arc<dyn LockHolder>) -> Client {
        let locks = self.shared.locks.clone();
        let precondition = Precondition::new(move || {
            let locks = locks.clone();
            let program = program.clone();
            Box::pin(async move { locks.check_holder(&*program).await })
        });
        self.with_namespace(self.namespace.with_precondition(precondition))
    }

    /// Records that a program which had no lock on the handle's file has taken one. So it relies on
    /// no lost lock, and the handle can write again.
    #[doc(hidden)]
    pub fn note_first_lock(&self, handle: HandleId) {
        self.shared.files.note_first_lock(handle);
    }

    pub(super) fn precondition(&self) -> &Precondition {
        self.meta().precondition()
    }

    /// Begins each change, because memory may take it without a request.
    pub(super) async fn begin_change(&self) -> Result<(), FsError> {
        self.check_no_panic()?;
        self.precondition().check().await
    }
}
