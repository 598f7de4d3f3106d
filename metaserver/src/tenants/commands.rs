//! Confines a tenant's command: whatever it names outside the tenant is replaced by an unused id.
//!
//! The command then takes the usual way, so that a retry gets its stored reply, and each file of a
//! commit fails alone. Invariant: no match on commands has a catch-all arm.

use pando_engine::keys::delegation::Delegation;
use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyView;
use pando_engine::read;
use pando_types::command::{CloneFiles, PublishedContent};
use pando_types::delegation::{Delivery, LocalChange};
use pando_types::request::InodeVersion;
use pando_types::{Command, Errno, FileName, FsError, Generation, InodeId, NamedSnapshot};

use super::Tenant;
use super::inodes::unused_id;
use crate::cross_shard::snapshots;
use crate::node::LocalNode;
use crate::replica::Replica;

impl Tenant {
    /// Confines a valid command. `home` is the replica that will apply it.
    pub async fn confine_command(self, node: &LocalNode, home: &Replica, command: &mut Command) -> Result<(), FsError> {
        let mut delegation = None;
        if let Command::ClonePast { generation, .. } | Command::CloneFiles(CloneFiles { generation, .. }) = command {
            *generation = self.confine_generation(node, home, *generation).await?;
        } else if let Command::Deliver(delivery) = command {
            delegation = read_delegation(home, delivery.directory).await?;
        } else if let Command::DeleteSnapshot { directory, name } = command {
            let named = snapshots::list(node, &[*directory]).await?;
            self.confine_snapshot_name(node, named, directory, name).await?;
        } else if let Command::DeleteSnapshotAtHome { directory, name, .. } = command {
            let named = snapshots::at_home::list(home, *directory).await?;
            self.confine_snapshot_name(node, named, directory, name).await?;
        } else if let Command::Stage { session, .. } | Command::ReportStaged { session, .. } = command
            && !self.has_session(*session)
        {
            return Err(FsError::user(Errno::EPERM));
        }

        // A reserved id is the tenant's before its inode exists. The directory that it is reserved
        // for is checked like any inode.
        let is_reserved = |inode| delegation.as_ref().is_some_and(|delegation| delegation.has_reserved(inode));
        let mut named = Vec::new();
        each_inode(command, &mut |inode, snapshot| named.push(InodeVersion { inode: *inode, snapshot }))?;
        named.retain(|version| !is_reserved(version.inode));
        let others = self.others(node, named).await?;
        if others.is_empty() {
            return Ok(());
        }
        // The engine does not check that the directory of a new snapshot exists.
        if let Command::CreateSnapshot { .. }
        | Command::CreateUserSnapshot { .. }
        | Command::CreateSnapshotAtHome { .. } = command
        {
            return Err(FsError::user(Errno::ENOENT));
        }
        each_inode(command, &mut |inode, snapshot| {
            if let Ok(number) = others.binary_search(&InodeVersion { inode: *inode, snapshot }) {
                *inode = unused_id(*inode, number);
            }
        })
    }

    /// Replaces the directory unless the tenant can list a snapshot with this name.
    async fn confine_snapshot_name(
        self,
        node: &LocalNode,
        mut named: Vec<NamedSnapshot>,
        directory: &mut InodeId,
        name: &FileName,
    ) -> Result<(), FsError> {
        named.retain(|snapshot| snapshot.name == *name);
        if self.retain_snapshots(node, named).await?.is_empty() {
            *directory = unused_id(*directory, 0);
        }
        Ok(())
    }
}

async fn read_delegation(home: &Replica, directory: InodeId) -> Result<Option<Delegation>, FsError> {
    let read = |view: &AnyView<'_>, _: &Slots| read::delegation(view, directory);
    home.read_slot(directory.slot(), &|_| false, &read).await?.map_err(|error| home.read_error(error))
}

