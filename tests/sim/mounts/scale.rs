//! A day of a large job in short: what each of its loads costs a cluster of a given size.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use nix::sys::resource::{UsageWho, getrusage};
use pando_client::checkpoint::files::CheckpointFiles;
use pando_client::checkpoint::{listing, ranks};
use pando_types::{InodeId, ShardId};
use tokio::time::{Instant, sleep};

use super::checkpoint::run_rank;
use super::cluster::{Measured, SimCluster, on_each};
use super::mount::SimMount;
use super::tree;
use crate::world::{World, with_timeout};

const HEAD: &str = "| load | seconds | reads and changes | polls | between nodes | keys | busiest node's share \
                    | its load | messages each | bytes each |";
/// With 10,000 mounts there are 4,096 ranks and a million deletes.
const RANKS_PER_MOUNT: f64 = 0.4096;
const DELETES_PER_MOUNT: usize = 100;
const DELETES_PER_DIRECTORY: usize = 1000;
/// Long enough for new mounts to declare their slots.
const SETTLING_TIME: Duration = Duration::from_secs(11);

#[derive(Clone, Copy)]
pub struct Size {
    pub mounts: usize,
    pub nodes: u64,
    pub shards: u32,
}

impl Size {
    pub fn parse(text: &str) -> Option<Size> {
        let [mounts, nodes, shards] = Vec::from_iter(text.split('-'))[..] else { return None };
        let size = Size { mounts: mounts.parse().ok()?, nodes: nodes.parse().ok()?, shards: shards.parse().ok()? };
        (size.mounts >= 10 && size.nodes >= 3 && (1..=340).contains(&size.shards)).then_some(size)
    }
}

/// Prints a row. Its last cells are for each of `count` mounts, ranks or files.
fn report(load: &str, measured: &Measured, count: usize) {
    let cells = [
        format!("{:.1}", measured.time.as_secs_f64()),
        measured.requests().to_string(),
        measured.sum(|work| work.polls).to_string(),
        measured.sum(|work| work.from_nodes).to_string(),
        measured.sum(|work| work.keys).to_string(),
        format!("{:.2}", measured.busiest_share()),
        format!("{:.0} %", 100.0 * measured.most(|work| work.busy_nanos) as f64 / measured.time.as_nanos() as f64),
        format!("{:.1}", measured.messages() as f64 / count as f64),
        (measured.sum(|work| work.bytes) / count as u64).to_string(),
    ];
    println!("| {load} | {} |", cells.join(" | "));
}

/// The last two cells of each row that a run has printed.
pub fn costs_in(output: &str) -> Vec<(String, f64)> {
    let mut costs = Vec::new();
    for row in output.lines().filter(|line| line.starts_with('|')).skip(2) {
        let cells = Vec::from_iter(row.trim_matches(['|', ' ']).split(" | "));
        let [load, .., messages, bytes] = cells[..] else { panic!("{row}") };
        costs.push((format!("messages for {load}"), messages.parse().unwrap()));
        costs.push((format!("bytes for {load}"), bytes.parse().unwrap()));
    }
    costs
}

struct Job {
    cluster: SimCluster,
    writer: Arc<SimMount>,
    mounts: Vec<Arc<SimMount>>,
    /// Two directories of the root in one shard. Only the first is read by the mounts.
    shared: String,
    private: String,
    /// A directory of the root in another shard.
    checkpoints: String,
}

pub async fn run(world: Arc<World>, size: Size) {
    let cluster = SimCluster::start(world, size.nodes, size.shards).await;
    let writer = cluster.library().await;
    let shared = cluster.top_name(ShardId(1 % size.shards), 0).await;
    let private = cluster.top_name(ShardId(1 % size.shards), 1).await;
    let checkpoints = cluster.top_name(ShardId(2 % size.shards), 2).await;
    for top in [&shared, &private, &checkpoints] {
        writer.mkdir(top).await.unwrap();
    }
    tree::write(&writer, &format!("{shared}/first")).await;
    tree::write(&writer, &format!("{shared}/second")).await;
    let mounts = cluster.mounts(size.mounts).await;
    sleep(SETTLING_TIME).await;
    let job = Job { cluster, writer, mounts, shared, private, checkpoints };
    println!("\n{HEAD}\n|{}", " --- |".repeat(10));
    job.start().await;
    job.idle().await;
    job.delete().await;
    let pause = job.start_under_faults().await;
    job.checkpoint((size.mounts as f64 * RANKS_PER_MOUNT).round() as usize).await;
    println!("\nAfter the leader's death, a create in its shard has waited {:.1} s.", pause.as_secs_f64());
    println!("The run has taken {:.1} GB of memory.", peak_memory_bytes() as f64 / 1e9);
}

fn peak_memory_bytes() -> i64 {
    1024 * getrusage(UsageWho::RUSAGE_SELF).unwrap().max_rss()
}

impl Job {
    /// The mounts begin evenly within `spread`.
    async fn import(&self, mounts: &[Arc<SimMount>], tree: &str, spread: Duration) {
        let import = |number, mount: Arc<SimMount>| {
            let path = format!("{}/{tree}", self.shared);
            let delay = spread * number as u32 / mounts.len() as u32;
            async move {
                sleep(delay).await;
                tree::import(&mount, &path).await;
            }
        };
        on_each(mounts, import).await;
    }

