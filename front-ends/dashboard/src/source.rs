//! Where the dashboard gets its figures.

use std::path::PathBuf;

use futures::future::BoxFuture;
use serde_json::Value;

/// The error is a sentence for the user.
pub type Reading = Result<Value, String>;

/// A kind of reading. Each fails alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// The JSON of `pando status`, with `shard_leaders`.
    Status,
    /// The sum of the mounts' summaries, and the slowest mounts.
    Mounts,
    /// The JSON of `pando top --cluster`, with `evicted`.
    Load,
    /// The fullest quotas, as in `pando quota list`.
    Quotas,
}

impl Topic {
    pub(crate) const ALL: [Topic; 4] = [Topic::Status, Topic::Mounts, Topic::Load, Topic::Quotas];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Topic::Status => "status",
            Topic::Mounts => "mounts",
            Topic::Load => "load",
            Topic::Quotas => "quotas",
        }
    }
}

/// A cluster, which need not work.
pub trait DashboardSource: Send + Sync {
    fn read(&self, topic: Topic) -> BoxFuture<'_, Reading>;

    /// The largest entries of a directory.
    fn space(&self, path: PathBuf) -> BoxFuture<'_, Reading>;
}
