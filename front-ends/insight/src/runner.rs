//! Starts a worker process for each job, and ends it at its time limit.
//!
//! Not here: what the worker does (`worker.rs`). Invariant: no worker outlives its job's future.

pub mod relay;

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};

use self::relay::QueryRelay;
use crate::error::{InsightError, Result, failed};
use crate::job::{QueryScope, RelayedQuery, RowCount, SqlQuery, WorkerJob, WorkerLimits, WorkerMessage};
use crate::limits::{LINE_BYTES_MAX, MODEL_ANSWER_BYTES_MAX, MODEL_ROWS_MAX};
use crate::{reports, text};

/// The capacity of a pipe.
const PIPE_BYTES: usize = 64 << 10;
/// Room for the keys and counts of an answer for a model.
const FRAME_BYTES: usize = 256;
/// Longer column names and values are cut for a model. Paths are shorter.
const MODEL_NAME_BYTES_MAX: usize = 64;
const MODEL_VALUE_BYTES_MAX: usize = 4096;

/// Runs statements about one scope.
#[derive(Debug, Clone)]
pub struct QueryRunner {
    /// The program and arguments that call [`crate::worker::serve`].
    pub worker: (PathBuf, Vec<String>),
    pub scope: QueryScope,
    pub limits: WorkerLimits,
    /// If set, a mount runs the statements. Only the path of the scope then counts.
    pub relay: Option<Arc<dyn QueryRelay>>,
}

/// A part of an answer. The columns come first.
#[derive(Debug)]
pub enum AnswerPart {
    Columns(Vec<String>),
    Row(Vec<Value>),
}

/// The first rows of a statement.
#[derive(Debug, Clone, Default)]
pub struct QueryAnswer {
    pub columns: Vec<String>,
    pub rows: Vec<Vec<Value>>,
    pub total: RowCount,
}

impl QueryRunner {
    /// Fails with [`InsightError::Statement`] if the statement would be refused, or has text in
    /// double quotes. Asks no server.
    pub async fn check(&self, query: &SqlQuery) -> Result<()> {
        self.run_job(WorkerJob::Check(query.clone()), |_| true).await.map(drop)
    }

    /// Passes on all rows as they come, until `take` returns false.
    pub async fn stream(&self, query: &SqlQuery, take: impl FnMut(AnswerPart) -> bool) -> Result<RowCount> {
        self.run_query(query, u64::MAX, take).await
    }

    async fn run_query(
        &self,
        query: &SqlQuery,
        rows_max: u64,
        take: impl FnMut(AnswerPart) -> bool,
    ) -> Result<RowCount> {
        let (limit, query) = reports::with_one_more_row(query).unwrap_or_else(|| (u64::MAX, query.clone()));
        let job = WorkerJob::Run { scope: self.scope.clone(), query, rows_max: rows_max.min(limit) };
        let count = self.run_job(job, take).await?;
        let is_over_limit = count.rows > limit;
        Ok(RowCount { rows: count.rows, is_exact: count.is_exact && !is_over_limit, is_over_limit })
    }

    /// The first rows, as far as their text fits into `bytes_max`, and the number of all.
    pub async fn collect(&self, query: &SqlQuery, rows_max: u64, bytes_max: usize) -> Result<QueryAnswer> {
        let (mut answer, mut bytes) = (QueryAnswer::default(), 0);
        let take = |part| {
            match part {
                AnswerPart::Columns(columns) => answer.columns = columns,
                AnswerPart::Row(row) => {
                    bytes +=
                        row.iter().map(|value| size_of::<Value>() + value.as_str().map_or(0, str::len)).sum::<usize>();
                    answer.rows.extend((bytes <= bytes_max).then_some(row));
                }
            }
            true
        };
        let total = self.run_query(query, rows_max, take).await?;
        Ok(QueryAnswer { total, ..answer })
    }

    pub(crate) async fn run_job(&self, job: WorkerJob, mut take: impl FnMut(AnswerPart) -> bool) -> Result<RowCount> {
        match (&self.relay, job) {
            (Some(relay), WorkerJob::Run { scope, query, rows_max }) => {
                let hides_text = scope.hides_text;
                let query = RelayedQuery { path: scope.top.path, query, rows_max, limits: self.limits, hides_text };
                let outcome = tokio::time::timeout(self.limits.time, relay::ask(relay.clone(), query, take)).await;
                outcome.unwrap_or_else(|_| Err(self.too_long()))
            }
            (_, job) => {
                let read = |output| async move {
                    read_answer(&mut BufReader::with_capacity(PIPE_BYTES, output), &mut take).await
                };
                self.run_worker(job, read).await
            }
        }
    }

