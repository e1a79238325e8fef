//! Messages between peers: bincode behind a version byte ([`holdfast_tables::codec`]).
//!
//! The first frame in each direction is a [`Greeting`]. Its layout and that of its parts never change; later
//! versions add extensions instead. Later frames use the newest protocol that both sides speak:
//!
//! - A new request or reply is appended to its enum, and is sent only to a peer whose [`Versions`] have its protocol.
//! - A message that gains a field gets a new version ([`holdfast_tables::codec::Format`]), keyed by protocol
//!   instead of level. So does a message whose part, such as [`MemberError`], gains a field or a variant. An
//!   addition that only a later format level can cause, such as a new refusal, needs no new protocol.

use crate::api::{Answer, MemberChange, MemberChanged, MemberError};
use crate::election::pulse::Pulse;
use crate::identity::naming::{DiskIdentity, Naming, Starts};
use crate::raft::encoding::{WireLogId, WireVote, decode_entry, encode_entry};
use crate::raft::types::{LogEntry, TypeConfig};
use bincode::{Decode, Encode};
use bytes::Bytes;
use holdfast_tables::StateError;
use holdfast_tables::codec::{FORMAT_LEVEL_MAX, FORMAT_LEVEL_MIN, OneVersion, PROGRAM, decode_small};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use std::{fmt, io};

pub const PROTOCOL_MIN: u32 = 3;
pub const PROTOCOL: u32 = 3;

/// The versions that a program announces at the start of every connection.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Versions {
    /// The program's version, for display only.
    pub program: String,
    pub protocol_min: u32,
    pub protocol_max: u32,
    pub format_level_min: u32,
    pub format_level_max: u32,
}

impl Versions {
    pub fn own() -> Self {
        Self {
            program: PROGRAM.to_owned(),
            protocol_min: PROTOCOL_MIN,
            protocol_max: PROTOCOL,
            format_level_min: FORMAT_LEVEL_MIN,
            format_level_max: FORMAT_LEVEL_MAX,
        }
    }

    pub fn common_protocol(&self, other: &Self) -> Option<u32> {
        let newest = self.protocol_max.min(other.protocol_max);
        (newest >= self.protocol_min.max(other.protocol_min)).then_some(newest)
    }

    pub fn has_level(&self, level: u32) -> bool {
        (self.format_level_min..=self.format_level_max).contains(&level)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { program, format_level_min: min, format_level_max: max, .. } = self;
        write!(f, "holdfast {program:.64}, which supports format levels {min} to {max}")
    }
}

/// The first frame in each direction.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Greeting<T> {
    pub versions: Versions,
    pub content: T,
    /// Optional additions by later versions, by number. Unknown ones are ignored.
    pub extensions: Vec<(u16, Vec<u8>)>,
}

impl<T> Greeting<T> {
    pub fn new(content: T) -> Self {
        Self { versions: Versions::own(), content, extensions: Vec::new() }
    }

    /// Decodes the extension with `number`. An unreadable one counts as absent.
    pub fn extension<E: OneVersion>(&self, number: u16) -> Option<E> {
        let (_, bytes) = self.extensions.iter().find(|(found, _)| *found == number)?;
        decode_small(bytes).ok()
    }
}

impl<T: Encode + Decode<()>> OneVersion for Greeting<T> {}
impl OneVersion for Request {}
impl OneVersion for Reply {}
impl OneVersion for Append {}
impl OneVersion for StreamReply {}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Mode {
    Rpc,
    Append,
    Snapshot,
    Channel,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Opening {
    Hello(Hello),
    /// Asks a process for its identity. Any process may ask.
    Identify,
    /// Assigns a member id to a waiting process.
    Bind(Bind),
}

/// Identifies a connection's sender and intended receiver, according to the sender's membership.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Hello {
    pub cluster_id: String,
    pub from: u64,
    pub from_identity: DiskIdentity,
    pub starts: Starts,
    pub to: u64,
    pub to_identity: DiskIdentity,
    pub url: String,
    pub mode: Mode,
}

