//! The members of all cache groups, in the memory of the leader of shard 0.
//!
//! A new leader starts empty, and learns the members from their polls. Invariants: a tenant's
//! entries are bounded, and an answer costs as much as the changes that it has.

use std::collections::BTreeMap;
use std::time::Duration;

use pando_types::cache_group::{
    CacheGroupName, ListedMember, MEMBER_TIMEOUT, MemberChanges, MemberKey, MemberListVersion, POLL_WAIT,
    PollCacheGroup,
};
use pando_types::caller::{Caller, TenantId};
use pando_types::withdrawn::Withdrawn;
use pando_types::{Errno, ErrorKind, FsError, SessionId};
use tokio::sync::watch;
use tokio::time::Instant;

/// The entries in all groups of a tenant. A whole list must fit into a frame.
const ENTRIES_PER_TENANT_MAX: usize = 24 << 10;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct MemberLists {
    /// Its number counts the changes of all groups.
    version: MemberListVersion,
    begun: Instant,
    swept: Instant,
    groups: BTreeMap<(TenantId, CacheGroupName), MemberList>,
    entries: BTreeMap<TenantId, usize>,
}

struct MemberList {
    entries: BTreeMap<MemberKey, ListEntry>,
    by_change: BTreeMap<u64, MemberKey>,
    /// The changes up to this one may be forgotten.
    forgotten: u64,
    last_change: watch::Sender<u64>,
}

struct ListEntry {
    /// `None` after it has left, until all others have heard of that.
    member: Option<ListedMember>,
    change: u64,
    seen: Instant,
}

impl MemberLists {
    pub fn new(term: u64) -> MemberLists {
        let version = MemberListVersion { term, number: 0 };
        let now = Instant::now();
        MemberLists { version, begun: now, swept: now, groups: BTreeMap::new(), entries: BTreeMap::new() }
    }

    pub fn term(&self) -> u64 {
        self.version.term
    }

    /// Enters or removes the sender of a poll. Returns the number of its group's last change.
    pub fn record(&mut self, caller: &Caller, poll: &PollCacheGroup) -> Result<watch::Receiver<u64>, FsError> {
        let certificate = caller.certificate();
        let key = poll.offer.as_ref().map_or(MemberKey::Readers(certificate), |offer| MemberKey::Server(offer.id));
        let name = (caller.tenant, poll.group.clone());
        let known = self.groups.get(&name).and_then(|list| list.entries.get(&key));
        let listed = known.and_then(|entry| entry.member.as_ref()?.offer.as_ref());
        // A process that starts takes over its id. If the old one polls on, the folder was copied.
        if poll.known.is_some() && listed.zip(poll.offer.as_ref()).is_some_and(|(old, new)| old.process != new.process)
        {
            return Err(FsError::user(Errno::EEXIST));
        }
        if known.is_none() {
            let count = self.entries.entry(caller.tenant).or_default();
            if *count >= ENTRIES_PER_TENANT_MAX {
                let detail = format!("the cache groups have {count} members; let some use --cache-take-only");
                return Err(FsError { kind: ErrorKind::User, errno: Errno::ENOSPC, detail });
            }
            *count += 1;
        }
        let list = self.groups.entry(name).or_insert_with(|| MemberList::new(self.version.number + 1));
        let member = if poll.is_leaving { None } else { Some(ListedMember { offer: poll.offer.clone(), certificate }) };
        list.set(key, member, &mut self.version.number);
        Ok(list.last_change.subscribe())
    }

    /// `None` if the group is gone.
    pub fn changes(&self, tenant: TenantId, poll: &PollCacheGroup) -> Option<MemberChanges> {
        let list = self.groups.get(&(tenant, poll.group.clone()))?;
        let known = poll.known.filter(|known| known.term == self.version.term && known.number >= list.forgotten);
        let first = if poll.is_leaving { u64::MAX } else { known.map_or(0, |known| known.number.saturating_add(1)) };
        let changed = list.by_change.range(first..);
        Some(MemberChanges {
            version: MemberListVersion { number: *list.last_change.borrow(), ..self.version },
            entries: changed.map(|(_, key)| (*key, list.entries[key].member.clone())).collect(),
            is_whole: known.is_none(),
            is_settled: self.begun.elapsed() > MEMBER_TIMEOUT,
        })
    }

    /// Removes the members that are silent or revoked.
    pub fn sweep(&mut self, withdrawn: &Withdrawn) {
        if self.swept.elapsed() < SWEEP_INTERVAL {
            return;
        }
        // Nobody was heard, so the fault may have been this node's. All get time to return.
        if self.swept.elapsed() > 2 * POLL_WAIT {
            let entries = self.groups.values_mut().flat_map(|list| list.entries.values_mut());
            entries.for_each(|entry| entry.seen = Instant::now());
        }
        self.swept = Instant::now();
        self.entries.clear();
        self.groups.retain(|(tenant, _), list| {
            list.sweep(withdrawn, &mut self.version.number);
            *self.entries.entry(*tenant).or_default() += list.entries.len();
            !list.entries.is_empty()
        });
    }
}

