//! A key's version and its files move together: the rules one by one, and in random histories.

use crate::common::files::{STORE, command, executable, launch, newer_condition};
use crate::common::fleet::{BOTH, Fleet};
use crate::common::templates::{
    CONNECT, end_trial, keep, put, roll_back, start, template, try_template, with_egress,
};
use crate::common::{acquire, key, spawn};
use holdfast_state::alarms::AlarmCommand;
use holdfast_state::backends::{ActionRecord, BACK_OFF_MS_MAX, PendingAction, Spawn};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::files::{
    ASKED_SAVES_MAX, CheckpointAction, FileReads, FilesAction, LAST_SAVE_KEPT_MS, LAST_SAVES_MAX,
    TRIAL_SAVE_WAIT_MS, UndoReads,
};
use holdfast_state::log::Command;
use holdfast_state::starts::UNDO_WAIT_MS;
use holdfast_state::templates::{
    KEYS_VERSIONS_MAX, KeyVersionReads, STRIKES_MAX, TEMPLATE_VERSIONS_MAX, Template, TemplateReads,
    VersionReads, VersionState,
};
use holdfast_tables::codec::decode;
use holdfast_tables::{HOUR_MS, ReadState, Table};
use holdfast_types::files::{
    FilesChange, FilesRecord, Generation, Save, SaveId, SaveKind, SaveProblemKind, Verdict,
};
use holdfast_types::{DroneCondition, DroneId};
use proptest::prelude::*;
use serde_json::json;
use std::collections::BTreeMap;

/// What a key's files hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Content {
    acknowledged: u32,
    is_half_migrated: bool,
}

/// The template `t` has files, and the key has served with its first version. The methods play a drone's part.
struct Customer {
    fleet: Fleet,
    name: String,
    first: u64,
    /// Of the store.
    epoch: u64,
    saves: BTreeMap<SaveId, (Save, Content)>,
}

fn with_files() -> Template {
    Template { launch: executable("resume"), ..template() }
}

impl Customer {
    fn new() -> Self {
        let mut fleet = Fleet::formed();
        for &id in BOTH {
            fleet.set_condition(id, newer_condition(STORE));
        }
        fleet.apply(command(STORE, 1, FilesAction::Own { awaited: Vec::new() }));
        let mut customer = Self { fleet, name: "k".to_owned(), first: 0, epoch: 1, saves: BTreeMap::new() };
        customer.first = customer.put();
        assert_eq!(customer.serve(), customer.first);
        customer
    }

    fn store(&mut self, command: Command) -> u64 {
        match self.fleet.apply(command) {
            Outcome::Stored { version, .. } => version,
            other => panic!("{other:?}"),
        }
    }

    fn put(&mut self) -> u64 {
        self.store(put("t", with_files()))
    }

    fn current(&self) -> u64 {
        self.fleet.replica.view().template("t").unwrap().unwrap().version
    }

    fn roll_back_sparing_keys(&mut self, to: u64) -> u64 {
        self.store(Command::RollBackSparingKeys { name: "t".into(), from: self.current(), to, cause: None })
    }

    fn unpin(&mut self) {
        self.fleet.apply(Command::UnpinKey { template: "t".into(), key: key(&self.name, "") });
    }

    /// The key's own version and whether it is ahead, if it is pinned.
    fn pin(&self) -> Option<(u64, bool)> {
        let view = self.fleet.replica.view();
        let pin = view.pin_of(&key(&self.name, "")).unwrap().map(|(_, pin)| pin);
        let mut listed = view.pinned_keys("t", &view.template("t").unwrap().unwrap(), 100).unwrap();
        listed.retain(|it| it.key.name == self.name);
        assert_eq!(listed, Vec::from_iter(pin.clone()));
        pin.map(|pin| (pin.version, pin.is_ahead))
    }

    fn record(&self) -> FilesRecord {
        self.fleet.replica.view().files(&key(&self.name, "")).unwrap().unwrap_or_default()
    }

    fn content(&self) -> Content {
        self.record().head_id().map(|head| self.saves[&head].1).unwrap_or_default()
    }

    fn change(&mut self, drone_id: Option<i32>, change: FilesChange) {
        let drone = drone_id.map(|id| (DroneId(id), self.fleet.drone(id).data_id.unwrap()));
        let action = FilesAction::Change { key: key(&self.name, ""), drone, change };
        let outcome = self.fleet.apply(command(STORE, self.epoch, action));
        assert!(matches!(outcome, Outcome::Files(Verdict::Done, _)), "{outcome:?}");
    }

