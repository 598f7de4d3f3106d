//! The inodes and handles that the guest was given, and what the death of a daemon does to them.
//!
//! Not here: sending anything (`relay.rs`).
//!
//! Invariants:
//! - A request passes only with inodes that replies gave to the guest, and with handles of them.
//! - If a daemon dies with uncommitted bytes or locks of a file, each open handle of that file
//!   fails from then on.
//! - Only an open handle gets changes or locks, and a commit covers only changes that it has.

use std::collections::{HashMap, HashSet};

use libc::{EBADF, EIO, ENFILE, ESTALE};

use crate::limits::{DIRECTORIES_MAX, HANDLES_MAX, INODES_MAX};
use crate::wire::*;

/// What the guest refers to.
#[derive(Default)]
pub(crate) struct GuestLedger {
    inodes: HashMap<u64, GuestInode>,
    handles: HashMap<u64, GuestHandle>,
    last_handle: u64,
}

#[derive(Default)]
struct GuestInode {
    guest_lookups: u64,
    /// The lookups that the present daemon has counted.
    daemon_lookups: u64,
    /// The present daemon has not been asked about the inode.
    needs_revival: bool,
    /// The number was valid only in an earlier daemon.
    is_stale: bool,
    /// Bytes were lost, and no program has got an error for them yet.
    has_unreported_loss: bool,
}

struct GuestHandle {
    inode: u64,
    is_directory: bool,
    flags: i32,
    user: (u32, u32),
    state: HandleState,
    /// The count of acknowledged changes, and the count at the start of the last commit.
    changes: u64,
    committed: u64,
    lockers: Lockers,
    /// A listing has begun in an earlier daemon, so its offsets mean nothing.
    needs_rewind: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum HandleState {
    /// With the daemon's number for it.
    Open(u64),
    /// Nothing was lost. It is opened again at its next use, once the file is known to have a
    /// name: closing a removed file commits nothing.
    Closed {
        has_name: bool,
    },
    Lost(ErrorNumber),
}

/// The owners that may hold locks through a handle.
#[derive(Clone, Copy, PartialEq)]
enum Lockers {
    Nobody,
    One(u64),
    Several,
}

/// The next thing to do for a request.
pub(crate) enum NextStep {
    Send(FuseRequest, Purpose),
    /// Reply without a body and without the daemon. Zero is success.
    Reply(ErrorNumber),
}

/// Why a message is sent to the daemon.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    /// It is the guest's request.
    Request,
    /// It is the guest's request, and commits that many changes of a handle.
    Commit(u64, u64),
    /// It commits that many changes of one handle, for a `syncfs` or before a stop.
    CommitOne(u64, u64),
    /// It tells a new daemon of an inode.
    Revive,
    /// It asks whether the file of a handle still has a name.
    Inspect(u64),
    /// It opens a handle in a new daemon.
    Reopen(u64),
}

impl GuestHandle {
    fn is_dirty(&self) -> bool {
        self.changes != self.committed
    }

    /// Whether the death of its daemon loses bytes or locks.
    fn has_state_in_daemon(&self) -> bool {
        self.is_dirty() || self.lockers != Lockers::Nobody
    }

    fn is_closed(&self) -> bool {
        matches!(self.state, HandleState::Closed { .. })
    }

    fn is_writable(&self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_RDONLY || self.flags & libc::O_TRUNC != 0
    }

    fn reopen_step(&self, number: u64, has_name: bool) -> NextStep {
        if !has_name {
            return NextStep::Send(
                FuseRequest::with_first(GETATTR, self.inode, self.user, 0),
                Purpose::Inspect(number),
            );
        }
        let flags = self.flags & !(libc::O_TRUNC | libc::O_CREAT | libc::O_EXCL);
        let opcode = if self.is_directory { OPENDIR } else { OPEN };
        let open = FuseRequest::with_first(opcode, self.inode, self.user, u64::from(flags as u32));
        NextStep::Send(open, Purpose::Reopen(number))
    }
}

impl GuestLedger {
    /// Checks a request, and translates its handles. After a restart another message may have to
    /// go first; then call this again.
    pub(crate) fn next_step(&mut self, request: &FuseRequest) -> NextStep {
        let step = self.try_next_step(request.clone()).unwrap_or_else(NextStep::Reply);
        if let NextStep::Send(message, Purpose::Request | Purpose::Commit(..)) = &step {
            debug_assert!(self.has_only_given_numbers(request, message), "a request passes only with given numbers");
        }
        step
    }

