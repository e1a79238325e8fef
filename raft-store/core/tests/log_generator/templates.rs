//! Templates, their versions, and the keys that they start.

use super::Generator;
use crate::common::templates::{
    end_trial, placed, put, revocation, roll_back, start, template, try_template, with_egress,
};
use crate::common::{alarms, code, files, state_of};
use holdfast_core::command::{AlarmCommand, Command, KeySettingsCommand, Starter};
use holdfast_core::outcome::Outcome;
use holdfast_core::records::{HostRecord, Launch, StartQueue, Template};
use holdfast_types::files::code_key;
use holdfast_types::run_options::RunOptions;
use holdfast_types::{BackendStatus, KeyConfig, TerminationKind, TerminationReason};

impl Generator {
    pub fn launch(&self, files_percent: u64) -> Launch {
        let launch = if !self.since(3, files_percent) {
            let options =
                RunOptions { drain_seconds: self.since(5, 30).then_some(5), ..RunOptions::default() };
            Launch::new(serde_json::json!({"image": "i"}), options)
        } else if self.since(4, 15) {
            files::excluding()
        } else {
            files::executable(self.pick(&["resume", "resume", "wait"]))
        };
        let launch = if self.since(5, 8) { with_egress(&launch, "none") } else { launch };
        launch.for_level(self.level)
    }

    fn template_name(&self) -> String {
        if self.chance(85) { self.hot.1.clone() } else { self.word(&["t", "u", "v"]) }
    }

    pub fn template(&self, name: &str) -> Template {
        let code = self.view().files(&code_key("t")).unwrap().and_then(|it| it.head);
        let launch = match code {
            Some(save) if name == "t" && self.chance(30) => code::launch(save.id),
            _ if self.since(5, 2) => code::launch("1-1-1".parse().unwrap()),
            _ => self.launch(if name == "t" { 100 } else { 25 }),
        };
        Template {
            launch,
            lifetime_limit_seconds: self.chance(10).then_some(60),
            max_idle_seconds: self.chance(30).then_some(20),
            ttl_ms: self.ttl_ms(),
            key_domain: self.maybe(20, &["keys.test"]),
            namespaces: self.since(3, 10).then(|| vec!["a".to_owned()]),
            allows_checkpoints: self.since(4, 60),
            key_env: self.since(4, 60).then(|| "PLAN".to_owned()).into_iter().collect(),
            allows_hosts: self.since(4, 60),
            ..template()
        }
    }

    /// Returns the backend that holds the key afterwards.
    pub fn start_key(&mut self, key: &KeyConfig, name: &str, by: Starter) -> Option<String> {
        if self.view().template(name).unwrap().is_none() && self.chance(90) {
            self.run(put(name, self.template(name)));
        }
        let mut candidates = self.candidates();
        let home = self.view().files(key).unwrap().and_then(|it| it.home).filter(|_| self.chance(80));
        if let Some((id, _)) = home.and_then(|home| self.view().home_drone(&home).unwrap()) {
            candidates = vec![id];
        }
        let trial =
            self.view().trial_for(key, name).unwrap().map(|(version, _)| version).filter(|_| self.chance(85));
        let memory_bytes = if self.since(3, 20) { 1 << 28 } else { 0 };
        self.request(placed(
            start(key.clone(), name, by, &self.fresh("b"), &candidates),
            memory_bytes,
            trial,
        ));
        Some(self.view().key(&key.namespace, &key.name).unwrap()?.backend_id()?.to_owned())
    }

    pub fn start(&mut self) -> Option<Outcome> {
        let by = match self.below(10) {
            0 => Starter::Leader,
            1..=3 => Starter::Url {
                user: self.maybe(60, &["user0", "user1"]),
                issuer: self.maybe(60, &["token0", "token1"]),
                issued_index: self.index.saturating_sub(self.pick(&[0, 50, 2_000])),
                expires_at_ms: self.now_ms + self.pick(&[0, 9_000, 9_000, 9_000, 9_000]),
            },
            _ => Starter::Connect { is_generated: false },
        };
        let id = self.start_key(&self.key(), &self.template_name(), by)?;
        if self.chance(25) { self.end(&id, 1) } else { self.open(&id) }
    }

    /// Starts what the leader would, and lets some of it run to its end.
    fn start_due(&mut self, queue: StartQueue) -> Option<Outcome> {
        let name = self.any(&self.view().awaited_templates(queue).unwrap())?;
        let version = self.view().template(&name).unwrap()?.version;
        let key = self.any(&self.view().due_keys(queue, &name, version, self.now_ms, 9).unwrap())?;
        let id = self.start_key(&key, &name, Starter::Leader)?;
        self.open(&id);
        self.report(&id, state_of(BackendStatus::Ready));
        if self.chance(30) {
            self.alarm_by_holder(&id);
        }
        if self.chance(70) { self.end(&id, self.pick(&[0, 0, 1])) } else { None }
    }

