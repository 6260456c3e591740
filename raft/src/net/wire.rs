//! Conversions between the wire types and openraft's. All peer input is checked here, so that it
//! cannot cause a panic later.
//!
//! The two sides use different names. openraft's `LogId`, the term and index of an entry, is a
//! `Position` on the wire. Its `Vote`, a term and the node that is voted for, is a `Ballot`. A
//! ballot is *committed* once a quorum has granted it, which has nothing to do with committed
//! entries. So a candidate sends an uncommitted ballot, and a leader a committed one.

use bytes::Bytes;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use sched_core::history::lineage::Lineage;
use sched_core::tables::codec::{self, Kind};
use sched_proto::peer;
use sched_trust::KeyHash;
use tonic::{Code, Status};

use crate::record::{ENTRY_RECORD_BYTES_MAX, decode_entry, new_vote};
use crate::role::Stall;
use crate::types::{LogEntry, LogId, TypeConfig, Vote, log_id, log_id_term};

/// Asserts that the largest log record fits into one message, with room for the other fields of an
/// append request.
const _: () = assert!(ENTRY_RECORD_BYTES_MAX + 1024 * 1024 < super::MESSAGE_BYTES_MAX);

/// Maximum number of entries in one append: far more than openraft sends.
const APPEND_ENTRIES_MAX: usize = 4096;

/// A follower's answer to an append: the position up to which it has the leader's entries (`None`
/// if its log is empty), or why it has rejected the append.
pub(crate) type StreamAppendResult = Result<Option<LogId>, AppendError<TypeConfig>>;

/// Returns the public key hash of the node that sent `reply`.
pub(crate) fn decode_key_hash(reply: &peer::HelloReply) -> Option<KeyHash> {
    <[u8; 32]>::try_from(&reply.key[..]).ok().map(KeyHash)
}

fn missing_field_error(field: &'static str) -> Status {
    Status::invalid_argument(format!("{field} is missing"))
}

pub(crate) fn encode_log_id(id: &LogId) -> peer::Position {
    peer::Position { term: log_id_term(id), index: id.index() }
}

pub(crate) fn decode_log_id(position: &peer::Position) -> LogId {
    log_id(position.term, position.index)
}

pub(crate) fn encode_ballot(vote: &Vote) -> peer::Ballot {
    let leader = vote.leader_id();
    peer::Ballot { term: leader.term, node: leader.voted_for, committed: vote.is_committed() }
}

pub(crate) fn decode_ballot(ballot: Option<&peer::Ballot>) -> Result<Vote, Status> {
    let ballot = ballot.ok_or_else(|| missing_field_error("ballot"))?;
    Ok(new_vote(ballot.term, ballot.node, ballot.committed))
}

pub(crate) fn encode_append_request(
    route: Option<peer::Route>,
    request: &AppendEntriesRequest<TypeConfig>,
) -> peer::AppendRequest {
    peer::AppendRequest {
        route,
        ballot: Some(encode_ballot(&request.vote)),
        previous: request.prev_log_id.as_ref().map(encode_log_id),
        committed: request.leader_commit.as_ref().map(encode_log_id),
        entries: request.entries.iter().map(|entry| entry.record()).collect(),
    }
}