    /// Whether `message`, the translation of `request`, is one that the guest may send.
    fn has_only_given_numbers(&self, request: &FuseRequest, message: &FuseRequest) -> bool {
        let is_given = |number| number == ROOT || self.inodes.get(&number).is_some_and(|inode| inode.guest_lookups > 0);
        let is_translated = |(at, inode)| {
            let handle = self.handles.get(&request.u64(at));
            handle.is_some_and(|handle| handle.inode == inode && handle.state == HandleState::Open(message.u64(at)))
        };
        // The guest may have forgotten the inode of a handle that it releases.
        let is_release = matches!(message.opcode(), RELEASE | RELEASEDIR);
        let mut inodes = [message.inode()].into_iter().chain(message.second_inode());
        (is_release || inodes.all(is_given)) && message.handles().all(is_translated)
    }

    fn try_next_step(&mut self, mut request: FuseRequest) -> Result<NextStep, ErrorNumber> {
        let opcode = request.opcode();
        if matches!(opcode, RELEASE | RELEASEDIR) {
            return self.release(request);
        }
        self.check_room(opcode)?;
        for number in [request.inode()].into_iter().chain(request.second_inode()).filter(|number| *number != ROOT) {
            let inode = self.inodes.get_mut(&number).filter(|inode| !inode.is_stale).ok_or(ESTALE)?;
            if opcode == FSYNC && std::mem::take(&mut inode.has_unreported_loss) {
                return Err(EIO);
            }
            if std::mem::take(&mut inode.needs_revival) {
                return Ok(NextStep::Send(FuseRequest::new(LOOKUP, number, request.user(), b".\0"), Purpose::Revive));
            }
        }
        let mut purpose = Purpose::Request;
        for (at, inode) in request.handles() {
            let number = request.u64(at);
            let handle = self.handle(number, inode, &request)?;
            match (handle.state, opcode) {
                (HandleState::Closed { .. } | HandleState::Lost(_), GETATTR) => request.set(0, &[0; 4]),
                // The daemon skips the permission check for a truncation through a handle.
                (_, SETATTR) if !handle.is_writable() => request.set(0, &(request.u32(0) & !FATTR_FH).to_le_bytes()),
                (HandleState::Lost(error), _) => {
                    self.inodes.entry(inode).and_modify(|inode| inode.has_unreported_loss = false);
                    return Err(error);
                }
                (HandleState::Closed { .. }, FLUSH) => return Ok(NextStep::Reply(0)),
                (HandleState::Closed { has_name }, _) => return Ok(handle.reopen_step(number, has_name)),
                (_, READDIR | READDIRPLUS) if handle.needs_rewind && request.u64(8) != 0 => return Err(EIO),
                (HandleState::Open(daemon_number), _) => request.set(at, &daemon_number.to_le_bytes()),
            }
            if matches!(opcode, FSYNC | FLUSH) {
                purpose = Purpose::Commit(number, handle.changes);
            }
        }
        Ok(NextStep::Send(request, purpose))
    }

    fn check_room(&self, opcode: u32) -> Result<(), ErrorNumber> {
        let adds_inode = matches!(opcode, LOOKUP | SYMLINK | MKNOD | MKDIR | CREATE | READDIRPLUS);
        let adds_handle = matches!(opcode, OPEN | OPENDIR | CREATE);
        let directories = || self.handles.values().filter(|handle| handle.is_directory).count();
        if opcode == OPENDIR && self.handles.len() >= DIRECTORIES_MAX && directories() >= DIRECTORIES_MAX {
            return Err(ENFILE);
        }
        match adds_inode && self.inodes.len() >= INODES_MAX || adds_handle && self.handles.len() >= HANDLES_MAX {
            true => Err(ENFILE),
            false => Ok(()),
        }
    }

    fn handle(&self, number: u64, inode: u64, request: &FuseRequest) -> Result<&GuestHandle, ErrorNumber> {
        let fits = |handle: &&GuestHandle| handle.inode == inode && handle.is_directory == request.is_for_directory();
        self.handles.get(&number).filter(fits).ok_or(EBADF)
    }

