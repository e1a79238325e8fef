//! In a run with a broken drone, the operator tries, withdraws and rolls back versions of the kept key's template.

use super::templates::{KEPT, key};
use super::{SECOND, World};
use crate::invariants::{BROKEN_SOURCE, observe};
use holdfast_api::{TerminationKind, TerminationReason};
use holdfast_core::codec::FORMAT_LEVEL_VERSIONS;
use holdfast_core::command::Command;
use holdfast_core::records::VersionState;

/// Longest pause between two actions.
const PAUSE_NS_MAX: u64 = 12 * SECOND;
/// Longest time for which a version must be ready, in milliseconds.
const WATCH_MS_MAX: u64 = 6_000;

impl World {
    pub(super) fn deploy_versions(&mut self) {
        // Restarts of the kept key would delay the healing.
        if self.heals_since.is_none() {
            self.deploy();
        }
        let pause_ns = self.dice.below(PAUSE_NS_MAX);
        self.after(pause_ns, Self::deploy_versions);
    }

    /// Acts on what one replica has, however stale.
    fn deploy(&mut self) -> Option<()> {
        let host = self.dice.index(self.hosts.len());
        let controller =
            self.hosts[host].controller().filter(|it| it.format_level() >= FORMAT_LEVEL_VERSIONS)?;
        let name = observe(|it| it.starts_are_allowed.rules.kept.get(&key(KEPT).name).cloned())?;
        let versions =
            controller.state.read(|view| view.template_versions(&name)).expect("the state can be read");
        let numbers = |state: VersionState| -> Vec<u64> {
            versions.iter().filter(|(_, version)| version.state == state).map(|(number, _)| *number).collect()
        };
        let (on_trial, released) = (numbers(VersionState::OnTrial), numbers(VersionState::Released));
        let command = match (on_trial.first(), self.dice.below(10)) {
            // A release is refused unless the version has passed.
            (Some(&version), roll @ 0..2) => Command::EndTrial { name, version, releases: roll == 0 },
            (Some(_), 2..9) => return None,
            (None, 0..3) => {
                let (&from, earlier) = released.split_first()?;
                let to = self.dice.pick(earlier)?;
                Command::RollBack {
                    name,
                    from,
                    to,
                    cause: self.dice.chance(500).then(|| "it is slow".to_owned()),
                }
            }
            _ => self.try_version(host, name),
        };
        self.order(host, command);
        Some(())
    }

    /// Returns the command that begins a trial, and restarts the kept key soon afterwards.
    fn try_version(&mut self, host: usize, name: String) -> Command {
        let mut template = Box::new(self.draw_template());
        if self.dice.chance(400) {
            BROKEN_SOURCE.clone_into(&mut template.source_json);
        }
        if let Some(backend_id) = observe(|it| it.exclusion.running(&key(KEPT).name).map(str::to_owned)) {
            let restart = Command::Terminate {
                backend_id,
                kind: TerminationKind::Hard,
                reason: TerminationReason::External,
            };
            self.after(SECOND, move |world| world.order(host, restart));
        }
        let only = self.dice.chance(700).then(|| key(KEPT));
        Command::TryTemplate { name, template, key: only, watch_ms: self.dice.below(WATCH_MS_MAX) }
    }
}
