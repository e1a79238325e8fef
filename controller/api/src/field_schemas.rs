//! OpenAPI schemas of fields that need no other type of this crate. [`crate::schemas`] re-exports them.

use crate::limits::{
    ACCESS_TOKEN_NAME_BYTES_MAX, CPU_PERCENT, DRAIN_DEADLINE_MS_MAX, EXEC_STRING_BYTES_MAX,
    GRACE_SECONDS_MAX, HOLDER_BYTES_MAX, MEMORY_LIMIT_BYTES, POOL_BYTES_MAX, PROCESSES_MAX,
    READY_TIMEOUT_SECONDS_MAX, SUBDOMAIN_BYTES_MAX, USER_BYTES_MAX, WAIT_MS_MAX,
};
pub use holdfast_types::schemas::*;
use holdfast_types::{AccessRole, named_schemas};
use utoipa::ToSchema;
use utoipa::openapi::schema::{AdditionalProperties, OneOfBuilder, SchemaType};
use utoipa::openapi::{KnownFormat, ObjectBuilder, SchemaFormat, Type};

named_schemas! {
    /// The self-reported name of a program that holds a key.
    Holder = text(HOLDER_BYTES_MAX).min_length(Some(1));
    /// The name of a user.
    User = text(USER_BYTES_MAX);
    /// The name of an access token.
    AccessTokenName = text(ACCESS_TOKEN_NAME_BYTES_MAX).min_length(Some(1));
    /// The name of a template.
    TemplateName = matching("^[a-z0-9-]+$", crate::limits::NAME_BYTES_MAX);
    /// A pool of drones. The default is the empty string.
    Pool = text(POOL_BYTES_MAX);
    /// One label of a host name.
    Subdomain = matching("^[A-Za-z0-9]+(-+[A-Za-z0-9]+)*$", SUBDOMAIN_BYTES_MAX);
    /// An argument of a program, a path, or the value of an environment variable.
    Argument = matching(r"^[^\x00]*$", EXEC_STRING_BYTES_MAX);
    /// Environment variables.
    Environment = of_type(Type::Object)
        .property_names(Some(matching(r"^[^\x00=]+$", EXEC_STRING_BYTES_MAX).build()))
        .additional_properties(Some(secret(matching(r"^[^\x00]*$", EXEC_STRING_BYTES_MAX))));
    /// The name of a per-key environment variable.
    KeyVariable = matching("^[A-Za-z_][A-Za-z0-9_]*$", 128);
    /// A key's own environment variables: at most 64, with 16384 bytes of names and values in total.
    KeyVariables = of_type(Type::Object)
        .property_names(Some(matching("^[A-Za-z_][A-Za-z0-9_]*$", 128).build()))
        .additional_properties(Some(
            matching(r"^[^\x00]*$", 16_384).schema_type(SchemaType::from_iter([Type::String, Type::Null])),
        ));
    /// A DNS name with at least one dot.
    HostName = matching(r"^([A-Za-z0-9]+(-+[A-Za-z0-9]+)*\.)+([0-9]*[A-Za-z]|[0-9]+-+[A-Za-z0-9])(-*[A-Za-z0-9])*\.?$", 253);
    /// An IPv4 or IPv6 address.
    IpAddress = OneOfBuilder::new().item(formatted(KnownFormat::Ipv4)).item(formatted(KnownFormat::Ipv6));
    /// A scheme, a host and an optional port, such as `https://app.example.com`.
    Origin = of_type(Type::String).pattern(Some(r"^[Hh][Tt][Tt][Pp][Ss]?://[^/?#@]+/?$"));
    /// Bytes in base64.
    Chunk = matching("^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$", crate::limits::EXEC_CHUNK_BYTES_MAX.div_ceil(3) * 4);
    /// Environment variables of a container.
    ContainerEnvironment = of_type(Type::Object).additional_properties(Some(secret(of_type(Type::String))));
    /// Fields of the caller's choice, at most 4 KiB of JSON. The proxy passes them to the backend. Numbers must fit in 64 bits.
    UserData = of_type(Type::Object).additional_properties(Some(AdditionalProperties::FreeForm(true)));
    /// A position in the history of keys: a log index, and optionally the number of an event within that entry.
    Position = of_type(Type::String).pattern(Some(r"^[0-9]+(\.[0-9]+)?$"));
    /// A wait in milliseconds. One request waits at most 120000.
    WaitMs = integer(0, u64::MAX);
    /// A command's timeout, in milliseconds.
    ExecTimeoutMs = integer(1, u64::MAX);
    /// A backend's ttl, in milliseconds of cluster time.
    BackendTtlMs = integer(holdfast_types::lease::BACKEND_TTL_MS_MIN, u64::MAX);
    /// A drain's deadline, in milliseconds of cluster time.
    DrainMs = integer(0, DRAIN_DEADLINE_MS_MAX);
    /// A grace period, in seconds.
    GraceSeconds = integer(0, GRACE_SECONDS_MAX.into());
    /// A readiness timeout, in seconds.
    ReadySeconds = integer(0, READY_TIMEOUT_SECONDS_MAX.into());
    /// A memory limit, in bytes.
    MemoryBytes = integer(*MEMORY_LIMIT_BYTES.start(), *MEMORY_LIMIT_BYTES.end());
    /// Percent of one CPU.
    CpuPercent = integer(*CPU_PERCENT.start(), *CPU_PERCENT.end());
    /// A number of processes and threads.
    ProcessCount = integer(*PROCESSES_MAX.start(), *PROCESSES_MAX.end());
    /// When the drone pulls an image.
    PullPolicy = words(&["IfNotPresent", "Always", "Never"]);
    /// `true` for a directory named after the key, or a path below the drone's mount base.
    Mount = OneOfBuilder::new().item(of_type(Type::Boolean)).item(of_type(Type::String));
}

fn formatted(format: KnownFormat) -> ObjectBuilder {
    of_type(Type::String).format(Some(SchemaFormat::KnownFormat(format)))
}

/// Marks a string schema as secret, so that templates show such values only to administrators.
fn secret(string: ObjectBuilder) -> ObjectBuilder {
    string.format(Some(SchemaFormat::KnownFormat(KnownFormat::Password)))
}

const _: () = assert!(WAIT_MS_MAX == 120_000, "the description of WaitMs names it");

/// Credentials for an image registry.
#[derive(Debug, ToSchema)]
pub struct RegistryCredentials {
    /// Name of the account.
    pub username: String,
    /// The account's password or token.
    #[schema(format = Password)]
    pub password: String,
}

/// Resource limits of a container. The drone validates these fields: if one is invalid, the backend terminates with a message.
#[derive(Debug, ToSchema)]
pub struct ContainerLimits {
    /// The period over which CPU usage is measured, in microseconds: 1000 to 1000000.
    pub cpu_period: Option<u64>,
    /// Percent of one CPU: 1 to 255.
    pub cpu_period_percent: Option<u64>,
    /// Total CPU time limit, in seconds.
    pub cpu_time_limit: Option<u64>,
    /// Maximum memory.
    pub memory_limit_bytes: Option<u64>,
    /// Maximum disk space, if the engine's storage can limit it.
    pub disk_limit_bytes: Option<u64>,
}

/// The caller's permissions. Empty if the controller does not check access tokens.
#[derive(Debug, ToSchema)]
pub struct CallerGrant {
    /// The role of the caller's access token.
    pub role: Option<AccessRole>,
    /// The only drone that may use the token.
    pub drone: Option<String>,
    /// The only namespace whose keys the token can access.
    pub namespace: Option<String>,
}
