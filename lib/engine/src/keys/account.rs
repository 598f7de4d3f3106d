//! Account: a shard's figures of one project, and its allowance of that project's quota.
//!
//! Key: shard, project u64. Value: version; inodes, bytes, reserved ids i64; steps begun, steps
//! ended, roots met u64; the round's epoch, term, node and number u64; granted u8; inodes and bytes
//! left u64; in version 2 the anchor u32. A missing record means zeros.
//! Invariant: over all shards, the usage equals that of the inodes that name the project, plus that
//! of the decided cross-shard changes that are not finished.

use pando_types::project::{Amount, Balance, Round, Tally};
use pando_types::{FeatureLevel, Format, NodeId, ProjectId, ShardId, SlotId};

use super::layout::Fields;
use super::{KeyKind, PREFIX_BYTES, of_shard};
use crate::error::Corrupt;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Account {
    /// Without the projects below.
    pub tally: Tally,
    /// The last round that has recalled the allowance.
    pub round: Round,
    /// Whether that round's grant has arrived.
    pub is_granted: bool,
    /// How far the project and those below it may still grow in this shard. Removals add nothing.
    pub allowance: Amount,
    /// The slot of the last inode that was booked. The figures follow it in a split, so that they
    /// stay in a shard that the project needs anyway. Without one they follow the first slot.
    pub anchor: Option<SlotId>,
}

pub fn key(shard: ShardId, project: ProjectId) -> Vec<u8> {
    let mut key = of_shard(KeyKind::Account, shard, 8);
    key.extend_from_slice(&project.0.to_be_bytes());
    key
}

/// The key prefix of a shard's accounts.
pub fn prefix(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::Account, shard, 0)
}

/// The project of a key.
pub fn parse(key: &[u8]) -> Result<ProjectId, Corrupt> {
    let mut fields = Fields::key("account key", key.get(PREFIX_BYTES..).unwrap_or_default());
    let project = ProjectId(fields.key_u64()?);
    fields.end()?;
    Ok(project)
}

impl Account {
    /// The same account without an allowance. A late grant of its round gives it none.
    pub fn without_allowance(self) -> Account {
        Account { is_granted: true, allowance: Amount::ZERO, ..self }
    }

    pub fn encode(&self) -> Vec<u8> {
        let Account { tally, round, is_granted, allowance, anchor } = self;
        let level = if anchor.is_some() { FeatureLevel::REACH } else { FeatureLevel::PROJECTS };
        let mut value = vec![Format::Account.at(level).number];
        value.extend([tally.used.inodes, tally.used.bytes, tally.reserved].into_iter().flat_map(i64::to_le_bytes));
        value.extend([tally.steps_begun, tally.steps_ended, tally.roots_met].into_iter().flat_map(u64::to_le_bytes));
        value.extend([round.epoch, round.term, round.node.0, round.number].into_iter().flat_map(u64::to_le_bytes));
        value.push(u8::from(*is_granted));
        value.extend([allowance.inodes, allowance.bytes].into_iter().flat_map(u64::to_le_bytes));
        value.extend(anchor.iter().flat_map(|slot| slot.0.to_le_bytes()));
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<Account, Corrupt> {
        let mut fields = Fields::value(Format::Account, bytes)?;
        let has_anchor = bytes[0] >= Format::Account.at(FeatureLevel::REACH).number;
        let account = Account {
            tally: Tally {
                used: Balance { inodes: fields.i64()?, bytes: fields.i64()? },
                reserved: fields.i64()?,
                steps_begun: fields.u64()?,
                steps_ended: fields.u64()?,
                roots_met: fields.u64()?,
            },
            round: Round {
                epoch: fields.u64()?,
                term: fields.u64()?,
                node: NodeId(fields.u64()?),
                number: fields.u64()?,
            },
            is_granted: fields.u8()? != 0,
            allowance: Amount { inodes: fields.u64()?, bytes: fields.u64()? },
            anchor: if has_anchor { Some(SlotId(fields.u32()?)) } else { None },
        };
        fields.end()?;
        Ok(account)
    }
}
