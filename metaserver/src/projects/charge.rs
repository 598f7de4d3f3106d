//! Runs a client's change, and gets it the allowance or the prepared move that it needs.
//!
//! Invariant: EDQUOT from a quota is decided in the log, so a retry gets the same answer.

use std::time::Duration;

use pando_engine::{Kv, read};
use pando_types::command::NearQuota;
use pando_types::project::{Amount, QuotaLeft};
use pando_types::request::{AskAllowance, FinishMove, PrepareMove};
use pando_types::{Command, Envelope, Errno, ErrorKind, FsError, InodeId, ProjectId, Reply, ShardId};
use tokio::time::Instant;
use tracing::debug;

use super::{escrow, moves};
use crate::cross_shard;
use crate::leader::Leader;
use crate::node::LocalNode;

/// After this the client is told to ask again. It repeats an unanswered request after 3 s.
const TIME_MAX: Duration = Duration::from_secs(1);
/// The pause when the change is short again, as when shards compete for the end of a quota.
const PAUSE: Duration = Duration::from_millis(2);
const RETRY_AFTER_MS: u64 = 10;

/// Applies a change in its home shard, and in others if `may_cross`.
pub(crate) async fn run(
    node: &LocalNode,
    leader: &Leader,
    envelope: Envelope,
    may_cross: bool,
) -> Result<Reply, FsError> {
    // This saves the copy of a commit or a delivery, which may be large.
    if !may_cross && leader.replica.projects_if_any().is_none() {
        return match leader.change(envelope).await? {
            reply if reply.is_about_projects() => Err(FsError::unavailable("the first quota is being set")),
            reply => Ok(reply),
        };
    }
    let deadline = Instant::now() + TIME_MAX;
    let reply = apply(node, leader, &envelope, may_cross).await?;
    if !reply.is_about_projects() {
        return Ok(reply);
    }
    // Boxed, because this future is large and few changes need it.
    Box::pin(retry(node, leader, envelope, may_cross, reply, deadline)).await
}

async fn apply(node: &LocalNode, leader: &Leader, envelope: &Envelope, may_cross: bool) -> Result<Reply, FsError> {
    if may_cross {
        cross_shard::change::run(node, leader, envelope).await
    } else {
        leader.change(envelope.clone()).await
    }
}

/// Fetches the allowance or prepares the move that `reply` asks for, and applies the change again.
async fn retry(
    node: &LocalNode,
    leader: &Leader,
    envelope: Envelope,
    may_cross: bool,
    mut reply: Reply,
    deadline: Instant,
) -> Result<Reply, FsError> {
    let shard = leader.replica.shard;
    let from = source_project(leader, &envelope.command);
    let (mut left, mut moved): (Vec<QuotaLeft>, Vec<InodeId>) = (Vec::new(), Vec::new());
    let mut move_refusal = None;
    for turn in 0.. {
        if reply.is_about_projects() && turn > 0 {
            if Instant::now() >= deadline && turn > left.len() {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        match reply {
            Reply::Short(shortage) => {
                let free = ask_allowance(node, AskAllowance { shard, shortage, from }).await?;
                left.retain(|known| known.project != shortage.project);
                left.extend(free.map(|free| QuotaLeft { project: shortage.project, free }));
            }
            Reply::NeedsMove { directory, to } => match prepare_move(node, directory, to).await {
                Ok(()) => moved.push(directory),
                Err(error) if error.kind == ErrorKind::User => move_refusal = Some(error.errno),
                Err(error) => return Err(error),
            },
            reply => {
                finish_moves(node, moved).await;
                return Ok(reply);
            }
        }
        let mut next = envelope.clone();
        if !left.is_empty() || move_refusal.is_some() {
            next.command =
                Command::NearQuota(Box::new(NearQuota { left: left.clone(), move_refusal, command: next.command }));
        }
        reply = apply(node, leader, &next, may_cross).await?;
    }
    Err(later("the change waits for its share of a quota".into()))
}

fn later(detail: String) -> FsError {
    FsError { kind: ErrorKind::Throttled(RETRY_AFTER_MS), errno: Errno::EAGAIN, detail }
}

/// A rename runs in the shard of the directory that it leaves.
fn source_project(leader: &Leader, command: &Command) -> ProjectId {
    let (Command::Rename(rename) | Command::RenameIf(rename, _)) = command else { return ProjectId::NONE };
    read::project(&leader.replica.kv.view(), rename.parent).unwrap_or(ProjectId::NONE)
}

async fn ask_allowance(node: &LocalNode, request: AskAllowance) -> Result<Option<Amount>, FsError> {
    let home = escrow::home(node, request.shortage.project)?;
    match node.leader(home) {
        Ok(_) => escrow::ask(node, request).await.map_err(not_a_redirect),
        Err(_) => node.ask_shard(home, request).await,
    }
}

/// Fails as `Throttled` while the tree is being counted.
async fn prepare_move(node: &LocalNode, directory: InodeId, to: ProjectId) -> Result<(), FsError> {
    let request = PrepareMove { directory, to };
    let progress = match node.leader(ShardId(0)) {
        Ok(_) => moves::prepare(node, request).await.map_err(not_a_redirect)?,
        Err(_) => node.ask_shard(ShardId(0), request).await?,
    };
    progress.map_or(Ok(()), |inodes| {
        Err(later(format!("a directory is moving to another quota or tenant; {inodes} inodes are counted so far")))
    })
}

/// Moves the usage before the rename is answered. After a failure shard 0 does it by itself.
async fn finish_moves(node: &LocalNode, directories: Vec<InodeId>) {
    for directory in directories {
        let finished = match node.leader(ShardId(0)) {
            Ok(_) => moves::finish(node, directory).await,
            Err(_) => node.ask_shard(ShardId(0), FinishMove { directory }).await,
        };
        if let Err(error) = finished {
            debug!(%directory, %error, "a move between projects is not finished yet");
        }
    }
}

/// The client has reached the right leader, even if this node has just lost the other shard.
fn not_a_redirect(error: FsError) -> FsError {
    if matches!(error.kind, ErrorKind::Redirect(_)) { FsError::unavailable(error.detail) } else { error }
}
