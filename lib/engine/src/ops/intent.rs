//! Two-phase commit for cross-shard changes: participants prepare and finish, the coordinator
//! decides.
//!
//! The `Decide` entry is the commit point. Not here: the records that a command needs (its file in
//! `ops/`), and the messages between shards (metaserver).
//! Invariants: a reported fact stays true until the change is finished here. A decided change is
//! finished once. Of two conflicting changes, one is refused before it changes anything.

use pando_types::command::Decide;
use pando_types::intent::{Decided, Fact, IntentId, IntentLock, Step, Want};
use pando_types::limits::{LOCKS_PER_INTENT_MAX, PATH_PER_WANT_MAX};
use pando_types::project::Balance;
use pando_types::{Errno, InodeId, OpId, Reply, SessionId, ShardId};

use super::names::{self, DentryPosition};
use super::{OpError, delegation, detach, execute, fragment, interim, retag, session, unlink, xattr};
use crate::error::{Corrupt, EngineError};
use crate::keys::dentry::{self, Dentry};
use crate::keys::inode::Inode;
use crate::keys::intent;
use crate::kv::View;
use crate::txn::{RemoteFacts, Txn};

/// Locks and reports records. ENOSPC if a slot has no ids left; E2BIG for too many locks.
pub(super) fn prepare<V: View>(txn: &mut Txn<'_, V>, id: IntentId, wants: &[Want]) -> Result<Reply, OpError> {
    if id.shard == txn.shard() {
        return Err(Errno::EINVAL.into());
    }
    if wants.iter().any(|want| !txn.owns(want.slot())) {
        return Ok(Reply::Elsewhere);
    }
    let (mut facts, mut locks) = (Vec::new(), Vec::new());
    for want in wants {
        report_and_lock(txn, want, &mut facts, &mut locks)?;
    }
    let held = txn.locks().held_by(id).map_or(0, <[IntentLock]>::len);
    if held + locks.len() > LOCKS_PER_INTENT_MAX {
        return Err(Errno::E2BIG.into());
    }
    if locks.iter().any(|lock| txn.locks().conflicts(id, lock)) {
        return Err(OpError::Busy);
    }
    for want in wants {
        if let Want::NewDirectory(slot) = want {
            facts.push(Fact::NewDirectory(txn.next_inode(*slot)?.ok_or(Errno::ENOSPC)?));
        }
    }
    facts.push(Fact::Generation(txn.generation()));
    take_locks(txn, id, locks);
    Ok(Reply::Facts(facts))
}

/// Lets the generation advance while the coordinator is down. The locks stay.
pub(super) fn mark_overdue<V: View>(txn: &mut Txn<'_, V>, coordinator: ShardId) -> Reply {
    for id in Vec::from_iter(txn.locks().holding_generation().filter(|id| id.shard == coordinator)) {
        take_locks(txn, id, vec![IntentLock::Overdue]);
    }
    Reply::Done
}

fn take_locks<V: View>(txn: &mut Txn<'_, V>, id: IntentId, locks: Vec<IntentLock>) {
    let all = txn.locks_mut();
    all.begin(id);
    locks.into_iter().for_each(|lock| all.take(id, lock));
    let value = intent::encode(all.held_by(id).unwrap_or_default());
    txn.put(intent::key(txn.shard(), id), value);
}

fn report_and_lock<V: View>(
    txn: &mut Txn<'_, V>,
    want: &Want,
    facts: &mut Vec<Fact>,
    locks: &mut Vec<IntentLock>,
) -> Result<(), OpError> {
    match want {
        Want::Name { parent, name } => {
            fragment::check_not_moved(txn, DentryPosition { parent: *parent, name })?;
            delegation::refuse_adopted(txn, *parent)?;
            locks.extend([IntentLock::Name(*parent, name.clone()), IntentLock::Position(*parent)]);
            facts.push(inode_fact(txn, *parent)?);
            let dentry = txn.get(&dentry::key(*parent, name))?.map(|value| Dentry::decode(&value)).transpose()?;
            let entry = dentry.map(|dentry| (dentry.inode, dentry.kind));
            facts.push(Fact::Name { parent: *parent, name: name.clone(), entry });
            if let Some((inode, _)) = entry.filter(|(inode, _)| txn.owns(inode.slot())) {
                delegation::refuse_adopted(txn, inode)?;
                locks.push(IntentLock::Inode(inode));
                facts.push(inode_fact(txn, inode)?);
            }
        }
        Want::Inode(inode) => {
            delegation::refuse_adopted(txn, *inode)?;
            locks.push(IntentLock::Inode(*inode));
            facts.push(inode_fact(txn, *inode)?);
        }
        Want::Path(directory) => {
            let mut at = *directory;
            for _ in 0..PATH_PER_WANT_MAX {
                locks.push(IntentLock::Position(at));
                facts.push(inode_fact(txn, at)?);
                match txn.head(at)? {
                    Some(head) if head.parent != at && txn.owns(head.parent.slot()) => at = head.parent,
                    _ => break,
                }
            }
        }
        Want::NewDirectory(_) => {}
    }
    Ok(())
}

fn inode_fact<V: View>(txn: &mut Txn<'_, V>, inode: InodeId) -> Result<Fact, EngineError> {
    let tail = |inode: &Inode| if inode.head.is_fragmented() { inode.tail.clone() } else { Vec::new() };
    let record = txn.inode(inode)?.map(|inode| Inode { head: inode.head, tail: tail(inode) }.encode());
    Ok(Fact::Inode { inode, record })
}

