//! The frozen layout of proposals and templates at format levels 1 and 2, as found in old logs and records.
//!
//! The layout has a variant for each combination of a command's optional fields, which follow the required
//! fields. The other variants below [`FORM_WITH_CEILING`] have the same number and fields as in [`Command`].

use super::command::{Command, Proposal};
use crate::backends::Spawn;
use crate::cluster::FormCluster;
use crate::drones::RegisterDrone;
use crate::entry::Extensible;
use crate::starts::Acquire;
use crate::templates::TemplateRecord;
use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use holdfast_tables::StateError;
use holdfast_tables::codec::{Format, SameAtAllLevels, newer, read_body, unknown, write_version};
use holdfast_tables::old_levels::FORMAT_LEVEL_EXTENSIBLE;
use holdfast_types::BackendsDigest;

pub(super) const RELEASED_VERSION: u8 = 1;
const FORM_CLUSTER: u32 = 0;
const ACQUIRE: u32 = 1;
const REGISTER_DRONE: u32 = 4;
const CREATE_ACCESS_TOKEN: u32 = 24;
const FORM_WITH_CEILING: u32 = 28;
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

/// Encodes and decodes only the required fields of an [`Extensible`] struct.
struct Required<T>(T);

impl<T: Extensible> Encode for Required<&T> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0.encode_required(encoder)
    }
}

impl<T: Extensible, C> Decode<C> for Required<T> {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        T::decode_required(decoder).map(Self)
    }
}

/// The version byte of a template's record that has fields beyond the frozen layout of format levels 1 and 2.
const EXTENDED_TEMPLATE_VERSION: u8 = 2;

impl SameAtAllLevels for TemplateRecord {}

impl Format for TemplateRecord {
    fn write(&self, _level: u32, to: &mut Vec<u8>) {
        let Self { template, version, first_version, kept_keys } = self;
        if template.level() < FORMAT_LEVEL_EXTENSIBLE {
            write_version(RELEASED_VERSION, &(Required(template), version, first_version, kept_keys), to);
        } else {
            write_version(EXTENDED_TEMPLATE_VERSION, self, to);
        }
    }

    fn read(version: u8, body: &[u8]) -> Result<(Self, usize), StateError> {
        match version {
            RELEASED_VERSION => {
                let ((Required(template), version, first_version, kept_keys), left) = read_body(body)?;
                Ok((Self { template, version, first_version, kept_keys }, left))
            }
            EXTENDED_TEMPLATE_VERSION => read_body(body),
            _ => Err(newer(version)),
        }
    }
}

/// Appends the version byte and the command, without the rest of its proposal.
pub(super) fn write_form_cluster(form: &FormCluster, to: &mut Vec<u8>) {
    match form.max_ttl_ms {
        None => write_version(RELEASED_VERSION, &(FORM_CLUSTER, Required(form)), to),
        Some(max_ttl_ms) => {
            write_version(RELEASED_VERSION, &(FORM_WITH_CEILING, Required(form), max_ttl_ms), to)
        }
    }
}

/// Decodes a proposal in the frozen layout, and also returns the number of unread bytes.
pub(super) fn read_released(body: &[u8]) -> Result<(Proposal, usize), StateError> {
    let (variant, left) = read_body::<u32>(body)?;
    let rest = &body[body.len() - left..];
    match variant {
        FORM_CLUSTER => convert(rest, |Required(form)| Command::FormCluster(form)),
        FORM_WITH_CEILING => convert(rest, |(Required(form), max_ttl_ms): (Required<FormCluster>, u64)| {
            Command::FormCluster(FormCluster { max_ttl_ms: Some(max_ttl_ms), ..form })
        }),
        ACQUIRE => convert(rest, |fields| acquire(fields, None, false)),
        ACQUIRE_FOR => convert(rest, |(fields, ttl_ms)| acquire(fields, Some(ttl_ms), false)),
        ACQUIRE_CONFINED => convert(rest, |(fields, ttl_ms)| acquire(fields, ttl_ms, true)),
        REGISTER_DRONE => convert(rest, |drone| register(drone, false, None)),
        REGISTER_WITH_LEASES => convert(rest, |drone| register(drone, true, None)),
        RESUME_DRONE => convert(rest, |(drone, digest)| register(drone, true, Some(digest))),
        CREATE_ACCESS_TOKEN => convert(rest, |(digest, name, grant, expires_in_ms)| {
            Command::CreateAccessToken { digest, name, grant, expires_in_ms, templates: None }
        }),
        CREATE_RESTRICTED_TOKEN => convert(rest, |(digest, name, grant, expires_in_ms, templates)| {
            Command::CreateAccessToken { digest, name, grant, expires_in_ms, templates: Some(templates) }
        }),
        PUT_TEMPLATE => convert(rest, |(name, Required(template))| Command::PutTemplate {
            name,
            template: Box::new(template),
        }),
        DELETE_TEMPLATE => convert(rest, |name| Command::DeleteTemplate { name }),
        START => convert(rest, |Required(start)| Command::Start(Box::new(start))),
        KEEP => convert(rest, |(key, template)| Command::Keep { key, template }),
        REVOKE_KEY_TOKENS => convert(rest, |(namespace, name, user)| Command::RevokeKeyTokens {
            namespace,
            name,
            user,
            issuer: None,
            closes: false,
        }),
        _ if variant < FORM_WITH_CEILING => match read_body::<Proposal>(body)? {
            (proposal, left) if proposal.command.level() < FORMAT_LEVEL_EXTENSIBLE => Ok((proposal, left)),
            _ => Err(unknown("a variant of FromDrone")),
        },
        _ => Err(unknown(format!("variant {variant} of Command"))),
    }
}

/// Decodes one command's fields `T` and the idempotency key after them. Also returns the unread byte count.
fn convert<T: Decode<()>>(
    rest: &[u8],
    command: impl FnOnce(T) -> Command,
) -> Result<(Proposal, usize), StateError> {
    let ((fields, idempotency), left) = read_body::<(T, _)>(rest)?;
    Ok((Proposal { command: command(fields), idempotency }, left))
}

fn acquire(
    (Required(acquire), spawn): (Required<Acquire>, Option<Required<Spawn>>),
    ttl_ms: Option<u64>,
    is_confined: bool,
) -> Command {
    Command::Acquire(Box::new(Acquire { spawn: spawn.map(|spawn| spawn.0), ttl_ms, is_confined, ..acquire }))
}

fn register(
    Required(drone): Required<RegisterDrone>,
    own_leases: bool,
    digest: Option<BackendsDigest>,
) -> Command {
    Command::RegisterDrone(RegisterDrone { own_leases, digest, ..drone })
}
