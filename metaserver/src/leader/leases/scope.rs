//! Which leases an answer may grant, and which leases a change must revoke.

use pando_engine::keys::dentry::Dentry;
use pando_engine::kv::any::AnyView;
use pando_engine::read;
use pando_types::command::Touches;
use pando_types::delegation::{Delivered, LocalChange};
use pando_types::intent::Want;
use pando_types::request::{InodeRead, InodeRef, Located, Partial, Query, Request, Response};
use pando_types::{Command, Errno, FileKind, FsError, InodeId, SessionId};

/// The inode that a request is about, if the answer may carry leases.
pub(crate) fn subject_of(request: &Request) -> Option<InodeId> {
    match request {
        Request::Read(InodeRead {
            inode,
            snapshot: None,
            query: Query::Lookup(_) | Query::ReadDir(_) | Query::GetAttr(_) | Query::ReadNames(_),
        }) => Some(*inode),
        _ => request.envelope()?.command.facts().leased_with_reply,
    }
}

/// The directories to lease with an answer: the subject, and a directory that was looked up.
pub(crate) fn leasable_with(
    subject: InodeId,
    answer: &Result<Response, FsError>,
) -> Option<impl Iterator<Item = InodeId> + use<>> {
    let found = match answer {
        Ok(
            Response::Attr(Partial { own: attr, fragments: None })
            | Response::Located(Located::Inode(InodeRef::Here(attr))),
        ) => match attr.kind {
            FileKind::Directory => Some(attr.inode),
            _ if attr.inode == subject => return None,
            _ => None,
        },
        Ok(
            Response::Directory(Partial { fragments: None, .. })
            | Response::Located(Located::Inode(_))
            | Response::Names(_)
            | Response::Reply(_),
        ) => None,
        Err(error) if error.errno == Errno::ENOENT => None,
        _ => return None,
    };
    Some([subject].into_iter().chain(found.filter(|found| *found != subject)))
}

/// The inodes of this shard that a change modifies.
#[derive(Default)]
pub(super) struct Touched {
    pub directories: Vec<InodeId>,
    /// Inodes whose attributes change. The caller finds the directories that cover them.
    pub files: Vec<InodeId>,
    /// The inode that an rmdir removes or a rename replaces. It may be in another shard.
    pub removed: Option<InodeId>,
}

pub(super) fn touched(view: &AnyView<'_>, command: &Command, by: SessionId) -> Touched {
    let dentry = |parent, name| read::dentry(view, parent, name).ok().flatten();
    // A directory that is removed or replaced loses its own leases too.
    let if_directory = |dentry: Option<Dentry>| dentry.filter(|d| d.kind == FileKind::Directory).map(|d| d.inode);
    let directories = |directories: Vec<InodeId>| Touched { directories, ..Touched::default() };
    let files = |files: Vec<InodeId>| Touched { files, ..Touched::default() };
    match command.facts().touches {
        Touches::Nothing => Touched::default(),
        Touches::Directory(directory) => directories(vec![directory]),
        Touches::Inode(inode) => files(vec![inode]),
        Touches::DirectoryAndInode(directory, inode) => Touched { directories: vec![directory], ..files(vec![inode]) },
        Touches::Subdirectory { parent, name, source } => {
            let target = dentry(parent, name);
            let leased = [parent].into_iter().chain(source).chain(if_directory(target));
            Touched { removed: target.map(|target| target.inode), ..directories(leased.collect()) }
        }
        Touches::Committed(commits) => files(commits.iter().map(|file| file.inode).collect()),
        // No lease covers a delegated directory, but its files may have names elsewhere by now.
        Touches::Delivered(delivery) if read::is_delegated_to(view, delivery.directory, by) => {
            files(delivery.changes.iter().flat_map(committed_files).collect())
        }
        Touches::Delivered(delivery) => delivered(&delivery.changes),
        Touches::Wanted(wants) => {
            let mut touched = Touched::default();
            for want in wants {
                match want {
                    Want::Name { parent, name } => {
                        touched.directories.extend([*parent].into_iter().chain(if_directory(dentry(*parent, name))));
                    }
                    Want::Inode(inode) => touched.files.push(*inode),
                    Want::Path(_) | Want::NewDirectory(_) => {}
                }
            }
            touched
        }
    }
}

fn committed_files(delivered: &Delivered) -> impl Iterator<Item = InodeId> {
    delivered.change.commit().into_iter().flat_map(|commit| &commit.files).map(|file| file.inode)
}

fn delivered(changes: &[Delivered]) -> Touched {
    let mut touched = Touched::default();
    for Delivered { change, .. } in changes {
        match change {
            LocalChange::Create { create, .. } => touched.directories.push(create.parent),
            LocalChange::SetAttr { inode, .. } => touched.files.push(*inode),
            LocalChange::Remove { parent, inode, .. } => touched.directories.extend([*parent, *inode]),
            LocalChange::Rename { rename, .. } => touched.directories.extend([rename.parent, rename.new_parent]),
            LocalChange::Commit(commit) | LocalChange::CommitLogged(commit, _) => {
                touched.files.extend(commit.files.iter().map(|file| file.inode))
            }
        }
    }
    touched
}
