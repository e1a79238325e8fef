//! A trial starts from saved files, and those are restored if its backend never becomes ready.

use crate::checkpoints::save;
use crate::common::files::{STORE, command, condition, executable, launch};
use crate::common::fleet::{BOTH, Fleet, KEEP_MS};
use crate::common::key;
use crate::common::old_layouts::launch_at;
use crate::common::templates::{CONNECT, end_trial, put, start, template, try_template};
use holdfast_state::backends::{BACK_OFF_MS_MAX, BackendReads, Launch};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::files::{DueUndo, FileReads, FilesAction, TRIAL_SAVE_WAIT_MS, UNDOS_MAX, UndoReads};
use holdfast_state::log::{Command, Sweep};
use holdfast_state::starts::UNDO_WAIT_MS;
use holdfast_state::templates::Template;
use holdfast_tables::codec::{FORMAT_LEVEL_MAX, encode};
use holdfast_tables::{ReadState, Table, row_keys};
use holdfast_types::files::{FilesChange, FilesRecord, SaveId, SaveKind, SaveProblemKind, Verdict};
use holdfast_types::{DroneId, FencingToken};
use serde_json::json;

/// The template `t` has files, and a version on trial. The key `k` is free, and its last backend's files are
/// not saved yet.
struct FleetOnTrial {
    fleet: Fleet,
    old: String,
    version: u64,
}

fn raise(level: u32) -> Command {
    Command::RaiseFormatLevel { level, members: vec![1, 2, 3] }
}

fn is_brief(started: Result<String, Refusal>) -> bool {
    match started {
        Err(Refusal::FilesUnavailable { is_brief, .. }) => is_brief,
        other => panic!("{other:?}"),
    }
}

impl FleetOnTrial {
    fn with(level: u32, tried_executable: &Launch) -> Self {
        let mut fleet = Fleet::at_level(level);
        for &id in BOTH {
            fleet.set_condition(id, condition(STORE, None));
        }
        fleet.apply(command(STORE, 1, FilesAction::Own { awaited: Vec::new() }));
        fleet.apply(put("t", Template { launch: launch_at(&executable("resume"), level), ..template() }));
        let old = fleet.start("k", BOTH).unwrap();
        let tried = Template { launch: launch_at(tried_executable, level), ..template() };
        let Outcome::Stored { version, .. } = fleet.apply(try_template("t", tried, None, 10_000)) else {
            panic!("the version is not stored")
        };
        let mut site = Self { fleet, old: old.clone(), version };
        site.open(&old);
        site.fleet.ready(&old);
        site.fleet.stop(&old);
        site
    }

    fn new() -> Self {
        Self::with(FORMAT_LEVEL_MAX, &executable("resume"))
    }

    /// With a new current version in place of the trial.
    fn released(level: u32) -> Self {
        let mut site = Self::with(level, &executable("resume"));
        site.fleet.apply(put("t", Template { launch: executable("resume"), ..template() }));
        site
    }

    fn fail_saves(&mut self) {
        let generation = self.record().generation;
        let save_problem =
            FilesChange::SaveProblem { generation, kind: SaveProblemKind::Failing, message: String::new() };
        self.change(self.fleet.drone_of(&self.old), save_problem);
    }

    fn record(&self) -> FilesRecord {
        self.fleet.replica.view().files(&key("k", "")).unwrap().unwrap_or_default()
    }

    fn change(&mut self, drone_id: i32, change: FilesChange) -> Verdict {
        let drone = self.fleet.drone(drone_id).data_id.map(|data_id| (DroneId(drone_id), data_id));
        match self.fleet.apply(command(STORE, 1, FilesAction::Change { key: key("k", ""), drone, change })) {
            Outcome::Files(verdict, _) => verdict,
            other => panic!("{other:?}"),
        }
    }

    fn open(&mut self, id: &str) {
        let record = self.record();
        let token = self.fleet.backend(id).token;
        let open = FilesChange::Open { token: token.0, head: record.head, continues: record.is_open };
        assert_eq!(self.change(self.fleet.drone_of(id), open), Verdict::Done);
    }

    /// Commits the final save of a backend.
    fn close(&mut self, id: &str) -> SaveId {
        let save = save(self.fleet.backend(id).token.0, 1, SaveKind::End);
        let commit = FilesChange::Commit { parent: self.record().head_id(), save };
        assert_eq!(self.change(self.fleet.drone_of(id), commit), Verdict::Done);
        save.id
    }

    /// Returns the old backend's final save, and the trial's backend, which has the files.
    fn begin_trial(&mut self) -> (SaveId, String) {
        let before = self.close(&self.old.clone());
        let id = self.fleet.start("k", BOTH).unwrap();
        assert_eq!(self.fleet.backend(&id).template_version(), Some(self.version));
        self.open(&id);
        (before, id)
    }

