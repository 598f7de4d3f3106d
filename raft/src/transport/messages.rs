//! The encoding of the messages between the replicas of a group.
//!
//! Invariant: replicas of different releases read each other's messages. Several of the types are
//! openraft's, so the tests have the bytes of each.

use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use pando_types::{Format, FormatVersion, RaftId};
use serde::{Deserialize, Serialize};

use crate::raft_types::{LogId, Types, Vote};
use crate::transport::image_transfer::{ImageAnswer, ImageMessage};

pub(crate) const MESSAGE_VERSION: &FormatVersion = Format::RaftMessage.only();

/// A message with its recipient.
#[derive(Serialize, Deserialize)]
pub(crate) struct AddressedMessage {
    /// The recipient. Another node or a later replica may be at the same address.
    pub to: RaftId,
    pub message: Message,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteMessage),
    PreVote(VoteMessage),
    Transfer(TransferLeaderRequest<Types>),
    Image(ImageMessage),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    Append(AppendAnswer),
    Vote(VoteResponse<Types>),
    Transfer(TransferLeaderResponse<Types>),
    Image(ImageAnswer),
    /// The replica does not take part now.
    Refused(String),
}

/// A candidate's request for a vote.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct VoteMessage {
    pub vote: Vote,
    pub last_log_id: Option<LogId>,
    /// The leader of the previous term has asked for this election.
    pub is_transfer: bool,
}

impl VoteMessage {
    pub fn new(request: &VoteRequest<Types>) -> VoteMessage {
        VoteMessage {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }

    /// The request for a voter whose vote is `own`. A transfer ends the lease of the previous
    /// term's leader only.
    pub fn into_request(self, own: Vote) -> VoteRequest<Types> {
        let ends_lease = self.is_transfer && self.vote.leader_id.term.checked_sub(1) == Some(own.leader_id.term);
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: ends_lease.then_some(own),
        }
    }
}

/// A follower's answer to an append.
#[derive(Serialize, Deserialize)]
pub(crate) enum AppendAnswer {
    Success,
    /// The follower has the entries up to this one.
    PartialSuccess(Option<LogId>),
    /// The follower lacks the entry before the appended ones.
    Conflict,
    HigherVote(Vote),
}

impl AppendAnswer {
    /// The answer to an append that ends with the entry `last`.
    pub fn new(result: AppendResult<Types>, last: Option<LogId>) -> AppendAnswer {
        match result {
            Ok(matched) if matched == last => AppendAnswer::Success,
            Ok(matched) => AppendAnswer::PartialSuccess(matched),
            Err(AppendError::Conflict { log_id: _, hint: _ }) => AppendAnswer::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendAnswer::HigherVote(vote),
        }
    }

