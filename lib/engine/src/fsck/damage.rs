//! Checks that damage records, marks and the flags of their inodes agree.

use pando_types::{FileKind, InodeId};

use super::Check;
use crate::error::EngineError;
use crate::keys::damage::{self, FileDamage};
use crate::keys::inode::{self, Head};
use crate::keys::{after, damage_mark, owner};
use crate::kv::View;

impl<V: View> Check<'_, V> {
    pub(super) fn damage_flag(&mut self, id: InodeId, head: &Head) -> Result<(), EngineError> {
        let prefix = if head.is_dir() { damage_mark::prefix(id) } else { damage::key(id) };
        let has_record = self.view.last(&prefix, &after(&prefix))?.is_some();
        self.expect(has_record, || format!("inode {id} is flagged as damaged, and has no record of that"));
        Ok(())
    }

    pub(super) fn damage(&mut self, id: InodeId, value: &[u8]) -> Result<(), EngineError> {
        let is_valid = !FileDamage::decode(value)?.is_empty() && self.is_flagged(id, FileKind::File)?;
        self.expect(is_valid, || format!("inode {id} has a damage record, and is no damaged file"));
        Ok(())
    }

    pub(super) fn damage_mark(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        damage_mark::parse(key, value)?;
        let (id, _) = owner(key)?;
        let is_valid = self.is_flagged(id, FileKind::Directory)?;
        self.expect(is_valid, || format!("inode {id} has a damage mark, and is no flagged directory"));
        Ok(())
    }

    fn is_flagged(&self, id: InodeId, kind: FileKind) -> Result<bool, EngineError> {
        let Some(value) = self.view.get(&inode::key(id))? else { return Ok(false) };
        let (head, _) = Head::decode(&value)?;
        Ok(head.kind == kind && head.is_damaged())
    }
}
