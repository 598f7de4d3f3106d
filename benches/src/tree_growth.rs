//! `--only growth`: grows one tree through a mount, and measures rates and memory at several sizes.
//!
//! Each measurement has the same number of files, so that only the size of the tree differs. Those
//! that are listed, looked at and removed are spread over the whole tree, and a new client asks.
//! Each is paired with one on a new server whose tree has the first size, because the speed of a
//! machine changes during the minutes in which the tree grows.

mod plot;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::growth::peak_mib;
use crate::load::{create, in_threads, sync_directories};
use crate::options::{Options, PANDO};
use crate::report::{Results, median, show};
use crate::targets::{ServedMount, Target};

const RATES: [&str; 4] = ["create", "list", "stat", "unlink"];
const MEMORIES: [&str; 2] = ["server", "mount"];
/// The share of its rate at the size before that each load should keep at the last size. A tree of
/// the first size lies wholly in the server's memtable, so the step from there says little.
const SHARE_MIN: f64 = 0.8;
/// A server that uses less than a tenth of a core for this long has finished its compactions.
const IDLE_TIME: Duration = Duration::from_secs(1);
const IDLE_WAITS_MAX: usize = 600;
pub const TASKS: usize = 8;
/// The files in a directory, divided by the scale.
pub const DIRECTORY_FILES: usize = 2500;
/// The directories whose creation is timed, and as many that are listed: 100,000 files.
const SAMPLED_DIRECTORIES: usize = 40;
/// A prime, which scatters the files that are looked at over their directory.
pub const STRIDE: usize = 7919;

/// The figures of one size.
struct GrowthPoint {
    files: usize,
    /// In the order of [`RATES`].
    rates: [f64; 4],
    /// Each rate divided by that of the small tree: the median of the pairs.
    shares: [f64; 4],
    /// The peaks, in the order of [`MEMORIES`].
    mebibytes: [f64; 2],
}

/// The rates of one load in a small and in a large tree, measured one after the other.
struct RatePair {
    small: f64,
    large: f64,
}

struct GrowingTree<'a> {
    mount: ServedMount,
    directories: Vec<PathBuf>,
    made: usize,
    directory_files: usize,
    interrupted: &'a AtomicBool,
}

pub fn file_name(number: usize) -> String {
    format!("a-name-of-usual-length-{number:06}.jpg")
}

fn file(directory: &Path, number: usize) -> PathBuf {
    directory.join(file_name(number))
}

fn cpu_time(process: u32) -> Result<Duration> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(process.cast_signed()))?;
    Ok(clock.now()?.into())
}

/// Files a second, when tasks share the directories and each has `files` to work on.
fn rate(directories: &[PathBuf], files: usize, each: impl Fn(&Path) -> io::Result<()> + Sync) -> Result<f64> {
    let start = Instant::now();
    in_threads(TASKS, |task| directories.iter().skip(task).step_by(TASKS).try_for_each(|directory| each(directory)))?;
    Ok((directories.len() * files) as f64 / start.elapsed().as_secs_f64())
}

