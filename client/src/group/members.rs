//! The list of members, and the polls that keep it current and this client in it.
//!
//! Invariant: the last list stays through an election or an outage of shard 0.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use pando_metaclient::Meta;
use pando_tasks::WorkerKind;
use pando_types::cache_group::message::PieceId;
use pando_types::cache_group::{
    ListedMember, MEMBER_TIMEOUT, MemberChanges, MemberId, MemberKey, MemberListVersion, MemberOffer, PollCacheGroup,
};
use pando_types::withdrawn::{CertificateId, Withdrawn};
use pando_types::{Errno, ErrorKind, FsError, SessionId};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::peer::GroupPeer;
use super::{CacheGroup, random_number, ranking};

/// How long a start waits for the list, and for its disk. Then it goes on in the background.
pub(super) const JOIN_WAIT: Duration = Duration::from_secs(1);
/// Between two polls a member pauses for this long times the number of members. So the leader gets
/// a bounded rate of polls while a large job starts.
const PAUSE_PER_MEMBER: Duration = Duration::from_micros(500);
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(2);

/// One version of the list.
#[derive(Default)]
pub(super) struct GroupMembers {
    /// By id. `peers` has the same order.
    offers: Vec<MemberOffer>,
    pub peers: Vec<Arc<GroupPeer>>,
    pub partners: Vec<Arc<GroupPeer>>,
    /// The other members that may have staged segments of each session.
    pub stagers: HashMap<SessionId, Vec<Arc<GroupPeer>>>,
    certificates: HashSet<Option<CertificateId>>,
    /// When a leader that knows all members has last confirmed it.
    confirmed: Mutex<Option<Instant>>,
}

impl GroupMembers {
    /// The members for a piece that have not failed, the owner first.
    pub fn owners(&self, piece: PieceId) -> impl Iterator<Item = &Arc<GroupPeer>> + Send {
        ranking::owners(&self.offers, piece)
            .into_iter()
            .map(|index| &self.peers[index])
            .filter(|peer| !peer.has_failed())
    }

    pub fn find(&self, id: MemberId) -> Option<&Arc<GroupPeer>> {
        self.offers.binary_search_by_key(&id, |offer| offer.id).ok().map(|index| &self.peers[index])
    }

    /// Without TLS, nobody has a certificate.
    pub fn admits(&self, certificate: Option<CertificateId>) -> bool {
        self.certificates.contains(&certificate)
    }

    pub fn is_current(&self) -> bool {
        self.confirmed.lock().is_some_and(|at| at.elapsed() < MEMBER_TIMEOUT)
    }

    pub fn capacity_bytes(&self) -> u64 {
        self.offers.iter().fold(0, |sum, offer| sum.saturating_add(offer.capacity_bytes))
    }
}

#[derive(Default)]
pub(super) struct KnownMembers {
    version: Option<MemberListVersion>,
    entries: BTreeMap<MemberKey, ListedMember>,
    /// The entries that only an earlier leader has listed.
    unconfirmed: BTreeSet<MemberKey>,
}

impl KnownMembers {
    /// Returns whether anything has changed.
    fn apply(&mut self, changes: MemberChanges) -> bool {
        self.version = Some(changes.version);
        if changes.is_whole {
            self.unconfirmed = self.entries.keys().copied().collect();
        }
        let has_changed = !changes.entries.is_empty() || !self.unconfirmed.is_empty();
        for (key, member) in changes.entries {
            self.unconfirmed.remove(&key);
            match member {
                Some(member) => self.entries.insert(key, member),
                None => self.entries.remove(&key),
            };
        }
        if changes.is_settled {
            std::mem::take(&mut self.unconfirmed).iter().for_each(|key| _ = self.entries.remove(key));
        }
        has_changed
    }
}

impl CacheGroup {
    /// Fails only if the servers refuse.
    pub(crate) async fn join(self: &Arc<Self>, meta: Meta) -> Result<(), FsError> {
        let mut known = KnownMembers::default();
        let mut offers = self.offer.subscribe();
        match timeout(JOIN_WAIT, meta.poll_cache_group(self.poll(None))).await {
            Ok(Ok(changes)) => self.apply(&mut known, changes),
            Ok(Err(error)) if error.kind == ErrorKind::User => return Err(error),
            _ => {}
        }
        let group = self.clone();
        self.start_worker(WorkerKind::GroupMembership, |worker| async move {
            loop {
                offers.mark_unchanged();
                let poll = async {
                    let answer = meta.poll_cache_group(group.poll(known.version)).await;
                    group.note_answer(&mut known, answer)
                };
                let pause = tokio::select! {
                    biased;
                    pause = worker.round(poll) => pause,
                    _ = offers.changed() => None,
                };
                worker.pause(pause.unwrap_or(PAUSE_PER_MEMBER)).await;
            }
        });
        Ok(())
    }

    /// Stops serving, and tells the others.
    pub(crate) async fn leave(&self, meta: &Meta) {
        self.stop.cancel();
        self.members.send_replace(Arc::default());
        if self.own_id().is_some() {
            // Any version marks this as a later poll, which cannot remove a successor's entry.
            let poll = self.poll(Some(MemberListVersion { term: 0, number: 0 }));
            let _ = timeout(JOIN_WAIT, meta.poll_cache_group(PollCacheGroup { is_leaving: true, ..poll })).await;
        }
    }

    fn poll(&self, known: Option<MemberListVersion>) -> PollCacheGroup {
        PollCacheGroup { group: self.config.name.clone(), offer: self.offer.borrow().clone(), known, is_leaving: false }
    }

    /// Returns the pause before the next poll.
    fn note_answer(
        &self,
        known: &mut KnownMembers,
        answer: Result<MemberChanges, FsError>,
    ) -> Result<Duration, FsError> {
        match answer {
            Ok(changes) => self.apply(known, changes),
            Err(error) if error.errno == Errno::EEXIST => {
                tracing::warn!("two members have copies of one cache folder; this one takes a new id");
                self.change_offer(|offer| offer.id = MemberId(random_number()));
            }
            Err(error) => {
                if Withdrawn::has_caused(&error) {
                    *known = KnownMembers::default();
                    self.members.send_replace(Arc::default());
                }
                return Err(error);
            }
        }
        Ok(PAUSE_MAX.min(PAUSE_PER_MEMBER * known.entries.len() as u32))
    }

    pub(super) fn apply(&self, known: &mut KnownMembers, changes: MemberChanges) {
        let confirmed = changes.is_settled.then(Instant::now);
        if known.apply(changes) {
            self.members.send_replace(Arc::new(self.index(known)));
        }
        *self.members().confirmed.lock() = confirmed;
    }

    fn index(&self, known: &KnownMembers) -> GroupMembers {
        let before = self.members();
        let mut members = GroupMembers::default();
        for member in known.entries.values() {
            members.certificates.insert(member.certificate);
            let Some(offer) = &member.offer else { continue };
            let same = before.find(offer.id).filter(|peer| peer.process == offer.process);
            let peer = same.cloned().unwrap_or_else(|| GroupPeer::new(offer));
            if offer.process != self.process {
                offer.staged.iter().for_each(|session| members.stagers.entry(*session).or_default().push(peer.clone()));
            }
            members.offers.push(offer.clone());
            members.peers.push(peer);
        }
        let partners = ranking::partners(&members.offers, self.process);
        members.partners = partners.into_iter().map(|index| members.peers[index].clone()).collect();
        members
    }
}
