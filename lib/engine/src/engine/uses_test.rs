//! The lists of uses: sums, bounds and expiry.

use pando_types::limits::{HEAT_DAYS, JOB_INPUTS_MAX, JOBS_PER_DIRECTORY_MAX, USE_DAYS};
use pando_types::request::ReadUses;
use pando_types::uses::{DirectoryUse, NamedJob, TimeSpan, UseListHead, UseRecord};
use pando_types::{Command, InodeId, Timestamp};

use super::harness_test::{ROOT, World};
use crate::keys::{self, KeyKind};
use crate::read;

const DAY: i64 = 86_400_000_000_000;

fn job(number: u32) -> NamedJob {
    NamedJob { root: ROOT, uid: 7, name: format!("job-{number}") }
}

fn read_at(time: i64) -> DirectoryUse {
    DirectoryUse { read: Some(TimeSpan::at(Timestamp(time))), written: None, opens: 1, read_bytes: 10 }
}

fn written_at(time: i64) -> DirectoryUse {
    DirectoryUse { written: Some(TimeSpan::at(Timestamp(time))), ..DirectoryUse::default() }
}

fn record(job: Option<NamedJob>, directory: InodeId, used: DirectoryUse) -> Command {
    Command::RecordUses { job: job.map(Box::new), directories: vec![directory], uses: vec![used] }
}

/// The head, and the first page of the entries.
fn list(world: &World, directory: InodeId, list: u64) -> (UseListHead, Vec<UseRecord>) {
    let page = |from| read::uses(&world.view(), directory, &ReadUses { others: Vec::new(), list, from }).unwrap();
    let Some((_, UseRecord::Head(head))) = page(0).into_iter().next() else { panic!("the list has no head") };
    (head, page(1).into_iter().map(|(_, record)| record).collect())
}

fn records(world: &World) -> usize {
    let all = world.dump().into_iter().filter(|(key, _)| keys::split(key).is_ok_and(|key| key.1 == KeyKind::Use));
    all.filter(|(_, value)| !matches!(keys::uses::decode(value), Ok(UseRecord::Sweep(_)))).count()
}

#[test]
fn uses_add_up_once_by_job_and_day() {
    let mut world = World::new();
    let directory = world.dir(ROOT, "data");
    for day in 0..HEAT_DAYS + 5 {
        world.time += DAY;
        let used = read_at(world.time);
        world.run(record(Some(job(1)), directory, used));
        world.run(record(None, directory, if day == 0 { read_at(i64::MAX) } else { used }));
    }
    let (head, entries) = list(&world, directory, 0);
    assert_eq!(head.days.iter().map(|heat| heat.read_bytes).collect::<Vec<_>>(), [20; HEAT_DAYS as usize]);
    assert!(head.used_at <= Timestamp(world.time) && head.unnamed_read_at.is_some());
    assert!(matches!(&entries[..], [UseRecord::Job(_, used)] if used.opens == HEAT_DAYS as u64 + 5));
    world.fsck();
}

#[test]
fn full_list_of_a_directory_loses_old_readers_and_keeps_its_writer() {
    let mut world = World::new();
    let directory = world.dir(ROOT, "data");
    world.lead(record(Some(job(0)), directory, written_at(1)));
    for number in 1..JOBS_PER_DIRECTORY_MAX + 300 {
        world.lead(record(Some(job(number)), directory, read_at(world.time)));
    }
    let (head, entries) = list(&world, directory, 0);
    assert_eq!((head.entries, head.is_cut), (JOBS_PER_DIRECTORY_MAX, true));
    assert_eq!(records(&world), JOBS_PER_DIRECTORY_MAX as usize + 1);
    let has = |number| entries.iter().any(|entry| matches!(entry, UseRecord::Job(one, _) if *one == job(number)));
    assert!(has(0) && has(JOBS_PER_DIRECTORY_MAX + 298));
    world.fsck();
}

#[test]
fn job_with_too_many_inputs_keeps_the_first_and_its_outputs() {
    let mut world = World::new();
    let inputs: Vec<_> = (100..u64::from(JOB_INPUTS_MAX) + 110).map(|id| (InodeId(id), read_at(1))).collect();
    for uses in inputs.chunks(256).chain([&[(InodeId(5), written_at(2))][..]]) {
        world.lead(Command::IndexUses { job: Box::new(job(1)), uses: uses.to_vec() });
    }
    let (head, entries) = list(&world, ROOT, job(1).number());
    assert_eq!((head.entries, head.is_cut), (JOB_INPUTS_MAX + 1, true));
    assert_eq!(entries[0], UseRecord::Directory(written_at(2)));
}

#[test]
fn later_reports_remove_what_is_expired_removed_or_of_no_lineage() {
    let mut world = World::new();
    let [kept, removed, busy] = ["kept", "removed", "busy"].map(|name| world.dir(ROOT, name));
    let now = world.time;
    for (number, directory, used) in [(1, kept, written_at(now)), (2, removed, read_at(now))] {
        world.run(record(Some(job(number)), directory, used));
        world.run(Command::IndexUses { job: Box::new(job(number)), uses: vec![(directory, used)] });
    }
    world.rmdir(ROOT, "removed");
    for (days, left) in [(0, 6), (HEAT_DAYS + 1, 4), (USE_DAYS, 0)] {
        world.time += days * DAY;
        (0..4).for_each(|_| _ = world.run(record(None, busy, read_at(world.time))));
        assert_eq!(records(&world), left + 1, "after {days} days");
        world.fsck();
    }
}