    /// The handle stays until the reply, because a release commits the pages of mappings.
    fn release(&mut self, mut request: FuseRequest) -> Result<NextStep, ErrorNumber> {
        let number = request.u64(0);
        let HandleState::Open(daemon_number) = self.handle(number, request.inode(), &request)?.state else {
            self.handles.remove(&number);
            return Ok(NextStep::Reply(0));
        };
        request.set(0, &daemon_number.to_le_bytes());
        Ok(NextStep::Send(request, Purpose::Request))
    }

    /// Whether bytes were lost and no program has got an error for them. The caller reports one.
    pub(crate) fn take_unreported_loss(&mut self) -> bool {
        let has_loss = self.inodes.values().any(|inode| inode.has_unreported_loss);
        self.inodes.values_mut().for_each(|inode| inode.has_unreported_loss = false);
        has_loss
    }

    /// Whether an owner may hold a lock on a file. False is certain.
    pub(crate) fn may_hold_lock(&self, inode: u64, owner: u64) -> bool {
        let mut of_file = self.handles.values().filter(|handle| handle.inode == inode);
        of_file.any(|handle| handle.lockers == Lockers::Several || handle.lockers == Lockers::One(owner))
    }

    /// The handles with uncommitted changes.
    pub(crate) fn uncommitted(&self) -> Vec<u64> {
        self.handles.iter().filter(|(_, handle)| handle.is_dirty()).map(|(number, _)| *number).collect()
    }

    /// The step that commits one handle, if it still needs one.
    pub(crate) fn commit_step(&self, number: u64) -> Option<NextStep> {
        let handle = self.handles.get(&number).filter(|handle| handle.is_dirty())?;
        let HandleState::Open(daemon_number) = handle.state else { return Some(NextStep::Reply(EIO)) };
        let fsync = FuseRequest::with_first(FSYNC, handle.inode, handle.user, daemon_number);
        Some(NextStep::Send(fsync, Purpose::CommitOne(number, handle.changes)))
    }

    /// Records the successful reply to a guest's request, and puts the guest's handle into it.
    pub(crate) fn note_reply(&mut self, request: &FuseRequest, body: &mut [u8]) {
        for number in looked_up(request.opcode(), body) {
            let inode = self.inodes.entry(number).or_default();
            inode.guest_lookups += 1;
            inode.daemon_lookups += 1;
            (inode.needs_revival, inode.is_stale) = (false, false);
        }
        match request.opcode() {
            OPEN | OPENDIR => self.note_open(request, request.inode(), body),
            CREATE => self.note_open(request, u64_at(body, 0), body.get_mut(ENTRY_OUT..).unwrap_or_default()),
            RELEASE | RELEASEDIR => _ = self.handles.remove(&request.u64(0)),
            _ => self.note_use(request),
        }
    }

    fn note_open(&mut self, request: &FuseRequest, inode: u64, open_reply: &mut [u8]) {
        let (flags, is_directory) = (request.u32(0) as i32, request.is_for_directory());
        let handle = GuestHandle {
            inode,
            is_directory,
            flags,
            user: request.user(),
            state: HandleState::Open(u64_at(open_reply, 0)),
            // A truncation at an open is committed together with the new content.
            changes: u64::from(!is_directory && flags & libc::O_TRUNC != 0),
            committed: 0,
            lockers: Lockers::Nobody,
            needs_rewind: false,
        };
        self.last_handle += 1;
        self.handles.insert(self.last_handle, handle);
        put(open_reply, 0, &self.last_handle.to_le_bytes());
    }

