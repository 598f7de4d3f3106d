//! Stores notes about inodes. The inodes themselves do not change.

use pando_types::note::Note;
use pando_types::{FileKind, InodeId, Reply};

use super::OpError;
use crate::keys::note;
use crate::kv::View;
use crate::txn::Txn;

/// Skips a note that does not fit its inode. The time of a read never goes back.
pub(super) fn annotate<V: View>(txn: &mut Txn<'_, V>, inodes: &[InodeId], notes: &[Note]) -> Result<Reply, OpError> {
    for (id, new) in inodes.iter().zip(notes) {
        let Some(head) = txn.head(*id)?.filter(|_| txn.owns(id.slot())) else { continue };
        match new {
            Note::ReadAt(time) if head.is_dir() => {
                let (time, old) = (txn.now().min(*time), txn.get(&note::key(*id))?);
                if !matches!(old.as_deref().map(note::decode).transpose()?, Some(Note::ReadAt(old)) if old >= time) {
                    txn.put(note::key(*id), note::encode(&Note::ReadAt(time)));
                }
            }
            Note::Contents { version, .. } if head.kind == FileKind::File && head.version == *version => {
                txn.put(note::key(*id), note::encode(new));
            }
            Note::ReadAt(_) | Note::Contents { .. } => {}
        }
    }
    Ok(Reply::Done)
}
