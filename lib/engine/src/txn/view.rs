//! A transaction as a [`View`] that includes its staged writes, so that ordinary reads work on it.

use std::ops::Bound::{Excluded, Included};
use std::ops::ControlFlow::{Break, Continue};

use super::Txn;
use crate::keys::inode::{self, Inode};
use crate::keys::owner;
use crate::kv::{KvError, Record, ScanVisitor, View};

/// Changed inodes are visible to point reads, but not to scans.
impl<V: View> View for Txn<'_, V> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let id = if inode::is_key(key) { owner(key).ok().map(|(id, _)| id) } else { None };
        if let Some(cached) = id.and_then(|id| self.inodes.get(&id)) {
            return Ok(cached.inode.as_ref().map(Inode::encode));
        }
        self.staged.get(key).map_or_else(|| self.view.get(key), |staged| Ok(staged.clone()))
    }

    fn multi_get(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>, KvError> {
        keys.iter().map(|key| View::get(self, key)).collect()
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), KvError> {
        if from >= to {
            return Ok(());
        }
        let mut staged = self.staged.range::<[u8], _>((Included(from), Excluded(to))).peekable();
        let mut has_ended = false;
        let mut show = |key: &[u8], value: Option<&[u8]>| {
            has_ended = has_ended || value.is_some_and(|value| visit(key, value).is_break());
            has_ended
        };
        self.view.scan(from, to, &mut |key, value| {
            while let Some((earlier, change)) = staged.next_if(|(staged, _)| staged.as_slice() < key) {
                if show(earlier, change.as_deref()) {
                    return Break(());
                }
            }
            let change = staged.next_if(|(staged, _)| staged.as_slice() == key);
            if show(key, change.map_or(Some(value), |(_, change)| change.as_deref())) {
                Break(())
            } else {
                Continue(())
            }
        })?;
        staged.any(|(key, change)| show(key, change.as_deref()));
        Ok(())
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Record>, KvError> {
        let mut to = to.to_vec();
        while from < to.as_slice() {
            let staged = self.staged.range::<[u8], _>((Included(from), Excluded(to.as_slice()))).next_back();
            let stored = self.view.last(from, &to)?;
            match (staged, stored) {
                (Some((key, change)), stored) if stored.as_ref().is_none_or(|(old, _)| old <= key) => match change {
                    Some(value) => return Ok(Some((key.clone(), value.clone()))),
                    None => to = key.clone(),
                },
                (_, stored) => return Ok(stored),
            }
        }
        Ok(None)
    }
}
