//! Checks how a volume is to be used.

use tonic::Status;

use crate::messages::{ACCESS_MODES, ACCESS_MULTI_NODE_READER_ONLY, ACCESS_SINGLE_NODE_READER_ONLY, VolumeCapability};
use crate::mount_spec::{MountOptions, parse_options};

/// Kubernetes adds keys with these prefixes to parameters and to the attributes of volumes.
const KUBERNETES_PREFIXES: [&str; 2] = ["csi.storage.k8s.io/", "storage.kubernetes.io/"];

pub(crate) struct VolumeUse {
    pub is_read_only: bool,
    pub options: MountOptions,
}

pub(crate) fn check(capability: &VolumeCapability) -> Result<VolumeUse, Status> {
    let Some(mount) = capability.mount.as_ref().filter(|_| capability.block.is_none()) else {
        return Err(Status::invalid_argument("Pando has no block volumes; use volumeMode Filesystem"));
    };
    if !["", "pando"].contains(&mount.fs_type.as_str()) {
        return Err(Status::invalid_argument(format!("a volume is not of the type {:?}; leave it out", mount.fs_type)));
    }
    let mode = capability.access_mode.as_ref().map(|mode| mode.value).filter(|mode| ACCESS_MODES.contains(mode));
    let mode = mode.ok_or_else(|| Status::invalid_argument("the access mode is missing"))?;
    let is_read_only = [ACCESS_SINGLE_NODE_READER_ONLY, ACCESS_MULTI_NODE_READER_ONLY].contains(&mode);
    let options = parse_options(&mount.mount_flags).map_err(Status::invalid_argument)?;
    Ok(VolumeUse { is_read_only, options })
}

/// Refuses an unknown key. A misspelt `tenant` would otherwise give a volume outside the tenant.
pub(crate) fn check_keys<'a>(
    kind: &str,
    keys: impl IntoIterator<Item = &'a String>,
    known: &[&str],
) -> Result<(), Status> {
    let is_known = |key: &str| known.contains(&key) || KUBERNETES_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
    let Some(unknown) = keys.into_iter().find(|key| !is_known(key)) else { return Ok(()) };
    let advice = if known.is_empty() { "leave it out".into() } else { format!("use {}", known.join(", ")) };
    Err(Status::invalid_argument(format!("there is no {kind} {unknown:?}; {advice}")))
}
