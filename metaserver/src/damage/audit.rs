//! Finds out what has become of the staged segments of an ended session, once its staging folder
//! has finished or was given up. The leader of shard 0 asks each shard, and that asks the store.
//!
//! Invariant: the session's record ends only when the store has shown each live segment. Until
//! then the files that lack one are damaged, and a folder that returns repairs them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use pando_engine::read;
use pando_segments::SegmentError;
use pando_tasks::Worker;
use pando_types::command::DamageChange;
use pando_types::request::{AuditExtents, AuditSegments, AuditedSegments};
use pando_types::{Command, Extent, FeatureLevel, FsError, InodeId, SegmentId, SessionId, ShardId, SlotId};
use tracing::error;

use super::{CHECKS_IN_PARALLEL, propose, read_slot, spread_marks};
use crate::node::LocalNode;

const INTERVAL: Duration = Duration::from_secs(2);
/// The segments or extents of one request, which must end within a node's time limit for requests.
const PAGE_LENGTH: usize = 128;

/// Runs until it is dropped.
pub(crate) async fn run(worker: Worker, node: Arc<LocalNode>) {
    worker.repeat(INTERVAL, || audit_due_sessions(&node)).await;
}

async fn audit_due_sessions(node: &LocalNode) -> Result<(), FsError> {
    let mut sessions = Vec::new();
    if let Ok(root) = node.leading_replica(ShardId(0))
        && node.cluster.level.present() >= FeatureLevel::STAGING_AUDITS
    {
        sessions = root.read(|view| read::sessions_to_audit(view)).await?;
    }
    let delay = node.cluster.store.opened().map_or(Duration::ZERO, |store| store.visibility_delay());
    let mut result = Ok(());
    for session in node.damage.take_due_audits(&sessions, delay) {
        let audited = audit(node, session).await;
        result = result.and(audited.inspect_err(|_| node.damage.audit_again(session)));
    }
    result
}