    fn new_save(&mut self, token: u64, kind: SaveKind, as_of_ms: u64, content: Content) -> Save {
        let id = SaveId {
            generation: Generation { epoch: self.epoch, token },
            sequence: self.fleet.replica.index,
        };
        let save = Save { id, kind, as_of_ms, bytes: 1, files: 1 };
        self.saves.insert(id, (save, content));
        save
    }

    fn save(&mut self, id: &str, kind: SaveKind, content: Content) {
        let save = self.new_save(self.fleet.backend(id).token.0, kind, self.fleet.replica.index, content);
        let commit = FilesChange::Commit { parent: self.record().head_id(), save };
        self.change(Some(self.fleet.drone_of(id)), commit);
    }

    /// With this problem the key stays on its drone.
    fn fail_to_save(&mut self, id: &str) {
        let generation = self.record().generation;
        let problem =
            FilesChange::SaveProblem { generation, kind: SaveProblemKind::TooLarge, message: String::new() };
        self.change(Some(self.fleet.drone_of(id)), problem);
    }

    fn restore(&mut self, token: u64, source: SaveId) {
        let (source, content) = self.saves[&source];
        let save = self.new_save(token, SaveKind::Restore, source.as_of_ms, content);
        self.change(None, FilesChange::Replace { parent: self.record().head_id(), save });
    }

    fn restore_by_hand(&mut self, source: SaveId) {
        let token = self.reserve();
        self.restore(token, source);
        self.fleet.advance(HOUR_MS);
    }

    fn reserve(&mut self) -> u64 {
        let reserve = command(STORE, 1, FilesAction::Reserve { key: key(&self.name, "") });
        let Outcome::Locked { token, .. } = self.fleet.apply(reserve) else { panic!("it is not locked") };
        token.0
    }

    fn import(&mut self) {
        let token = self.reserve();
        let save = self.new_save(token, SaveKind::Import, self.fleet.replica.index, Content::default());
        self.change(None, FilesChange::Replace { parent: self.record().head_id(), save });
        self.fleet.advance(2 * TRIAL_SAVE_WAIT_MS);
    }

    /// Starts a backend without a template, which has the files when this returns.
    fn start_without_template(&mut self) -> String {
        let give =
            FilesAction::Checkpoint { key: key(&self.name, ""), action: CheckpointAction::GiveTo(None) };
        self.fleet.apply(command(STORE, self.epoch, give));
        let spawn = Spawn { launch: executable("resume"), ..spawn(&self.fleet.new_name(), BOTH) };
        let id = self.fleet.acquired(acquire(key(&self.name, ""), Some(spawn))).unwrap();
        self.open(&id);
        id
    }

    fn open(&mut self, id: &str) {
        let backend = self.fleet.backend(id);
        let record = self.record();
        let open = FilesChange::Open { token: backend.token.0, head: record.head, continues: record.is_open };
        self.change(Some(backend.drone.id.0), open);
    }

    fn undo_point(&self) -> Option<SaveId> {
        self.fleet.replica.view().undo_point(&key(&self.name, "")).unwrap()
    }

    /// Waits for the back-off and for any undo, and starts the key. Returns its backend, which has the files, and the version.
    fn start(&mut self) -> (String, u64) {
        self.fleet.advance(BACK_OFF_MS_MAX.max(TRIAL_SAVE_WAIT_MS));
        if let Some(undo) =
            self.fleet.replica.view().due_undo(&key(&self.name, ""), self.fleet.now_ms).unwrap()
        {
            self.restore(undo.token, undo.save);
        }
        let name = self.name.clone();
        let id = self.fleet.start(&name, BOTH).unwrap_or_else(|_| {
            // A trial gives way if the final save is missing.
            let command = start(key(&name, ""), "t", CONNECT, &self.fleet.new_name(), BOTH);
            self.fleet.acquired(command).unwrap()
        });
        self.open(&id);
        let version = self.fleet.backend(&id).template_version().unwrap();
        (id, version)
    }

    fn acknowledge_write(&mut self, id: &str) -> Content {
        self.fleet.ready(id);
        let content = Content { acknowledged: self.content().acknowledged + 1, ..self.content() };
        self.save(id, SaveKind::Running, content);
        content
    }