/// Visits each inode that a command reads or changes, with the snapshot that it is read from.
/// EPERM for a command that clients cannot send.
#[rustfmt::skip]
fn each_inode(command: &mut Command, visit: &mut impl FnMut(&mut InodeId, Option<Generation>)) -> Result<(), FsError> {
    use Command::*;
    match command {
        Create(new) | CreateDelegated(new) | CreateNear(new) => visit(&mut new.parent, None),
        Unlink { parent: inode, .. } | Rmdir { parent: inode, .. } | SetAttr { inode, .. } | SetXattr { inode, .. }
        | RemoveXattr { inode, .. } | Lock { inode, .. } | ReserveInodes { directory: inode, .. }
        | CreateSnapshot { directory: inode, .. } | CreateUserSnapshot { directory: inode, .. }
        | CreateSnapshotAtHome { directory: inode, .. } | DeleteSnapshotAtHome { directory: inode, .. }
        | DeleteSnapshot { directory: inode, .. } | Damage { inode, .. } => visit(inode, None),
        SetSchedule(schedule) => visit(&mut schedule.directory, None),
        // The engine compares an expected inode with the dentry, and does not read it.
        ResumeDelegation { directory } => visit(directory, None),
        Adopt { directory: inode } | Detach { parent: inode, .. } | UnlinkIf { parent: inode, .. } => visit(inode, None),
        Rename(names) | RenameIf(names, _) => {
            [&mut names.parent, &mut names.new_parent].into_iter().for_each(|inode| visit(inode, None));
        }
        // Other clients would send requests to an address that the tenant has chosen.
        Publish(new) if new.files.iter().any(|file| matches!(file.content, PublishedContent::Foreign(..))) => {
            return Err(FsError::user(Errno::EPERM));
        }
        Publish(new) => visit(&mut new.parent, None),
        Annotate { inodes, .. } | RecordUses { directories: inodes, .. } => {
            inodes.iter_mut().for_each(|inode| visit(inode, None));
        }
        // The entries are only numbers, which their reader looks up with its own rights.
        IndexUses { job, .. } => visit(&mut job.root, None),
        Link { inode, parent, .. } | LinkOrphan { inode, parent, .. } => {
            visit(inode, None);
            visit(parent, None);
        }
        Commit(all) | CommitLogged(all, _) | CommitGuarded(all, ..) => all.files.iter_mut().for_each(|file| visit(&mut file.inode, None)),
        Deliver(delivery) => each_delivered(delivery, &mut |inode| visit(inode, None)),
        CloneRange(range) => [&mut range.from, &mut range.to].into_iter().for_each(|inode| visit(inode, None)),
        ClonePast { generation, range } => {
            visit(&mut range.from, Some(*generation));
            visit(&mut range.to, None);
        }
        CloneFiles(clone) => {
            visit(&mut clone.parent, None);
            clone.files.iter_mut().for_each(|(_, source)| visit(source, Some(clone.generation)));
        }
        // The engine ignores all inodes but those that the sender's session holds.
        ReleaseOrphans { .. } => {}
        // The inode only names a shard, and the reply is one of the sender's session.
        Cancel { .. } => {}
        // The engine ignores the segments of other sessions.
        AbandonSegments { .. } | LoseSegments { .. } => {}
        Stage { .. } | ReportStaged { .. } => {}
        OpenSession | ReopenSession { .. } | OpenTenantSession { .. } | JoinSession { .. } | CloseSession { .. }
        | Prepare { .. } | Decide(_) | Finish { .. } | Abort { .. } | Forget { .. } | Fragment { .. }
        | TakeNames { .. } | ReleaseNames { .. } | SetSnapshots(_) | Reclaim { .. } | ForgetSegments { .. }
        | DropHistory { .. } | SetShardMap(_) | Split { .. } | SetDivergence(_) | Revoke { .. } | PrepareDigest
        | RewindTime(_) | SetProjects(_) | MarkProject { .. } | Retag { .. } | RecallAllowance { .. }
        | GrantAllowance { .. } | NearQuota(_) | Purge { .. } | Repack(_) | SetAccessKey { .. }
        | SkipSessions { .. } | Declare { .. } | Unlog { .. } | EndGeneration | AmendSnapshots(_) | ExpireSession { .. }
        | Freeze { .. } | Thaw { .. } | SweepSessions { .. } | LinkSlots { .. } | Unfragment { .. }
        | NoteSilence(_) | KeepFiles { .. } => {
            return Err(FsError::user(Errno::EPERM));
        }
    }
    Ok(())
}

fn each_delivered(delivery: &mut Delivery, visit: &mut impl FnMut(&mut InodeId)) {
    visit(&mut delivery.directory);
    for delivered in &mut delivery.changes {
        match &mut delivered.change {
            // The engine refuses a new inode whose id is not reserved.
            LocalChange::Create { create, inode: _ } | LocalChange::CreateGuarded { create, inode: _ } => {
                visit(&mut create.parent)
            }
            LocalChange::SetAttr { inode, .. } => visit(inode),
            // The engine refuses these unless the name refers to the inode.
            LocalChange::Remove { parent, .. } | LocalChange::RemoveGuarded { parent, .. } => visit(parent),
            LocalChange::Rename { rename, .. } => {
                [&mut rename.parent, &mut rename.new_parent].into_iter().for_each(&mut *visit)
            }
            LocalChange::Commit(commit)
            | LocalChange::CommitLogged(commit, _)
            | LocalChange::CommitGuarded(commit, ..) => commit.files.iter_mut().for_each(|file| visit(&mut file.inode)),
        }
    }
}
