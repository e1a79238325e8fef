//! The settings of a key's files.

use crate::builders;
use crate::field_error::FieldError;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The largest [`FilesConfig::every_seconds`].
pub const EVERY_SECONDS_MAX: u32 = 86_400;
const EVERY_SECONDS_DEFAULT: u32 = 10;

/// What happens when the machine with a key's unsaved files is lost.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode, ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum OnLoss {
    /// The key goes on from its last save.
    #[default]
    Resume,
    /// The key waits until the machine returns or is declared lost, or until a save is restored.
    Wait,
}

/// Whether responses wait for a save.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode, ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SaveMode {
    /// The proxy holds the response to any request other than GET, HEAD or OPTIONS until the files are saved.
    #[default]
    Response,
    /// Responses do not wait.
    Interval,
    /// The proxy holds every byte for a client, also of reads, streams and WebSockets, until the files are saved.
    Always,
}

/// Gives a key a directory that follows it from drone to drone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct FilesConfig {
    /// What happens when the machine with unsaved files is lost; by default `resume`.
    pub on_loss: OnLoss,
    /// Whether responses wait for a save; by default `response`.
    pub save: SaveMode,
    /// What has changed is saved this often while the backend runs; by default 10.
    #[schema(minimum = 1, maximum = 86_400)]
    pub every_seconds: u32,
}

impl Default for FilesConfig {
    fn default() -> Self {
        Self { on_loss: OnLoss::default(), save: SaveMode::default(), every_seconds: EVERY_SECONDS_DEFAULT }
    }
}

impl FilesConfig {
    builders! {
        with_on_loss(on_loss: OnLoss) = on_loss;
        with_save(save: SaveMode) = save;
        with_every_seconds(every_seconds: u32) = every_seconds;
    }

    /// Checks every field.
    pub fn check(&self) -> Result<(), FieldError> {
        if (1..=EVERY_SECONDS_MAX).contains(&self.every_seconds) {
            return Ok(());
        }
        let problem = format!("must be 1..={EVERY_SECONDS_MAX}, got {}", self.every_seconds);
        Err(FieldError::new("spawn_config.files.every_seconds", problem))
    }
}
