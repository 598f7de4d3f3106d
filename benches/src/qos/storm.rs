//! Tenant A makes 100 changes a second while tenant B storms; then both storm, with weights.
//!
//! The server runs in this process behind a listener that times A's requests. The load of the
//! first part runs at nice 19, so that it takes no processor from the server.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use pando_client::{Meta, RetryPolicy};
use pando_metaserver::{Config, MetadataServer, Service};
use pando_rpc::{Access, Handler, RpcServer};
use pando_types::caller::Caller;
use pando_types::command::NewNode;
use pando_types::project::{ProjectChange, QosPolicy};
use pando_types::request::{RequestMessage, ResponseMessage};
use pando_types::{Command, FileName, FsError, InodeId};
use tokio::runtime::{Builder, Runtime};

use super::plot::Curve;
use super::{WARM_UP, accuracy, directory, make_tenant, set};
use crate::cluster::{create, rate};
use crate::options::PANDO;
use crate::report::Results;

/// How far A's p99 beside B stays below its p99 alone plus 3 ms.
pub const SPARE: &str = "A's p99: alone + 3 ms - beside B";
pub const QUIET_RATE: &str = "A's rate, QoS on";
pub const WEIGHTS: &str = "weights 3 to 1, accuracy";
pub const TOGETHER: &str = "two storms, against one alone";

const QUIET_INTERVAL: Duration = Duration::from_millis(10);
const QUIET_PREFIX: &str = "quiet-";
const STORM_CALLERS: usize = 64;
/// Weights divide only work that waits, so each storm has more callers than the server starts. A
/// fast server starts about 250.
const WEIGHTED_CALLERS: usize = 512;
/// Two tenants and one take turns this often, so that a slow moment affects only one round.
const WEIGHTED_ROUNDS: u32 = 25;
/// A round takes this part of the time of a measurement.
const ROUND_DIVISOR: u32 = 5;
/// The entries of each of B's listings.
const LISTED: u32 = 100;

/// Passes requests to the server, and notes how long A's take.
#[derive(Default)]
struct Stopwatch {
    service: OnceLock<Arc<Service>>,
    times: Mutex<Vec<Duration>>,
}

impl Handler for Stopwatch {
    async fn handle(&self, caller: Caller, message: RequestMessage) -> ResponseMessage {
        let Some(service) = self.service.get() else {
            return ResponseMessage::new(Err(FsError::unavailable("the server is starting")));
        };
        let command = message.request.envelope().map(|envelope| &envelope.command);
        let is_quiet =
            matches!(command, Some(Command::Create(new)) if new.name.as_bytes().starts_with(QUIET_PREFIX.as_bytes()));
        let arrived = is_quiet.then(Instant::now);
        let answer = service.handle(caller, message).await;
        if let Some(arrived) = arrived {
            self.times.lock().expect("no holder panics").push(arrived.elapsed());
        }
        answer
    }
}

/// A client with a thread at nice 19, and its directory.
struct Team {
    runtime: Runtime,
    meta: Meta,
    root: InodeId,
}

impl Team {
    fn new(address: &str, name: &str) -> Result<Team> {
        // SAFETY: neither call takes a pointer. On Linux, the priority is that of one thread.
        let lower = || _ = unsafe { libc::setpriority(libc::PRIO_PROCESS, libc::gettid() as libc::id_t, 19) };
        let runtime = Builder::new_multi_thread().worker_threads(1).on_thread_start(lower).enable_all().build()?;
        let meta = runtime.block_on(Meta::connect(address, RetryPolicy::default()))?;
        let root = runtime.block_on(directory(&meta, InodeId::ROOT, name))?;
        Ok(Team { runtime, meta, root })
    }
}

