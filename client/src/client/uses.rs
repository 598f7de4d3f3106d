//! Tells Data Insight which job reads and writes in which directory.
//!
//! Not here: the reports (`namespace/use_reports.rs`). Invariant: no call waits for a server.

use std::sync::Arc;

use pando_types::InodeId;
use pando_types::uses::NamedJob;

use super::Client;
use crate::file::handle::{OpenMode, Opened};
use crate::job_names;
use crate::use_counters::UseCounter;

#[doc(hidden)]
impl Client {
    /// From here on the servers learn only when a directory is read: no job, and no bytes.
    pub fn disable_lineage(&self) {
        self.namespace.disable_lineage();
    }

    /// The same client, whose opens count for the job of a thread of this host, if it has one.
    pub async fn for_job_of_thread(&self, thread: u32, uid: u32) -> Option<Client> {
        if !self.namespace.records_lineage() {
            return None;
        }
        let job = self.shared.thread_jobs.of(thread, self.root(), uid).await?;
        Some(Client { job: Some(job), ..self.clone() })
    }

    /// The same client, whose opens count for the job of this process.
    pub fn for_own_job(&self, uid: u32) -> Client {
        let name = job_names::name_from(&|name| Some(std::env::var_os(name)?.to_string_lossy().into_owned()));
        Client { job: name.map(|name| Arc::new(NamedJob { root: self.root(), uid, name })), ..self.clone() }
    }

    /// Counts a handle, and what is later done with it, for the directories of its file.
    /// `seen_in` is one of them, in case this client has forgotten the names.
    pub fn note_open(&self, opened: &Opened, mode: OpenMode, seen_in: Option<InodeId>) {
        let is_read = mode.read && !mode.truncate;
        if !is_read && self.job.is_none() {
            return;
        }
        // An open does not say which name of a file with hard links was used.
        let mut parents = self.namespace.hints().parents(opened.attr.inode);
        parents.extend(seen_in);
        parents.sort_unstable();
        parents.dedup();
        for parent in parents {
            let Some(counter) = self.namespace.use_counter(parent, self.job.clone()) else { return };
            if is_read {
                counter.add_read(1, 0);
            }
            if seen_in.is_none_or(|seen_in| seen_in == parent) {
                self.shared.files.count_uses(opened.handle, counter);
            }
        }
    }

    /// Counts a file that gets into a directory without a handle.
    pub(super) fn note_write(&self, directory: InodeId) {
        if self.job.is_some() {
            self.namespace.use_counter(directory, self.job.clone()).inspect(|counter| counter.add_write());
        }
    }

    /// For a client that may read without ever opening a session.
    pub(crate) fn allow_session_for_reports(&self) {
        self.namespace.allow_session_for_reports();
    }

    /// Counts a file of this directory that is read without being opened.
    pub(crate) fn note_unopened(&self, directory: InodeId, bytes: u64) -> Option<Arc<UseCounter>> {
        self.namespace.allow_session_for_reports();
        self.namespace.use_counter(directory, self.job.clone()).inspect(|counter| counter.add_read(1, bytes))
    }
}
