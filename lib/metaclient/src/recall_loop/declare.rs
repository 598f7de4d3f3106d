//! Tells a shard what this client may hold there, and starts polling it again after an absence.
//!
//! Not here: what is declared (`holdings.rs`).

use std::sync::Arc;
use std::time::Instant;

use pando_types::request::DeclareHoldings;
use pando_types::{Errno, ErrorKind, FeatureLevel, FsError, ShardId};

use crate::connection::ClusterConnection;
use crate::session::ClientSession;
use crate::snapshot_inodes::is_snapshot_inode;

/// Records that a shard knows the session.
pub(crate) fn mark_joined(connection: &ClusterConnection, session: &ClientSession, shard: ShardId) {
    let mut holdings = connection.leases.holdings.lock();
    // The table may belong to the next session by now.
    if !session.has_ended() {
        holdings.note_joined(shard);
    }
    session.mark_joined(shard);
}

/// Finds the slots that have become idle. Only this makes a later declaration smaller.
pub(crate) fn find_idle_slots(connection: &ClusterConnection) {
    let open = connection.recall_handler.current().map(|handler| handler.open_inodes()).unwrap_or_default();
    let slots = open.into_iter().filter(|inode| !is_snapshot_inode(*inode)).map(|inode| inode.slot());
    let written = connection.recall_handler.current().map(|handler| handler.written_inodes()).unwrap_or_default();
    let mut holdings = connection.leases.holdings.lock();
    holdings.note_written(written.into_iter().map(|inode| inode.slot()));
    holdings.note_open(slots);
}

/// Makes the shard's record match the slots in use. Ends the session if the shard has ended it.
pub(crate) async fn update(
    connection: &Arc<ClusterConnection>,
    session: &Arc<ClientSession>,
    shard: ShardId,
    deadline: Instant,
) -> Result<(), FsError> {
    let declaring = connection.leases.holdings.lock().declaring(shard);
    let Some(declaring) = declaring.filter(|_| connection.router.level() >= FeatureLevel::HOLDINGS) else {
        return Ok(());
    };
    let Ok(_declaring) = tokio::time::timeout_at(deadline.into(), declaring.lock()).await else {
        return Err(FsError::unavailable(format!(
            "shard {shard} does not answer; `pando status` shows which nodes are alive"
        )));
    };
    let slots = connection.router.slots(shard);
    let Some(&(first_slot, _)) = slots.first() else { return Ok(()) };
    let declaration = {
        let mut holdings = connection.leases.holdings.lock();
        if session.has_ended() { None } else { holdings.begin(shard, &slots, connection.leases.are_enabled()) }
    };
    let Some(declaration) = declaration else { return Ok(()) };
    // A lease from before a split can cover files of this shard from a slot of another.
    super::drop_leases_of_split_shards(connection);
    match connection.call(first_slot, DeclareHoldings { shard, session: session.id, declaration }, deadline).await {
        Ok(()) => connection.leases.confirm_declaration(shard, declaration),
        Err(error) if error.kind == ErrorKind::Stale => super::end_session(session, shard),
        // The leader has yet to learn of the feature level. The shard has recorded nothing then.
        Err(error) if error.errno == Errno::EOPNOTSUPP => {}
        // The session has yet to join the new shard, and accepts no lease there until then.
        Err(error) if error.is_shard_merged() => {}
        Err(error) => return Err(error),
    }
    super::start(connection, session, shard);
    Ok(())
}
