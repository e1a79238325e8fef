//! A cluster below the lowest format level that serves commits only the commands that form it and raise it.

use super::{Check, Committed};
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use holdfast_tables::View;
use holdfast_tables::codec::FORMAT_LEVEL_MIN;

#[derive(Default)]
pub struct ServesOnlyWhenRaised {
    /// Entries that have raised the level.
    pub raises: u64,
}

impl ServesOnlyWhenRaised {
    pub fn committed(&mut self, committed: &Committed<'_>) -> Check {
        let Some(proposal) = committed.proposal else { return Ok(()) };
        let level = View(committed.rows).format_level().expect("the state can be read");
        match &proposal.command {
            Command::FormCluster(_) => {}
            Command::RaiseFormatLevel { .. } => {
                self.raises += u64::from(committed.outcome == Some(&Outcome::Updated(true)));
            }
            command if level < FORMAT_LEVEL_MIN => {
                return Err(format!("{command:?} is committed at format level {level}"));
            }
            _ => {}
        }
        Ok(())
    }
}
