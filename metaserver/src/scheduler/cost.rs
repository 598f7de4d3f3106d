//! The cost of a request in the leader's time: its size, times a price that is measured.
//!
//! A size is in microseconds of a fast machine. There is one price for answering requests and one
//! for applying commands, shared by all classes, so that equal work costs everybody the same.
//! Invariant: one measurement, such as that of a preempted thread, changes a price only a little.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pando_types::command::delegation::LocalChange;
use pando_types::request::{CopyBody, InodeCopy, LoggedBytes, Response};
use pando_types::{Command, LogEntry};

/// The size of receiving, routing and answering any request, and of reading one record.
pub(super) const REQUEST_SIZE: u32 = 5;
/// The size of applying a change of one name or inode.
const CHANGE_SIZE: u32 = 12;
/// The size of a step of counting a tree: a directory with about a hundred entries.
const RETAG_SIZE: u32 = 400;
/// The range of a price, in nanoseconds per unit of size.
const PRICE_MIN: u64 = 200;
const PRICE_MAX: u64 = 20_000;
/// A price is the mean over about this much size.
const MEAN_OVER: u64 = 4096;

/// Nanoseconds per unit of size, times [`MEAN_OVER`].
pub(super) struct Price(AtomicU64);

impl Default for Price {
    fn default() -> Price {
        Price(AtomicU64::new(1000 * MEAN_OVER))
    }
}

impl Price {
    pub fn of(&self, size: u32) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed) / MEAN_OVER * u64::from(size))
    }

    /// Moves the price towards a measurement. Of two concurrent ones, one may be lost.
    pub fn observe(&self, size: u32, took: Duration) {
        let scaled = self.0.load(Ordering::Relaxed);
        let (price, weight) = (scaled / MEAN_OVER, u64::from(size).min(MEAN_OVER / 8));
        let measured = (took.as_nanos() / u128::from(size.max(1))).min(u128::from(4 * price)) as u64;
        self.0.store(scaled - weight * price + weight * measured.clamp(PRICE_MIN, PRICE_MAX), Ordering::Relaxed);
    }
}

/// The size of applying a command.
pub(super) fn size_of_command(command: &Command) -> u32 {
    let each = |count: usize, size: u32| size * count as u32;
    let bytes = each(command.facts().encoded_bytes_max / 1024, 1);
    let items = match command {
        Command::Rename(_) | Command::RenameIf(..) | Command::Link { .. } | Command::LinkOrphan { .. } => CHANGE_SIZE,
        Command::Publish(publish) => each(publish.files.len(), CHANGE_SIZE),
        Command::Repack(repack) => each(repack.moves.len(), CHANGE_SIZE / 2),
        Command::Annotate { inodes, .. } => each(inodes.len(), 2),
        Command::RecordUses { uses, .. } => each(uses.len(), CHANGE_SIZE / 2),
        Command::IndexUses { uses, .. } => each(uses.len(), CHANGE_SIZE / 2),
        Command::Purge { .. } => each(pando_types::limits::ENTRIES_PER_PURGE_MAX, CHANGE_SIZE / 2),
        Command::Commit(commit) | Command::CommitLogged(commit, _) | Command::CommitGuarded(commit, ..) => {
            each(commit.files.len(), CHANGE_SIZE / 2)
        }
        Command::Deliver(delivery) => each(delivery.changes.len(), CHANGE_SIZE),
        Command::CloneFiles(clone) => each(clone.files.len(), CHANGE_SIZE),
        Command::Reclaim { inodes } | Command::ReleaseOrphans { inodes } => each(inodes.len(), CHANGE_SIZE / 2),
        Command::DropHistory { records } => each(records.len(), 2),
        Command::ForgetSegments { segments } | Command::Unlog { segments } => each(segments.len(), 2),
        Command::TakeNames { parts, .. } => parts.iter().map(|(_, names)| each(names.len(), 4)).sum(),
        Command::ReleaseNames { hold, .. } => hold.saturating_mul(4),
        Command::Retag { .. } => RETAG_SIZE,
        Command::NearQuota(near) => return size_of_command(&near.command),
        _ => 0,
    };
    (CHANGE_SIZE + bytes).saturating_add(items)
}

pub(super) fn size_of_entries(entries: &[LogEntry]) -> u32 {
    let commands = entries.iter().flat_map(|entry| &entry.commands);
    commands.fold(0, |size, envelope| size.saturating_add(size_of_command(&envelope.command)))
}

/// The operations that a limit counts for a command: one, or one for each file of a batch.
pub(super) fn operations_of(command: &Command) -> u32 {
    let of_change = |change: &LocalChange| change.commit().map_or(1, |commit| commit.files.len());
    let operations = match command {
        Command::Commit(commit) | Command::CommitLogged(commit, _) | Command::CommitGuarded(commit, ..) => {
            commit.files.len()
        }
        Command::Deliver(delivery) => delivery.changes.iter().map(|delivered| of_change(&delivered.change)).sum(),
        Command::CloneFiles(clone) => clone.files.len(),
        Command::Publish(publish) => publish.files.len(),
        // They follow from operations that were counted.
        Command::ReleaseOrphans { .. } | Command::ReserveInodes { .. } | Command::Annotate { .. } => 0,
        Command::RecordUses { .. } | Command::IndexUses { .. } | Command::Cancel { .. } => 0,
        Command::AbandonSegments { .. } | Command::ResumeDelegation { .. } => 0,
        _ => 1,
    };
    operations as u32
}

/// The size of a read beyond [`REQUEST_SIZE`].
pub(super) fn size_of_answer(answer: &Response) -> u32 {
    let size = match answer {
        Response::Directory(page) => {
            let entries = &page.own.entries;
            entries.len() / 4 + entries.iter().filter(|entry| entry.attr.is_some()).count()
        }
        Response::Content(content) => content.extents.len() / 4 + content.inline.len() / 1024,
        Response::Copies(answer) => answer.copies.iter().flatten().map(size_of_copy).sum(),
        Response::Names(names) => 3 * names.len(),
        Response::Bytes(bytes) => bytes.len() / 1024,
        Response::Logged(LoggedBytes::Found(bytes)) => bytes.len() / 1024,
        _ => 0,
    };
    size as u32
}

fn size_of_copy(copy: &InodeCopy) -> usize {
    3 + match &copy.body {
        CopyBody::Entries { .. } | CopyBody::SameEntries => copy.attr.size as usize * 5 / 4,
        CopyBody::Content(content) => content.extents.len() / 4 + content.inline.len() / 1024,
        CopyBody::None | CopyBody::Target(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn price_follows_measurements_but_not_one_outlier() {
        let price = Price::default();
        price.observe(10, Duration::from_secs(1));
        assert!(price.of(1000) < Duration::from_micros(1010));
        (0..5000).for_each(|_| price.observe(10, Duration::from_micros(30)));
        assert!(price.of(1000).abs_diff(Duration::from_millis(3)) < Duration::from_micros(10));
    }
}
