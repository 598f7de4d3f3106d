//! Opens the next session of an idle mount, because shards keep a deleted file only for a session.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::{BoxFuture, join_all};

use super::Calls;
use crate::connection::ClusterConnection;
use crate::snapshot_inodes::is_snapshot_inode;

/// Joins the shards of all open files, if this client waits through outages.
pub(crate) fn protect_open_files(connection: Arc<ClusterConnection>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Some(handler) = connection.recall_handler.current() else { return };
        if connection.outage_timeout().is_none() {
            return;
        }
        let open = handler.open_inodes().into_iter().filter(|inode| !is_snapshot_inode(*inode));
        let slots = BTreeSet::from_iter(open.map(|inode| inode.slot()));
        drop(handler);
        let deadline = connection.deadline();
        let calls = Calls::new(connection, None);
        // The next call on a file meets any error again.
        join_all(slots.into_iter().map(|slot| calls.session(slot, deadline))).await;
    })
}
