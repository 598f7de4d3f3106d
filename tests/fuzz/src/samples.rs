//! Valid seed inputs: commands, and the records that they produce.

use std::ops::ControlFlow;
use std::sync::Arc;

use pando_engine::kv::mem::MemKv;
use pando_engine::{Engine, Kv, View, keys};
use pando_types::command::{
    AttrChange, CloneFiles, CloneRange, Commit, CommitContent, Create, FileCommit, LoggedObject, NewNode, NewSegment,
    Rename, RenameMode, XattrMode,
};
use pando_types::delegation::{Delivered, Delivery, LocalChange};
use pando_types::file_lock::{Flavour, Lock, LockChange, Owner};
use pando_types::{
    Command, Envelope, Extent, FeatureLevel, FileName, FileRange, Format, Generation, InodeId, LogEntry, OpId,
    Schedule, SegmentId, SessionId, ShardId, SlotId, Snapshot, Snapshots, Timestamp, XattrName, codec,
};

/// The shard of all samples.
pub const SHARD: ShardId = ShardId(0);
/// The client of all samples; the first session that a shard opens.
pub const SESSION: SessionId = SessionId(1);

/// The sequence of a segment that travels through the log.
const LOGGED_SEQUENCE: u64 = 1 << 43 | 3;
const ROOT: InodeId = InodeId::ROOT;

/// An entry with one command of the client.
pub fn entry(sequence: u64, command: Command) -> LogEntry {
    let envelope = Envelope { op: OpId { session: SESSION, sequence }, acked: 0, command };
    LogEntry {
        time: Timestamp(1000),
        generation: Generation::FIRST,
        level: FeatureLevel::NEWEST,
        commands: vec![envelope],
    }
}

/// The entry that opens the client's session.
pub fn opening() -> LogEntry {
    leader_entry(Command::OpenSession)
}

fn leader_entry(command: Command) -> LogEntry {
    let envelope = Envelope { op: OpId { session: SessionId::LEADER, sequence: 0 }, acked: 0, command };
    LogEntry {
        time: Timestamp(1000),
        generation: Generation::FIRST,
        level: FeatureLevel::NEWEST,
        commands: vec![envelope],
    }
}

