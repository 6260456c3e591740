//! The encoding of everything that consensus stores: log entries, votes, positions, memberships.
//!
//! ```text
//! entry = length | header | commands
//!
//! length     length of the header, u16 little-endian
//! header     envelope of kind LogEntry
//! commands   envelope of kind Entry, or nothing
//! ```
//!
//! The header contains its own checksum and the checksum of the commands. All members store and
//! send the same bytes. They are checked once on receipt, and again whenever they are read from
//! disk.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use openraft::EntryPayload;
use sched_core::limits::RECORD_BYTES_MAX;
use sched_core::tables::codec::{self, DecodeError, Kind};
use sched_storage::LogPosition;
use serde::{Deserialize, Serialize};

use crate::types::{
    EncodedCommands, LogEntry, LogId, MemberInfo, Membership, Payload, StoredMembership, Vote,
    log_id, log_id_term,
};

/// Size of the field that holds the length of an entry's header.
const LENGTH_BYTES: usize = 2;

/// Maximum size of an encoded log entry: the maximum size of the encoded commands plus the maximum
/// size of the header.
pub(crate) const ENTRY_RECORD_BYTES_MAX: usize =
    RECORD_BYTES_MAX + LENGTH_BYTES + u16::MAX as usize;

/// Maximum number of cluster members, including learners. This limit bounds the size of a log
/// entry's header, which can contain the member list.
pub(crate) const MEMBERS_MAX: usize = 64;

/// Maximum number of removed members that are remembered. The list is kept short, because it is
/// stored with every write to the tables, and a cluster seldom replaces a node.
const REMOVED_MEMBERS_MAX: usize = 256;

/// Why bytes are not a valid record.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum RecordError {
    /// The record is shorter than its length field says.
    #[error("the record of {0} bytes is cut off")]
    CutOff(usize),
    /// The record exceeds the maximum size of a log entry.
    #[error("{0} bytes exceed the limit of {ENTRY_RECORD_BYTES_MAX}")]
    TooLong(usize),
    /// The header is damaged.
    #[error("header: {0}")]
    Header(DecodeError),
    /// The commands do not match the header.
    #[error("the commands are damaged: {0}")]
    Commands(&'static str),
    /// The membership is invalid.
    #[error("membership: {0}")]
    Membership(String),
}

/// Version 1 of an entry's header. Never change it; add a new version.
#[derive(Serialize, Deserialize)]
struct HeaderV1 {
    term: u64,
    index: u64,
    body: BodyV1,
}

#[derive(Serialize, Deserialize)]
enum BodyV1 {
    Blank,
    Commands { len: u32, crc: u32 },
    Membership(MembershipV1),
}

/// The cluster's membership, in version 1 of the storage format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct MembershipV1 {
    /// The voters; several sets during a joint consensus.
    configs: Vec<Vec<u64>>,
    /// All members, both voters and learners.
    nodes: Vec<(u64, MemberInfo)>,
}

/// The cluster's members at the time when a given log entry was applied.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Members {
    /// The current members.
    pub(crate) current: StoredMembership,
    /// Ids of removed members, newest last. With this list, a node can tell whether an unknown peer
    /// is a removed member or a new member.
    pub(crate) removed: Vec<u64>,
}

impl Members {
    /// Returns the members after a committed change.
    pub(crate) fn with_membership(self, next: StoredMembership) -> Self {
        let Self { current, mut removed } = self;
        removed.extend(current.nodes().map(|(node, _)| *node));
        removed.retain(|node| next.get_node(node).is_none());

        let excess = removed.len().saturating_sub(REMOVED_MEMBERS_MAX);
        removed.drain(..excess);

        Self { current: next, removed }
    }
}

/// Version 1 of the format in which the cluster's members are stored with the tables.
#[derive(Serialize, Deserialize)]
struct MembersV1 {
    /// The encoded log entry that set the current members.
    entry: Vec<u8>,
    removed: Vec<u64>,
}

/// Version 1 of a vote.
#[derive(Serialize, Deserialize)]
struct VoteV1 {
    term: u64,
    node: u64,
    committed: bool,
}

