//! A shard's whole state as a stream of chunks, for a backup or a replica that is far behind.
//!
//! ```text
//! chunk    version u8 | record ...
//! record   key length u32 LE | value length u32 LE | key | value
//! ```
//! Invariants: an image is one consistent view; it begins with the shard's own records, which
//! include its slots; it omits the applied mark, which the receiver stores last.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pando_engine::keys::slots::Slots;
use pando_engine::kv::{Batch, Kv, View};
use pando_engine::{keys, read};
use pando_raft::{ImageSource, MachineError};
use pando_types::backup::ShardPosition;
use pando_types::{Format, ShardId};

const VERSION: u8 = Format::ImageChunk.only().number;
/// A chunk ends after this size. With the largest record added, it stays below Raft's 4 MiB limit.
const CHUNK_BYTES: usize = 1 << 20;
const HEAD_BYTES: usize = 8;

type Chunk = Result<Bytes, MachineError>;
type FoundPosition = Result<ShardPosition, MachineError>;
/// A half-open range of keys.
type Range = (Vec<u8>, Vec<u8>);

/// Starts an image of the current state. A thread holds the view and produces chunks on demand.
pub(super) fn write<K: Kv>(kv: Arc<K>, shard: ShardId) -> Result<Box<dyn ImageSource>, MachineError> {
    start(kv, shard).map(|(_, source)| source)
}

/// Like [`write`], while entries are applied. Also returns the position of the image.
pub(crate) fn write_at<K: Kv>(
    kv: Arc<K>,
    shard: ShardId,
) -> Result<(ShardPosition, Box<dyn ImageSource>), MachineError> {
    let (position, source) = start(kv, shard)?;
    Ok((position?, source))
}

fn start<K: Kv>(kv: Arc<K>, shard: ShardId) -> Result<(FoundPosition, Box<dyn ImageSource>), MachineError> {
    let (chunks_to, chunks) = sync_channel(1);
    let (ready_to, ready) = sync_channel(1);
    std::thread::Builder::new()
        .name("image".into())
        .spawn(move || {
            let view = kv.view();
            let _ = ready_to.send(position(&view, shard));
            if let Err(error) = send_all(&view, shard, &chunks_to) {
                let _ = chunks_to.send(Err(error));
            }
        })
        .map_err(MachineError::new)?;
    Ok((ready.recv().map_err(MachineError::new)?, Box::new(Chunks(chunks))))
}

/// Fails while the state has no mark, as when an image replaces it.
pub(crate) fn position(view: &impl View, shard: ShardId) -> FoundPosition {
    let record = view.get(&keys::shard::applied_key(shard)).map_err(MachineError::new)?;
    let index = record.and_then(|record| pando_raft::index_of_mark(keys::shard::decode_applied(&record).ok()?));
    Ok(ShardPosition {
        index: index.ok_or_else(|| MachineError::new("its state is incomplete"))?,
        generation: read::generation(view, shard).map_err(MachineError::new)?,
        slots: read::slots(view, shard).map_err(MachineError::new)?.runs().to_vec(),
    })
}

struct Chunks(Receiver<Chunk>);

impl ImageSource for Chunks {
    fn next(&mut self) -> Result<Option<Bytes>, MachineError> {
        self.0.recv().ok().transpose()
    }
}