impl<'a> GrowingTree<'a> {
    fn start(folder: &Path, options: &Options, interrupted: &'a AtomicBool) -> Result<GrowingTree<'a>> {
        let mount = ServedMount::start(folder, PANDO, &[])?;
        let directory_files = DIRECTORY_FILES / options.scale;
        Ok(GrowingTree { mount, directories: Vec::new(), made: 0, directory_files, interrupted })
    }

    /// Returns the rate of the last [`SAMPLED_DIRECTORIES`].
    fn grow_to(&mut self, files: usize) -> Result<f64> {
        let (wanted, count, mut last) = (files.div_ceil(self.directory_files), self.directory_files, 0.0);
        while self.directories.len() < wanted {
            ensure!(!self.interrupted.load(Ordering::Relaxed), "interrupted");
            let batch = (wanted - self.directories.len() - 1) % SAMPLED_DIRECTORIES + 1;
            let new: Vec<_> =
                (self.made..self.made + batch).map(|n| self.mount.folder().join(format!("d{n:05}"))).collect();
            last = rate(&new, count, |directory| {
                fs::create_dir(directory)?;
                (0..count).try_for_each(|number| create(&file(directory, number)))?;
                fs::File::open(directory)?.sync_all()
            })?;
            self.made += batch;
            self.directories.extend(new);
            eprintln!("growth: {} files, {last:.0} creates/s", self.directories.len() * count);
        }
        Ok(last)
    }

    /// At most `count` directories, evenly spread over the tree's age. In a large tree each round
    /// has other ones, which the server has not cached.
    fn sample(&self, count: usize, round: usize) -> Vec<PathBuf> {
        let all = self.directories.len();
        let count = count.min(all);
        (0..count).map(|n| self.directories[(n * all / count + 2 * round) % all].clone()).collect()
    }

    fn mebibytes(&self) -> Result<[f64; 2]> {
        let mount = self.mount.client_pid().context("a running mount")?;
        Ok([peak_mib(self.mount.server_pid())?, peak_mib(mount)?])
    }

    /// So that no load pays for the one before it.
    fn wait_for_compactions(&self) -> Result<()> {
        for _ in 0..IDLE_WAITS_MAX {
            ensure!(!self.interrupted.load(Ordering::Relaxed), "interrupted");
            let before = cpu_time(self.mount.server_pid())?;
            std::thread::sleep(IDLE_TIME);
            if cpu_time(self.mount.server_pid())? - before < IDLE_TIME / 10 {
                return Ok(());
            }
        }
        bail!("the server does not become idle")
    }

    /// The rates of [`RATES`] after the first.
    fn list_stat_and_unlink(&mut self, round: usize) -> Result<[f64; 3]> {
        let count = self.directory_files;
        self.mount.restart_client()?;
        let listed = rate(&self.sample(SAMPLED_DIRECTORIES, round), count, |directory| {
            let found = fs::read_dir(directory)?.try_fold(0, |found, entry| entry.map(|_| found + 1))?;
            if found == count { Ok(()) } else { Err(io::Error::other(format!("{found} names of {count}"))) }
        })?;
        self.mount.restart_client()?;
        let looked_at = rate(&self.sample(SAMPLED_DIRECTORIES, round), count / 5, |directory| {
            (0..count / 5).try_for_each(|n| file(directory, n * STRIDE % count).metadata().map(drop))
        })?;
        let removed = self.sample(TASKS, round);
        let unlinked = rate(&removed, count, |directory| {
            (0..count).try_for_each(|number| fs::remove_file(file(directory, number)))?;
            fs::File::open(directory)?.sync_all()
        })?;
        removed.iter().try_for_each(fs::remove_dir)?;
        sync_directories(&[self.mount.folder()])?;
        self.directories.retain(|directory| !removed.contains(directory));
        Ok([listed, looked_at, unlinked])
    }

    /// Grows the tree to `files`. Returns the figures of the small trees, and those of this one.
    fn measure(&mut self, files: usize, options: &Options, work: &Path) -> Result<[GrowthPoint; 2]> {
        let small_files = options.sizes[0] / options.scale;
        let folder = tempfile::tempdir_in(work)?;
        let mut small_trees = Vec::new();
        let mut pairs: [Vec<RatePair>; 4] = Default::default();
        self.grow_to(files)?;
        self.wait_for_compactions()?;
        // All creates come first, while the mount still has all that it remembers of the growth.
        for round in 0..options.repetitions {
            let large = self.grow_to((self.directories.len() + SAMPLED_DIRECTORIES) * self.directory_files)?;
            let mut tree = GrowingTree::start(&folder.path().join(round.to_string()), options, self.interrupted)?;
            pairs[0].push(RatePair { small: tree.grow_to(small_files)?, large });
            small_trees.push(tree);
        }
        self.wait_for_compactions()?;
        let small_mebibytes = small_trees[0].mebibytes()?;
        let mebibytes = self.mebibytes()?;
        for (round, mut tree) in small_trees.into_iter().enumerate() {
            let large = self.list_stat_and_unlink(round)?;
            let small = tree.list_stat_and_unlink(round)?;
            for (at, pairs) in pairs[1..].iter_mut().enumerate() {
                pairs.push(RatePair { small: small[at], large: large[at] });
            }
        }
        let medians = |of: fn(&RatePair) -> f64| pairs.each_ref().map(|pairs| median(pairs.iter().map(of).collect()));
        let small_rates = medians(|pair| pair.small);
        let shares = medians(|pair| pair.large / pair.small);
        Ok([
            GrowthPoint { files: small_files, rates: small_rates, shares: [1.0; 4], mebibytes: small_mebibytes },
            GrowthPoint { files, rates: medians(|pair| pair.large), shares, mebibytes },
        ])
    }
}

pub fn measure(results: &mut Results, options: &Options, work: &Path, interrupted: &AtomicBool) -> Result<()> {
    let mut tree = GrowingTree::start(work, options, interrupted)?;
    let mut points = Vec::new();
    // A single size is paired with itself.
    let large_sizes = if options.sizes.len() > 1 { &options.sizes[1..] } else { &options.sizes[..] };
    for files in large_sizes {
        let [small, large] = tree.measure(files / options.scale, options, work)?;
        if points.is_empty() {
            points.push(small);
        }
        points.push(large);
        // After each size, because the next one may take many minutes.
        print!("\n{}", table(&points));
        if let Some(path) = &options.plot {
            fs::write(path, plot::svg(&points)).with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    print!("{}", verdict(&points));
    for point in points {
        let files = point.files;
        for (name, rate) in RATES.iter().zip(point.rates) {
            results.add(&format!("{name} among {files} files"), "files/s", PANDO, rate);
        }
        for (name, memory) in MEMORIES.iter().zip(point.mebibytes) {
            results.add(&format!("peak memory of the {name}, {files} files"), "MiB", PANDO, memory);
        }
    }
    Ok(())
}

/// In Markdown. Each rate has its share of the first one beside it.
fn table(points: &[GrowthPoint]) -> String {
    let titles = RATES.map(|name| format!("{name}/s")).into_iter().chain(MEMORIES.map(|name| format!("{name}, MiB")));
    let mut text = format!("| files | {} |\n|{}\n", titles.collect::<Vec<_>>().join(" | "), " ---: |".repeat(7));
    for point in points {
        text += &format!("| {} |", point.files);
        for (rate, share) in point.rates.iter().zip(point.shares) {
            text += &format!(" {} ({share:.2}) |", show(*rate));
        }
        text += &format!(" {:.0} | {:.0} |\n", point.mebibytes[0], point.mebibytes[1]);
    }
    text
}

fn verdict(points: &[GrowthPoint]) -> String {
    let [.., before, last] = points else { unreachable!("each size is paired with a small tree") };
    let least = last.shares.iter().zip(before.shares).map(|(last, before)| last / before).fold(f64::MAX, f64::min);
    let verdict = if least >= SHARE_MIN { "reached" } else { "NOT REACHED" };
    format!("\nthe lowest share of a rate at {} files is {least:.2}; at least {SHARE_MIN}: {verdict}\n", before.files)
}
