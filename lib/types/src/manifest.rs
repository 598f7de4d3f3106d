//! The manifest of a checkpoint: the files that it had when it was published.
//!
//! Not here: where it is stored (`client/src/checkpoint/manifest.rs`).

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::format::Format;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointManifest {
    pub files: Vec<ManifestFile>,
    /// False if the checkpoint has further files.
    pub is_complete: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestFile {
    #[serde(with = "serde_bytes")]
    path: Vec<u8>,
    /// `None` if any size is right.
    pub size_bytes: Option<u64>,
}

impl ManifestFile {
    pub fn new(path: &Path, size_bytes: Option<u64>) -> ManifestFile {
        ManifestFile { path: path.as_os_str().as_bytes().to_vec(), size_bytes }
    }

    /// From the checkpoint's directory.
    pub fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    fn is_below_checkpoint(&self) -> bool {
        let has_only_names = self.path().components().all(|part| matches!(part, Component::Normal(_)));
        has_only_names && !self.path.is_empty() && !self.path.contains(&0)
    }
}

impl CheckpointManifest {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(Format::CheckpointManifest.only(), self)
    }

    /// `None` for an incomplete copy, a later version, and a path that leaves the checkpoint.
    pub fn decode(bytes: &[u8]) -> Option<CheckpointManifest> {
        let manifest: CheckpointManifest = codec::decode(Format::CheckpointManifest, bytes).ok()?;
        manifest.files.iter().all(ManifestFile::is_below_checkpoint).then_some(manifest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(path: &str) -> CheckpointManifest {
        CheckpointManifest { files: vec![ManifestFile::new(Path::new(path), Some(7))], is_complete: true }
    }

    #[test]
    fn manifest_keeps_its_bytes_and_names_only_files_of_its_checkpoint() {
        let golden = Format::CheckpointManifest.only().golden;
        assert_eq!(manifest("a/b").encode(), golden);
        assert_eq!(CheckpointManifest::decode(golden), Some(manifest("a/b")));
        assert_eq!(CheckpointManifest::decode(&golden[..4]), None);
        for path in ["", "/a", "a/../..", "a\0"] {
            assert_eq!(CheckpointManifest::decode(&manifest(path).encode()), None, "{path:?}");
        }
    }
}
