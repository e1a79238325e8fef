//! Writes proposals as the controllers of old format levels did, for the tests that apply old logs.

use bincode::Encode;
use holdfast_state::backends::{Launch, Spawn};
use holdfast_state::drones::RegisterDrone;
use holdfast_state::log::{Command, Proposal};
use holdfast_state::starts::Acquire;
use holdfast_tables::codec::{encode_at, write_body};
use holdfast_tables::old_levels::{FORMAT_LEVEL_EXTENSIBLE, FORMAT_LEVEL_TYPED_OPTIONS};

const FIRST_VERSION: u8 = 1;
const ACQUIRE: u32 = 1;
const REGISTER_DRONE: u32 = 4;
const CREATE_ACCESS_TOKEN: u32 = 24;
const ACQUIRE_FOR: u32 = 29;
const REGISTER_WITH_LEASES: u32 = 30;
const ACQUIRE_CONFINED: u32 = 31;
const PUT_TEMPLATE: u32 = 32;
const DELETE_TEMPLATE: u32 = 33;
const START: u32 = 34;
const KEEP: u32 = 35;
const REVOKE_KEY_TOKENS: u32 = 36;
const CREATE_RESTRICTED_TOKEN: u32 = 37;
const RESUME_DRONE: u32 = 38;

/// Encodes a proposal as a log of that level has it. Levels 1 and 2 have the first layout, which the product writes only for the two
/// commands that are still proposed there.
pub fn encode_proposal(proposal: &Proposal, level: u32) -> Vec<u8> {
    let Proposal { command, idempotency } = proposal;
    let is_still_written = matches!(command, Command::FormCluster(_) | Command::RaiseFormatLevel { .. });
    if is_still_written || level.max(command.level()) >= FORMAT_LEVEL_EXTENSIBLE {
        return encode_at(proposal, level);
    }
    [vec![FIRST_VERSION], first_layout(command), bytes(idempotency)].concat()
}

/// Returns the launch as a log of that level has it. Below level 4 the options are inside the executable.
pub fn launch_at(launch: &Launch, level: u32) -> Launch {
    if level >= FORMAT_LEVEL_TYPED_OPTIONS {
        return launch.clone();
    }
    Launch::from_json(launch.executable_with(launch.options()).unwrap().to_string())
}

fn first_layout(command: &Command) -> Vec<u8> {
    match command {
        Command::Acquire(acquire) => {
            let (variant, last) = match acquire.ttl_ms {
                ttl_ms if acquire.is_confined => (ACQUIRE_CONFINED, bytes(ttl_ms)),
                Some(ttl_ms) => (ACQUIRE_FOR, bytes(ttl_ms)),
                None => (ACQUIRE, Vec::new()),
            };
            let fields = Acquire { spawn: None, ttl_ms: None, is_confined: false, ..(**acquire).clone() };
            let has_spawn = bytes(acquire.spawn.is_some());
            let spawn = acquire.spawn.as_ref().map(required::<Spawn>).unwrap_or_default();
            [bytes(variant), required(&fields), has_spawn, spawn, last].concat()
        }
        Command::RegisterDrone(drone) => {
            let (variant, last) = match drone.digest {
                Some(digest) => (RESUME_DRONE, bytes(digest)),
                None if drone.own_leases => (REGISTER_WITH_LEASES, Vec::new()),
                None => (REGISTER_DRONE, Vec::new()),
            };
            let fields = RegisterDrone { own_leases: false, digest: None, ..drone.clone() };
            [bytes(variant), required(&fields), last].concat()
        }
        Command::CreateAccessToken { digest, name, grant, expires_in_ms, templates } => {
            let fields = (digest, name, grant, expires_in_ms);
            match templates {
                None => bytes((CREATE_ACCESS_TOKEN, fields)),
                Some(templates) => bytes((CREATE_RESTRICTED_TOKEN, fields, templates)),
            }
        }
        Command::PutTemplate { name, template } => [bytes((PUT_TEMPLATE, name)), required(template)].concat(),
        Command::DeleteTemplate { name } => bytes((DELETE_TEMPLATE, name)),
        Command::Start(start) => [bytes(START), required(start)].concat(),
        Command::Keep { key, template } => bytes((KEEP, key, template)),
        Command::RevokeKeyTokens { namespace, name, user, .. } => {
            bytes((REVOKE_KEY_TOKENS, namespace, name, user))
        }
        unchanged => bytes(unchanged),
    }
}

fn bytes(value: impl Encode) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_body(&value, &mut bytes);
    bytes
}

/// Encodes an `extensible!` struct without its mask of optional fields, none of which may be set.
fn required<T: Encode>(value: &T) -> Vec<u8> {
    let mut bytes = bytes(value);
    assert_eq!(bytes.remove(0), 0, "an optional field is set");
    bytes
}
