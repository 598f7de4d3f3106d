//! `pando clone SOURCE TARGET`: a copy that shares the stored bytes and appears atomically.

use std::fs;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::Ordering;

use anyhow::{Context, bail, ensure};
use pando_client::{CloneProgress, FileName, Others};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::limits::PROGRESS_INTERVAL;
use crate::place::{Place, SNAPSHOTS, absolute, must_be_writable};
use crate::progress::Progress;
use crate::scratch::Scratch;
use crate::tls::Certificates;
use crate::{human, output};

/// Copy a file or a tree without copying its data; both can be changed independently
#[derive(Debug, clap::Args)]
pub struct Clone {
    /// File or directory to copy, in a mount or in a snapshot
    source: PathBuf,
    /// Path of the copy; it must not exist
    target: PathBuf,
    #[command(flatten)]
    certificates: Certificates,
}

pub async fn run(args: &Clone, as_json: bool) -> anyhow::Result<ExitCode> {
    to(&args.source, &args.target, &args.certificates, as_json).await
}

/// Makes the copy, and tells of it.
pub async fn to(source: &Path, target: &Path, certificates: &Certificates, as_json: bool) -> anyhow::Result<ExitCode> {
    let (source, target) = (absolute(source)?, absolute(target)?);
    ensure!(
        source.file_name().is_none_or(|name| name != SNAPSHOTS),
        "{} has snapshots in it; name one of them",
        source.display()
    );
    ensure!(fs::symlink_metadata(&target).is_err(), "{} exists already; name another path", target.display());
    let above = target.parent().with_context(|| format!("{} cannot be made", target.display()))?;
    // Before anything is made: who may do this, and whether both are in one file system.
    let from = Place::find(&source, certificates).await?;
    from.at(above).await?;
    must_be_writable(above)?;
    let mut scratch = Scratch::within(above)?;
    // What is changed while it is copied is copied as it is now.
    let is_past = source.iter().any(|name| name == SNAPSHOTS);
    let source = if is_past { source } else { scratch.snapshot(&source)? };
    let progress = CloneProgress::default();
    let made = watched(&progress, "nothing is left of it", async {
        let (original, name) = (from.at(&source).await?, FileName::new(scratch.whole().as_bytes())?);
        let here = scratch.inode(&from).await?;
        let cloned = from.meta.clone_trees(vec![(original, name)], here, Others::Apart, &progress);
        cloned.await.context("cannot clone it")
    });
    let made = made.await;
    from.meta.close().await;
    made?;
    scratch.publish(&target)?;
    let (files, directories) = (progress.files.load(Ordering::Relaxed), progress.directories.load(Ordering::Relaxed));
    let text = format!("{} is there: {}", target.display(), counts(&progress));
    let json = output::with_name(json!({ "files": files, "directories": directories }), "path", &target);
    output::print(as_json, &json, &text)?;
    Ok(ExitCode::SUCCESS)
}

/// Lets a person see how far a clone is, and ends it when the process is told to end. `left`: what
/// there is of it then.
pub async fn watched<T>(
    progress: &CloneProgress,
    left: &str,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL / 4);
    let mut shown = Progress::start();
    tokio::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            _ = interrupt.recv() => bail!("interrupted; {left}"),
            _ = terminate.recv() => bail!("told to end; {left}"),
            _ = ticks.tick() => shown.tick(|seconds| {
                let rate = progress.files.load(Ordering::Relaxed) as f64 / seconds;
                format!("so far {}, {rate:.0} files/s", counts(progress))
            }),
        }
    }
}

fn counts(progress: &CloneProgress) -> String {
    let directories = human::count_as(progress.directories.load(Ordering::Relaxed), "directory", "directories");
    format!("{}, {directories}", human::count(progress.files.load(Ordering::Relaxed), "file"))
}