/// A client's commands, in an order in which most of them succeed.
pub fn commands() -> Vec<Command> {
    let name = |text: &str| FileName::new(text.as_bytes()).expect("a valid name");
    let xattr = XattrName::new(b"user.a").expect("a valid name");
    let make = |text, node| Create { parent: ROOT, name: name(text), node, mode: 0o755, umask: 0, uid: 1, gid: 1 };
    let (directory, file, link) = (InodeId(2), InodeId(3), InodeId(4));
    let commit = |content: CommitContent, segment: Option<u64>| {
        let id = |sequence| SegmentId { session: SESSION, sequence };
        let segments = segment.map(|sequence| NewSegment { id: id(sequence), length: 100 }).into_iter().collect();
        let file = FileCommit {
            inode: file,
            cut: Some(500),
            punch: vec![FileRange { offset: 1, length: 2 }],
            content,
            size: 0,
            change: AttrChange::default(),
            changed: Some(Timestamp(5)),
            base: None,
            moved: false,
        };
        Commit { files: vec![file], segments }
    };
    let extents = |sequence| {
        let segment = SegmentId { session: SESSION, sequence };
        vec![Extent { offset: 10, length: 90, segment, segment_offset: 10 }]
    };
    let rename = Rename {
        parent: ROOT,
        name: name("f"),
        new_parent: directory,
        new_name: name("g"),
        mode: RenameMode::Replace,
        unheld: None,
    };
    let (generation, range) =
        (Generation::FIRST, CloneRange { from: file, from_offset: 0, to: link, to_offset: 0, length: 3 });
    let owner = Owner { session: SESSION, id: 7 };
    let lock = Lock { owner, flavour: Flavour::Range, start: 1, end: 9, exclusive: true, pid: 5 };
    let delivered = LocalChange::Create { create: make("n", NewNode::File), inode: InodeId(9) };
    let changes = vec![Delivered { time: Timestamp(7), change: delivered }];
    vec![
        Command::CreateDelegated(make("d", NewNode::Directory { slot: SlotId(0) })),
        Command::Create(make("f", NewNode::File)),
        Command::Create(make("l", NewNode::Symlink { target: b"f".to_vec() })),
        Command::Commit(commit(CommitContent::Inline(b"text".to_vec()), None)),
        Command::Commit(commit(CommitContent::Extents(extents(1)), Some(1))),
        Command::Commit(commit(CommitContent::Appended { extents: extents(2), from: 10, length: 90 }, Some(2))),
        Command::Commit(commit(CommitContent::AppendedInline(b"more".to_vec()), None)),
        Command::CommitGuarded(
            commit(CommitContent::Extents(extents(3)), Some(3)),
            None,
            vec![Some(pando_types::command::WriteGuard { since: Some(1), is_shared: true })],
        ),
        Command::CommitLogged(
            commit(CommitContent::Extents(extents(LOGGED_SEQUENCE)), Some(LOGGED_SEQUENCE)),
            LoggedObject(vec![7; 120]),
        ),
        Command::Link { inode: file, parent: ROOT, name: name("h") },
        Command::SetXattr { inode: file, name: xattr.clone(), value: b"v".to_vec(), mode: XattrMode::Any },
        Command::SetAttr { inode: file, change: AttrChange::default(), size: Some(7) },
        Command::ReserveInodes { directory, count: 5 },
        Command::Deliver(Box::new(Delivery { directory, changes, last: true })),
        Command::CloneRange(CloneRange { from: file, from_offset: 1, to: link, to_offset: 2, length: 3 }),
        Command::Lock { inode: file, change: LockChange::Take(lock) },
        Command::Rename(rename),
        Command::Unlink { parent: ROOT, name: name("l"), unheld: None },
        Command::RemoveXattr { inode: file, name: xattr },
        Command::ReleaseOrphans { inodes: vec![link] },
        Command::Stage { session: SESSION, place: Some("node:/disk".into()) },
        Command::CreateSnapshot { directory: ROOT, name: name("s") },
        Command::CreateSnapshot { directory: ROOT, name: name("t") },
        Command::CreateUserSnapshot { directory: ROOT, name: name("u"), uid: 1000 },
        Command::ReportStaged { session: SESSION, place: "node:/disk".into(), is_stored: true },
        Command::SetSchedule(Schedule { directory: ROOT, name: name("daily"), every: 86400, keep: 7 }),
        Command::DeleteSnapshot { directory: ROOT, name: name("s") },
        Command::CreateNear(make("near", NewNode::Directory { slot: SlotId(0) })),
        Command::CloneFiles(CloneFiles { parent: ROOT, generation, files: vec![(name("copy"), file)] }),
        Command::ClonePast { generation, range },
        Command::Rmdir { parent: ROOT, name: name("d") },
    ]
}

/// The scenario as log entries, with a snapshot in the middle so that history is written.
pub fn entries() -> Vec<LogEntry> {
    let commands = commands().into_iter().enumerate();
    let mut entries: Vec<LogEntry> = commands.map(|(at, command)| entry(at as u64 + 1, command)).collect();
    let (version, upto) = (1, Generation::FIRST);
    let live = vec![Snapshot { generation: upto, directory: ROOT }];
    entries.insert(entries.len() / 2, leader_entry(Command::SetSnapshots(Box::new(Snapshots { version, upto, live }))));
    entries
}

/// All records that exist after any of the entries.
pub fn records() -> Vec<(Vec<u8>, Vec<u8>)> {
    let kv = Arc::new(MemKv::new());
    let mut engine = Engine::open(kv.clone(), SHARD).expect("an empty store");
    let mut records = Vec::new();
    let (from, to) = keys::whole();
    for entry in [opening()].into_iter().chain(entries()) {
        engine.apply(b"mark", &[entry]).expect("valid entries");
        let mut visit = |key: &[u8], value: &[u8]| {
            records.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        kv.view().scan(&from, &to, &mut visit).expect("memory does not fail");
    }
    records.sort();
    records.dedup();
    records
}

/// One command of every variant, so that a new command needs no sample of its own.
///
/// Bytes of 1 decode as any field: the number 1, `Some`, a list of one, an enum's second variant.
pub fn every_command() -> Vec<Command> {
    let with_tag = |tag: u8| {
        let head = vec![Format::LogEntry.newest().number, tag];
        (0..256).find_map(|ones| codec::decode(Format::LogEntry, &[head.clone(), vec![1; ones]].concat()).ok())
    };
    (0..128).filter_map(with_tag).collect()
}
