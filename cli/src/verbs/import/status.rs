//! `pando import status DIR`: says which files and snapshots depend on which buckets.

use std::path::PathBuf;
use std::process::ExitCode;

use pando_workflows::import::retirement::{
    BucketDependents, DependentAmount, DependentFile, SourceBucket, TreeDependencies, dependencies,
};
use serde_json::{Value, json};

use crate::cluster::location::MetaFlag;
use crate::cluster::mount_relay::certificates_for;
use crate::output::progress::ProgressLine;
use crate::output::{self, Text, escape, human, size, with_name};
use crate::tls::TlsFlag;

/// Show the files and snapshots that depend on imported buckets; exits with 0 only if none does
#[derive(Debug, clap::Args)]
pub struct ImportStatusArgs {
    /// A directory in a mount
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Also list each file outside the snapshots, with its object
    #[arg(long, env = "PANDO_IMPORT_FILES")]
    files: bool,
    #[command(flatten)]
    meta: MetaFlag,
    #[command(flatten)]
    certificates: TlsFlag,
}

pub async fn run(args: &ImportStatusArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let directory = args.meta.in_mount(&args.directory)?;
    let tls = certificates_for(&directory, &args.certificates).read()?;
    let mut progress = ProgressLine::start();
    let mut count = 0u64;
    let mut files = Vec::new();
    let on_file = |file: &DependentFile| {
        count += 1;
        if !args.files {
            progress.tick(|_| format!("so far {}", human::count(count, "file")));
        } else if as_json {
            files.push(with_name(json!({ "objects": objects_of(file) }), "path", &file.path));
        } else {
            // The last print reports a failure of stdout.
            let line = format!("{}  {}", escape::name(&file.path), objects_of(file).join(" "));
            output::print(false, &Value::Null, &line).ok();
        }
    };
    let found = dependencies(&directory, tls.as_ref(), on_file).await?;
    drop(progress);
    let is_independent = found.is_complete && found.buckets.is_empty();
    let buckets: Vec<Value> = found.buckets.iter().map(|(bucket, dependents)| to_json(bucket, dependents)).collect();
    let mut json = json!({ "independent": is_independent, "complete": found.is_complete, "buckets": buckets });
    if args.files {
        json["files"] = files.into();
    }
    output::print(as_json, &json, describe(&found, &escape::shell(&directory)))?;
    Ok(if is_independent { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn objects_of(file: &DependentFile) -> Vec<String> {
    file.objects.iter().map(|(object, _)| format!("s3://{}/{}", object.bucket.name, object.key)).collect()
}

fn to_json(bucket: &SourceBucket, dependents: &BucketDependents) -> Value {
    let mut snapshots = Vec::new();
    for (path, amount) in &dependents.snapshots {
        snapshots.push(with_name(json!({ "files": amount.files, "bytes": amount.bytes }), "path", path));
    }
    json!({
        "bucket": bucket.name, "endpoint": bucket.endpoint,
        "files": dependents.live.files, "bytes": dependents.live.bytes, "snapshots": snapshots,
    })
}

fn describe(found: &TreeDependencies, directory: &str) -> Text {
    let show =
        |amount: &DependentAmount| format!("{}, {}", human::count(amount.files, "file"), size::show(amount.bytes));
    let mut text = Text::default();
    for (bucket, dependents) in &found.buckets {
        let service = bucket.endpoint.as_deref().unwrap_or("AWS");
        text.push(&format!("s3://{} at {service}: {}", bucket.name, show(&dependents.live)));
        for (path, amount) in &dependents.snapshots {
            text.push(&format!("  snapshot {}: {}", escape::name(path), show(amount)));
        }
    }
    if found.buckets.values().any(|dependents| dependents.live.files > 0) {
        text.push("`pando import copy` copies the files in, unless they are in a snapshot");
    }
    if found.buckets.values().any(|dependents| !dependents.snapshots.is_empty()) {
        text.push("a snapshot depends on its bucket until it is deleted");
    }
    if !found.is_complete {
        text.push("directories kept changing, so files may be missing here; try again, or give a new snapshot as DIR");
    } else if found.buckets.is_empty() {
        text.push(&format!("nothing in {directory} depends on a bucket"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_search_never_says_that_nothing_depends() {
        let text = |is_complete| describe(&TreeDependencies { is_complete, ..TreeDependencies::default() }, "d");
        assert!(text(true).as_str().contains("nothing"));
        assert!(!text(false).as_str().contains("nothing"));
    }
}
