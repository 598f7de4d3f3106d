//! Passes the guest's requests to the daemon and its replies back, across restarts of the daemon.
//!
//! Not here: the layout of messages (`wire.rs`), inodes and handles (`ledger.rs`).
//!
//! Invariants:
//! - No method waits. Requests that the daemon cannot take yet stay in their order.
//! - The daemon sees only the relay's own request numbers, each once.
//! - A change that a dead daemon may have made is never sent again. It fails with EIO.
//! - A mount outlives a stop of the queues or a new connection only if each queue goes on where it
//!   stopped.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use libc::{EINTR, EINVAL, EIO, ENOLCK, ESTALE};
use nix::sys::socket::Shutdown;

use crate::chain::{BusyHeads, GuestChain, QueuePosition};
use crate::ledger::{GuestLedger, NextStep, Purpose};
use crate::limits::{
    CONTENT_BYTES_MAX, HANDLES_MAX, PAGE_BYTES_MAX, PAGE_BYTES_MIN, READ_REPEAT_DELAY, REPEATS_MAX, STOP_TIME_MAX,
};
use crate::link::{Greeting, Link, STOPPING};
use crate::wire::*;

/// The state of a device.
#[derive(Default)]
pub(crate) struct Relay {
    daemon: Option<AttachedDaemon>,
    /// That of the last daemon.
    greeting: Greeting,
    /// The guest's `FUSE_INIT` while it has the file system mounted. Each new daemon gets it first.
    init: Option<FuseRequest>,
    /// The most content in a message, once the guest has been told.
    content_bytes: Option<usize>,
    ledger: GuestLedger,
    /// The queues of the mount that are stopped, by their index.
    suspended: BTreeMap<usize, QueuePosition>,
    /// The hypervisor has gone while the guest had a mount, and no queue has been started since.
    is_guest_away: bool,
    /// The log says that the guest uses a mount that the device does not have.
    has_reported_lost_mount: bool,
    unsent: VecDeque<GuestCall>,
    /// Messages that need no reply. Each follows from a reply, which bounds their number.
    own_messages: VecDeque<FuseRequest>,
    sent: BTreeMap<u64, SentCall>,
    last_number: u64,
    buffer: Vec<u8>,
}

struct AttachedDaemon {
    link: Arc<Link>,
    phase: SessionPhase,
    /// While it stops: the handles that it has yet to commit, once its requests have ended.
    uncommitted: Option<Vec<u64>>,
}

#[derive(Clone, Copy, PartialEq)]
enum SessionPhase {
    New,
    /// `FUSE_INIT` was sent with this number.
    Starting(u64),
    Serving,
    /// Since then the daemon gets no new requests, only commits.
    Stopping(Instant),
    /// Nothing more is sent, but replies may still come.
    Ended,
}

/// A request that the guest waits for.
struct GuestCall {
    /// `None` after the reply, and if nobody waits.
    chain: Option<GuestChain>,
    unique: u64,
    request: FuseRequest,
    began: Instant,
    repeats: u32,
    /// The content that a read has already put into the chain.
    done_bytes: usize,
    /// The most content that a read asks for in one message.
    part_bytes_max: usize,
    /// The handles that a `syncfs` has yet to commit.
    uncommitted: Vec<u64>,
}

struct SentCall {
    call: GuestCall,
    purpose: Purpose,
    at: Instant,
    is_interrupted: bool,
}

fn interrupt(number: u64) -> FuseRequest {
    FuseRequest::with_first(INTERRUPT, 0, (0, 0), number)
}

impl SentCall {
    fn new(call: GuestCall, purpose: Purpose) -> SentCall {
        SentCall { call, purpose, at: Instant::now(), is_interrupted: false }
    }
}

impl GuestCall {
    fn new(chain: Option<GuestChain>, unique: u64, request: FuseRequest) -> GuestCall {
        GuestCall {
            chain,
            unique,
            request,
            began: Instant::now(),
            repeats: 0,
            done_bytes: 0,
            part_bytes_max: 0,
            uncommitted: Vec::new(),
        }
    }

    fn is_of(&self, queue: &Arc<BusyHeads>) -> bool {
        self.chain.as_ref().is_some_and(|chain| chain.is_of(queue))
    }

