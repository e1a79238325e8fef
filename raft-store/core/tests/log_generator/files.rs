//! The files of keys, their checkpoints and copies, and the code of templates.

use super::Generator;
use crate::common::code;
use crate::common::templates::put;
use holdfast_core::command::{
    CheckpointAction, CodeAction, Command, FilesAction, FilesCommand, LockToken, ReplicasCommand,
};
use holdfast_core::outcome::Outcome;
use holdfast_core::records::Template;
use holdfast_types::KeyConfig;
use holdfast_types::files::{
    CLUSTER_STORE, FilesChange, FilesRecord, Generation, ReplicaId, Save, SaveId, SaveKind, SaveProblemKind,
    code_key,
};

impl Generator {
    fn epoch(&self) -> u64 {
        self.view().files_store(&self.store).unwrap().map_or(1, |it| it.epoch)
    }

    fn record(&self, key: &KeyConfig) -> FilesRecord {
        self.view().files(key).unwrap().unwrap_or_default()
    }

    fn save(&self, token: u64, kind: SaveKind) -> Save {
        let id = SaveId { generation: Generation { epoch: self.epoch(), token }, sequence: self.index };
        Save {
            id,
            kind,
            as_of_ms: self.now_ms,
            bytes: if kind == SaveKind::Delete { 0 } else { self.below(100) },
            files: 1,
        }
    }

    fn files_at(&mut self, epoch: u64, action: FilesAction) -> Option<Outcome> {
        let is_plain = matches!(action, FilesAction::Reserve { .. }) || self.store != CLUSTER_STORE;
        let command = FilesCommand { store: self.store.clone(), epoch, action };
        if is_plain || self.chance(7) {
            return self.run(Command::Files(Box::new(command)));
        }
        let known = self.view().copies().unwrap().voters.directories;
        let copies = known.into_iter().map(|(member, directory)| ReplicaId { member, directory }).collect();
        self.run(Command::Copies(Box::new(ReplicasCommand::Confirmed { copies, command })))
    }

    fn files(&mut self, action: FilesAction) -> Option<Outcome> {
        self.files_at(self.epoch() + u64::from(self.chance(1)), action)
    }

    /// Takes the store unless this cluster has it, and awaits the drones if another cluster had it.
    pub fn own_store(&mut self) {
        if self.level < 3 || self.view().owned_files_store(&self.store).unwrap().is_some() {
            return;
        }
        if self.store == CLUSTER_STORE {
            for _ in 0..3 {
                let key = self.any_key("k");
                let save = self.record(&key).head.filter(|_| self.chance(60));
                self.files(FilesAction::Adopt { key, save, may_have_lost: self.chance(50) });
            }
        }
        let is_taken_over = self.view().files_store(&self.store).unwrap().is_some();
        let awaited =
            self.drones().into_iter().filter_map(|(_, it)| it.data_id).filter(|_| is_taken_over).collect();
        let epoch = self.view().files_stores().unwrap().iter().map(|(_, it)| it.epoch).max().unwrap_or(0) + 1;
        self.files_at(epoch, FilesAction::Own { awaited });
    }

    fn move_files(&mut self) {
        for (key, record) in self.view().files_from(&[], None, 99).unwrap() {
            if record.store != self.store {
                self.files(FilesAction::Move { key, from: record.store, head: record.head });
            }
        }
    }

    fn change_by_home(&mut self, key: &KeyConfig, change: FilesChange) -> Option<Outcome> {
        let home = self.record(key).home?;
        let (id, _) = self.view().home_drone(&home).unwrap()?;
        self.files(FilesAction::Change { key: key.clone(), drone: Some((id, home.data_id)), change })
    }

    pub fn open(&mut self, id: &str) -> Option<Outcome> {
        let backend = self.view().backend(id).unwrap()?;
        backend.start.as_ref()?.files.as_ref()?;
        let record = self.record(&backend.key);
        let data_id = backend.drone.data_id?;
        let continues = record.is_open
            && record.home.as_ref().is_some_and(|home| home.data_id == data_id)
            && self.chance(85);
        let change = FilesChange::Open { token: backend.token, head: record.head, continues };
        self.files(FilesAction::Change { key: backend.key, drone: Some((backend.drone.id, data_id)), change })
    }

    pub fn commit(&mut self, key: &KeyConfig, is_final: bool) -> Option<Outcome> {
        let record = self.record(key);
        let kind = match () {
            () if record.needs_marker => SaveKind::Resume,
            () if is_final => SaveKind::End,
            () => SaveKind::Running,
        };
        let parent = record.head_id().filter(|_| self.chance(96));
        self.change_by_home(
            key,
            FilesChange::Commit { parent, save: self.save(record.generation.token, kind) },
        )
    }

    fn replace(&mut self, key: KeyConfig, token: u64, kind: SaveKind) -> Option<Outcome> {
        let change =
            FilesChange::Replace { parent: self.record(&key).head_id(), save: self.save(token, kind) };
        self.files(FilesAction::Change { key, drone: None, change })
    }