    fn finish_serving(&mut self, id: &str) {
        let content = self.acknowledge_write(id);
        self.fleet.stop(id);
        self.save(id, SaveKind::End, content);
    }

    fn finish_failing(&mut self, id: &str) {
        self.fleet.exit(id, 1);
        self.save(id, SaveKind::End, Content { is_half_migrated: true, ..self.content() });
    }

    /// Runs a backend that serves, and returns its version.
    fn serve(&mut self) -> u64 {
        let (id, version) = self.start();
        assert!(!self.content().is_half_migrated);
        self.finish_serving(&id);
        version
    }

    /// Runs a backend that fails halfway through a migration, and returns its version.
    fn fail(&mut self) -> u64 {
        let (id, version) = self.start();
        self.finish_failing(&id);
        version
    }

    /// Runs a backend whose program cannot start, and returns its version.
    fn fail_untouched(&mut self) -> u64 {
        let (id, version) = self.start();
        self.fleet.exit(&id, 1);
        self.save(&id, SaveKind::End, self.content());
        version
    }
}

#[test]
fn a_key_on_which_a_version_fails_twice_goes_back_to_its_save_and_its_version() {
    let mut k = Customer::new();
    let new = k.put();
    assert_eq!([k.fail(), k.fail(), k.serve(), k.serve()], [new, new, k.first, k.first]);
    assert_eq!((k.pin(), k.content().acknowledged), (Some((k.first, false)), 3));
    let (_, pin) = k.fleet.replica.view().pin_of(&key("k", "")).unwrap().unwrap();
    let first_failure = k.fleet.backend(&pin.setback.unwrap().backend_id.unwrap());
    assert_eq!(first_failure.never_ready(), 1);

    k.unpin();
    assert_eq!((k.serve(), k.pin()), (new, None));
    assert!(k.fleet.replica.state.scan(Table::Undos, &[], None, 1).unwrap().is_empty());
}

#[test]
fn a_key_that_is_behind_tries_the_next_version_by_itself() {
    let mut k = Customer::new();
    k.put();
    let _ = [k.fail(), k.fail(), k.serve()];
    let fix = k.put();
    assert_eq!((k.serve(), k.pin()), (fix, None));
}

#[test]
fn an_undo_leaves_a_key_with_the_copy_of_its_version_whose_original_may_be_deleted() {
    let mut k = Customer::new();
    k.put();
    k.fail();
    // The first start after a restore has an undo, whatever its version.
    let copy = k.roll_back_sparing_keys(k.first);
    assert_eq!(k.fail(), copy);
    let new = (0..TEMPLATE_VERSIONS_MAX).map(|_| k.put()).max().unwrap();
    assert_eq!([k.fail(), k.fail(), k.serve()], [new, new, copy]);
}

#[test]
fn no_fault_of_a_machine_pins_a_key() {
    let mut k = Customer::new();
    let new = k.put();
    assert_eq!([k.fail(), k.serve()], [new, new], "one failure may be that of its drone");

    let own = new;
    let new = k.put();
    assert_eq!(
        [k.fail(), k.fail(), k.fail_untouched(), k.serve()],
        [new, new, own, new],
        "both versions fail"
    );

    let new = k.put();
    for _ in 0..3 {
        let (id, _) = k.start();
        k.fleet.lose(&id);
    }
    assert_eq!(k.serve(), new, "machines are lost");

    let new = k.put();
    for &id in BOTH {
        k.fleet.set_condition(id, DroneCondition { problem: Some("full".into()), ..newer_condition(STORE) });
    }
    assert_eq!([k.fail(), k.fail(), k.fail(), k.serve()], [new; 4], "the drones report a problem");
    assert_eq!(k.pin(), None);
}

#[test]
fn without_its_final_save_a_key_starts_its_own_version() {
    let mut k = Customer::new();
    let (id, _) = k.start();
    k.acknowledge_write(&id);
    let new = k.put();
    k.fleet.stop(&id);
    assert!(matches!(k.fleet.start("k", BOTH), Err(Refusal::FilesUnavailable { is_brief: true, .. })));
    assert_eq!((k.serve(), k.pin()), (k.first, Some((k.first, false))));
    assert_eq!((k.serve(), k.pin()), (new, None));
}

#[test]
fn no_version_starts_on_files_whose_undo_is_overdue() {
    let mut k = Customer::new();
    k.put();
    k.fail();
    k.fleet.advance(UNDO_WAIT_MS);
    assert!(matches!(k.fleet.start("k", BOTH), Err(Refusal::FilesUnavailable { is_brief: false, .. })));
    k.serve();
}

