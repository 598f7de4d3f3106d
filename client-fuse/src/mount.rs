//! Mounting: options, the session, notices to the kernel, and the end of it.
//!
//! Not here: the directory (`mountpoint.rs`), requests (`adapter.rs`).
//! Invariant: when [`mount`] has returned, the mount answers; when [`Mounted::unmount`] has, the path is free.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fuser::{Config, INodeNo, MountOption, Notifier, Session, SessionACL};
use pando_client::Client;
use pando_types::acl::ACCESS_XATTR;
use pando_types::{FileKind, FileName, InodeId};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::adapter::Adapter;
use crate::directory_names::DirectoryNames;
use crate::error::MountError;
use crate::features::{Features, Negotiation, stack_depth};
use crate::fs::{Fs, KERNEL_ROOT, MountProbe, Squash};
use crate::kept::Kernel;
use crate::{fusermount, host, mount_point, mount_table, warnings};

/// Two loops double the rate of one caller; more of them lose on two cores, and each holds a buffer of 16 MiB.
const LOOP_THREADS: usize = 2;
/// How long an unmount waits for the session to end.
const END_TIME_MAX: Duration = Duration::from_secs(10);

/// How to mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountOptions {
    /// Its name in the mount table, by which mount(8) recognises a line of /etc/fstab.
    pub source: String,
    /// Users other than the one who mounts may use it; the permission bits decide. Needs root or `user_allow_other` in fuse.conf.
    pub allow_other: bool,
    /// What nobody may do there.
    pub restrictions: Vec<Restriction>,
    /// The directory of the file system that is mounted, as a path from its root; empty for all of it.
    pub directory: String,
    /// The kernel keeps names, attributes and file content, as long as nobody else changes them.
    pub caches: bool,
    /// The kernel reads copies on a local disk by itself, where it can: much faster, but nothing checks the bytes on their way.
    pub passthrough: bool,
    /// Who counts as another user.
    pub squash: Option<Squash>,
    /// Directories below which files need not be in the store when they are closed, as paths in the mount. Needs a staging disk.
    pub staged: Vec<String>,
}

/// Something that the kernel refuses in a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restriction {
    /// Changes of any kind: EROFS.
    ReadOnly,
    /// Becoming another user by running a file: suid and sgid bits do nothing.
    NoSuid,
    /// Opening devices.
    NoDev,
    /// Running files.
    NoExec,
}

impl MountOptions {
    fn squashes_everybody(&self) -> bool {
        self.squash.is_some_and(|squash| squash.everybody)
    }
}

impl Default for MountOptions {
    /// Everybody, if root mounts.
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

/// A live mount. Dropping it leaves it mounted, until its process ends.
pub struct Mounted {
    probe: MountProbe,
    mountpoint: PathBuf,
    device_number: Option<String>,
    ended: watch::Receiver<Option<Result<(), String>>>,
    warnings: Vec<String>,
}

/// Mounts a client's file system on an empty directory. Frees the directory first if a crashed daemon left a dead mount on it.
/// Needs a multi-threaded tokio runtime that lives as long as the mount.
pub async fn mount(client: Client, mountpoint: &Path, options: MountOptions) -> Result<Mounted, MountError> {
    let runtime = Handle::current();
    let path = mountpoint.to_path_buf();
    let root = find(&client, InodeId::ROOT, &options.directory).await?;
    let mut staged = Vec::new();
    for path in &options.staged {
        staged.push(find(&client, root, path).await?);
    }
    let (keeping, caches) = (client.clone(), options.caches);
    let started = tokio::task::spawn_blocking(move || start(client, (root, staged), &path, &options, runtime)).await;
    let (mounted, fs) = started.unwrap_or_else(|e| {
        Err(MountError::Refused { path: mountpoint.to_path_buf(), source: io::Error::other(e.to_string()) })
    })?;
    tokio::spawn(host::give_way(Arc::downgrade(&fs), keeping.pressure()));
    // For `df` by other users than the owner, should the servers be away by then.
    let asking = fs.clone();
    tokio::spawn(async move { asking.getxattr(root, ACCESS_XATTR, 0).await });
    if caches && let Err(error) = keeping.keep(Arc::new(fs.kept.clone())).await {
        tracing::warn!(%error, "no session with the metadata server yet; nothing is cached until there is one");
    }
    Ok(mounted)
}

/// The directory at a path from another one.
async fn find(client: &Client, from: InodeId, path: &str) -> Result<InodeId, MountError> {
    let mut directory = from;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let found = match FileName::new(name.as_bytes()) {
            Ok(name) => client.lookup(directory, &name).await,
            Err(error) => Err(error.into()),
        };
        let refused = |reason| MountError::NoDirectory { path: path.into(), reason };
        directory = match found {
            Ok(attr) if attr.kind == FileKind::Directory => attr.inode,
            Ok(_) => return Err(refused(format!("`{name}` is none"))),
            Err(error) => return Err(refused(error.detail)),
        };
    }
    Ok(directory)
}

