//! Gives any bytes to the parser and the ledger, as a guest's requests to a model of the daemon.
//!
//! `tests/fuzz` includes this file by its path. Not here: queues and the link.
//!
//! An input is a series of steps. Each has a byte of flags, a length of two bytes, and a message.

use std::collections::HashMap;

use crate::ledger::{GuestLedger, NextStep, Purpose};
use crate::limits::CONTENT_BYTES_MIN;
use crate::wire::*;

/// The length in the message's header is corrected, which random changes would seldom do.
const FIXES_LENGTH: u8 = 1;
/// The daemon dies before the message.
const RESTARTS: u8 = 2;
/// A lookup finds the second of the model's two files.
const FINDS_SECOND: u8 = 4;
const FIRST_FILE: u64 = 2;
/// A copy after a restart: for each file a lookup, a check of its name and an open, then itself.
const MESSAGES_MAX: usize = 7;

/// What the daemon has given out.
#[derive(Default)]
struct DaemonModel {
    lookups: HashMap<u64, u64>,
    /// The inode of each open handle.
    handles: HashMap<u64, u64>,
    last_handle: u64,
}

impl DaemonModel {
    /// Panics at a number that the guest was not given. Returns the body of a successful reply.
    fn answer(&mut self, request: &FuseRequest, found: u64) -> Vec<u8> {
        let opcode = request.opcode();
        assert_eq!(request.bytes().len(), FuseRequest::copied_bytes(opcode, u32_at(request.bytes(), 0) as usize));
        assert!(opcode == WRITE || request.content_bytes() <= CONTENT_BYTES_MIN);
        for (at, inode) in request.handles() {
            assert_eq!(self.handles.get(&request.u64(at)), Some(&inode), "a handle of another file");
        }
        if matches!(opcode, RELEASE | RELEASEDIR) {
            self.handles.remove(&request.u64(0));
            return Vec::new();
        }
        for inode in [request.inode()].into_iter().chain(request.second_inode()) {
            assert!(inode == ROOT || self.lookups.get(&inode).is_some_and(|count| *count > 0), "a guessed inode");
        }
        let mut body = vec![0; ENTRY_OUT + 16];
        put(&mut body, ATTR_OUT_NLINK, &[1]);
        put(&mut body, 0, &found.to_le_bytes());
        match opcode {
            OPEN | OPENDIR => put(&mut body, 0, &self.open(request.inode())),
            CREATE => put(&mut body, ENTRY_OUT, &self.open(found)),
            _ => {}
        }
        body
    }

    /// Its numbers differ from the guest's, so one that was not translated is noticed.
    fn open(&mut self, inode: u64) -> [u8; 8] {
        self.last_handle += 1;
        let number = self.last_handle | 1 << 40;
        self.handles.insert(number, inode);
        number.to_le_bytes()
    }
}

/// Runs one input, and panics at a fault. Returns how many requests have reached the daemon.
pub(crate) fn run_guest(mut input: &[u8]) -> usize {
    let mut ledger = GuestLedger::default();
    let mut daemon = DaemonModel::default();
    let mut served = 0;
    while let Some(([flags, low, high], rest)) = input.split_first_chunk() {
        let length = usize::from(u16::from_le_bytes([*low, *high])).min(rest.len());
        let mut message = rest[..length].to_vec();
        input = &rest[length..];
        if flags & FIXES_LENGTH != 0 {
            put(&mut message, 0, &(length as u32).to_le_bytes());
        }
        if flags & RESTARTS != 0 {
            ledger.lose_daemon();
            daemon.handles.clear();
        }
        message.truncate(FuseRequest::copied_bytes(u32_at(&message, 4), length));
        let Ok(request) = FuseRequest::parse(message, length) else { continue };
        match request.opcode() {
            INIT => assert_eq!(request.restricted_init().opcode(), INIT),
            FORGET | BATCH_FORGET | INTERRUPT => {
                for (inode, lookups) in request.forgotten() {
                    ledger.forget(inode, lookups);
                    daemon.lookups.entry(inode).and_modify(|count| *count = count.saturating_sub(lookups));
                }
            }
            _ => {
                let found = FIRST_FILE + u64::from(flags & FINDS_SECOND != 0);
                served += usize::from(serve(&mut ledger, &mut daemon, &request, found));
            }
        }
    }
    served
}

