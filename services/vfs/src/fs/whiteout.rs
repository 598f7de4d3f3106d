//! `RENAME_WHITEOUT`, which an overlay needs in its upper layer: the old name becomes a character
//! device with the number 0, and so hides that name in the lower layers.
//!
//! It takes three changes. The device is made first, so a full quota fails the call before the
//! rename. A crash of the machine after the rename shows the lower file again, and loses nothing.

use std::hash::{DefaultHasher, Hash, Hasher};

use pando_client::permission::CHANGE_NAMES;
use pando_types::command::{NewNode, RenameMode};
use pando_types::{Errno, FileKind, FileName, FsError, InodeId};

use super::squash::Need;
use super::{CreateArgs, KernelRequest};

/// A repeated request finds the device of its first try under the same name.
fn temporary_name(name: &[u8]) -> FileName {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    FileName::new(format!(".whiteout-{:016x}", hasher.finish()).as_bytes()).expect("the name is short and plain")
}

impl KernelRequest {
    /// `flags` are the other flags of the rename.
    pub(super) async fn rename_with_whiteout(
        &self,
        from: (InodeId, &[u8]),
        to: (InodeId, &[u8]),
        flags: u32,
    ) -> Result<(), FsError> {
        if flags & libc::RENAME_EXCHANGE != 0 {
            return Err(Errno::EINVAL.into());
        }
        let parent = from.0;
        let name = FileName::new(from.1)?;
        let temporary = temporary_name(from.1);
        self.require(Need::Access(parent, CHANGE_NAMES)).await?;
        self.make_whiteout(parent, &temporary).await?;
        let renamed = self.move_name(from, to, flags).await;
        let placed = match &renamed {
            Ok(()) => self.client.rename(parent, &temporary, parent, &name, RenameMode::NoReplace).await.map(drop),
            Err(error) => Err(error.clone()),
        };
        if placed.is_err() {
            self.client.unlink(parent, &temporary).await.ok();
        }
        self.note_changed([parent]);
        match placed {
            // The first try has placed it, or another mount has taken the name since.
            Err(error) if renamed.is_ok() && error.errno == Errno::EEXIST => Ok(()),
            placed => placed,
        }
    }

    async fn make_whiteout(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        let new = CreateArgs { parent, name: name.as_bytes().to_vec(), mode: 0, umask: 0 };
        match self.client.create(self.create_command(&new, NewNode::CharDevice { rdev: 0 })?).await {
            Err(error) if error.errno == Errno::EEXIST => {
                let found = self.client.lookup(parent, name).await?;
                if found.kind == FileKind::CharDevice && found.rdev == 0 { Ok(()) } else { Err(error) }
            }
            created => created.map(drop),
        }
    }
}
