//! Names of saves, the pause around a restore, and the commit of a fork.

use crate::common::files::{STORE, command, condition, executable, newer_condition};
use crate::common::fleet::{BOTH, Fleet};
use crate::common::old_layouts::launch_at;
use crate::common::templates::{keep, put, template};
use crate::common::{key, key_named};
use holdfast_keys::{KeyReads, LockToken};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::files::{
    ASKED_SAVE_KEPT_MS, ASKED_SAVES_MAX, CheckpointAction, FileReads, FilesAction, RESTORE_PAUSE_MS,
};
use holdfast_state::log::Command;
use holdfast_state::templates::Template;
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_types::files::{
    CHECKPOINTS_MAX, FilesChange, FilesRecord, Generation, Save, SaveFormat, SaveId, SaveKind, Verdict,
};
use holdfast_types::{DroneCondition, DroneId};

/// The key `k` runs the template `t`, and has one save.
struct FleetWithSave {
    fleet: Fleet,
    backend: String,
}

pub fn save(token: u64, sequence: u64, kind: SaveKind) -> Save {
    let id = SaveId { generation: Generation { epoch: 1, token }, sequence };
    Save { id, kind, as_of_ms: 1, bytes: 1, files: 1 }
}

fn name(name: &str) -> CheckpointAction {
    CheckpointAction::Name(name.to_owned())
}

impl FleetWithSave {
    fn with(level: u32, drones: &DroneCondition) -> Self {
        let mut fleet = Fleet::at_level(level);
        for &id in BOTH {
            fleet.set_condition(id, drones.clone());
        }
        fleet.apply(command(STORE, 1, FilesAction::Own { awaited: Vec::new() }));
        fleet.apply(put("t", Template { launch: launch_at(&executable("resume"), level), ..template() }));
        let backend = fleet.start("k", BOTH).unwrap();
        let token = fleet.backend(&backend).token;
        let mut site = Self { fleet, backend: backend.clone() };
        assert_eq!(
            site.change(FilesChange::Open { token: token.0, head: None, continues: false }),
            Verdict::Done
        );
        site.fleet.ready(&backend);
        site.commit(1, SaveKind::Running);
        site
    }

    fn new() -> Self {
        Self::with(FORMAT_LEVEL_MAX, &newer_condition(STORE))
    }

    fn record(&self, of: &str) -> FilesRecord {
        self.fleet.replica.view().files(&key(of, "")).unwrap().unwrap_or_default()
    }

    fn change(&mut self, change: FilesChange) -> Verdict {
        let drone_id = self.fleet.drone_of(&self.backend);
        let drone = self.fleet.drone(drone_id).data_id.map(|data_id| (DroneId(drone_id), data_id));
        match self.fleet.apply(command(STORE, 1, FilesAction::Change { key: key("k", ""), drone, change })) {
            Outcome::Files(verdict, _) => verdict,
            other => panic!("{other:?}"),
        }
    }

    fn commit(&mut self, sequence: u64, kind: SaveKind) -> Save {
        let save = save(self.fleet.backend(&self.backend).token.0, sequence, kind);
        let parent = self.record("k").head_id();
        assert_eq!(self.change(FilesChange::Commit { parent, save }), Verdict::Done);
        save
    }

    fn replace(&mut self, token: u64, kind: SaveKind) -> Verdict {
        let parent = self.record("k").head_id();
        self.change(FilesChange::Replace { parent, save: save(token, 1, kind) })
    }

    fn end(&mut self) {
        self.fleet.stop(&self.backend);
        self.commit(9, SaveKind::End);
    }

    fn reserve(&mut self, of: &str) -> u64 {
        match self.fleet.apply(command(STORE, 1, FilesAction::Reserve { key: key(of, "") })) {
            Outcome::Locked { token, .. } => token.0,
            other => panic!("{other:?}"),
        }
    }