    /// The result of an append of the entries after `previous`, up to `last`. `None` if the answer
    /// does not fit that append.
    pub fn into_result(self, previous: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<Types>> {
        match self {
            AppendAnswer::Success => Some(Ok(last)),
            AppendAnswer::PartialSuccess(matched) => (previous..=last).contains(&matched).then_some(Ok(matched)),
            AppendAnswer::Conflict => previous.map(|log_id| Err(AppendError::Conflict { log_id, hint: None })),
            AppendAnswer::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::BasicNode;
    use openraft::entry::RaftEntry as _;
    use openraft::raft::TransferLeaderError;
    use pando_types::codec;
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::raft_types::{EntryPayload, ImageMeta, LeaderId, Membership, Payload, RaftEntry, StoredMembership};

    const LEADER: LeaderId = LeaderId { term: 3, node_id: 2 };
    const VOTE: Vote = Vote { leader_id: LEADER, committed: true };
    const LAST: LogId = LogId { leader_id: LEADER, index: 9 };

    fn membership() -> Membership {
        Membership::new(vec![[2].into()], BTreeMap::from([(2, BasicNode::new("a"))])).unwrap()
    }

    #[track_caller]
    fn assert_encoding<T: Serialize + DeserializeOwned>(value: T, bytes: &[u8]) {
        let encoded = codec::encode(MESSAGE_VERSION, &value);
        assert_eq!(&encoded[1..], bytes);
        let decoded: T = codec::decode(Format::RaftMessage, &encoded).unwrap();
        assert_eq!(codec::encode(MESSAGE_VERSION, &decoded), encoded);
    }

    #[test]
    fn message_matches_its_golden_bytes() {
        let message: AddressedMessage = codec::decode(Format::RaftMessage, MESSAGE_VERSION.golden).unwrap();
        assert!(matches!(message.message, Message::Vote(_)));
        assert_eq!(codec::encode(MESSAGE_VERSION, &message), MESSAGE_VERSION.golden);
    }

    #[test]
    fn messages_keep_their_released_bytes() {
        let vote = VoteMessage { vote: VOTE, last_log_id: Some(LAST), is_transfer: true };
        assert_encoding(Message::Vote(vote), &[1, 3, 2, 1, 1, 3, 2, 9, 1]);
        assert_encoding(Message::PreVote(vote), &[2, 3, 2, 1, 1, 3, 2, 9, 1]);
        let transfer = TransferLeaderRequest::new(VOTE, 5, Some(LAST));
        assert_encoding(Message::Transfer(transfer), &[3, 3, 2, 1, 5, 1, 3, 2, 9]);
        let append = AppendEntriesRequest {
            vote: VOTE,
            prev_log_id: None,
            entries: vec![RaftEntry::new(LAST, EntryPayload::Blank)],
            leader_commit: Some(LAST),
        };
        assert_encoding(Message::Append(append), &[0, 3, 2, 1, 0, 1, 3, 2, 9, 0, 1, 3, 2, 9]);
        assert_encoding(EntryPayload::Normal(Payload("x".into())), &[1, 1, b'x']);
        assert_encoding(EntryPayload::Membership(membership()), &[2, 1, 1, 2, 1, 2, 1, b'a']);
        let image = ImageMeta { last_log_id: Some(LAST), last_membership: StoredMembership::new(None, membership()) };
        assert_encoding(image, &[1, 3, 2, 9, 0, 1, 1, 2, 1, 2, 1, b'a', 0]);
    }

    #[test]
    fn answers_keep_their_released_bytes() {
        assert_encoding(Answer::Append(AppendAnswer::Success), &[0, 0]);
        assert_encoding(Answer::Append(AppendAnswer::PartialSuccess(Some(LAST))), &[0, 1, 1, 3, 2, 9]);
        assert_encoding(Answer::Append(AppendAnswer::Conflict), &[0, 2]);
        assert_encoding(Answer::Append(AppendAnswer::HigherVote(VOTE)), &[0, 3, 3, 2, 1]);
        assert_encoding(Answer::Vote(VoteResponse::new(VOTE, None, true)), &[1, 3, 2, 1, 1, 0]);
        assert_encoding(Answer::Transfer(Ok(())), &[2, 0]);
        let changed = TransferLeaderError::VoteChanged { expected: VOTE, actual: VOTE };
        assert_encoding(Answer::Transfer(Err(changed)), &[2, 1, 0, 3, 2, 1, 3, 2, 1]);
        let behind = TransferLeaderError::LogNotFlushed { expected: Some(LAST), actual: None };
        assert_encoding(Answer::Transfer(Err(behind)), &[2, 1, 1, 1, 3, 2, 9, 0]);
    }

    #[test]
    fn transfer_ends_only_the_lease_of_the_previous_term() {
        let ended_lease = |term, is_transfer| {
            let message = VoteMessage { vote: Vote::new(term, 5), last_log_id: None, is_transfer };
            message.into_request(VOTE).leadership_transfer_from
        };
        assert_eq!(ended_lease(4, true), Some(VOTE));
        assert_eq!(ended_lease(4, false), None);
        assert_eq!(ended_lease(3, true), None);
        assert_eq!(ended_lease(5, true), None);
    }

    #[test]
    fn answer_that_does_not_fit_its_append_is_rejected() {
        assert_eq!(AppendAnswer::Success.into_result(None, Some(LAST)), Some(Ok(Some(LAST))));
        assert_eq!(AppendAnswer::Conflict.into_result(None, Some(LAST)), None);
        assert_eq!(AppendAnswer::PartialSuccess(Some(LAST)).into_result(None, None), None);
    }
}
