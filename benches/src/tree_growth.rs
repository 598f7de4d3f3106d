//! `--only growth`: grows one tree through a mount, and measures rates and memory at several sizes.
//!
//! Each measurement has the same number of files, so that only the size of the tree differs. Those
//! that are listed, looked at and removed are spread over the whole tree, and a new client asks.

mod plot;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::growth::peak_mib;
use crate::load::{create, in_threads, sync_directories};
use crate::options::{Options, PANDO};
use crate::report::{Results, show};
use crate::targets::{ServedMount, Target};

const RATES: [&str; 4] = ["create", "list", "stat", "unlink"];
const MEMORIES: [&str; 2] = ["server", "mount"];
/// The share of its first rate that each load should keep.
const SHARE_MIN: f64 = 0.8;
const TASKS: usize = 8;
/// The files in a directory, divided by the scale.
const DIRECTORY_FILES: usize = 2500;
/// The directories whose creation is timed, and as many that are listed: 100,000 files.
const SAMPLED_DIRECTORIES: usize = 40;
/// A prime, which scatters the files that are looked at over their directory.
const STRIDE: usize = 7919;

/// The figures of one size.
struct GrowthPoint {
    files: usize,
    /// In the order of [`RATES`].
    rates: [f64; 4],
    /// The peaks, in the order of [`MEMORIES`].
    mebibytes: [f64; 2],
}

struct GrowingTree<'a> {
    mount: ServedMount,
    directories: Vec<PathBuf>,
    made: usize,
    directory_files: usize,
    interrupted: &'a AtomicBool,
}

fn file(directory: &Path, number: usize) -> PathBuf {
    directory.join(format!("a-name-of-usual-length-{number:06}.jpg"))
}

/// Files a second, when tasks share the directories and each has `files` to work on.
fn rate(directories: &[PathBuf], files: usize, each: impl Fn(&Path) -> io::Result<()> + Sync) -> Result<f64> {
    let start = Instant::now();
    in_threads(TASKS, |task| directories.iter().skip(task).step_by(TASKS).try_for_each(|directory| each(directory)))?;
    Ok((directories.len() * files) as f64 / start.elapsed().as_secs_f64())
}

impl GrowingTree<'_> {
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

    /// At most `count` directories, evenly spread over the tree's age.
    fn sample(&self, count: usize) -> Vec<PathBuf> {
        let count = count.min(self.directories.len());
        (0..count).map(|n| self.directories[n * self.directories.len() / count].clone()).collect()
    }

    fn measure(&mut self, files: usize) -> Result<GrowthPoint> {
        let (created, count) = (self.grow_to(files)?, self.directory_files);
        let mount_mebibytes = peak_mib(self.mount.client_pid().context("a running mount")?)?;
        self.mount.restart_client()?;
        let listed = rate(&self.sample(SAMPLED_DIRECTORIES), count, |directory| {
            let found = fs::read_dir(directory)?.try_fold(0, |found, entry| entry.map(|_| found + 1))?;
            if found == count { Ok(()) } else { Err(io::Error::other(format!("{found} names of {count}"))) }
        })?;
        self.mount.restart_client()?;
        let looked_at = rate(&self.sample(SAMPLED_DIRECTORIES), count / 5, |directory| {
            (0..count / 5).try_for_each(|n| file(directory, n * STRIDE % count).metadata().map(drop))
        })?;
        let removed = self.sample(TASKS);
        let unlinked = rate(&removed, count, |directory| {
            (0..count).try_for_each(|number| fs::remove_file(file(directory, number)))?;
            fs::File::open(directory)?.sync_all()
        })?;
        removed.iter().try_for_each(fs::remove_dir)?;
        sync_directories(&[self.mount.folder()])?;
        self.directories.retain(|directory| !removed.contains(directory));
        let mebibytes = [peak_mib(self.mount.server_pid())?, mount_mebibytes];
        Ok(GrowthPoint { files, rates: [created, listed, looked_at, unlinked], mebibytes })
    }
}

pub fn measure(results: &mut Results, options: &Options, work: &Path, interrupted: &AtomicBool) -> Result<()> {
    let (mount, directory_files) = (ServedMount::start(work, PANDO, &[])?, DIRECTORY_FILES / options.scale);
    let mut tree = GrowingTree { mount, directories: Vec::new(), made: 0, directory_files, interrupted };
    let mut points = Vec::new();
    for files in options.sizes.iter().map(|files| files / options.scale) {
        let point = tree.measure(files)?;
        for (name, rate) in RATES.iter().zip(point.rates) {
            results.add(&format!("{name} among {files} files"), "files/s", PANDO, rate);
        }
        for (name, memory) in MEMORIES.iter().zip(point.mebibytes) {
            results.add(&format!("peak memory of the {name}, {files} files"), "MiB", PANDO, memory);
        }
        points.push(point);
        // After each size, because the next one may take many minutes.
        print!("\n{}", table(&points));
        if let Some(path) = &options.plot {
            fs::write(path, plot::svg(&points)).with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    Ok(())
}

/// In Markdown. Each rate has its share of the first one beside it.
fn table(points: &[GrowthPoint]) -> String {
    let titles = RATES.map(|name| format!("{name}/s")).into_iter().chain(MEMORIES.map(|name| format!("{name}, MiB")));
    let mut text = format!("| files | {} |\n|{}\n", titles.collect::<Vec<_>>().join(" | "), " ---: |".repeat(7));
    let mut least = f64::MAX;
    for point in points {
        text += &format!("| {} |", point.files);
        for (rate, first) in point.rates.iter().zip(points[0].rates) {
            text += &format!(" {} ({:.2}) |", show(*rate), rate / first);
            least = least.min(rate / first);
        }
        text += &format!(" {:.0} | {:.0} |\n", point.mebibytes[0], point.mebibytes[1]);
    }
    let verdict = if least >= SHARE_MIN { "reached" } else { "NOT REACHED" };
    text + &format!("\nthe lowest share of a first rate is {least:.2}; at least {SHARE_MIN}: {verdict}\n")
}