/// Decodes an append request, and checks that it comes from a leader.
pub(crate) fn decode_append_request(
    request: peer::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let count = request.entries.len();
    if count > APPEND_ENTRIES_MAX {
        let message = format!("{count} entries exceed {APPEND_ENTRIES_MAX}");
        return Err(Status::invalid_argument(message));
    }

    let vote = decode_ballot(request.ballot.as_ref())?;
    if !vote.is_committed() {
        return Err(Status::invalid_argument("only a leader appends: the ballot is not committed"));
    }

    let prev_log_id = request.previous.as_ref().map(decode_log_id);
    let entries = decode_entries(request.entries, prev_log_id, &vote)?;
    let leader_commit = request.committed.as_ref().map(decode_log_id);
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

/// Decodes the entries of an append. Checks that they directly follow the log position `previous`,
/// because a gap would make openraft stop the node. Their terms must not fall, and must not exceed
/// the leader's term.
fn decode_entries(
    records: Vec<Bytes>,
    previous: Option<LogId>,
    leader: &Vote,
) -> Result<Vec<LogEntry>, Status> {
    let overflow = || Status::invalid_argument("index overflow");
    let mut next_index = match &previous {
        Some(previous) => previous.index().checked_add(1).ok_or_else(overflow)?,
        None => 0,
    };
    let mut previous_term = previous.as_ref().map_or(0, log_id_term);

    let mut entries = Vec::with_capacity(records.len());
    for record in records {
        let entry = decode_entry(record)
            .map_err(|error| Status::invalid_argument(format!("entry {next_index}: {error}")))?;

        let id = entry.id();
        let term = log_id_term(&id);
        let is_term_valid = (previous_term..=leader.leader_id().term).contains(&term);
        if id.index() != next_index || !is_term_valid {
            let message =
                format!("entry {id} is invalid at index {next_index} for leader {leader}");
            return Err(Status::invalid_argument(message));
        }

        previous_term = term;
        next_index = next_index.checked_add(1).ok_or_else(overflow)?;
        entries.push(entry);
    }
    Ok(entries)
}

pub(crate) fn encode_append_reply(result: &StreamAppendResult) -> peer::AppendReply {
    use peer::append_reply::Outcome;

    let outcome = match result {
        Ok(last) => Outcome::Accepted(peer::Accepted { last: last.as_ref().map(encode_log_id) }),
        Err(AppendError::Conflict { log_id, .. }) => Outcome::Conflict(encode_log_id(log_id)),
        Err(AppendError::HigherVote(vote)) => Outcome::Higher(encode_ballot(vote)),
    };
    peer::AppendReply { outcome: Some(outcome), stall: peer::Stall::None.into() }
}

pub(crate) fn encode_stall(stall: Stall) -> peer::Stall {
    match stall {
        Stall::Log => peer::Stall::Log,
        Stall::Apply => peer::Stall::Apply,
        Stall::Services => peer::Stall::Services,
    }
}

pub(crate) fn decode_stall(stall: peer::Stall) -> Option<Stall> {
    match stall {
        peer::Stall::None => None,
        peer::Stall::Log => Some(Stall::Log),
        peer::Stall::Apply => Some(Stall::Apply),
        peer::Stall::Services => Some(Stall::Services),
    }
}

/// Decodes the lineage of a message's sender.
pub(crate) fn decode_lineage(route: &peer::Route) -> Result<Lineage, Status> {
    if route.lineage.is_empty() {
        return Ok(Lineage::default());
    }
    codec::decode(Kind::Lineage, &route.lineage)
        .map_err(|error| Status::invalid_argument(format!("the sender's lineage: {error}")))
}

/// Decodes the reply to an append whose entries follow `previous` and end at `last`.
///
/// The outer error means that the reply is malformed, or does not fit the request. The inner error
/// is a valid reply, in which the follower rejects the append.
pub(crate) fn decode_append_reply(
    reply: peer::AppendReply,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> Result<StreamAppendResult, Status> {
    use peer::append_reply::Outcome;

    match reply.outcome.ok_or_else(|| missing_field_error("outcome"))? {
        Outcome::Accepted(peer::Accepted { last: matched }) => {
            let matched = matched.as_ref().map(decode_log_id);
            // Reject a reply that acknowledges more entries than were sent. Without this check,
            // this node could commit entries that no quorum holds.
            if matched > last {
                return Err(Status::invalid_argument("more entries were accepted than sent"));
            }
            Ok(Ok(matched))
        }
        Outcome::Conflict(position) => match previous {
            Some(log_id) if log_id == decode_log_id(&position) => {
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            _ => Err(Status::invalid_argument("the conflict is not at the requested position")),
        },
        Outcome::Higher(ballot) => {
            let vote = decode_ballot(Some(&ballot))?;
            Ok(Err(AppendError::HigherVote(vote)))
        }
    }
}

pub(crate) fn encode_vote_request(
    route: peer::Route,
    request: &VoteRequest<TypeConfig>,
) -> peer::VoteRequest {
    peer::VoteRequest {
        route: Some(route),
        ballot: Some(encode_ballot(&request.vote)),
        last: request.last_log_id.as_ref().map(encode_log_id),
        transfer: request.leadership_transfer_from.is_some(),
    }
}

/// Decodes a vote request, and checks that the sender is a candidate that asks for itself. The flag
/// `transfer` is not decoded, because `net/service.rs` acts on it.
pub(crate) fn decode_vote_request(
    request: &peer::VoteRequest,
) -> Result<VoteRequest<TypeConfig>, Status> {
    let vote = decode_ballot(request.ballot.as_ref())?;
    // Without a route, the sender counts as 0, an id that no node has.
    let from = request.route.as_ref().map_or(0, |route| route.from);
    if vote.leader_id().voted_for != from || vote.is_committed() {
        return Err(Status::invalid_argument(
            "a candidate must ask for itself, with an uncommitted ballot",
        ));
    }

    let last = request.last.as_ref().map(decode_log_id);
    Ok(VoteRequest::new(vote, last))
}

pub(crate) fn encode_vote_reply(response: &VoteResponse<TypeConfig>) -> peer::VoteReply {
    peer::VoteReply {
        ballot: Some(encode_ballot(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(encode_log_id),
    }
}

pub(crate) fn decode_vote_reply(
    reply: &peer::VoteReply,
) -> Result<VoteResponse<TypeConfig>, Status> {
    let vote = decode_ballot(reply.ballot.as_ref())?;
    let last = reply.last.as_ref().map(decode_log_id);
    Ok(VoteResponse::new(vote, last, reply.granted))
}

pub(crate) fn encode_transfer_request(
    route: peer::Route,
    request: &TransferLeaderRequest<TypeConfig>,
) -> peer::TransferLeaderRequest {
    peer::TransferLeaderRequest {
        route: Some(route),
        from: Some(encode_ballot(request.from_leader())),
        to: *request.to_node_id(),
        last: request.last_log_id().map(encode_log_id),
    }
}

pub(crate) fn decode_transfer_request(
    request: &peer::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, Status> {
    let from = decode_ballot(request.from.as_ref())?;
    let last = request.last.as_ref().map(decode_log_id);
    Ok(TransferLeaderRequest::new(from, request.to, last))
}

pub(crate) type RpcError = RPCError<TypeConfig>;

pub(crate) fn unreachable_error(reason: impl ToString) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

/// Converts a gRPC status to an openraft error. If the peer is down or rejects this node, the
/// returned error makes openraft back off. Otherwise openraft retries at once.
pub(crate) fn status_to_rpc_error(status: &Status) -> RpcError {
    let text = format!("{}: {}", status.code(), status.message());
    match status.code() {
        // A broken connection shows as `Unknown` or `Cancelled`.
        Code::Unavailable
        | Code::FailedPrecondition
        | Code::Unimplemented
        | Code::InvalidArgument
        | Code::ResourceExhausted
        | Code::Unknown
        | Code::Cancelled => unreachable_error(text),
        _ => RPCError::Network(NetworkError::from_string(text)),
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::types::EncodedCommands;

    fn entry(term: u64, index: u64) -> Bytes {
        LogEntry::new(log_id(term, index), EntryPayload::Normal(EncodedCommands("x".into())))
            .record()
    }

    fn request(previous: Option<(u64, u64)>, entries: &[(u64, u64)]) -> peer::AppendRequest {
        peer::AppendRequest {
            route: None,
            ballot: Some(peer::Ballot { term: 3, node: 9, committed: true }),
            previous: previous.map(|(term, index)| peer::Position { term, index }),
            committed: None,
            entries: entries.iter().map(|(term, index)| entry(*term, *index)).collect(),
        }
    }

    #[test]
    fn appends_round_trip() {
        let wire = request(Some((1, 4)), &[(1, 5), (3, 6)]);
        let read = decode_append_request(wire.clone()).unwrap();
        assert_eq!(encode_append_request(None, &read), wire);
        let first = request(None, &[(0, 0)]);
        assert_eq!(
            encode_append_request(None, &decode_append_request(first.clone()).unwrap()),
            first
        );
    }

    #[test]
    fn invalid_appends_are_rejected() {
        for (why, bad) in [
            ("a gap", request(Some((1, 4)), &[(1, 6)])),
            ("no start", request(None, &[(1, 3)])),
            ("terms that fall", request(Some((2, 4)), &[(1, 5)])),
            ("a term after the leader's", request(Some((1, 4)), &[(4, 5)])),
            ("no ballot", peer::AppendRequest { ballot: None, ..request(None, &[]) }),
            ("overflow", request(Some((1, u64::MAX)), &[])),
            (
                "a candidate",
                peer::AppendRequest {
                    ballot: Some(peer::Ballot { term: 3, node: 9, committed: false }),
                    ..request(None, &[])
                },
            ),
            (
                "nonsense",
                peer::AppendRequest {
                    entries: vec![Bytes::from_static(b"abc")],
                    ..request(None, &[])
                },
            ),
        ] {
            assert!(decode_append_request(bad).is_err(), "{why}");
        }
    }

    #[test]
    fn acknowledgement_of_unsent_entries_is_rejected() {
        let accepted = |term, index| peer::AppendReply {
            outcome: Some(peer::append_reply::Outcome::Accepted(peer::Accepted {
                last: Some(peer::Position { term, index }),
            })),
            stall: 0,
        };
        let previous = Some(log_id(1, 4));
        let last = Some(log_id(1, 6));
        assert!(decode_append_reply(accepted(1, 6), previous, last).unwrap().is_ok());
        assert!(decode_append_reply(accepted(1, 7), previous, last).is_err());

        let conflict = |index| peer::AppendReply {
            outcome: Some(peer::append_reply::Outcome::Conflict(peer::Position { term: 1, index })),
            stall: 0,
        };
        assert!(decode_append_reply(conflict(4), previous, last).unwrap().is_err());
        assert!(decode_append_reply(conflict(3), previous, last).is_err());
        assert!(
            decode_append_reply(conflict(3), None, last).is_err(),
            "nothing can conflict with the start of the log"
        );
        assert!(
            decode_append_reply(peer::AppendReply { outcome: None, stall: 0 }, previous, last)
                .is_err()
        );
    }
}