    fn note_use(&mut self, request: &FuseRequest) {
        // The last handle of a copy is the one that is written.
        let handle = request.handles().last().and_then(|(at, _)| self.handles.get_mut(&request.u64(at)));
        let Some(handle) = handle else { return };
        match request.opcode() {
            // The daemon has got this one without the handle.
            SETATTR if !handle.is_writable() => {}
            WRITE | FALLOCATE | COPY_FILE_RANGE | SETATTR => handle.changes += 1,
            READDIR | READDIRPLUS => handle.needs_rewind = false,
            FLUSH if handle.lockers == Lockers::One(request.u64(16)) => handle.lockers = Lockers::Nobody,
            SETLK | SETLKW => {
                let (owner, is_unlock) = (request.u64(8), request.u32(32) as i32 == libc::F_UNLCK);
                let is_whole_file = request.u64(16) == 0 && request.u64(24) == i64::MAX as u64;
                handle.lockers = match handle.lockers {
                    Lockers::One(holder) if holder == owner && is_unlock && is_whole_file => Lockers::Nobody,
                    Lockers::Nobody if !is_unlock => Lockers::One(owner),
                    Lockers::One(holder) if holder != owner && !is_unlock => Lockers::Several,
                    unchanged => unchanged,
                };
            }
            _ => {}
        }
        debug_assert!(
            !handle.is_closed() || !handle.has_state_in_daemon(),
            "only an open handle gets changes or locks"
        );
    }

    pub(crate) fn note_committed(&mut self, number: u64, changes: u64) {
        let Some(handle) = self.handles.get_mut(&number) else { return };
        debug_assert!(changes <= handle.changes, "a commit covers only changes that the handle has");
        handle.committed = handle.committed.max(changes);
    }

    /// Records that the daemon has counted a lookup that the guest has not.
    pub(crate) fn note_revived(&mut self, number: u64) {
        self.inodes.entry(number).and_modify(|inode| inode.daemon_lookups += 1);
    }

    /// Records the daemon's new number for a handle. Returns false if it is not needed, because
    /// another request was faster.
    pub(crate) fn note_reopened(&mut self, number: u64, opened: Result<u64, ErrorNumber>) -> bool {
        self.leave_closed(number, opened.map_or_else(HandleState::Lost, HandleState::Open))
    }

    pub(crate) fn note_inspected(&mut self, number: u64, has_name: bool) {
        self.leave_closed(number, if has_name { HandleState::Closed { has_name } } else { HandleState::Lost(ESTALE) });
    }

    fn leave_closed(&mut self, number: u64, state: HandleState) -> bool {
        let handle = self.handles.get_mut(&number).filter(|handle| handle.is_closed());
        handle.map(|handle| handle.state = state).is_some()
    }

    /// Subtracts lookups. After the last one, returns the message that makes the daemon forget.
    pub(crate) fn forget(&mut self, number: u64, lookups: u64) -> Option<FuseRequest> {
        let inode = self.inodes.get_mut(&number)?;
        inode.guest_lookups = inode.guest_lookups.saturating_sub(lookups);
        if inode.guest_lookups > 0 {
            return None;
        }
        let counted = self.inodes.remove(&number)?.daemon_lookups;
        (counted > 0).then(|| FuseRequest::with_first(FORGET, number, (0, 0), counted))
    }

    /// Records that the daemon is gone.
    pub(crate) fn lose_daemon(&mut self) {
        for (number, inode) in &mut self.inodes {
            (inode.daemon_lookups, inode.needs_revival) = (0, true);
            inode.is_stale = is_in_snapshot(*number);
        }
        let mut lost = HashSet::new();
        for handle in self.handles.values_mut().filter(|handle| matches!(handle.state, HandleState::Open(_))) {
            if handle.is_dirty() {
                self.inodes.entry(handle.inode).and_modify(|inode| inode.has_unreported_loss = true);
            }
            if handle.has_state_in_daemon() {
                lost.insert(handle.inode);
            }
        }
        for handle in self.handles.values_mut() {
            handle.needs_rewind = true;
            handle.state = match handle.state {
                HandleState::Lost(error) => HandleState::Lost(error),
                _ if lost.contains(&handle.inode) => HandleState::Lost(EIO),
                _ if is_in_snapshot(handle.inode) => HandleState::Lost(ESTALE),
                _ => HandleState::Closed { has_name: false },
            };
            debug_assert!(!handle.is_closed() || !handle.has_state_in_daemon(), "a handle with a loss must fail");
        }
    }
}

/// Each client numbers the inodes of snapshots in its own way, and marks them with this bit.
fn is_in_snapshot(inode: u64) -> bool {
    inode >> 62 == 1
}

