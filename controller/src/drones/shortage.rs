use crate::error::Failure;
use holdfast_api::ApiErrorKind;
use holdfast_api::offer::BackendKind;
use holdfast_state::entry::Refusal;

/// The reason why no drone can take a backend, ordered by how close a drone comes to fitting.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Shortage {
    #[error("no drone of its cluster and pool is connected")]
    NoDrone,
    #[error("no drone of its pool has the labels that it asks for")]
    Labels,
    #[error("it needs a drone with --runtime {}, and its pool has none", .0.as_str())]
    Runtime(BackendKind),
    #[error(
        "it has a `mount`, and no suitable drone has a --mount-base; give the drones one, or use `files`"
    )]
    MountBase,
    #[error(
        "it sets `ready`, `live`, `allow`, `ready_timeout_seconds`, `grace_seconds` or `drain_seconds`, which \
         Plane's drones ignore, and there is no other suitable drone"
    )]
    RunOptions,
    #[error("its template has `egress`, and no suitable drone runs with --isolate-backends")]
    Isolation,
    #[error("its template has code, and no suitable drone mounts code and has that --files-store")]
    Code,
    #[error("no drone of its pool takes a ttl_ms; Plane's drones do not")]
    OwnLeases,
    #[error("the key has `files`, and no suitable drone has a --files-store")]
    NoStore,
    #[error("the key's files are in {0}, which is the --files-store of no suitable drone")]
    OtherStore(String),
    #[error("the key's files need format 2 of saves, which no suitable drone reads; upgrade the drones")]
    SaveFormat,
    #[error("all suitable drones are draining or shutting down")]
    Draining,
    #[error("the clocks of the suitable drones run more than 5 % too fast or too slowly")]
    Clock,
    #[error("all suitable drones have reached their --max-backends")]
    Full,
    #[error("its memory limit does not fit within the --max-memory of any drone")]
    Memory,
    #[error("the room that is left is reserved for kept keys")]
    Reserved,
    #[error("the suitable drones are still connecting")]
    Connecting,
    #[error("{cause}")]
    Files { cause: String, is_brief: bool },
    #[error("{}", Refusal::FilesNotAsked)]
    FilesNotAsked,
    #[error("{}", Refusal::ForeignFiles)]
    ForeignFiles,
}

impl From<Shortage> for Failure {
    fn from(shortage: Shortage) -> Self {
        match shortage {
            Shortage::Files { cause, is_brief } => Refusal::FilesUnavailable { cause, is_brief }.into(),
            Shortage::FilesNotAsked => Refusal::FilesNotAsked.into(),
            Shortage::ForeignFiles => Refusal::ForeignFiles.into(),
            _ => Self::new(ApiErrorKind::NoDroneAvailable, format!("{}: {shortage}", Refusal::NoDrone)),
        }
    }
}
