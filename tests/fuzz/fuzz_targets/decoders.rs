//! Gives random bytes to every decoder of network or disk data. The first byte selects the decoder.
//!
//! Checks that nothing panics, that memory is bounded, and that decoded values survive a round
//! trip.

#![no_main]

use std::fmt::Debug;

use bytes::{BufMut, BytesMut};
use libfuzzer_sys::fuzz_target;
use pando_engine::keys::{self, KeyKind};
use pando_fuzz::{memory, samples, seed_with};
use pando_types::acl::Acl;
use pando_types::cache_group::message::{MemberAnswer, MemberRequest, PieceHeader};
use pando_types::limits::FRAME_BYTES_MAX;
use pando_types::request::{ApplyChange, RequestMessage, Response, ResponseMessage};
use pando_types::shard_map::ShardMap;
use pando_types::{
    Command, Errno, FeatureLevel, Format, FsError, Generation, InodeId, LogEntry, NodeId, Reply, SegmentId, SessionId,
    codec,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

// Included by path, because their crates would bring a runtime and an object store.
#[allow(dead_code)]
#[path = "../../../lib/segments/src/format.rs"]
mod format;
#[allow(dead_code)]
#[path = "../../../lib/rpc/src/frame.rs"]
mod frame;
#[path = "../../../front-ends/virtio-fs/src/ledger/fuzz_test.rs"]
mod guest;
#[allow(dead_code)]
#[path = "../../../lib/rpc/src/hello.rs"]
mod hello;
#[allow(dead_code)]
#[path = "../../../front-ends/virtio-fs/src/ledger.rs"]
mod ledger;
#[allow(dead_code)]
#[path = "../../../front-ends/virtio-fs/src/limits.rs"]
mod limits;
#[allow(dead_code)]
#[path = "../../../front-ends/insight/src/sql/tokens.rs"]
mod tokens;
#[allow(dead_code)]
#[path = "../../../front-ends/virtio-fs/src/wire.rs"]
mod wire;

/// The checksum that `format` expects.
mod crc {
    pub use crc32c::crc32c;
}

/// The error type that `frame` expects.
mod error {
    #[derive(Debug)]
    pub enum RpcError {
        TooLarge { bytes: usize },
    }
}

/// The decoders other than those of stored values, which are selected by their [`KeyKind`] byte.
const DECODERS: [fn(&[u8]); 18] = [
    |bytes| message::<LogEntry>(Format::LogEntry, bytes),
    |bytes| message::<Command>(Format::LogEntry, bytes),
    |bytes| message::<Reply>(Format::StoredReply, bytes),
    |bytes| message::<RequestMessage>(Format::Message, bytes),
    |bytes| message::<ResponseMessage>(Format::Message, bytes),
    key,
    acl,
    segment,
    frames,
    introduction,
    statement,
    |bytes| _ = guest::run_guest(bytes),
    |bytes| message::<pando_types::backup::BackupObject>(Format::BackupObject, bytes),
    |bytes| _ = pando_types::backup::RestorePoint::parse(&String::from_utf8_lossy(bytes)).map(|point| point.date()),
    |bytes| message::<MemberRequest>(Format::MemberMessage, bytes),
    |bytes| message::<MemberAnswer>(Format::MemberMessage, bytes),
    |bytes| message::<PieceHeader>(Format::PieceFile, bytes),
    |bytes| drop(pando_types::manifest::CheckpointManifest::decode(bytes)),
];

seed_with!(|| {
    let with = |first: u8, rest: &[u8]| [&[first][..], rest].concat();
    let mut all = Vec::new();
    for (at, command) in samples::commands().into_iter().chain(samples::every_command()).enumerate() {
        let entry = samples::entry(at as u64 + 1, command.clone());
        let request = ApplyChange::first_try(entry.commands[0].clone());
        let map = ShardMap::single(NodeId(1), "host:1".into());
        let session = samples::SESSION;
        let request = RequestMessage {
            cluster: map.cluster,
            epoch: map.epoch,
            generation: Generation::FIRST,
            level: FeatureLevel::NEWEST,
            session,
            user: None,
            request: request.into(),
            incarnation: Default::default(),
            forwarding: None,
        };
        let result = if at % 2 == 0 { Ok(Response::ShardMap(map)) } else { Err(FsError::user(Errno::EIO)) };
        let response = ResponseMessage::new(result);
        all.push(with(0, &codec::encode(Format::LogEntry.newest(), &entry)));
        all.push(with(1, &codec::encode(Format::LogEntry.newest(), &command)));
        all.push(with(2, &codec::encode(Format::StoredReply.newest(), &Reply::Session(session))));
        all.push(with(3, &codec::encode(Format::Message.newest(), &request)));
        all.push(with(4, &codec::encode(Format::Message.newest(), &response)));
    }
    for (key, value) in samples::records() {
        all.push(with(5, &key));
        let (_, kind, _, _) = keys::split(&key).expect("a key of the engine");
        all.push(with(kind as u8, &value));
    }
    all.extend(Format::LogEntry.versions().iter().map(|version| with(0, version.golden)));
    for kind in KeyKind::ALL {
        all.extend(kind.format().versions().iter().map(|version| with(kind as u8, version.golden)));
    }
    all.push(with(6, &[2, 0, 0, 0, 1, 0, 7, 0, 255, 255, 255, 255]));
    all.push(with(7, &[100, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0]));
    all.push(with(8, &[9, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 5]));
    all.push(with(10, b"SELECT x'00', [a], \"b\"\"\" FROM f /* c */ -- d"));
    all.push(with(10, b"SELECT 1 WHERE -f.mtime + CASE WHEN 1 THEN :p END < '2020'"));
    all.push(with(10, b"SELECT max(t) FILTER (WHERE t ->> .5) OVER w BETWEEN ?1 AND `x`"));
    all.extend(guest::guest_samples().iter().map(|sample| with(11, sample)));
    all
});

fuzz_target!(|data: &[u8]| {
    let Some((first, rest)) = data.split_first() else { return };
    memory::within(FRAME_BYTES_MAX, || match KeyKind::from_byte(*first) {
        Some(kind) => value(kind, rest),
        None => DECODERS[usize::from(*first) % DECODERS.len()](rest),
    });
});

fn message<T: Serialize + DeserializeOwned + PartialEq + Debug>(format: Format, bytes: &[u8]) {
    let Ok(value) = codec::decode::<T>(format, bytes) else { return };
    let again = codec::encode(format.version(bytes[0]).expect("it was decoded"), &value);
    assert!(again.len() <= bytes.len(), "no value has two encodings of which ours is the longer one");
    assert_eq!(codec::decode::<T>(format, &again), Ok(value));
}

/// Reads a value, and writes and reads it again.
macro_rules! round_trip {
    ($bytes:expr, $decode:expr, $encode:expr) => {
        if let Ok(value) = $decode($bytes) {
            let again = $encode(&value);
            assert_eq!($decode(&again).expect("what was written can be read"), value);
        }
    };
}

fn value(kind: KeyKind, bytes: &[u8]) {
    use keys::{
        counter, dentry::Dentry, file_lock::FileLocks, history, inode::Inode, intent, moving, op_result::OpResults,
        orphan::Orphan, schedule, segment, session, shard, shard_map, slots::Slots, snapshot_name, snapshot_owner,
        snapshots, staged, usage::SlotUsage, xattr,
    };
    match kind {
        KeyKind::Counter => round_trip!(bytes, counter::decode, |next: &u64| counter::encode(*next)),
        KeyKind::Usage | KeyKind::SnapshotUsage => round_trip!(bytes, SlotUsage::decode, SlotUsage::encode),
        KeyKind::Inode => {
            round_trip!(bytes, Inode::decode, Inode::encode);
            let _ = Inode::decode(bytes).map(|inode| keys::delegation::Delegation::decode(&inode.tail));
        }
        KeyKind::Dentry => round_trip!(bytes, Dentry::decode, Dentry::encode),
        KeyKind::Extent => {
            let key = keys::extent::key(InodeId(5), 7);
            let decode = |value: &[u8]| keys::extent::decode(&key, value);
            round_trip!(bytes, decode, |(_, extent, birth): &(_, _, Generation)| keys::extent::encode(extent, *birth));
        }
        KeyKind::Xattr | KeyKind::Backlink => drop(xattr::decode(bytes.to_vec())),
        KeyKind::Orphan | KeyKind::OrphanIndex => round_trip!(bytes, Orphan::decode, Orphan::encode),
        KeyKind::Segment => round_trip!(bytes, segment::Segment::decode, segment::Segment::encode),
        KeyKind::DeadSegment => round_trip!(bytes, segment::DeadSegment::decode, segment::DeadSegment::encode),
        KeyKind::State => round_trip!(bytes, shard::ShardState::decode, shard::ShardState::encode),
        KeyKind::Applied | KeyKind::Removed => drop(shard::decode_applied(bytes)),
        KeyKind::Session => round_trip!(bytes, session::Session::decode, session::Session::encode),
        KeyKind::OpResult => round_trip!(bytes, OpResults::decode, OpResults::encode),
        KeyKind::ShardMap => round_trip!(bytes, shard_map::decode, |map| shard_map::encode(map, FeatureLevel::NEWEST)),
        KeyKind::Slots => round_trip!(bytes, Slots::decode, Slots::encode),
        KeyKind::Intent => round_trip!(bytes, intent::decode, |locks: &Vec<_>| intent::encode(locks)),
        KeyKind::Decided => round_trip!(bytes, intent::decode_decided, intent::encode_decided),
        KeyKind::FileLock => round_trip!(bytes, FileLocks::decode, FileLocks::encode),
        KeyKind::WrittenRange => {
            use pando_engine::keys::written_range::WrittenRange;
            round_trip!(bytes, WrittenRange::decode, WrittenRange::encode)
        }
        KeyKind::WriteHistory => {
            use pando_engine::keys::write_history::WriteHistory;
            round_trip!(bytes, WriteHistory::decode, WriteHistory::encode)
        }
        KeyKind::Moving => round_trip!(bytes, moving::decode, moving::encode),
        KeyKind::Staged => round_trip!(bytes, staged::decode, |place: &String| staged::encode(place)),
        KeyKind::Snapshots => round_trip!(bytes, snapshots::decode, snapshots::encode),
        KeyKind::History | KeyKind::HistoryIndex => drop(history::decode(bytes)),
        KeyKind::SnapshotName => {
            drop((snapshot_name::decode(bytes, &[1; 17]), snapshot_name::decode(b"directory", bytes)))
        }
        KeyKind::Projects => round_trip!(bytes, keys::projects::decode, keys::projects::encode),
        KeyKind::Account => round_trip!(bytes, keys::account::Account::decode, keys::account::Account::encode),
        KeyKind::Reservation => drop(keys::reservation::Reservation::decode(bytes)),
        KeyKind::Retag => round_trip!(bytes, keys::retag::Retag::decode, keys::retag::Retag::encode),
        KeyKind::Detached => drop(keys::detached::decode(bytes)),
        KeyKind::Foreign => drop(keys::foreign::decode(bytes)),
        KeyKind::Damage => drop(keys::damage::FileDamage::decode(bytes)),
        KeyKind::DamageMark => drop(keys::damage_mark::decode(bytes)),
        KeyKind::Use => drop(keys::uses::decode(bytes)),
        KeyKind::Note => drop(keys::note::decode(bytes)),
        KeyKind::SlotLink => drop(keys::slot_link::parse(bytes)),
        KeyKind::HomeSnapshot => {
            let (key, value) = bytes.split_at(bytes.len().min(keys::PREFIX_BYTES + 8));
            drop(keys::home_snapshot::decode(key, value));
        }
        KeyKind::InterimSnapshots => drop(keys::interim_snapshots::decode(bytes)),
        KeyKind::Frozen => drop(keys::frozen::decode(bytes)),
        KeyKind::EndedSession => drop(keys::ended_session::EndedSession::decode(bytes)),
        KeyKind::KeptFiles => drop(keys::kept_files::decode(bytes)),
        KeyKind::Logged => drop(keys::logged::decode(bytes)),
        KeyKind::AccessKey => drop((keys::access_key::parse(bytes), keys::access_key::decode(bytes))),
        KeyKind::Level => round_trip!(bytes, keys::level::decode, |level: &_| keys::level::encode(*level)),
        KeyKind::Divergence => drop(keys::divergence::decode(bytes)),
        KeyKind::SnapshotOwner => drop((snapshot_owner::parse(bytes), snapshot_owner::decode(bytes))),
        KeyKind::Schedule => drop((schedule::decode(bytes, &[1; 9]), schedule::decode(b"directory", bytes))),
    }
}

fn key(bytes: &[u8]) {
    let Ok((_, _, _, rest)) = keys::split(bytes) else { return };
    let _ = (keys::dentry::parse(bytes), keys::xattr::parse(bytes), keys::backlink::parse(bytes));
    let _ = (keys::segment::parse(bytes), keys::orphan::parse_index(bytes), keys::intent::parse(bytes));
    let _ = (keys::moving::parse(bytes), keys::session::parse(rest), keys::op_result::parse(rest));
    let _ = (keys::extent::decode(bytes, &[1; 33]), keys::staged::parse(rest));
    let _ = (keys::history::parse(bytes), keys::history::parse_index(bytes));
}

fn acl(bytes: &[u8]) {
    let Ok(Some(acl)) = Acl::decode(bytes) else { return };
    assert_eq!(Acl::decode(&acl.encode()), Ok(Some(acl.clone())));
    let _ = (acl.mode(), acl.equivalent_mode(), acl.inherit(0o777), acl.permits((1, 2), 3, 4));
}

/// Decodes the end of a segment twice: as given, and with correct checksums added.
fn segment(bytes: &[u8]) {
    let id = SegmentId { session: SessionId(1), sequence: 2 };
    let _ = format::decode_tail(id, bytes, bytes.len() as u64);
    let _ = (format::owners_of_unsealed(bytes), format::read_unsealed(bytes, 0..1));
    let Some((fields, tables)) = bytes.split_first_chunk::<16>() else { return };
    let number = |at: usize| u32::from_le_bytes(fields[at..at + 4].try_into().expect("four bytes"));
    let (data_length, owner_count, check_count) = (u64::from(number(0)), number(8), number(12));
    let owners_end = tables.len().saturating_sub((check_count as usize).saturating_mul(4));
    let mut footer = tables.to_vec();
    footer.put_u64_le(data_length);
    footer.put_u32_le(owner_count);
    footer.put_u32_le(check_count);
    footer.put_u32_le(crc32c::crc32c(&tables[..owners_end]));
    footer.put_u32_le(crc32c::crc32c(&tables[owners_end..]));
    footer.put_u32_le(0);
    let crc = crc32c::crc32c(&footer[tables.len()..]);
    footer.put_u32_le(crc);
    let unsealed = [&vec![0; data_length.min(1 << 16) as usize][..], &footer].concat();
    let _ =
        (format::owners_of_unsealed(&unsealed), format::read_unsealed(&unsealed, u64::from(number(4))..data_length));
    let object = [&footer[..], &format::encode_seal(id)].concat();
    let tail = &object[object.len().saturating_sub(format::TAIL_BYTES_MAX)..];
    let Ok(checks) = format::decode_tail(id, tail, data_length + object.len() as u64) else { return };
    let Ok(owners) = format::decode_owners(&checks, &tables[..owners_end]) else { return };
    assert_eq!(format::encode_footer(data_length, &owners, &checks.crcs), footer);
    let _ = checks.verify(0, bytes);
}

fn frames(bytes: &[u8]) {
    let (mut input, mut output) = (BytesMut::from(bytes), BytesMut::new());
    loop {
        match frame::take(&mut input) {
            Ok(Some((id, body))) => frame::put(&mut output, id, &body).expect("a frame that has come can be sent"),
            Ok(None) => break,
            Err(error::RpcError::TooLarge { bytes }) => return assert!(!(8..=FRAME_BYTES_MAX).contains(&bytes)),
        }
    }
    assert_eq!([&output[..], &input[..]].concat(), bytes);
}

fn introduction(bytes: &[u8]) {
    let Some(introduction) = hello::Introduction::decode(bytes) else { return };
    assert!(bytes.starts_with(&introduction.encode()[1..]));
    let _ = introduction.common_version();
}

/// The tokens of any text are in order, and every operand lies within them.
fn statement(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let tokens = tokens::SqlTokens::new(&text);
    assert!(tokens.0.iter().all(|token| text.get(token.bytes.clone()).is_some_and(|part| !part.is_empty())));
    assert!(tokens.0.is_sorted_by(|a, b| a.bytes.end <= b.bytes.start));
    for operand in (0..tokens.0.len().min(64)).filter_map(|start| tokens.operand(start)) {
        assert!(operand.start < operand.end && operand.end <= tokens.0.len());
    }
}
