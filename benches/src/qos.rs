//! Measures QoS: a quiet tenant beside a storm, weights, limits, and what projects cost.
//!
//! It runs once, whatever `--reps` says, in about six minutes. Not here: mounts.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use pando_client::Meta;
use pando_types::command::NewNode;
use pando_types::project::{ProjectChange, ProjectId, ProjectState};
use pando_types::{InodeId, SlotId};

use crate::cluster::create;
use crate::options::Options;
use crate::report::Results;

mod limits;
mod overhead;
mod plot;
mod storm;

/// The time of one measurement, divided by the scale.
const TIME: Duration = Duration::from_secs(10);
/// The time before a measurement of a share or a limit, in which the first burst is spent.
const WARM_UP: Duration = Duration::from_secs(1);

/// Each metric with the least figure that it must reach.
pub fn floors() -> Vec<(String, f64)> {
    let fixed = [
        (storm::SPARE, 0.0),
        (storm::QUIET_RATE, 99.0),
        (storm::WEIGHTS, 95.0),
        (storm::TOGETHER, 85.0),
        (overhead::TENANT, 97.0),
        (overhead::QUOTA, 97.0),
    ];
    let fixed = fixed.map(|(metric, least)| (metric.to_owned(), least));
    fixed.into_iter().chain(limits::accuracy_metrics().map(|metric| (metric, 95.0))).collect()
}

pub fn measure(results: &mut Results, options: &Options, work: &Path) -> Result<()> {
    let (folder, time) = (|| tempfile::Builder::new().prefix("qos-").tempdir_in(work), TIME / options.scale as u32);
    let curves = storm::measure(results, folder()?.path(), time)?;
    if let Some(path) = &options.plot {
        std::fs::write(path, plot::svg(&curves))?;
    }
    overhead::measure(results, folder()?.path(), time)?;
    limits::measure(results, folder()?.path(), time)
}

async fn directory(meta: &Meta, parent: InodeId, name: &str) -> Result<InodeId> {
    create(meta, parent, name, NewNode::Directory { slot: SlotId(0) }).await
}

/// Changes a directory's settings, and waits until its tree is counted.
async fn set(meta: &Meta, directory: InodeId, change: ProjectChange) -> Result<()> {
    meta.change_project(directory, change).await?;
    let begun = Instant::now();
    loop {
        let reports = meta.projects_of(directory).await?;
        if reports
            .first()
            .is_some_and(|own| own.id == ProjectId::of(directory) && own.project.state == ProjectState::Ready)
        {
            return Ok(());
        }
        ensure!(begun.elapsed() < Duration::from_secs(60), "a tree is not counted: {reports:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn make_tenant(meta: &Meta, directory: InodeId, name: &str) -> Result<()> {
    set(meta, directory, ProjectChange::Tenant(Some(name.parse().map_err(anyhow::Error::msg)?))).await
}

/// 100 for the wanted figure, 95 for one that is 5 % off.
fn accuracy(got: f64, wanted: f64) -> f64 {
    100.0 - 100.0 * (got / wanted - 1.0).abs()
}