/// Sends all chunks. Stops early if the receiver is dropped.
fn send_all(view: &impl View, shard: ShardId, to: &SyncSender<Chunk>) -> Result<(), MachineError> {
    let slots = read::slots(view, shard).map_err(MachineError::new)?;
    let mut chunk = new_chunk();
    for (from, until) in ranges(&slots, shard) {
        let mut gone = false;
        let scanned = view.scan_uncached(&from, &until, &mut |key, value| {
            chunk.put_u32_le(key.len() as u32);
            chunk.put_u32_le(value.len() as u32);
            chunk.put_slice(key);
            chunk.put_slice(value);
            if chunk.len() >= CHUNK_BYTES {
                gone = to.send(Ok(std::mem::replace(&mut chunk, new_chunk()).freeze())).is_err();
            }
            if gone { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        scanned.map_err(MachineError::new)?;
        if gone {
            return Ok(());
        }
    }
    let _ = to.send(Ok(chunk.freeze()));
    Ok(())
}

fn new_chunk() -> BytesMut {
    let mut chunk = BytesMut::with_capacity(CHUNK_BYTES + (128 << 10));
    chunk.put_u8(VERSION);
    chunk
}

/// Replaces the shard's records with the image's, and leaves no applied mark. No other replica on
/// this node may own the image's slots.
pub(super) fn read<K: Kv>(
    kv: &Arc<K>,
    shard: ShardId,
    chunks: &mut dyn Iterator<Item = Chunk>,
) -> Result<(), MachineError> {
    erase(kv, shard)?;
    let mut reader = ImageReader::new(shard);
    for chunk in chunks {
        kv.write(reader.parse(chunk?)?).map_err(MachineError::new)?;
    }
    Ok(())
}

/// Copies a shard into another store, as [`read`] does with an image.
pub(crate) fn copy<K: Kv>(from: &Arc<K>, to: &Arc<K>, shard: ShardId) -> Result<(), MachineError> {
    let mut image = write(from.clone(), shard)?;
    read(to, shard, &mut std::iter::from_fn(|| image.next().transpose()))
}

/// Removes all of the shard's records.
pub(super) fn erase<K: Kv>(kv: &Arc<K>, shard: ShardId) -> Result<(), MachineError> {
    let slots = read::slots(&kv.view(), shard).map_err(MachineError::new)?;
    let mut batch = Batch::default();
    batch.delete(keys::shard::applied_key(shard));
    ranges(&slots, shard).into_iter().for_each(|(from, until)| batch.delete_range(from, until));
    kv.write(batch).map_err(MachineError::new)
}

/// The shard's key ranges: first its own records, which list its slots, then those of the slots.
fn ranges(slots: &Slots, shard: ShardId) -> Vec<Range> {
    let mut ranges = keys::of_owner(slots, shard);
    ranges.rotate_left(slots.runs().len());
    ranges
}

/// Parses an image's chunks in order.
pub(crate) struct ImageReader {
    shard: ShardId,
    allowed: Vec<Range>,
    slots_seen: bool,
}

impl ImageReader {
    pub fn new(shard: ShardId) -> ImageReader {
        ImageReader { shard, allowed: ranges(&Slots::default(), shard), slots_seen: false }
    }

    pub fn parse(&mut self, mut chunk: Bytes) -> Result<Batch, MachineError> {
        let damaged = || MachineError::new("an image chunk is damaged or of another version");
        if chunk.is_empty() || chunk.get_u8() != VERSION {
            return Err(damaged());
        }
        let mut batch = Batch::default();
        while !chunk.is_empty() {
            if chunk.len() < HEAD_BYTES {
                return Err(damaged());
            }
            let (key_bytes, value_bytes) = (chunk.get_u32_le() as usize, chunk.get_u32_le() as usize);
            if chunk.len() < key_bytes.saturating_add(value_bytes) {
                return Err(damaged());
            }
            let (key, value) = (chunk.split_to(key_bytes), chunk.split_to(value_bytes));
            if !self.allowed.iter().any(|(from, until)| (from.as_slice()..until.as_slice()).contains(&&key[..])) {
                return Err(damaged());
            }
            if key[..] == keys::slots::key(self.shard)[..] && !std::mem::replace(&mut self.slots_seen, true) {
                self.allowed = ranges(&Slots::decode(&value).map_err(MachineError::new)?, self.shard);
                // Delete the records that an earlier replica of any shard has left in these slots.
                let own = self.allowed.iter().filter(|(from, _)| from[..4] != keys::SHARD_SLOT.to_be_bytes());
                own.for_each(|(from, until)| batch.delete_range(from.clone(), until.clone()));
            }
            batch.put(key.to_vec(), value.to_vec());
        }
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use pando_engine::kv::mem::MemKv;
    use pando_engine::{Engine, fsck};
    use pando_types::command::{Create, NewNode};
    use pando_types::{
        Command, Envelope, FeatureLevel, FileName, Generation, InodeId, LogEntry, OpId, SessionId, Timestamp,
    };

    use super::*;

    fn entry(names: std::ops::Range<u32>) -> LogEntry {
        let command = |n: u32| {
            let name = FileName::new(format!("{n:0200}").as_bytes()).unwrap();
            let node = NewNode::File;
            Command::Create(Create { parent: InodeId::ROOT, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0 })
        };
        let op = OpId { session: SessionId::LEADER, sequence: 0 };
        let commands = names.map(|n| Envelope { op, acked: 0, command: command(n) }).collect();
        LogEntry { time: Timestamp(1), generation: Generation::FIRST, level: FeatureLevel::NEWEST, commands }
    }

    fn records(kv: &MemKv) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut all = Vec::new();
        let visit = &mut |k: &[u8], v: &[u8]| {
            all.push((k.to_vec(), v.to_vec()));
            ControlFlow::Continue(())
        };
        kv.view().scan(&[], &[255; 20], visit).unwrap();
        all
    }

    #[test]
    fn golden_chunk_is_read_and_written_again() {
        let (kv, golden) = (Arc::new(MemKv::new()), Format::ImageChunk.only().golden);
        read(&kv, ShardId(0), &mut std::iter::once(Ok(Bytes::from_static(golden)))).unwrap();
        assert_eq!(write(kv, ShardId(0)).unwrap().next().unwrap().unwrap(), golden);
    }

    #[test]
    fn image_replaces_the_target_with_one_consistent_view() {
        let source = Arc::new(MemKv::default());
        let mut engine = Engine::open(source.clone(), ShardId(0)).unwrap();
        engine.apply(b"5", &[entry(0..5000)]).unwrap();
        let before = records(&source);
        let mut image = write(source.clone(), ShardId(0)).unwrap();
        engine.apply(b"6", &[entry(5000..5100)]).unwrap();
        let mut chunks = Vec::new();
        while let Some(chunk) = image.next().unwrap() {
            chunks.push(Ok(chunk));
        }
        assert!(chunks.len() > 1);

        let target = Arc::new(MemKv::default());
        let mut engine = Engine::open(target.clone(), ShardId(0)).unwrap();
        engine.apply(b"2", &[entry(7000..7100)]).unwrap();
        super::read(&target, ShardId(0), &mut chunks.into_iter()).unwrap();
        let mut engine = Engine::open(target.clone(), ShardId(0)).unwrap();
        assert_eq!(engine.applied(), None, "without the mark until all is there");
        engine.apply(b"5", &[]).unwrap();
        assert_eq!(records(&target), before);
        assert_eq!(fsck(&target.view(), ShardId(0)).unwrap().problems, Vec::<String>::new());
    }

    #[test]
    fn damaged_image_chunk_is_refused() {
        for bad in
            [&b""[..], b"\x02", b"\x01abc", b"\x01\xff\xff\xff\xff\xff\xff\xff\xff", b"\x01\x01\0\0\0\0\0\0\0\xff"]
        {
            let mut reader =
                ImageReader { shard: ShardId(0), allowed: ranges(&Slots::all(), ShardId(0)), slots_seen: false };
            assert!(reader.parse(Bytes::from_static(bad)).is_err(), "{bad:?}");
        }
    }
}
