//! Saves the cluster's current addresses for a mount's successor, whose command line may be old.

use pando_types::FsError;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::mount_state::{MountState, Saved, StateKind, StateRecord};

/// A few are enough, and a new connection asks each of them.
const ADDRESSES_MAX: usize = 8;

#[derive(Serialize, Deserialize)]
struct SavedServers(Vec<String>);

impl Saved for SavedServers {
    const KIND: StateKind = StateKind::Servers;
}

pub(crate) struct KnownServers {
    state: MountState,
    record: Mutex<StateRecord>,
}

impl KnownServers {
    /// Also returns the comma-separated `named` addresses, followed by the predecessor's others.
    pub(crate) fn inherit(state: &MountState, named: &str) -> Result<(KnownServers, Vec<String>), FsError> {
        let mut seeds = Vec::from_iter(named.split(',').map(|address| address.trim().to_owned()));
        let (saved, record) = state.inherit::<SavedServers>()?.pop().unzip();
        for address in saved.into_iter().flat_map(|SavedServers(addresses)| addresses) {
            if !seeds.contains(&address) {
                seeds.push(address);
            }
        }
        Ok((KnownServers { state: state.clone(), record: Mutex::new(record.unwrap_or_default()) }, seeds))
    }

    /// Keeps the last of the comma-separated addresses, because the oldest nodes leave first.
    pub(crate) fn save(&self, addresses: impl FnOnce() -> String) {
        let newest = || SavedServers(addresses().rsplit(',').take(ADDRESSES_MAX).map(str::to_owned).collect());
        self.state.save(&mut self.record.lock(), newest);
    }
}
