//! Adds the new attributes of its directories to the reply of a change, as NFS does.
//!
//! After each change in a directory, most kernels ask for its attributes before the next call.

use pando_types::request::{FileRequest, ReplyWithDirectories, Request, Response};
use pando_types::{InodeId, Reply};

use crate::node::LocalNode;

/// The directories whose attributes a change asks for.
pub(super) struct WantedParents {
    home: InodeId,
    directories: Vec<InodeId>,
}

impl WantedParents {
    pub(super) fn of(request: &Request) -> Option<WantedParents> {
        let Request::File(FileRequest::ApplyChange(change)) = request else { return None };
        if !change.hints.wants_directories {
            return None;
        }
        let command = &change.envelope.command;
        Some(WantedParents { home: command.facts().home.first()?, directories: command.parent_directories().collect() })
    }

    /// Only a change that was made gets attributes, and only from the shard that made it.
    pub(super) fn add_to(self, answer: Response, node: &LocalNode) -> Response {
        let Response::Reply(reply @ (Reply::Done | Reply::Inode(_) | Reply::Unlinked { .. } | Reply::Renamed { .. })) =
            answer
        else {
            return answer;
        };
        let Some(leader) = node.replica_with(self.home).filter(|leader| leader.is_active()) else {
            return Response::Reply(reply);
        };
        let directories = self.directories.into_iter().filter_map(|inode| leader.attr_after_change(inode)).collect();
        Response::ReplyWithDirectories(ReplyWithDirectories { reply, directories })
    }
}
