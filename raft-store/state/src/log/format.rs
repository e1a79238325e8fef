//! The layouts in which a proposal is encoded.

use super::command::{Command, Proposal};
use super::released::{RELEASED_VERSION, read_released, write_form_cluster};
use holdfast_tables::StateError;
use holdfast_tables::codec::{Format, decode, newer, read_body, write_body, write_version};
use holdfast_tables::old_levels::{FORMAT_LEVEL_EXTENSIBLE, FORMAT_LEVEL_TYPED_OPTIONS};

/// The version byte of a proposal from [`FORMAT_LEVEL_EXTENSIBLE`] on.
const EXTENSIBLE_VERSION: u8 = 2;
/// The version byte of a proposal whose [`crate::backends::Launch`] needs [`FORMAT_LEVEL_TYPED_OPTIONS`].
const TYPED_OPTIONS_VERSION: u8 = 3;

impl Format for Proposal {
    /// Encodes the proposal. Only `FormCluster` and `RaiseFormatLevel` are ever written in the oldest layout.
    /// Format levels 1 and 2 accept no other layout, so `apply` refuses all other commands at those levels.
    fn write(&self, level: u32, to: &mut Vec<u8>) {
        let needs_first_layout = level.max(self.command.level()) < FORMAT_LEVEL_EXTENSIBLE;
        match &self.command {
            Command::FormCluster(form) if needs_first_layout => {
                write_form_cluster(form, to);
                write_body(&self.idempotency, to);
            }
            Command::RaiseFormatLevel { .. } if needs_first_layout => {
                write_version(RELEASED_VERSION, self, to)
            }
            _ => write_version(self.version(), self, to),
        }
    }

    fn read(version: u8, body: &[u8]) -> Result<(Self, usize), StateError> {
        match version {
            RELEASED_VERSION => read_released(body),
            EXTENSIBLE_VERSION | TYPED_OPTIONS_VERSION => match read_body::<Self>(body)? {
                (proposal, left) if proposal.version() == version => Ok((proposal, left)),
                _ => Err(newer(version)),
            },
            _ => Err(newer(version)),
        }
    }
}

impl Proposal {
    /// Returns the proposal's version byte from [`FORMAT_LEVEL_EXTENSIBLE`] on.
    fn version(&self) -> u8 {
        if self.command.launch_level() < FORMAT_LEVEL_TYPED_OPTIONS {
            EXTENSIBLE_VERSION
        } else {
            TYPED_OPTIONS_VERSION
        }
    }

    /// Decodes an entry at format level `level`. Returns `None` for a layout, variant or field of a later
    /// level: some member may be unable to read it, so every replica must refuse it.
    pub(crate) fn decode_at(bytes: &[u8], level: u32) -> Result<Option<Self>, StateError> {
        match bytes.first() {
            Some(&EXTENSIBLE_VERSION) if level < FORMAT_LEVEL_EXTENSIBLE => return Ok(None),
            Some(&TYPED_OPTIONS_VERSION) if level < FORMAT_LEVEL_TYPED_OPTIONS => return Ok(None),
            _ => {}
        }
        match decode(bytes) {
            Err(StateError::Format(_)) => Ok(None),
            decoded => decoded.map(Some),
        }
    }
}
