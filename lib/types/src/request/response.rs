//! The wire form of answers: one variant for each type of answer.
//!
//! Only this file handles an answer of the wrong type, which a faulty server could send.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::access::{SessionReport, TenantSessions};
use super::cluster::{Collected, FsckReport, StoreCheck};
use super::file::{ChangesPage, Recalled, ReplyWithDirectories};
use super::peer::{Joined, NodeClocks};
use super::read::{Content, DirectoryPage, InodeRef, Located, Partial};
use crate::attr::{Attr, Timestamp};
use crate::command::Reply;
use crate::comparison::{Comparison, DigestProgress};
use crate::error::FsError;
use crate::file_lock::Lock;
use crate::ids::{InodeId, RaftId, SegmentId, SessionId, SlotId};
use crate::intent::Step;
use crate::level::FeatureLevel;
use crate::name::XattrName;
use crate::project::{Amount, ProjectId, ProjectReport, Projects, Recount, Tally};
use crate::report::{FullReport, NodeReport};
use crate::shard_map::ShardMap;
use crate::snapshot::{NamedSnapshot, Schedule};
use crate::status::{MountInfo, Replica, Status, Totals};
use crate::withdrawn::CertificateId;

/// A type that answers requests.
pub trait Answer: Sized + Send {
    fn into_response(self) -> Response;

    /// Fails with the kind `Bug` if the response has another type.
    fn from_response(response: Response) -> Result<Self, FsError>;
}

/// Declares [`Response`], and [`Answer`] for the type of each variant.
macro_rules! responses {
    ($($variant:ident($answer:ty),)*) => {
        /// Any answer.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Response {
            Done,
            $($variant($answer),)*
        }

        $(impl Answer for $answer {
            fn into_response(self) -> Response {
                Response::$variant(self)
            }

            fn from_response(response: Response) -> Result<Self, FsError> {
                match response {
                    Response::$variant(answer) => Ok(answer),
                    _ => Err(wrong_type(stringify!($variant))),
                }
            }
        })*
    };
}

responses! {
    Reply(Reply),
    Located(Located),
    Inode(InodeRef),
    Attr(Partial<Attr>),
    Directory(Partial<DirectoryPage>),
    Content(Content),
    Bytes(Vec<u8>),
    Xattrs(Vec<XattrName>),
    Session(SessionId),
    Recalled(Recalled),
    Blocker(Option<Lock>),
    Totals(Totals),
    Snapshots(Vec<NamedSnapshot>),
    Schedules(Vec<Schedule>),
    Changes(ChangesPage),
    ShardMap(ShardMap),
    Mount(MountInfo),
    Status(Status),
    ClusterReport(Box<FullReport>),
    Replicas(Vec<Replica>),
    Staged(Vec<(SessionId, String)>),
    Fsck(FsckReport),
    Comparison(Comparison),
    Collected(Collected),
    Raft(Bytes),
    Joined(Joined),
    RaftId(RaftId),
    Slots(Vec<(SlotId, SlotId)>),
    Steps(Vec<Step>),
    Segments(Vec<SegmentId>),
    Digest(DigestProgress),
    NodeReport(Box<NodeReport>),
    Clocks(NodeClocks),
    Level(FeatureLevel),
    StoreCheck(StoreCheck),
    SegmentLengths(Vec<(SegmentId, u64)>),
    Projects(Vec<ProjectReport>),
    Recounts(BTreeMap<ProjectId, Recount>),
    Tallies(BTreeMap<ProjectId, Tally>),
    InodeId(InodeId),
    QuotaLeft(Option<Amount>),
    Flag(bool),
    Progress(Option<u64>),
    OperationsGrants(Vec<super::OperationsGrant>),
    ActivitySample(Box<crate::project::ActivitySample>),
    ClusterActivity(Box<crate::project::ClusterActivity>),
    ProjectId(ProjectId),
    Bandwidth(super::BandwidthGrant),
    Room(super::QuotaRoom),
    Sessions(Vec<SessionReport>),
    Revoked(Vec<(CertificateId, Timestamp)>),
    InodeProjects(Vec<Option<ProjectId>>),
    NewerProjects(Option<Projects>),
    TenantSessions(TenantSessions),
    Names(Vec<super::NameRead>),
    ForeignObject(crate::foreign::ForeignObject),
    Applied(super::AppliedIndex),
    NameRows(super::ScanPage<super::NameRow>),
    InodeSums(super::ScanPage<super::InodeSum>),
    AccessKey(Box<super::AccessKeyReport>),
    AccessKeys(Vec<super::AccessKeyReport>),
    Ancestry(super::Ancestry),
    CheckedSegments(super::CheckedSegments),
    FoundFiles(super::FoundFiles),
    ProjectIds(Vec<ProjectId>),
    Logged(super::LoggedBytes),
    NodeRecalls(super::NodeRecalls),
    Copies(super::Copies),
    ConfirmedReads(super::ConfirmedReads),
    SessionIds(Vec<SessionId>),
    RestorePoint(crate::backup::RestorePoint),
    Chain(Box<super::ChainReport>),
    Released(Option<crate::epoch::Generation>),
    Advice(Vec<crate::placement::PoolAdvice>),
    SlotLinks(crate::reach::SlotLinks),
    PastPlaces(Vec<super::PastPlace>),
    ShardSizes(BTreeMap<crate::ids::ShardId, u64>),
    InterimChanges(Vec<crate::interim::InterimChange>),
    OverdueChanges(crate::intent::OverdueChanges),
    MemberChanges(crate::cache_group::MemberChanges),
    MountOverview(crate::mount_summary::MountOverview),
    Uses(Vec<(crate::uses::UseKey, crate::uses::UseRecord)>),
    SharedBytes(super::SharedBytes),
    AuditedSegments(super::AuditedSegments),
    NextExtents(Option<super::AuditExtents>),
    SharedFile(super::SharedFile),
    ReplyWithDirectories(ReplyWithDirectories),
}

impl Answer for () {
    fn into_response(self) -> Response {
        Response::Done
    }

    fn from_response(response: Response) -> Result<(), FsError> {
        matches!(response, Response::Done).then_some(()).ok_or_else(|| wrong_type("Done"))
    }
}

fn wrong_type(expected: &str) -> FsError {
    FsError::bug(format!("the answer of the metadata server is not of the type {expected}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn answer_of_another_type_is_an_error() {
        let response = SessionId(7).into_response();
        assert_eq!(SessionId::from_response(response.clone()), Ok(SessionId(7)));
        assert_eq!(Totals::from_response(response.clone()).unwrap_err().kind, ErrorKind::Bug);
        assert_eq!(<()>::from_response(response).unwrap_err().kind, ErrorKind::Bug);
    }
}