#[test]
fn a_failed_first_start_is_undone_however_the_key_got_its_files() {
    let origins = ["import", "restore", "take-over", "no template"].map(|origin| ("k", origin));
    for (name, origin) in origins.into_iter().chain([("new", "import"), ("new", "no template")]) {
        let mut k = Customer::new();
        k.name = name.to_owned();
        match origin {
            "import" => k.import(),
            "restore" => k.restore_by_hand(k.record().head_id().unwrap()),
            "take-over" => {
                k.epoch = 2;
                k.fleet.apply(command(STORE, 2, FilesAction::Own { awaited: Vec::new() }));
            }
            _ => {
                let id = k.start_without_template();
                k.finish_serving(&id);
            }
        }
        let before = k.content();
        for _ in 0..3 {
            let (id, _) = k.start();
            assert_eq!(k.content(), before, "{name}: {origin}");
            k.finish_failing(&id);
            k.fleet.advance(UNDO_WAIT_MS);
            assert!(matches!(k.fleet.start(name, BOTH), Err(Refusal::FilesUnavailable { .. })), "{origin}");
        }
        k.serve();
        assert_eq!(k.record().checkpoints.ids(), [], "{name}: {origin}");
        k.fail();
        assert_eq!(k.undo_point(), None, "the version has served from these files");
    }
}

#[test]
fn a_first_start_that_may_have_served_is_not_undone() {
    for how in ["ready", "exit", "alarm", "ready at once"] {
        let mut k = Customer::new();
        if how == "ready at once" {
            k.store(put(
                "t",
                Template { launch: launch(json!({"files": {}, "ready": "none"})), ..template() },
            ));
        }
        k.import();
        let (id, _) = k.start();
        let backend = k.fleet.backend(&id);
        match how {
            "ready" => k.fleet.ready(&id),
            "alarm" => {
                let change = AlarmCommand::ByHolder {
                    drone_id: backend.drone.id,
                    backend_id: id.clone(),
                    token: backend.token,
                    sequence: 1,
                    at_ms: Some(HOUR_MS),
                };
                k.fleet.apply(Command::Alarm(change));
            }
            _ => {}
        }
        k.fleet.exit(&id, i32::from(how != "exit"));
        assert_eq!(k.fleet.replica.view().undo(&key("k", "")).unwrap(), None, "{how}");
    }
}

#[test]
fn a_first_start_waits_for_the_final_save_of_a_backend_without_a_template_and_never_undoes_its_writes() {
    let mut k = Customer::new();
    let id = k.start_without_template();
    k.acknowledge_write(&id);
    k.fleet.stop(&id);
    assert!(matches!(k.fleet.start("k", BOTH), Err(Refusal::FilesUnavailable { is_brief: true, .. })));
    k.fail();
    assert_eq!(k.undo_point(), None, "only the working copy had all writes");
}

#[test]
fn the_save_of_an_undo_is_kept_as_long_as_the_undo_waits() {
    for is_imported in [false, true] {
        let mut k = Customer::new();
        if is_imported {
            k.import();
        } else {
            k.put();
        }
        let before = k.record().head_id().unwrap();
        let (id, _) = k.start();
        k.save(&id, SaveKind::Running, Content { is_half_migrated: true, ..k.content() });
        k.fleet.exit(&id, 1);
        k.fleet.now_ms += 2 * LAST_SAVE_KEPT_MS;
        k.save(&id, SaveKind::End, k.content());
        assert_eq!((k.undo_point(), k.record().checkpoints.ids()), (Some(before), vec![before]));
    }
}

#[test]
fn only_an_operator_moves_a_key_to_an_earlier_version() {
    for way_back in ["unpin", "rollback", "restore"] {
        let mut k = Customer::new();
        let before = k.record().head_id().unwrap();
        let new = k.put();
        assert_eq!(k.serve(), new);
        let copy = k.roll_back_sparing_keys(k.first);
        assert_eq!((k.serve(), k.pin()), (new, Some((new, true))));
        match way_back {
            "unpin" => k.unpin(),
            "rollback" => _ = k.store(roll_back("t", copy, k.first, None)),
            _ => k.restore_by_hand(before),
        }
        assert_eq!((k.serve(), k.pin()), (k.current(), None), "{way_back}");
    }
}

