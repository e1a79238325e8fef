//! OpenAPI schemas of bounded strings and numbers. They use the same constants as the validation, which
//! `utoipa`'s attributes cannot name. A field refers to a schema with `#[schema(value_type = …)]`.

use crate::limits::{
    CLUSTER_BYTES_MAX, KEY_NAME_BYTES_MAX, KEY_NAMESPACE_BYTES_MAX, KEY_TAG_BYTES_MAX, LABEL_BYTES_MAX,
    LABELS_MAX, LIVE_EVERY_SECONDS_MAX, LIVE_FAILURES_MAX, NAME_BYTES_MAX, READY_PATH_BYTES_MAX,
};
use utoipa::openapi::{ObjectBuilder, Type};

/// Declares an empty type for each named schema. The doc comment becomes the schema's description.
#[macro_export]
macro_rules! named_schemas {
    ($(#[doc = $about:literal] $name:ident = $schema:expr;)*) => {$(
        #[doc = $about]
        #[derive(Debug)]
        pub enum $name {}

        impl utoipa::PartialSchema for $name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                $schema.description(Some($about.trim())).into()
            }
        }

        impl utoipa::ToSchema for $name {}
    )*};
}

/// The pattern of the text that [`crate::names::check_text`] allows.
pub const NO_CONTROL_CHARACTERS: &str = r"^[^\x00-\x1f\x7f-\x9f]*$";

/// The pattern of a port. It is looser than the validation, which also refuses numbers above 65535.
const PORT: &str = "0*[1-9][0-9]{0,4}";

pub fn of_type(kind: Type) -> ObjectBuilder {
    ObjectBuilder::new().schema_type(kind)
}

/// Builds a string schema. Its limit counts characters, not bytes, so it is looser than the validation.
pub fn matching(pattern: &str, bytes_max: usize) -> ObjectBuilder {
    of_type(Type::String).pattern(Some(pattern)).max_length(Some(bytes_max))
}

pub fn text(bytes_max: usize) -> ObjectBuilder {
    matching(NO_CONTROL_CHARACTERS, bytes_max)
}

pub fn integer(min: u64, max: u64) -> ObjectBuilder {
    of_type(Type::Integer).minimum(Some(min)).maximum(Some(max))
}

pub fn words(all: &[&str]) -> ObjectBuilder {
    of_type(Type::String).enum_values(Some(all.iter().copied()))
}

named_schemas! {
    /// The name of a key, unique in its namespace.
    Name = text(KEY_NAME_BYTES_MAX).min_length(Some(1));
    /// A namespace of keys. The default is the empty string.
    Namespace = text(KEY_NAMESPACE_BYTES_MAX);
    /// A value that the holder attaches to a key.
    Tag = text(KEY_TAG_BYTES_MAX);
    /// The id of a backend.
    BackendId = matching("^[a-z0-9-]+$", NAME_BYTES_MAX);
    /// The name of a drone, unique in its cluster.
    DroneName = matching("^dr[a-z0-9-]*$", NAME_BYTES_MAX);
    /// `HOST` or `HOST:PORT` of the proxies in front of a group of drones.
    ClusterName = matching(&format!(r"^([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(:{PORT})?$"), CLUSTER_BYTES_MAX);
    /// `HOST:PORT` at which other controllers reach a member, with an IPv6 address in brackets.
    PeerAddress = of_type(Type::String).pattern(Some(format!("^.+:{PORT}$")));
    /// Name-value pairs chosen by the operator.
    Labels = of_type(Type::Object)
        .property_names(Some(text(LABEL_BYTES_MAX).min_length(Some(1)).build()))
        .additional_properties(Some(text(LABEL_BYTES_MAX)))
        .max_properties(Some(LABELS_MAX));
    /// A path that returns a status from 200 to 399 once the backend is ready.
    ReadyPath = matching("^/[!-~]*$", READY_PATH_BYTES_MAX);
    /// A path that returns a status below 500 while the backend is alive.
    LivePath = matching("^/[!-~]*$", READY_PATH_BYTES_MAX);
    /// The time between two liveness probes, in seconds.
    LiveSeconds = integer(1, LIVE_EVERY_SECONDS_MAX.into());
    /// A number of consecutive failed liveness probes.
    LiveFailures = integer(1, LIVE_FAILURES_MAX.into());
}