    fn is_release(&self) -> bool {
        matches!(self.request.opcode(), RELEASE | RELEASEDIR)
    }

    /// Whether this reads one page of the guest, which may be several pages of the host.
    fn reads_large_page(&self) -> bool {
        let size = self.request.content_bytes();
        self.request.opcode() == READ
            && self.part_bytes_max > PAGE_BYTES_MIN
            && (PAGE_BYTES_MIN + 1..=PAGE_BYTES_MAX).contains(&size)
            && self.chain.as_ref().is_some_and(|chain| chain.has_buffer_for(size))
    }

    /// Takes the content of one part of a read, and replies after the last one.
    fn add_content(&mut self, content: &[u8]) {
        let Some(chain) = &mut self.chain else { return };
        if chain.write_at(OUT_HEADER + self.done_bytes, content).is_none() {
            return self.finish(EINVAL);
        }
        self.done_bytes += content.len();
        self.repeats = 0;
        let is_end_of_file = content.len() < self.part_bytes_max;
        if is_end_of_file || self.done_bytes >= self.request.content_bytes() {
            chain.write(&reply_header(self.unique, 0, self.done_bytes), self.done_bytes);
            self.chain = None;
        }
    }

    /// Replies without a body.
    fn finish(&mut self, error: ErrorNumber) {
        self.reply(&mut reply_header(0, error, 0));
    }

    fn reply(&mut self, message: &mut [u8]) {
        put(message, 8, &self.unique.to_le_bytes());
        if let Some(mut chain) = self.chain.take()
            && chain.write(message, 0).is_none()
        {
            chain.write(&reply_header(self.unique, EINVAL, 0), 0);
        }
    }
}

impl Relay {
    /// Takes a request from the guest. A chain without a whole header goes back unanswered.
    pub(crate) fn submit(&mut self, mut chain: GuestChain) {
        let (length, mut header) = (chain.request_bytes(), [0; IN_HEADER]);
        let Some(()) = chain.read(&mut header) else { return };
        let unique = u64_at(&header, 8);
        let mut bytes = vec![0; FuseRequest::copied_bytes(u32_at(&header, 4), length)];
        let parsed = chain.read(&mut bytes).ok_or(EINVAL).and_then(|()| {
            // The guest may have changed the header since it was read.
            put(&mut bytes, 0, &header);
            FuseRequest::parse(bytes, length)
        });
        match parsed {
            Ok(request) if matches!(request.opcode(), FORGET | BATCH_FORGET | INTERRUPT) => self.forget(&request),
            Ok(_) if chain.reply_bytes_max() < OUT_HEADER => {}
            Ok(request) => self.admit(GuestCall::new(Some(chain), unique, request)),
            Err(error) => _ = chain.write(&reply_header(unique, error, 0), 0),
        }
        self.send_all();
    }

    fn forget(&mut self, request: &FuseRequest) {
        for (inode, lookups) in request.forgotten() {
            self.own_messages.extend(self.ledger.forget(inode, lookups));
        }
    }

    fn admit(&mut self, mut call: GuestCall) {
        let content_bytes = call.request.content_bytes();
        call.part_bytes_max = self.content_bytes.unwrap_or(0);
        let is_large = content_bytes > call.part_bytes_max;
        let has_room = |chain: &GuestChain| chain.reply_bytes_max() >= OUT_HEADER + content_bytes;
        match call.request.opcode() {
            INIT => {
                self.unmount();
                self.init = Some(call.request.restricted_init());
            }
            DESTROY => {
                self.unmount();
                return call.finish(0);
            }
            _ if self.content_bytes.is_none() => {
                if !std::mem::replace(&mut self.has_reported_lost_mount, true) {
                    tracing::warn!("the guest uses a mount that has ended; unmount and mount again in the guest");
                }
                return call.finish(EIO);
            }
            WRITE if is_large => return call.finish(EINVAL),
            _ if is_large && !call.chain.as_ref().is_some_and(has_room) => return call.finish(EINVAL),
            SYNCFS if self.ledger.take_unreported_loss() => return call.finish(EIO),
            SYNCFS => call.uncommitted = self.ledger.uncommitted(),
            _ => {}
        }
        self.unsent.push_back(call);
    }

