//! An operator changes variables and host names, deletes keys, and names, keeps and pauses the saves of the
//! keys with files.
//!
//! Only keys that never run get host names and are deleted: the invariants do not know that a deletion ends a
//! backend.

use super::files::FILES_KEYS;
use super::registration::DRONE_CLUSTER;
use super::{SECOND, World};
use crate::controller::{files_command, files_key, propose};
use crate::invariants::observe;
use crate::runtime::spawn_in;
use holdfast_state::entry::Outcome;
use holdfast_state::files::{CheckpointAction, FilesAction};
use holdfast_state::hosts::HostRecord;
use holdfast_state::key_settings::KeySettingsCommand;
use holdfast_state::log::Command;
use holdfast_state::templates::Template;
use std::time::Duration;

const TEMPLATE: &str = "hosted";
/// Longest pause between two commands.
const PAUSE_NS_MAX: u64 = 4 * SECOND;
/// How long a proposal may look for a leader.
const DEADLINE: Duration = Duration::from_secs(2);

impl World {
    fn draw_settings_command(&mut self) -> (&'static str, Command) {
        if !observe(|it| it.starts_are_allowed.rules.templates.contains_key(TEMPLATE)) {
            let template = Box::new(Template { cluster: DRONE_CLUSTER.to_owned(), ..Template::default() });
            return ("template", Command::PutTemplate { name: TEMPLATE.to_owned(), template });
        }
        let namespace = String::new();
        let name = format!("hosted-{}", self.dice.below(2));
        let word = format!("w{}", self.dice.below(4));
        let with_files = FILES_KEYS[self.dice.index(FILES_KEYS.len())];
        let store = self.options.store_url();
        let settings = |command| Command::KeySettings(Box::new(command));
        let checkpoint =
            |action| files_command(store, FilesAction::Checkpoint { key: files_key(with_files), action });
        match self.dice.below(20) {
            0..4 => {
                let name = if self.dice.chance(500) { name } else { with_files.to_owned() };
                let changes = [(word, self.dice.chance(700).then(|| "value".to_owned()))].into();
                ("variables", settings(KeySettingsCommand::ChangeEnv { namespace, name, changes }))
            }
            4..8 => {
                let record =
                    HostRecord { key: files_key(&name), template: TEMPLATE.to_owned(), is_public: true };
                ("host", settings(KeySettingsCommand::AddHost { host: format!("{word}.test"), record }))
            }
            8..10 => ("first step", settings(KeySettingsCommand::Delete { namespace, name, is_last: false })),
            10..12 => ("last step", settings(KeySettingsCommand::Delete { namespace, name, is_last: true })),
            12..15 => ("name", checkpoint(CheckpointAction::Name(word))),
            15..19 => ("keep", checkpoint(CheckpointAction::KeepHead)),
            _ => ("pause", checkpoint(CheckpointAction::Pause)),
        }
    }

    pub(super) fn use_key_settings(&mut self) {
        let (kind, command) = self.draw_settings_command();
        let host = self.dice.index(self.hosts.len());
        let running = self.hosts[host].running.as_ref();
        let reached = running.and_then(|running| Some((running.process, running.controller.clone()?)));
        if self.heals_since.is_none()
            && let Some((process, controller)) = reached
        {
            self.note(|| format!("the operator proposes {command:?}"));
            spawn_in(process, async move {
                let answer = propose(&controller, command, DEADLINE).await;
                if answer.is_ok_and(|answer| !matches!(answer.outcome, Outcome::Refused(_))) {
                    observe(|it| _ = it.settings_applied.insert(kind));
                }
            });
        }
        let pause_ns = self.dice.below(PAUSE_NS_MAX);
        self.after(pause_ns, Self::use_key_settings);
    }
}
