//! The layouts in which a proposal is encoded.

use super::command::{Command, Proposal};
use super::released::{RELEASED_VERSION, read_released, write_form_cluster};
use holdfast_tables::StateError;
use holdfast_tables::codec::{Format, decode, newer, read_body, write_body, write_version};
use holdfast_tables::old_levels::{FORMAT_LEVEL_EXTENSIBLE, FORMAT_LEVEL_TYPED_OPTIONS};

/// The version byte of a proposal from [`FORMAT_LEVEL_EXTENSIBLE`] on.
const EXTENSIBLE_VERSION: u8 = 2;
/// The version for a [`crate::backends::Launch`] of [`FORMAT_LEVEL_TYPED_OPTIONS`], which is refused unread below that level.
const TYPED_OPTIONS_VERSION: u8 = 3;

impl Format for Proposal {
    /// Levels 1 and 2 refuse all layouts but the first. Only two commands are proposed there: a new cluster is formed at level 1, and an
    /// old one raises itself. Any other command is written in a later layout, so that `apply` refuses it.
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