    /// Forgets the guest's mount. The daemon then commits its writes and releases its locks.
    pub(crate) fn unmount(&mut self) {
        if self.daemon.as_ref().is_some_and(|daemon| daemon.phase != SessionPhase::New) {
            self.end_session();
        }
        let sent = std::mem::take(&mut self.sent).into_values().map(|sent| sent.call);
        sent.chain(self.unsent.drain(..)).for_each(|mut call| call.finish(EIO));
        (self.init, self.content_bytes, self.ledger) = (None, None, GuestLedger::default());
        self.own_messages.clear();
        self.suspended.clear();
        self.is_guest_away = false;
        self.has_reported_lost_mount = false;
    }

    /// Records where a queue has stopped.
    pub(crate) fn suspend_queue(&mut self, index: usize, position: QueuePosition) {
        self.suspended.insert(index, position);
    }

    /// Records the start of a queue. Returns whether it goes on where it has stopped. If it starts
    /// elsewhere, the guest was reset or set back to an older state, and its mount ends.
    pub(crate) fn resume_queue(&mut self, index: usize, position: QueuePosition) -> bool {
        let stopped = self.suspended.remove(&index);
        if stopped == Some(position) {
            self.is_guest_away = false;
            return true;
        }
        if stopped.is_some() || self.is_guest_away {
            self.unmount();
        }
        false
    }

    /// Call this when the hypervisor has gone and all queues are suspended. The daemon's session
    /// ends as at a stop, so writes are committed and locks end. The ledger stays, because the same
    /// guest may come back over a new connection.
    pub(crate) fn lose_hypervisor(&mut self) {
        if self.content_bytes.is_none() {
            return self.unmount();
        }
        self.is_guest_away = true;
        let Some(daemon) = &mut self.daemon else { return };
        match daemon.phase {
            SessionPhase::Serving => daemon.phase = SessionPhase::Stopping(Instant::now()),
            SessionPhase::Starting(_) => self.end_session(),
            SessionPhase::New | SessionPhase::Stopping(_) | SessionPhase::Ended => {}
        }
        self.send_all();
    }

    fn end_session(&mut self) {
        // A wait for a lock would outlive its session.
        let waiting = self.sent.iter().filter(|(_, sent)| sent.call.request.opcode() == SETLKW);
        for interrupt in waiting.map(|(number, _)| interrupt(*number)).collect::<Vec<_>>() {
            let _ = self.send(&interrupt, None);
        }
        let Some(daemon) = &mut self.daemon else { return };
        if matches!(daemon.phase, SessionPhase::Starting(_) | SessionPhase::Serving | SessionPhase::Stopping(_)) {
            // If there is no room for it, the daemon learns from the end of the link.
            daemon.link.try_send(FuseRequest::new(DESTROY, ROOT, (0, 0), &[]).bytes());
        }
        daemon.phase = SessionPhase::Ended;
        daemon.link.shut_down(Shutdown::Write);
    }

    /// Cancels the waits for locks in a queue. Each fails with ENOLCK, unless it is granted first.
    pub(crate) fn cancel_lock_waits(&mut self, queue: &Arc<BusyHeads>) {
        let is_waiting = |call: &GuestCall| call.request.opcode() == SETLKW && call.is_of(queue);
        self.interrupt_lock_waits(is_waiting);
        self.unsent.retain_mut(|call| {
            let is_cancelled = is_waiting(call);
            if is_cancelled {
                call.finish(ENOLCK);
            }
            !is_cancelled
        });
        self.send_all();
    }

    fn interrupt_lock_waits(&mut self, is_chosen: impl Fn(&GuestCall) -> bool) {
        for (number, sent) in &mut self.sent {
            let is_waiting = sent.call.request.opcode() == SETLKW && matches!(sent.purpose, Purpose::Request);
            if is_waiting && is_chosen(&sent.call) && !std::mem::replace(&mut sent.is_interrupted, true) {
                self.own_messages.push_back(interrupt(*number));
            }
        }
    }

    /// Fails the requests of a queue that the hypervisor stops.
    pub(crate) fn abandon(&mut self, queue: &Arc<BusyHeads>) {
        let calls = self.sent.values_mut().map(|sent| &mut sent.call).chain(&mut self.unsent);
        calls.filter(|call| call.is_of(queue)).for_each(|call| call.finish(EIO));
        self.drop_unawaited();
    }

