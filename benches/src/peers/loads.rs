//! The loads of `--peers`: the same calls for every target.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use pando_tests::bytes::{Random, seeded};
use pando_tests::pando::binary;
use pando_tests::tree::make_small_files;

use crate::load::{Figure, create, in_threads, path, program, sync_directories};
use crate::machine;
use crate::targets::Target;

pub const CREATE: [&str; 2] = ["create, 1 task", "create, 8 tasks in own directories"];
pub const UNLINK: [&str; 3] =
    ["unlink, 1 task", "unlink, 8 tasks in own directories", "unlink, 8 tasks in one directory"];
pub const RENAME: [&str; 2] = ["rename, 1 task", "rename, 8 tasks in one directory"];
pub const DISK_FSYNC: &str = "fsync of the disk, beside these";
pub const TAR: &str = "tar -x of small files";
pub const RM: &str = "rm -rf of small files";
pub const REMOVE_TREE: [&str; 2] = ["pando rm -r of 100 files", "pando rm -r of 10,000 files"];
pub const ONE_FSYNC: &str = "append 4 KiB + fsync";
pub const FSYNC: [&str; 2] = ["create + write 4 KiB + fsync, 1 task", "create + write 4 KiB + fsync, 8 tasks"];
pub const LISTING: [&str; 2] = ["ls -l of 5,000 files, new client", "ls -l of 5,000 files, again"];
pub const FIRST: [&str; 2] = ["first stat, new client", "first open + read, new client"];
pub const STREAM: [&str; 3] = ["write 1 GiB with fsync", "read it, cold", "read it, warm"];
pub const DURABLE_STREAM: &str = "write 1 GiB, until it is on the disk";
pub const RANDOM: &str = "random 4 KiB O_DIRECT reads, 16 tasks";
pub const RANDOM_CACHED: &str = "the same from --local-cache";

const TAR_FILES: usize = 2500;
const LISTED_FILES: usize = 5000;
/// Each target gets as many files as it removes in a second, within these limits. So a slow target
/// does not take minutes, and a fast one is measured for longer than a scheduler's tick.
const NAMES_RANGE: (usize, usize) = (800, 8000);
const RANDOM_TIME: Duration = Duration::from_secs(1);
const PAGE: usize = 4096;

/// One load on one target.
pub type Load = fn(&mut Workload, &mut dyn Target) -> Result<Vec<Figure>>;

/// The inputs that all targets share.
pub struct Workload {
    archive: PathBuf,
    block: Vec<u8>,
    scale: usize,
    /// See [`NAMES_RANGE`].
    name_counts: HashMap<&'static str, usize>,
}

/// Files that tasks work on, in one directory each or all in one.
struct TaskFiles {
    directories: Vec<PathBuf>,
    tasks: usize,
    per_task: usize,
}

impl TaskFiles {
    fn new(top: &Path, directories: usize, tasks: usize, files: usize) -> Result<TaskFiles> {
        let directories: Vec<_> = (0..directories).map(|n| top.join(format!("{directories}-{tasks}-{n}"))).collect();
        directories.iter().try_for_each(fs::create_dir_all)?;
        Ok(TaskFiles { directories, tasks, per_task: files.div_ceil(tasks) })
    }

    /// Calls a second, without an fsync at the end.
    fn rate(&self, call: impl Fn(&Path) -> io::Result<()> + Sync) -> Result<f64> {
        self.timed(call, &[])
    }

    fn synced_rate(&self, call: impl Fn(&Path) -> io::Result<()> + Sync) -> Result<f64> {
        self.timed(call, &self.directories)
    }

    fn timed(&self, call: impl Fn(&Path) -> io::Result<()> + Sync, synced: &[PathBuf]) -> Result<f64> {
        let start = Instant::now();
        in_threads(self.tasks, |task| {
            let directory = &self.directories[task % self.directories.len()];
            (0..self.per_task).try_for_each(|n| call(&directory.join(format!("f{task}-{n:06}"))))
        })?;
        sync_directories(synced)?;
        Ok((self.tasks * self.per_task) as f64 / start.elapsed().as_secs_f64())
    }
}