fn start(
    client: Client,
    (root, staged): (InodeId, Vec<InodeId>),
    path: &Path,
    options: &MountOptions,
    runtime: Handle,
) -> Result<(Mounted, Arc<Fs<Client>>), MountError> {
    let path = mount_point::absolute(path)?;
    mount_point::prepare(&path)?;
    let refused = |source| MountError::Refused { path: path.clone(), source };
    let is_read_only = options.restrictions.contains(&Restriction::ReadOnly);
    let wants_passthrough = options.passthrough && options.caches && is_read_only && client.has_local_cache();
    let passes = wants_passthrough && host::is_host_root();
    let stack_depth = client.local_cache_folder().map_or(1, stack_depth);
    let mut fs = Fs::new(client, root, options.caches, options.squash, passes);
    fs.staged = staged;
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    fs.drops_absent = drops_absent(&release);
    let fs = Arc::new(fs);
    let mut wanted = Features::allowed(&release)?;
    wanted.passthrough &= passes;
    let adapter = Adapter::new(fs.clone(), Negotiation { wanted, acls: fs.kernel_checks(), stack_depth }, runtime);
    let session = open_session(adapter, &path, config(options)).map_err(refused)?;
    let directories = (!fs.features().expire_only).then(|| fs.directory_names.clone());
    let device = session.as_fd().try_clone_to_owned().map_err(refused)?;
    fs.kept.set_kernel(Arc::new(KernelCaches {
        notifier: session.notifier(),
        device: device.into(),
        root,
        directories,
    }));
    let (tell, ended) = watch::channel(None);
    let device_number = mount_table::fuse_device(&path);
    let (served, own_device) = (path.clone(), device_number.clone());
    let serve = move || {
        let result = session.run().map_err(|e| e.to_string());
        // fuser unmounts only what it has mounted itself.
        if result.is_err() && own_device.is_some() && mount_table::fuse_device(&served) == own_device {
            let _ = mount_point::unmount_or_detach(&served);
        }
        let _ = tell.send(Some(result));
    };
    let thread = mount_table::session_thread(device_number.as_deref().unwrap_or_default());
    std::thread::Builder::new().name(thread).spawn(serve).map_err(refused)?;
    let mut warnings = warnings::of_features(fs.features(), options, wants_passthrough);
    warnings.extend(fs.read_ahead.start(&path).err().into_iter().chain(warnings::of_limits()));
    Ok((Mounted { probe: MountProbe(Arc::downgrade(&fs)), mountpoint: path, device_number, ended, warnings }, fs))
}

fn open_session(adapter: Adapter, path: &Path, config: Config) -> io::Result<Session<Adapter>> {
    if config.acl == SessionACL::Owner {
        match fusermount::mount(path, &config.mount_options) {
            Ok(device) => {
                return Session::from_fd(adapter, device, SessionACL::All, config)
                    .inspect_err(|_| drop(mount_point::unmount_or_detach(path)));
            }
            // fuser knows further ways to mount, and reports why they fail.
            Err(error) => tracing::debug!(%error, "fusermount3 did not mount"),
        }
    }
    Session::new(adapter, path, &config)
}

/// Whether this release of Linux drops a name that it knows as absent when it is told to. From 6.19 on it did not, until 7.2:
/// <https://lkml.iu.edu/2605.3/12344.html>.
fn drops_absent(release: &str) -> bool {
    let mut numbers = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    let version = (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default());
    !((6, 19)..(7, 2)).contains(&version)
}

impl Mounted {
    /// For its metrics and readiness.
    pub fn probe(&self) -> MountProbe {
        self.probe.clone()
    }

    /// Where it is mounted.
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// What the kernel, a container or a limit costs this mount; a sentence each.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Waits until somebody has unmounted it (umount, fusermount3, [`Mounted::unmount`]). The error is why the session failed.
    pub async fn wait(&self) -> Result<(), String> {
        let mut ended = self.ended.clone();
        match ended.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or(Ok(())),
            Err(_) => Err("the thread that serves the mount has died".into()),
        }
    }

    /// Unmounts. If files are still open the mount is detached: the path is free, and their users get ENOTCONN when this process
    /// ends. Close the client afterwards: what they wrote is committed then.
    pub async fn unmount(&self) -> Result<(), MountError> {
        let path = self.mountpoint.clone();
        // Only copies in other mount namespaces are left; the path may have a new mount by now.
        if mount_table::fuse_device(&path) != self.device_number {
            return Ok(());
        }
        if self.ended.borrow().is_none() {
            let unmounted = tokio::task::spawn_blocking(move || mount_point::unmount_or_detach(&path)).await;
            unmounted.unwrap_or_else(|e| {
                Err(MountError::Unmount { path: self.mountpoint.clone(), reason: e.to_string() })
            })?;
        }
        if tokio::time::timeout(END_TIME_MAX, self.wait()).await.is_err() {
            tracing::warn!(path = %self.mountpoint.display(), "files of the mount are still in use; it is detached");
        }
        Ok(())
    }
}

