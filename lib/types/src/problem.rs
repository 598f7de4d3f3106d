//! The problems that a cluster reports, each with a fixed code.
//!
//! Invariants: a released code keeps its meaning, and has a heading in docs/operate/alerts.md.
//! Codes travel as text, so that a program can read the report of a later one.

macro_rules! problem_kinds {
    ($($kind:ident $code:literal,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ProblemKind {
            $($kind,)*
        }

        impl ProblemKind {
            pub const ALL: &[ProblemKind] = &[$(ProblemKind::$kind,)*];

            pub fn code(self) -> &'static str {
                match self {
                    $(ProblemKind::$kind => $code,)*
                }
            }
        }
    };
}

problem_kinds! {
    NoMajority "no-majority",
    NoLeader "no-leader",
    NodeDown "node-down",
    NodeRefused "node-refused",
    NodeUnreachable "node-unreachable",
    NodeRemoved "node-removed",
    NodeDraining "node-draining",
    NodeHealing "node-healing",
    DiskNearlyFull "disk-nearly-full",
    ClockWrong "clock-wrong",
    CertificateExpiring "certificate-expiring",
    ReplicaFailed "replica-failed",
    ReplicaWithoutLog "replica-without-log",
    ReplicasDown "replicas-down",
    ReplicasTooFew "replicas-too-few",
    ReplicasDiffer "replicas-differ",
    ReplicasShareDomain "replicas-share-domain",
    ShardMoving "shard-moving",
    ShardUnreadable "shard-unreadable",
    PoolTooSmall "pool-too-small",
    StoreUnusable "store-unusable",
    StoresDiffer "stores-differ",
    SegmentsDamaged "segments-damaged",
    SmallFilesUnmoved "small-files-unmoved",
    RemovedTreeHeld "removed-tree-held",
    RemovedTreeStalled "removed-tree-stalled",
    SnapshotsNearLimit "snapshots-near-limit",
    SoftQuotaExceeded "soft-quota-exceeded",
    WriteLimitIgnored "write-limit-ignored",
    BackupStalled "backup-stalled",
    RestoreUnaccepted "restore-unaccepted",
    TokenDiffers "token-differs",
    WorkerFailing "worker-failing",
    WorkerStalled "worker-stalled",
    ClientWorkerStuck "client-worker-stuck",
    ClientWaiting "client-waiting",
    DiskStalled "disk-stalled",
    LinkDown "link-down",
    Other "other",
}

impl ProblemKind {
    fn of_code(code: &str) -> Option<ProblemKind> {
        ProblemKind::ALL.iter().copied().find(|kind| kind.code() == code)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub kind: ProblemKind,
    /// A sentence that says what is wrong, and what to do.
    pub text: String,
}

/// Problems in the order in which they are shown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Problems(pub Vec<Problem>);

impl Problems {
    /// From the two lists of a report. A problem with no code, or an unknown one, is `Other`.
    pub fn from_lists(texts: &[String], codes: &[String]) -> Problems {
        let problem = |(index, text): (usize, &String)| {
            let kind = codes.get(index).and_then(|code| ProblemKind::of_code(code));
            Problem { kind: kind.unwrap_or(ProblemKind::Other), text: text.clone() }
        };
        Problems(texts.iter().enumerate().map(problem).collect())
    }

    pub fn texts(&self) -> Vec<String> {
        self.0.iter().map(|problem| problem.text.clone()).collect()
    }

    pub fn codes(&self) -> Vec<String> {
        self.0.iter().map(|problem| problem.kind.code().to_owned()).collect()
    }

    pub fn push(&mut self, kind: ProblemKind, text: String) {
        self.0.push(Problem { kind, text });
    }

    pub fn add(&mut self, kind: ProblemKind, texts: impl IntoIterator<Item = String>) {
        self.0.extend(texts.into_iter().map(|text| Problem { kind, text }));
    }

    pub fn append(&mut self, others: Problems) {
        self.0.extend(others.0);
    }

    pub fn count(&self, kind: ProblemKind) -> usize {
        self.0.iter().filter(|problem| problem.kind == kind).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_of_older_and_newer_programs_keep_their_texts() {
        let texts = ["known", "of a later version", "of an earlier version"].map(String::from);
        let problems = Problems::from_lists(&texts, &["node-down".into(), "not-invented-yet".into()]);
        assert_eq!(problems.texts(), texts);
        assert_eq!(problems.codes(), ["node-down", "other", "other"]);
    }

    #[test]
    fn each_code_names_one_kind_and_has_a_heading_in_the_manual() {
        let page = include_str!("../../../docs/operate/alerts.md");
        for kind in ProblemKind::ALL {
            assert_eq!(ProblemKind::of_code(kind.code()), Some(*kind));
            assert!(page.contains(&format!("\n### {}\n", kind.code())), "{kind:?}");
        }
    }
}
