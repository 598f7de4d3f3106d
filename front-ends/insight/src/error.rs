//! The errors of queries, which also travel from a worker to its parent.

use pando_types::FsError;
use serde::{Deserialize, Serialize};

/// Why a question has no answer.
#[derive(Debug, Clone, thiserror::Error, Serialize, Deserialize)]
pub enum InsightError {
    /// The statement or its arguments are wrong. The text has nothing from the file system.
    #[error("{0}")]
    Statement(String),
    /// The work failed. The text may have names that the asker can see.
    #[error("{0}")]
    Failed(String),
    #[error("the process of the query ended: {0}")]
    Crashed(String),
    #[error("the query took more than {0} s; narrow it with WHERE or a directory, or raise --time-max")]
    Time(u64),
    #[error("the query needs more memory than --memory-max; narrow it, take sums from `usage`, or raise the limit")]
    Memory,
}

impl From<FsError> for InsightError {
    fn from(error: FsError) -> InsightError {
        InsightError::Failed(error.detail)
    }
}

pub(crate) type Result<T> = std::result::Result<T, InsightError>;

pub(crate) fn failed(text: impl ToString) -> InsightError {
    InsightError::Failed(text.to_string())
}
