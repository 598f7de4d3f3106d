//! The formats that Pando stores or sends, each with its own versions.
//!
//! `format/table.rs` lists them. Not here: encoders and decoders, which are beside their data.
//! Invariants: a version never changes once it is released. A stored format is written in the
//! newest version that the cluster's level allows, never in the newest that the program knows.

use crate::level::{FeatureLevel, Release};

mod table;

pub use table::Format;

/// One version of a format: a row of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct FormatVersion {
    /// The number that marks data of this version.
    pub number: u8,
    /// The lowest level at which it is written. It has the fields of this level.
    pub level: FeatureLevel,
    /// The first release that writes it.
    pub since: Release,
    /// The last release that must read it. `None` means every later release.
    pub until: Option<Release>,
    /// An example. The tests of the format's decoder read it, and must write the same bytes again.
    pub golden: &'static [u8],
}

impl Format {
    /// The version to write at this level.
    pub const fn at(self, level: FeatureLevel) -> &'static FormatVersion {
        let versions = self.versions();
        let mut index = versions.len() - 1;
        while index > 0 && versions[index].level.0 > level.0 {
            index -= 1;
        }
        &versions[index]
    }

    /// The newest version, for data that never leaves this process.
    pub const fn newest(self) -> &'static FormatVersion {
        self.at(FeatureLevel::NEWEST)
    }

    /// The version of a format that has only one, for a writer that does not know the level. Use it
    /// in a constant: a second version then stops the build until the writer calls [`Format::at`].
    pub const fn only(self) -> &'static FormatVersion {
        match self.versions() {
            [only] => only,
            _ => panic!("this format has several versions; choose one with `Format::at`"),
        }
    }

    /// The version with this number, if this program can read it.
    pub fn version(self, number: u8) -> Result<&'static FormatVersion, UnknownVersion> {
        self.versions().iter().find(|version| version.number == number).ok_or(UnknownVersion { format: self, number })
    }
}

/// Data has a version that is not in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{} has format version {number}, which Pando {} cannot read", format.name(), Release::CURRENT)]
pub struct UnknownVersion {
    pub format: Format,
    pub number: u8,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_in_order_and_belong_to_known_levels() {
        for format in Format::ALL {
            let versions = format.versions();
            assert!(versions.is_sorted_by(|a, b| a.number < b.number && a.level <= b.level), "{format:?}");
            for version in versions {
                let first = version.level.first_release().expect("a level of this program");
                assert!(first <= version.since && version.since <= Release::CURRENT, "{format:?}");
            }
        }
    }

    #[test]
    fn replaced_version_is_read_at_least_by_the_release_that_replaces_it() {
        for pair in Format::ALL.iter().flat_map(|format| format.versions().windows(2)) {
            assert!(pair[0].until.is_none_or(|until| until >= pair[1].since), "{pair:?}");
        }
    }

    #[test]
    fn level_selects_the_version_to_write() {
        let number = |level| Format::LogEntry.at(FeatureLevel(level)).number;
        assert_eq!((number(1), number(2)), (1, 2));
        assert_eq!(Format::LogEntry.version(99), Err(UnknownVersion { format: Format::LogEntry, number: 99 }));
    }
}