fn config(options: &MountOptions) -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(options.source.clone()),
        // As `Subtype` it would reach fusermount3 only, not the mount call of root.
        MountOption::CUSTOM("subtype=pando".into()),
    ];
    let refused = |restriction| options.restrictions.contains(&restriction);
    // fuser's default is nodev and nosuid; a file system of root's is as any other of root's.
    let is_root = nix::unistd::geteuid().is_root();
    let choices = [
        // Where nobody counts as himself it would ask the wrong one.
        (!options.squashes_everybody(), MountOption::DefaultPermissions),
        (is_root && !refused(Restriction::NoDev), MountOption::Dev),
        (is_root && !refused(Restriction::NoSuid), MountOption::Suid),
        (refused(Restriction::NoExec), MountOption::NoExec),
        (refused(Restriction::ReadOnly), MountOption::RO),
    ];
    config.mount_options.extend(choices.into_iter().filter(|(wanted, _)| *wanted).map(|(_, option)| option));
    config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(LOOP_THREADS);
    config.clone_fd = true;
    config
}

struct KernelCaches {
    notifier: Notifier,
    device: File,
    /// The names that must not be dropped, if the kernel has no `FUSE_EXPIRE_ONLY`.
    directories: Option<Arc<DirectoryNames>>,
    root: InodeId,
}

/// `FUSE_NOTIFY_INVAL_ENTRY` (linux/fuse.h).
const INVAL_ENTRY: i32 = 3;
/// `FUSE_NOTIFY_PRUNE`, from Linux 6.18 on.
const PRUNE: i32 = 9;
/// `FUSE_EXPIRE_ONLY`: the name is looked up anew, and what is mounted or at work below it stays.
const EXPIRE_ONLY: u32 = 1;

impl KernelCaches {
    fn number(&self, inode: InodeId) -> u64 {
        if inode == self.root { KERNEL_ROOT } else { inode.0 }
    }

    /// Layout: fuse_notify_inval_entry_out, name, NUL.
    fn invalidate(&self, parent: InodeId, name: &[u8], flags: u32) {
        let number = self.number(parent).to_ne_bytes();
        self.notify(INVAL_ENTRY, &[&number, &(name.len() as u32).to_ne_bytes(), &flags.to_ne_bytes(), name, &[0]]);
    }

    /// Layout: fuse_out_header, then these.
    fn notify(&self, code: i32, parts: &[&[u8]]) {
        let length = 16 + parts.iter().map(|part| part.len()).sum::<usize>();
        let header: [&[u8]; 3] = [&(length as u32).to_ne_bytes(), &code.to_ne_bytes(), &0u64.to_ne_bytes()];
        let message = [header.concat(), parts.concat()].concat();
        match (&self.device).write(&message) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => {
                tracing::debug!(code, %error, "the kernel could not drop what it knows");
            }
            // ENOENT: it does not know it any more.
            _ => {}
        }
    }
}

impl Kernel for KernelCaches {
    fn drop_attributes(&self, inode: InodeId) {
        // A negative offset leaves the pages alone: waiting for them could be waiting for ourselves.
        if let Err(error) = self.notifier.inval_inode(INodeNo(self.number(inode)), -1, 0) {
            tracing::debug!(%error, "the kernel's attributes of an inode could not be dropped");
        }
    }

    fn drop_pages(&self, inode: InodeId, offset: u64) {
        // A length of 0 means up to the end.
        self.drop_range(inode, offset, 0);
    }

    fn drop_range(&self, inode: InodeId, offset: u64, length: u64) {
        if let Err(error) = self.notifier.inval_inode(INodeNo(self.number(inode)), offset as i64, length as i64) {
            tracing::debug!(%error, "the kernel's pages of a file could not be dropped");
        }
    }

    fn store(&self, inode: InodeId, offset: u64, bytes: &[u8]) {
        if let Err(error) = self.notifier.store(INodeNo(self.number(inode)), offset, bytes) {
            tracing::debug!(%error, "the kernel's size of a file could not be raised");
        }
    }

    fn drop_name(&self, parent: InodeId, name: &[u8]) {
        match (&self.directories, FileName::new(name)) {
            (None, _) => self.invalidate(parent, name, EXPIRE_ONLY),
            (Some(directories), Ok(name)) if directories.inode(&(parent, name.clone())).is_some() => {}
            (Some(_), _) => self.forget_name(parent, name),
        }
    }

    fn forget_name(&self, parent: InodeId, name: &[u8]) {
        self.invalidate(parent, name, 0);
    }

    /// Layout: fuse_notify_prune_out, numbers.
    fn give_back(&self, inodes: &[InodeId]) {
        let numbers: Vec<u8> = inodes.iter().flat_map(|inode| self.number(*inode).to_ne_bytes()).collect();
        self.notify(PRUNE, &[&(inodes.len() as u32).to_ne_bytes(), &[0; 12], &numbers]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_that_keep_absent_names_are_known() {
        for (release, drops) in [
            ("6.1.0-18-amd64", true),
            ("6.18.3", true),
            ("6.19.0-rc1", false),
            ("7.1.4", false),
            ("7.2.0", true),
            ("", true),
        ] {
            assert_eq!(drops_absent(release), drops, "{release}");
        }
    }
}
