//! The table of all projects, and the questions about their nesting.
//!
//! Invariant: a walk through the parents ends after [`PROJECT_DEPTH_MAX`] steps in any table.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Project, ProjectId, ProjectState, TenantName};
use crate::ids::TenantId;
use crate::limits::PROJECT_DEPTH_MAX;
use crate::withdrawn::Withdrawn;

/// All projects of the cluster, at most [`crate::limits::PROJECTS_MAX`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Projects {
    /// A table with a higher version replaces this one.
    pub version: u64,
    pub rows: BTreeMap<ProjectId, Project>,
    /// The number of tenants that were ever made.
    pub tenants_made: u32,
    pub withdrawn: Withdrawn,
}

impl Projects {
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub fn get(&self, id: ProjectId) -> Option<&Project> {
        self.rows.get(&id)
    }

    /// The project itself, then the projects that contain it, from the inside out.
    pub fn chain(&self, id: ProjectId) -> impl Iterator<Item = (ProjectId, &Project)> {
        let row = |id: ProjectId| self.get(id).map(|project| (id, project));
        std::iter::successors(row(id), move |(_, project)| row(project.parent)).take(PROJECT_DEPTH_MAX)
    }

    /// The projects that pay for an inode of `id`: its chain, and the chains that it is moving to.
    pub fn payers(&self, id: ProjectId) -> Vec<ProjectId> {
        let mut payers: Vec<ProjectId> = self.get(id).map(|_| id).into_iter().collect();
        let mut next = 0;
        while let Some(project) = payers.get(next).and_then(|id| self.get(*id)) {
            for above in std::iter::once(project.parent).chain(project.moving.map(|moving| moving.to)) {
                if self.get(above).is_some() && !payers.contains(&above) {
                    payers.push(above);
                }
            }
            next += 1;
        }
        payers
    }

    /// The tenant that an inode of this project belongs to, with the project of its root.
    pub fn tenant_of(&self, id: ProjectId) -> Option<(ProjectId, &TenantName)> {
        self.chain(id).find_map(|(id, project)| Some((id, project.tenant.as_ref()?)))
    }

    /// The number of the tenant that an inode of this project belongs to.
    pub fn tenant_id_of(&self, id: ProjectId) -> TenantId {
        let root = self.chain(id).find(|(_, project)| project.tenant.is_some());
        root.map_or(TenantId::DEFAULT, |(_, project)| project.tenant_id)
    }

    /// The project of a tenant's root. Its cost grows with the table.
    pub fn find_tenant(&self, name: &TenantName) -> Option<ProjectId> {
        self.rows.iter().find(|(_, project)| project.tenant.as_ref() == Some(name)).map(|(id, _)| *id)
    }

    /// Whether a rename or link from one project to the other crosses a border that is checked.
    /// The border of a project that is being counted or dissolved is not.
    pub fn are_apart(&self, one: ProjectId, other: ProjectId) -> bool {
        let has_border = |project: &Project| matches!(project.state, ProjectState::Settling | ProjectState::Ready);
        let innermost = |id| self.chain(id).find(|(_, project)| has_border(project)).map(|(id, _)| id);
        one != other && innermost(one) != innermost(other)
    }

    /// Whether a file of project `id` is given to `to` when it is found to have a name there too.
    pub fn yields_to(&self, id: ProjectId, to: ProjectId) -> bool {
        self.get(id).is_none_or(|project| project.state.is_ending()) || self.chain(to).any(|(above, _)| above == id)
    }

    /// Begins the next version of the table, in which `change` has changed or added one project.
    /// The allowances of the project and of its payers end, unless only the QoS policy changes.
    pub fn edit(&mut self, id: ProjectId, change: impl FnOnce(&mut Project)) {
        let (mut payers, before) = (self.payers(id), self.get(id).cloned());
        self.version += 1;
        let project = self.rows.entry(id).or_default();
        change(project);
        if project.tenant.as_ref() != before.as_ref().and_then(|before| before.tenant.as_ref()) {
            let next = TenantId(TenantId::FIRST.0.saturating_add(self.tenants_made));
            project.tenant_id = if project.tenant.is_some() { next } else { TenantId::DEFAULT };
            self.tenants_made = self.tenants_made.saturating_add(project.tenant.is_some().into());
        }
        if before.is_some_and(|before| Project { qos: project.qos, ..before } == *project) {
            return;
        }
        payers.extend(self.payers(id));
        for payer in payers {
            self.rows.entry(payer).and_modify(|project| project.epoch = self.version);
        }
    }
}
