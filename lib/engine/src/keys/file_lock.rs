//! File lock: the locks of a file, or the session that manages them (the home).
//!
//! Key: inode. Value: version, home u64. If home is 0, the locks follow: session, owner, first
//! byte, last byte u64, pid u32, bits u8 (1: exclusive, 2: flock). A file without a record has no
//! locks. Ending a session changes no record: readers ignore the locks of ended sessions.
//!
//! Only a reclaim writes version 2: home u64, earlier session u64.

use pando_types::file_lock::{Flavour, Lock, LockTable, Owner};
use pando_types::{FeatureLevel, Format, FormatVersion, InodeId, SessionId};

use super::layout::Fields;
use super::{KeyKind, of_inode};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::FileLock.at(FeatureLevel::FIRST);
const RECLAIMED_VERSION: &FormatVersion = Format::FileLock.at(FeatureLevel::RECLAIMED_LOCKS);

const EXCLUSIVE: u8 = 1;
const FLOCK: u8 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileLocks {
    /// This session's client manages the locks in memory. No other client has any.
    Home(SessionId),
    /// The shard manages the locks, for any number of clients.
    Shared(LockTable),
}

/// A home that has taken the locks of its client's earlier session. It reads as
/// [`FileLocks::Home`], and lets the shard recognize a repeated reclaim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReclaimedLocks {
    pub home: SessionId,
    pub earlier: SessionId,
}

pub fn key(inode: InodeId) -> Vec<u8> {
    of_inode(KeyKind::FileLock, inode, 0)
}

impl ReclaimedLocks {
    pub fn encode(&self) -> Vec<u8> {
        let mut value = vec![RECLAIMED_VERSION.number];
        value.extend_from_slice(&self.home.0.to_le_bytes());
        value.extend_from_slice(&self.earlier.0.to_le_bytes());
        value
    }

    /// `None` if another change has written the record.
    pub fn decode(bytes: &[u8]) -> Result<Option<ReclaimedLocks>, Corrupt> {
        let mut fields = Fields::value(Format::FileLock, bytes)?;
        if bytes[0] != RECLAIMED_VERSION.number {
            return Ok(None);
        }
        let home = SessionId(fields.u64()?);
        let earlier = SessionId(fields.u64()?);
        fields.end()?;
        if home == SessionId::LEADER {
            return Err(Corrupt("file lock record has no home".into()));
        }
        Ok(Some(ReclaimedLocks { home, earlier }))
    }
}

impl FileLocks {
    /// Drops the locks of sessions that are not `alive`. `None` if nothing is left.
    pub fn without_ended_sessions<E>(
        self,
        mut alive: impl FnMut(SessionId) -> Result<bool, E>,
    ) -> Result<Option<FileLocks>, E> {
        match self {
            FileLocks::Home(session) => Ok(alive(session)?.then_some(FileLocks::Home(session))),
            FileLocks::Shared(mut table) => {
                let mut failure = None;
                table.keep_sessions(|session| {
                    alive(session).unwrap_or_else(|error| {
                        failure = Some(error);
                        false
                    })
                });
                match failure {
                    Some(error) => Err(error),
                    None => Ok((!table.is_empty()).then_some(FileLocks::Shared(table))),
                }
            }
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let (home, locks) = match self {
            FileLocks::Home(session) => (*session, &[][..]),
            FileLocks::Shared(table) => (SessionId::LEADER, table.locks()),
        };
        let mut value = vec![VERSION.number];
        value.extend_from_slice(&home.0.to_le_bytes());
        for Lock { owner, flavour, start, end, exclusive, pid } in locks {
            let words = [owner.session.0, owner.id, *start, *end];
            words.iter().for_each(|word| value.extend_from_slice(&word.to_le_bytes()));
            value.extend_from_slice(&pid.to_le_bytes());
            let flock = if *flavour == Flavour::Flock { FLOCK } else { 0 };
            value.push(if *exclusive { flock | EXCLUSIVE } else { flock });
        }
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<FileLocks, Corrupt> {
        if let Some(reclaimed) = ReclaimedLocks::decode(bytes)? {
            return Ok(FileLocks::Home(reclaimed.home));
        }
        let mut fields = Fields::value(Format::FileLock, bytes)?;
        let home = SessionId(fields.u64()?);
        if home != SessionId::LEADER {
            fields.end()?;
            return Ok(FileLocks::Home(home));
        }
        let mut locks = Vec::new();
        while !fields.is_empty() {
            let owner = Owner { session: SessionId(fields.u64()?), id: fields.u64()? };
            let (start, end, pid, bits) = (fields.u64()?, fields.u64()?, fields.u32()?, fields.u8()?);
            let flavour = if bits & FLOCK == 0 { Flavour::Range } else { Flavour::Flock };
            locks.push(Lock { owner, flavour, start, end, exclusive: bits & EXCLUSIVE != 0, pid });
        }
        let table = LockTable::of(locks).filter(|table| !table.is_empty());
        table
            .map(FileLocks::Shared)
            .ok_or_else(|| Corrupt("file lock record has locks that cannot be held together".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::file_lock::LAST_BYTE;
    use proptest::prelude::*;

    fn range(id: u64, start: u64, end: u64, exclusive: bool) -> Lock {
        let owner = Owner { session: SessionId(3), id };
        Lock { owner, flavour: Flavour::Range, start, end, exclusive, pid: 9 }
    }

    #[test]
    fn golden() {
        assert_eq!(key(InodeId(2)), [0, 0, 0, 0, 0x29, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(FileLocks::Home(SessionId(3)).encode(), [1, 3, 0, 0, 0, 0, 0, 0, 0]);
        let flock = Lock { flavour: Flavour::Flock, ..range(4, 0, LAST_BYTE, true) };
        let shared = FileLocks::Shared(LockTable::of(vec![range(5, 6, 7, false), flock]).unwrap());
        let word = |low: u8| [low, 0, 0, 0, 0, 0, 0, 0];
        let range = [&word(3)[..], &word(5), &word(6), &word(7), &[9, 0, 0, 0, 0]].concat();
        let flock = [&word(3)[..], &word(4), &word(0), &LAST_BYTE.to_le_bytes(), &[9, 0, 0, 0, 3]].concat();
        assert_eq!(shared.encode(), [&[1][..], &word(0), &range, &flock].concat());
    }

    proptest! {
        #[test]
        fn round_trip(locks in proptest::collection::vec((0..9u64, 0..99u64, 0..9u64, any::<bool>()), 1..20)) {
            let mut table = LockTable::default();
            for (id, start, more, exclusive) in locks {
                let lock = range(id, start, start + more, exclusive);
                if table.blockers(&lock).next().is_none() {
                    table.take(lock);
                }
            }
            let record = FileLocks::Shared(table);
            prop_assert_eq!(FileLocks::decode(&record.encode()).unwrap(), record);
        }

        #[test]
        fn any_bytes_decode_or_are_corrupt(bytes in proptest::collection::vec(any::<u8>(), 0..90)) {
            let _ = FileLocks::decode(&bytes);
        }
    }
}
