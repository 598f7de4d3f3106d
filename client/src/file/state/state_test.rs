//! Tests of a file's state alone: the content of a commit, and the state after a commit fails.

use super::*;
use crate::file::state::commit::{CommitScope, PreparedCommit};
use crate::file::state::sealed::SegmentLocation;
use crate::file::testing::attr;
use crate::memory::budget::Purpose;
use pando_types::command::CommitContent;
use pando_types::{SegmentId, SessionId};

const NOW: Timestamp = Timestamp(77);
const MIB: u64 = 1 << 20;

fn new(budget: &Arc<Budget>) -> FileState {
    FileState::new(attr(InodeId(9)), true, budget)
}

fn write(state: &mut FileState, budget: &Arc<Budget>, offset: u64, data: &[u8]) {
    let grant = budget.try_take(Purpose::Buffer, state.need(offset, data.len() as u64)).unwrap();
    state.write(offset, data, grant, NOW, false);
}

fn store(block: &Arc<SealedBlock>, sequence: u64) {
    let segment = SegmentId { session: SessionId(1), sequence };
    block.stored(SegmentLocation { segment, base: 0, length: block.length });
}

fn apply_commit(state: &mut FileState, prepared: &PreparedCommit) {
    let extents = prepared.pieces.iter().map(|p| p.extent(p.block.location().unwrap())).collect();
    let mut attr = state.attr.clone();
    attr.version += 1;
    attr.size = attr.size.max(prepared.commit.size);
    state.apply_commit(attr, &CommitContent::Extents(extents));
}

#[test]
fn a_commit_that_is_too_large_is_split_at_blocks_and_ends_with_the_size() {
    let budget = Budget::new(64 * MIB, MIB);
    let mut state = new(&budget);
    for block in 0..3 {
        write(&mut state, &budget, block * 4 * MIB, &vec![1; 4 * MIB as usize]);
    }
    state.set(&AttrChange { mode: Some(0o600), ..AttrChange::default() }, NOW);
    let sealed = state.seal_full(0, 12 * MIB);
    assert_eq!(sealed.len(), 3);
    sealed.iter().for_each(|b| store(b, b.sequence));
    let scope = CommitScope { sequence: u64::MAX, pieces_max: 2, size: 0 };
    let first = state.prepare_commit(&scope, None).unwrap();
    assert_eq!((first.pieces.len(), first.commit.size, first.commit.change.mode), (2, 8 * MIB, Some(0o600)));
    assert_eq!(state.size(), 12 * MIB, "the size includes the active commit");
    apply_commit(&mut state, &first);
    assert!(!state.is_clean());
    let second = state.prepare_commit(&scope, None).unwrap();
    assert_eq!((second.pieces.len(), second.commit.size, second.commit.change.mode), (1, 12 * MIB, None));
    apply_commit(&mut state, &second);
    assert!(state.is_clean() && state.prepare_commit(&scope, None).is_none());
    assert!(matches!(state.source(9 * MIB, 10 * MIB), Ok((ByteSource::Stored(_), _))));
}

#[test]
fn write_during_a_commit_goes_into_the_next_commit() {
    let budget = Budget::new(64 * MIB, MIB);
    let mut state = new(&budget);
    write(&mut state, &budget, 0, b"hello world");
    state.seal_all();
    let first = state.prepare_commit(&CommitScope::ALL, None).unwrap();
    write(&mut state, &budget, 6, b"there");
    state.truncate(8, NOW, false);
    store(&first.blocks[0], 1);
    apply_commit(&mut state, &first);
    assert_eq!(state.size(), 8);
    assert!(matches!(state.source(0, 8), Ok((ByteSource::Stored(e), 6)) if e.length == 6));
    assert!(matches!(state.source(6, 8), Ok((ByteSource::Dirty, 8))));
    state.grow(20, NOW);
    assert!(matches!(state.source(8, 20), Ok((ByteSource::Hole, 20))), "the cut hides what was committed beyond it");
    state.seal_all();
    let second = state.prepare_commit(&CommitScope::ALL, None).unwrap();
    assert_eq!((second.commit.cut, second.commit.size), (Some(8), 20));
}

#[test]
fn requeued_commit_keeps_buffered_blocks_and_loses_uploaded_ones() {
    let budget = Budget::new(64 * MIB, MIB);
    let mut state = new(&budget);
    write(&mut state, &budget, 0, b"hello");
    state.seal_all();
    state.prepare_commit(&CommitScope::ALL, None).unwrap();
    write(&mut state, &budget, 3, b"p me");
    state.requeue_commit();
    assert_eq!(state.inline(4096), Some(b"help me".to_vec()));
    state.seal_all();
    let again = state.prepare_commit(&CommitScope::ALL, None).unwrap();
    assert_eq!((again.pieces.len(), again.commit.size), (2, 7));
    store(&again.blocks[0], 1);
    state.requeue_commit();
    assert!(state.is_lost() && state.size() == 0);
    assert_eq!(budget.usage().0, again.blocks.iter().filter(|b| b.runs().is_some()).count() as u64 * 768);
    state.truncate(0, NOW, false);
    assert!(!state.is_lost());
}

#[test]
fn commit_after_a_remote_commit_drops_the_content_map() {
    let budget = Budget::new(64 * MIB, MIB);
    let mut state = new(&budget);
    write(&mut state, &budget, 0, &[1; 5000]);
    state.seal_all();
    let prepared = state.prepare_commit(&CommitScope::ALL, None).unwrap();
    store(&prepared.blocks[0], 1);
    let mut attr = state.attr.clone();
    attr.version += 2; // Another client has committed too.
    attr.size = 5000;
    let extents = prepared.pieces.iter().map(|p| p.extent(p.block.location().unwrap())).collect();
    state.apply_commit(attr, &CommitContent::Extents(extents));
    assert_eq!(state.source(0, 5000).err(), Some(MissingPage(0)), "the map must be fetched");
}

#[test]
fn version_seen_during_a_commit_holds_reads_and_applies_after_it() {
    let budget = Budget::new(64 * MIB, MIB);
    let mut state = new(&budget);
    write(&mut state, &budget, 0, &[1; 100]);
    state.seal_all().iter().for_each(|block| store(block, 1));
    let commit = state.prepare_commit(&CommitScope::ALL, None).unwrap();
    assert!(!state.is_behind());
    state.observe(&Attr { version: state.version() + 2, size: 300, ..attr(InodeId(9)) });
    assert!(state.is_behind());
    apply_commit(&mut state, &commit);
    assert_eq!((state.is_behind(), state.size()), (false, 300));
    assert_eq!(state.source(100, 300).err(), Some(MissingPage(100)), "the other client's bytes are not a hole");
}

#[test]
fn dropped_growth_is_a_loss_although_nothing_was_written() {
    use crate::file::losses::LossEvent;

    let budget = crate::memory::budget::Budget::new(1 << 20, 0);
    let mut state = FileState::new(crate::file::testing::attr(InodeId(1)), true, &budget);
    state.step(|state| state.truncate(100, Timestamp(2), false), drop);
    let mut lost = Vec::new();
    state.step(FileState::mark_lost, |event| {
        if let LossEvent::Dropped(loss) = event {
            lost.extend(loss.ranges.iter());
        }
    });
    assert_eq!(lost, [(99, 100)]);
}
