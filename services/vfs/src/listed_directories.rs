//! Remembers the directories of which the kernel has just cached every entry with its attributes.
//!
//! Listing those attributes again makes the kernel forget each file's ACL, and `ls -l` then asks
//! for all of them. The kernel wants attributes only in its first request, unless programs need
//! them. So a first reply with nothing but `.` and `..` makes it list the names alone.
//!
//! Invariant: this is only advice. The kernel asks for any entry that it does not have.

use std::time::{Duration, Instant};

use ahash::RandomState;
use dashmap::DashMap;
use pando_client::Moment;
use pando_types::InodeId;

use crate::kernel_cache::LEASE_TTL;

/// The rest of the entries' time is left for the program that lists them again.
const AGE_MAX: Duration = Duration::from_secs(LEASE_TTL.as_secs() / 2);

/// A record lasts no longer than the kernel's inode of its directory.
#[derive(Default)]
pub(crate) struct ListedDirectories(DashMap<InodeId, FullListing, RandomState>);

struct FullListing {
    handle: u64,
    since: Moment,
    begun: Instant,
    is_complete: bool,
}

impl ListedDirectories {
    /// Records a request for the first entries with their attributes.
    pub(crate) fn begin(&self, directory: InodeId, handle: u64, since: Moment) {
        self.0.insert(directory, FullListing { handle, since, begun: Instant::now(), is_complete: false });
    }

    /// Records that a listing has reached its end.
    pub(crate) fn end(&self, directory: InodeId, handle: u64) {
        if let Some(mut listing) = self.0.get_mut(&directory) {
            listing.is_complete |= listing.handle == handle;
        }
    }

    /// Records that a listing has had an entry that the kernel does not cache.
    pub(crate) fn abandon(&self, directory: InodeId, handle: u64) {
        self.0.remove_if(&directory, |_, listing| listing.handle == handle);
    }

    /// Records that the kernel lacks the attributes of some entry.
    pub(crate) fn forget(&self, directory: InodeId) {
        self.0.remove(&directory);
    }

    /// The moment from which a lease must have lasted for the kernel to have all entries.
    pub(crate) fn cached_since(&self, directory: InodeId) -> Option<Moment> {
        let listing = self.0.get(&directory)?;
        (listing.is_complete && listing.begun.elapsed() < AGE_MAX).then_some(listing.since)
    }
}
