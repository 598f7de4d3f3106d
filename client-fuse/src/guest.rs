//! Serves the adapter on a descriptor, for a kernel that is not this host's.
//!
//! Such a kernel gets no notifications, and its process ids are never looked up in `/proc`.
//! Not here: carrying its messages, and checking them (pando-virtio-fs).

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{Config, MountOption, Session, SessionACL};
use pando_client::Client;
use pando_types::InodeId;
use pando_vfs::{KernelFeatures, Squash, Vfs, VfsConfig};
use tokio::runtime::Handle;

use crate::adapter::Adapter;
use crate::error::MountError;
use crate::features::Negotiation;
use crate::host_memory;
use crate::mount::resolve_directory;

/// How long requests may still run after the session. A wait for a file lock may never end.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(3);
/// How often the end of those requests is checked.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What a guest sees, and as whom it acts.
#[derive(Debug, Clone, Default)]
pub struct GuestOptions {
    /// The guest's root, as a path from the root of the file system.
    pub directory: String,
    /// Maps root or all callers to another user.
    pub squash: Option<Squash>,
    /// How long the guest may cache names and attributes. With zero it also caches no content.
    pub cache_time: Duration,
}

/// The file system of one mount in a guest.
pub struct GuestSession {
    fs: Arc<Vfs>,
    root: InodeId,
    negotiation: Negotiation,
}

impl GuestSession {
    /// Finds the root directory and opens the client's session.
    pub async fn open(client: Client, options: &GuestOptions) -> Result<GuestSession, MountError> {
        let root = resolve_directory(&client, client.root(), &options.directory).await?;
        let config = VfsConfig {
            root,
            caches: !options.cache_time.is_zero(),
            passthrough: false,
            squash: options.squash,
            staged: Vec::new(),
            drops_absent_names: true,
            has_selinux: true,
            page_bytes: host_memory::page_bytes(),
        };
        let fs = Vfs::new(client, config, None);
        fs.set_fixed_ttl(options.cache_time);
        if let Err(error) = fs.start_caching().await {
            tracing::warn!(%error, "no session with the metadata server yet");
        }
        let wanted = KernelFeatures { passthrough: false, ..KernelFeatures::ALL };
        let acls = !options.squash.is_some_and(|squash| squash.everybody);
        Ok(GuestSession { fs, root, negotiation: Negotiation { wanted, acls, stack_depth: 1 } })
    }

    /// The guest's root directory.
    pub fn root(&self) -> InodeId {
        self.root
    }

    /// Answers the FUSE messages of `descriptor`, from `FUSE_INIT` to `FUSE_DESTROY`. Each read of
    /// the descriptor must give one whole message. Blocks, so it needs a thread of its own.
    pub fn serve(self, descriptor: OwnedFd, runtime: Handle) -> io::Result<()> {
        let adapter = Adapter::new(self.fs.clone(), self.negotiation, runtime);
        let mut config = Config::default();
        // A guest's kernel always checks permissions itself.
        config.mount_options = vec![MountOption::DefaultPermissions];
        config.acl = SessionACL::All;
        let served = Session::from_fd(adapter, descriptor, SessionACL::All, config).and_then(Session::run);
        // Each request that still runs has a reference to the file system.
        let ended = Instant::now();
        while Arc::strong_count(&self.fs) > 1 && ended.elapsed() < DRAIN_TIME_MAX {
            std::thread::sleep(DRAIN_POLL_INTERVAL);
        }
        served
    }
}
