//! Which leases an answer may grant, and which leases a change must revoke.

use pando_engine::keys::dentry::Dentry;
use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyView;
use pando_engine::read;
use pando_types::command::Touches;
use pando_types::delegation::{Delivered, LocalChange};
use pando_types::intent::Want;
use pando_types::limits::ENTRIES_PER_PURGE_MAX;
use pando_types::request::{InodeRead, InodeRef, Located, NameRead, Partial, Query, Request, Response};
use pando_types::{Attr, Command, Errno, FileKind, FileName, FsError, InodeId, Reply, SessionId};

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

/// Whether the answer to a request may carry the leases of files with several names.
pub(crate) fn may_lease_links(request: &Request) -> bool {
    matches!(request, Request::Read(InodeRead { snapshot: None, .. }))
}

/// The leases that would cover the files with several names in an answer.
pub(crate) fn links_leasable_with(answer: &Response) -> Vec<InodeId> {
    let mut leases = Vec::new();
    let mut add = |attr: &Attr| {
        if attr.kind != FileKind::Directory && attr.nlink > 1 && !leases.contains(&attr.inode.links_lease()) {
            leases.push(attr.inode.links_lease());
        }
    };
    match answer {
        Response::Attr(Partial { own: attr, .. }) | Response::Located(Located::Inode(InodeRef::Here(attr))) => {
            add(attr)
        }
        Response::Content(content) => add(&content.attr),
        Response::Directory(page) => page.own.entries.iter().filter_map(|entry| entry.attr.as_ref()).for_each(add),
        Response::Names(names) => names
            .iter()
            .filter_map(|name| if let NameRead::Found(found) = name { Some(&found.attr) } else { None })
            .for_each(add),
        _ => {}
    }
    leases
}

/// The leases of the files of which a command moves or removes a name. A file that has one name
/// now may have several by the time that the command is applied.
pub(super) fn relinked(view: &AnyView<'_>, slots: &Slots, command: &Command) -> Vec<InodeId> {
    let file = |parent: InodeId, name: &FileName| {
        let dentry = read::dentry(view, parent, name).ok().flatten();
        dentry.filter(|dentry| dentry.kind != FileKind::Directory).map(|dentry| dentry.inode)
    };
    let mut files = Vec::new();
    match command {
        Command::Unlink { parent, name, .. } | Command::UnlinkIf { parent, name, .. } => {
            files.extend(file(*parent, name))
        }
        Command::Rename(rename) | Command::RenameIf(rename, _) => {
            files.extend(file(rename.parent, &rename.name));
            files.extend(file(rename.new_parent, &rename.new_name));
        }
        Command::Publish(publish) => {
            files.extend(publish.files.iter().filter_map(|new| file(publish.parent, &new.name)))
        }
        Command::Purge { directory } => {
            let page = read::readdir(view, slots, *directory, None, false, ENTRIES_PER_PURGE_MAX as u32);
            files.extend(page.into_iter().flat_map(|page| page.entries).map(|entry| entry.inode));
        }
        Command::Deliver(delivery) => {
            for Delivered { change, .. } in &delivery.changes {
                match change {
                    LocalChange::Remove { inode, .. } | LocalChange::RemoveGuarded { inode, .. } => files.push(*inode),
                    LocalChange::Rename { rename, inode } => {
                        files.extend(file(rename.new_parent, &rename.new_name).into_iter().chain([*inode]));
                    }
                    _ => {}
                }
            }
        }
        Command::Prepare { wants, .. } => {
            for want in wants {
                match want {
                    Want::Name { parent, name } => files.extend(file(*parent, name)),
                    Want::Inode(inode) => files.push(*inode),
                    Want::Path(_) | Want::NewDirectory(_) => {}
                }
            }
        }
        _ => {}
    }
    files.into_iter().map(InodeId::links_lease).collect()
}

/// Like [`relinked`], after the change. A name may have got another file since.
pub(super) fn relinked_by(reply: &Reply) -> Vec<InodeId> {
    let files = match reply {
        Reply::Unlinked { inode, .. } => [Some(*inode), None],
        Reply::Renamed { inode, replaced, .. } => [Some(*inode), *replaced],
        _ => [None; 2],
    };
    files.into_iter().flatten().map(InodeId::links_lease).collect()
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
        Touches::Directory(directory) if matches!(command, Command::Unfragment { .. }) => {
            let parts = read::fragment_map(view, directory).ok().flatten().into_iter().flat_map(|map| map.parts);
            directories(parts.chain([directory]).collect())
        }
        Touches::Directory(directory) => directories(vec![directory]),
        Touches::Inode(inode) => files(vec![inode]),
        Touches::DirectoryAndInode(directory, inode) => Touched { directories: vec![directory], ..files(vec![inode]) },
        Touches::Subdirectory { parent, name, source } => {
            let target = dentry(parent, name);
            // A directory that moves gets a new ctime.
            let moved = match command {
                Command::Rename(rename) | Command::RenameIf(rename, _) => dentry(rename.parent, &rename.name),
                _ => None,
            };
            let leased = [parent].into_iter().chain(source).chain(if_directory(target)).chain(if_directory(moved));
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
            LocalChange::Create { create, .. } | LocalChange::CreateGuarded { create, .. } => {
                touched.directories.push(create.parent)
            }
            LocalChange::SetAttr { inode, .. } => touched.files.push(*inode),
            LocalChange::Remove { parent, inode, .. } | LocalChange::RemoveGuarded { parent, inode, .. } => {
                touched.directories.extend([*parent, *inode])
            }
            LocalChange::Rename { rename, .. } => touched.directories.extend([rename.parent, rename.new_parent]),
            LocalChange::Commit(commit)
            | LocalChange::CommitLogged(commit, _)
            | LocalChange::CommitGuarded(commit, ..) => {
                touched.files.extend(commit.files.iter().map(|file| file.inode))
            }
        }
    }
    touched
}
