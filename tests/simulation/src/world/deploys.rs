//! In a run with a broken drone, the operator tries, withdraws and rolls back versions of the kept key's
//! template. In half of the runs with files, one of those keys gets versions with and without a trial, and the
//! controllers undo the first starts that never became ready.

use super::files::FILES_KEYS;
use super::registration::DRONE_CLUSTER;
use super::templates::{KEPT, key};
use super::{MS, SECOND, World};
use crate::controller::{STORE_EPOCH, files_command, files_key, launch, start_if_free};
use crate::invariants::{BROKEN_SOURCE, observe};
use crate::runtime::spawn_in;
use holdfast_api::files_record::{FilesChange, Generation, Save, SaveId, SaveKind};
use holdfast_api::{TerminationKind, TerminationReason};
use holdfast_state::files::{CheckpointAction, DueUndo, FileReads, FilesAction, UndoReads};
use holdfast_state::log::Command;
use holdfast_state::starts::Starter;
use holdfast_state::templates::{Template, TemplateReads, VersionReads, VersionState};
use holdfast_types::files::FilesConfig;
use std::time::Duration;

/// Longest pause between two actions.
const PAUSE_NS_MAX: u64 = 12 * SECOND;
/// Longest time for which a version must be ready, in milliseconds.
const WATCH_MS_MAX: u64 = 6_000;
/// The key with files that tries versions, and its template.
const TRYING_KEY: &str = FILES_KEYS[1];
const FILES_TEMPLATE: &str = "with-files";
/// Time between two polls for undos that are due.
const UNDO_POLL_NS: u64 = 500 * MS;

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
        let controller = self.hosts[host].controller()?;
        let name = observe(|it| it.starts_are_allowed.rules.kept.get(&key(KEPT).name).cloned())?;
        let versions =
            controller.state.read(|view| view.template_versions(&name)).expect("the state can be read");
        let numbers = |state: VersionState| -> Vec<u64> {
            versions.iter().filter(|(_, version)| version.state == state).map(|(number, _)| *number).collect()
        };
        let on_trial = numbers(VersionState::OnTrial);
        let released = numbers(VersionState::Released);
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
        self.restart_soon(host, &key(KEPT).name);
        let only = self.dice.chance(700).then(|| key(KEPT));
        Command::TryTemplate { name, template, key: only, watch_ms: self.dice.below(WATCH_MS_MAX) }
    }

    fn restart_soon(&mut self, host: usize, key: &str) {
        if let Some(backend_id) = observe(|it| it.exclusion.running(key).map(str::to_owned)) {
            let restart = Command::Terminate {
                backend_id,
                kind: TerminationKind::Hard,
                reason: TerminationReason::External,
            };
            self.after(SECOND, move |world| world.order(host, restart));
        }
    }

    pub(super) fn deploys_on_files(&self) -> bool {
        self.options.seed % 2 == 1
    }

    pub(super) fn try_versions_on_files(&mut self) {
        let pause_ns = self.dice.below(3 * PAUSE_NS_MAX);
        self.after(pause_ns, Self::try_versions_on_files);
        let host = self.dice.index(self.hosts.len());
        if self.heals_since.is_some() {
            return;
        }
        let Some(controller) = self.hosts[host].controller() else { return };
        let current =
            controller.state.read(|view| view.template(FILES_TEMPLATE)).expect("the state can be read");
        let versions = controller
            .state
            .read(|view| view.template_versions(FILES_TEMPLATE))
            .expect("the state can be read");
        let name = FILES_TEMPLATE.to_owned();
        let mut template = Box::new(Template {
            cluster: DRONE_CLUSTER.to_owned(),
            launch: launch(Some(FilesConfig::default().with_home(true).with_every_seconds(1))),
            ..Template::default()
        });
        let Some(current) = current else { return self.order(host, Command::PutTemplate { name, template }) };
        if self.dice.chance(600) {
            BROKEN_SOURCE.clone_into(&mut template.source_json);
        }
        let key = self.dice.chance(700).then(|| files_key(TRYING_KEY));
        let watch_ms = self.dice.below(WATCH_MS_MAX);
        let earlier = versions
            .iter()
            .find(|(number, it)| *number < current.version && it.state == VersionState::Released);
        let command = match (self.dice.below(10), earlier) {
            (0..3, _) => Command::PutTemplate { name, template },
            (3..5, Some((to, _))) => {
                Command::RollBackSparingKeys { name, from: current.version, to: *to, cause: None }
            }
            (5, _) => Command::UnpinKey { template: name, key: files_key(TRYING_KEY) },
            _ => Command::TryTemplate { name, template, key, watch_ms },
        };
        self.order(host, command);
        self.restart_soon(host, TRYING_KEY);
    }

    /// Mostly starts the trying key from its template, and returns whether it has. Otherwise the operator takes
    /// the files from the template, so that other connects compete with those starts.
    pub(super) fn starts_from_template(&mut self, host: usize, key: &str) -> bool {
        if key != TRYING_KEY || !self.deploys_on_files() {
            return false;
        }
        if self.dice.chance(150) {
            let give =
                FilesAction::Checkpoint { key: files_key(key), action: CheckpointAction::GiveTo(None) };
            self.order(host, files_command(self.options.store_url(), give));
            return false;
        }
        let Some(running) = &self.hosts[host].running else { return false };
        let Some(controller) = running.controller.clone() else { return false };
        let by = Starter::Connect { is_generated: false };
        spawn_in(running.process, async move {
            start_if_free(&controller, files_key(TRYING_KEY), FILES_TEMPLATE, by, Duration::ZERO).await;
        });
        true
    }

    /// As `controller/src/files/undo.rs`, but by any replica however stale, and without waiting for an
    /// earlier job.
    pub(super) fn undo_trials(&mut self) {
        self.after(UNDO_POLL_NS, Self::undo_trials);
        let host = self.dice.index(self.hosts.len());
        let Some(controller) = self.hosts[host].controller() else { return };
        let key = files_key(TRYING_KEY);
        let now_ms = controller.state.cluster_time_ms();
        let due = controller.state.read(|view| view.due_undo(&key, now_ms)).expect("the state can be read");
        let Some(undo) = due else { return };
        let record = controller.state.read(|view| view.files(&key)).expect("the state can be read");
        let parent = record.and_then(|record| record.head_id());
        let machine = self.dice.index(self.machines.len());
        if let (takes, true) = self.draw_store_request(machine) {
            self.after(takes.as_nanos() as u64, move |world| world.commit_undo(host, undo, parent));
        }
    }

    /// A drone has copied the save, and asks to make the copy the head.
    fn commit_undo(&mut self, host: usize, undo: DueUndo, parent: Option<SaveId>) {
        let generation = Generation { epoch: STORE_EPOCH, token: undo.token };
        let id = SaveId::next(generation, None, self.number());
        let saves = self.files.saves.entry(TRYING_KEY).or_default();
        let (source, writes) = saves[&undo.save].clone();
        let save = Save { id, kind: SaveKind::Restore, ..source };
        observe(|it| it.files_follow_their_key.uploaded(TRYING_KEY, id, &writes));
        saves.insert(id, (save, writes));
        let change = FilesChange::Replace { parent, save };
        let action = FilesAction::Change { key: undo.key, drone: None, change };
        let command = files_command(self.options.store_url(), action);
        if self.options.has_built_in_store {
            return self.commit_to_copies(host, id, command);
        }
        self.repeat_late(&command);
        self.order(host, command);
    }
}
