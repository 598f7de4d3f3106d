//! Decides which restore points are given up. Pure.

use std::time::Duration;

use pando_types::backup::RestorePoint;
use pando_types::backup_settings::BackupKeep;
use pando_types::{Generation, Timestamp};

/// While the backup stalls, its last point holds deleted bytes for at least this long.
const STALL_TIME_MAX: Duration = Duration::from_secs(86_400);
/// While data is stuck on a staging disk, points last at least this long. They have the files
/// that it has replaced, and a loss at night is noticed only the next day.
const STUCK_KEEP_TIME: Duration = Duration::from_secs(2 * 86_400);

#[derive(Clone, Copy)]
pub(super) struct Retention<'a> {
    /// The oldest first.
    pub points: &'a [RestorePoint],
    pub keep: BackupKeep,
    pub now: Timestamp,
    /// No future point has an earlier generation.
    pub present: Generation,
    /// For how long changes have waited for a point.
    pub lag: Duration,
    pub needs_space: bool,
    /// Some staged data is lost, or is not being uploaded.
    pub has_stuck_data: bool,
}

impl Retention<'_> {
    /// The generation before which no point holds its bytes.
    pub fn oldest_kept(&self) -> Generation {
        if self.lag > STALL_TIME_MAX.max(self.keep_time()) {
            return self.present;
        }
        match self.points {
            [] | [_] if self.needs_space => self.present,
            // There may be others: unlisted, in the former store, or of the last incarnation.
            [] => Generation(0),
            points if self.needs_space => points[points.len() / 2].generation,
            // A point stands for all moments until the next, so the last one of a quiet week
            // outlives the `rm -rf` that ends the week.
            points => {
                let expired = points[1..].iter().take_while(|next| next.time.plus(self.keep_time()) <= self.now);
                points[expired.count()].generation
            }
        }
    }

    fn keep_time(&self) -> Duration {
        if self.has_stuck_data { self.keep.time().max(STUCK_KEEP_TIME) } else { self.keep.time() }
    }
}

/// Whether held bytes must give way on a disk. They may take as much as stays free, and with an
/// explicit keep time all but a tenth of the disk.
pub(super) fn is_nearly_full(keep: BackupKeep, held_bytes: u64, total_bytes: u64, free_bytes: u64) -> bool {
    held_bytes > free_bytes && (keep == BackupKeep::Default || free_bytes < total_bytes / 10)
}

#[cfg(test)]
mod tests {
    use pando_types::Incarnation;

    use super::*;

    const PRESENT: u64 = 99_999;

    /// The generation of each point is its minute.
    fn oldest_kept(minutes: &[u64], now: u64, change: impl Fn(&mut Retention<'_>)) -> u64 {
        let time = |minute: u64| Timestamp(0).plus(Duration::from_secs(60 * minute));
        let point =
            |at: &u64| RestorePoint { incarnation: Incarnation::FIRST, generation: Generation(*at), time: time(*at) };
        let points = Vec::from_iter(minutes.iter().map(point));
        let mut retention = Retention {
            points: &points,
            keep: BackupKeep::Default,
            now: time(now),
            present: Generation(PRESENT),
            lag: Duration::ZERO,
            needs_space: false,
            has_stuck_data: false,
        };
        change(&mut retention);
        retention.oldest_kept().0
    }

    #[test]
    fn point_expires_an_hour_after_its_successor_was_made() {
        assert_eq!(oldest_kept(&[1, 2, 10_000], 10_059, |_| ()), 2);
        assert_eq!(oldest_kept(&[1, 2, 10_000], 10_060, |_| ()), 10_000);
        assert_eq!(oldest_kept(&[1, 2], 100, |it| it.keep = BackupKeep::Seconds(7200)), 1);
        assert_eq!(oldest_kept(&[], 5, |_| ()), 0);
    }

    #[test]
    fn points_last_two_days_while_staged_data_is_stuck() {
        assert_eq!(oldest_kept(&[1, 2, 3], 2881, |it| it.has_stuck_data = true), 1);
        assert_eq!(oldest_kept(&[1, 2, 3], 2882, |it| it.has_stuck_data = true), 2);
    }

    #[test]
    fn last_point_of_a_stalled_backup_holds_bytes_for_a_day() {
        assert_eq!(oldest_kept(&[1], 1400, |it| it.lag = STALL_TIME_MAX), 1);
        assert_eq!(oldest_kept(&[1], 3000, |it| it.lag = 2 * STALL_TIME_MAX), PRESENT);
    }

    #[test]
    fn full_store_gives_up_old_points_first() {
        assert_eq!(oldest_kept(&[1, 2, 3, 4], 5, |it| it.needs_space = true), 3);
        assert_eq!(oldest_kept(&[4], 5, |it| it.needs_space = true), PRESENT);
        assert!(is_nearly_full(BackupKeep::Default, 60, 100, 40));
        assert!(!is_nearly_full(BackupKeep::Seconds(1), 60, 100, 40));
        assert!(!is_nearly_full(BackupKeep::Default, 1, 100, 5));
    }
}
