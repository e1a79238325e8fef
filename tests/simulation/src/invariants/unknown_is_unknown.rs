//! Invariant 8. An unknown outcome is reported as unknown: what a controller calls certainly not done never takes effect,
//! and what it calls done has taken effect. An acquisition is known by the id of its backend, and each attempt has another.

use holdfast_state::log::{Command, Proposal};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct UnknownIsUnknown {
    /// Backends whose acquisition took effect.
    done: BTreeSet<String>,
    /// Backends whose acquisition was said to be certainly not done.
    refused: BTreeSet<String>,
}

impl UnknownIsUnknown {
    pub fn committed(&mut self, proposal: Option<&Proposal>) -> Result<(), String> {
        let backend = proposal.and_then(|proposal| match &proposal.command {
            Command::Start(start) => Some(&start.backend_id),
            Command::Acquire(acquire) => Some(&acquire.spawn.as_ref()?.backend_id),
            _ => None,
        });
        let Some(backend) = backend else { return Ok(()) };
        self.done.insert(backend.clone());
        if self.refused.contains(backend) {
            return Err(format!("the acquisition of {backend} took effect, and was called not done"));
        }
        Ok(())
    }

    /// A proposer was told that nothing was done.
    pub fn refused(&mut self, backend: &str) -> Result<(), String> {
        if self.done.contains(backend) {
            return Err(format!("the acquisition of {backend} is called not done, and took effect"));
        }
        self.refused.insert(backend.to_owned());
        Ok(())
    }

    /// A proposer was told that this was done.
    pub fn answered(&self, backend: &str) -> Result<(), String> {
        let is_done = self.done.contains(backend);
        if is_done {
            Ok(())
        } else {
            Err(format!("the acquisition of {backend} is called done, and was not"))
        }
    }
}
