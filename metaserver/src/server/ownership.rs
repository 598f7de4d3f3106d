//! Tells a copy of a data directory from the directory that uses the object store.
//!
//! Two copies on one store would delete each other's segments. So a node keeps a numbered mark in
//! the store, and the same mark in its file OWNER. It renews both when it starts and stops, and
//! while its state changes. A directory whose mark is behind the store's is an outdated copy.
//! Invariant: the file is written before the store, so a crash never leaves it behind.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pando_rpc::Pool;
use pando_segments::{SegmentError, Store};
use pando_tasks::run_blocking;
use pando_types::request::{ReadNodeReport, RequestMessage};
use pando_types::shard_map::ClusterTag;
use pando_types::{MapEpoch, NodeId};
use tracing::warn;

use super::data_dir::{io_error, random_id};
use super::error::ServerError;
use super::small_file;
use crate::cluster::owner_mark::OwnerMark;
use crate::node::peers::ASK_TIMEOUT;

const NAME: &str = "OWNER";
/// The operator creates this file to make a copy the owner. It applies to one start only.
const TAKE_OVER: &str = "TAKE_OVER";

/// One node's claim to the store.
pub(super) struct Ownership {
    pub data: PathBuf,
    pub node: NodeId,
    pub cluster: ClusterTag,
    /// The address at which other nodes reach this one.
    pub address: String,
}

impl Ownership {
    /// Like [`Ownership::claim`], unless this directory is a copy of one whose server still runs.
    pub async fn claim_at_start(&self, store: &Store, url: &str, pool: &Pool) -> Result<(), ServerError> {
        self.refuse_running_original(store, url, pool).await?;
        self.claim(store).await
    }

    /// Fails if the server that has made the mark still runs, and still uses the store at `url`.
    pub async fn refuse_running_original(&self, store: &Store, url: &str, pool: &Pool) -> Result<(), ServerError> {
        let Some(address) = self.stored(store).await?.and_then(|mark| mark.running_at) else { return Ok(()) };
        match self.store_of_server(pool, &address).await.is_some_and(|theirs| is_same_store(&theirs, url)) {
            true => Err(ServerError::OriginalRuns { data: self.data.clone(), node: self.node, address }),
            false => Ok(()),
        }
    }

    /// Makes this directory the owner at a start, unless it is an outdated copy.
    pub async fn claim(&self, store: &Store) -> Result<(), ServerError> {
        let stored = self.stored(store).await?;
        if !is_taking_over(&self.data) {
            self.check(stored.as_ref())?;
            return self.write(store, stored, true).await;
        }
        warn!("{TAKE_OVER} is there: this directory owns the object store, and other copies of it are refused");
        self.write(store, stored, true).await?;
        // Only now, so that a start that is killed can be repeated.
        let consent = self.data.join(TAKE_OVER);
        Ok(small_file::remove(&consent).map_err(|e| io_error("remove", &consent, e))?)
    }

    /// Makes a new directory the owner.
    pub async fn take(&self, store: &Store) -> Result<(), ServerError> {
        self.write(store, self.stored(store).await?, true).await
    }

    /// Renews the mark. Fails with [`ServerError::OutdatedCopy`] if a copy has taken the store.
    pub async fn renew(&self, store: &Store, is_running: bool) -> Result<(), ServerError> {
        let stored = self.stored(store).await?;
        self.check(stored.as_ref())?;
        self.write(store, stored, is_running).await
    }

    async fn stored(&self, store: &Store) -> Result<Option<OwnerMark>, SegmentError> {
        OwnerMark::stored(store, self.node).await
    }

    pub fn retired(&self) -> ServerError {
        ServerError::Retired { data: self.data.clone(), node: self.node }
    }

    fn own(&self) -> Option<OwnerMark> {
        OwnerMark::parse(&fs::read(self.data.join(NAME)).ok()?)
    }

    /// The store's mark is behind after an interrupted renewal, and in a copy of the store.
    pub fn check(&self, stored: Option<&OwnerMark>) -> Result<(), ServerError> {
        if stored.is_some_and(OwnerMark::is_retired) {
            return Err(self.retired());
        }
        let is_owner =
            |stored: &OwnerMark| self.own().is_some_and(|own| own.id == stored.id || own.number > stored.number);
        match stored.is_none_or(is_owner) {
            true => Ok(()),
            false => Err(ServerError::OutdatedCopy { data: self.data.clone(), node: self.node }),
        }
    }

