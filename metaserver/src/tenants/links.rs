//! Finds the files that have hard links on both sides of the boundary of a tenant or of a tree.
//!
//! It relies on the projects of their directories, so the result is exact for a project that is
//! counted. For a tree it reads only files with several names. For tenants it reads all, because a
//! file can stay with the tenant of a name that is gone.
//! Not here: refusing a move (`projects/moves.rs`).

use std::collections::BTreeSet;

use pando_engine::read::{self, LinkedFile};
use pando_types::limits::DIRECTORIES_PER_FILE_MAX;
use pando_types::project::ProjectState;
use pando_types::request::{FindCrossingLinks, FoundFile, FoundFiles};
use pando_types::{FsError, InodeId, ProjectId, Projects};

use super::inodes::{live, projects_of};
use crate::node::LocalNode;

/// Answers a [`FindCrossingLinks`] at the leader of its first inode.
pub(crate) async fn find_crossing(node: &LocalNode, request: FindCrossingLinks) -> Result<FoundFiles, FsError> {
    let FindCrossingLinks { from, tree } = request;
    let replica = node.leading_replica(node.shard_of(from.slot())?)?;
    let table = replica.read(|_| Ok(replica.summary().projects.clone())).await?;
    if table.rows.values().all(|row| row.tenant.is_none()) && tree.is_none() {
        return Ok(FoundFiles::default());
    }
    let page = replica
        .read_slots_from(from.slot(), move |view, last| match tree {
            Some(_) => read::linked_files(view, from, last),
            None => read::named_files(view, from, last),
        })
        .await?;
    let (linked, next) = page.found;
    let directories: BTreeSet<_> = linked.iter().flat_map(|file| &file.directories).map(|at| live(*at)).collect();
    let projects = projects_of(node, &Vec::from_iter(directories)).await?;
    let mut files = Vec::new();
    for LinkedFile { inode, project, mut directories } in linked {
        let of_names = directories.iter().filter_map(|directory| projects.get(&live(*directory)).copied());
        if of_names.clone().all(|of_name| of_name == project) {
            continue;
        }
        let all: Vec<ProjectId> = of_names.chain([project]).collect();
        let sides: BTreeSet<_> = all.iter().map(|project| side(&table, tree, *project)).collect();
        // While a project is counted, most files have another one than their directory.
        let may_be_counted = tree.is_none() && directories.len() == 1 && !all.iter().all(|id| is_settled(&table, *id));
        if sides.len() > 1 && !may_be_counted {
            directories.truncate(DIRECTORIES_PER_FILE_MAX);
            files.push(FoundFile { inode, directories, snapshot: None });
        }
    }
    Ok(FoundFiles { files, next: next.or(page.next_slot.map(|slot| InodeId::new(slot, 0))) })
}

fn is_settled(table: &Projects, project: ProjectId) -> bool {
    project == ProjectId::NONE || table.get(project).is_some_and(|row| row.state == ProjectState::Ready)
}

/// The tree or the tenant's root that contains a project, if any.
fn side(table: &Projects, tree: Option<ProjectId>, project: ProjectId) -> Option<ProjectId> {
    match tree {
        Some(tree) => table.chain(project).map(|(id, _)| id).find(|id| *id == tree),
        None => table.tenant_of(project).map(|(root, _)| root),
    }
}
