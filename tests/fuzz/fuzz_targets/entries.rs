//! Applies arbitrary client commands. The engine must not panic or halt, and fsck must stay clean.

#![no_main]

use std::sync::Arc;

use libfuzzer_sys::fuzz_target;
use pando_engine::kv::mem::MemKv;
use pando_engine::{Engine, Kv, fsck};
use pando_fuzz::{samples, seed_with};
use pando_types::{Command, FeatureLevel, Format, LogEntry, SessionId, codec};

seed_with!(|| {
    let all = samples::entries();
    let followed_by = |command| {
        codec::encode(Format::LogEntry.newest(), &[&all[..], &[samples::entry(all.len() as u64, command)]].concat())
    };
    let prefixes = (1..=all.len()).map(|end| codec::encode(Format::LogEntry.newest(), &all[..end]));
    prefixes.chain(samples::every_command().into_iter().map(followed_by)).collect()
});

fuzz_target!(|data: &[u8]| {
    let Ok(mut entries) = codec::decode::<Vec<LogEntry>>(Format::LogEntry, data) else { return };
    // The engine trusts the arguments of the other commands of a leader.
    entries.iter_mut().for_each(|entry| {
        entry.commands.retain(|c| c.op.session != SessionId::LEADER || accepts_any_arguments(&c.command))
    });
    let kv = Arc::new(MemKv::new());
    let mut engine = Engine::open(kv.clone(), samples::SHARD).expect("an empty store");
    engine.apply(b"", &[samples::opening()]).expect("a session is opened");
    for entry in entries {
        // A proposer stamps no level below the shard's, and none that its program does not know.
        let entry = LogEntry { level: FeatureLevel::NEWEST, ..entry };
        engine.apply(b"mark", &[entry]).expect("an entry is carried out or refused");
    }
    let report = fsck(&kv.view(), samples::SHARD).expect("the state can be read");
    assert!(report.problems.is_empty(), "{:?}", report.problems);
});

fn accepts_any_arguments(command: &Command) -> bool {
    matches!(
        command,
        Command::OpenSession
            | Command::CloseSession { .. }
            | Command::ExpireSession { .. }
            | Command::KeepFiles { .. }
            | Command::Reclaim { .. }
            | Command::ForgetSegments { .. }
            | Command::SetSnapshots(_)
            | Command::DropHistory { .. }
            | Command::Purge { .. }
            | Command::Repack(_)
            | Command::Unlog { .. }
            | Command::SetAccessKey { .. }
    )
}