    /// Gives the output of a new worker to `read`. If that returns `None`, the result is the cause
    /// of the worker's end.
    async fn run_worker<T, F>(&self, job: WorkerJob, read: impl FnOnce(ChildStdout) -> F) -> Result<T>
    where
        F: Future<Output = Result<Option<T>>>,
    {
        let mut command = Command::new(&self.worker.0);
        command.args(&self.worker.1).env("RUST_BACKTRACE", "0").kill_on_drop(true);
        command.env_remove("PANDO_MODEL_KEY").env_remove("PANDO_EMBEDDINGS_KEY");
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| failed(format!("cannot start a process for the query: {error}")))?;
        let line = serde_json::to_vec(&(self.limits, job)).map_err(failed)?;
        let outcome = tokio::time::timeout(self.limits.time, self.talk(&mut child, &line, read)).await;
        // This fails only if the worker has ended.
        child.kill().await.ok();
        outcome.unwrap_or_else(|_| Err(self.too_long()))
    }

    fn too_long(&self) -> InsightError {
        InsightError::Time(self.limits.time.as_secs_f64().ceil() as u64)
    }

    async fn talk<T, F>(&self, child: &mut Child, job: &[u8], read: impl FnOnce(ChildStdout) -> F) -> Result<T>
    where
        F: Future<Output = Result<Option<T>>>,
    {
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(mut input), Some(output), Some(mut errors)) = pipes else {
            return Err(failed("a worker has no pipes"));
        };
        let last_words = tokio::spawn(async move {
            let mut text = Vec::new();
            (&mut errors).take(MODEL_ANSWER_BYTES_MAX as u64).read_to_end(&mut text).await.ok();
            tokio::io::copy(&mut errors, &mut tokio::io::sink()).await.ok();
            String::from_utf8_lossy(&text).into_owned()
        });
        // A worker that does not take its job has ended, and the cause is found below.
        input.write_all(job).await.ok();
        drop(input);
        if let Some(answer) = read(output).await? {
            return Ok(answer);
        }
        let (status, last_words) = (child.wait().await.map_err(failed)?, last_words.await.unwrap_or_default());
        Err(match status.signal() {
            Some(libc::SIGALRM) => self.too_long(),
            _ if ["memory allocation of", "spawn", "allocate"].iter().any(|words| last_words.contains(words)) => {
                InsightError::Memory
            }
            _ => InsightError::Crashed(format!("{status}; {}", text::shorten(last_words.trim(), 300))),
        })
    }
}

/// Passes on the parts of an answer. `None` at a line that is no message, and at the stream's end.
async fn read_answer(
    output: &mut (impl AsyncBufRead + Unpin),
    take: &mut impl FnMut(AnswerPart) -> bool,
) -> Result<Option<RowCount>> {
    let mut line = Vec::new();
    loop {
        line.clear();
        (&mut *output).take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line).await.map_err(failed)?;
        let part = match serde_json::from_slice(&line) {
            Ok(WorkerMessage::Columns(columns)) => AnswerPart::Columns(columns),
            Ok(WorkerMessage::Row(row)) => AnswerPart::Row(row),
            Ok(WorkerMessage::End(count)) => return Ok(Some(count)),
            Ok(WorkerMessage::Error(error)) => return Err(error),
            Err(_) if line.len() == LINE_BYTES_MAX => return Err(failed("a row is too long; select less of it")),
            Err(_) => return Ok(None),
        };
        if !take(part) {
            return Ok(Some(RowCount::default()));
        }
    }
}

impl QueryAnswer {
    /// A value of one of its rows. NULL for an unknown column.
    pub fn cell<'a>(&self, row: &'a [Value], column: &str) -> &'a Value {
        self.columns.iter().position(|name| name == column).and_then(|at| row.get(at)).unwrap_or(&Value::Null)
    }

    /// JSON for a model: escaped, and within the limits on rows and bytes.
    pub fn for_model(&self) -> String {
        self.for_model_within(MODEL_ANSWER_BYTES_MAX)
    }

    pub(crate) fn for_model_within(&self, bytes_max: usize) -> String {
        let safe = |value: &Value| match value {
            Value::String(text) => text::shorten(text, MODEL_VALUE_BYTES_MAX).into(),
            other => other.clone(),
        };
        let columns: Value =
            self.columns.iter().map(|name| text::shorten(&text::visible(name), MODEL_NAME_BYTES_MAX)).collect();
        let mut bytes = FRAME_BYTES + columns.to_string().len();
        let rows = self.rows.iter().take(MODEL_ROWS_MAX as usize).map(|row| row.iter().map(safe).collect::<Value>());
        let fits = |row: &Value| {
            bytes += text::visible_json(row).len() + 1;
            bytes <= bytes_max
        };
        let rows: Vec<Value> = rows.take_while(fits).collect();
        let RowCount { rows: total, is_exact, .. } = self.total;
        let shown = rows.len();
        text::visible_json(
            &json!({ "columns": columns, "shown": shown, "total": total, "total_is_exact": is_exact, "rows": rows }),
        )
    }
}
