//! `pando backup list|verify|restore|extract`: the verbs that read a backup in its store.

use std::cell::RefCell;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use pando_client::backup::RestorePoint;
use pando_client::backup_settings::StoreAddress;
use pando_client::meta::checks::ReportedFile;
use pando_client::{Client, ClientConfig, Meta, RetryPolicy, Timestamp};
use pando_metaserver::restore::{
    LaterRevocations, PointReader, RebuiltPoint, RestorePurpose, RestoreRequest, RestoreStep, StoredBackup,
    is_abandoned,
};
use pando_process::signals;
use pando_workflows::extract::{self, ExtractTarget, ExtractedTree};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::source::{ClusterIdFlag, SourceArgs, open_with_token_file};
use crate::data_directory::DataDirectory;
use crate::output::human::{self, count};
use crate::output::progress::ProgressLine;
use crate::output::{self, Text, escape, reported_files, time};
use crate::verbs::clone;

const SCRATCH_PREFIX: &str = "pando-backup-";
/// The search for the names of lost files reads all extents of their slots.
const NAMING_TIME_MAX: Duration = Duration::from_secs(86_400);

#[derive(Debug, clap::Subcommand)]
pub enum StoredVerb {
    /// List the restore points
    List(SourceArgs),
    /// Try a restore in a temporary directory, without changing the store or the cluster
    Verify(PointArgs),
    /// Copy one directory or file from a restore point into the running cluster, or elsewhere
    Extract(ExtractArgs),
    /// Restore the whole cluster into one node's data directory, after all nodes are lost
    ///
    /// The old nodes can never start again. No object is deleted before `pando backup accept`, so
    /// you can restore another point until then.
    Restore(RestoreArgs),
}

#[derive(Debug, clap::Args)]
struct PointFlags {
    /// Use the last restore point up to this time, like 2026-01-31T12:00:00Z or "10m ago" [default:
    /// the newest]
    #[arg(long, value_name = "TIME", value_parser = time::parse_moment, env = "PANDO_BACKUP_AT")]
    at: Option<Timestamp>,
    /// Store with the file data, if the data was moved without the backup
    #[arg(long, value_name = "URL", env = "PANDO_RESTORE_OBJECT_STORE")]
    object_store: Option<String>,
    /// Endpoint of --object-store, if it is S3-compatible
    #[arg(long, value_name = "URL", requires = "object_store", env = "PANDO_RESTORE_OBJECT_STORE_ENDPOINT")]
    object_store_endpoint: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct PointArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    point: PointFlags,
    /// Local directory with free space for a temporary copy of all metadata [default: $TMPDIR or
    /// /tmp]
    #[arg(long, value_name = "DIR", env = "PANDO_BACKUP_SCRATCH")]
    scratch: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct ExtractArgs {
    /// What to copy, from the root of the file system, like /team/run-7
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Path of the copy; if no cluster is given, the mount of this path selects it
    #[arg(value_name = "TARGET")]
    target: PathBuf,
    #[command(flatten)]
    read: PointArgs,
}

#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// The store with the backup: s3://BUCKET[/PREFIX], the same with gs:// or az://, or
    /// file:///DIRECTORY
    #[arg(value_name = "URL")]
    url: String,
    /// File with the cluster's token
    #[arg(long, value_name = "FILE", env = "PANDO_TOKEN_FILE")]
    token_file: PathBuf,
    /// New or empty directory for the metadata
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: PathBuf,
    /// Endpoint of the store with the backup, if it is S3-compatible
    #[arg(long, value_name = "URL", env = "PANDO_RESTORE_S3_ENDPOINT")]
    s3_endpoint: Option<String>,
    #[command(flatten)]
    cluster_id: ClusterIdFlag,
    #[command(flatten)]
    point: PointFlags,
}

/// The exit code is 1 if a file lacks bytes.
pub async fn run(verb: &StoredVerb, as_json: bool) -> anyhow::Result<ExitCode> {
    let is_whole = match verb {
        StoredVerb::List(source) => list(source, as_json).await.map(|()| true),
        StoredVerb::Verify(args) => unless_interrupted(verify(args, as_json)).await,
        StoredVerb::Extract(args) => extract(args, as_json).await,
        StoredVerb::Restore(args) => unless_interrupted(restore(args, as_json)).await,
    };
    Ok(ExitCode::from(u8::from(!is_whole?)))
}

