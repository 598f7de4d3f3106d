//! Records the damage of the copies that a clone or a restore is about to publish.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use pando_client::unnoted;
use pando_types::{FeatureLevel, FsError, InodeId};

use crate::attributes;
use crate::error::{PathContext, Result};
use crate::file_walk::search_tree;
use crate::mount_path::MountPath;

const ACTION: &str = "record the damaged copies in";

/// `copies` are those whose originals were damaged in the snapshot. An original may also have been
/// staged then, and be lost now. So while the cluster knows of such a loss, `top` is searched.
pub(crate) async fn find(mount: &MountPath, top: &Path, mut copies: Vec<InodeId>) -> Result<Vec<InodeId>> {
    if has_lost_staged_data(mount).await.context(ACTION, &mount.path)? {
        for file in unreadable_files(top).context("check", top)? {
            copies.push(mount.inode_at(&file).await?);
        }
    }
    copies.sort_unstable();
    copies.dedup();
    Ok(copies)
}

/// From here on, only an unpublished name lets the copies, or a tree with them, be renamed.
pub(crate) async fn mark(mount: &MountPath, copies: &[InodeId]) -> Result<()> {
    mount.meta.mark_damaged_copies(copies).await.context(ACTION, &mount.path)
}

async fn has_lost_staged_data(mount: &MountPath) -> std::result::Result<bool, FsError> {
    if mount.meta.level() < FeatureLevel::DAMAGE {
        return Ok(false);
    }
    let unstored = mount.meta.unstored_sessions().await?;
    Ok(!unstored.is_empty() && unstored.len() > mount.meta.staged().await?.len())
}

fn unreadable_files(top: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut failure = None;
    if !fs::symlink_metadata(top)?.is_symlink() {
        search_tree(top, &mut |path| {
            match unnoted::open(&path).and_then(|file| attributes::staged(&file)) {
                Ok(bytes) if bytes.lost > 0 => files.push(path),
                Err(error) if error.kind() != ErrorKind::NotFound => failure = Some(error),
                _ => {}
            }
            failure.is_none()
        })?;
    }
    failure.map_or(Ok(files), Err)
}
