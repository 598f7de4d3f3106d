//! Checks the records of projects. Usage spans shards, so `pando quota check` compares that.

use pando_types::InodeId;

use super::Check;
use crate::error::EngineError;
use crate::keys::inode::{self, DELEGATED, Head};
use crate::keys::reservation::Reservation;
use crate::keys::retag::Retag;
use crate::kv::View;

impl<V: View> Check<'_, V> {
    pub(super) fn reservation(&mut self, id: InodeId, value: &[u8]) -> Result<(), EngineError> {
        let count = Reservation::decode(value)?.count;
        let is_delegated = self.head_of(id)?.is_some_and(|head| head.flags & DELEGATED != 0);
        self.expect(is_delegated, || format!("{count} inode ids are charged for {id}, which is not delegated"));
        Ok(())
    }

    pub(super) fn retag(&mut self, id: InodeId, value: &[u8]) -> Result<(), EngineError> {
        let cause = Retag::decode(value)?.cause;
        let is_directory = self.head_of(id)?.is_some_and(|head| head.is_dir());
        self.expect(is_directory, || format!("project {cause} waits for directory {id}, which does not exist"));
        Ok(())
    }

    fn head_of(&self, id: InodeId) -> Result<Option<Head>, EngineError> {
        Ok(self.view.get(&inode::key(id))?.map(|value| Head::decode(&value).map(|(head, _)| head)).transpose()?)
    }
}
