//! Gives the cluster the backup keys of this node's configuration, if they have changed.
//!
//! The file SETTINGS has the last value that this node was started with, for each key.
//! Invariant: a start with an unchanged configuration changes no setting of the cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use pando_tasks::{WorkerKind, run_blocking};
use pando_types::backup_settings::{BackupChange, BackupKeep, BackupSettings};
use pando_types::request::{ConfigureBackup, ReadShardMap};
use pando_types::{Format, FsError, ShardId, codec};
use tracing::warn;

use super::config::Config;
use super::small_file;
use crate::backup::requests::configure;
use crate::backup_store::BackupScope;
use crate::node::LocalNode;

const NAME: &str = "SETTINGS";
/// How often a node looks whether its cluster can take the settings.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The backup keys of a node's configuration.
#[derive(Debug, Clone, Default)]
pub struct BackupKeys {
    pub configured: BackupChange,
    /// The data directory. Without one, each start counts as a change of all keys.
    pub data: Option<PathBuf>,
}

impl BackupKeys {
    pub(super) fn of(config: &Config) -> BackupKeys {
        BackupKeys { configured: config.backup.clone(), data: Some(config.data.clone()) }
    }

    /// The keys that differ from those of earlier starts. `None` if those are not known.
    pub(super) fn changed(&self) -> Option<BackupChange> {
        let Some(data) = &self.data else { return Some(self.configured.clone()) };
        read(data).map(|last| without(&self.configured, &last))
    }

    /// Returns when the cluster has taken the settings.
    pub(super) async fn announce(&self, node: &Arc<LocalNode>) {
        // A cluster whose level has no backup is not at fault.
        while self.configured != BackupChange::default() && BackupScope::of(&node.cluster).is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        node.supervisor().worker(WorkerKind::BackupSettings).retry(|| self.send(node)).await;
        if let Some(data) = &self.data
            && let Err(error) = run_blocking(|| remember(data, &self.configured))
        {
            warn!(%error, "cannot write the file {NAME}, so the next start may apply the backup keys again");
        }
    }

    async fn send(&self, node: &LocalNode) -> Result<(), FsError> {
        if self.configured == BackupChange::default() {
            return Ok(());
        }
        let is_leader = node.leader(ShardId(0)).is_ok();
        let mut settings = if is_leader {
            *node.cluster.map()?.backup.clone()
        } else {
            *node.ask_shard(ShardId(0), ReadShardMap).await?.backup
        };
        let change = self.changed().unwrap_or_else(|| harmless(&self.configured, &settings));
        settings.apply(&change);
        if settings.clone().apply(&self.configured) {
            warn!("the cluster keeps its backup settings, not this node's; `pando cluster set` shows and changes them");
        }
        match change {
            change if change == BackupChange::default() => Ok(()),
            change if is_leader => configure(node, change).await,
            change => node.ask_shard(ShardId(0), ConfigureBackup { change }).await,
        }
    }
}

/// Lets all keys of the node that founds a cluster count as changed.
pub(super) fn begin(data: &Path) -> io::Result<()> {
    remember(data, &BackupChange::default())
}

fn without(keys: &BackupChange, last: &BackupChange) -> BackupChange {
    BackupChange {
        keep: keys.keep.filter(|_| keys.keep != last.keep),
        store: keys.store.clone().filter(|_| keys.store != last.store),
        scrub_rate: keys.scrub_rate.filter(|_| keys.scrub_rate != last.scrub_rate),
    }
}

/// For a node that is new, restored or just upgraded. Its keys may be older than the cluster's
/// settings, so they replace only defaults, and shorten no keep time. They never change the store,
/// which would give up its restore points.
fn harmless(keys: &BackupChange, settings: &BackupSettings) -> BackupChange {
    let is_longer = |keep: &BackupKeep| settings.keep == BackupKeep::Default && keep.time() >= settings.keep.time();
    BackupChange {
        keep: keys.keep.filter(is_longer),
        store: None,
        scrub_rate: keys.scrub_rate.filter(|_| settings.scrub_rate == 0),
    }
}

/// A damaged file counts as none.
fn read(data: &Path) -> Option<BackupChange> {
    codec::decode(Format::SettingsFile, &fs::read(data.join(NAME)).ok()?).ok()
}

/// Keeps the values of absent keys, since commands with `--data` start the server without any.
fn remember(data: &Path, keys: &BackupChange) -> io::Result<()> {
    let last = read(data);
    let BackupChange { keep, store, scrub_rate } = last.clone().unwrap_or_default();
    let merged = BackupChange {
        keep: keys.keep.or(keep),
        store: keys.store.clone().or(store),
        scrub_rate: keys.scrub_rate.or(scrub_rate),
    };
    if last.as_ref() == Some(&merged) {
        return Ok(());
    }
    small_file::replace(&data.join(NAME), &codec::encode(Format::SettingsFile.only(), &merged))
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: BackupKeep = BackupKeep::Seconds(7 * 86_400);

    fn keep(keep: BackupKeep) -> BackupChange {
        BackupChange { keep: Some(keep), ..BackupChange::default() }
    }

    #[test]
    fn key_counts_once_for_each_new_value() {
        let data = tempfile::tempdir().unwrap();
        let start = |configured: BackupChange| {
            let changed = BackupKeys { configured: configured.clone(), data: Some(data.path().into()) }.changed();
            remember(data.path(), &configured).unwrap();
            changed
        };
        let nothing = Some(BackupChange::default());
        assert_eq!(start(keep(WEEK)), None);
        assert_eq!(start(keep(BackupKeep::Off)), Some(keep(BackupKeep::Off)));
        assert_eq!(start(BackupChange::default()), nothing);
        assert_eq!(start(keep(BackupKeep::Off)), nothing);
        assert_eq!(fs::read(data.path().join(NAME)).unwrap(), Format::SettingsFile.only().golden);
    }

    #[test]
    fn keys_of_unknown_age_replace_only_defaults_and_shorten_nothing() {
        let applied = |key, present| harmless(&keep(key), &BackupSettings { keep: present, ..Default::default() }).keep;
        assert_eq!(applied(WEEK, BackupKeep::Default), Some(WEEK));
        assert_eq!(applied(BackupKeep::Off, BackupKeep::Default), None);
        assert_eq!(applied(BackupKeep::Seconds(60), BackupKeep::Default), None);
        assert_eq!(applied(BackupKeep::Default, WEEK), None);
        assert_eq!(applied(WEEK, BackupKeep::Off), None);
    }
}
