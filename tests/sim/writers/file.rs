//! A descriptor of a simulated program. The results of its calls are part of the run's digest.

use std::time::Duration;

use bytes::Bytes;
use pando_client::{Client, HandleId, InheritedHandle, Locking, OpenMode};
use pando_types::file_lock::{Flavour, LAST_BYTE, Lock, Owner};
use pando_types::{FsError, InodeId, SessionId};
use tokio::time::{Instant, sleep};

use super::machine::{Machine, crashed};

pub const READ: OpenMode = OpenMode {
    read: true,
    write: false,
    truncate: false,
    append: false,
    direct: false,
    kill_privileges: false,
    staged: false,
};
pub const WRITE: OpenMode = OpenMode { write: true, staged: true, ..READ };

pub struct SimFile<'a> {
    machine: &'a Machine,
    pub inode: InodeId,
    handle: HandleId,
    reboots: u32,
}

impl SimFile<'_> {
    pub async fn open(machine: &Machine, inode: InodeId, mode: OpenMode) -> Result<SimFile<'_>, FsError> {
        let handle = machine.call(move |client| async move { client.open(inode, mode).await }).await?.handle;
        let saved = InheritedHandle { id: handle, inode, mode, directory: None, is_broken: false };
        machine.handles.borrow_mut().insert(handle, saved);
        Ok(SimFile { machine, inode, handle, reboots: machine.reboots.get() })
    }

    pub fn handle(&self) -> HandleId {
        self.handle
    }

    async fn call<T, F>(&self, what: &str, request: impl FnOnce(Client, HandleId) -> F) -> Result<T, FsError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, FsError>> + Send + 'static,
    {
        self.machine.check_no_reboot(self.reboots)?;
        let result = self.machine.call(|client| request(client, self.handle)).await;
        let errno = result.as_ref().err().map(|error| error.errno);
        self.machine.world.record(&self.machine.name, &(self.inode, self.handle, what, errno));
        // The text may name this host, so it is not in the digest.
        if let Err(error) = &result {
            self.machine.world.trace(&error.detail);
        }
        result
    }

    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<(), FsError> {
        let length = data.len();
        let data = data.to_vec();
        let request = move |client: Client, handle| async move { client.write(handle, offset, &data, false).await };
        assert_eq!(self.call(&format!("write {length} at {offset}"), request).await?, length);
        Ok(())
    }

    /// As the kernel, which sends the request again to a successor.
    pub async fn write_through_crashes(&self, request: u64, offset: u64, data: &[u8]) -> Result<(), FsError> {
        loop {
            let data = data.to_vec();
            let written = self.call("write", move |client, handle| async move {
                if client.appended_earlier(handle, request).is_none() {
                    client.begin_append(handle, request);
                    client.write(handle, offset, &data, false).await?;
                }
                Ok(())
            });
            match written.await {
                Err(error) if error == crashed() => {}
                result => return result,
            }
        }
    }

    pub async fn read(&self, offset: u64, length: usize) -> Result<Bytes, FsError> {
        self.call("read", move |client, handle| async move { client.read(handle, offset, length).await }).await
    }

    /// As a mount, which makes the writes of others visible first.
    pub async fn read_fresh(&self, offset: u64, length: usize) -> Result<Bytes, FsError> {
        self.call("fresh read", move |client, handle| async move { client.read_fresh(handle, offset, length).await })
            .await
    }

    /// The page faults of a shared mapping.
    pub async fn read_pages(&self, offset: u64, length: usize) -> Result<Bytes, FsError> {
        self.read_fresh(offset, length).await?;
        self.call("page fault", move |client, handle| async move { client.read_pages(handle, offset, length).await })
            .await
    }

    pub async fn write_pages(&self, offset: u64, pages: &[u8]) -> Result<(), FsError> {
        let pages = pages.to_vec();
        let request = move |client: Client, handle| async move { client.write_pages(handle, offset, &pages).await };
        self.call(&format!("write pages at {offset}"), request).await.map(drop)
    }

    /// The end of an `msync`: all further stores come after it.
    pub fn note_pages_synced(&self) {
        self.machine.client().note_pages_synced(self.handle);
    }

    /// The size that `fstat` shows.
    pub async fn stat(&self) -> Result<u64, FsError> {
        let inode = self.inode;
        self.call("stat", move |client, _| async move { Ok(client.getattr(inode).await?.size) }).await
    }

    pub async fn size(&self) -> Result<u64, FsError> {
        self.call("size", |client, handle| async move { Ok(client.handle_attr(handle)?.size) }).await
    }

    pub async fn truncate(&self, size: u64) -> Result<(), FsError> {
        let inode = self.inode;
        self.call(&format!("truncate {size}"), move |client, handle| async move {
            client.setattr(inode, Default::default(), Some(size), Some(handle)).await.map(drop)
        })
        .await
    }

    /// Repeats `fsync` through an outage. An error that keeps coming at once stands for a loss.
    pub async fn sync(&self) -> Result<(), FsError> {
        let mut immediate_errors = 0;
        loop {
            let begun = Instant::now();
            let result = self.call("fsync", |client, handle| async move { client.fsync(handle).await }).await;
            immediate_errors = if begun.elapsed().is_zero() { immediate_errors + 1 } else { 0 };
            if result.is_ok() || immediate_errors == 3 {
                return result;
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    fn flock(&self) -> Lock {
        let owner = Owner { session: SessionId::LEADER, id: self.handle.0 };
        Lock { owner, flavour: Flavour::Flock, start: 0, end: LAST_BYTE, exclusive: true, pid: 1 }
    }

    pub async fn try_lock(&self) -> Result<bool, FsError> {
        let inode = self.inode;
        let lock = self.flock();
        let locking = self.call("lock", move |client, _| async move { client.locks().take(inode, lock).await }).await?;
        Ok(matches!(locking, Locking::Held { .. }))
    }

    /// As `flock` without `LOCK_NB`.
    pub async fn lock(&self, exclusive: bool) -> Result<(), FsError> {
        let inode = self.inode;
        let lock = Lock { exclusive, ..self.flock() };
        self.call("wait for a lock", move |client, _| async move {
            while let Locking::Blocked(blocker) = client.locks().take_or_queue(inode, lock, true).await? {
                client.locks().wait(inode, lock, blocker, false).await?;
            }
            Ok(())
        })
        .await
    }

    pub async fn unlock(&self) {
        let inode = self.inode;
        let lock = self.flock();
        let request = move |client: Client, _| async move { client.locks().release(inode, lock).await };
        while self.call("unlock", request).await.is_err() && self.machine.check_no_reboot(self.reboots).is_ok() {
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Closes a descriptor that `dup` or `fork` has made of this one.
    pub async fn close_copy(&self) -> Result<(), FsError> {
        let inode = self.inode;
        let flush = |client: Client, handle| async move { client.flush_until_reported(inode, handle, || false).await };
        let mut result = Err(crashed());
        // The kernel sends the request again to a successor.
        while result == Err(crashed()) {
            result = self.call("close", flush).await;
        }
        result
    }

    pub async fn close(self) -> Result<(), FsError> {
        let result = self.close_copy().await;
        let release = |client: Client, handle| {
            self.machine.handles.borrow_mut().remove(&handle);
            async move {
                client.release(handle).await;
                Ok(())
            }
        };
        self.call("release", release).await.ok();
        result
    }

    async fn read_to_end(&self) -> Result<Vec<u8>, FsError> {
        const STEP_BYTES: usize = 8 << 20;
        let mut content = Vec::new();
        loop {
            let part = self.read(content.len() as u64, STEP_BYTES).await?;
            content.extend_from_slice(&part);
            if part.len() < STEP_BYTES {
                return Ok(content);
            }
        }
    }
}

pub async fn read_file(machine: &Machine, inode: InodeId) -> Result<Vec<u8>, FsError> {
    let file = SimFile::open(machine, inode, READ).await?;
    let content = file.read_to_end().await;
    file.close().await.and(content)
}
