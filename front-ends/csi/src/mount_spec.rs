//! What makes one mount of a node differ from another: tenant, certificate and options.
//!
//! Invariants: no option names a path of the node. Processes of different versions exchange a
//! [`MountSpec`], so its fields keep their names.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use pando_types::project::TenantName;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// Options that are a flag of `pando mount` without a value.
const SWITCHES: [&str; 8] = [
    "async_close",
    "async_names",
    "cache_take_only",
    "http_allow_remote",
    "no_cache",
    "no_lineage",
    "no_passthrough",
    "sync_names",
];
/// Options that are a flag of `pando mount` with a value.
const SETTINGS: [&str; 10] = [
    "cache_group",
    "cache_memory",
    "http",
    "local_cache_size",
    "memory_max",
    "outage_timeout",
    "slow_operation",
    "staged_copies",
    "staged_copy_rate",
    "staging_size",
];
/// Options without a value that [`MountSpec::flags`] translates.
const TRANSLATED: [&str; 5] = ["local_cache", "noexec", "ro", "staged", "staging"];
/// Options that describe every mount of a node.
const IMPLIED: [&str; 6] = ["defaults", "noatime", "nodev", "nosuid", "relatime", "rw"];
/// Of the digest in a key: enough that no two mounts of a node collide.
const KEY_DIGEST_BYTES: usize = 8;

/// The value of a switch is empty.
pub(crate) type MountOptions = BTreeMap<String, String>;

/// It has no `Debug`, because of its key.
#[derive(Clone, Serialize, Deserialize)]
pub struct MountCertificate {
    pub ca: String,
    pub cert: String,
    pub key: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct MountSpec {
    pub tenant: Option<TenantName>,
    /// `None` for the certificate of the node's mounts.
    pub certificate: Option<MountCertificate>,
    pub(crate) options: MountOptions,
}

/// The local folders of one mount, if the node has disks for them.
pub struct MountFolders {
    pub cache: Option<PathBuf>,
    pub staging: Option<PathBuf>,
}

/// Reads the `mountOptions` of a storage class or of a volume.
pub(crate) fn parse_options(flags: &[String]) -> Result<MountOptions, String> {
    let mut options = MountOptions::new();
    for option in flags.iter().flat_map(|flag| flag.split(',')).map(str::trim).filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let name = name.trim().replace('-', "_");
        let value = value.trim();
        let is_setting = SETTINGS.contains(&name.as_str());
        let is_implied = IMPLIED.contains(&name.as_str());
        if !is_setting && !is_implied && !SWITCHES.contains(&name.as_str()) && !TRANSLATED.contains(&name.as_str()) {
            let known = [&TRANSLATED[..], &SWITCHES, &SETTINGS].concat().join(", ");
            return Err(format!("a volume has no mount option {name:?}; use {known}"));
        }
        if is_setting && value.is_empty() {
            return Err(format!("the mount option {name} needs a value; write {name}=VALUE"));
        }
        if !is_setting && !value.is_empty() {
            return Err(format!("the mount option {name} has no value for a volume; write only its name"));
        }
        if !is_implied {
            options.insert(name, value.into());
        }
    }
    Ok(options)
}

impl MountSpec {
    /// The name of the mount's folders. Volumes with equal keys share a mount.
    pub fn key(&self) -> String {
        let text = serde_json::to_vec(self).expect("a spec is plain text");
        let digest = digest(&SHA256, &text);
        let hex: String = digest.as_ref()[..KEY_DIGEST_BYTES].iter().map(|byte| format!("{byte:02x}")).collect();
        match &self.tenant {
            Some(tenant) => format!("{tenant}-{hex}"),
            None => hex,
        }
    }

    pub fn has_staging(&self) -> bool {
        self.has("staging") || self.has("staged")
    }

    fn has(&self, option: &str) -> bool {
        self.options.contains_key(option)
    }

    /// The flags of `pando mount`, without that for the certificate.
    pub fn flags(&self, folders: MountFolders) -> Result<Vec<OsString>, String> {
        let mut restrictions = vec!["nosuid", "nodev"];
        restrictions.extend(["ro", "noexec"].into_iter().filter(|option| self.has(option)));
        let mut flags: Vec<OsString> = vec!["-o".into(), restrictions.join(",").into()];
        if let Some(tenant) = &self.tenant {
            flags.push(format!("--tenant={tenant}").into());
        }
        if self.has("local_cache") {
            let folder = folders.cache.ok_or("this node has no folder for `local_cache`; give --cache-dir")?;
            flags.extend(["--local-cache".into(), folder.into()]);
        }
        if self.has_staging() {
            let folder = folders.staging.ok_or("this node has no folder for staging; give --staging-dir")?;
            flags.extend(["--staging".into(), folder.into()]);
        }
        if self.has("staged") {
            flags.push("--staged=/".into());
        }
        for (name, value) in self.options.iter().filter(|(name, _)| !TRANSLATED.contains(&name.as_str())) {
            let flag = format!("--{}", name.replace('_', "-"));
            flags.push(if value.is_empty() { flag.into() } else { format!("{flag}={value}").into() });
        }
        Ok(flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(flags: &[&str]) -> Result<MountSpec, String> {
        let options = parse_options(&Vec::from_iter(flags.iter().map(|flag| flag.to_string())))?;
        Ok(MountSpec { tenant: Some("red".parse().unwrap()), certificate: None, options })
    }

    #[test]
    fn spellings_of_the_same_options_share_a_mount_in_every_version() {
        let key = spec(&["ro", "memory_max=2G"]).unwrap().key();
        assert_eq!(spec(&[" memory-max = 2G, noatime,", "ro"]).unwrap().key(), key);
        assert_ne!(spec(&["memory_max=2G"]).unwrap().key(), key);
        let text = r#"{"tenant":"red","certificate":null,"options":{"memory_max":"2G","ro":""}}"#;
        assert_eq!(serde_json::to_string(&spec(&["ro", "memory_max=2G"]).unwrap()).unwrap(), text);
    }

    #[test]
    fn options_cannot_name_paths_tenants_or_further_flags() {
        for option in ["local_cache=/etc", "tls=/etc", "tenant=blue", "log=/x", "suid", "dev", "memory_max", "--daemon"]
        {
            assert!(spec(&[option]).is_err(), "{option}");
        }
        let folders = MountFolders { cache: Some("/c".into()), staging: None };
        let flags = spec(&["local_cache", "cache_group=a --daemon"]).unwrap().flags(folders).unwrap();
        assert_eq!(flags, ["-o", "nosuid,nodev", "--tenant=red", "--local-cache", "/c", "--cache-group=a --daemon"]);
    }
}
