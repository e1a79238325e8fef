//! What members send each other.

use crate::fixtures::pinned;
use crate::round_trip::binary;
use crate::{Seeds, log};
use holdfast_api::LeaseConfig;
use holdfast_raft_store::fuzzed::*;
use holdfast_raft_store::simulated::{Disk, Me, Naming, Starts};
use holdfast_raft_store::{Answer, DiskIdentity};
use holdfast_tables::codec::{FORMAT_LEVEL_MAX, decode_small, encode, read_body};
use std::path::Path;

pub const VOTE: WireVote = WireVote { term: 3, node: 1, committed: true };
pub const LOG_ID: WireLogId = WireLogId { term: 3, index: 1 << 32 };
const DISK: DiskIdentity = DiskIdentity::given(7);

pub fn membership() -> WireStoredMembership {
    let nodes = (1..=3).map(|id| (id, (format!("10.0.0.{id}:7201"), DISK))).collect();
    let membership = WireMembership { configs: vec![[1, 2].into(), [2, 3].into()], nodes };
    WireStoredMembership { log_id: Some(LOG_ID), membership }
}

pub fn naming() -> Naming {
    let founding = Founding {
        members: vec!["a:1".into(), "b:1".into()],
        coordinator: 1,
        lease: LeaseConfig::default(),
        terminated_keep_ms: 3_600_000,
        key_events_kept: 16,
        format_level: FORMAT_LEVEL_MAX,
        admin_digest: Some("ab12".into()),
        identities: Vec::new(),
    };
    Naming { cluster_id: "c".into(), member_id: 2, founding: Some(founding) }
}

/// The first frame in each direction. Any process that reaches the port can send it.
pub fn greeting(input: &[u8]) -> bool {
    let reply = decode_small::<Greeting<OpeningReply>>(input).map(|reply| told(&reply));
    let Ok(greeting) = decode_small::<Greeting<Opening>>(input) else { return reply.is_ok() };
    assert_eq!(binary(input).as_ref(), Some(&greeting));
    told(&greeting);
    match &greeting.content {
        Opening::Hello(hello) => {
            let me = Me {
                id: 2,
                cluster_id: "c".into(),
                disk: Disk { identity: DISK, starts: Starts::default() },
            };
            let sender = KnownSender {
                recorded: Some(DISK),
                removed: false,
                seen: Some(Start { number: 1, random: 5 }),
            };
            let _ = judge(&me, &greeting.versions, hello, &sender, FORMAT_LEVEL_MAX);
            true
        }
        Opening::Bind(bind) => bind.naming.is_plausible(),
        Opening::Identify => true,
    }
}

pub fn greetings() -> Seeds {
    let (mut starts, url) = (Starts::default(), "http://a".to_owned());
    starts.begin();
    let hello = Hello {
        cluster_id: "c".into(),
        from: 1,
        from_identity: DISK,
        starts: starts.clone(),
        to: 2,
        to_identity: DISK,
        url: url.clone(),
        mode: Mode::Append,
    };
    let openings =
        [Opening::Hello(hello), Opening::Identify, Opening::Bind(Bind { identity: DISK, naming: naming() })];
    let replies = [
        OpeningReply::Welcome { identity: DISK, starts, url },
        OpeningReply::Refused(Refusal::Waiting(DISK)),
        OpeningReply::Identified { identity: DISK, naming: Some(naming()) },
    ];
    [openings.map(|one| encode(&Greeting::new(one))), replies.map(|one| encode(&Greeting::new(one)))].concat()
}

/// A frame of a connection for requests or for appends.
pub fn frame(input: &[u8]) -> bool {
    let is_request = binary(input).is_some_and(|request| match request {
        Request::Append(append) => append.into_request().is_ok(),
        _ => true,
    });
    is_request
        | binary::<Append>(input).is_some_and(|append| append.into_request().is_ok())
        | binary::<Reply>(input).is_some()
        | binary::<StreamReply>(input).is_some()
}

pub fn frames() -> Seeds {
    let last_log_id = Some(LOG_ID);
    let entries = (LOG_ID.index + 1..).zip(log::entries()).take(3).collect();
    let append = Append { vote: VOTE, prev: last_log_id, commit: last_log_id, entries };
    let mut seeds = vec![
        encode(&append),
        encode(&Request::Append(append)),
        encode(&Request::Vote(VoteAsk { vote: VOTE, last_log_id, leadership_transfer: false })),
        encode(&Request::Transfer { from: VOTE, to: 2, last_log_id }),
        encode(&Request::Checksums { from: 1, published: vec![(16, u64::MAX)] }),
        encode(&Reply::Vote(VoteReply { vote: VOTE, granted: true, last_log_id })),
        encode(&StreamReply::Matching(last_log_id)),
    ];
    seeds.extend(pinned("outcome").iter().map(|bytes| {
        let (outcome, _) = read_body(&bytes[1..]).unwrap();
        encode(&Reply::Proposed(Ok(Answer { outcome, replayed: false, index: 7, cluster_time_ms: 1_000 })))
    }));
    seeds
}

/// A frame of the transfer of a snapshot. No file of an accepted header may lie outside the snapshot's directory.
pub fn snapshot_frame(input: &[u8]) -> bool {
    let header = read_header(input).inspect(|(header, _)| {
        assert_eq!(binary(input).as_ref(), Some(header));
        header.bytes_after(0, 0);
        for (name, _) in &header.files {
            assert_eq!(Path::new(name).file_name(), Some(name.as_ref()));
        }
    });
    header.is_ok() | binary::<SnapshotBegin>(input).is_some() | binary::<SnapshotReply>(input).is_some()
}

pub fn snapshot_frames() -> Seeds {
    let meta = WireSnapshotMeta { last_log_id: Some(LOG_ID), membership: membership() };
    let files = vec![("CURRENT".into(), 16), ("000012.sst".into(), 1 << 33)];
    vec![
        encode(&SnapshotHeader { vote: VOTE, meta, files }),
        encode(&SnapshotBegin { file: 1, offset: 4_096 }),
        encode(&SnapshotReply::Go { file: 1, offset: 4_096, crc: 7 }),
    ]
}