    fn act(&mut self, of: &str, action: CheckpointAction) -> Result<FilesRecord, Refusal> {
        match self.fleet.apply(command(STORE, 1, FilesAction::Checkpoint { key: key(of, ""), action })) {
            Outcome::Files(Verdict::Done, record) => Ok(*record),
            Outcome::Refused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        }
    }

    fn refusal(&mut self, of: &str, action: CheckpointAction) -> String {
        self.act(of, action).unwrap_err().to_string()
    }

    fn pause(&mut self) -> u64 {
        self.act("k", CheckpointAction::Pause).unwrap().checkpoints.pause.unwrap().token
    }

    fn start_waits(&mut self) -> bool {
        matches!(self.fleet.start("k", BOTH), Err(Refusal::FilesUnavailable { is_brief: true, .. }))
    }
}

#[test]
fn a_name_stays_with_its_save_until_the_files_are_deleted() {
    let mut site = FleetWithSave::new();
    let first = site.record("k").head.unwrap();
    let named = site.act("k", name("a")).unwrap();
    assert_eq!(named.checkpoints.template.as_deref(), Some("t"));
    assert_eq!(site.act("k", name("a")), Ok(named));
    let second = site.commit(2, SaveKind::Running);
    assert!(site.refusal("k", name("a")).contains("already names"));
    for number in 1..CHECKPOINTS_MAX {
        site.act("k", name(&format!("n{number}"))).unwrap();
    }
    assert!(site.refusal("k", name("b")).contains("32 named saves"));
    site.act("k", CheckpointAction::Forget("n1".to_owned())).unwrap();
    let saves = site.act("k", name("b")).unwrap().checkpoints.saves;
    assert_eq!((saves["a"], saves["b"]), (first, second));

    site.end();
    let token = site.reserve("k");
    assert!(matches!(site.act("k", CheckpointAction::Forget("a".to_owned())), Err(Refusal::Held { .. })));
    assert_eq!(site.replace(token, SaveKind::Delete), Verdict::Done);
    assert!(site.record("k").checkpoints.saves.is_empty());
}

#[test]
fn a_name_needs_level_4_and_takes_its_key_away_from_older_drones() {
    let mut site = FleetWithSave::with(3, &condition(STORE, None));
    assert_eq!(site.act("k", name("a")), Err(Refusal::LevelTooLow));
    assert_eq!(site.record("k").checkpoints.template, None);

    let mut site = FleetWithSave::with(FORMAT_LEVEL_MAX, &condition(STORE, None));
    assert!(site.refusal("k", name("a")).contains("older than version 0.5"));
    site.end();
    assert_eq!(site.act("k", name("a")).unwrap().format, SaveFormat::V2);
}

#[test]
fn a_pause_holds_starts_back_and_restores_only_after_the_final_save() {
    let mut site = FleetWithSave::new();
    let token = site.pause();
    assert!(matches!(site.act("k", CheckpointAction::Pause), Err(Refusal::Held { .. })));
    assert_eq!(site.replace(token, SaveKind::Restore), Verdict::Fenced);
    site.fleet.stop(&site.backend);
    assert!(site.start_waits());
    assert_eq!(site.replace(token, SaveKind::Restore), Verdict::Fenced);
    site.commit(9, SaveKind::End);
    assert!(site.start_waits());
    assert_eq!(site.replace(token, SaveKind::Restore), Verdict::Done);
    assert_eq!(site.record("k").loss, None);
    site.fleet.start("k", BOTH).unwrap();
}

#[test]
fn a_pause_that_is_not_renewed_ends_and_fences_its_restore() {
    let mut site = FleetWithSave::new();
    let token = site.pause();
    site.end();
    site.fleet.advance(RESTORE_PAUSE_MS - 1);
    site.act("k", CheckpointAction::RenewPause(token)).unwrap();
    site.fleet.advance(RESTORE_PAUSE_MS - 1);
    assert!(site.start_waits());
    site.fleet.advance(1);
    assert_eq!(site.act("k", CheckpointAction::RenewPause(token)), Err(Refusal::NotHolder));
    assert_eq!(site.replace(token, SaveKind::Restore), Verdict::Fenced);
    site.fleet.start("k", BOTH).unwrap();
}

