//! End-to-end tests with real `pando` processes, mounts and programs; one module for each area.
//!
//! Each test asserts something that a user would notice. Tests that only need a file system also
//! run in an ordinary folder (`PANDO_E2E_DIR=DIR`), which shows that ext4 passes them. Other
//! tests begin with their preconditions (`tests/src/needs.rs`).

#![allow(clippy::unwrap_used)]

mod access_roles;
mod access_snapshots;
mod adoption;
mod appends;
mod bandwidth;
mod call_costs;
mod certificates;
mod checkpoints;
mod client_library;
mod clocks;
mod clones;
mod coherence;
mod crash;
mod delegation;
mod elasticity;
mod escaping;
mod external_suites;
mod failover;
mod far_store;
mod faults;
mod fragments;
mod full_disk;
mod growing_files;
mod help;
mod interrupts;
mod lifecycle;
mod linearizability;
mod local_cache;
mod local_files;
mod locations;
mod lock_owners;
mod logs;
mod lookahead;
mod malformed_requests;
mod many_mounts;
mod memory;
mod monitoring;
mod mount_limits;
mod mount_summaries;
mod mounting;
mod moves;
mod old_kernels;
mod path_api;
mod posix_attrs;
mod posix_io;
mod posix_locks;
mod posix_names;
mod posix_range;
mod programs;
mod qos;
mod quotas;
mod rebuilds;
mod remount;
mod remove_tree;
mod removed_trees;
mod repack;
mod replica_comparison;
mod restarts;
mod restored_cluster;
mod rolling_restart;
mod s3;
mod s3_access;
mod setgid;
mod shards;
mod single_server;
mod snapshots;
mod squash;
mod staging;
mod status;
mod store_check;
mod tenant_links;
mod tenant_requests;
mod tenants;
mod tls;
mod verb_output;
mod workflows;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use pando_tests::pando::{HANG_TIMEOUT, Options, Pando};

/// A test's own directory, by default on the shared mount.
pub struct TestDir {
    pando: Arc<Pando>,
    pub root: PathBuf,
}

impl TestDir {
    pub fn new(name: &str) -> TestDir {
        TestDir::on(Pando::shared(), name)
    }

    /// A directory on a separate mount whose data is on a tmpfs, where fsync is fast.
    pub fn in_memory(name: &str) -> TestDir {
        let options = Options { in_memory: true, hang_timeout: Some(4 * HANG_TIMEOUT), ..Options::default() };
        TestDir::on(Arc::new(Pando::up_with(options)), name)
    }

    fn on(pando: Arc<Pando>, name: &str) -> TestDir {
        let root = pando.path(name);
        std::fs::create_dir(&root).unwrap();
        TestDir { pando, root }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Whether the directory is on an ordinary file system instead of Pando.
    pub fn is_plain(&self) -> bool {
        self.pando.is_plain()
    }
}

/// Asserts that a call was refused with this errno.
#[track_caller]
pub fn assert_errno<T>(result: io::Result<T>, errno: i32) {
    match result {
        Ok(_) => panic!("succeeded instead of {}", io::Error::from_raw_os_error(errno)),
        Err(error) => assert_eq!(error.raw_os_error(), Some(errno), "{error}"),
    }
}

/// Asserts equality of file content with a message that fits a terminal.
#[track_caller]
pub fn assert_same_bytes(got: &[u8], want: &[u8]) {
    if let Some(difference) = pando_tests::bytes::difference(got, want) {
        panic!("{difference}");
    }
}