/// Assigns a cluster id and member id (`naming`) to a new process, provided that its disk has `identity`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Bind {
    pub identity: DiskIdentity,
    pub naming: Naming,
}

/// The answer to an [`Opening`].
// A reply lives only briefly, so boxing the larger variant would only add an allocation.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum OpeningReply {
    /// The connecting member's [`Hello`] is accepted; messages follow.
    Welcome { identity: DiskIdentity, starts: Starts, url: String },
    /// The hello is refused, and nothing else happens.
    Refused(Refusal),
    /// The process's current identity, in response to [`Opening::Identify`] or [`Opening::Bind`].
    Identified { identity: DiskIdentity, naming: Option<Naming> },
}

/// The reason why a hello is refused. No variant may be added; use [`Refusal::Other`] for new reasons.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum Refusal {
    /// The receiver has a new disk, and is not a member.
    #[error("it is waiting to be named by \"holdfast cluster init\" or \"holdfast cluster add\" (disk {0})")]
    Waiting(DiskIdentity),
    #[error("it belongs to cluster {0:.64}")]
    OtherCluster(String),
    #[error("it is member {id} with disk {identity}")]
    OtherReceiver { id: u64, identity: DiskIdentity },
    #[error("the membership records disk {0} for the connecting member")]
    OtherSender(DiskIdentity),
    #[error("the connecting member was removed from the cluster")]
    Removed,
    #[error(
        "the connecting member lacks its own start number {0}, which was seen here: its data directory is a copy, or was \
         rolled back"
    )]
    SetBack(u64),
    #[error("{0:.1024}")]
    Other(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Request {
    Append(Append),
    Vote(VoteAsk),
    PreVote(VoteAsk),
    Transfer {
        from: WireVote,
        to: u64,
        last_log_id: Option<WireLogId>,
    },
    Propose {
        proposal: Vec<u8>,
        deadline_ms: u64,
    },
    ReadIndex,
    ChangeMembers(MemberChange),
    /// Asks whether the peer is fit to lead. It has no side effect, so it also tests a connection.
    MayLead,
    /// Sends the sender's checksums of the replicated state, and asks for the receiver's.
    Checksums {
        from: u64,
        published: Vec<(u64, u64)>,
    },
    /// An operator's choice of the correct state checksum at log `index`, after replicas have diverged.
    AcceptChecksum {
        index: u64,
        value: u64,
    },
    RaiseFormatLevel {
        level: u32,
    },
    /// Never sent. This placeholder keeps the encoded numbers of the later variants unchanged.
    Unused,
    Pulse(Pulse),
    /// Padding that tests whether the link can carry a message of this size.
    Probe(Vec<u8>),
    /// A message to the controller that embeds the receiving replica.
    Relay(Vec<u8>),
}

// A reply lives only briefly in a channel, so boxing the larger variant would only add an allocation.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Reply {
    Append(AppendReply),
    Vote(VoteReply),
    Transferred(Result<(), String>),
    Proposed(Result<Answer, ProposeRefusal>),
    ReadIndex(Option<ReadIndexReply>),
    Failed(String),
    MembersChanged(Result<MemberChanged, MemberError>),
    MayLead(bool),
    /// The peer's checksums of the replicated state, as (log index, checksum).
    Checksums(Vec<(u64, u64)>),
    /// Whether the operator's choice of a checksum changed anything.
    ChecksumAccepted(Result<bool, MemberError>),
    /// Whether the format level has changed.
    FormatLevelRaised(Result<bool, MemberError>),
    /// Never sent. This placeholder keeps the encoded numbers of the later variants unchanged.
    Unused,
    Pulse(Pulse),
    Probe,
    /// The controller's response to a relayed message, or `None` if the peer has no handler yet.
    Relayed(Option<Vec<u8>>),
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Append {
    pub vote: WireVote,
    pub prev: Option<WireLogId>,
    pub commit: Option<WireLogId>,
    pub entries: Vec<(u64, Vec<u8>)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum AppendReply {
    Success,
    Partial(Option<WireLogId>),
    Conflict,
    HigherVote(WireVote),
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum StreamReply {
    Matching(Option<WireLogId>),
    Conflict(WireLogId),
    HigherVote(WireVote),
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct VoteAsk {
    pub vote: WireVote,
    pub last_log_id: Option<WireLogId>,
    /// Asks the voter to ignore its leader's lease.
    pub leadership_transfer: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct VoteReply {
    pub vote: WireVote,
    pub granted: bool,
    pub last_log_id: Option<WireLogId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum ProposeRefusal {
    /// The receiver does not lead. The proposal was certainly not appended.
    NotLeader,
    /// Too many proposals are in flight. The proposal was certainly not appended.
    Overloaded,
    /// The proposal may or may not have been applied.
    Unknown(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct ReadIndexReply {
    pub index: u64,
    pub term: u64,
    pub now_ms: u64,
}

impl Append {
    pub fn of(request: &AppendEntriesRequest<TypeConfig>) -> io::Result<Self> {
        Ok(Self {
            vote: request.vote.into(),
            prev: request.prev_log_id.map(Into::into),
            commit: request.leader_commit.map(Into::into),
            entries: request
                .entries
                .iter()
                .map(|entry| Ok((entry.log_id.index, encode_entry(entry)?)))
                .collect::<io::Result<_>>()?,
        })
    }

    pub fn into_request(self) -> Result<AppendEntriesRequest<TypeConfig>, StateError> {
        let first = self.prev.map_or(Some(0), |prev| prev.index.checked_add(1));
        let indexes = first.and_then(|first| Some(first..first.checked_add(self.entries.len() as u64)?));
        if !indexes.is_some_and(|indexes| indexes.eq(self.entries.iter().map(|(index, _)| *index))) {
            return Err(StateError::Damaged("an append has entries that do not follow each other".into()));
        }
        Ok(AppendEntriesRequest {
            vote: self.vote.into(),
            prev_log_id: self.prev.map(Into::into),
            leader_commit: self.commit.map(Into::into),
            entries: self
                .entries
                .into_iter()
                .map(|(index, bytes)| decode_entry(index, &Bytes::from(bytes)))
                .collect::<Result<Vec<LogEntry>, _>>()?,
        })
    }
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl AppendReply {
    /// Converts this reply to openraft's result. Returns `None` for a conflict without a previous entry.
    pub fn into_result(self, request: &AppendEntriesRequest<TypeConfig>) -> Option<AppendResult<TypeConfig>> {
        let streamed = match self {
            Self::Success => StreamReply::Matching(request.last_log_id().map(Into::into)),
            Self::Partial(id) => StreamReply::Matching(id),
            Self::Conflict => StreamReply::Conflict(request.prev_log_id?.into()),
            Self::HigherVote(vote) => StreamReply::HigherVote(vote),
        };
        Some(streamed.into())
    }
}

impl From<AppendResult<TypeConfig>> for StreamReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(id) => Self::Matching(id.map(Into::into)),
            // Do not send openraft's hint of where this log ends: the leader predicts it (`known_prefix`).
            Err(AppendError::Conflict { log_id, .. }) => Self::Conflict(log_id.into()),
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl From<StreamReply> for AppendResult<TypeConfig> {
    fn from(reply: StreamReply) -> Self {
        match reply {
            StreamReply::Matching(id) => Ok(id.map(Into::into)),
            StreamReply::Conflict(id) => Err(AppendError::Conflict { log_id: id.into(), hint: None }),
            StreamReply::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        }
    }
}

impl From<&TransferLeaderRequest<TypeConfig>> for Request {
    fn from(request: &TransferLeaderRequest<TypeConfig>) -> Self {
        Self::Transfer {
            from: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last_log_id: request.last_log_id().map(|id| (*id).into()),
        }
    }
}

impl From<&VoteRequest<TypeConfig>> for VoteAsk {
    fn from(request: &VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(Into::into),
            leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl From<VoteAsk> for VoteRequest<TypeConfig> {
    fn from(ask: VoteAsk) -> Self {
        VoteRequest::new(ask.vote.into(), ask.last_log_id.map(Into::into))
    }
}

impl From<VoteResponse<TypeConfig>> for VoteReply {
    fn from(response: VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: response.vote.into(),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.map(Into::into),
        }
    }
}

impl From<VoteReply> for VoteResponse<TypeConfig> {
    fn from(reply: VoteReply) -> Self {
        let vote: crate::raft::types::Vote = reply.vote.into();
        VoteResponse::new(vote, reply.last_log_id.map(Into::into), reply.granted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_tables::codec::{Format, decode, encode_at};

    fn check<T: Format>(hex: &str) -> T {
        let digits = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(digits).collect();
        let value = decode::<T>(&bytes).unwrap();
        assert_eq!(encode_at(&value, 1), bytes);
        value
    }

    /// Every later version must send and understand these bytes. They come from no program: never change them.
    #[test]
    fn the_greeting_never_changes() {
        let openings = [
            "0105302e312e300103010200016301fe050000000000000000000000000000010101fd000000000001000002fe0500000000000000000000000000000208687474703a2f2f610101fb2c01020102",
            "0105302e312e30010301020101fb2c01020102",
            "0105302e312e300103010202fe05000000000000000000000000000003016302010203613a3103623a3101fb3075fb409cfb50c3fb60eafc80ee3600fc0000010001000001fb2c01020102",
        ];
        let [hello, identify, bind] = openings.map(check::<Greeting<Opening>>);
        assert_eq!(hello.extensions, [(300, vec![1, 2])]);
        let Versions { protocol_min, protocol_max, format_level_min, format_level_max, .. } = hello.versions;
        assert_eq!((protocol_min, protocol_max, format_level_min, format_level_max), (1, 3, 1, 2));
        assert!(matches!(hello.content, Opening::Hello(Hello { from: 1, to: 2, mode: Mode::Append, .. })));
        assert_eq!(identify.content, Opening::Identify);
        assert!(matches!(bind.content, Opening::Bind(Bind { naming: Naming { member_id: 2, .. }, .. })));
        let replies = [
            "0105302e312e300103010200fe050000000000000000000000000000030101fd000000000001000008687474703a2f2f6201fb2c01020102",
            "0105302e312e30010301020100fe0500000000000000000000000000000301fb2c01020102",
            "0105302e312e300103010201060377687901fb2c01020102",
            "0105302e312e300103010202fe0500000000000000000000000000000301016302010203613a3103623a3101fb3075fb409cfb50c3fb60eafc80ee3600fc0000010001000001fb2c01020102",
        ];
        let [welcome, waiting, refused, identified] =
            replies.map(|hex| check::<Greeting<OpeningReply>>(hex).content);
        assert!(matches!(welcome, OpeningReply::Welcome { url, .. } if url == "http://b"));
        assert!(matches!(waiting, OpeningReply::Refused(Refusal::Waiting(_))));
        assert_eq!(refused, OpeningReply::Refused(Refusal::Other("why".into())));
        assert!(matches!(identified, OpeningReply::Identified { naming: Some(_), .. }));
    }

    #[test]
    fn a_refused_append_arrives_as_a_conflict() {
        let (vote, prev) = (WireVote { term: 1, node: 1, committed: true }, WireLogId { term: 1, index: 2 });
        let after = |prev| Append { vote, prev, commit: None, entries: Vec::new() }.into_request().unwrap();
        let refused: AppendResult<TypeConfig> =
            Err(AppendError::Conflict { log_id: prev.into(), hint: None });
        assert_eq!(AppendResult::<TypeConfig>::from(StreamReply::from(refused.clone())), refused);
        assert_eq!(AppendReply::from(refused.clone()).into_result(&after(Some(prev))), Some(refused));
        assert_eq!(AppendReply::Conflict.into_result(&after(None)), None);
    }
}
