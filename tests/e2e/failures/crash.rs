//! Kills `pando up` at random times during a mixed load, and checks all acknowledged changes.
//!
//! The load keeps a journal outside the file system. It holds the state of each name after the last
//! acknowledged call, and every state that a crash during the current call may leave. After each
//! restart the folder must be in one of these states: a file is old or new, never partly written.

mod load;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pando_tests::bytes::{Random, seeded};
use pando_tests::pando::{Options, Pando, wait_for};
use pando_tests::{route, sys};

use load::Writer;

const KILLS: u32 = 32;

/// The seed of this run; set `PANDO_SEED` for another run.
fn seed() -> u64 {
    let given = std::env::var("PANDO_SEED").ok().and_then(|text| text.parse().ok());
    let seed = given.unwrap_or(1);
    eprintln!("PANDO_SEED={seed}");
    seed
}

#[test]
fn acknowledged_changes_survive_repeated_kills() {
    kill_repeatedly(Vec::new(), KILLS);
}

#[test]
fn acknowledged_changes_survive_repeated_kills_with_a_near_store() {
    kill_repeatedly(route::near(), KILLS / 2);
}

fn kill_repeatedly(envs: Vec<(String, String)>, kills: u32) {
    let seed = seed();
    let mut random = Random::new(seed);
    // The load expects names to be durable without fsync.
    let mut pando = Pando::prepare(Options { args: vec!["--sync-names".into()], envs, ..Options::default() });
    pando.start();
    let mut writers: Vec<Writer> =
        (0..4).map(|index| Writer::new(pando.path(format!("writer-{index}")), seed ^ (index << 32), index)).collect();
    writers.iter().for_each(Writer::make_folder);
    for round in 0..kills {
        let delay = Duration::from_millis(10 + random.below(350));
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for writer in &mut writers {
                let stop = &stop;
                scope.spawn(move || writer.run_until_refused(stop));
            }
            std::thread::sleep(delay);
            stop.store(pando.is_plain(), Ordering::Relaxed);
            pando.kill();
        });
        if round % 4 == 3 {
            // A second crash, during the recovery from the first.
            pando.start_then_kill(Duration::from_millis(random.below(200)));
        }
        pando.start();
        for writer in &mut writers {
            writer.verify(&format!("round {round}, killed after {delay:?}"));
        }
        pando.fsck();
    }
    let acknowledged: u64 = writers.iter().map(|writer| writer.acknowledged).sum();
    eprintln!("{kills} kills, {acknowledged} acknowledged operations");
    assert!(acknowledged > u64::from(kills) * 4, "the load made too little progress: {acknowledged} operations");
    if !pando.is_plain() {
        assert_gc_removes_crash_garbage(&pando, &mut writers);
    }
}

#[test]
fn closed_files_in_a_new_directory_survive_kills() {
    kill_in_new_directories(Options::default(), true);
}

#[test]
fn closed_files_in_a_new_directory_survive_kills_with_a_near_store() {
    kill_in_new_directories(Options { envs: route::near(), ..Options::default() }, true);
}

#[test]
fn crash_with_async_close_loses_only_the_latest_unsynced_files() {
    kill_in_new_directories(Options { args: vec!["--async-close".into()], ..Options::default() }, false);
}

fn kill_in_new_directories(options: Options, safe_when_closed: bool) {
    let mut random = Random::new(seed());
    let mut pando = Pando::prepare(options);
    for round in 0..8 {
        pando.start();
        let folder = pando.path(format!("new-{round}"));
        fs::create_dir(&folder).unwrap();
        let files = NumberedFiles { safe_when_closed, ..NumberedFiles::default() };
        let delay = Duration::from_millis(5 + random.below(150));
        std::thread::scope(|scope| {
            scope.spawn(|| files.make_until_refused(&folder));
            std::thread::sleep(delay);
            files.stop.store(pando.is_plain(), Ordering::Relaxed);
            pando.kill();
        });
        pando.start();
        files.verify(&folder, &format!("round {round}, killed after {delay:?}"));
        pando.fsck();
        pando.stop();
    }
}

