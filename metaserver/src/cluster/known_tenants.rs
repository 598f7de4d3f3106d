//! The newest table of projects that this node has seen, and what the node remembers of tenants.
//!
//! Not here: checking a tenant's requests (`tenants/`). Invariant: the table's version never
//! decreases, and is at least that of every local replica.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use pando_types::caller::TenantId;
use pando_types::limits::{CHANGE_CURSORS_PER_TENANT_MAX, SNAPSHOTS_MAX};
use pando_types::project::{Project, TenantName};
use pando_types::{ProjectId, Projects, Snapshot};
use parking_lot::{Mutex, RwLock};

/// The table with an index of its tenants, and two caches.
#[derive(Default)]
pub(crate) struct KnownTenants {
    table: RwLock<(Arc<Projects>, HashMap<TenantName, ProjectId>)>,
    /// The project that each snapshot's directory was in at the time. That never changes.
    snapshot_projects: Mutex<BTreeMap<Snapshot, ProjectId>>,
    cursors: Mutex<HashMap<TenantId, VecDeque<HiddenCursor>>>,
}

/// A position in a shard's history. It may contain another tenant's file name.
struct HiddenCursor {
    token: [u8; 8],
    cursor: Vec<u8>,
}

impl KnownTenants {
    /// Stores a table if it is newer than the current one.
    pub fn adopt(&self, projects: &Arc<Projects>) {
        if self.table.read().0.version >= projects.version {
            return;
        }
        let by_name = projects.rows.iter().filter_map(|(id, project)| Some((project.tenant.clone()?, *id))).collect();
        let mut table = self.table.write();
        if table.0.version < projects.version {
            *table = (projects.clone(), by_name);
        }
        drop(table);
        self.cursors.lock().retain(|tenant, _| projects.rows.values().any(|project| project.tenant_id == *tenant));
    }

    pub fn table(&self) -> Arc<Projects> {
        self.table.read().0.clone()
    }

    /// Calls `read` with the table, without counting a reference.
    pub fn with_table<T>(&self, read: impl FnOnce(&Projects) -> T) -> T {
        read(&self.table.read().0)
    }

    /// Calls `read` with the project of a tenant's root, if there is such a tenant.
    pub fn find<T>(&self, name: &TenantName, read: impl FnOnce(ProjectId, &Project) -> T) -> Option<T> {
        let table = self.table.read();
        let root = *table.1.get(name)?;
        Some(read(root, table.0.get(root)?))
    }

    pub fn project_of_snapshot(&self, snapshot: Snapshot) -> Option<ProjectId> {
        self.snapshot_projects.lock().get(&snapshot).copied()
    }

    pub fn remember_snapshot(&self, snapshot: Snapshot, project: ProjectId) {
        let mut known = self.snapshot_projects.lock();
        known.insert(snapshot, project);
        if known.len() > 2 * SNAPSHOTS_MAX {
            known.pop_first();
        }
    }

    /// Keeps a cursor on this node, and returns a random token for it.
    pub fn hide_cursor(&self, tenant: TenantId, cursor: Vec<u8>) -> Vec<u8> {
        let (token, mut all) = (RandomState::new().hash_one(tenant).to_be_bytes(), self.cursors.lock());
        let own = all.entry(tenant).or_default();
        own.truncate(CHANGE_CURSORS_PER_TENANT_MAX - 1);
        own.push_front(HiddenCursor { token, cursor });
        token.to_vec()
    }

    /// Takes the cursor of a token. `None` if it is forgotten, or is from another node or tenant.
    pub fn take_cursor(&self, tenant: TenantId, token: &[u8]) -> Option<Vec<u8>> {
        let mut all = self.cursors.lock();
        let own = all.get_mut(&tenant)?;
        Some(own.remove(own.iter().position(|hidden| hidden.token == token)?)?.cursor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_is_hidden_from_its_tenant_and_useless_to_another() {
        let (known, red, blue) = (KnownTenants::default(), TenantId::FIRST, TenantId(TenantId::FIRST.0 + 1));
        let token = known.hide_cursor(red, b"a name of another tenant".to_vec());
        assert_eq!(token.len(), 8);
        let oldest = known.hide_cursor(blue, vec![0]);
        (0..CHANGE_CURSORS_PER_TENANT_MAX).for_each(|_| drop(known.hide_cursor(blue, vec![1])));
        assert_eq!(known.take_cursor(blue, &oldest), None);
        assert_eq!(known.take_cursor(blue, &token), None);
        assert_eq!(known.take_cursor(red, &token).unwrap(), b"a name of another tenant");
    }
}
