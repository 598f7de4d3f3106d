//! Requests about many names or a whole tree, kept in step with this client's delegations.

use pando_types::caller::User;
use pando_types::command::Publish;
use pando_types::request::{NamedInode, ReadNames};
use pando_types::{Attr, Errno, FileName, FsError, InodeId};

use super::Namespace;

impl Namespace {
    pub(crate) async fn read_names(
        &self,
        parent: InodeId,
        query: ReadNames,
    ) -> Result<Vec<Option<NamedInode>>, FsError> {
        let parent = self.delivered(parent).await;
        self.meta.read_names(parent, query).await
    }

    pub(crate) async fn publish(&self, publish: Publish) -> Result<Vec<Result<Attr, Errno>>, FsError> {
        let (changes, parent) = (self.changes(), publish.parent);
        let names = publish.files.iter().map(|file| changes.name(parent, &file.name));
        let _running = changes.begin(names.chain([changes.inode(parent)]).collect::<Vec<_>>());
        self.evict_delivered(parent).await;
        if let Some(target) = self.merged_into(parent) {
            return Box::pin(self.publish(Publish { parent: target, ..publish })).await;
        }
        self.meta.publish(publish).await
    }

    /// The caller has checked the permissions.
    pub(crate) async fn detach(&self, parent: InodeId, name: &FileName, directory: InodeId) -> Result<(), FsError> {
        let _running = self.changes().of_name(parent, name);
        self.evict_delivered(parent).await;
        self.evict_delivered(directory).await;
        self.meta.as_user(User::ROOT).detach(parent, name, directory).await
    }

    /// Makes all further calls about a directory and its tree go to the shard.
    async fn evict_delivered(&self, directory: InodeId) {
        let Some(delegation) = self.delegations().of(directory) else { return };
        let evicted = delegation.update_tree(|tree| tree.evict(directory));
        delegation.deliver().await;
        self.delegations().unindex(evicted);
    }
}
