//! The command line.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};

pub const PANDO: &str = "pando";
pub const LOCAL: &str = "local";
pub const JUICEFS: &str = "juicefs";
pub const MEMORY: &str = "memory";
/// The file system in memory, with a trip through FUSE for each `close`.
pub const MEMORY_FLUSH: &str = "memory-flush";
/// Pando with `--async-names`, and with `--async-close` as well.
pub const ASYNC_NAMES: &str = "async-names";
pub const ASYNC_CLOSE: &str = "async-close";
const TARGETS: [&str; 7] = [PANDO, LOCAL, JUICEFS, MEMORY, MEMORY_FLUSH, ASYNC_NAMES, ASYNC_CLOSE];

const PARTS: [&str; 13] = [
    "engine",
    "cluster",
    "shared",
    "data",
    "snapshots",
    "qos",
    "memory",
    "names",
    "tar",
    "fsync",
    "stream",
    "growth",
    "engine-growth",
];
const PEER_PARTS: [&str; 6] = ["names", "tar", "fsync", "listing", "stream", "rm"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Create, stat, open, unlink; 1 and 8 threads, each in a folder of its own.
    Names,
    /// tar -x of small files, rm -rf of them.
    Tar,
    /// Create, write 4 KiB, fsync, close; 1 and 8 threads.
    Fsync,
    /// 1 GiB written with fsync, read cold.
    Stream,
}

pub const HELP: &str = "usage: ./dev bench [options]
  --dir DIR     where everything is stored, on the disk to be measured (default: /var/tmp)
  --reps N      repetitions of each measurement; the median counts (default: 3)
  --scale N     divide all counts and sizes by N, for a short look (default: 1)
  compare       as the first word: list what got worse since the last release; see compare --help
  --only LIST   some of: engine,cluster,shared,data,snapshots,qos,memory,names,tar,fsync,stream (default: all),
                or growth: rates and memory while one tree grows, a quarter of an hour or more
                or engine-growth: the processor time of the engine alone in such a tree
  --sizes LIST  the millions of files at which growth measures (default: 0.1,1,3,10)
  --on LIST     some of: pando,local,juicefs (default: all that are there)
  --peers       everyday work on all targets, as one table with its bounds; needs root, about 4 minutes. Then
                --only takes names,tar,fsync,listing,stream,rm, and --on also
                memory,memory-flush,async-names,async-close
  --far         as the first option: beside JuiceFS on a store as slow as S3; see --far --help
  --also NAME=DIR   with --peers, measure in DIR too, like a mount of CephFS; its client is not restarted
  --plot FILE   where qos or growth draws its picture, as SVG
  --json FILE   where the results go (default: ~/.cache/pando/bench/TIME.json)
JuiceFS over Redis is measured too where `juicefs` (PATH, JUICEFS, or a virtual environment in the cache folder) and
`redis-server` are installed. Cold figures need root, to drop the page cache.";

#[derive(Debug, Clone)]
pub struct Options {
    pub dir: PathBuf,
    pub repetitions: usize,
    pub scale: usize,
    pub only: Vec<String>,
    pub on: Vec<String>,
    pub json: Option<PathBuf>,
    pub plot: Option<PathBuf>,
    pub peers: bool,
    /// Further targets, each with its directory.
    pub also: Vec<(&'static str, PathBuf)>,
    /// Counts of files, ascending.
    pub sizes: Vec<usize>,
}

impl Options {
    /// Returns `None` if the arguments ask for help.
    pub fn parse(mut args: impl Iterator<Item = String>) -> Result<Option<Options>> {
        let mut options = Options {
            dir: "/var/tmp".into(),
            repetitions: 3,
            scale: 1,
            only: Vec::new(),
            on: Vec::new(),
            json: None,
            plot: None,
            peers: false,
            also: Vec::new(),
            sizes: sizes("0.1,1,3,10")?,
        };
        while let Some(arg) = args.next() {
            let mut value = || args.next().with_context(|| format!("{arg} needs a value"));
            match arg.as_str() {
                "-h" | "--help" => return Ok(None),
                "--dir" => options.dir = value()?.into(),
                "--json" => options.json = Some(value()?.into()),
                "--plot" => options.plot = Some(value()?.into()),
                "--peers" => options.peers = true,
                "--sizes" => options.sizes = sizes(&value()?)?,
                "--also" => {
                    let (name, folder) =
                        value()?.leak().split_once('=').context("write --also like cephfs=/mnt/ceph")?;
                    options.also.push((name, folder.into()));
                }
                "--reps" => options.repetitions = value()?.parse().context("--reps needs a number")?,
                "--scale" => options.scale = value()?.parse().context("--scale needs a number")?,
                "--only" => options.only = value()?.split(',').map(str::to_owned).collect(),
                "--on" => options.on = value()?.split(',').map(str::to_owned).collect(),
                _ => bail!("unknown option {arg}"),
            }
        }
        options.check().map(|()| Some(options))
    }

    fn check(&self) -> Result<()> {
        let (parts, targets) = if self.peers { (&PEER_PARTS[..], &TARGETS[..]) } else { (&PARTS[..], &TARGETS[..3]) };
        for (option, given, known) in [("--only", &self.only, parts), ("--on", &self.on, targets)] {
            if let Some(unknown) = given.iter().find(|name| !known.contains(&name.as_str())) {
                bail!("{option} does not know {unknown}");
            }
        }
        if self.repetitions == 0 || !(1..=100).contains(&self.scale) {
            bail!("--reps must be at least 1, --scale 1 to 100");
        }
        if self.also.iter().any(|(name, _)| !self.peers || TARGETS.contains(name)) {
            bail!("--also needs --peers, and a name that no other target has");
        }
        Ok(())
    }

    /// Growth takes so long that it runs only if it is named.
    pub fn names(&self, part: &str) -> bool {
        !self.only.is_empty() && self.wants(part)
    }

    pub fn wants(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == name)
    }

    pub fn measures(&self, target: &str) -> bool {
        self.on.is_empty() || self.on.iter().any(|on| on == target)
    }

    pub fn phases(&self) -> impl Iterator<Item = Phase> {
        let all = [("names", Phase::Names), ("tar", Phase::Tar), ("fsync", Phase::Fsync), ("stream", Phase::Stream)];
        all.into_iter().filter(|(name, _)| self.wants(name)).map(|(_, phase)| phase)
    }
}

/// Turns millions into counts.
fn sizes(list: &str) -> Result<Vec<usize>> {
    let count = |word: &str| word.trim().parse().ok().filter(|millions| (0.01..=1000.0).contains(millions));
    let counts = list.split(',').map(|word| count(word).map(|millions: f64| (millions * 1e6).round() as usize));
    let counts = counts.collect::<Option<Vec<_>>>().filter(|counts| counts.is_sorted_by(|a, b| a < b));
    counts.context("--sizes needs ascending numbers from 0.01 to 1000, like 0.1,1,4")
}