    fn start_current(&mut self) -> Result<String, Refusal> {
        self.fleet.acquired(start(key("k", ""), "t", CONNECT, &self.fleet.new_name(), BOTH))
    }

    fn due(&self) -> Option<DueUndo> {
        self.fleet.replica.view().due_undos(&[], self.fleet.now_ms).unwrap().0.pop()
    }

    fn sweep(&mut self, id: &str) {
        self.fleet.advance(KEEP_MS);
        self.fleet.apply(Command::Sweep(Sweep { keys: Vec::new(), records: true }));
        assert_eq!(self.fleet.replica.view().backend(id).unwrap(), None);
    }

    fn restore(&mut self, token: u64) -> Verdict {
        let replace =
            FilesChange::Replace { parent: self.record().head_id(), save: save(token, 1, SaveKind::Restore) };
        self.change(1, replace)
    }
}

#[test]
fn a_trial_waits_for_the_final_save_and_then_gives_way_to_the_current_version() {
    let mut site = FleetOnTrial::new();
    site.fleet.advance(TRIAL_SAVE_WAIT_MS - 1);
    assert!(is_brief(site.fleet.start("k", BOTH)));
    site.fleet.advance(1);
    assert!(!is_brief(site.fleet.start("k", BOTH)));
    site.start_current().unwrap();
}

#[test]
fn a_trial_does_not_wait_for_a_home_that_cannot_save() {
    let mut site = FleetOnTrial::new();
    site.fail_saves();
    assert!(!is_brief(site.fleet.start("k", BOTH)));
}

#[test]
fn a_released_version_waits_for_the_final_save_too() {
    let mut site = FleetOnTrial::released(FORMAT_LEVEL_MAX);
    assert!(is_brief(site.start_current()));
    site.close(&site.old.clone());
    site.start_current().unwrap();
}

#[test]
fn a_released_version_starts_although_the_final_save_is_late_or_fails() {
    let mut site = FleetOnTrial::released(FORMAT_LEVEL_MAX);
    site.fleet.advance(TRIAL_SAVE_WAIT_MS - 1);
    assert!(is_brief(site.start_current()));
    site.fleet.advance(1);
    site.start_current().unwrap();

    let mut site = FleetOnTrial::released(FORMAT_LEVEL_MAX);
    site.fail_saves();
    site.start_current().unwrap();
}

#[test]
fn neither_the_same_version_nor_a_cluster_at_level_4_waits_for_the_final_save() {
    FleetOnTrial::with(FORMAT_LEVEL_MAX, &executable("resume")).start_current().unwrap();
    FleetOnTrial::released(4).start_current().unwrap();
}

#[test]
fn a_backend_that_never_became_ready_is_undone_after_its_own_final_save_and_before_any_start() {
    let mut site = FleetOnTrial::new();
    let (before, id) = site.begin_trial();
    let token = site.fleet.backend(&id).token.0 + 1;
    let undo_point = |site: &FleetOnTrial| site.fleet.replica.view().undo_point(&key("k", "")).unwrap();
    assert_eq!(undo_point(&site), Some(before));
    assert_eq!(site.restore(token), Verdict::Fenced);
    site.fleet.exit(&id, 1);
    assert_eq!(site.restore(token), Verdict::Fenced);
    site.close(&id);
    site.fleet.apply(end_trial("t", site.version, false));
    site.fleet.advance(BACK_OFF_MS_MAX);
    assert!(is_brief(site.start_current()));
    assert_eq!(site.due().map(|undo| (undo.save, undo.token)), Some((before, token)));

    assert_eq!(site.restore(token), Verdict::Done);
    assert_eq!(undo_point(&site), None);
    assert_eq!((site.due(), site.record().loss), (None, None));
    let next = site.start_current().unwrap();
    assert!(site.fleet.backend(&next).token > FencingToken(token));
}

#[test]
fn a_trial_that_has_failed_on_one_keys_files_gets_no_others_while_its_undo_is_pending() {
    let mut site = FleetOnTrial::new();
    let (_, id) = site.begin_trial();
    site.fleet.exit(&id, 1);
    let other = site.fleet.start("other", BOTH).unwrap();
    assert_ne!(site.fleet.backend(&other).template_version(), Some(site.version));
}

#[test]
fn a_backend_that_is_lost_before_it_is_ready_is_undone_without_its_final_save() {
    let mut site = FleetOnTrial::new();
    let (_, id) = site.begin_trial();
    site.fleet.lose(&id);
    site.fleet.advance(TRIAL_SAVE_WAIT_MS);
    assert_eq!(site.restore(site.due().unwrap().token), Verdict::Done);
    assert!(site.record().loss.is_some());
}

