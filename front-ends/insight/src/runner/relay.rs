//! Both ends of a query that a mount runs for an asker who has no certificate.
//!
//! The mount passes on the lines of its worker. Not here: the socket, and who the asker is.
//! Invariant: a request chooses only a statement, a directory below the mount's, and limits that
//! are not above the mount's.

use std::fmt::Debug;
use std::io;
use std::path::Component;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::ChildStdout;
use tokio::time::timeout;

use super::{AnswerPart, PIPE_BYTES, QueryRunner, read_answer};
use crate::error::{InsightError, Result, failed};
use crate::job::{RelayedQuery, RowCount, WorkerJob, WorkerMessage};
use crate::limits::LAST_LINE_TIME_MAX;

/// The way to a mount.
pub trait QueryRelay: Debug + Send + Sync {
    /// Hands over a request, and returns the stream of its answer. It blocks.
    fn send(&self, request: Vec<u8>) -> io::Result<std::os::unix::net::UnixStream>;
}

pub(super) async fn ask(
    relay: Arc<dyn QueryRelay>,
    query: RelayedQuery,
    mut take: impl FnMut(AnswerPart) -> bool,
) -> Result<RowCount> {
    let request = serde_json::to_vec(&query).map_err(failed)?;
    let sent = tokio::task::spawn_blocking(move || relay.send(request)).await.map_err(failed)?;
    let stream = sent.map_err(|error| failed(format!("cannot ask the mount: {error}")))?;
    stream.set_nonblocking(true).map_err(failed)?;
    let mut stream = BufReader::with_capacity(PIPE_BYTES, UnixStream::from_std(stream).map_err(failed)?);
    let mut count = read_answer(&mut stream, &mut take).await;
    if let Ok(None) = count {
        // The worker's output has ended early, and the mount's last line says why.
        count = read_answer(&mut stream, &mut take).await;
    }
    // The mount closes the stream when this query no longer counts against the user's limit.
    stream.shutdown().await.ok();
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.ok();
    count?.ok_or_else(|| failed("the mount has ended the query; check that it runs, and ask again"))
}

/// Answers a request with an error.
pub async fn refuse(mut output: impl AsyncWrite + Unpin, error: InsightError) {
    let line = serde_json::to_string(&WorkerMessage::Error(error)).expect("an error has only text and numbers");
    // The worker may have ended in the middle of a line. An asker that has gone needs no answer.
    timeout(LAST_LINE_TIME_MAX, output.write_all(format!("\n{line}\n").as_bytes())).await.ok();
}

impl QueryRunner {
    /// Answers a request within this runner's scope and limits. The worker is killed when the asker
    /// closes the stream.
    pub async fn answer(self, request: &[u8], stream: &mut UnixStream) {
        let (mut input, mut output) = stream.split();
        let run = async {
            let (runner, job) = self.narrowed(request)?;
            let pass_on = async |mut lines: ChildStdout| {
                tokio::io::copy(&mut lines, &mut output).await.map_err(failed)?;
                Ok(None::<()>)
            };
            runner.run_worker(job, pass_on).await
        };
        let outcome = tokio::select! {
            outcome = run => outcome,
            _ = input.read_u8() => return,
        };
        // The lines are not parsed here, so the cause of the worker's end always follows them. The
        // asker ignores it after a whole answer.
        if let Err(error) = outcome {
            refuse(output, error).await;
        }
    }

    fn narrowed(mut self, request: &[u8]) -> Result<(QueryRunner, WorkerJob)> {
        let RelayedQuery { path, query, rows_max, limits, hides_text } = serde_json::from_slice(request)
            .map_err(|_| failed("the mount does not understand the query; use the same version of pando"))?;
        if !path.components().all(|name| matches!(name, Component::Normal(_) | Component::CurDir)) {
            return Err(failed("the directory is not below the mount; give one without `..`"));
        }
        if limits.time > self.limits.time || limits.memory_bytes > self.limits.memory_bytes {
            return Err(failed(format!(
                "a query through a mount may take {} minutes and {} MiB; lower --time-max or --memory-max",
                self.limits.time.as_secs() / 60,
                self.limits.memory_bytes >> 20
            )));
        }
        self.limits = limits;
        self.scope.top.path = path;
        self.scope.hides_text = hides_text;
        let job = WorkerJob::Run { scope: self.scope.clone(), query, rows_max };
        Ok((self, job))
    }
}