    async fn start(&self) {
        let measured = self.cluster.measure(self.import(&self.mounts, "first", Duration::from_secs(1))).await;
        report("job start", &measured, self.mounts.len());
        assert!(measured.busiest_share() <= 2.0 / 3.0);
    }

    async fn idle(&self) {
        let measured = self.cluster.measure(sleep(Duration::from_secs(60))).await;
        report("idle minute", &measured, self.mounts.len());
        // Each mount holds something at two nodes. A leader may move for balance.
        assert!(measured.messages() <= 2 * 65 * self.mounts.len() as u64 + 200);
        let again = self.cluster.measure(self.import(&self.mounts, "first", Duration::from_secs(1))).await;
        report("job start with expired leases", &again, self.mounts.len());
        assert!(again.requests() * 10 <= tree::FILES * self.mounts.len() as u64);
    }

    /// Deletes in the shard that all mounts poll, until the files are freed.
    async fn delete(&self) {
        let writer = &self.writer;
        let count = (self.mounts.len() * DELETES_PER_MOUNT).div_ceil(DELETES_PER_DIRECTORY);
        let made =
            join_all((0..count).map(async |number| writer.mkdir(&format!("{}/{number}", self.private)).await)).await;
        let inodes = writer.meta.totals().await.unwrap().inodes;
        let mut filled = Vec::new();
        for batch in made.chunks(16) {
            let fill = async |parent| (parent, tree::fill(writer, parent, DELETES_PER_DIRECTORY, 0).await);
            filled.extend(join_all(batch.iter().map(|parent| fill(parent.clone().unwrap()))).await);
        }
        let empty = async |(parent, files): (InodeId, Vec<InodeId>)| {
            for (number, file) in files.into_iter().enumerate() {
                // Each change makes the kernel ask for the permissions of the directory again.
                writer.meta.getattr(parent).await.unwrap();
                writer.meta.unlink(parent, &tree::module(number), Some(file)).await.unwrap();
            }
        };
        let delete = async {
            join_all(filled.into_iter().map(empty)).await;
            while writer.meta.totals().await.unwrap().inodes > inodes {
                sleep(Duration::from_secs(1)).await;
            }
        };
        let questions = pando_metrics::SERVER.open_file_questions.get();
        let measured = self.cluster.measure(with_timeout("the deletes", delete)).await;
        let files = count * DELETES_PER_DIRECTORY;
        report(&format!("{files} deletes"), &measured, files);
        assert_eq!(pando_metrics::SERVER.open_file_questions.get(), questions);
    }

    /// Returns how long the fail-over has delayed a change where no mount holds anything.
    async fn start_under_faults(&self) -> Duration {
        let world = &self.cluster.world;
        let (heard, silent) = self.mounts.split_at(self.mounts.len() - self.mounts.len().div_ceil(100));
        self.import(silent, "first", Duration::ZERO).await;
        silent.iter().for_each(|mount| mount.set_silent(true));
        let private = self.writer.stat(&self.private).await.unwrap().inode;
        let leader = self.cluster.leader_of(private).await;
        let mut pause = Duration::ZERO;
        let faults = async {
            sleep(Duration::from_millis(500)).await;
            world.crash(leader);
            let crashed = Instant::now();
            self.writer.create(&format!("{}/probe", self.private)).await.unwrap();
            pause = crashed.elapsed();
            world.split(self.writer.meta.shard(private)).await;
        };
        let start = self.import(heard, "second", Duration::from_secs(4));
        let measured = self.cluster.measure(futures::future::join(start, faults)).await;
        report("job start with a killed leader, a split and silent mounts", &measured, heard.len());
        assert!(pause <= Duration::from_secs(3), "{pause:?}");
        pause
    }

    /// All ranks begin at once, and report at once after a barrier. Each writes a directory.
    async fn checkpoint(&self, count: usize) {
        let mounts = &self.mounts[..count];
        let path = Path::new(&self.checkpoints).join("step-1");
        let joined = Arc::new(std::sync::OnceLock::new());
        let write = |rank: usize, mount| {
            let path = path.clone();
            let joined = joined.clone();
            run_rank(mount, move |files| {
                let own =
                    ranks::join(files, &path, rank as u32, SystemTime::now() - Duration::from_secs(3600)).unwrap();
                let directory = own.directory.join(rank.to_string());
                files.make_directory(&directory).unwrap();
                files.write(&directory.join("weights"), b"weights").unwrap();
                assert_eq!(*joined.get_or_init(|| own.clone()), own);
            })
        };
        let finish = |rank: usize, mount| {
            let path = path.clone();
            let own = joined.get().unwrap().clone();
            run_rank(mount, move |files| _ = ranks::finish(files, &path, &own, rank as u32, count as u32).unwrap())
        };
        let save = async {
            on_each(mounts, write).await;
            on_each(mounts, finish).await;
        };
        report(&format!("checkpoint of {count} ranks"), &self.cluster.measure(save).await, count);
        assert_eq!(self.writer.stat(path.to_str().unwrap()).await.unwrap().size, count as u64 + 1);

        let prune = |_, mount| {
            let directory = PathBuf::from(&self.checkpoints);
            run_rank(mount, move |files| drop(listing::prune(files, &directory, 0).unwrap()))
        };
        report("its pruning by all ranks", &self.cluster.measure(on_each(mounts, prune)).await, count);
        assert_eq!(self.writer.stat(&self.checkpoints).await.unwrap().size, 0);
    }
}
