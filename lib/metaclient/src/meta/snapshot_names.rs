//! Lists, creates and deletes snapshots: at shard 0, or at their directory's shard if that is down.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use pando_types::request::{ListSnapshots, ListSnapshotsAtHome};
use pando_types::{Command, Errno, FeatureLevel, FileName, FsError, InodeId, NamedSnapshot, Reply, ShardId};

use super::Meta;
use crate::connection::ROOT_SLOT;

/// By this time the servers know of a shard that has lost its majority.
const OUTAGE_NOTICED: Duration = Duration::from_secs(8);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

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
        let begun = tokio::time::Instant::now();
        loop {
            match self.change_snapshots(directory, at_root.clone(), at_home.clone()).await {
                // A silent shard is skipped, or named, once it is known to be down.
                Err(error)
                    if error.errno == Errno::EAGAIN
                        && error.quoted_outage().is_none()
                        && begun.elapsed() < OUTAGE_NOTICED =>
                {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                result => return result,
            }
        }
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
