//! The agent's metrics.

use super::Agent;
use holdfast_api::BackendStatus;
use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Load {
    pub is_connected: bool,
    /// The number of live backends, by their last reported status.
    pub backends: BTreeMap<BackendStatus, i64>,
    /// The time until the first backend would be terminated if renewals stopped.
    pub lease_left_ms: Option<i64>,
}

impl Agent {
    pub fn load(&self, now: i64) -> Load {
        let mut backends = BTreeMap::new();
        for (_, backend) in self.backends.iter().filter(|(_, backend)| backend.is_alive()) {
            let status = backend.latest.as_ref().map_or(BackendStatus::Scheduled, |state| state.status());
            *backends.entry(status).or_default() += 1;
        }
        let lease_left_ms = self.keeper.first_soft_deadline().map(|at| at.saturating_sub(now));
        Load { is_connected: self.session.is_some(), backends, lease_left_ms }
    }
}
