//! The messages between a worker process and its parent: one line of JSON each.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use pando_types::InodeId;
use pando_types::caller::User;
use pando_types::project::TenantName;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::InsightError;

/// The cluster, the part of it that is asked about, and the asker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct QueryScope {
    pub addresses: String,
    /// The folder of the certificates.
    pub tls: Option<PathBuf>,
    /// For a certificate that is not a tenant's, and for a cluster without certificates.
    pub tenant: Option<TenantName>,
    pub top: TopDirectory,
    pub user: User,
    /// The answer goes to a model that may not get the text of files.
    pub hides_text: bool,
}

/// The directory that a question is confined to.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TopDirectory {
    /// Where the path begins, if not at the root.
    pub start: Option<InodeId>,
    pub path: PathBuf,
}

/// A statement, with the values of its `:name` parameters.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SqlQuery {
    pub sql: String,
    pub arguments: BTreeMap<String, Value>,
}

/// What a worker may use before it is ended.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct WorkerLimits {
    pub time: Duration,
    pub memory_bytes: u64,
}

/// What an asker sends to a mount, which adds the cluster, the top directory and the user.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RelayedQuery {
    /// From the mount point.
    pub path: PathBuf,
    pub query: SqlQuery,
    pub rows_max: u64,
    pub limits: WorkerLimits,
    #[serde(default)]
    pub hides_text: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WorkerJob {
    /// Prepares a statement without running it.
    Check(SqlQuery),
    /// Sends the first rows, and counts the others.
    Run { scope: QueryScope, query: SqlQuery, rows_max: u64 },
    /// Describes a Parquet footer, given in base64, as one row with one value.
    Footer(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WorkerMessage {
    Columns(Vec<String>),
    Row(Vec<Value>),
    End(RowCount),
    Error(InsightError),
}

/// How many rows a statement has.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct RowCount {
    pub rows: u64,
    /// Otherwise there are at least that many.
    pub is_exact: bool,
    /// It is a report that has more rows than its limit.
    #[serde(skip)]
    pub is_over_limit: bool,
}
