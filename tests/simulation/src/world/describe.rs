//! The world in words, for those who step through a run.

use super::clients::key_names;
use super::templates::template_keys;
use super::{FILES_KEYS, World};
use crate::controller::index_of;
use crate::invariants::observe;
use openraft::async_runtime::watch::WatchReceiver;

impl World {
    /// What everything stands at now, a line for each.
    pub fn describe(&self) -> Vec<String> {
        let mut lines = vec![format!("after step {}, {} ms:", self.step, self.now_ns() / super::MS)];
        for (number, host) in self.hosts.iter().enumerate() {
            let state = match (&host.running, host.controller()) {
                (None, _) => "does not run".to_owned(),
                (Some(_), None) => "starts, or waits to be named".to_owned(),
                (Some(_), Some(controller)) => {
                    let metrics = controller.raft.metrics();
                    let now = metrics.borrow_watched();
                    format!(
                        "member {}{}: {:?} of term {}, leader {:?}, log to {:?}, applied to {}, voters {:?}",
                        controller.owner.member,
                        if host.is_paused() { " (paused)" } else { "" },
                        now.state,
                        now.current_term,
                        now.current_leader,
                        now.last_log_index,
                        index_of(controller.state.applied()),
                        now.membership_config.membership().get_joint_config()
                    )
                }
            };
            lines.push(format!("  host {number}: {state}"));
        }
        for (number, machine) in self.machines.iter().enumerate() {
            let session = machine.process.as_ref().map(|drone| drone.session.map(|(number, _)| number));
            let backends: Vec<&String> = machine.guards.keys().collect();
            lines.push(format!("  machine {number}: drone {session:?}, backends {backends:?}"));
        }
        observe(|it| {
            let with_files = FILES_KEYS.into_iter().filter(|_| self.options.has_files).map(str::to_owned);
            for key in key_names().chain(template_keys()).chain(with_files) {
                lines.push(format!(
                    "  {key}: runs {:?}, held by {:?}",
                    it.exclusion.running(&key),
                    it.keys.held(&key)
                ));
            }
        });
        lines
    }
}
