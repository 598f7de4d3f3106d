//! The options of a mount, and their translation into the options of the kernel.

use fuser::{Config, MountOption, SessionACL};
use pando_tasks::MachineLimits;
use pando_vfs::Squash;

/// The options of a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountOptions {
    /// The source in the mount table, by which mount(8) recognises a line of /etc/fstab.
    pub source: String,
    /// Other users may use the mount, subject to permissions. Needs root or `user_allow_other` in
    /// fuse.conf.
    pub allow_other: bool,
    /// The operations that the kernel refuses for all users.
    pub restrictions: Vec<Restriction>,
    /// The directory to mount, as a path from the root of the file system. Empty for the root.
    pub directory: String,
    /// The kernel caches names, attributes and file content until another client changes them.
    pub caches: bool,
    /// The kernel reads local copies directly if it can. This is much faster, but skips checksums.
    pub passthrough: bool,
    /// Maps root or all callers to another user.
    pub squash: Option<Squash>,
    /// Files below these paths in the mount may be closed before the object store has their bytes.
    /// Needs a staging disk.
    pub staged: Vec<String>,
}

/// A kind of operation that the kernel refuses in a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restriction {
    /// Changes of any kind: EROFS.
    ReadOnly,
    /// Gaining privileges by running a file: the setuid and setgid bits are ignored.
    NoSuid,
    /// Opening devices.
    NoDev,
    /// Running files.
    NoExec,
}

impl MountOptions {
    pub(crate) fn squashes_everybody(&self) -> bool {
        self.squash.is_some_and(|squash| squash.everybody)
    }
}

impl Default for MountOptions {
    /// A mount made by root is open to all users.
    fn default() -> MountOptions {
        MountOptions {
            source: "pando".into(),
            allow_other: nix::unistd::geteuid().is_root(),
            restrictions: Vec::new(),
            directory: String::new(),
            caches: true,
            passthrough: true,
            squash: None,
            staged: Vec::new(),
        }
    }
}

/// The number of fuser's threads. It never changes in a process.
pub(crate) fn loop_threads() -> usize {
    MachineLimits::of_process().fuse_threads()
}

pub(crate) fn fuser_config(options: &MountOptions) -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(options.source.clone()),
        // `MountOption::Subtype` reaches only fusermount3, not the mount system call that root
        // uses.
        MountOption::CUSTOM("subtype=pando".into()),
    ];
    let refused = |restriction| options.restrictions.contains(&restriction);
    // fuser defaults to nodev and nosuid. A mount by root allows both, like other file systems.
    let is_root = nix::unistd::geteuid().is_root();
    let choices = [
        // If all callers are squashed, the kernel would check the permissions of the wrong user.
        (!options.squashes_everybody(), MountOption::DefaultPermissions),
        (is_root && !refused(Restriction::NoDev), MountOption::Dev),
        (is_root && !refused(Restriction::NoSuid), MountOption::Suid),
        (refused(Restriction::NoExec), MountOption::NoExec),
        (refused(Restriction::ReadOnly), MountOption::RO),
    ];
    config.mount_options.extend(choices.into_iter().filter(|(wanted, _)| *wanted).map(|(_, option)| option));
    config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(loop_threads());
    // The kernel aborts the requests of a cloned descriptor when its process dies.
    config.clone_fd = false;
    config
}