/// Executes the inner command with the participants' facts, and records their steps.
pub(super) fn decide<V: View>(txn: &mut Txn<'_, V>, op: OpId, decide: &Decide) -> Result<Reply, EngineError> {
    let Decide { intent: id, facts, command } = decide;
    if id.shard != txn.shard() || !command.facts().may_cross {
        return Ok(Reply::Refused(Errno::EINVAL));
    }
    // The attempt was aborted, or this is a duplicate of a decided attempt.
    if txn.get(&intent::decided_key(txn.shard(), *id))?.is_some() {
        return Ok(Reply::Busy);
    }
    // A snapshot must have all of the change or nothing.
    let now = txn.generation();
    let differs = |fact: &Fact| matches!(fact, Fact::Generation(generation) if *generation != now);
    if facts.iter().any(|(_, facts)| facts.iter().any(differs)) {
        return Ok(Reply::Busy);
    }
    txn.remote = RemoteFacts::new(facts)?;
    let reply = execute(txn, op, command);
    let remote = std::mem::take(&mut txn.remote);
    let reply = reply?;
    if !reply.is_final() || matches!(reply, Reply::Refused(_)) {
        return Ok(reply);
    }
    let decided = Decided { op, steps: remote.into_steps(facts)? };
    txn.put(intent::decided_key(txn.shard(), *id), intent::encode_decided(&decided));
    txn.locks_mut().decide(*id, op);
    Ok(reply)
}

/// Applies the steps and unlocks. An unknown attempt is already finished.
pub(super) fn finish<V: View>(txn: &mut Txn<'_, V>, id: IntentId, steps: &[Step]) -> Result<Reply, OpError> {
    let Some(held) = txn.locks().held_by(id) else { return Ok(Reply::Done) };
    if held.contains(&IntentLock::Overdue) && !steps.is_empty() {
        let generation = txn.generation();
        interim::update(txn, |known| known.overdue_finished = generation)?;
    }
    for step in steps {
        apply_step(txn, step)?;
    }
    txn.locks_mut().release(id);
    txn.delete(intent::key(txn.shard(), id));
    Ok(Reply::Done)
}

fn apply_step<V: View>(txn: &mut Txn<'_, V>, step: &Step) -> Result<(), OpError> {
    if !txn.owns(step.slot()) {
        return Err(Corrupt(format!("a step for slot {} came to a shard that does not own it", step.slot())).into());
    }
    match step {
        Step::PutDentry { parent, name, inode, kind } => {
            names::put_dentry(txn, DentryPosition { parent: *parent, name }, *inode, *kind);
            Ok(())
        }
        Step::RemoveDentry { parent, name } => {
            names::remove_dentry(txn, DentryPosition { parent: *parent, name });
            Ok(())
        }
        Step::Touch { directory, entries, subdirectories } => names::touch(txn, *directory, *entries, *subdirectories),
        Step::AddLink { inode, parent, name } => names::add_link(txn, *inode, DentryPosition { parent: *parent, name }),
        Step::MoveLink { inode, from, to } => {
            let (from, to) =
                (DentryPosition { parent: from.0, name: &from.1 }, DentryPosition { parent: to.0, name: &to.1 });
            names::move_link(txn, *inode, from, to)
        }
        Step::DropLink { inode, parent, name, holder } => {
            if *holder != SessionId::LEADER {
                session::join(txn, *holder)?;
            }
            names::drop_link(txn, *inode, DentryPosition { parent: *parent, name }, *holder, None).map(|_| ())
        }
        Step::RemoveDirectory { inode } => unlink::remove_directory(txn, *inode),
        Step::Detach { inode } => detach::mark(txn, *inode, txn.now()),
        Step::InsertDirectory { inode, record, xattrs } => insert_directory(txn, *inode, record, xattrs),
        Step::SetProject { inode, project, cause, booked_bytes } => {
            retag::finish_step(txn, *inode, (*project, *cause), *booked_bytes)
        }
        Step::UpdateFragment { fragment, change, default_acl } => {
            return fragment::update_local_fragment(txn, *fragment, change, default_acl.as_deref());
        }
    }?;
    Ok(())
}

fn insert_directory<V: View>(
    txn: &mut Txn<'_, V>,
    inode: InodeId,
    record: &[u8],
    xattrs: &[(Vec<u8>, Vec<u8>)],
) -> Result<(), EngineError> {
    let mut new = Inode::decode(record)?;
    new.head.birth = txn.generation();
    // The coordinator has booked the directory already.
    txn.book(new.head.project, inode, -Balance::from(new.head.charge()))?;
    txn.insert(inode, new)?;
    xattrs.iter().try_for_each(|(name, value)| xattr::put(txn, inode, name, value))
}

/// Records that the attempt will never be decided. EEXIST if it is decided already.
pub(super) fn abort<V: View>(txn: &mut Txn<'_, V>, id: IntentId) -> Result<Reply, OpError> {
    let key = intent::decided_key(txn.shard(), id);
    if let Some(value) = txn.get(&key)? {
        let aborted = intent::decode_decided(&value)?.op == Decided::ABORTED;
        return if aborted { Ok(Reply::Done) } else { Err(Errno::EEXIST.into()) };
    }
    let decided = Decided { op: Decided::ABORTED, steps: Vec::new() };
    txn.put(key, intent::encode_decided(&decided));
    txn.locks_mut().decide(id, decided.op);
    Ok(Reply::Done)
}

/// Deletes the records of finished or aborted attempts.
pub(super) fn forget<V: View>(txn: &mut Txn<'_, V>, intents: &[IntentId]) -> Result<Reply, OpError> {
    for id in intents {
        txn.delete(intent::decided_key(txn.shard(), *id));
        txn.locks_mut().forget(*id);
    }
    Ok(Reply::Done)
}