/// Encodes an entry.
pub(crate) fn encode_entry(id: &LogId, payload: &Payload) -> Bytes {
    let no_commands = Bytes::new();
    let (body, commands) = match payload {
        EntryPayload::Blank => (BodyV1::Blank, &no_commands),
        EntryPayload::Normal(EncodedCommands(bytes)) => {
            // The length always fits into a `u32`, because the proposer keeps entries far below
            // 4 GiB. If it did not, `decode_entry` would reject the record for its wrong length.
            let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
            (BodyV1::Commands { len, crc: codec::checksum_of_records(bytes) }, bytes)
        }
        EntryPayload::Membership(membership) => {
            (BodyV1::Membership(membership_to_v1(membership)), &no_commands)
        }
    };

    let fields = HeaderV1 { term: log_id_term(id), index: id.index(), body };
    let header = codec::encode(Kind::LogEntry, &fields);
    // `MEMBERS_MAX` and the maximum lengths of names and addresses limit the header to about
    // 53 KiB.
    debug_assert!(header.len() <= usize::from(u16::MAX), "the header must fit its length field");

    let mut record = BytesMut::with_capacity(LENGTH_BYTES + header.len() + commands.len());
    record.put_u16_le(u16::try_from(header.len()).unwrap_or(u16::MAX));
    record.put_slice(&header);
    record.put_slice(commands);
    record.freeze()
}

/// Decodes an entry. The commands are not copied: they share the record's memory.
pub(crate) fn decode_entry(record: Bytes) -> Result<LogEntry, RecordError> {
    if record.len() > ENTRY_RECORD_BYTES_MAX {
        return Err(RecordError::TooLong(record.len()));
    }

    let cut_off = RecordError::CutOff(record.len());
    let [low, high, ..] = record[..] else {
        return Err(cut_off);
    };
    let header_len = usize::from(u16::from_le_bytes([low, high]));
    let header_end = LENGTH_BYTES + header_len;
    let Some(header) = record.get(LENGTH_BYTES..header_end) else {
        return Err(cut_off);
    };
    let header: HeaderV1 = codec::decode(Kind::LogEntry, header).map_err(RecordError::Header)?;

    // Check the commands against the header.
    let commands = record.slice(header_end..);
    let payload = match header.body {
        BodyV1::Commands { len, crc } => {
            if commands.len() as u64 != u64::from(len) {
                return Err(RecordError::Commands("the length differs from the header"));
            }
            if codec::checksum_of_records(&commands) != crc {
                return Err(RecordError::Commands("the checksum differs from the header"));
            }
            EntryPayload::Normal(EncodedCommands(commands))
        }
        BodyV1::Blank | BodyV1::Membership(_) if !commands.is_empty() => {
            return Err(RecordError::Commands("the entry must not have any"));
        }
        BodyV1::Blank => EntryPayload::Blank,
        BodyV1::Membership(membership) => EntryPayload::Membership(membership_from_v1(membership)?),
    };

    Ok(LogEntry::from_record(log_id(header.term, header.index), payload, record))
}

/// Encodes a vote.
pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    let leader = vote.leader_id();
    let vote = VoteV1 { term: leader.term, node: leader.voted_for, committed: vote.is_committed() };
    codec::encode(Kind::Vote, &vote).into()
}

/// Decodes a vote.
pub(crate) fn decode_vote(bytes: &[u8]) -> Result<Vote, DecodeError> {
    let VoteV1 { term, node, committed } = codec::decode(Kind::Vote, bytes)?;
    Ok(new_vote(term, node, committed))
}

/// Creates an openraft `Vote`.
pub(crate) fn new_vote(term: u64, node: u64, committed: bool) -> Vote {
    if committed { Vote::new_committed(term, node) } else { Vote::new(term, node) }
}

/// Converts an openraft log id to the position type that storage uses. `node` is left at 0, because
/// the term already identifies the leader.
pub(crate) fn to_log_position(id: &LogId) -> LogPosition {
    LogPosition { term: log_id_term(id), node: 0, index: id.index() }
}

/// Converts a stored log position to an openraft log id.
pub(crate) fn to_log_id(position: &LogPosition) -> LogId {
    log_id(position.term, position.index)
}

/// Encodes the members for storage with the tables.
pub(crate) fn encode_members(members: &Members) -> Vec<u8> {
    let Some(id) = members.current.log_id() else {
        return Vec::new();
    };

    let payload = EntryPayload::Membership(members.current.membership().clone());
    let entry = encode_entry(id, &payload).to_vec();
    let stored = MembersV1 { entry, removed: members.removed.clone() };
    codec::encode(Kind::Applied, &stored)
}

/// Decodes the output of [`encode_members`].
pub(crate) fn decode_members(bytes: &[u8]) -> Result<Members, RecordError> {
    if bytes.is_empty() {
        return Ok(Members::default());
    }

    let MembersV1 { entry, removed } = codec::decode(Kind::Applied, bytes)
        .map_err(|error| RecordError::Membership(error.to_string()))?;
    let count = removed.len();
    if count > REMOVED_MEMBERS_MAX {
        let message = format!("{count} removed members exceed the limit of {REMOVED_MEMBERS_MAX}");
        return Err(RecordError::Membership(message));
    }

    let entry = decode_entry(entry.into())?;
    let id = entry.id();
    let EntryPayload::Membership(membership) = entry.payload else {
        let message = "the entry stored with the tables is not a membership";
        return Err(RecordError::Membership(message.to_owned()));
    };

    Ok(Members { current: StoredMembership::new(Some(id), membership), removed })
}