    pub fn undo(&mut self) -> Option<Outcome> {
        let due = self.any(&self.view().due_undos(self.now_ms).unwrap()).filter(|_| self.chance(70))?;
        self.replace(due.key, due.token, SaveKind::Restore)
    }

    fn reserve(&mut self, key: KeyConfig) -> Option<Outcome> {
        let Outcome::Locked { token, .. } = self.files(FilesAction::Reserve { key: key.clone() })? else {
            return None;
        };
        if self.since(4, 40) {
            let save = self.save(token, SaveKind::Import);
            let action = CheckpointAction::Fork {
                parent: self.record(&key).head_id(),
                save,
                template: self.maybe(50, &["t"]),
            };
            self.files(FilesAction::Checkpoint { key: key.clone(), action });
        } else {
            self.replace(
                key.clone(),
                token,
                self.pick(&[SaveKind::Restore, SaveKind::Import, SaveKind::Delete]),
            );
        }
        self.run(Command::Unlock(LockToken { namespace: key.namespace, name: key.name, token }))
    }

    fn upload_code(&mut self) -> Option<Outcome> {
        let action = |action| FilesAction::Code { template: "t".to_owned(), action };
        if self.chance(35) {
            return self.files(action(CodeAction::Release));
        }
        self.files(action(CodeAction::Begin));
        let token = self.record(&code_key("t")).checkpoints.pause?.token;
        let save = code::save(self.save(self.nearly(token), SaveKind::Import).id);
        self.files(action(CodeAction::Commit(save)));
        if self.chance(50) {
            return None;
        }
        self.run(put("t", Template { launch: code::launch(save.id), ..self.template("t") }));
        self.start()
    }

    pub fn files_step(&mut self) -> Option<Outcome> {
        let known = self.any(&self.view().files_from(&[], None, 99).unwrap()).map(|(key, _)| key);
        let key = known.filter(|it| *it != code_key("t") && self.chance(50)).unwrap_or_else(|| self.key());
        let record = self.record(&key);
        let generation = record.generation;
        let change = match self.below(32) {
            0..=4 => {
                let id = self.start_key(&key, "t", crate::common::templates::CONNECT)?;
                return self.open(&id);
            }
            5..=7 => return self.commit(&key, false),
            8..=10 => {
                let held = self.view().key(&key.namespace, &key.name).unwrap();
                if let Some(id) = held.as_ref().and_then(|it| it.backend_id()) {
                    self.end(id, 0);
                }
                return self.commit(&key, true);
            }
            11 | 12 => return self.reserve(key),
            13..=17 => {
                let token = record.checkpoints.pause.map_or(0, |it| it.token);
                let action = self.pick(&[
                    CheckpointAction::Name(self.name("c", 3)),
                    CheckpointAction::Name(self.name("c", 3)),
                    CheckpointAction::Forget(self.name("c", 3)),
                    CheckpointAction::Pause,
                    CheckpointAction::RenewPause(token),
                    CheckpointAction::EndPause(token),
                    CheckpointAction::KeepHead,
                ]);
                return self.files(FilesAction::Checkpoint { key, action });
            }
            18 | 19 if self.level >= 5 => return self.upload_code(),
            20 => {
                let data_id = self.drone()?.1.data_id?;
                let awaits = self.chance(10);
                return self.files(if awaits {
                    FilesAction::Own { awaited: vec![data_id] }
                } else {
                    FilesAction::Listed { data_id }
                });
            }
            21 if self.since(4, 12) => {
                self.store = if self.store == CLUSTER_STORE || self.chance(20) {
                    self.fresh("store")
                } else {
                    CLUSTER_STORE.to_owned()
                };
                self.own_store();
                for (drone_id, drone) in self.drones().into_iter().filter(|(_, it)| !it.is_plane()) {
                    self.run(Command::DroneCondition {
                        drone_id,
                        session: drone.session.id,
                        condition: self.condition(),
                    });
                }
                self.move_files();
                return None;
            }
            22 if self.level >= 4 => {
                self.move_files();
                return None;
            }
            23 => FilesChange::Reopen { head: record.head },
            24 | 25 => {
                let kind = self.pick(&[
                    SaveProblemKind::Failing,
                    SaveProblemKind::TooLarge,
                    SaveProblemKind::Missing,
                ]);
                let kind = if self.since(4, 25) { SaveProblemKind::Pending } else { kind };
                FilesChange::SaveProblem { generation, kind, message: "cause".to_owned() }
            }
            26 if self.chance(30) => FilesChange::Damaged { head: record.head_id()? },
            27 => FilesChange::Collected {
                anchor: record.head_id()?,
                again_in_ms: self.chance(50).then_some(9_000),
            },
            28 => FilesChange::Rebooted { generation, head: record.head_id() },
            29 => FilesChange::Unchanged { generation, head: record.head_id()? },
            _ => return self.undo(),
        };
        self.change_by_home(&key, change)
    }
}
