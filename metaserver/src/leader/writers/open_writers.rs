//! Asks the clients whether they have files open for writing. A write lease does not show that: a
//! program can store into a mapping without one.
//!
//! The question is a recall that names no grant. It is not sent to a client whose next poll lists
//! no open file in that range.
//! Not here: the writers that do not answer (`late_removals.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use pando_rpc::time_scale::session_ttl;
use pando_types::caller::TenantId;
use pando_types::limits::RECALLS_PER_ANSWER_MAX;
use pando_types::request::{RecallNeed, ReturnWrites, WriteRecall};
use pando_types::{FsError, InodeId, SessionId};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::leader::Leader;
use crate::leader::recall_queue::RecallQueue;

/// The number in a recall that only asks. No lease has it.
pub(super) const NO_GRANT: u64 = 0;
/// It is below the time after which a client repeats its request.
const ASK_TIME_MAX: Duration = Duration::from_secs(2);
/// How often a request checks whether a client's new summary has come.
const SUMMARY_INTERVAL: Duration = Duration::from_millis(20);

/// The questions that wait for a poll or an answer, by client.
#[derive(Default)]
pub(super) struct Questions(BTreeMap<SessionId, Vec<Question>>);

struct Question {
    inode: InodeId,
    ticket: u64,
    is_sent: bool,
    has_writer: oneshot::Sender<bool>,
}

impl Questions {
    pub fn has_unsent(&self, session: SessionId) -> bool {
        self.0.get(&session).is_some_and(|questions| questions.iter().any(|question| !question.is_sent))
    }

    /// Adds the unsent questions to the recalls of one answer.
    pub fn send(&mut self, session: SessionId, recalls: &mut Vec<WriteRecall>) {
        let unsent = self.0.get_mut(&session).into_iter().flatten().filter(|question| !question.is_sent);
        for Question { inode, ticket, is_sent, .. } in unsent.take(RECALLS_PER_ANSWER_MAX - recalls.len()) {
            *is_sent = true;
            recalls.push(WriteRecall { inode: *inode, ticket: *ticket, grant: NO_GRANT, need: RecallNeed::Read });
        }
    }

    pub fn answer(&mut self, session: SessionId, answer: &ReturnWrites) {
        let Some(questions) = self.0.get_mut(&session) else { return };
        for question in questions.extract_if(.., |question| question.ticket == answer.recall.ticket) {
            // The request may have stopped waiting.
            let _ = question.has_writer.send(answer.has_writer);
        }
    }

    /// Forgets the questions for which no request waits.
    pub fn sweep(&mut self) {
        self.0.retain(|_, questions| {
            questions.retain(|question| !question.has_writer.is_closed());
            !questions.is_empty()
        });
    }
}

impl Leader {
    /// The files that a client other than `session` says it has open for writing.
    pub(super) async fn open_for_writing(
        &self,
        files: &[InodeId],
        session: SessionId,
    ) -> Result<BTreeSet<InodeId>, FsError> {
        let clients = self.client_sessions().await?;
        let others = clients.into_iter().filter(|client| *client != session && self.may_poll(*client));
        let deadline = Instant::now() + ASK_TIME_MAX;
        let answers = join_all(others.map(|client| self.open_for_writing_by(client, files, deadline))).await;
        Ok(answers.into_iter().flatten().collect())
    }

    /// A session that is renewed without polls has no open files.
    fn may_poll(&self, client: SessionId) -> bool {
        match self.clients.with_queue(client, |queue| (queue.has_polled, queue.is_attached)) {
            Some((true, _)) => true,
            // This leader has opened the session.
            Some((false, true)) => false,
            _ => self.is_new_leader() || self.clients.is_expired(client, session_ttl() / 2),
        }
    }

    async fn open_for_writing_by(&self, client: SessionId, files: &[InodeId], deadline: Instant) -> Vec<InodeId> {
        let mut suspects = files.to_vec();
        if self.wait_for_summary(client, deadline).await {
            self.clients.with_queue(client, |queue| suspects.retain(|file| queue.may_have_open(*file)));
        }
        // A tenant's client must neither hear of the files of others, nor be able to keep them.
        let tenant = TenantId::of(client);
        suspects.retain(|file| tenant == TenantId::DEFAULT || tenant == self.tenant_of(*file));
        let ask = |file| async move { self.ask_for_writer(client, file, deadline).await.then_some(file) };
        join_all(suspects.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Returns whether a new poll has come in time.
    async fn wait_for_summary(&self, client: SessionId, deadline: Instant) -> bool {
        let begun = Instant::now();
        let has_come = |queue: &mut RecallQueue| {
            queue.hurry_summary(begun);
            queue.has_polled && queue.is_summary_enough(begun)
        };
        while self.clients.with_queue(client, has_come) != Some(true) {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(SUMMARY_INTERVAL).await;
        }
        true
    }

    async fn ask_for_writer(&self, client: SessionId, inode: InodeId, deadline: Instant) -> bool {
        while Instant::now() < deadline && self.is_live(client).await != Ok(false) {
            let (has_writer, answer) = oneshot::channel();
            {
                let mut table = self.current_writer_table();
                let question = Question { inode, ticket: table.next_number(), is_sent: false, has_writer };
                table.questions.0.entry(client).or_default().push(question);
            }
            self.clients.with_queue(client, |queue| queue.wake.notify_one());
            // The question or its answer can get lost.
            let repeat_at = deadline.min(Instant::now() + ASK_TIME_MAX / 2);
            if let Ok(Ok(has_writer)) = tokio::time::timeout_at(repeat_at, answer).await {
                return has_writer;
            }
        }
        false
    }
}