#[test]
fn a_key_keeps_a_withdrawn_version_only_if_it_has_served() {
    let mut k = Customer::new();
    let tried = k.store(try_template("t", with_files(), None, 10_000));
    assert_eq!(k.fail(), tried);
    k.fleet.apply(end_trial("t", tried, false));
    assert_eq!((k.serve(), k.pin()), (k.first, None));

    let tried = k.store(try_template("t", with_files(), None, 10_000));
    assert_eq!((k.serve(), k.pin()), (tried, None));
    k.fleet.apply(end_trial("t", tried, false));
    assert_eq!((k.serve(), k.pin()), (tried, Some((tried, true))));
}

#[test]
fn a_lost_start_after_a_rollback_leaves_the_next_version_guarded() {
    let mut k = Customer::new();
    k.put();
    k.roll_back_sparing_keys(k.first);
    let (id, _) = k.start();
    k.fleet.lose(&id);
    k.save(&id, SaveKind::End, k.content());
    let broken = k.put();
    assert_eq!([k.fail(), k.fail()], [broken; 2]);
    assert!(k.serve() < broken);
}

#[test]
fn a_save_keeps_its_version_after_many_failed_attempts() {
    let mut k = Customer::new();
    let good = k.record().head_id().unwrap();
    k.put();
    for _ in 0..10 {
        k.unpin();
        let _ = [k.fail(), k.fail()];
    }
    assert_eq!(k.serve(), k.first);
    let versions = k.fleet.replica.view().key_versions(&key("k", "")).unwrap().unwrap();
    let period = versions.periods.iter().rfind(|period| period.from <= good.generation);
    assert_eq!(period.and_then(|period| period.version), Some(k.first));
}

#[test]
fn the_last_save_of_a_version_is_kept_for_a_day_whatever_follows_it() {
    let mut k = Customer::new();
    k.put();
    k.fail();
    let (id, _) = k.start();
    let last = k.record().head_id().unwrap();
    k.finish_serving(&id);
    assert_eq!(k.record().checkpoints.ids(), [last], "the save before the failed start is no longer needed");

    for _ in 0..=ASKED_SAVES_MAX {
        k.serve();
        let action = FilesAction::Checkpoint { key: key("k", ""), action: CheckpointAction::KeepHead };
        k.fleet.apply(command(STORE, 1, action));
    }
    k.fleet.advance(LAST_SAVE_KEPT_MS / 2);
    k.serve();
    assert!(k.record().checkpoints.ids().contains(&last));
    k.fleet.advance(LAST_SAVE_KEPT_MS / 2);
    k.serve();
    assert_eq!(k.record().checkpoints.ids(), []);
}

#[test]
fn the_last_saves_of_only_a_few_versions_are_kept() {
    let mut k = Customer::new();
    let mut last = Vec::new();
    for _ in 0..LAST_SAVES_MAX + 2 {
        last.extend(k.record().head_id());
        k.put();
        k.serve();
    }
    let mut kept = k.record().checkpoints.ids();
    kept.sort();
    assert_eq!(kept, last[2..]);
}

#[test]
fn the_last_save_of_a_version_outlasts_the_restore_of_an_older_one() {
    let mut k = Customer::new();
    let older = k.record().head_id().unwrap();
    k.serve();
    let last = k.record().head_id().unwrap();
    k.put();
    k.serve();
    k.restore_by_hand(older);
    k.serve();
    assert!(k.record().checkpoints.ids().contains(&last));
}

#[test]
fn a_save_that_is_the_last_of_two_versions_is_kept_for_the_later_one() {
    let mut k = Customer::new();
    let shared = k.record().head.unwrap();
    k.put();
    let (id, _) = k.start();
    k.fleet.ready(&id);
    k.fleet.stop(&id);
    let close = FilesChange::Unchanged { generation: k.record().generation, head: shared.id };
    k.change(Some(k.fleet.drone_of(&id)), close);
    for _ in 0..LAST_SAVES_MAX {
        k.put();
        k.serve();
    }
    assert!(k.record().checkpoints.ids().contains(&shared.id));
}

#[test]
fn a_key_is_not_listed_as_pinned_once_its_own_version_is_current_again() {
    let mut k = Customer::new();
    let new = k.store(put("t", Template { source_json: "{}".into(), ..with_files() }));
    let _ = [k.fail(), k.fail(), k.serve()];
    assert_eq!(k.pin(), Some((k.first, false)));
    k.store(roll_back("t", new, k.first, None));
    assert_eq!(k.pin(), None);
}

