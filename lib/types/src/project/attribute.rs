//! The extended attributes in which a mount tells its users about projects.
//!
//! Users without certificates cannot ask the servers. Not here: computing the values (`vfs`).

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Amount, ProjectId, ProjectReport};
use crate::codec::{self, DecodeError};
use crate::format::Format;

const USAGE: &str = "pando.usage";
const PROJECTS: &str = "pando.projects";

/// An extended attribute of a directory that a mount computes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProjectAttribute {
    /// The bytes and inodes of a counted project, on its root. Format: `4096 7`.
    Usage,
    /// The projects that contain the directory, innermost first: an encoded list of reports.
    Above,
    /// The projects at and below the directory whose ids follow this one: an encoded
    /// [`ProjectPage`].
    Below(ProjectId),
}

/// A part of the list of projects below a directory, in the order of their ids.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProjectPage {
    /// Each project with its path relative to the directory.
    pub projects: Vec<(Vec<u8>, ProjectReport)>,
    /// The id to continue after. `None` on the last page.
    pub next: Option<ProjectId>,
}

impl ProjectAttribute {
    /// The name to pass to getxattr(2).
    pub fn name(self) -> String {
        match self {
            Self::Usage => USAGE.into(),
            Self::Above => PROJECTS.into(),
            Self::Below(after) => format!("{PROJECTS}.{after}"),
        }
    }

    pub fn from_name(name: &[u8]) -> Option<ProjectAttribute> {
        match str::from_utf8(name).ok()? {
            USAGE => Some(Self::Usage),
            PROJECTS => Some(Self::Above),
            name => Some(Self::Below(ProjectId(name.strip_prefix(PROJECTS)?.strip_prefix('.')?.parse().ok()?))),
        }
    }

    /// Encodes like a message of the release that introduced projects, so its verbs can read it.
    pub fn encode(value: &impl Serialize) -> Vec<u8> {
        codec::encode(Format::Message.at(crate::level::FeatureLevel::PROJECTS), value)
    }

    pub fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, DecodeError> {
        codec::decode(Format::Message, value)
    }

    pub fn format_usage(used: Amount) -> String {
        format!("{} {}", used.bytes, used.inodes)
    }

    pub fn parse_usage(value: &[u8]) -> Option<Amount> {
        let (bytes, inodes) = str::from_utf8(value).ok()?.split_once(' ')?;
        Some(Amount { bytes: bytes.parse().ok()?, inodes: inodes.parse().ok()? })
    }
}