/// Whether the store may lack a live segment of one of these sessions. It records nothing.
pub(crate) async fn lacks_segments(node: &LocalNode, sessions: &[SessionId]) -> Result<bool, FsError> {
    for session in sessions {
        if !check_segments(node, *session).await?.suspect_slots.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// What the shards have said about the segments of one session.
struct CheckedSession {
    is_stored: bool,
    /// They have a missing segment, or a damaged file.
    suspect_slots: BTreeSet<SlotId>,
}

async fn check_segments(node: &LocalNode, session: SessionId) -> Result<CheckedSession, FsError> {
    let mut is_stored = true;
    let mut suspect_slots = BTreeSet::new();
    let mut next = Some(AuditSegments { from: SegmentId::new(session, SlotId(0), 0) });
    while let Some(request) = next {
        let shard = node.shard_of(request.from.slot())?;
        let page = if node.leader(shard).is_ok() {
            audit_segments(node, request).await?
        } else {
            node.ask_shard(shard, request).await?
        };
        is_stored &= page.is_stored;
        suspect_slots.extend(page.suspect_slots);
        next = page.next;
    }
    Ok(CheckedSession { is_stored, suspect_slots })
}

async fn audit(node: &LocalNode, session: SessionId) -> Result<(), FsError> {
    let CheckedSession { is_stored, suspect_slots } = check_segments(node, session).await?;
    for slot in suspect_slots {
        let mut next = Some(AuditExtents { session, file: InodeId::new(slot, 0), offset: 0 });
        while let Some(request) = next {
            let shard = node.shard_of(slot)?;
            next = if node.leader(shard).is_ok() {
                audit_extents(node, request).await?
            } else {
                node.ask_shard(shard, request).await?
            };
        }
    }
    if is_stored {
        node.leading_replica(ShardId(0))?.proposer.propose_own(Command::Stage { session, place: None }).await?;
    }
    Ok(())
}

/// Answers an [`AuditSegments`].
pub(crate) async fn audit_segments(
    node: &LocalNode,
    AuditSegments { from }: AuditSegments,
) -> Result<AuditedSegments, FsError> {
    let shard = node.shard_of(from.slot())?;
    let replica = node.leading_replica(shard)?;
    let has_ended = replica.read(|view| read::holdings(view, shard, from.session)).await?.is_none();
    let page = replica
        .read_slots_from(from.slot(), move |view, last| read::session_segments(view, from, last, PAGE_LENGTH + 1))
        .await?;
    let next =
        page.found.get(PAGE_LENGTH).copied().or(page.next_slot.map(|slot| SegmentId::new(from.session, slot, 0)));
    let slots: BTreeSet<SlotId> = page.found.iter().map(|id| id.slot()).collect();
    let missing = missing_among(node, page.found.into_iter().take(PAGE_LENGTH).collect()).await?;
    let mut suspect_slots = Vec::new();
    for slot in slots {
        let damaged = replica.read(|view| read::damaged_files(view, InodeId::new(slot, 0), slot)).await?;
        if missing.iter().any(|id| id.slot() == slot) || !damaged.files.is_empty() {
            suspect_slots.push(slot);
        }
    }
    Ok(AuditedSegments {
        is_stored: has_ended && missing.is_empty(),
        suspect_slots,
        next: next.map(|from| AuditSegments { from }),
    })
}

/// Answers an [`AuditExtents`].
pub(crate) async fn audit_extents(node: &LocalNode, request: AuditExtents) -> Result<Option<AuditExtents>, FsError> {
    let AuditExtents { session, file, offset } = request;
    let replica = node.leading_replica(node.shard_of(file.slot())?)?;
    let read = replica
        .read_slots_from(file.slot(), move |view, _| read::session_extents(view, session, (file, offset), PAGE_LENGTH));
    let page = read.await?.found;
    let missing = missing_among(node, page.found.iter().map(|(_, extent)| extent.segment).collect()).await?;
    for of_file in page.found.chunk_by(|one, other| one.0 == other.0) {
        let extents = of_file.iter().map(|(_, extent)| *extent).collect();
        record(node, of_file[0].0, extents, &missing).await?;
    }
    Ok(page.next.map(|(file, offset)| AuditExtents { session, file, offset }))
}

/// Records the files that use segments which a running session has lost, also their clones.
pub(crate) async fn record_users(
    node: &LocalNode,
    session: SessionId,
    slot: SlotId,
    lost: Vec<SegmentId>,
) -> Result<(), FsError> {
    let lost = BTreeSet::from_iter(lost);
    let mut next = Some((InodeId::new(slot, 0), 0));
    while let Some(from) = next {
        let mut page = read_slot(node, slot, |view, _| read::session_extents(view, session, from, PAGE_LENGTH)).await?;
        page.found.retain(|(_, extent)| lost.contains(&extent.segment));
        for of_file in page.found.chunk_by(|one, other| one.0 == other.0) {
            record(node, of_file[0].0, of_file.iter().map(|(_, extent)| *extent).collect(), &lost).await?;
        }
        next = page.next;
    }
    Ok(())
}

/// Logs an entry only if the file's record differs from the store.
async fn record(
    node: &LocalNode,
    file: InodeId,
    extents: Vec<Extent>,
    absent: &BTreeSet<SegmentId>,
) -> Result<(), FsError> {
    let recorded = read_slot(node, file.slot(), |view, _| read::file_damage(view, file)).await?.unstored;
    let (mut missing, mut stored): (Vec<_>, Vec<_>) =
        extents.into_iter().partition(|extent| absent.contains(&extent.segment));
    missing.retain(|extent| !recorded.contains(extent.offset, extent.end()));
    stored.retain(|extent| recorded.previous_end(extent.end()) > Some(extent.offset));
    let is_new_damage = !missing.is_empty();
    if is_new_damage || !stored.is_empty() {
        propose(node, file, DamageChange::Audited { missing, stored }).await?;
    }
    if is_new_damage {
        error!(%file, "a file has lost data with a staging disk; `pando damaged` lists such files");
        spread_marks(node, file).await;
    }
    Ok(())
}

async fn missing_among(node: &LocalNode, segments: BTreeSet<SegmentId>) -> Result<BTreeSet<SegmentId>, FsError> {
    let store = &node.cluster.store.opened()?;
    let checks = stream::iter(segments).map(|id| async move {
        match store.stored_length(id).await {
            Ok(_) => Ok(None),
            Err(SegmentError::Missing { .. } | SegmentError::Corrupt { .. }) => Ok(Some(id)),
            Err(error) => Err(FsError::from(error)),
        }
    });
    let missing: Vec<_> = checks.buffered(CHECKS_IN_PARALLEL).try_collect().await?;
    Ok(missing.into_iter().flatten().collect())
}