#[test]
fn a_kept_key_is_reserved_under_a_pause_from_level_6_on_and_is_due_afterwards() {
    let is_reserved = |site: &mut FleetWithSave, of: &str| {
        let outcome = site.fleet.apply(command(STORE, 1, FilesAction::Reserve { key: key(of, "") }));
        matches!(outcome, Outcome::Locked { .. })
    };
    for level in [5, 6] {
        let mut site = FleetWithSave::with(level, &newer_condition(STORE));
        site.end();
        site.fleet.apply(keep("k", Some("t")));
        assert!(!is_reserved(&mut site, "k"));
        let token = site.pause();
        assert_eq!(is_reserved(&mut site, "k"), level == 6);
        site.act("k", CheckpointAction::EndPause(token)).unwrap();
        assert_eq!(site.fleet.is_due("k"), level == 5);
        let held = site.fleet.replica.view().key(key_named("k")).unwrap();
        if let Some(held) = held {
            let lock = LockToken { namespace: String::new(), name: "k".to_owned(), token: held.token };
            site.fleet.apply(Command::Unlock(lock));
        }
        assert!(site.fleet.is_due("k"));

        site.fleet.apply(keep("without-files", Some("t")));
        assert_eq!(is_reserved(&mut site, "without-files"), level == 6);
    }
}

#[test]
fn a_fork_gets_the_template_of_its_source_and_replaces_no_files() {
    let mut site = FleetWithSave::new();
    site.end();
    let fork = |parent: Option<SaveId>, token: u64| CheckpointAction::Fork {
        parent,
        save: save(token, 1, SaveKind::Import),
        template: Some("t".to_owned()),
    };
    let token = site.reserve("twin");
    let twin = site.act("twin", fork(None, token)).unwrap();
    assert_eq!(twin.head, Some(save(token, 1, SaveKind::Import)));
    assert_eq!((twin.format, twin.checkpoints.template.as_deref()), (SaveFormat::V2, Some("t")));
    assert_eq!(site.act("twin", fork(None, token)), Ok(twin));

    let token = site.reserve("k");
    let parent = site.record("k").head_id();
    assert!(site.refusal("k", fork(parent, token)).contains("already has files"));
}

#[test]
fn the_last_saves_that_were_asked_for_are_kept_for_an_hour_beside_all_names() {
    let mut site = FleetWithSave::new();
    // All saves are as of 1 ms, but the hour counts from the request.
    site.fleet.advance(5);
    let mut asked = Vec::new();
    for sequence in 2..=ASKED_SAVES_MAX as u64 + 3 {
        asked.push(site.commit(sequence, SaveKind::Running).id);
        let kept = site.act("k", CheckpointAction::KeepHead).unwrap();
        assert_eq!(site.act("k", CheckpointAction::KeepHead), Ok(kept));
    }
    let mut kept: Vec<_> = site.record("k").checkpoints.saves.values().map(|save| save.id).collect();
    kept.sort();
    assert_eq!(kept, asked[2..]);
    for number in 0..CHECKPOINTS_MAX {
        site.act("k", name(&format!("n{number}"))).unwrap();
    }

    site.fleet.advance(ASKED_SAVE_KEPT_MS);
    site.commit(20, SaveKind::Running);
    assert_eq!(site.record("k").checkpoints.saves.len(), CHECKPOINTS_MAX + ASKED_SAVES_MAX);
    site.fleet.advance(1);
    site.commit(21, SaveKind::Running);
    let left = site.record("k").checkpoints.saves;
    assert!(left.len() == CHECKPOINTS_MAX && left.keys().all(|name| name.starts_with('n')), "{left:?}");
}