    /// The store of this node's server at `address`. This process answers only that it is starting.
    async fn store_of_server(&self, pool: &Pool, address: &str) -> Option<String> {
        let request = RequestMessage::unrouted(ReadNodeReport { epoch: MapEpoch(u64::MAX) });
        let answer =
            pool.call(address, &RequestMessage { cluster: self.cluster, ..request }, ASK_TIMEOUT).await.ok()?;
        let report = answer.answer_to::<ReadNodeReport>().ok()?;
        (report.node == self.node).then_some(report.object_store)
    }

    /// Writes the next mark. A full disk or store only costs this renewal.
    async fn write(&self, store: &Store, stored: Option<OwnerMark>, is_running: bool) -> Result<(), ServerError> {
        let number = stored.map_or(0, |mark| mark.number);
        let (number, id) = match self.own().filter(|own| own.number > number) {
            // The store has not got this mark yet. Counting on would outrun another copy's marks.
            Some(own) => (own.number, own.id),
            None => (number.saturating_add(1), random_id()?),
        };
        let running_at = is_running.then(|| self.address.clone());
        let text = OwnerMark::new(number, id, running_at).to_text();
        if let Err(error) = run_blocking(|| small_file::replace(&self.data.join(NAME), text.as_bytes())) {
            warn!(%error, "cannot write the file {NAME}; a copy of the data directory may not be noticed");
            return Ok(());
        }
        match store.put_owner_mark(self.node, text.into()).await {
            Err(SegmentError::Full { .. }) => Ok(()),
            written => Ok(written?),
        }
    }
}

/// Whether the operator has declared this directory an older copy that takes over the store.
pub(super) fn is_taking_over(data: &Path) -> bool {
    data.join(TAKE_OVER).exists()
}

/// Whether two URLs are equal, or lead to one folder through a link.
fn is_same_store(one: &str, other: &str) -> bool {
    let id = |url: &str| fs::metadata(url.strip_prefix("file://")?).ok().map(|folder| (folder.dev(), folder.ino()));
    one == other || id(one).is_some_and(|one| id(other) == Some(one))
}

#[cfg(test)]
mod tests {
    use pando_segments::StoreConfig;
    use pando_types::Format;

    use super::*;

    /// A new data directory, with the mark of `original` if that is given.
    fn directory(top: &Path, name: &str, original: Option<&Ownership>) -> Ownership {
        let data = top.join(name);
        fs::create_dir(&data).unwrap();
        original.inspect(|original| _ = fs::copy(original.data.join(NAME), data.join(NAME)).unwrap());
        Ownership { data, node: NodeId(1), cluster: ClusterTag::of("c"), address: "127.0.0.1:1".into() }
    }

    async fn store(top: &Path) -> Store {
        let config = StoreConfig { url: format!("file://{}", top.display()), s3_endpoint: None, cluster: "c".into() };
        Store::open(&config).await.unwrap()
    }

    #[test]
    fn mark_matches_its_golden_text() {
        let golden = Format::OwnerMark.only().golden;
        assert_eq!(OwnerMark::parse(golden).unwrap().to_text().as_bytes(), golden);
    }

    #[tokio::test]
    async fn only_the_first_of_two_copies_starts_unless_the_other_takes_over() {
        let top = tempfile::tempdir().unwrap();
        let (store, original) = (store(top.path()).await, directory(top.path(), "original", None));
        original.claim(&store).await.unwrap();
        let (copy, unmarked) = (directory(top.path(), "copy", Some(&original)), directory(top.path(), "old", None));
        copy.claim(&store).await.unwrap();
        for outdated in [&original, &unmarked] {
            assert!(matches!(outdated.claim(&store).await, Err(ServerError::OutdatedCopy { .. })));
        }
        fs::write(original.data.join(TAKE_OVER), "").unwrap();
        original.claim(&store).await.unwrap();
        assert!(matches!(copy.renew(&store, true).await, Err(ServerError::OutdatedCopy { .. })));
        assert!(!original.data.join(TAKE_OVER).exists());
    }

    #[tokio::test]
    async fn owner_starts_after_renewals_that_did_not_reach_the_store() {
        let top = tempfile::tempdir().unwrap();
        let (store, owner) = (store(top.path()).await, directory(top.path(), "owner", None));
        owner.claim(&store).await.unwrap();
        let first = store.owner_mark(owner.node).await.unwrap().unwrap();
        for _ in 0..3 {
            owner.claim(&store).await.unwrap();
            store.put_owner_mark(owner.node, first.clone()).await.unwrap();
        }
        assert_eq!(owner.own().unwrap().number, 2);
    }
}
