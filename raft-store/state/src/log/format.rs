//! The layouts in which a proposal is encoded.

use super::command::Proposal;
use super::released::{RELEASED_VERSION, read_released, write_released};
use holdfast_tables::StateError;
use holdfast_tables::codec::{Format, decode, newer, read_body, write_version};
use holdfast_tables::old_levels::{FORMAT_LEVEL_EXTENSIBLE, FORMAT_LEVEL_TYPED_OPTIONS};

/// The version byte of a proposal from [`FORMAT_LEVEL_EXTENSIBLE`] on.
const EXTENSIBLE_VERSION: u8 = 2;
/// The version for a [`crate::backends::Launch`] of [`FORMAT_LEVEL_TYPED_OPTIONS`], which older programs must refuse unread.
const TYPED_OPTIONS_VERSION: u8 = 3;

impl Format for Proposal {
    /// A command above `level` is written whole, in its own level's format, so that `apply` can refuse it.
    fn write(&self, level: u32, to: &mut Vec<u8>) {
        if level.max(self.command.level()) < FORMAT_LEVEL_EXTENSIBLE {
            write_released(self, to);
        } else {
            write_version(self.version(), self, to);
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
    /// Its version byte from [`FORMAT_LEVEL_EXTENSIBLE`] on.
    fn version(&self) -> u8 {
        if self.command.launch_level() < FORMAT_LEVEL_TYPED_OPTIONS {
            EXTENSIBLE_VERSION
        } else {
            TYPED_OPTIONS_VERSION
        }
    }

    /// Decodes an entry while `level` is in force. Returns `None` for a layout, variant or field of a later level that some member
    /// may be unable to read: all replicas must then decide as that one does.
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
