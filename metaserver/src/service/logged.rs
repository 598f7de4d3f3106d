//! The service's part in logged segments: admitting them, and hiding them from older clients.

use std::time::Duration;

use pando_engine::read;
use pando_types::caller::Caller;
use pando_types::command::LoggedObject;
use pando_types::delegation::LocalChange;
use pando_types::request::{Content, NameRead, Response};
use pando_types::{Command, Errno, ErrorKind, FeatureLevel, FsError, SegmentId};

use crate::leader::Leader;
use crate::node::LocalNode;
use crate::node::disk_space::DiskSpace;

/// When an older client asks again: about the time of one upload.
const RETRY_AFTER_MS: u64 = 100;

/// Waits until the log may take the objects of a command, and takes out those that it may not.
/// Their refusal then goes through the log, so that a retry gets the reply of its first try.
pub(super) async fn admit(node: &LocalNode, leader: &Leader, caller: &Caller, command: &mut Command) {
    let mut longest_wait = Duration::ZERO;
    let mut admit = |object: &mut LoggedObject| {
        let has_room = node.disk_space.as_ref().is_none_or(DiskSpace::has_room_for_content);
        match has_room.then(|| leader.intake.admit(caller.tenant, object.0.len() as u64)).flatten() {
            Some(wait) => longest_wait = longest_wait.max(wait),
            None => *object = LoggedObject::default(),
        }
    };
    match command {
        Command::CommitLogged(_, object) | Command::CommitGuarded(_, Some(object), _) => admit(object),
        Command::Deliver(delivery) => {
            for delivered in &mut delivery.changes {
                if let LocalChange::CommitLogged(_, object) | LocalChange::CommitGuarded(_, Some(object), _) =
                    &mut delivered.change
                {
                    admit(object);
                }
            }
        }
        _ => {}
    }
    if !longest_wait.is_zero() {
        tokio::time::sleep(longest_wait).await;
    }
}

/// A client from before logged segments looks for every segment in the store. It must ask again if
/// the answer names one that is not there yet.
pub(super) async fn hide_from_old_client(leader: &Leader, caller: &Caller, answer: &Response) -> Result<(), FsError> {
    if Some(caller.release) >= FeatureLevel::LOGGED_SEGMENTS.first_release() {
        return Ok(());
    }
    let segments = logged_segments_in(answer);
    if segments.is_empty() {
        return Ok(());
    }
    let are_stored = Box::pin(leader.replica.read(|view| {
        for id in segments {
            // A segment that has moved since the answer was read never reaches the store.
            if read::logged_object(view, id)?.is_some() || !read::is_segment_live(view, id)? {
                return Ok(false);
            }
        }
        Ok(true)
    }));
    if are_stored.await? {
        return Ok(());
    }
    leader.intake.close();
    let detail = "the newest bytes of the file are on their way to the object store".to_owned();
    Err(FsError { kind: ErrorKind::Throttled(RETRY_AFTER_MS), errno: Errno::EBUSY, detail })
}

fn logged_segments_in(answer: &Response) -> Vec<SegmentId> {
    let contents: Vec<&Content> = match answer {
        Response::Content(content) => vec![content],
        Response::Names(names) => names
            .iter()
            .filter_map(|name| if let NameRead::Found(found) = name { found.content.as_ref() } else { None })
            .collect(),
        _ => Vec::new(),
    };
    let segments = contents.into_iter().flat_map(|content| &content.extents).map(|extent| extent.segment);
    segments.filter(|id| id.is_logged()).collect()
}