#[test]
fn a_version_that_is_replaced_after_only_failures_has_failed() {
    let mut k = Customer::new();
    let broken = k.put();
    assert_eq!(k.fail(), broken);
    let flaky = k.put();
    assert_eq!([k.fail(), k.serve(), k.fail_untouched()], [flaky; 3]);
    let _never_started = k.put();
    let before_trial = k.put();
    k.fail();
    let tried = k.store(try_template("t", with_files(), Some(key("k", "")), 0));
    let (id, _) = k.start();
    k.fleet.ready(&id);
    k.fleet.advance(1);
    assert_eq!(k.fleet.apply(end_trial("t", tried, true)), Outcome::Updated(true));

    let mut versions = k.fleet.replica.view().template_versions("t").unwrap();
    versions.retain(|(_, stored)| stored.state != VersionState::Released);
    assert_eq!(Vec::from_iter(versions.iter().map(|(number, _)| *number)), [before_trial, broken]);
    assert!(
        matches!(&versions[1].1.state, VersionState::Failed { cause, .. } if cause.contains("exit code 1"))
    );
}

#[test]
fn a_pinned_key_has_the_current_egress_and_namespaces() {
    let mut k = Customer::new();
    for &id in BOTH {
        k.fleet.set_condition(id, DroneCondition { isolates_backends: true, ..newer_condition(STORE) });
    }
    let closed = Template { launch: with_egress(&executable("resume"), "none"), ..template() };
    k.store(put("t", closed.clone()));
    let _ = [k.fail(), k.fail()];
    k.fleet.advance(BACK_OFF_MS_MAX);
    let undo = k.fleet.replica.view().due_undo(&key("k", ""), k.fleet.now_ms).unwrap().unwrap();
    k.restore(undo.token, undo.save);
    let id = k.fleet.start("k", BOTH).unwrap();
    assert_eq!(k.fleet.backend(&id).template_version(), Some(k.first));
    let (_, row) = k.fleet.replica.state.scan(Table::Actions, &[], None, 10).unwrap().pop().unwrap();
    let action = decode::<ActionRecord>(&row).unwrap().action;
    let PendingAction::Spawn { launch, .. } = action else { panic!("{action:?}") };
    assert_eq!(launch.options().egress, closed.launch.options().egress);
    assert!(launch.options().files.is_some());

    k.fleet.stop(&id);
    k.store(put("t", Template { namespaces: Some(vec!["other".into()]), ..closed }));
    assert!(matches!(k.fleet.start("k", BOTH), Err(Refusal::NoSuchTemplate(_))));
}

#[test]
fn a_key_backs_off_whichever_of_its_versions_fails() {
    for is_kept in [false, true] {
        let mut k = Customer::new();
        k.put();
        k.serve();
        k.roll_back_sparing_keys(k.first);
        if is_kept {
            k.fleet.apply(keep("k", Some("t")));
        }
        let _ = [k.fail_untouched(), k.fail_untouched()];
        assert!(matches!(k.fleet.start("k", BOTH), Err(Refusal::BacksOff { .. })), "{is_kept}");
    }
    let mut k = Customer::new();
    k.put();
    let _ = [k.fail(), k.fail(), k.fail_untouched()];
    assert!(matches!(k.fleet.start("k", BOTH), Err(Refusal::BacksOff { failed_starts: 3, .. })));
}

