//! The ways in which a model can look around: the same for `pando mcp` and `pando ask`.
//!
//! Invariants: each is a query with the asker's rights and limits. The text of a file is in an
//! answer only if the runner's scope allows it.

use serde_json::Value;

use crate::error::{InsightError, Result};
use crate::job::SqlQuery;
use crate::limits::{LINE_BYTES_MAX, MODEL_ROWS_MAX};
use crate::place::QueryPlace;
use crate::runner::{QueryAnswer, QueryRunner};
use crate::search::CardSearch;

const SEARCH_RESULTS: usize = 10;
const DESCRIBE: &str = "
WITH below AS MATERIALIZED (SELECT path, depth, owner, total_files, total_bytes FROM directories WHERE depth <= 1)
SELECT * FROM (
  SELECT 'directory' AS kind, path, format('%d files, %d bytes, of %s', total_files, total_bytes, owner) AS about
  FROM below ORDER BY depth, total_bytes DESC LIMIT 21)
UNION ALL SELECT * FROM (
  SELECT kind, path, summary || coalesce('. README: ' || substr(text, 1, 300), '')
  FROM cards ORDER BY length(path), path LIMIT 20)
UNION ALL SELECT * FROM (
  SELECT kind, path, size || ' bytes' FROM files
  WHERE directory = top_directory() ORDER BY size < 65536 DESC, name LIMIT 20)
UNION ALL SELECT * FROM (
  SELECT 'snapshot', path, datetime(created_at, 'unixepoch') FROM snapshots ORDER BY 3 DESC LIMIT 5)";
/// Its rows come by direction, depth and job.
pub const LINEAGE: &str = "SELECT * FROM lineage(:path)";

/// A tool with one argument.
pub(crate) struct LookTool {
    pub name: &'static str,
    pub argument: &'static str,
    pub about: &'static str,
}

const TOOLS: [LookTool; 4] = [
    LookTool {
        name: "describe",
        argument: "path",
        about: "What a directory holds: its size, and the first 20 each of its subdirectories, of its models, datasets \
                and runs, and of its files, and 5 snapshots",
    },
    LookTool {
        name: "search",
        argument: "words",
        about: "The 10 models, datasets and runs that fit a description best",
    },
    LookTool {
        name: "lineage",
        argument: "path",
        about: "Which jobs wrote a path and what they had read, and which jobs read it and what they then wrote",
    },
    LookTool {
        name: "peek",
        argument: "path",
        about: "The first 4 KiB of a text file, or three samples of a file of data",
    },
];

/// What a model's looks need.
pub struct ModelLooks {
    pub runner: QueryRunner,
    pub place: QueryPlace,
    pub search: CardSearch,
}

impl ModelLooks {
    pub(crate) fn tools(&self) -> impl Iterator<Item = &'static LookTool> {
        TOOLS.iter().filter(|tool| tool.name != "peek" || !self.runner.scope.hides_text)
    }

    pub(crate) async fn look(&self, tool: &str, argument: &str) -> Result<QueryAnswer> {
        let with_path = |sql: &str| {
            let path = Value::from(self.place.below_top(argument)?.to_string_lossy());
            Ok::<_, InsightError>(SqlQuery { sql: sql.into(), arguments: [("path".into(), path)].into() })
        };
        let (runner, query) = match tool {
            "search" => return self.search.find(&self.runner, argument, SEARCH_RESULTS, drop).await,
            "describe" => {
                (&self.place.narrow(&self.runner, argument)?, SqlQuery { sql: DESCRIBE.into(), ..SqlQuery::default() })
            }
            "lineage" => (&self.runner, with_path(LINEAGE)?),
            "peek" => (&self.runner, with_path("SELECT peek(:path) AS text")?),
            _ => return Err(InsightError::Statement("there is no such tool".into())),
        };
        runner.collect(&query, MODEL_ROWS_MAX, LINE_BYTES_MAX).await
    }
}