    /// Drops the unsent requests that nobody waits for. A release stays, because the guest ignores
    /// its failure, and the handle would keep its locks.
    fn drop_unawaited(&mut self) {
        let keeps_releases = self.unsent.len() <= HANDLES_MAX;
        self.unsent.retain(|call| call.chain.is_some() || keeps_releases && call.is_release());
    }

    /// Accepts a daemon, unless the guest has mounted something that it cannot serve.
    pub(crate) fn attach(&mut self, link: Arc<Link>, greeting: Greeting) -> bool {
        let fits = |agreed| greeting.tree == self.greeting.tree && greeting.content_bytes >= agreed;
        let can_serve = self.content_bytes.is_none_or(fits);
        let is_accepted = can_serve || self.is_guest_away;
        if is_accepted && !can_serve {
            self.unmount();
        }
        link.try_send(&[u8::from(is_accepted)]);
        if is_accepted {
            self.daemon = Some(AttachedDaemon { link, phase: SessionPhase::New, uncommitted: None });
            self.greeting = greeting;
            self.send_all();
        }
        is_accepted
    }

    /// Call this after the last message of a daemon.
    pub(crate) fn detach(&mut self) {
        self.daemon = None;
        self.ledger.lose_daemon();
        self.own_messages.clear();
        self.drop_unawaited();
        for SentCall { mut call, purpose, .. } in std::mem::take(&mut self.sent).into_values().rev() {
            call.repeats += 1;
            let may_have_changed = matches!(purpose, Purpose::Request) && !call.request.is_repeatable();
            match may_have_changed || call.repeats > REPEATS_MAX || call.chain.is_none() {
                true => call.finish(EIO),
                false => self.unsent.push_front(call),
            }
        }
    }

    /// Whether messages wait for room in the link.
    pub(crate) fn is_congested(&self) -> bool {
        let is_serving = self.daemon.as_ref().is_some_and(|daemon| daemon.phase == SessionPhase::Serving);
        is_serving && !(self.unsent.is_empty() && self.own_messages.is_empty())
    }

    /// Sends as many messages as the link takes.
    pub(crate) fn send_all(&mut self) {
        match self.daemon.as_ref().map(|daemon| daemon.phase) {
            // The next guest is most likely another one, which needs an unused session.
            Some(SessionPhase::New) if self.is_guest_away => {}
            Some(SessionPhase::New) => {
                let Some(init) = self.init.clone() else { return };
                if let (Ok(Some(number)), Some(daemon)) = (self.send(&init, None), &mut self.daemon) {
                    daemon.phase = SessionPhase::Starting(number);
                }
            }
            Some(SessionPhase::Serving) => {
                while let Some(message) = self.own_messages.pop_front() {
                    if self.send(&message, None) == Ok(None) {
                        return self.own_messages.push_front(message);
                    }
                }
                while let Some(call) = self.unsent.pop_front() {
                    if let Some(call) = self.advance(call) {
                        return self.unsent.push_front(call);
                    }
                }
            }
            Some(SessionPhase::Stopping(since)) if since.elapsed() >= STOP_TIME_MAX => self.end_session(),
            Some(SessionPhase::Stopping(_)) => self.commit_before_stop(),
            _ => {}
        }
    }

    /// Waits for the requests in progress, then commits each handle, so that it stays usable with
    /// the next daemon. After that it ends the session.
    fn commit_before_stop(&mut self) {
        let is_idle = |relay: &Relay| relay.sent.values().all(|sent| sent.call.request.opcode() == SETLKW);
        let listed = self.daemon.as_mut().and_then(|daemon| daemon.uncommitted.take());
        let Some(mut handles) = listed.or_else(|| is_idle(self).then(|| self.ledger.uncommitted())) else { return };
        while let Some(handle) = handles.last() {
            if let Some(NextStep::Send(request, purpose)) = self.ledger.commit_step(*handle) {
                let Ok(Some(number)) = self.send(&request, None) else { break };
                self.sent.insert(number, SentCall::new(GuestCall::new(None, 0, request), purpose));
            }
            handles.pop();
        }
        if handles.is_empty() && is_idle(self) {
            self.end_session();
        } else if let Some(daemon) = &mut self.daemon {
            daemon.uncommitted = Some(handles);
        }
    }