/// Numbered files that are created in order, and how many of them must be durable.
#[derive(Default)]
struct NumberedFiles {
    stop: AtomicBool,
    safe_when_closed: bool,
    /// The last file that was closed.
    last: AtomicU64,
    /// All files up to this one must exist, and this one must have its content.
    synced: AtomicU64,
    /// All files up to this one must exist with their content.
    durable: AtomicU64,
}

impl NumberedFiles {
    fn make_until_refused(&self, folder: &Path) {
        for number in 1.. {
            if self.stop.load(Ordering::Relaxed) || self.make(folder, number).is_err() {
                return;
            }
            self.last.store(number, Ordering::Release);
        }
    }

    fn make(&self, folder: &Path, number: u64) -> io::Result<()> {
        let mut file = File::create_new(folder.join(format!("{number:06}")))?;
        file.write_all(&content(number))?;
        if number.is_multiple_of(17) {
            file.sync_all()?;
            self.synced.store(number, Ordering::Release);
        }
        sys::close(file)?;
        if number.is_multiple_of(40) {
            File::open(folder)?.sync_all()?;
        }
        if number.is_multiple_of(40) || self.safe_when_closed {
            self.durable.store(number, Ordering::Release);
        }
        Ok(())
    }

    fn verify(&self, folder: &Path, when: &str) {
        let [last, synced, durable] =
            [&self.last, &self.synced, &self.durable].map(|number| number.load(Ordering::Acquire));
        let count = fs::read_dir(folder).unwrap().count() as u64;
        assert!(
            count >= synced.max(durable) && count <= last + 1,
            "{when}: {count} of {last}, {synced} and {durable} synced"
        );
        for number in 1..=count {
            let bytes =
                fs::read(folder.join(format!("{number:06}"))).unwrap_or_else(|e| panic!("{when}: {number}: {e}"));
            let promised = number <= durable || number == synced;
            assert!(
                bytes == content(number) || bytes.is_empty() && !promised,
                "{when}: {number} has {} bytes",
                bytes.len()
            );
        }
    }
}

/// File content with sizes below and above the limit for staying inline.
fn content(number: u64) -> Vec<u8> {
    seeded(number, 1 + (number as usize * 977) % 9000)
}

/// Checks that, after the killed sessions have ended, one collection finds all garbage and harms no
/// file, and that the store is empty after all files are deleted.
fn assert_gc_removes_crash_garbage(pando: &Pando, writers: &mut [Writer]) {
    let start = Instant::now();
    let mut collected = 0;
    wait_for("the end of the killed sessions", Duration::from_secs(90), || {
        let gc = pando.json("gc");
        collected += deleted(&gc);
        let sessions = pando.json("status")["sessions"].as_u64().expect("status has the number of sessions");
        if sessions > 1 {
            std::thread::sleep(Duration::from_secs(1));
        }
        (sessions <= 1).then_some(())
    });
    collected += deleted(&pando.json("gc --include-silent-mounts"));
    let again = pando.json("gc");
    eprintln!("{collected} segments collected, within {:?}", start.elapsed());
    assert_eq!(deleted(&again), 0, "a second collection found more: {again}");
    for writer in writers.iter_mut() {
        writer.verify("after gc");
    }
    for entry in fs::read_dir(pando.mount()).unwrap() {
        fs::remove_dir_all(entry.unwrap().path()).unwrap();
    }
    let mut left = Vec::new();
    let empty = || {
        pando.json("gc");
        left = crate::failures::faults::segments(pando);
        left.is_empty()
    };
    let emptied = std::iter::repeat_with(empty).take(50).any(|empty| {
        std::thread::sleep(Duration::from_millis(200));
        empty
    });
    assert!(emptied, "{} segments stay in the store of an empty file system: {:?}", left.len(), left.first());
    pando.fsck();
}

/// The number of segments that a collection deleted.
fn deleted(gc: &serde_json::Value) -> u64 {
    let count = |key: &str| gc[key].as_u64().unwrap_or_else(|| panic!("gc --json has no {key}: {gc}"));
    count("dead_segments") + count("leaked_segments")
}
