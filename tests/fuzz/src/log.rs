//! Entries of the log, and what applying them does.

use crate::fixtures::pinned;
use crate::round_trip::binary;
use crate::{Seeds, peers};
use holdfast_keys::KeyReads;
use holdfast_raft_store::fuzzed::{decode_entry, encode_entry};
use holdfast_raft_store::simulated::{LogEntry, Payload, Proposed};
use holdfast_state::backends::{ActionReads, BackendReads};
use holdfast_state::drones::FromDrone;
use holdfast_state::log::{Command, Proposal, apply};
use holdfast_tables::clock::Stamp;
use holdfast_tables::codec::{FORMAT_LEVEL_MAX, Format, decode, encode_at};
use holdfast_tables::{MemState, Position, StateError, Txn, View};
use holdfast_types::DroneId;

/// Rows of each listing that is read after a history.
const ROWS_MAX: usize = 100;
/// The id of the first drone that registers.
const DRONE: DroneId = DroneId(1);

pub fn entry(input: &[u8]) -> bool {
    let Ok(entry) = decode_entry(1, &input.to_vec().into()) else { return false };
    let encoded = encode_entry(&entry).unwrap();
    assert_eq!(encode_entry(&decode_entry(1, &encoded.clone().into()).unwrap()).unwrap(), encoded);
    match entry.payload {
        Payload::Normal(proposed) => binary::<Proposal>(&proposed.bytes).is_some(),
        _ => true,
    }
}

pub fn entries() -> Seeds {
    let stamp = Some(Stamp { cluster_time_ms: 1_000, own_term_only: false });
    let mut payloads =
        vec![Payload::Blank, Payload::Membership(peers::membership().membership.try_into().unwrap())];
    payloads.extend(
        pinned("proposal").into_iter().map(|bytes| Payload::Normal(Proposed::decoded(bytes.into(), stamp))),
    );
    let entries = payloads.into_iter().map(|payload| LogEntry { log_id: peers::LOG_ID.into(), payload });
    entries.map(|entry| encode_entry(&entry).unwrap()).collect()
}

/// Applies a history to an empty state, and returns whether it has made a backend. Each proposal follows a byte that says how
/// much time passes before it, from none to seven weeks.
///
/// A leader appends every forwarded proposal that decodes. If applying it failed, it would stop all replicas at every start.
pub fn apply_all(mut input: &[u8]) -> bool {
    let mut state = MemState::default();
    let mut now_ms = 1_700_000_000_000;
    let mut index = 0;
    while let [pause, version, body @ ..] = input
        && let Ok((proposal, left)) = Proposal::read(*version, body)
    {
        input = &body[body.len() - left..];
        (now_ms, index) = (now_ms + u64::from(*pause).pow(4), index + 1);
        let mut txn = Txn::new(&state);
        let stamp = Stamp { cluster_time_ms: now_ms, own_term_only: false };
        match apply(&mut txn, Position { term: 1, index }, stamp, &proposal) {
            Ok(_) => state.commit(txn.into_writes()),
            // A replica stops on purpose at a format level that it does not know.
            Err(StateError::Format(_)) => {}
            Err(error) => panic!("{error}, after {proposal:?}"),
        }
    }
    let view = View(&state);
    view.keys(None, "", None, ROWS_MAX).unwrap();
    view.expired_candidates(now_ms, ROWS_MAX).unwrap();
    view.due_actions(DRONE, "s1", None, now_ms, ROWS_MAX).unwrap();
    !view.backends("", None, ROWS_MAX).unwrap().0.is_empty()
}

/// Makes a pinned proposal one of the first drone, without tokens, so that it is not refused.
fn of_first_drone(bytes: &[u8]) -> Vec<u8> {
    let mut proposal: Proposal = decode(bytes).unwrap();
    let Command::Batch(commands) = &mut proposal.command else { return bytes.to_vec() };
    for command in commands {
        match command {
            FromDrone::Renew(renew) | FromDrone::RenewAndJoin(renew) => {
                renew.drone_id = DRONE;
                renew.keys.iter_mut().for_each(|key| key.token = None);
            }
            FromDrone::ReportStates(states) => {
                states.drone_id = DRONE;
                states.reports.iter_mut().for_each(|report| report.token = None);
            }
            FromDrone::Activity { drone_id, items, .. } => {
                *drone_id = DRONE;
                items.iter_mut().for_each(|item| item.token = None);
            }
            FromDrone::RenewRound { drone_id, .. } => *drone_id = DRONE,
            FromDrone::Listed(listed) => listed.drone_id = DRONE,
            FromDrone::AckActions { drone_id, .. } | FromDrone::Stopping { drone_id, .. } => {
                *drone_id = DRONE
            }
        }
    }
    encode_at(&proposal, FORMAT_LEVEL_MAX)
}

/// A key is acquired at format level 1, and then each pinned proposal follows: at that level, as in an old log, and after a raise.
pub fn histories() -> Seeds {
    let step = |bytes: &Vec<u8>| [vec![1], of_first_drone(bytes)].concat();
    let acquired = ["form_cluster", "register_drone", "heartbeats", "acquire"];
    let acquired = acquired.map(|name| step(&pinned(&format!("proposal {name}"))[0])).concat();
    let steps: Seeds = pinned("proposal").iter().map(step).collect();
    let raise = Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members: Vec::new() };
    let raise = encode_at(&Proposal { command: raise, idempotency: None }, FORMAT_LEVEL_MAX);
    let raised = [acquired.clone(), step(&raise)].concat();
    let all = steps.concat();
    let rests = steps.iter().chain([&all]);
    rests.flat_map(|rest| [&acquired, &raised].map(|first| [&first[..], rest].concat())).collect()
}