    /// Takes the next step of a call. Returns the call if the link is full.
    fn advance(&mut self, mut call: GuestCall) -> Option<GuestCall> {
        let step = match call.request.opcode() {
            SYNCFS => self.syncfs_step(&mut call.uncommitted),
            SETLK | SETLKW if self.must_refuse_lock(&call.request) => NextStep::Reply(ENOLCK),
            _ => self.ledger.next_step(&call.request.part(call.done_bytes, call.part_bytes_max)),
        };
        match step {
            NextStep::Reply(error) => call.finish(error),
            NextStep::Send(message, purpose) => match self.send(&message, call.chain.as_ref()) {
                Ok(Some(number)) => {
                    self.sent.insert(number, SentCall::new(call, purpose));
                }
                Ok(None) => return Some(call),
                Err(error) => call.finish(error),
            },
        }
        None
    }

    /// The unfinished lock requests that have the owner and the file of this one.
    fn lock_calls_like(&self, request: &FuseRequest) -> impl Iterator<Item = &GuestCall> {
        let calls = self.sent.values().map(|sent| &sent.call).chain(&self.unsent);
        calls
            .filter(|call| call.request.lock_owner() == request.lock_owner() && call.request.inode() == request.inode())
    }

    /// An owner gets no lock on a file while an abandoned one may yet be undone: the daemon runs
    /// requests in any order, so the undoing could end the new lock too.
    fn must_refuse_lock(&self, request: &FuseRequest) -> bool {
        !request.is_unlock() && self.lock_calls_like(request).any(|call| call.chain.is_none())
    }

    /// Takes the successful reply to a request that has already failed in the guest. A handle or a
    /// lock that the guest does not know of is given back.
    fn undo(&mut self, request: &FuseRequest, body: &mut [u8]) {
        let undoing = if self.can_undo_lock(request) {
            Some(request.unlock_all())
        } else {
            self.ledger.note_reply(request, body);
            request.release_of(body)
        };
        if let Some(undoing) = undoing {
            self.unsent.push_front(GuestCall::new(None, 0, undoing));
        }
    }

    /// A lock merges with the other locks of its owner. Then it stays until those end.
    fn can_undo_lock(&self, request: &FuseRequest) -> bool {
        let Some(owner) = request.lock_owner() else { return false };
        !request.is_unlock()
            && !self.ledger.may_hold_lock(request.inode(), owner)
            && self.lock_calls_like(request).all(|call| call.chain.is_none())
    }

    fn syncfs_step(&self, uncommitted: &mut Vec<u64>) -> NextStep {
        while let Some(handle) = uncommitted.last() {
            match self.ledger.commit_step(*handle) {
                Some(step) => return step,
                None => uncommitted.pop(),
            };
        }
        NextStep::Reply(0)
    }

    /// Sends a message; a write takes its content from `chain`. Returns its number, or `None` if
    /// the link is full.
    fn send(&mut self, message: &FuseRequest, chain: Option<&GuestChain>) -> Result<Option<u64>, ErrorNumber> {
        let length = u32_at(message.bytes(), 0) as usize;
        self.buffer.resize(self.buffer.len().max(length), 0);
        let bytes = &mut self.buffer[..length];
        if message.opcode() == WRITE {
            chain.and_then(|chain| chain.read(bytes)).ok_or(EINVAL)?;
        }
        // Even numbers, as Linux uses: an odd one stands for an interrupt.
        self.last_number += 2;
        put(bytes, 0, message.bytes());
        put(bytes, 8, &self.last_number.to_le_bytes());
        Ok(self.daemon.as_ref().is_some_and(|daemon| daemon.link.try_send(bytes)).then_some(self.last_number))
    }

    /// Takes a message from the daemon.
    pub(crate) fn receive(&mut self, message: &mut [u8]) {
        let (number, error) = (u64_at(message, 8), (u32_at(message, 4) as i32).wrapping_neg());
        let Some(daemon) = self.daemon.as_mut().filter(|_| message.len() >= OUT_HEADER) else { return };
        match (number, error) {
            (0, STOPPING) if daemon.phase == SessionPhase::Serving => {
                daemon.phase = SessionPhase::Stopping(Instant::now())
            }
            (0, STOPPING) if matches!(daemon.phase, SessionPhase::Stopping(_)) => {}
            (0, STOPPING) => self.end_session(),
            _ if daemon.phase == SessionPhase::Starting(number) => {
                daemon.phase = SessionPhase::Serving;
                self.started(error, message);
            }
            _ => self.sent.remove(&number).into_iter().for_each(|sent| self.complete(sent, error, message)),
        }
        self.send_all();
    }

