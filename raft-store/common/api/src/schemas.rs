//! JSON schemas for the OpenAPI document that can't be derived from the type of a field: of values with bounds, and of what is
//! kept as plain JSON.

use crate::executable::{DockerExecutable, ProcessExecutable};
use utoipa::ToSchema;

pub use crate::error::ErrorJson;
pub use crate::field_schemas::*;

/// What a drone runs: a process if there is a `command`, and otherwise a container.
#[derive(Debug, ToSchema, serde::Serialize)]
#[serde(untagged)]
pub enum Executable {
    /// A command on the drone's machine.
    Process(ProcessExecutable),
    /// A container.
    Docker(DockerExecutable),
}

/// More fields of a [`ProcessExecutable`].
#[derive(Debug, ToSchema)]
pub struct ProcessOptions {
    /// `true` or a path under the drone's mount base. The process starts there, and `HOLDFAST_MOUNT_DIR` contains the path.
    #[schema(value_type = Option<Mount>)]
    pub mount: Option<serde_json::Value>,
}