// The path is for `tests/fuzz`, which includes this file from another folder.
#[cfg(test)]
#[path = "ledger/fuzz_test.rs"]
mod fuzz_test;

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: u64 = 5;
    const DAEMON_HANDLE: u64 = 900;

    fn request(opcode: u32, inode: u64, first: u64) -> FuseRequest {
        FuseRequest::with_first(opcode, inode, (0, 0), first)
    }

    fn look_up(ledger: &mut GuestLedger, inode: u64) {
        ledger.note_reply(&request(LOOKUP, ROOT, 0), &mut inode.to_le_bytes());
    }

    /// Returns the guest's number for the handle.
    fn open(ledger: &mut GuestLedger, inode: u64, flags: i32) -> u64 {
        look_up(ledger, inode);
        let mut body = DAEMON_HANDLE.to_le_bytes();
        ledger.note_reply(&request(OPEN, inode, flags as u64), &mut body);
        u64::from_le_bytes(body)
    }

    fn lock(ledger: &mut GuestLedger, handle: u64, owner: u64, is_unlock: bool) {
        let mut lock = request(SETLK, FILE, handle);
        lock.set(8, &owner.to_le_bytes());
        ledger.note_reply(&if is_unlock { lock.unlock_all() } else { lock }, &mut []);
    }

    /// The operation that goes to the daemon next, after any lookup that revives the inode.
    fn next(ledger: &mut GuestLedger, request: &FuseRequest) -> Result<u32, ErrorNumber> {
        match ledger.next_step(request) {
            NextStep::Send(_, Purpose::Revive) => next(ledger, request),
            NextStep::Send(message, _) => Ok(message.opcode()),
            NextStep::Reply(error) => Err(error),
        }
    }

    #[test]
    fn inode_is_usable_until_its_last_lookup_is_forgotten() {
        let mut ledger = GuestLedger::default();
        let getattr = request(GETATTR, FILE, 0);
        assert_eq!(next(&mut ledger, &getattr), Err(ESTALE));
        assert_eq!(next(&mut ledger, &request(LINK, ROOT, FILE)), Err(ESTALE));
        look_up(&mut ledger, FILE);
        look_up(&mut ledger, FILE);
        assert!(ledger.forget(FILE, 1).is_none());
        assert_eq!(next(&mut ledger, &getattr), Ok(GETATTR));
        // The daemon is told its own count, whatever the guest says.
        assert_eq!(ledger.forget(FILE, u64::MAX).unwrap().u64(0), 2);
        assert_eq!(next(&mut ledger, &getattr), Err(ESTALE));
    }

    #[test]
    fn handle_is_translated_and_serves_only_its_file() {
        let mut ledger = GuestLedger::default();
        let handle = open(&mut ledger, FILE, libc::O_RDWR);
        let NextStep::Send(read, _) = ledger.next_step(&request(READ, FILE, handle)) else { panic!("refused") };
        assert_eq!(read.u64(0), DAEMON_HANDLE);
        assert_eq!(next(&mut ledger, &request(READ, FILE, DAEMON_HANDLE)), Err(EBADF));
        assert_eq!(next(&mut ledger, &request(READ, ROOT, handle)), Err(EBADF));
        assert_eq!(next(&mut ledger, &request(READDIR, FILE, handle)), Err(EBADF));
    }

    #[test]
    fn clean_handle_is_opened_again_without_truncation() {
        let mut ledger = GuestLedger::default();
        let handle = open(&mut ledger, FILE, libc::O_RDWR | libc::O_TRUNC);
        ledger.note_committed(handle, 1);
        ledger.lose_daemon();
        let read = request(READ, FILE, handle);
        assert_eq!(next(&mut ledger, &read), Ok(GETATTR));
        ledger.note_inspected(handle, true);
        let NextStep::Send(open, _) = ledger.next_step(&read) else { panic!("refused") };
        assert_eq!(open.bytes(), request(OPEN, FILE, libc::O_RDWR as u64).bytes());
        assert!(ledger.note_reopened(handle, Ok(901)));
        assert!(!ledger.note_reopened(handle, Ok(902)));
        assert_eq!(next(&mut ledger, &read), Ok(READ));
    }

    #[test]
    fn write_during_a_commit_is_lost_for_all_handles_of_its_file() {
        let mut ledger = GuestLedger::default();
        let writer = open(&mut ledger, FILE, libc::O_RDWR);
        let reader = open(&mut ledger, FILE, libc::O_RDONLY);
        let other = open(&mut ledger, FILE + 1, libc::O_RDWR);
        ledger.note_reply(&request(WRITE, FILE, writer), &mut []);
        let Some(NextStep::Send(_, Purpose::CommitOne(_, changes))) = ledger.commit_step(writer) else { panic!() };
        ledger.note_reply(&request(WRITE, FILE, writer), &mut []);
        ledger.note_committed(writer, changes);
        assert_eq!(ledger.uncommitted(), [writer]);
        ledger.lose_daemon();
        assert!(ledger.take_unreported_loss());
        assert!(!ledger.take_unreported_loss());
        assert_eq!(next(&mut ledger, &request(READ, FILE, writer)), Err(EIO));
        assert_eq!(next(&mut ledger, &request(READ, FILE, reader)), Err(EIO));
        assert_eq!(next(&mut ledger, &request(READ, FILE + 1, other)), Ok(GETATTR));
    }

    #[test]
    fn handle_is_lost_only_if_it_may_have_had_a_lock() {
        for (owners, is_lost) in [(&[7][..], false), (&[8], true), (&[7, 8], true)] {
            let mut ledger = GuestLedger::default();
            let handle = open(&mut ledger, FILE, libc::O_RDWR);
            owners.iter().for_each(|owner| lock(&mut ledger, handle, *owner, false));
            lock(&mut ledger, handle, 7, true);
            assert_eq!(ledger.may_hold_lock(FILE, 8), is_lost);
            ledger.lose_daemon();
            assert_eq!(next(&mut ledger, &request(READ, FILE, handle)) == Err(EIO), is_lost);
            assert!(!ledger.take_unreported_loss());
        }
    }

    #[test]
    fn change_of_attributes_leaves_a_read_only_handle_clean() {
        let mut ledger = GuestLedger::default();
        let handle = open(&mut ledger, FILE, libc::O_RDONLY);
        let mut setattr = request(SETATTR, FILE, FATTR_FH.into());
        setattr.set(8, &handle.to_le_bytes());
        let NextStep::Send(sent, _) = ledger.next_step(&setattr) else { panic!("refused") };
        assert_eq!(sent.handles().count(), 0);
        ledger.note_reply(&setattr, &mut []);
        assert!(ledger.uncommitted().is_empty());
    }

    #[test]
    fn inode_of_a_snapshot_is_stale_until_it_is_found_again() {
        let mut ledger = GuestLedger::default();
        let frozen = 1 << 62 | FILE;
        let handle = open(&mut ledger, frozen, libc::O_RDONLY);
        ledger.lose_daemon();
        assert_eq!(next(&mut ledger, &request(GETATTR, frozen, 0)), Err(ESTALE));
        look_up(&mut ledger, frozen);
        assert_eq!(next(&mut ledger, &request(GETATTR, frozen, 0)), Ok(GETATTR));
        assert_eq!(next(&mut ledger, &request(READ, frozen, handle)), Err(ESTALE));
    }

    #[test]
    fn open_directories_have_a_limit_that_files_do_not_share() {
        let mut ledger = GuestLedger::default();
        let opendir = request(OPENDIR, ROOT, 0);
        for _ in 0..DIRECTORIES_MAX {
            assert_eq!(next(&mut ledger, &opendir), Ok(OPENDIR));
            ledger.note_reply(&opendir, &mut [0; 8]);
        }
        assert_eq!(next(&mut ledger, &opendir), Err(ENFILE));
        assert_eq!(next(&mut ledger, &request(CREATE, ROOT, 0)), Ok(CREATE));
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "only an open handle")]
    fn write_through_a_closed_handle_breaks_an_invariant() {
        let mut ledger = GuestLedger::default();
        let handle = open(&mut ledger, FILE, libc::O_RDWR);
        ledger.lose_daemon();
        ledger.note_reply(&request(WRITE, FILE, handle), &mut []);
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "a commit covers")]
    fn commit_of_unknown_changes_breaks_an_invariant() {
        let mut ledger = GuestLedger::default();
        let handle = open(&mut ledger, FILE, libc::O_RDWR);
        ledger.note_committed(handle, 1);
    }
}