/// Drops the work at a signal, which removes its directories.
async fn unless_interrupted<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::select! {
        biased;
        () = signals::interrupted() => bail!("interrupted; run it again to start over"),
        done = Box::pin(work) => done,
    }
}

async fn list(source: &SourceArgs, as_json: bool) -> anyhow::Result<()> {
    let backup = source.open(None).await?;
    let mut rows = vec![["TIME", "AGE", "RESTORED"].map(String::from)];
    let mut points = Vec::new();
    for point in &backup.points {
        let began = Timestamp(point.incarnation.0.cast_signed());
        let restored = (began.0 > 0).then(|| human::timestamp(began));
        points.push(json!({ "time": point.date(), "restored": restored }));
        rows.push([point.date(), human::span(human::age_seconds(point.time)), restored.unwrap_or("-".into())]);
    }
    output::print(as_json, &json!({ "cluster": backup.cluster, "points": points }), output::columns(&rows))
}

async fn verify(args: &PointArgs, as_json: bool) -> anyhow::Result<bool> {
    let backup = args.source.open(None).await?;
    let scratch = args.scratch()?;
    let (point, rebuilt) = args.point.rebuild(&backup, scratch.path(), RestorePurpose::Verify).await?;
    let lost = lost_files(&rebuilt).await?;
    let (json, mut text) = describe(&backup, point, &rebuilt, &lost);
    text.push(if lost.is_empty() { "it can be restored whole" } else { "it can be restored, but files lack bytes" });
    output::print(as_json, &json, text)?;
    Ok(lost.is_empty())
}

async fn restore(args: &RestoreArgs, as_json: bool) -> anyhow::Result<bool> {
    let address = StoreAddress { url: args.url.clone(), s3_endpoint: args.s3_endpoint.clone() };
    let backup = open_with_token_file(&address, &args.token_file, args.cluster_id.id.as_deref()).await?;
    let data = DataDirectory::at(Some(&args.data))?;
    // The directory of `pando up` has its store beside the metadata.
    let meta = if data.objects().is_dir() { data.meta() } else { data.path().to_owned() };
    let (point, rebuilt) = args.point.rebuild(&backup, &meta, RestorePurpose::Replace).await?;
    let lost = lost_files(&rebuilt).await?;
    let (mut json, mut text) = describe(&backup, point, &rebuilt, &lost);
    describe_revocations(&rebuilt.revocations, &mut json, &mut text);
    let node = rebuilt.take_over().await?;
    json["node"] = node.0.into();
    text.push(&format!(
        "it is restored as node {node}; start a server with --data {}, mount again, look at the files, and run \
         `pando backup accept`",
        escape::shell(data.path())
    ));
    output::print(as_json, &json, text)?;
    Ok(lost.is_empty())
}

fn describe_revocations(later: &LaterRevocations, json: &mut Value, text: &mut Text) {
    let certificates = Vec::from_iter(later.certificates.iter().map(ToString::to_string));
    let keys = Vec::from_iter(later.access_keys.iter().map(ToString::to_string));
    for (kind, ids) in [("certificate", &certificates), ("S3 key", &keys)] {
        ids.iter().for_each(|id| text.push(&format!("the {kind} {id} was revoked later, and stays revoked")));
    }
    if later.is_unknown {
        text.push(
            "the last restore point is damaged, so revoke again the certificates and S3 keys revoked since this one",
        );
    }
    json["revoked_later"] = json!({ "certificates": certificates, "s3_keys": keys, "known": !later.is_unknown });
}

async fn extract(args: &ExtractArgs, as_json: bool) -> anyhow::Result<bool> {
    let PointArgs { source, point: flags, .. } = &args.read;
    let absolute = std::path::absolute(&args.target).context("the target is not a path")?;
    let backup = source.open(absolute.parent()).await?;
    let _pinned = source.pin(&backup, absolute.parent()).await?;
    let target = ExtractTarget::prepare(&args.target)?;
    let scratch = args.read.scratch()?;
    let (point, rebuilt) = unless_interrupted(flags.rebuild(&backup, scratch.path(), RestorePurpose::Read)).await?;
    let copied = read_point(&rebuilt, async |address| {
        let client = Client::connect(address, ClientConfig::default()).await.map_err(|error| anyhow!(error.detail))?;
        let copied = extract::extract(&client, &args.path, &target, clone::watch()).await?;
        client.close().await?;
        Ok(copied)
    });
    let ExtractedTree { path, counts, lost, damaged } = copied.await?;
    let mut text: Text =
        lost.iter().map(|file| format!("the store lacks bytes of {}, so it is left out", escape::name(file))).collect();
    for file in &damaged {
        text.push(&format!("{} had lost data before this point, so its copy is incomplete", escape::name(file)));
    }
    text.push(&format!("copied to {} from {}: {}", escape::name(&path), point.date(), clone::describe(counts)));
    let json = json!({
        "time": point.date(),
        "files": counts.files,
        "directories": counts.directories,
        "lost_files": with_paths(&lost),
        "damaged_files": with_paths(&damaged),
    });
    output::print(as_json, &output::with_name(json, "path", &path), text)?;
    Ok(lost.is_empty() && damaged.is_empty())
}