#[test]
fn an_undo_outlasts_the_record_of_its_backend_also_if_the_level_is_raised_afterwards() {
    for level in [6, FORMAT_LEVEL_MAX] {
        let mut site = FleetOnTrial::with(level, &executable("resume"));
        let (before, id) = site.begin_trial();
        site.fleet.lose(&id);
        site.sweep(&id);
        assert_eq!(site.due().is_some(), level > 6);
        site.fleet.apply(raise(FORMAT_LEVEL_MAX));
        assert!(!is_brief(site.start_current()));
        let undo = site.due().unwrap();
        assert_eq!((undo.save, site.restore(undo.token)), (before, Verdict::Done));
        site.start_current().unwrap();
    }
}

#[test]
fn no_sweep_revives_the_undo_of_a_backend_that_has_served() {
    for level in 5..=FORMAT_LEVEL_MAX {
        let mut site = FleetOnTrial::with(level, &executable("resume"));
        let (_, id) = site.begin_trial();
        site.fleet.ready(&id);
        site.fleet.stop(&id);
        site.close(&id);
        site.fleet.apply(raise(FORMAT_LEVEL_MAX));
        site.sweep(&id);
        assert_eq!((site.fleet.replica.view().format_level().unwrap(), site.due()), (FORMAT_LEVEL_MAX, None));
    }
}

#[test]
fn an_undo_is_found_behind_any_number_of_others() {
    let mut site = FleetOnTrial::new();
    let (before, id) = site.begin_trial();
    site.fleet.exit(&id, 1);
    site.close(&id);
    let undo = encode(&site.fleet.replica.view().undo(&key("k", "")).unwrap().unwrap());
    let rows = (0..UNDOS_MAX).map(|at| (Table::Undos, row_keys::pair("", &format!("a{at}"))));
    site.fleet.replica.state.commit(rows.map(|row| (row, Some(undo.clone()))).collect());
    let view = site.fleet.replica.view();
    let (_, next) = view.due_undos(&[], site.fleet.now_ms).unwrap();
    let (due, next) = view.due_undos(&next, site.fleet.now_ms).unwrap();
    assert_eq!((due[0].save, next), (before, Vec::new()));
}

#[test]
fn a_key_moves_to_another_store_only_after_its_undo() {
    let mut site = FleetOnTrial::new();
    let (_, id) = site.begin_trial();
    site.fleet.exit(&id, 1);
    site.close(&id);
    site.fleet.apply(command("other", 2, FilesAction::Own { awaited: Vec::new() }));
    let try_move = |site: &mut FleetOnTrial| {
        let action =
            FilesAction::Move { key: key("k", ""), from: STORE.to_owned(), head: site.record().head };
        site.fleet.apply(command("other", 2, action));
        site.record().store
    };
    assert_eq!(try_move(&mut site), STORE);
    site.restore(site.due().unwrap().token);
    assert_eq!(try_move(&mut site), "other");
}

#[test]
fn at_level_5_a_key_that_cannot_be_restored_starts_again_and_a_late_restore_is_refused() {
    let mut site = FleetOnTrial::with(5, &executable("resume"));
    let (_, id) = site.begin_trial();
    site.fleet.exit(&id, 1);
    site.close(&id);
    site.fleet.advance(UNDO_WAIT_MS - 1);
    assert!(is_brief(site.start_current()));
    site.fleet.advance(1);
    let token = site.due().unwrap().token;
    let next = site.start_current().unwrap();
    assert_eq!(site.restore(token), Verdict::Fenced);
    site.open(&next);
    site.fleet.stop(&next);
    site.close(&next);
    assert_eq!((site.due(), site.restore(token)), (None, Verdict::Fenced));
}

#[test]
fn the_writes_of_a_backend_that_may_have_served_stay() {
    let ready_at_once = &launch(json!({"files": {}, "ready": "none"}));
    let probed = &executable("resume");
    for (executable, is_ready, exit_code) in
        [(probed, true, 1), (probed, false, 0), (ready_at_once, false, 1)]
    {
        let mut site = FleetOnTrial::with(4, executable);
        let (_, id) = site.begin_trial();
        if is_ready {
            site.fleet.ready(&id);
        }
        site.fleet.exit(&id, exit_code);
        site.close(&id);
        let token = site.fleet.backend(&id).token.0 + 1;
        assert_eq!((site.due(), site.restore(token)), (None, Verdict::Fenced));

        // The trial was open to any key, and is now confined to the one that it may have harmed.
        let other = site.fleet.start("other", BOTH).unwrap();
        assert_ne!(site.fleet.backend(&other).template_version(), Some(site.version));
    }
}

#[test]
fn below_level_4_a_trial_neither_waits_nor_is_undone() {
    let mut site = FleetOnTrial::with(3, &executable("resume"));
    site.fleet.start("k", BOTH).unwrap();

    let mut site = FleetOnTrial::with(3, &executable("resume"));
    let (_, id) = site.begin_trial();
    site.fleet.exit(&id, 1);
    assert!(site.fleet.replica.state.scan(Table::Undos, &[], None, 1).unwrap().is_empty());
}
