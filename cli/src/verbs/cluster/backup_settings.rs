//! The part of `pando cluster set` that concerns the backup and the scrub.

use pando_client::backup_settings::{BackupChange, BackupKeep, BackupSettings};
use serde_json::{Value, json};

use crate::backup_flags;
use crate::output::{human, size};

#[derive(Debug, clap::Args)]
pub(super) struct BackupFlags {
    /// How far back the cluster can be restored, like 12h; `off` deletes the backup; `default` is
    /// one hour, which `pando gc` may shorten [initially: default]
    #[arg(long, value_name = "TIME", value_parser = backup_flags::parse_keep)]
    backup_keep: Option<BackupKeep>,
    /// Another store for the backup, or `default` for the object store; a change gives up all
    /// restore points [initially: default]
    #[arg(long, value_name = "URL")]
    backup_store: Option<String>,
    /// Endpoint of --backup-store, if it is S3-compatible
    #[arg(long, value_name = "URL")]
    backup_s3_endpoint: Option<String>,
    /// Bytes per second that each node reads from the store to find damaged data, or `off`
    /// [initially: off]
    #[arg(long, value_name = "RATE", value_parser = backup_flags::parse_scrub_rate, env = "PANDO_CLUSTER_SCRUB_RATE")]
    scrub_rate: Option<u64>,
}

impl BackupFlags {
    pub fn change(&self) -> anyhow::Result<BackupChange> {
        let store = backup_flags::store(self.backup_store.as_deref(), self.backup_s3_endpoint.clone())?;
        Ok(BackupChange { keep: self.backup_keep, store, scrub_rate: self.scrub_rate })
    }
}

/// Says which restore points a change gives up.
pub(super) fn cost(before: &BackupSettings, after: &BackupSettings) -> Option<String> {
    match after.keep {
        _ if before.keep == BackupKeep::Off => None,
        BackupKeep::Off => Some("all restore points are deleted".into()),
        _ if before.store != after.store => Some("the restore points in the former store are given up".into()),
        keep if keep.time() < before.keep.time() => {
            Some(format!("restore points that are older than {} are deleted", human::span(keep.time().as_secs())))
        }
        _ => None,
    }
}

pub(super) fn rows(settings: &BackupSettings) -> [(&'static str, String); 3] {
    let keep = match settings.keep {
        BackupKeep::Default => "default".into(),
        BackupKeep::Seconds(seconds) => human::span(seconds.into()),
        BackupKeep::Off => "off".into(),
    };
    let scrub_rate = match settings.scrub_rate {
        0 => "off".into(),
        rate => format!("{}/s", size::show(rate)),
    };
    let store = settings.store.as_ref().map_or("default".into(), |store| store.url.clone());
    [("backup-keep", keep), ("backup-store", store), ("scrub-rate", scrub_rate)]
}

pub(super) fn add_keys(settings: &BackupSettings, value: &mut Value) {
    value["backup_keep_seconds"] = json!(settings.keep.time().as_secs());
    value["backup_store"] = json!(settings.store.as_ref().map(|store| &store.url));
    value["scrub_rate"] = json!(settings.scrub_rate);
}