fn with_paths(files: &[PathBuf]) -> Vec<serde_json::Value> {
    files.iter().map(|file| output::with_name(json!({}), "path", file)).collect()
}

impl PointArgs {
    fn scratch(&self) -> anyhow::Result<TempDir> {
        let parent = self.scratch.clone().unwrap_or_else(std::env::temp_dir);
        for entry in std::fs::read_dir(&parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(SCRATCH_PREFIX) && is_abandoned(&entry.path()) {
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
        let made = tempfile::Builder::new()
            .prefix(SCRATCH_PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(&parent);
        made.map_err(|error| {
            anyhow!(
                "cannot write to {} ({}); name an existing directory with --scratch",
                parent.display(),
                error.kind()
            )
        })
    }
}

impl PointFlags {
    async fn rebuild(
        &self,
        backup: &StoredBackup,
        data: &Path,
        purpose: RestorePurpose,
    ) -> anyhow::Result<(RestorePoint, RebuiltPoint)> {
        let point = backup.choose(self.at)?;
        let object_store =
            self.object_store.clone().map(|url| StoreAddress { url, s3_endpoint: self.object_store_endpoint.clone() });
        let request = RestoreRequest { point, data: data.into(), object_store, purpose };
        let progress = RefCell::new(ProgressLine::start());
        Ok((point, RebuiltPoint::build(backup, &request, &|step| show_step(&mut progress.borrow_mut(), step)).await?))
    }
}

fn show_step(progress: &mut ProgressLine, step: RestoreStep) {
    match step {
        RestoreStep::Watching(time) => output::report(&output::nodes::watch_notice(time)),
        RestoreStep::Reading { done, total } => {
            progress.tick(|_| format!("read {done} of the backup's {total} objects"))
        }
        RestoreStep::Checking => progress.tick(|_| "checking the metadata".into()),
        RestoreStep::Listing { objects } => {
            progress.tick(|_| format!("found {} in the store", count(objects, "segment")))
        }
    }
}

/// Runs `read` with the address of a temporary server on the point.
async fn read_point<T>(rebuilt: &RebuiltPoint, read: impl AsyncFnOnce(&str) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let reader = PointReader::start(rebuilt).await?;
    let result = read(&reader.address()).await;
    reader.shutdown().await?;
    result
}

/// Also shows that a server starts on the point.
async fn lost_files(rebuilt: &RebuiltPoint) -> anyhow::Result<Vec<ReportedFile>> {
    read_point(rebuilt, async |address| {
        let meta = Meta::connect(address, RetryPolicy::default()).await?;
        let files = meta.files_of_segments(&rebuilt.lost_segments, Instant::now() + NAMING_TIME_MAX).await;
        meta.close().await;
        Ok(files?)
    })
    .await
}

fn describe(
    backup: &StoredBackup,
    point: RestorePoint,
    rebuilt: &RebuiltPoint,
    lost: &[ReportedFile],
) -> (Value, Text) {
    let json = json!({
        "cluster": backup.cluster,
        "time": point.date(),
        "object_store": rebuilt.object_store.url,
        "inodes": rebuilt.inodes,
        "shards": rebuilt.shards,
        "lost_files": reported_files::as_json(lost),
    });
    let mut text: Text =
        lost.iter().flat_map(reported_files::names).map(|name| format!("the store lacks bytes of {name}")).collect();
    let size = format!("{} in {}", count(rebuilt.inodes, "inode"), count(rebuilt.shards, "shard"));
    text.push(&format!(
        "the restore point {} is {} old, and has {size}",
        point.date(),
        human::span(human::age_seconds(point.time))
    ));
    (json, text)
}