fn seconds(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    work().map(|()| start.elapsed().as_secs_f64())
}

fn figures<const N: usize>(metrics: [&str; N], unit: &'static str, values: [f64; N]) -> Vec<Figure> {
    metrics.into_iter().zip(values).map(|(metric, value)| (metric.into(), unit, value)).collect()
}

impl Workload {
    pub fn new(work: &Path, scale: usize) -> Result<Workload> {
        let archive = work.join("small.tar");
        make_small_files(&work.join("tree"), TAR_FILES / scale);
        program("tar", &["-cf", path(&archive), "-C", path(work), "tree"])?;
        Ok(Workload { archive, block: seeded(1, 64 << 20), scale, name_counts: HashMap::new() })
    }

    fn name_count(&mut self, target: &dyn Target) -> Result<usize> {
        if !self.name_counts.contains_key(target.name()) {
            let probe = TaskFiles::new(&target.folder().join("probe"), 1, 1, 200)?;
            probe.synced_rate(create)?;
            let rate = probe.synced_rate(|file| fs::remove_file(file))? as usize;
            self.name_counts.insert(target.name(), rate.clamp(NAMES_RANGE.0, NAMES_RANGE.1) / self.scale);
        }
        Ok(self.name_counts[target.name()])
    }

    pub fn names(&mut self, target: &mut dyn Target) -> Result<Vec<Figure>> {
        let (count, top) = (self.name_count(target)?, target.folder().join("names"));
        let rename = |file: &Path| fs::rename(file, file.with_extension("new"));
        let unlink_renamed = |file: &Path| fs::remove_file(file.with_extension("new"));
        let alone = TaskFiles::new(&top, 1, 1, count)?;
        let alone = [alone.synced_rate(create)?, alone.synced_rate(rename)?, alone.synced_rate(unlink_renamed)?];
        let own = TaskFiles::new(&top, 8, 8, 2 * count)?;
        let own = [own.synced_rate(create)?, own.synced_rate(|file| fs::remove_file(file))?];
        let shared = TaskFiles::new(&top, 1, 8, count)?;
        let shared = [shared.synced_rate(create)?, shared.synced_rate(rename)?, shared.synced_rate(unlink_renamed)?];
        fs::remove_dir_all(top)?;
        let unlinks = figures(UNLINK, "1/s", [alone[2], own[1], shared[2]]);
        Ok([figures(CREATE, "1/s", [alone[0], own[0]]), unlinks, figures(RENAME, "1/s", [alone[1], shared[1]])]
            .concat())
    }

    pub fn tar(&mut self, target: &mut dyn Target) -> Result<Vec<Figure>> {
        let (top, files) = (target.folder().to_owned(), (TAR_FILES / self.scale) as f64);
        let tree = top.join("tree");
        let unpacking = seconds(|| {
            program("tar", &["-xf", path(&self.archive), "-C", path(&top), "--no-same-owner"])?;
            let below = fs::read_dir(&tree)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
            sync_directories(&[below, vec![tree.clone(), top.clone()]].concat())
        })?;
        let removing = seconds(|| program("rm", &["-rf", path(&tree)]).and_then(|()| sync_directories(&[&top])))?;
        Ok(figures([RM, TAR], "files/s", [files / removing, files / unpacking]))
    }

    /// Only Pando has this verb. It is the last load, because the trees are freed in the
    /// background.
    pub fn remove_tree(&mut self, target: &mut dyn Target) -> Result<Vec<Figure>> {
        let (top, mut times) = (target.folder(), [0.0; 2]);
        for (time, files) in times.iter_mut().zip([100, 10_000 / self.scale]) {
            let tree = top.join("removed");
            TaskFiles::new(&tree, 8, 8, files)?.synced_rate(create)?;
            let remove = || program(path(&binary()), &["rm", "-r", path(&tree)]);
            *time = 1000.0 * seconds(|| remove().and_then(|()| sync_directories(&[top])))?;
            ensure!(!tree.exists(), "pando rm -r has left {}", tree.display());
        }
        Ok(figures(REMOVE_TREE, "ms", times))
    }

