//! Ties a file to the command that carries its commit, which it may share with other files.
//!
//! Not here: keeping that command's id, and asking its shard (`metaclient`).

use std::sync::Arc;

use pando_metaclient::sent_commit::{CommitFate, CommitTerms, SentCommit};
use pando_types::{Attr, Errno, Reply, SessionId};
use serde::{Deserialize, Serialize};

/// Where a file's result is in the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplyPosition {
    /// The index of the commit, if the command is a delivery.
    change: usize,
    file: usize,
}

/// A file gets this just before its commit leaves.
#[derive(Clone)]
pub(crate) struct CommitReceipt {
    pub(crate) command: Arc<SentCommit>,
    pub(crate) position: ReplyPosition,
}

/// What has become of one file's part of a command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FileFate {
    Applied(Attr),
    /// The shard has taken the command's segments, but has refused this file.
    Refused,
    /// The file and its own segments are as before the command.
    NotApplied,
    Unknown,
}

impl ReplyPosition {
    pub(crate) fn fate_in(self, command: &CommitFate) -> FileFate {
        let reply = match command {
            CommitFate::Answered(Reply::Delivered(replies)) => replies.get(self.change),
            CommitFate::Answered(reply) => Some(reply),
            CommitFate::NotApplied => None,
            CommitFate::Unknown => return FileFate::Unknown,
        };
        // Any other reply is a refusal, or that of a delivery which a take-over has repeated
        // without its commits.
        let Some(Reply::Committed(results)) = reply else { return FileFate::NotApplied };
        match results.get(self.file) {
            Some(Ok(attr)) => FileFate::Applied(attr.clone()),
            Some(Err(Errno::ESTALE)) => FileFate::NotApplied,
            Some(Err(_)) => FileFate::Refused,
            None => FileFate::Unknown,
        }
    }
}

/// An open file that takes part in a commit.
#[derive(Clone)]
pub(crate) struct CommitSender {
    /// See [`CommitTerms::fence`].
    pub(crate) fence: Option<SessionId>,
    /// `None` after a refusal that has had no effect, if the commit will be sent again.
    pub(crate) set_receipt: Arc<dyn Fn(Option<CommitReceipt>) + Send + Sync>,
}

/// The open files that take part in a command.
#[derive(Default)]
pub(crate) struct CommitSenders(Vec<(ReplyPosition, CommitSender)>);

impl CommitSenders {
    pub(crate) fn add_file(&mut self, file: usize, sender: CommitSender) {
        self.0.push((ReplyPosition { change: 0, file }, sender));
    }

    /// Adds the files of one commit in a delivery.
    pub(crate) fn add_change(&mut self, change: usize, senders: CommitSenders) {
        self.0.extend(senders.0.into_iter().map(|(position, sender)| (ReplyPosition { change, ..position }, sender)));
    }

    /// Of two sessions the older has ended. The command then fails, and the other files try again.
    pub(crate) fn fence(&self) -> Option<SessionId> {
        self.0.iter().filter_map(|(_, sender)| sender.fence).min()
    }

    /// `None` if no file takes part.
    pub(crate) fn into_terms(self) -> Option<CommitTerms> {
        if self.0.is_empty() {
            return None;
        }
        Some(CommitTerms { fence: self.fence(), on_send: Box::new(move |command| self.give_receipts(command)) })
    }

    fn give_receipts(&self, command: &Arc<SentCommit>) {
        for (position, sender) in &self.0 {
            (sender.set_receipt)(Some(CommitReceipt { command: command.clone(), position: *position }));
        }
    }
}

#[cfg(test)]
mod tests {
    use pando_types::InodeId;

    use super::*;
    use crate::file::testing::attr;

    #[test]
    fn file_finds_only_its_own_result_in_a_delivery() {
        let commit = Reply::Committed(vec![Err(Errno::EDQUOT), Ok(attr(InodeId(7)))]);
        let delivery = CommitFate::Answered(Reply::Delivered(vec![Reply::Refused(Errno::EBUSY), commit]));
        let fate = |change, file| ReplyPosition { change, file }.fate_in(&delivery);
        assert_eq!(fate(0, 1), FileFate::NotApplied);
        assert_eq!(fate(1, 0), FileFate::Refused);
        assert_eq!(fate(1, 1), FileFate::Applied(attr(InodeId(7))));
        assert_eq!(fate(2, 1), FileFate::NotApplied);
    }
}
