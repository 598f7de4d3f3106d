//! Runs one operation at a time for each volume, snapshot or path, and to its end.
//!
//! A caller's deadline does not stop an operation. Further calls get ABORTED until it has ended.
//! Invariant: an error that nobody has seen is given to the next call of the same kind.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;

use crate::limits::{LATE_ERRORS_MAX, OPERATIONS_MAX};

#[derive(Default)]
pub(crate) struct Operations(Arc<Mutex<OperationTable>>);

#[derive(Default)]
struct OperationTable {
    running: HashSet<String>,
    late_errors: VecDeque<LateError>,
}

struct LateError {
    action: &'static str,
    subject: String,
    status: Status,
}

/// Frees the subject, also if the operation panics.
struct RunningOperation {
    table: Arc<Mutex<OperationTable>>,
    subject: String,
}

impl Drop for RunningOperation {
    fn drop(&mut self) {
        self.table.lock().running.remove(&self.subject);
    }
}

impl Operations {
    /// `action` is a verb, and `subject` its object.
    pub async fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        subject: String,
        work: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let running = self.begin(action, subject.clone())?;
        let (sender, result) = oneshot::channel();
        tokio::spawn(async move {
            let outcome = work.await;
            if let Err(status) = &outcome {
                tracing::warn!("cannot {action} {subject}: {}", status.message());
            }
            if let Err(status) = &outcome
                && sender.is_closed()
            {
                let late_errors = &mut running.table.lock().late_errors;
                if late_errors.len() == LATE_ERRORS_MAX {
                    late_errors.pop_front();
                }
                late_errors.push_back(LateError { action, subject, status: status.clone() });
            }
            // Before the answer, so that the caller's next call is not refused.
            drop(running);
            sender.send(outcome).ok();
        });
        result.await.map_err(|_| Status::internal("the operation has failed; see the driver's log"))?
    }

    fn begin(&self, action: &'static str, subject: String) -> Result<RunningOperation, Status> {
        let mut table = self.0.lock();
        if table.running.contains(&subject) {
            return Err(Status::aborted(format!("an operation on {subject} is still running")));
        }
        if let Some(index) = table.late_errors.iter().position(|late| late.subject == subject)
            && let Some(late) = table.late_errors.remove(index)
            && late.action == action
        {
            return Err(late.status);
        }
        if table.running.len() >= OPERATIONS_MAX {
            return Err(Status::unavailable(format!("{OPERATIONS_MAX} operations are running; try again")));
        }
        table.running.insert(subject.clone());
        Ok(RunningOperation { table: self.0.clone(), subject })
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::time::Duration;

    use tokio::time::{sleep, timeout};
    use tonic::Code;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn operation_outlasts_its_caller_and_its_error_is_reported_once() {
        let operations = Operations::default();
        let slow = async {
            sleep(Duration::from_secs(60)).await;
            Err::<(), _>(Status::resource_exhausted("full"))
        };
        assert!(timeout(Duration::from_secs(10), operations.run("create", "a".into(), slow)).await.is_err());
        let quick = |subject: &str| operations.run("create", subject.into(), ready(Ok(())));
        assert_eq!(quick("a").await.unwrap_err().code(), Code::Aborted);
        quick("b").await.unwrap();
        sleep(Duration::from_secs(60)).await;
        assert_eq!(quick("a").await.unwrap_err().code(), Code::ResourceExhausted);
        quick("a").await.unwrap();
    }
}
