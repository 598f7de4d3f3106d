//! Staged segments in a group: who has them, reading them there, and sending their second copies.
//!
//! Not here: keeping and uploading copies (`segments/staging/copies.rs`).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use pando_types::cache_group::message::{AskedAs, MemberAnswer, MemberRequest, PieceRange, SEGMENTS_PER_MESSAGE_MAX};
use pando_types::cache_group::{MemberId, STAGED_SESSIONS_PER_MEMBER_MAX};
use pando_types::{SegmentId, SessionId};
use tokio::time::{Instant, sleep_until};

use super::CacheGroup;
use super::flights::Obtained;

/// A session stays announced for this long, so that the list does not change with each checkpoint.
const ANNOUNCED_TIME: Duration = Duration::from_secs(3600);
/// A writer tries the next partner only if one has failed. For some seconds the list still has
/// members that have ended.
const PARTNERS_TRIED_MAX: usize = 4;

impl CacheGroup {
    /// Tells the others that this member has staged segments of these sessions.
    pub(crate) fn announce(&self, sessions: impl IntoIterator<Item = SessionId>) {
        let now = Instant::now();
        let mut announced = self.staged_sessions.lock();
        announced.extend(sessions.into_iter().map(|session| (session, now)));
        announced.retain(|_, seen| now - *seen < ANNOUNCED_TIME);
        while announced.len() > STAGED_SESSIONS_PER_MEMBER_MAX {
            let oldest = *announced.iter().min_by_key(|(_, seen)| **seen).expect("there are too many").0;
            announced.remove(&oldest);
        }
        self.change_offer(|offer| offer.staged = announced.keys().copied().collect());
    }

    pub(crate) fn withdraw(&self, session: SessionId) {
        self.staged_sessions.lock().remove(&session);
        self.announce([]);
    }

    /// Whether it is certain that no other member announces a session.
    pub(crate) fn is_last_stager(&self, session: SessionId) -> bool {
        let members = self.members();
        members.is_current() && !members.stagers.contains_key(&session)
    }

    pub(super) async fn ask_stagers(self: &Arc<Self>, range: PieceRange) -> Option<Obtained> {
        let members = self.members();
        for stager in members.stagers.get(&range.piece.segment.session)? {
            if let Ok(obtained) = self.ask_blocks(stager, self.request(range, AskedAs::Stager)).await {
                return Some(obtained);
            }
        }
        None
    }

    /// Whether a member is not listed any more, or does not answer.
    pub(crate) fn has_left(&self, member: MemberId) -> bool {
        self.members().find(member).is_none_or(|peer| peer.has_failed())
    }

    pub(crate) fn has_partner(&self) -> bool {
        self.members().partners.iter().any(|partner| !partner.has_failed())
    }

    /// Returns the partner that has the segment durably.
    pub(crate) async fn send_copy(self: &Arc<Self>, segment: SegmentId, object: &[Bytes]) -> Option<MemberId> {
        let object_bytes = object.iter().map(Bytes::len).sum::<usize>() as u32;
        let request = MemberRequest::KeepCopy { segment, object_bytes, writer: self.own_id()? };
        sleep_until(self.turn_of_copy(object_bytes)).await;
        for _ in 0..PARTNERS_TRIED_MAX {
            let partner = self.members().partners.iter().find(|partner| !partner.has_failed())?.clone();
            match self.ask(&partner, request.clone(), object).await {
                Some((MemberAnswer::Done, _)) => {
                    self.counters.copied_bytes.fetch_add(object_bytes.into(), Relaxed);
                    return Some(partner.id);
                }
                Some(_) => break,
                None => {}
            }
        }
        None
    }

    fn turn_of_copy(&self, bytes: u32) -> Instant {
        let mut next = self.next_copy.lock();
        let turn = Instant::now().max(*next);
        *next = turn + Duration::from_secs_f64(f64::from(bytes) / self.config.copy_bytes_per_second.max(1) as f64);
        turn
    }

    pub(crate) fn count_uncopied(&self) {
        let count = self.counters.uncopied_segments.fetch_add(1, Relaxed) + 1;
        if count.is_power_of_two() {
            tracing::warn!(
                count,
                "no member with --staging on another --machine has taken a copy; waiting for the store"
            );
        }
    }

    /// If this is lost, the partner finds out by [`CacheGroup::still_staged`].
    pub(crate) fn release_copy(self: &Arc<Self>, partner: MemberId, segment: SegmentId) {
        let Some(partner) = self.members().find(partner).cloned() else { return };
        let group = self.clone();
        self.spawn(async move { drop(group.ask(&partner, MemberRequest::DropCopy(segment), &[]).await) });
    }

    pub(crate) async fn is_staged_elsewhere(self: &Arc<Self>, segment: SegmentId) -> bool {
        for stager in self.members().stagers.get(&segment.session).cloned().unwrap_or_default() {
            if !self.still_staged(stager.id, &[segment]).await.is_empty() {
                return true;
            }
        }
        false
    }

    /// Those of the segments that their writer still has. None if it does not answer.
    pub(crate) async fn still_staged(self: &Arc<Self>, writer: MemberId, segments: &[SegmentId]) -> Vec<SegmentId> {
        let mut staged = Vec::new();
        let Some(writer) = self.members().find(writer).cloned() else { return staged };
        for some in segments.chunks(SEGMENTS_PER_MESSAGE_MAX) {
            if let Some((MemberAnswer::Staged(found), _)) =
                self.ask(&writer, MemberRequest::FindStaged(some.to_vec()), &[]).await
            {
                staged.extend(found);
            }
        }
        staged
    }
}