fn unique(prefix: &str) -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("{prefix}{:09}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns A's latencies at the server: alone, beside B without QoS, and beside B with it.
pub fn measure(results: &mut Results, folder: &Path, time: Duration) -> Result<Vec<Curve>> {
    let (runtime, stopwatch) = (Runtime::new()?, Arc::new(Stopwatch::default()));
    let listener = runtime.block_on(RpcServer::bind("127.0.0.1:0", Access::Loopback, stopwatch.clone()))?;
    let address = listener.address().to_string();
    std::fs::create_dir(folder.join("objects"))?;
    let mut config = Config::new(folder.join("data"), format!("file://{}", folder.join("objects").display()));
    (config.listen, config.advertise) = ("127.0.0.1:0".into(), Some(address.clone()));
    let server = runtime.block_on(MetadataServer::start(config))?;
    stopwatch.service.get_or_init(|| server.service());

    let (a, b) = (Team::new(&address, "a")?, Team::new(&address, "b")?);
    for _ in 0..LISTED {
        b.runtime.block_on(create(&b.meta, b.root, &unique("listed-"), NewNode::File))?;
    }
    let mut run = |label, b| quiet_run(results, label, &stopwatch, (&a, b), time);
    let off = run("QoS off", Some(&b))?;
    a.runtime.block_on(make_tenant(&a.meta, a.root, "a"))?;
    b.runtime.block_on(make_tenant(&b.meta, b.root, "b"))?;
    let (on, alone) = (run("QoS on", Some(&b))?, run("alone", None)?);
    results.add(SPARE, "us", PANDO, micros(alone.at(0.99)) + 3000.0 - micros(on.at(0.99)));

    runtime.block_on(weights(results, &address, [a.root, b.root], time))?;
    for team in [a, b] {
        team.runtime.block_on(team.meta.close());
    }
    runtime.block_on(async {
        listener.shutdown().await;
        server.shutdown().await
    })?;
    Ok(vec![alone, on, off])
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

fn quiet_run(
    results: &mut Results,
    label: &'static str,
    stopwatch: &Stopwatch,
    (a, b): (&Team, Option<&Team>),
    time: Duration,
) -> Result<Curve> {
    let storming = b.map(|b| b.runtime.spawn(storm(b.meta.clone(), b.root, time)));
    let (seen, elapsed) = a.runtime.block_on(a.runtime.spawn(quiet(a.meta.clone(), a.root, time)))??;
    if let Some(storming) = storming {
        results.add(&format!("B's rate, {label}"), "ops/s", PANDO, a.runtime.block_on(storming)??);
    }
    let at_server = Curve::new(label, std::mem::take(&mut *stopwatch.times.lock().expect("no holder panics")));
    results.add(&format!("A's rate, {label}"), "ops/s", PANDO, seen.len() as f64 / elapsed.max(time).as_secs_f64());
    results.add(&format!("A's p99 at the server, {label}"), "us", PANDO, micros(at_server.at(0.99)));
    results.add(&format!("A's p99 as A sees it, {label}"), "us", PANDO, micros(Curve::new(label, seen).at(0.99)));
    Ok(at_server)
}

/// Starts a create at each interval, whether the last one is answered or not. Returns the time of
/// each from when it was due, and the time of all.
async fn quiet(meta: Meta, root: InodeId, time: Duration) -> Result<(Vec<Duration>, Duration)> {
    let (begun, mut calls) = (Instant::now(), Vec::new());
    let mut ticks = tokio::time::interval(QUIET_INTERVAL);
    for _ in 0..time.div_duration_f64(QUIET_INTERVAL) as usize {
        let (due, meta) = (ticks.tick().await, meta.clone());
        calls.push(tokio::spawn(async move {
            create(&meta, root, &unique(QUIET_PREFIX), NewNode::File).await.map(|_| due.elapsed())
        }));
    }
    let times = futures::future::try_join_all(calls).await?.into_iter().collect::<Result<_>>()?;
    Ok((times, begun.elapsed()))
}

/// Creates, stats, lists and unlinks. Returns operations per second.
async fn storm(meta: Meta, root: InodeId, time: Duration) -> Result<f64> {
    let round = move |_| {
        let (meta, name) = (meta.clone(), unique("storm-"));
        async move {
            let file = create(&meta, root, &name, NewNode::File).await?;
            meta.getattr(file).await?;
            meta.readdir(root, None, true, LISTED).await?;
            meta.unlink(root, &FileName::new(name.as_bytes())?, Some(file)).await?;
            Ok(())
        }
    };
    Ok(4.0 * rate(STORM_CALLERS, time, round).await?)
}

async fn weights(results: &mut Results, address: &str, roots: [InodeId; 2], time: Duration) -> Result<()> {
    let admin = Meta::connect(address, RetryPolicy::default()).await?;
    set(&admin, roots[0], ProjectChange::Qos(QosPolicy { weight: Some(3), ..QosPolicy::default() })).await?;
    let time = time / ROUND_DIVISOR;
    // The same callers in one tenant, before and after, to cancel the effect of a growing state.
    let mut before: f64 = two_storms(address, [roots[0]; 2], time).await?.iter().sum();
    for _ in 0..WEIGHTED_ROUNDS {
        let [heavy, light] = two_storms(address, roots, time).await?;
        let after: f64 = two_storms(address, [roots[0]; 2], time).await?.iter().sum();
        results.add("storm with weight 3", "ops/s", PANDO, heavy);
        results.add("storm with weight 1", "ops/s", PANDO, light);
        results.add(WEIGHTS, "%", PANDO, accuracy(light / (heavy + light), 0.25));
        results.add(TOGETHER, "%", PANDO, 100.0 * (heavy + light) / before.midpoint(after));
        before = after;
    }
    Ok(())
}

/// The creates a second of two clients, each in its directory.
async fn two_storms(address: &str, roots: [InodeId; 2], time: Duration) -> Result<[f64; 2]> {
    let mut storms = Vec::new();
    let counts = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
    for (at, root) in roots.into_iter().enumerate() {
        let meta = Meta::connect(address, RetryPolicy::default()).await?;
        let counts = counts.clone();
        storms.push(tokio::spawn(rate(WEIGHTED_CALLERS, WARM_UP + time, move |_| {
            let (meta, counts) = (meta.clone(), counts.clone());
            async move {
                create(&meta, root, &unique("weighted-"), NewNode::File).await?;
                counts[at].fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
        })));
    }
    tokio::time::sleep(WARM_UP).await;
    counts.iter().for_each(|count| count.store(0, Ordering::Relaxed));
    tokio::time::sleep(time).await;
    let rates = (*counts).each_ref().map(|count| count.load(Ordering::Relaxed) as f64 / time.as_secs_f64());
    for storm in storms {
        storm.await??;
    }
    Ok(rates)
}
