//! Reservation: the unused inode ids of a delegated directory that a project has paid for.
//!
//! Key: directory. Value: version, project, count u64.
//! Invariant: the directory is delegated, and the count is in the project's account.

use pando_types::{Format, FormatVersion, InodeId, ProjectId};

use super::layout::Fields;
use super::{KeyKind, of_inode};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Reservation.only();

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Reservation {
    pub project: ProjectId,
    pub count: u64,
}

pub fn key(directory: InodeId) -> Vec<u8> {
    of_inode(KeyKind::Reservation, directory, 0)
}

impl Reservation {
    pub fn encode(&self) -> Vec<u8> {
        [&[VERSION.number][..], &self.project.0.to_le_bytes(), &self.count.to_le_bytes()].concat()
    }

    pub fn decode(bytes: &[u8]) -> Result<Reservation, Corrupt> {
        let mut fields = Fields::value(Format::Reservation, bytes)?;
        let reservation = Reservation { project: ProjectId(fields.u64()?), count: fields.u64()? };
        fields.end()?;
        Ok(reservation)
    }
}
