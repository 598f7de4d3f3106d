//! Lists, creates and deletes snapshots: at shard 0, or at their directory's shard if that is down.

use std::time::Instant;

use futures::future::try_join_all;
use pando_types::request::{ListSnapshots, ListSnapshotsAtHome};
use pando_types::{Command, Errno, FeatureLevel, FileName, FsError, InodeId, NamedSnapshot, Reply, ShardId};

use super::Meta;
use crate::connection::ROOT_SLOT;

impl Meta {
    /// The snapshots of these directories, ordered by directory and name. An empty list means all.
    pub async fn snapshots_of_directories(&self, directories: Vec<InodeId>) -> Result<Vec<NamedSnapshot>, FsError> {
        tokio::select! {
            biased;
            () = self.wait_for_outage(&directories) => {}
            listed = self.calls.ask(ROOT_SLOT, ListSnapshots { of: directories.clone() }) => return listed,
        }
        let ask = |directory: InodeId| self.calls.ask(directory.slot(), ListSnapshotsAtHome { directory });
        Ok(try_join_all(directories.into_iter().map(ask)).await?.concat())
    }

    /// Deletes a snapshot. ENOENT.
    #[doc(hidden)]
    pub async fn delete_snapshot(&self, directory: InodeId, name: FileName) -> Result<(), FsError> {
        let at_home = Command::DeleteSnapshotAtHome { directory, name: name.clone(), generation: None };
        let deleted = self.change_snapshots(directory, Command::DeleteSnapshot { directory, name }, at_home).await;
        // The directory's shard may not know of it yet.
        self.connection().snapshots.forget_names();
        deleted
    }

    /// Creates a snapshot that counts against the limit of `uid`. The user of this process counts
    /// as root: it holds the credentials, and may be the cluster's only administrator.
    #[doc(hidden)]
    pub async fn create_snapshot(&self, directory: InodeId, name: FileName, uid: u32) -> Result<(), FsError> {
        let uid = (uid != 0 && uid != nix::unistd::geteuid().as_raw()).then_some(uid);
        let at_home = Command::CreateSnapshotAtHome { directory, name: name.clone(), uid, generation: None };
        let at_root = match uid {
            None => Command::CreateSnapshot { directory, name },
            Some(uid) => Command::CreateUserSnapshot { directory, name, uid },
        };
        self.change_snapshots(directory, at_root, at_home).await
    }

    async fn change_snapshots(&self, directory: InodeId, at_root: Command, at_home: Command) -> Result<(), FsError> {
        let deadline = self.connection().deadline();
        while Instant::now() < deadline {
            tokio::select! {
                biased;
                () = self.wait_for_outage(std::slice::from_ref(&directory)) => {}
                reply = self.calls.change::<Reply>(ROOT_SLOT, at_root.clone()) => return reply.map(drop),
            }
            match self.calls.change::<Reply>(directory.slot(), at_home.clone()).await {
                Err(error) if error.errno == Errno::EXDEV => self.connection().router.outages.note_answer(ShardId(0)),
                reply => return reply.map(drop),
            }
        }
        Err(FsError::shard_down(ShardId(0)))
    }

    /// Returns when shard 0 is down, and the shards of these directories can stand in for it.
    async fn wait_for_outage(&self, directories: &[InodeId]) {
        self.wait_until_root_is_down().await;
        let router = &self.connection().router;
        let can_stand_in = router.level() >= FeatureLevel::INTERIM_SNAPSHOTS
            && !directories.is_empty()
            && directories.iter().all(|directory| router.shard(directory.slot()) != ShardId(0));
        if !can_stand_in {
            std::future::pending::<()>().await;
        }
    }
}