fn membership_to_v1(membership: &Membership) -> MembershipV1 {
    let voter_sets = membership.get_joint_config();
    MembershipV1 {
        configs: voter_sets.iter().map(|voters| voters.iter().copied().collect()).collect(),
        nodes: membership.nodes().map(|(node, addresses)| (*node, addresses.clone())).collect(),
    }
}

/// Checks a stored membership, and converts it to openraft's type.
fn membership_from_v1(membership: MembershipV1) -> Result<Membership, RecordError> {
    let members = membership.nodes.len();
    if members > MEMBERS_MAX {
        return Err(RecordError::Membership(format!(
            "{members} members exceed the limit of {MEMBERS_MAX}"
        )));
    }
    if membership.configs.iter().any(Vec::is_empty) {
        return Err(RecordError::Membership("a set of voters is empty".to_owned()));
    }

    let configs: Vec<BTreeSet<u64>> =
        membership.configs.into_iter().map(BTreeSet::from_iter).collect();
    let nodes: BTreeMap<u64, MemberInfo> = membership.nodes.into_iter().collect();

    // Reject voters that have no address, because openraft would panic on them later. This code
    // never writes such a membership itself.
    Membership::new(configs, nodes).map_err(|error| RecordError::Membership(error.to_string()))
}

#[cfg(test)]
mod tests {
    use sched_core::text::hex;
    use sched_trust::KeyHash;

    use super::*;

    const GOLDEN_ENTRIES: [&str; 4] = [
        "09002115072a0085f2e298",
        "0f002115072a010dfc5cffef83c58a9617736f6d6520636f6d6d616e6473",
        "0b002115072a0100009e619ee0",
        "03012115072a0202030102030302030404010b6e6f64652d313a373530300b6e6f64652d313a37343030026e\
         310101010101010101010101010101010101010101010101010101010101010101020b6e6f64652d323a3735\
         30300b6e6f64652d323a37343030026e32020202020202020202020202020202020202020202020202020202\
         0202020202030b6e6f64652d333a373530300b6e6f64652d333a37343030026e330303030303030303030303\
         030303030303030303030303030303030303030303040b6e6f64652d343a373530300b6e6f64652d343a3734\
         3030026e340404040404040404040404040404040404040404040404040404040404040404008c1624",
    ];
    const GOLDEN_VOTE: &str = "2015030900a8724175";

    fn addresses(n: u64) -> MemberInfo {
        MemberInfo {
            peer_address: format!("node-{n}:7500"),
            client_address: format!("node-{n}:7400"),
            name: format!("n{n}"),
            key: KeyHash([n as u8; 32]),
        }
    }

