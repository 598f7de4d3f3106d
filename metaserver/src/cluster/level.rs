//! The cluster's feature level as this node knows it.
//!
//! The level travels with every message between nodes and with every log entry. Not here: the
//! decision to raise it (`upgrade.rs`). Invariant: a level is recorded durably before the node
//! stores or sends anything of that level, so an older program refuses the data directory in time.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, Ordering};

use pando_tasks::run_blocking;
use pando_types::{FeatureLevel, FsError, Release};
use parking_lot::Mutex;
use tracing::{error, warn};

/// Makes a new level durable. The error is a sentence.
pub type RecordLevel = Box<dyn FnMut(FeatureLevel) -> Result<(), String> + Send>;

/// A node's feature level. It outlives the restarts of the node within its process.
pub struct NodeLevel {
    present: AtomicU16,
    max: FeatureLevel,
    record: Mutex<RecordLevel>,
    /// Set once the node has seen a level above `max`.
    outdated: OnceLock<String>,
}

impl NodeLevel {
    /// A node at the recorded level `present`, whose program knows the levels up to `max`.
    pub fn new(present: FeatureLevel, max: FeatureLevel, record: RecordLevel) -> NodeLevel {
        NodeLevel { present: AtomicU16::new(present.0), max, record: Mutex::new(record), outdated: OnceLock::new() }
    }

    pub(crate) fn unrecorded(level: FeatureLevel) -> std::sync::Arc<NodeLevel> {
        NodeLevel::new(level, FeatureLevel::NEWEST, Box::new(|_| Ok(()))).into()
    }

    pub(crate) fn present(&self) -> FeatureLevel {
        FeatureLevel(self.present.load(Ordering::Acquire))
    }

    /// The highest level that the program knows.
    pub(crate) fn max(&self) -> FeatureLevel {
        self.max
    }

    /// Fails if the program is too old for the cluster. The node then takes no part in it.
    pub(crate) fn check(&self) -> Result<(), FsError> {
        self.outdated.get().map_or(Ok(()), |why| Err(FsError::incompatible(why.clone())))
    }

    /// Raises the node to `level`, unless it is there already.
    pub(crate) fn raise(&self, level: FeatureLevel) -> Result<(), FsError> {
        if level <= self.present() {
            return Ok(());
        }
        if level > self.max {
            let why = too_old(Release::CURRENT, self.max, level);
            if self.outdated.set(why.clone()).is_ok() {
                error!("this node cannot take part: {why}");
            }
            return Err(FsError::incompatible(why));
        }
        run_blocking(|| {
            let mut record = self.record.lock();
            if level > self.present() {
                record(level).map_err(FsError::unavailable)?;
                self.present.store(level.0, Ordering::Release);
                warn!(%level, "the cluster's feature level is raised; older programs cannot open this node's data");
            }
            Ok(())
        })
    }

    /// Call before a replica's log is begun or erased, which the first level cannot record. This
    /// raise needs no operator, because every program that can connect knows the level.
    pub(crate) fn allow_new_logs(&self) -> Result<(), FsError> {
        self.raise(FeatureLevel::INCARNATIONS)
    }
}

/// Why a program that knows the levels up to `max` cannot work in a cluster at `level`.
pub(crate) fn too_old(release: Release, max: FeatureLevel, level: FeatureLevel) -> String {
    format!("its Pando {release} knows feature levels up to {max}, and the cluster is at {level}; upgrade Pando there")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn level_rises_only_after_it_is_recorded() {
        let (results_to, results) = sync_channel(2);
        let level = NodeLevel::new(FeatureLevel(1), FeatureLevel(2), Box::new(move |_| results.try_recv().unwrap()));
        [Err("disk full".to_owned()), Ok(())].into_iter().for_each(|result| results_to.send(result).unwrap());
        assert_eq!(level.raise(FeatureLevel(2)).unwrap_err().detail, "disk full");
        assert_eq!((level.present(), level.check()), (FeatureLevel(1), Ok(())));
        for raised in [2, 2, 1] {
            level.raise(FeatureLevel(raised)).unwrap();
            assert_eq!(level.present(), FeatureLevel(2));
        }
    }

    #[test]
    fn unknown_level_makes_the_node_incompatible() {
        let level = NodeLevel::new(FeatureLevel(2), FeatureLevel(2), Box::new(|_| panic!("it must not be recorded")));
        assert!(level.raise(FeatureLevel(3)).unwrap_err().is_incompatible());
        assert!(level.check().unwrap_err().detail.contains("up to 2, and the cluster is at 3"));
        assert_eq!(level.present(), FeatureLevel(2));
    }
}
