//! Counts a shard's work by client and by directory while somebody watches.
//!
//! Invariants: without a watcher, nothing is counted. A sample holds at most [`ROWS_MAX`] clients
//! and as many directories; when it is full, the less busy ones are dropped.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use pando_types::project::{Activity, ActivitySample, ProjectId};
use pando_types::{InodeId, SessionId};
use parking_lot::Mutex;

const ROWS_MAX: usize = 4096;

/// A sample that grows until it is dropped.
pub(crate) type OpenSample = Arc<Mutex<ActivitySample>>;

/// The rows of a sample that a request counts in.
pub(crate) struct Origin {
    pub owner: ProjectId,
    pub tenant: ProjectId,
    pub session: SessionId,
    pub directory: Option<InodeId>,
}

/// The open samples of a shard.
#[derive(Default)]
pub(crate) struct Samples {
    open: Mutex<Vec<Weak<Mutex<ActivitySample>>>>,
    is_watched: AtomicBool,
}

impl Samples {
    /// Counts the shard's work in `sample` until that is dropped.
    pub fn watch(&self, sample: &OpenSample) {
        let mut open = self.open.lock();
        open.retain(|sample| sample.strong_count() > 0);
        open.push(Arc::downgrade(sample));
        self.is_watched.store(true, Ordering::Relaxed);
    }

    pub fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    pub fn record(&self, origin: &Origin, activity: Activity) {
        let mut open = self.open.lock();
        open.retain(|sample| sample.upgrade().inspect(|sample| add(&mut sample.lock(), origin, activity)).is_some());
        self.is_watched.store(!open.is_empty(), Ordering::Relaxed);
    }
}

fn add(sample: &mut ActivitySample, origin: &Origin, activity: Activity) {
    if sample.clients.len().max(sample.directories.len()) >= ROWS_MAX {
        sample.keep_busiest(ROWS_MAX / 2);
    }
    *sample.projects.entry(origin.owner).or_default() += activity;
    *sample.clients.entry((origin.session, origin.tenant)).or_default() += activity;
    if let Some(directory) = origin.directory {
        *sample.directories.entry(directory).or_default() += activity;
    }
}
