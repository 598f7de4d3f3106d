//! Sends a command until it has its final reply, and compares that reply with the model's rules.
//!
//! Invariant: an attempt that is refused, or that must be repeated, changes no record of a file.

use std::ops::ControlFlow;

use pando_engine::View;
use pando_engine::keys::{self, KeyKind};
use pando_engine::kv::mem::MemView;
use pando_types::command::NearQuota;
use pando_types::{Command, Envelope, Errno, InodeId, OpId, Reply, SessionId};

use super::rules::{Removal, kind, refusal};
use super::{Breach, Run};

/// Enough for a recall of every delegation, a move, and a round of every quota after each.
const ATTEMPTS_MAX: usize = 60;

/// The kinds of records that a refusal leaves alone. It may use up ids and leave a dead segment.
pub const FILE_RECORDS: [KeyKind; 14] = [
    KeyKind::SnapshotUsage,
    KeyKind::History,
    KeyKind::HistoryIndex,
    KeyKind::Inode,
    KeyKind::Dentry,
    KeyKind::Extent,
    KeyKind::Backlink,
    KeyKind::Orphan,
    KeyKind::OrphanIndex,
    KeyKind::Segment,
    KeyKind::Logged,
    KeyKind::Reservation,
    KeyKind::Retag,
    KeyKind::Detached,
];

/// The last attempt of a command.
pub struct Answer {
    pub reply: Reply,
    /// The state before the attempt.
    pub before: MemView,
    /// The leaders' refusal of the move that the command needs.
    pub move_refusal: Option<Errno>,
    /// The trees that were prepared for a move.
    pub moving: Vec<InodeId>,
}

/// The keys and values of all records of files, in one string.
fn file_records(view: &impl View) -> Vec<u8> {
    let (from, to) = keys::whole();
    let mut all = Vec::new();
    view.scan(&from, &to, &mut |key, value| {
        if FILE_RECORDS.contains(&keys::split(key).unwrap().1) {
            all.extend_from_slice(key);
            all.extend_from_slice(value);
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    all
}

impl Run {
    pub(super) fn deciding_shard(&self, command: &Command) -> usize {
        match command {
            Command::Repack(repack) => self.shards.owner(repack.segment.id.slot()),
            _ => command.facts().home.first().map_or(0, |inode| self.owner(inode)),
        }
    }

    /// Applies a command of a shard's leader that needs no other shard.
    pub(super) fn lead(&mut self, shard: usize, command: Command) -> Reply {
        self.shards.lead(shard, self.now(), command)
    }

    /// Sends a command, checks its reply, and applies it to the model.
    pub(super) fn perform(&mut self, session: SessionId, command: &Command) -> Reply {
        let answer = self.send(session, command);
        let conflicts = self.conflicts(&answer.before, command);
        let removal = self.removal(command);
        self.count_reply("", command, &answer.reply);
        if let Some(errno) = refusal(&answer.reply) {
            let has_reason = conflicts.contains(&errno)
                || answer.move_refusal == Some(errno)
                || (errno == Errno::ENOENT && removal != Removal::None)
                || (errno == Errno::EDQUOT && self.exceeds_quota(&answer.before, command));
            assert!(has_reason, "{command:?} has got {errno:?}, and the model has the reasons {conflicts:?}");
        } else {
            self.breaches.extend(Run::breach(command, &conflicts));
            if removal == Removal::InDecidingShard {
                self.breaches.push(Breach::AcceptedInRemovedTree(kind(command)));
            }
            let charges = self.charges(&answer.before);
            let unlinked = self.apply(command, &answer.reply);
            self.check_last_links(&answer.before, &unlinked);
            self.check_limits(&charges);
        }
        for directory in answer.moving {
            self.finish_move(directory);
        }
        answer.reply
    }

    pub(super) fn count_reply(&mut self, prefix: &str, command: &Command, reply: &Reply) {
        let outcome = refusal(reply).map_or("done".to_owned(), |errno| format!("{errno:?}"));
        self.count(&format!("{prefix}{} {outcome}", kind(command)));
    }

    /// Repeats a command after the recalls, rounds and moves that it asks for.
    pub(super) fn send(&mut self, session: SessionId, command: &Command) -> Answer {
        let op = OpId { session, sequence: self.next_number() };
        let mut near = NearQuota { left: Vec::new(), move_refusal: None, command: command.clone() };
        let mut moving = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            let is_plain = near.left.is_empty() && near.move_refusal.is_none();
            let sent = if is_plain { command.clone() } else { Command::NearQuota(Box::new(near.clone())) };
            let before = self.view();
            match self.attempt(&before, Envelope { op, acked: op.sequence, command: sent }) {
                Reply::Short(shortage) => near.left.extend(self.run_round(self.deciding_shard(command), shortage)),
                Reply::Held { directory, .. } => {
                    // A delivery in the middle of a count could use an allowance that is too large.
                    let is_counting = matches!(command, Command::MarkProject { .. } | Command::Retag { .. });
                    self.recall(directory, !is_counting);
                    near.left.clear();
                }
                // Only before level 3 does a rename in a removed tree get this far.
                Reply::NeedsMove { .. } if self.removal(command) != Removal::None => {
                    self.breaches.push(Breach::AcceptedInRemovedTree("move".to_owned()));
                    near.move_refusal = Some(Errno::ENOENT);
                }
                Reply::NeedsMove { directory, to } => {
                    moving.push(directory);
                    near.move_refusal = self.prepare_move(directory, to).err();
                    near.left.clear();
                }
                reply => {
                    assert!(reply.is_final(), "{command:?} has got {reply:?}");
                    return Answer { reply, before, move_refusal: near.move_refusal, moving };
                }
            }
        }
        panic!("{command:?} never gets a final reply")
    }

    fn attempt(&mut self, before: &MemView, envelope: Envelope) -> Reply {
        let shard = self.deciding_shard(&envelope.command);
        let reply = self.shards.change(shard, self.now(), &envelope);
        if !reply.is_final() || refusal(&reply).is_some() {
            assert!(file_records(before) == file_records(&self.view()), "{envelope:?} has left a trace: {reply:?}");
        }
        if reply.is_final() && envelope.op.session != SessionId::LEADER && self.one_in(10) {
            let records = file_records(&self.view());
            assert_eq!(self.shards.change(shard, self.now(), &envelope), reply, "the retry of {envelope:?}");
            assert!(records == file_records(&self.view()), "the retry of {envelope:?} has changed files");
        }
        reply
    }
}
