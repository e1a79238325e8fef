//! The parts of commands that can gain fields, and the format level of each such field.
//!
//! A struct is encoded as a bit mask of the optional fields that are set, its required fields, and the optional fields that are
//! set. A field is set unless it has its type's default value, so appending one changes the bytes of no earlier command.

use super::{Acquire, FormCluster, RegisterDrone, Spawn, Start};
use crate::codec::{
    FORMAT_LEVEL_FIRST, FORMAT_LEVEL_OWN_LEASES, FORMAT_LEVEL_PLACEMENT, FORMAT_LEVEL_SITES,
    FORMAT_LEVEL_TENANTS, FORMAT_LEVEL_VERSIONS, UNKNOWN_FIELD,
};
use crate::records::Template;
use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

pub(super) trait Extensible: Sized {
    /// The lowest format level that has all the fields that are set. It does not look inside them.
    fn level(&self) -> u32;
    fn encode_required<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError>;
    /// Leaves the optional fields unset.
    fn decode_required<D: Decoder>(decoder: &mut D) -> Result<Self, DecodeError>;
}

/// Takes the required fields of a struct and, after a semicolon, up to 64 optional ones with their levels.
macro_rules! extensible {
    ($name:ident { $($required:ident),+; $($optional:ident: $level:expr,)* }) => {
        impl Extensible for $name {
            fn level(&self) -> u32 {
                FORMAT_LEVEL_FIRST $(.max(if is_set(&self.$optional) { $level } else { 0 }))*
            }

            fn encode_required<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
                $(self.$required.encode(encoder)?;)+
                Ok(())
            }

            fn decode_required<D: Decoder>(decoder: &mut D) -> Result<Self, DecodeError> {
                Ok(Self { $($required: Decode::decode(decoder)?,)+ $($optional: Default::default(),)* })
            }
        }

        impl Encode for $name {
            fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
                mask_of(&[$(is_set(&self.$optional)),*]).encode(encoder)?;
                self.encode_required(encoder)?;
                $(if is_set(&self.$optional) {
                    self.$optional.encode(encoder)?;
                })*
                Ok(())
            }
        }

        impl<C> Decode<C> for $name {
            fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
                let mask = &mut u64::decode(decoder)?;
                let value = Self {
                    $($required: Decode::decode(decoder)?,)+
                    $($optional: decode_optional(mask, decoder)?,)*
                };
                if *mask == 0 { Ok(value) } else { Err(DecodeError::Other(UNKNOWN_FIELD)) }
            }
        }

        bincode::impl_borrow_decode!($name);
    };
}

// The order is the format: append optional fields, and change nothing else.
extensible!(Acquire {
    key, is_generated;
    spawn: FORMAT_LEVEL_FIRST,
    ttl_ms: FORMAT_LEVEL_OWN_LEASES,
    is_confined: FORMAT_LEVEL_TENANTS,
});
extensible!(Spawn {
    backend_id, id_supplied, cluster, pool, labels, candidates, executable_json, lifetime_limit_seconds, max_idle_seconds,
    static_token, secret_token, subdomain;
    program: FORMAT_LEVEL_PLACEMENT,
    memory_bytes: FORMAT_LEVEL_PLACEMENT,
});
extensible!(Start {
    key, template, by, backend_id, secret_token, candidates;
    memory_bytes: FORMAT_LEVEL_PLACEMENT,
    trial_version: FORMAT_LEVEL_VERSIONS,
});
extensible!(RegisterDrone {
    cluster, name, pool, incarnation, data_id, address, session, controller, take_over, offer, version, git_hash;
    own_leases: FORMAT_LEVEL_OWN_LEASES,
    digest: FORMAT_LEVEL_OWN_LEASES,
    condition: FORMAT_LEVEL_PLACEMENT,
});
extensible!(Template {
    cluster, pool, labels, executable_json, lifetime_limit_seconds, max_idle_seconds, ttl_ms, key_domain, source_json;
    allowed_origins: FORMAT_LEVEL_SITES,
    namespaces: FORMAT_LEVEL_SITES,
});
// A new cluster applies this command while the first level is in force, so a field of a later level would be refused.
extensible!(FormCluster {
    cluster_id, token_secret, lease, terminated_keep_ms, key_events_kept, format_level, admin_digest;
    max_ttl_ms: FORMAT_LEVEL_FIRST,
});

fn is_set<T: Default + PartialEq>(field: &T) -> bool {
    *field != T::default()
}

/// The first field has the lowest bit.
fn mask_of(are_set: &[bool]) -> u64 {
    are_set.iter().rev().fold(0, |mask, is_set| (mask << 1) | u64::from(*is_set))
}

/// Reads the next optional field, and shifts its bit out of the mask.
fn decode_optional<T, D>(mask: &mut u64, decoder: &mut D) -> Result<T, DecodeError>
where
    T: Decode<D::Context> + Default + PartialEq,
    D: Decoder,
{
    let is_present = *mask & 1 == 1;
    *mask >>= 1;
    if !is_present {
        return Ok(T::default());
    }
    // A default value would pass the check of the level here, while a program that lacks the field refuses the command.
    Some(T::decode(decoder)?).filter(is_set).ok_or(DecodeError::Other(UNKNOWN_FIELD))
}
