//! Warns of directories that are above a soft limit.

use pando_types::project::Project;
use pando_types::{ProjectId, Projects};

/// More warnings would hide the other problems.
const WARNINGS_MAX: usize = 10;

pub(crate) fn above_soft_limit(table: &Projects) -> impl Iterator<Item = (&ProjectId, &Project)> {
    table.rows.iter().filter(|(_, row)| row.quota.bytes.excess.or(row.quota.inodes.excess).is_some())
}

pub(super) fn problems(table: &Projects) -> Vec<String> {
    let warning = |(id, row): (&ProjectId, &Project)| {
        let owner =
            row.tenant.as_ref().map_or(format!("the directory with inode {id}"), |name| format!("tenant {name}"));
        let is_expired =
            [row.quota.bytes, row.quota.inodes].iter().any(|limit| limit.excess.is_some_and(|e| e.is_expired));
        let effect = if is_expired { " and cannot grow" } else { "" };
        format!("{owner} is above its soft quota{effect}; delete files there, or see `pando quota list`")
    };
    above_soft_limit(table).take(WARNINGS_MAX).map(warning).collect()
}