    pub fn fsync(&mut self, target: &mut dyn Target) -> Result<Vec<Figure>> {
        let top = target.folder().join("fsync");
        let each = |name: &Path| {
            let mut file = File::create_new(name)?;
            file.write_all(&self.block[..PAGE]).and_then(|()| file.sync_all())
        };
        let alone = TaskFiles::new(&top, 1, 1, 320 / self.scale)?.rate(each)?;
        let together = TaskFiles::new(&top, 8, 8, 640 / self.scale)?.rate(each)?;
        let one = machine::fsync_us(&top)? as f64;
        fs::remove_dir_all(top)?;
        Ok([figures(FSYNC, "1/s", [alone, together]), figures([ONE_FSYNC], "us", [one])].concat())
    }

    /// The files are made once, and stay.
    pub fn listing(&mut self, target: &mut dyn Target) -> Result<Vec<Figure>> {
        let (top, count) = (target.folder().join("listing"), LISTED_FILES / self.scale);
        let is_new = !top.exists();
        let files = TaskFiles::new(&top, 1, 1, count)?;
        if is_new {
            files.synced_rate(|file| fs::write(file, &self.block[..PAGE]))?;
        }
        let list = || seconds(|| program("sh", &["-c", "ls -l \"$0\" >/dev/null", path(&files.directories[0])]));
        target.restart_client_with_xattrs()?;
        let listings = [1000.0 * list()?, 1000.0 * list()?];
        target.restart_client()?;
        let stats = files.rate(|file| fs::symlink_metadata(file).map(drop))?;
        target.restart_client()?;
        let reads = files.rate(|file| File::open(file)?.read_exact(&mut [0; PAGE]))?;
        Ok([figures(LISTING, "ms", listings), figures(FIRST, "1/s", [stats, reads])].concat())
    }

    pub fn stream(&mut self, target: &mut dyn Target) -> Result<Vec<Figure>> {
        let (name, mib) = (target.folder().join("stream"), 1024 / self.scale);
        let writing = seconds(|| {
            let mut file = File::create(&name)?;
            self.block
                .as_chunks::<{ 1 << 20 }>()
                .0
                .iter()
                .cycle()
                .take(mib)
                .try_for_each(|block| file.write_all(block))?;
            Ok(file.sync_all()?)
        })?;
        // JuiceFS answers the fsync while its objects are still in the page cache.
        let syncing = Instant::now();
        machine::sync_disks();
        let durable_rate = mib as f64 / (writing + syncing.elapsed().as_secs_f64());
        let read = || {
            let (mut file, mut buffer) = (File::open(&name)?, vec![0; 1 << 20]);
            Ok((0..mib).try_for_each(|_| file.read_exact(&mut buffer))?)
        };
        target.make_cold()?;
        let rates = [writing, seconds(read)?, seconds(read)?].map(|time| mib as f64 / time);
        target.restart_client()?;
        let mut all = figures([DURABLE_STREAM], "MiB/s", [durable_rate]);
        all.extend(figures(STREAM, "MiB/s", rates));
        all.extend(figures([RANDOM], "1/s", [self.random_reads(&name)?]));
        target.with_local_cache(&mut |mount| {
            program(path(&binary()), &["warm", path(&mount.join("stream"))])?;
            all.push((RANDOM_CACHED.into(), "1/s", self.random_reads(&mount.join("stream"))?));
            Ok(())
        })?;
        fs::remove_file(name)?;
        Ok(all)
    }

    fn random_reads(&self, name: &Path) -> Result<f64> {
        /// O_DIRECT needs an aligned buffer.
        #[repr(align(4096))]
        struct Page([u8; PAGE]);
        let (pages, start) = (fs::metadata(name)?.len() / PAGE as u64, Instant::now());
        let counts = in_threads(16, |task| {
            let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(name)?;
            let (mut random, mut page, mut count) = (Random::new(task as u64), Page([0; PAGE]), 0);
            while count == 0 || start.elapsed() < RANDOM_TIME / self.scale as u32 {
                file.read_exact_at(&mut page.0, random.below(pages) * PAGE as u64)?;
                count += 1;
            }
            Ok(count)
        })?;
        Ok(counts.iter().sum::<usize>() as f64 / start.elapsed().as_secs_f64())
    }
}