/// Returns whether the request has reached the daemon.
fn serve(ledger: &mut GuestLedger, daemon: &mut DaemonModel, request: &FuseRequest, found: u64) -> bool {
    for _ in 0..MESSAGES_MAX {
        let NextStep::Send(message, purpose) = ledger.next_step(&request.part(0, CONTENT_BYTES_MIN)) else {
            return false;
        };
        let mut body = daemon.answer(&message, found);
        match purpose {
            Purpose::Revive => ledger.note_revived(message.inode()),
            Purpose::Inspect(handle) => ledger.note_inspected(handle, true),
            Purpose::Reopen(handle) => assert!(ledger.note_reopened(handle, Ok(u64_at(&body, 0)))),
            Purpose::Request | Purpose::Commit(..) | Purpose::CommitOne(..) => {
                if let Purpose::Commit(handle, changes) = purpose {
                    ledger.note_committed(handle, changes);
                }
                for inode in looked_up(request.opcode(), &body) {
                    *daemon.lookups.entry(inode).or_default() += 1;
                }
                ledger.note_reply(request, &mut body);
                return true;
            }
        }
    }
    panic!("operation {} does not end", request.opcode());
}

/// The request with names after its fixed fields, if the parser accepts that.
fn with_names(request: &FuseRequest, names: &[u8]) -> Option<FuseRequest> {
    let named = FuseRequest::new(request.opcode(), request.inode(), (0, 0), &[request.arguments(), names].concat());
    FuseRequest::parse(named.bytes().to_vec(), named.bytes().len()).ok()
}

fn step(flags: u8, request: &FuseRequest) -> Vec<u8> {
    let length = request.bytes().len() as u16;
    [&[flags | FIXES_LENGTH][..], &length.to_le_bytes(), request.bytes()].concat()
}

/// Inputs that open two files, and then send one operation before and after a restart.
pub(crate) fn guest_samples() -> Vec<Vec<u8>> {
    let create = FuseRequest::with_first(CREATE, ROOT, (0, 0), libc::O_RDWR as u64);
    let create = with_names(&create, b"a\0").expect("a creation has one name");
    let opening = [step(0, &create), step(FINDS_SECOND, &create)].concat();
    let mut samples = Vec::new();
    for opcode in 1..=SYNCFS {
        // One is the first handle, and also the root.
        let mut request = FuseRequest::with_first(opcode, FIRST_FILE, (0, 0), 1);
        match opcode {
            INIT => request.set(0, &[7, 0, 0, 0, 31]),
            GETATTR => request.set(8, &[1]),
            SETATTR => request.set(0, &[FATTR_FH as u8, 0, 0, 0, 0, 0, 0, 0, 1]),
            COPY_FILE_RANGE => request.set(16, &[3, 0, 0, 0, 0, 0, 0, 0, 2]),
            _ => {}
        }
        if let Some(request) = [&b""[..], b"c\0", b"c\0d\0"].iter().find_map(|names| with_names(&request, names)) {
            samples.push([opening.clone(), step(0, &request), step(RESTARTS, &request)].concat());
        }
    }
    samples
}

#[test]
fn changed_samples_reach_only_what_the_guest_was_given() {
    let samples = guest_samples();
    let mut state = 1u64;
    let mut below = |limit: usize| {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (state >> 33) as usize % limit
    };
    let rounds = 20_000;
    let mut served = 0;
    for _ in 0..rounds {
        let mut input = [&samples[below(samples.len())][..], &samples[below(samples.len())]].concat();
        for _ in 0..below(8) {
            let at = below(input.len());
            input[at] = [0, 1, 2, 3, 0x7f, 0xff, below(256) as u8][below(7)];
        }
        served += run_guest(&input);
    }
    // An input has four creations. More requests show that the other operations pass too.
    assert!(served > 4 * rounds, "only {served} requests have passed");
}
