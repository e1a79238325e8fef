//! Intentions survive every restart: a drone acknowledges the order to end a backend only when the order is on its disk or
//! carried out. The backend is not started afterwards.

use holdfast_api::TerminationKind;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct IntentionsSurvive {
    /// By machine and action id: the backend that is to end, and how.
    ordered: BTreeMap<(usize, String), (String, TerminationKind)>,
    /// Backends whose end was acknowledged.
    promised: BTreeSet<String>,
}

impl IntentionsSurvive {
    pub fn ordered(&mut self, machine: usize, action_id: &str, backend: &str, kind: TerminationKind) {
        self.ordered.insert((machine, action_id.to_owned()), (backend.to_owned(), kind));
    }

    /// `would_continue` tells whether the next drone on this machine would adopt a backend without knowing of such an end.
    pub fn acknowledged(
        &mut self,
        machine: usize,
        action_id: &str,
        would_continue: impl FnOnce(&str, TerminationKind) -> bool,
    ) -> Result<(), String> {
        let Some((backend, kind)) = self.ordered.remove(&(machine, action_id.to_owned())) else {
            return Ok(());
        };
        if would_continue(&backend, kind) {
            return Err(format!("the end of {backend} ({kind:?}) is acknowledged, and not on the disk"));
        }
        self.promised.insert(backend);
        Ok(())
    }

    pub fn started(&self, backend: &str) -> Result<(), String> {
        if self.promised.contains(backend) {
            return Err(format!("{backend} was started after its end was acknowledged"));
        }
        Ok(())
    }
}