    /// Tries a version on one key, as `holdfast deploy` does.
    pub fn deploy(&mut self) -> Option<Outcome> {
        let (key, name) = self.hot.clone();
        let connect = Starter::Connect { is_generated: false };
        let old = self.start_key(&key, &name, connect.clone())?;
        self.open(&old);
        self.report(&old, state_of(BackendStatus::Ready));
        let only = self.chance(50).then(|| key.clone());
        self.run(try_template(&name, self.template(&name), only, self.pick(&[0, 2_000])));
        self.run(Command::Terminate {
            backend_id: old.clone(),
            kind: TerminationKind::Soft,
            reason: TerminationReason::External,
        });
        self.end(&old, 0);
        if self.chance(85) {
            self.commit(&key, true);
        }
        let new = self.start_key(&key, &name, connect)?;
        self.open(&new);
        if self.chance(50) {
            self.report(&new, state_of(BackendStatus::Ready));
            self.now_ms += 2_000;
            let version = self.view().trial(&name).unwrap()?.version;
            return self.run(end_trial(&name, version, self.chance(80)));
        }
        self.end(&new, 1);
        self.commit(&key, true);
        self.undo()
    }

    pub fn template_step(&mut self) -> Option<Outcome> {
        let name = self.template_name();
        let key = self.key();
        self.request(match self.below(24) {
            0 | 1 => put(&name, self.template(&name)),
            2 => Command::DeleteTemplate { name },
            3 | 4 => Command::Keep { key, template: self.chance(45).then_some(name) },
            5 | 6 => {
                let issuer = self.maybe(50, &["token0", "token1"]).filter(|_| self.level >= 3);
                revocation(
                    &key,
                    self.maybe(50, &["user0", "user1"]).as_deref(),
                    issuer.as_deref(),
                    self.since(3, 30),
                )
            }
            7 => try_template(&name, self.template(&name), self.chance(30).then_some(key), 5_000),
            8 => end_trial(&name, self.nearly(self.view().trial(&name).unwrap()?.version), self.chance(60)),
            9 | 10 => {
                let from = self.view().template(&name).unwrap()?.version;
                let to = self.any(&self.view().template_versions(&name).unwrap())?.0;
                roll_back(&name, self.nearly(from), self.nearly(to), self.chance(50).then_some("failed"))
            }
            11..=13 => return self.start_due(StartQueue::Kept),
            14..=16 => self.key_settings(),
            _ => return self.start(),
        })
    }

    pub fn key_settings(&self) -> Command {
        let key = self.key();
        let KeyConfig { namespace, name, .. } = key.clone();
        let host = self.name("h", 4) + ".test";
        Command::KeySettings(Box::new(match self.below(9) {
            0..=2 => {
                let value =
                    if self.chance(8) { Some("x".repeat(17_000)) } else { self.maybe(70, &["1", "2"]) };
                KeySettingsCommand::ChangeEnv {
                    namespace,
                    name,
                    changes: [(self.word(&["PLAN", "OTHER"]), value)].into(),
                }
            }
            3..=5 => {
                let record = HostRecord { key, template: self.template_name(), is_public: self.chance(50) };
                KeySettingsCommand::AddHost { host, record }
            }
            6 | 7 => {
                let KeyConfig { namespace, name, .. } =
                    self.view().host(&host).unwrap().map_or(key, |it| it.key);
                KeySettingsCommand::RemoveHost { host, namespace, name }
            }
            _ => KeySettingsCommand::Delete { namespace, name, is_last: self.chance(50) },
        }))
    }

    fn alarm_by_holder(&mut self, id: &str) -> Option<Outcome> {
        let backend = self.view().backend(id).unwrap()?;
        let at_ms = self.chance(75).then(|| self.wall_ms() + self.pick(&[0, 3_000, 60_000]));
        let sequence = if self.chance(8) { 1 } else { self.index };
        self.run(alarms::by_holder(backend.drone.id, id, self.nearly(backend.token), sequence, at_ms))
    }

    pub fn alarm_step(&mut self) -> Option<Outcome> {
        let key = self.key();
        let KeyConfig { namespace, name, .. } = key.clone();
        self.run(Command::Alarm(match self.below(16) {
            0..=2 => {
                let at_ms = self.wall_ms() + self.pick(&[0, 0, 3_000, 900_000]);
                AlarmCommand::Wake { key, template: self.template_name(), at_ms }
            }
            3 => AlarmCommand::Cancel {
                namespace,
                name,
                templates: self.chance(40).then(|| vec![self.template_name()]),
            },
            4..=6 => return self.alarm_by_holder(&self.backend()?.0),
            7..=9 => AlarmCommand::Ring { wall_ms: self.wall_ms() },
            10 => {
                let index = self.view().alarm(&namespace, &name).unwrap()?.unread_since?;
                AlarmCommand::MarkRead { namespace, name, index }
            }
            11 => {
                let (key, _) = self.any(&self.view().unsaved_alarms(&[], 9).unwrap())?;
                AlarmCommand::Settle {
                    namespace: key.namespace,
                    name: key.name,
                    saved_index: self.chance(40).then_some(self.index),
                }
            }
            _ => {
                return self.start_due(self.pick(&[
                    StartQueue::Alarms,
                    StartQueue::Alarms,
                    StartQueue::Kept,
                ]));
            }
        }))
    }
}