impl MemberList {
    fn new(forgotten: u64) -> MemberList {
        MemberList {
            entries: BTreeMap::new(),
            by_change: BTreeMap::new(),
            forgotten,
            last_change: watch::Sender::new(0),
        }
    }

    fn set(&mut self, key: MemberKey, member: Option<ListedMember>, changes: &mut u64) {
        let seen = Instant::now();
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.seen = seen;
            if entry.member == member {
                return;
            }
            self.by_change.remove(&entry.change);
        }
        *changes += 1;
        self.entries.insert(key, ListEntry { member, change: *changes, seen });
        self.by_change.insert(*changes, key);
        assert_eq!(self.entries.len(), self.by_change.len(), "each entry has one change");
        self.last_change.send_replace(*changes);
    }

    fn sweep(&mut self, withdrawn: &Withdrawn, changes: &mut u64) {
        let now = Instant::now();
        let mut leaving = Vec::new();
        self.entries.retain(|key, entry| {
            let is_silent = now - entry.seen > MEMBER_TIMEOUT;
            match &entry.member {
                Some(member) if is_silent || withdrawn.check(member.certificate, SessionId::LEADER).is_err() => {
                    leaving.push(*key);
                }
                None if is_silent => {
                    self.by_change.remove(&entry.change);
                    self.forgotten = self.forgotten.max(entry.change);
                    return false;
                }
                _ => {}
            }
            true
        });
        leaving.into_iter().for_each(|key| self.set(key, None, changes));
    }
}

#[cfg(test)]
mod tests {
    use pando_types::cache_group::{MemberId, MemberOffer};

    use super::*;

    fn poll_of(id: u64, process: u64) -> PollCacheGroup {
        let offer = MemberOffer {
            id: MemberId(id),
            process,
            address: ([127, 0, 0, 1], 1).into(),
            capacity_bytes: 1,
            rack: 0,
            machine: 0,
            takes_copies: false,
            staged: Vec::new(),
        };
        PollCacheGroup { group: "g".parse().unwrap(), offer: Some(offer), known: None, is_leaving: false }
    }

    fn ask(lists: &mut MemberLists, poll: &mut PollCacheGroup) -> Result<MemberChanges, Errno> {
        lists.record(&Caller::LEADER, poll).map_err(|error| error.errno)?;
        lists.sweep(&Withdrawn::default());
        let changes = lists.changes(TenantId::DEFAULT, poll).unwrap();
        poll.known = Some(changes.version);
        Ok(changes)
    }

    #[tokio::test(start_paused = true)]
    async fn member_gets_only_changes_unless_it_has_missed_a_departure() {
        let lists = &mut MemberLists::new(1);
        let [mut steady, mut silent] = [poll_of(1, 0), poll_of(2, 0)];
        assert!(!ask(lists, &mut steady).unwrap().is_settled);
        assert_eq!(ask(lists, &mut silent).unwrap().entries.len(), 2);
        assert_eq!(ask(lists, &mut steady).unwrap().entries.len(), 1);
        tokio::time::advance(2 * MEMBER_TIMEOUT).await;
        assert_eq!(ask(lists, &mut steady).unwrap().entries, [], "an outage removes nobody");
        let mut changed = Vec::new();
        for _ in 0..10 {
            tokio::time::advance(POLL_WAIT).await;
            changed.extend(ask(lists, &mut steady).unwrap().entries);
        }
        assert_eq!(changed, [(MemberKey::Server(MemberId(2)), None)]);
        let changes = ask(lists, &mut silent).unwrap();
        assert!(changes.is_whole && changes.is_settled && changes.entries.len() == 2);
    }

    #[tokio::test]
    async fn process_that_starts_takes_its_id_from_the_one_before() {
        let lists = &mut MemberLists::new(1);
        let mut first = poll_of(1, 1);
        ask(lists, &mut first).unwrap();
        ask(lists, &mut poll_of(1, 2)).unwrap();
        assert_eq!(ask(lists, &mut first), Err(Errno::EEXIST));
    }

    #[tokio::test]
    async fn tenants_share_neither_members_nor_their_limit() {
        let lists = &mut MemberLists::new(1);
        let other = Caller { tenant: TenantId(7), ..Caller::LEADER };
        let joined = (0..).take_while(|id| lists.record(&other, &poll_of(*id, 0)).is_ok()).count();
        assert_eq!(joined, ENTRIES_PER_TENANT_MAX);
        assert_eq!(ask(lists, &mut poll_of(1, 0)).unwrap().entries.len(), 1);
    }
}
