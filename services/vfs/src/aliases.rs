//! Names by which the mount opens one of its own files, whatever its path is.
//!
//! Not here: when that is needed (`fs/pages.rs`).
//! Invariant: an alias skips the permissions of the file's directories, so nobody can guess it, and
//! it works once.

use std::hash::{BuildHasher, RandomState};

use dashmap::DashMap;
use pando_types::InodeId;

const PREFIX: &str = ".pando-alias-";

#[derive(Default)]
pub(crate) struct Aliases(DashMap<Vec<u8>, InodeId>);

/// Dropping it ends the alias.
pub(crate) struct Alias<'a> {
    aliases: &'a Aliases,
    pub(crate) name: String,
}

impl Aliases {
    pub(crate) fn add(&self, inode: InodeId) -> Alias<'_> {
        // Each hasher has a new secret key.
        let [high, low] = [(); 2].map(|()| RandomState::new().hash_one(inode));
        let name = format!("{PREFIX}{high:016x}{low:016x}");
        self.0.insert(name.clone().into_bytes(), inode);
        Alias { aliases: self, name }
    }

    pub(crate) fn take(&self, name: &[u8]) -> Option<InodeId> {
        if !name.starts_with(PREFIX.as_bytes()) {
            return None;
        }
        self.0.remove(name).map(|(_, inode)| inode)
    }
}

impl Drop for Alias<'_> {
    fn drop(&mut self) {
        self.aliases.take(self.name.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_works_once_and_only_while_it_is_held() {
        let aliases = Aliases::default();
        let used = aliases.add(InodeId(7));
        let dropped = aliases.add(InodeId(7)).name.clone();
        assert_eq!(aliases.take(dropped.as_bytes()), None);
        assert_eq!(aliases.take(used.name.as_bytes()), Some(InodeId(7)));
        assert_eq!(aliases.take(used.name.as_bytes()), None);
    }
}