#[test]
fn the_versions_of_keys_are_kept_up_to_a_bound_and_those_of_pinned_keys_longest() {
    let mut k = Customer::new();
    k.put();
    let _ = [k.fail(), k.fail(), k.serve()];
    let mut of_sleepers = Vec::new();
    for number in 0..2 * KEYS_VERSIONS_MAX {
        k.put();
        k.name = format!("sleeper-{number}");
        of_sleepers.push(k.serve());
    }
    let kept =
        Vec::from_iter(k.fleet.replica.view().template_versions("t").unwrap().into_iter().map(|it| it.0));
    assert_eq!(kept.len(), TEMPLATE_VERSIONS_MAX + KEYS_VERSIONS_MAX);
    assert!(kept.contains(&k.first) && !kept.contains(&of_sleepers[0]));

    k.name = "sleeper-0".to_owned();
    assert_eq!([k.fail(), k.fail(), k.serve()], [k.current(); 3]);
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Put { works: bool },
    Try { works: bool },
    Withdraw,
    RollBack { to: prop::sample::Index, spares_keys: bool },
    Unpin,
    ConnectWithoutFiles,
    Run,
    RunWithoutFinalSave,
    LoseBeforeReady,
    FailByMachine,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => any::<bool>().prop_map(|works| Step::Put { works }),
        2 => any::<bool>().prop_map(|works| Step::Try { works }),
        1 => Just(Step::Withdraw),
        2 => (any::<prop::sample::Index>(), any::<bool>()).prop_map(|(to, spares_keys)| Step::RollBack { to, spares_keys }),
        1 => Just(Step::Unpin),
        1 => Just(Step::ConnectWithoutFiles),
        6 => Just(Step::Run),
        1 => Just(Step::RunWithoutFinalSave),
        1 => Just(Step::LoseBeforeReady),
        1 => Just(Step::FailByMachine),
    ]
}

/// What the test knows by itself, without reading the key's record.
struct Model {
    k: Customer,
    /// Each version's place in the order, and whether it works on the key.
    versions: BTreeMap<u64, (u64, bool)>,
    served: u64,
    may_go_back: bool,
    acknowledged: u32,
}

impl Model {
    /// Returns whether the backend has served.
    fn run(&mut self, step: Step) -> bool {
        let (id, version) = self.k.start();
        let (order, works) = self.versions[&version];
        assert_eq!(self.k.content(), Content { acknowledged: self.acknowledged, is_half_migrated: false });
        assert!(
            order >= self.versions[&self.served].0 || self.may_go_back,
            "{version} follows {}",
            self.served
        );
        match step {
            Step::LoseBeforeReady => {
                self.k.fleet.lose(&id);
                self.k.fail_to_save(&id);
            }
            _ if !works => self.k.finish_failing(&id),
            Step::FailByMachine => {
                self.k.fleet.exit(&id, 1);
                self.k.save(&id, SaveKind::End, self.k.content());
            }
            _ => {
                if matches!(step, Step::RunWithoutFinalSave) {
                    self.k.acknowledge_write(&id);
                    self.k.fleet.stop(&id);
                    self.k.fail_to_save(&id);
                } else {
                    self.k.finish_serving(&id);
                }
                self.acknowledged += 1;
                // A copy of the key's version is the same version, so serving with it uses up no permission.
                self.may_go_back &= order == self.versions[&self.served].0;
                self.served = version;
                return true;
            }
        }
        false
    }

    fn take(&mut self, step: Step) {
        let k = &mut self.k;
        match step {
            Step::Put { works } | Step::Try { works } => {
                let is_put = matches!(step, Step::Put { .. });
                let version =
                    if is_put { k.put() } else { k.store(try_template("t", with_files(), None, 10_000)) };
                self.versions.insert(version, (version, works));
            }
            Step::Withdraw => {
                let trial = k.fleet.replica.view().trial("t").unwrap();
                k.fleet.apply(end_trial("t", trial.map_or(0, |trial| trial.version), false));
            }
            Step::RollBack { to, spares_keys } => {
                let (to, _) = *to.get(&k.fleet.replica.view().template_versions("t").unwrap());
                let (order, works) = self.versions[&to];
                let version = match spares_keys {
                    true => k.roll_back_sparing_keys(to),
                    false => k.store(roll_back("t", k.current(), to, None)),
                };
                self.versions.insert(version, (if spares_keys { order } else { version }, works));
            }
            Step::ConnectWithoutFiles => {
                k.fleet.advance(BACK_OFF_MS_MAX);
                assert_eq!(k.fleet.connect(&k.name, BOTH), Err(Refusal::FilesNotAsked));
            }
            Step::Unpin => {
                k.unpin();
                self.may_go_back = true;
            }
            _ => _ = self.run(step),
        }
        self.k.pin();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_history_leaves_a_key_down_on_damaged_files_or_on_an_earlier_version(steps in prop::collection::vec(step(), 40)) {
        let k = Customer::new();
        let first = k.first;
        let mut model = Model { k, versions: [(first, (first, true))].into(), served: first, may_go_back: false, acknowledged: 1 };
        steps.into_iter().for_each(|step| model.take(step));
        // A version on trial and the current one take turns, and their failures may count half.
        prop_assert!((0..3 * STRIKES_MAX).any(|_| model.run(Step::Run)));
    }
}
