//! Tests of the table of losses.

use super::*;

const FILE: InodeId = InodeId(1);

fn loss(ranges: impl IntoIterator<Item = (u64, u64)>) -> LossEvent {
    LossEvent::Dropped(Loss::new(ranges.into_iter().collect(), None))
}

fn unreported(losses: &Losses) -> Vec<(u64, u64)> {
    losses.unreported(FILE).unwrap_or_default().ranges.iter().collect()
}

fn report(losses: &Losses) {
    losses.apply(FILE, LossEvent::Reported(losses.unreported(FILE).unwrap()));
}

#[test]
fn loss_ends_when_all_its_ranges_are_replaced() {
    let losses = Losses::default();
    losses.apply(FILE, loss([]));
    assert!(losses.is_empty());
    losses.apply(FILE, loss([(10, 20)]));
    losses.apply(FILE, loss([(30, 40)]));
    losses.apply(InodeId(2), LossEvent::Replaced(0..100));
    losses.apply(FILE, LossEvent::Replaced(15..100));
    assert_eq!(unreported(&losses), [(10, 15)]);
    losses.apply(FILE, LossEvent::Replaced(0..15));
    assert!(losses.is_empty());
}

#[test]
fn loss_during_a_report_is_reported_next_and_an_earlier_one_is_not() {
    let losses = Losses::default();
    losses.apply(FILE, loss([(0, 1)]));
    let running = losses.unreported(FILE).unwrap();
    losses.apply(FILE, loss([(5, 6)]));
    losses.apply(FILE, LossEvent::Reported(running));
    assert!(unreported(&losses).contains(&(5, 6)));
    report(&losses);
    losses.apply(FILE, loss([(8, 9)]));
    assert_eq!(unreported(&losses), [(8, 9)]);
}

#[test]
fn loss_is_reported_again_after_the_commit_of_older_changes() {
    let losses = Losses::default();
    let ranges = [(0, 1)].into_iter().collect();
    losses.apply(FILE, LossEvent::Dropped(Loss { precedes_commit: true, ..Loss::new(ranges, None) }));
    for expected in [vec![(0, 1)], vec![]] {
        report(&losses);
        losses.apply(FILE, LossEvent::Committed { is_clean: true });
        assert_eq!(unreported(&losses), expected);
    }
}

#[test]
fn successor_reports_only_what_the_shard_may_lack() {
    let state = MountState::create().unwrap();
    let losses = Losses::new(state.clone(), Arc::default());
    losses.apply(FILE, loss([(0, 1)]));
    losses.apply(InodeId(2), loss([(0, 1)]));
    report(&losses);
    let successor = Losses::new(MountState::open(state.file().unwrap().try_clone().unwrap()).unwrap(), Arc::default());
    successor.inherit().unwrap();
    assert_eq!(successor.unreported_files(), [InodeId(2)]);
    assert!(successor.error_of(FILE).is_some());
}

#[test]
fn files_and_ranges_are_bounded_and_the_newest_loss_stays() {
    let losses = Losses::default();
    losses.apply(FILE, loss((0..=LOST_RANGES_MAX as u64).map(|n| (2 * n, 2 * n + 1))));
    assert_eq!(unreported(&losses).len(), 1);
    let newest = InodeId(FILES_MAX as u64 + 1);
    (2..=newest.0).for_each(|inode| losses.apply(InodeId(inode), loss([(0, 1)])));
    assert!(losses.select(|_| true).len() <= FILES_MAX / 2 + 1);
    assert!(losses.error_of(newest).is_some());
}