    /// Handles the reply to `FUSE_INIT`, which the guest gets only from its first daemon.
    fn started(&mut self, error: ErrorNumber, message: &mut [u8]) {
        if let Some(mut call) = self.unsent.pop_front_if(|call| call.request.opcode() == INIT) {
            let content_bytes = self.greeting.content_bytes.min(CONTENT_BYTES_MAX);
            self.content_bytes = Some(content_bytes);
            limit_content(&mut message[OUT_HEADER..], content_bytes);
            call.reply(message);
        }
        if error != 0 {
            self.unmount();
        }
    }

    fn complete(&mut self, sent: SentCall, error: ErrorNumber, message: &mut [u8]) {
        let (SentCall { mut call, purpose, is_interrupted, .. }, body) = (sent, &mut message[OUT_HEADER..]);
        if let (Purpose::Commit(handle, changes) | Purpose::CommitOne(handle, changes), 0) = (purpose, error) {
            self.ledger.note_committed(handle, changes);
        }
        match purpose {
            // Linux would turn EINTR into its internal ERESTARTSYS, and show that to the program.
            Purpose::Request if error == EINTR && is_interrupted => return call.finish(ENOLCK),
            // The daemon stops, and the wait goes on with the next one.
            Purpose::Request if error == EINTR && call.request.opcode() == SETLKW => {}
            // The daemon refuses a read-ahead past the end, and expects a read of one page next.
            // It counts in the host's pages, so it would refuse the guest's last page for ever.
            Purpose::Request if error == ESTALE && call.reads_large_page() => call.part_bytes_max = PAGE_BYTES_MIN,
            Purpose::Request | Purpose::Commit(..) | Purpose::CommitOne(..) if error != 0 => return call.finish(error),
            Purpose::Request if call.chain.is_none() => self.undo(&call.request, body),
            Purpose::Request if call.request.opcode() == READ => call.add_content(body),
            Purpose::Request | Purpose::Commit(..) => {
                self.ledger.note_reply(&call.request, body);
                return call.reply(message);
            }
            Purpose::CommitOne(..) => _ = call.uncommitted.pop(),
            Purpose::Revive if error == 0 => self.ledger.note_revived(u64_at(body, 0)),
            Purpose::Revive => {}
            // The cluster cannot be reached. The next request tries again.
            Purpose::Inspect(_) | Purpose::Reopen(_) if error == EIO => return call.finish(EIO),
            Purpose::Inspect(handle) => self.ledger.note_inspected(handle, u32_at(body, ATTR_OUT_NLINK) > 0),
            Purpose::Reopen(handle) => {
                let opened = if error == 0 { Ok(u64_at(body, 0)) } else { Err(error) };
                if let (false, Ok(spare)) = (self.ledger.note_reopened(handle, opened), opened) {
                    let opcode = if call.request.is_for_directory() { RELEASEDIR } else { RELEASE };
                    self.own_messages.push_back(FuseRequest::with_first(opcode, call.request.inode(), (0, 0), spare));
                }
            }
        }
        if call.chain.is_some() {
            self.unsent.push_front(call);
        }
    }

    /// Ends waits for locks that have lasted too long, and repeats reads whose reply is lost.
    pub(crate) fn check_deadlines(&mut self) {
        let lock_wait = self.greeting.lock_wait;
        self.interrupt_lock_waits(|call| call.began.elapsed() >= lock_wait);
        let is_overdue = |_: &u64, sent: &mut SentCall| {
            let is_read = matches!(sent.purpose, Purpose::Request) && sent.call.request.opcode() == READ;
            is_read && sent.call.repeats < REPEATS_MAX && sent.at.elapsed() >= READ_REPEAT_DELAY
        };
        for (_, SentCall { call, .. }) in self.sent.extract_if(.., is_overdue) {
            self.unsent.push_back(GuestCall { repeats: call.repeats + 1, ..call });
        }
        self.send_all();
    }
}
