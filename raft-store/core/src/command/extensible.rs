//! The parts of commands that can gain fields, and the format level of each such field.

use super::{Acquire, FormCluster, RegisterDrone, Spawn, Start};
use crate::codec::{
    FORMAT_LEVEL_CHECKPOINTS, FORMAT_LEVEL_FIRST, FORMAT_LEVEL_KEY_SETTINGS, FORMAT_LEVEL_OWN_LEASES,
    FORMAT_LEVEL_PLACEMENT, FORMAT_LEVEL_SITES, FORMAT_LEVEL_TENANTS, FORMAT_LEVEL_VERSIONS,
};
use crate::extensible::{Extensible, extensible};
use crate::records::Template;
use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

macro_rules! encode_with_mask {
    ($($name:ident),+) => {$(
        impl Encode for $name {
            fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
                self.encode_all(encoder)
            }
        }

        impl<C> Decode<C> for $name {
            fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
                Self::decode_all(decoder)
            }
        }

        bincode::impl_borrow_decode!($name);
    )+};
}

encode_with_mask!(Acquire, Spawn, Start, RegisterDrone, Template, FormCluster);

// The order is the format: append optional fields, and change nothing else.
extensible!(Acquire {
    key, is_generated;
    spawn: FORMAT_LEVEL_FIRST,
    ttl_ms: FORMAT_LEVEL_OWN_LEASES,
    is_confined: FORMAT_LEVEL_TENANTS,
});
extensible!(Spawn {
    backend_id, id_supplied, cluster, pool, labels, candidates, launch, lifetime_limit_seconds, max_idle_seconds,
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
    cluster, pool, labels, launch, lifetime_limit_seconds, max_idle_seconds, ttl_ms, key_domain, source_json;
    allowed_origins: FORMAT_LEVEL_SITES,
    namespaces: FORMAT_LEVEL_SITES,
    allows_checkpoints: FORMAT_LEVEL_CHECKPOINTS,
    key_env: FORMAT_LEVEL_KEY_SETTINGS,
    allows_hosts: FORMAT_LEVEL_KEY_SETTINGS,
});
// A new cluster applies this command at the first level, so a field of a later level would be refused.
extensible!(FormCluster {
    cluster_id, token_secret, lease, terminated_keep_ms, key_events_kept, format_level, admin_digest;
    max_ttl_ms: FORMAT_LEVEL_FIRST,
});
