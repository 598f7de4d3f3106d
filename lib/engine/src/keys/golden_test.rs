//! Reads the golden bytes of every version of every record, and writes them again.

use pando_types::fragments::{Cut, Fragments};
use pando_types::{FeatureLevel, Format, Generation, InodeId, Reply, codec};

use super::*;

/// The key's rest for a record of directory 5 with the name `a`.
const NAMED: &[u8] = b"\0\0\0\0\0\0\0\x05a";

fn rewrite(kind: KeyKind, level: FeatureLevel, bytes: &[u8]) -> Result<Vec<u8>, Corrupt> {
    Ok(match kind {
        KeyKind::Counter => counter::encode(counter::decode(bytes)?),
        KeyKind::Usage | KeyKind::SnapshotUsage => usage::SlotUsage::decode(bytes)?.encode(),
        KeyKind::History => history::decode(bytes).map(|(lost, record)| history::encode(record, lost))?,
        KeyKind::HistoryIndex => history::index_value(),
        KeyKind::Inode => inode::Inode::decode(bytes)?.encode(),
        KeyKind::Dentry => dentry::Dentry::decode(bytes)?.encode(),
        KeyKind::Extent => {
            let (_, extent, birth) = extent::decode(&extent::key(InodeId(5), 7), bytes)?;
            extent::encode(&extent, birth)
        }
        KeyKind::Xattr => xattr::encode(&xattr::decode(bytes.to_vec())?, Generation(2)),
        KeyKind::Backlink => backlink::encode(Generation(3)),
        KeyKind::Orphan => orphan::Orphan::decode(bytes)?.encode(),
        KeyKind::Segment => segment::Segment::decode(bytes)?.encode(),
        KeyKind::DeadSegment => segment::DeadSegment::decode(bytes)?.encode(),
        KeyKind::OrphanIndex => orphan::index_value(),
        KeyKind::FileLock => match file_lock::ReclaimedLocks::decode(bytes)? {
            Some(reclaimed) => reclaimed.encode(),
            None => file_lock::FileLocks::decode(bytes)?.encode(),
        },
        KeyKind::State => shard::ShardState::decode(bytes)?.encode(),
        KeyKind::Applied => shard::encode_applied(shard::decode_applied(bytes)?),
        KeyKind::Session => session::Session::decode(bytes)?.encode(),
        KeyKind::OpResult => op_result::OpResults::decode(bytes)?.encode(),
        KeyKind::ShardMap => shard_map::encode(&shard_map::decode(bytes)?, level),
        KeyKind::Slots => slots::Slots::decode(bytes)?.encode(),
        KeyKind::Intent => intent::encode(&intent::decode(bytes)?),
        KeyKind::Decided => intent::encode_decided(&intent::decode_decided(bytes)?),
        KeyKind::Removed => removed::encode(),
        KeyKind::Moving => moving::encode(&moving::decode(bytes)?),
        KeyKind::Staged => staged::encode(&staged::decode(bytes)?),
        KeyKind::Snapshots => snapshots::encode(&snapshots::decode(bytes)?),
        KeyKind::SnapshotName => {
            let named = snapshot_name::decode(NAMED, bytes)?;
            snapshot_name::encode(named.snapshot.generation, named.created)
        }
        KeyKind::Schedule => schedule::encode(&schedule::decode(NAMED, bytes)?),
        KeyKind::Divergence => divergence::encode(&divergence::decode(bytes)?),
        KeyKind::SnapshotOwner => snapshot_owner::encode(snapshot_owner::decode(bytes)?),
        KeyKind::Projects => projects::encode(&projects::decode(bytes)?),
        KeyKind::Account => account::Account::decode(bytes)?.encode(),
        KeyKind::Reservation => reservation::Reservation::decode(bytes)?.encode(),
        KeyKind::Retag => retag::Retag::decode(bytes)?.encode(),
        KeyKind::Detached => detached::encode(detached::decode(bytes)?.as_ref()),
        KeyKind::Foreign => foreign::encode(&foreign::decode(bytes)?),
        KeyKind::Damage => damage::FileDamage::decode(bytes)?.encode(),
        KeyKind::DamageMark => damage_mark::encode(damage_mark::decode(bytes)?),
        KeyKind::WriteHistory => write_history::WriteHistory::decode(bytes)?.encode(),
        KeyKind::WrittenRange => written_range::WrittenRange::decode(bytes)?.encode(),
        KeyKind::Use => uses::encode(&uses::decode(bytes)?),
        KeyKind::Note => note::encode(&note::decode(bytes)?),
        KeyKind::Logged => logged::encode(logged::decode(bytes)?),
        KeyKind::AccessKey => access_key::encode(&access_key::decode(bytes)?),
        KeyKind::SlotLink => slot_link::encode(),
        KeyKind::HomeSnapshot => {
            let key = home_snapshot::key(pando_types::Snapshot { generation: Generation(2), directory: InodeId(5) });
            home_snapshot::encode(&home_snapshot::decode(&key, bytes)?)
        }
        KeyKind::InterimSnapshots => interim_snapshots::encode(&interim_snapshots::decode(bytes)?),
        KeyKind::Frozen => frozen::encode(frozen::decode(bytes)?),
        KeyKind::EndedSession => ended_session::EndedSession::decode(bytes)?.encode(),
        KeyKind::KeptFiles => kept_files::encode(&kept_files::decode(bytes)?),
        KeyKind::Level => level::encode(level::decode(bytes)?),
    })
}

#[test]
fn every_version_of_every_record_is_read_and_written_again() {
    for kind in KeyKind::ALL {
        for version in kind.format().versions() {
            let written = rewrite(kind, version.level, version.golden);
            assert_eq!(written.as_deref(), Ok(version.golden), "{kind:?}, version {}", version.number);
        }
    }
}

#[test]
fn every_version_of_the_values_inside_records_is_read_and_written_again() {
    macro_rules! check {
        ($format:expr, $value:ty) => {
            for version in $format.versions() {
                let value: $value = codec::decode($format, version.golden).unwrap();
                assert_eq!(codec::encode(version, &value), version.golden, "{:?}", $format);
            }
        };
    }
    check!(Format::StoredReply, Reply);
    check!(Format::FragmentMap, Fragments);
    check!(Format::FragmentCut, Cut);
}
