//! The context of one kernel request: the user, the thread, and a client that acts for them.
//!
//! Not here: the operations, which the other files of this folder add to [`KernelRequest`].

use std::sync::Arc;

use pando_client::Client;
use pando_types::InodeId;
use pando_types::caller::User;

use super::Vfs;
use crate::calling_thread::ThreadId;

/// The fields that the kernel sends with every request.
#[derive(Debug, Clone, Copy, Default)]
pub struct KernelRequestHeader {
    /// Identifies the request in [`Vfs::interrupt`].
    pub id: u64,
    pub uid: u32,
    pub gid: u32,
    /// The calling thread, if the kernel names one.
    pub thread: Option<ThreadId>,
}

/// One request of the kernel. Its methods are the operations of the file system.
pub struct KernelRequest {
    pub(super) fs: Arc<Vfs>,
    pub(super) client: Client,
    pub(super) id: u64,
    pub(super) thread: Option<ThreadId>,
    /// The user after squashing. The kernel sends no supplementary groups.
    pub(super) user: User,
    /// The kernel has not checked the permissions of `user`.
    pub(super) is_squashed: bool,
    lacks_fsetid: bool,
    /// The descriptor has `O_SYNC` or `O_DSYNC`.
    pub(super) is_synchronous: bool,
}

impl Vfs {
    /// Begins a request, and applies the mount's squashing to its user.
    pub fn request(self: &Arc<Vfs>, header: KernelRequestHeader) -> KernelRequest {
        let KernelRequestHeader { id, uid, gid, thread } = header;
        let (user, is_squashed) = match self.config.squash.filter(|squash| squash.everybody || uid == 0) {
            Some(squash) => (User::new(squash.uid, squash.gid), squash.uid != 0),
            None => (User::new(uid, gid), false),
        };
        let mut client = self.client.as_user(user.clone());
        if client.locks().has_any_exclusive() {
            client = client.as_lock_holder(Arc::new(self.calling_program(thread)));
        }
        KernelRequest {
            fs: self.clone(),
            client,
            id,
            thread,
            user,
            is_squashed,
            lacks_fsetid: false,
            is_synchronous: false,
        }
    }
}

impl KernelRequest {
    /// Records whether the caller lacks `CAP_FSETID`. The kernel reports this only for truncations.
    pub fn lacking_fsetid(self, lacks_fsetid: bool) -> KernelRequest {
        KernelRequest { lacks_fsetid, ..self }
    }

    /// Records the flags of the descriptor that a write goes through.
    pub fn with_file_flags(self, flags: i32) -> KernelRequest {
        KernelRequest { is_synchronous: flags & libc::O_DSYNC != 0, ..self }
    }

    /// The client for a write. A program that has lost a lock can still report its errors.
    pub(super) fn client_for_write(&self, file: InodeId) -> &Client {
        let is_exempt = self.client.locks().has_any_doubtful() && self.fs.threads.is_standard_error(self.thread, file);
        if is_exempt { &self.fs.client } else { &self.client }
    }

    /// Whether a change of content clears setuid and setgid.
    pub(super) fn loses_privileges(&self) -> bool {
        !self.user.is_root() || self.lacks_fsetid
    }

    /// The user with its supplementary groups, as far as they are known. This inspects the calling
    /// thread, which is too slow for common requests.
    pub(super) fn user_with_groups(&self) -> User {
        let thread = self.thread.filter(|_| !self.is_squashed);
        self.user.clone().with_groups(self.fs.threads.supplementary_groups(thread))
    }
}