    fn payloads() -> Vec<Payload> {
        let nodes: BTreeMap<u64, MemberInfo> = (1..=4).map(|n| (n, addresses(n))).collect();
        let joint =
            Membership::new(vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3, 4])], nodes)
                .unwrap();
        vec![
            EntryPayload::Blank,
            EntryPayload::Normal(EncodedCommands(Bytes::from_static(b"some commands"))),
            EntryPayload::Normal(EncodedCommands(Bytes::new())),
            EntryPayload::Membership(joint),
        ]
    }

    #[test]
    fn entries_round_trip_and_damage_is_detected() {
        for payload in payloads() {
            let record = encode_entry(&log_id(7, 42), &payload);
            let entry = decode_entry(record.clone()).unwrap();
            assert_eq!((entry.id(), &entry.payload), (log_id(7, 42), &payload));
            assert_eq!(entry.record(), record);
            for i in 0..record.len() {
                let mut bad = record.to_vec();
                bad[i] ^= 0x40;
                assert!(decode_entry(bad.into()).is_err(), "{payload}: byte {i}");
                assert!(decode_entry(record.slice(..i)).is_err(), "{payload}: length {i}");
            }
            let longer: Bytes = [&record[..], b"x"].concat().into();
            assert!(decode_entry(longer).is_err(), "{payload}: longer");
        }
    }

    #[test]
    fn header_rejects_the_intact_commands_of_another_entry() {
        let [own, other] = ["a", "b"].map(|text| codec::encode(Kind::Entry, &text));
        let record =
            encode_entry(&log_id(7, 42), &EntryPayload::Normal(EncodedCommands(own.into())));
        let mixed = [&record[..record.len() - other.len()], &other].concat();
        assert_eq!(
            decode_entry(mixed.into()),
            Err(RecordError::Commands("the checksum differs from the header"))
        );
    }

    /// These bytes are on the disks of released versions. If they differ, add a new version of the
    /// record instead of changing this one.
    #[test]
    fn record_encoding_is_stable() {
        let entries: Vec<String> =
            payloads().iter().map(|p| hex(&encode_entry(&log_id(7, 42), p))).collect();
        assert_eq!(entries, GOLDEN_ENTRIES);
        assert_eq!(hex(&encode_vote(&Vote::new(3, 9))), GOLDEN_VOTE);
    }

    #[test]
    fn random_bytes_are_rejected_without_panic() {
        let mut state: u64 = 1;
        let mut next = move || {
            // Knuth's constants. Any seed works, as long as it is fixed.
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize
        };

        for payload in payloads() {
            let record = encode_entry(&log_id(7, 42), &payload);
            for _ in 0..5_000 {
                let mut bad = record.to_vec();
                for _ in 0..1 + next() % 4 {
                    let at = next() % bad.len();
                    bad[at] = next() as u8;
                }
                bad.truncate(next() % (bad.len() + 1));
                if bad != record {
                    assert!(decode_entry(bad.into()).is_err());
                }
            }
        }

        for _ in 0..5_000 {
            let bad: Vec<u8> = (0..next() % 64).map(|_| next() as u8).collect();
            assert!(decode_vote(&bad).is_err());
            assert!(decode_entry(bad.into()).is_err());
        }
    }

    #[test]
    fn empty_set_of_voters_is_rejected() {
        let membership =
            MembershipV1 { configs: vec![vec![1], Vec::new()], nodes: vec![(1, addresses(1))] };
        assert!(membership_from_v1(membership).is_err());
    }

    #[test]
    fn votes_and_members_round_trip() {
        for vote in [Vote::new(3, 9), Vote::new_committed(3, 9)] {
            assert_eq!(decode_vote(&encode_vote(&vote)), Ok(vote));
        }

        let members = Members { current: stored_membership(&[1], 0), removed: vec![7, u64::MAX] };
        for members in [Members::default(), members] {
            assert_eq!(decode_members(&encode_members(&members)), Ok(members));
        }

        let not_members = MembersV1 {
            entry: encode_entry(&log_id(1, 1), &EntryPayload::Blank).to_vec(),
            removed: Vec::new(),
        };
        let too_many = MembersV1 {
            entry: encode_entry(&log_id(1, 1), &EntryPayload::Blank).to_vec(),
            removed: vec![1; REMOVED_MEMBERS_MAX + 1],
        };
        for bad in [not_members, too_many] {
            let decoded = decode_members(&codec::encode(Kind::Applied, &bad));
            assert!(matches!(decoded, Err(RecordError::Membership(_))));
        }
    }

    fn stored_membership(nodes: &[u64], index: u64) -> StoredMembership {
        let voters: BTreeSet<_> = nodes.iter().copied().collect();
        let nodes: BTreeMap<_, _> = nodes.iter().map(|node| (*node, addresses(*node))).collect();
        StoredMembership::new(Some(log_id(1, index)), Membership::new(vec![voters], nodes).unwrap())
    }

    #[test]
    fn removed_members_are_remembered() {
        let mut members = Members::default();
        for (index, nodes) in
            [&[1, 2, 3][..], &[1, 2, 3, 4], &[2, 3, 4], &[4]].into_iter().enumerate()
        {
            members = members.with_membership(stored_membership(nodes, index as u64));
        }
        assert_eq!(members.removed, [1, 2, 3]);
        for index in 0..REMOVED_MEMBERS_MAX as u64 {
            members = members.with_membership(stored_membership(&[100 + index], 9));
        }
        assert_eq!(members.removed.len(), REMOVED_MEMBERS_MAX);
        assert_eq!(members.removed.last(), Some(&(100 + REMOVED_MEMBERS_MAX as u64 - 2)));
    }

    #[test]
    fn invalid_membership_is_rejected() {
        let nodes = |n: u64| (0..n).map(|n| (n, addresses(n))).collect::<Vec<_>>();
        for bad in [
            MembershipV1 { configs: vec![vec![1, 2]], nodes: nodes(2) },
            MembershipV1 { configs: vec![vec![]], nodes: nodes(2) },
            MembershipV1 { configs: vec![vec![1]], nodes: nodes(65) },
        ] {
            let header = HeaderV1 { term: 1, index: 1, body: BodyV1::Membership(bad.clone()) };
            let header = codec::encode(Kind::LogEntry, &header);
            let mut record = (header.len() as u16).to_le_bytes().to_vec();
            record.extend_from_slice(&header);
            assert!(
                matches!(decode_entry(record.into()), Err(RecordError::Membership(_))),
                "{bad:?}"
            );
        }
    }
}
