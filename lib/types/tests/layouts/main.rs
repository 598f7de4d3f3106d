//! Compares the types that postcard encodes with their recorded layouts, at every feature level.
//!
//! Golden bytes show one value. This test sees every field and variant, so that none can change
//! without a new version. With `PANDO_RECORD=1` it records the layouts that are new.
#![allow(clippy::unwrap_used)]

mod trace;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use pando_types::backup::BackupObject;
use pando_types::cache_group::message::{MemberAnswer, MemberRequest, PieceHeader};
use pando_types::codec::with_level;
use pando_types::comparison::Comparison;
use pando_types::fragments::{Cut, Fragments};
use pando_types::intent::{Decided, IntentLock};
use pando_types::request::{RequestMessage, ResponseMessage};
use pando_types::shard_map::ShardMap;
use pando_types::{FeatureLevel, Format, LogEntry, Projects, Reply, Snapshots};

use trace::layout;

type Lines = BTreeSet<String>;
type Trace = fn() -> Lines;

/// The formats that consist of types of this crate.
const FORMATS: &[(Format, Trace)] = &[
    (Format::LogEntry, layout::<LogEntry>),
    (Format::ShardMap, layout::<ShardMap>),
    (Format::Intent, layout::<IntentLock>),
    (Format::Decided, layout::<Decided>),
    (Format::Moving, layout::<Cut>),
    (Format::Snapshots, layout::<Snapshots>),
    (Format::InterimSnapshots, layout::<pando_types::interim::InterimSnapshots>),
    (Format::Projects, layout::<Projects>),
    (Format::Divergence, layout::<Comparison>),
    (Format::StoredReply, layout::<Reply>),
    (Format::FragmentMap, layout::<Fragments>),
    (Format::FragmentCut, layout::<Cut>),
    (Format::MapFile, layout::<ShardMap>),
    (Format::PieceFile, layout::<PieceHeader>),
    (Format::MemberMessage, || &layout::<MemberRequest>() | &layout::<MemberAnswer>()),
    (Format::CheckpointManifest, layout::<pando_types::manifest::CheckpointManifest>),
    (Format::BackupObject, layout::<BackupObject>),
    (Format::Message, || &layout::<RequestMessage>() | &layout::<ResponseMessage>()),
];

#[test]
fn recorded_layouts_do_not_change_and_new_fields_have_a_version() {
    let mut by_level: BTreeMap<FeatureLevel, Lines> = BTreeMap::new();
    for (format, layout) in FORMATS {
        let layouts: Vec<Lines> = format.versions().iter().map(|version| with_level(version.level, layout)).collect();
        let unwritten = &with_level(FeatureLevel::NEWEST, layout) - layouts.last().unwrap();
        assert!(unwritten.is_empty(), "{format:?} needs a new row in format/table.rs for {unwritten:#?}");
        for (version, lines) in format.versions().iter().zip(layouts) {
            by_level.entry(version.level).or_default().extend(lines);
        }
    }
    for (level, lines) in by_level {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/compat/formats/level-{level}.txt"));
        let text = fs::read_to_string(&file).unwrap_or_default();
        let changed = &text.lines().map(str::to_owned).collect::<Lines>() - &lines;
        assert!(changed.is_empty(), "level {level} has lost {changed:#?}; mark a new field with `Since`");
        if std::env::var_os("PANDO_RECORD").is_some() {
            fs::write(file, lines.iter().flat_map(|line| [line, "\n"]).collect::<String>()).unwrap();
        } else {
            assert!(!text.is_empty(), "level {level} is not recorded; run this test with PANDO_RECORD=1");
        }
    }
}
