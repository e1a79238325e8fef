//! The built-in store: directories on record, confirmed saves, the log of required saves, take-overs and
//! moves.

use crate::codec::commands_of_copies;
use crate::common::files::{STORE, command, condition, executable};
use crate::common::fleet::{BOTH, Fleet};
use crate::common::key;
use crate::common::templates::{put, template};
use crate::files_commands::disown_stores;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::files::{
    ACCEPTED_LOSS_MS, BACKUP_TARGETS_MAX, BackupChange, BackupReads, CopyReads, FileReads, FilesAction,
    FilesCommand, FilesStoreRecord, ReplicasCommand, ReplicasRecord, RequiredSave,
};
use holdfast_state::log::Command;
use holdfast_state::templates::Template;
use holdfast_tables::Table;
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_types::DroneId;
use holdfast_types::files::{
    CLUSTER_STORE, FilesChange, FilesRecord, Generation, HomeState, ReplicaId, Save, SaveId, SaveKind,
    SaveProblemKind, Verdict,
};

const MAJORITY: &[ReplicaId] = &[copy(1), copy(2)];

/// Member `n` begins with the directory `10 * n`.
const fn copy(member: u64) -> ReplicaId {
    ReplicaId { member, directory: 10 * member }
}

fn copies(command: ReplicasCommand) -> Command {
    Command::Copies(Box::new(command))
}

fn directory(member: u64, directory: Option<u64>) -> Command {
    copies(ReplicasCommand::Directory { member, directory, voters: vec![vec![1, 2, 3]] })
}

fn final_save(generation: Generation) -> Save {
    let id = SaveId { generation, sequence: 5 };
    Save { id, kind: SaveKind::End, as_of_ms: 1, bytes: 100, files: 1 }
}

/// Another save of the same backend.
fn with_sequence(save: Save, sequence: u64) -> Save {
    Save { id: SaveId { sequence, ..save.id }, bytes: sequence, ..save }
}

fn verdict(outcome: Outcome) -> Verdict {
    match outcome {
        Outcome::Files(verdict, _) => verdict,
        other => panic!("{other:?}"),
    }
}

/// Three voters with directories, and a template with files that starts on drone 1.
struct FleetWithCopies {
    fleet: Fleet,
    /// The store that commands name, and its epoch.
    store: &'static str,
    epoch: u64,
}

impl FleetWithCopies {
    fn new(store: &'static str) -> Self {
        Self::at_level(store, FORMAT_LEVEL_MAX)
    }

    fn at_level(store: &'static str, level: u32) -> Self {
        let mut fleet = Fleet::at_level(level);
        fleet.replica.members(1, &[1, 2, 3]);
        for member in 1..=3 {
            fleet.apply(directory(member, Some(copy(member).directory)));
        }
        fleet.apply(put("t", Template { launch: executable("resume"), ..template() }));
        let mut site = Self { fleet, store, epoch: 1 };
        site.own(store, 1);
        site
    }

    /// The cluster and its drones use this store from now on.
    fn own(&mut self, store: &'static str, epoch: u64) {
        self.store = store;
        self.epoch = epoch;
        let own = command(store, epoch, FilesAction::Own { awaited: Vec::new() });
        assert_eq!(self.fleet.apply(own), Outcome::Updated(true));
        for &id in BOTH {
            self.fleet.set_condition(id, condition(store, None));
        }
    }

    fn copies(&self) -> ReplicasRecord {
        self.fleet.replica.view().copies().unwrap()
    }

    fn record(&self, name: &str) -> FilesRecord {
        self.fleet.replica.view().files(&key(name, "")).unwrap().unwrap_or_default()
    }

    fn required(&self, name: &str) -> RequiredSave {
        self.fleet.replica.view().required_save(&key(name, "")).unwrap().unwrap_or_default()
    }

    fn store_record(&self, url: &str) -> FilesStoreRecord {
        self.fleet.replica.view().files_store(url).unwrap().unwrap()
    }

    fn saved_after(&self, index: u64, limit: usize) -> Vec<(u64, String)> {
        let saved = self.fleet.replica.view().saved_after(index, limit).unwrap();
        saved.into_iter().map(|(index, key)| (index, key.name)).collect()
    }

    /// Without confirmations the command is a plain one.
    fn apply(&mut self, action: FilesAction, confirmed_by: &[ReplicaId]) -> Outcome {
        let command = FilesCommand { store: self.store.to_owned(), epoch: self.epoch, action };
        self.fleet.apply(match confirmed_by {
            [] => Command::Files(Box::new(command)),
            _ => copies(ReplicasCommand::Confirmed { copies: confirmed_by.to_vec(), command }),
        })
    }

    fn change(&mut self, name: &str, change: FilesChange, confirmed_by: &[ReplicaId]) -> Verdict {
        let drone = self.fleet.drone(1).data_id.map(|data_id| (DroneId(1), data_id));
        verdict(self.apply(FilesAction::Change { key: key(name, ""), drone, change }, confirmed_by))
    }

    fn start(&mut self, name: &str) -> String {
        self.fleet.start(name, &[1]).unwrap()
    }

    fn open(&mut self, backend_id: &str, head: Option<Save>, confirmed_by: &[ReplicaId]) -> Verdict {
        let backend = self.fleet.backend(backend_id);
        let open = FilesChange::Open { token: backend.token.0, head, continues: false };
        self.change(&backend.key.name, open, confirmed_by)
    }

    /// Runs a backend on the record's head until it has ended. Returns its final save, which is not
    /// committed.
    fn run(&mut self, name: &str) -> Save {
        let id = self.start(name);
        assert_eq!(self.open(&id, self.record(name).head, &[]), Verdict::Done);
        self.fleet.ready(&id);
        self.fleet.stop(&id);
        final_save(self.record(name).generation)
    }

    fn commit(&mut self, name: &str, save: Save, confirmed_by: &[ReplicaId]) -> Verdict {
        self.change(name, FilesChange::Commit { parent: self.record(name).head_id(), save }, confirmed_by)
    }

    fn run_and_commit(&mut self, name: &str) -> Save {
        let save = self.run(name);
        assert_eq!(self.commit(name, save, MAJORITY), Verdict::Done);
        save
    }

    /// As after a restore, the stores belong to another cluster and no save is required.
    fn restore(&mut self) {
        disown_stores(&mut self.fleet.replica).unwrap();
        let state = &mut self.fleet.replica.state;
        let dropped = state
            .rows()
            .filter(|((table, _), _)| matches!(table, Table::RequiredSaves | Table::RequiredSaveLog))
            .map(|(place, _)| (place.clone(), None))
            .collect();
        state.commit(dropped);
    }

    fn adopt(
        &mut self,
        name: &str,
        save: Option<Save>,
        may_have_lost: bool,
        confirmed_by: &[ReplicaId],
    ) -> bool {
        match self.apply(FilesAction::Adopt { key: key(name, ""), save, may_have_lost }, confirmed_by) {
            Outcome::Updated(is_adopted) => is_adopted,
            other => panic!("{other:?}"),
        }
    }

    fn move_from(&mut self, from: &str, head: Option<Save>, confirmed_by: &[ReplicaId]) -> Verdict {
        verdict(
            self.apply(FilesAction::Move { key: key("k", ""), from: from.to_owned(), head }, confirmed_by),
        )
    }
}

#[test]
fn a_directory_is_on_record_until_its_member_replaces_it_or_leaves() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    let before = site.copies();
    assert_eq!(site.fleet.apply(directory(1, Some(10))), Outcome::Updated(false));
    assert_eq!(site.fleet.apply(directory(9, Some(90))), Outcome::Updated(false), "it is no member");
    assert_eq!(site.copies(), before);

    assert_eq!(site.fleet.apply(directory(1, Some(11))), Outcome::Updated(true));
    assert_eq!(site.copies().last_index(), site.fleet.replica.index);
    assert_eq!(site.fleet.apply(directory(2, None)), Outcome::Updated(true));
    assert_eq!(Vec::from_iter(site.copies().voters.directories), [(1, 11), (3, 30)]);

    site.fleet.replica.members(1, &[1, 2]);
    let voters = site.copies().voters;
    assert_eq!((voters.sets, voters.index), (vec![vec![1, 2]], site.fleet.replica.index));
    assert_eq!(Vec::from_iter(voters.directories), [(1, 11)]);
}

#[test]
fn the_first_directory_after_the_level_is_raised_brings_the_voters() {
    let mut fleet = Fleet::at_level(3);
    fleet.replica.members(1, &[1, 2, 3]);
    fleet.apply(Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members: vec![1, 2, 3] });
    assert_eq!(fleet.replica.view().copies().unwrap(), ReplicasRecord::default());
    fleet.apply(directory(1, Some(10)));
    let stale = ReplicasCommand::Directory { member: 2, directory: Some(20), voters: vec![vec![2]] };
    assert_eq!(fleet.apply(copies(stale)), Outcome::Updated(true));
    assert_eq!(fleet.replica.view().copies().unwrap().voters.sets, [[1, 2, 3]]);
}

#[test]
fn an_accepted_loss_outlasts_a_new_learner_and_ends_with_the_next_change_of_voters() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    site.fleet.advance(1_000);
    site.fleet.apply(copies(ReplicasCommand::AcceptLoss { member: 4 }));
    site.fleet.replica.members_with_voters(1, &[1, 2, 3, 4], vec![vec![1, 2, 3]]);
    assert_eq!(site.copies().accepted_loss, Some((4, 1_000 + ACCEPTED_LOSS_MS)));
    site.fleet.replica.members(1, &[1, 2, 3, 4]);
    assert_eq!(site.copies().accepted_loss, None);
}

#[test]
fn a_save_is_committed_only_with_the_present_directories_of_a_majority_of_the_voters() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    let save = site.run("k");
    site.fleet.replica.members_with_voters(1, &[1, 2, 3, 4], vec![vec![1, 2, 3]]);
    site.fleet.apply(directory(4, Some(40)));
    site.fleet.apply(directory(2, Some(21)));
    let before = site.record("k");
    for too_few in
        [vec![], vec![copy(1)], vec![copy(1), copy(1)], vec![copy(1), copy(2)], vec![copy(1), copy(4)]]
    {
        assert_eq!(site.commit("k", save, &too_few), Verdict::Wait, "{too_few:?}");
    }
    assert_eq!((site.record("k"), site.required("k")), (before, RequiredSave::default()));

    assert_eq!(site.commit("k", save, &[copy(1), copy(3)]), Verdict::Done);
    let required =
        RequiredSave { index: site.fleet.replica.index, save: Some(save), ..RequiredSave::default() };
    assert_eq!(site.commit("k", save, &[]), Verdict::Done, "a repeated commit needs no confirmation");
    assert_eq!((site.record("k").head, site.required("k")), (Some(save), required));
}

#[test]
fn a_joint_membership_needs_a_majority_of_both_sets() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    let save = site.run("k");
    site.fleet.replica.members_with_voters(1, &[1, 2, 3], vec![vec![1, 2, 3], vec![1, 3]]);
    assert_eq!(site.commit("k", save, MAJORITY), Verdict::Wait);
    assert_eq!(site.commit("k", save, &[copy(1), copy(3)]), Verdict::Done);
}

#[test]
fn an_operator_locks_a_key_without_confirmations_and_replaces_its_files_with_them() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    let parent = Some(site.run_and_commit("k").id);
    let reserve = FilesAction::Reserve { key: key("k", "") };
    assert_eq!(site.apply(reserve.clone(), MAJORITY), Outcome::Updated(false));
    let Outcome::Locked { token, .. } = site.apply(reserve, &[]) else { panic!("the key is not locked") };
    let save = Save { kind: SaveKind::Delete, ..final_save(Generation { epoch: 1, token: token.0 }) };
    let change = FilesChange::Replace { parent, save };
    let replace = FilesAction::Change { key: key("k", ""), drone: None, change };
    assert_eq!(verdict(site.apply(replace.clone(), &[copy(1)])), Verdict::Wait);
    assert_eq!(verdict(site.apply(replace, MAJORITY)), Verdict::Done);
    assert_eq!(site.required("k").save, Some(save));
}

#[test]
fn a_save_in_another_store_needs_no_copies() {
    let mut site = FleetWithCopies::new(STORE);
    let save = site.run("k");
    assert_eq!(site.commit("k", save, &[]), Verdict::Done);
    assert!(site.saved_after(0, 10).is_empty());
}

#[test]
fn a_key_that_is_saved_again_moves_to_the_end_of_the_log() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    let save_key = |name: &str| {
        site.run_and_commit(name);
        (site.fleet.replica.index, name.to_owned())
    };
    let [_, b, a] = ["a", "b", "a"].map(save_key);
    let log = [b, a];
    assert_eq!(site.saved_after(0, 10), log);
    assert_eq!(site.saved_after(0, 1), log[..1]);
    assert_eq!(site.saved_after(log[0].0, 10), log[1..]);

    // Opening a key on its head requires nothing new.
    site.run("b");
    assert!(site.saved_after(log[1].0, 10).is_empty());
    assert_eq!(site.copies().last_index(), log[1].0);
    let after_a = site.fleet.replica.view().required_saves(Some(&key("a", "")), 10).unwrap();
    assert_eq!(after_a, [(key("b", ""), site.required("b"))]);
}

#[test]
fn a_take_over_adopts_the_newest_confirmed_save_until_the_store_is_owned() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    let recorded = site.run_and_commit("k");
    let newer = with_sequence(recorded, 6);
    site.restore();
    assert!(!site.adopt("k", Some(newer), false, &[copy(1)]));
    assert!(site.adopt("k", Some(newer), false, MAJORITY));
    assert!(site.adopt("k", Some(recorded), false, MAJORITY));
    site.own(CLUSTER_STORE, 2);
    assert!(!site.adopt("k", Some(with_sequence(recorded, 7)), false, MAJORITY));
    assert_eq!((site.record("k").head, site.required("k").save), (Some(recorded), Some(newer)));
}

#[test]
fn a_start_whose_listing_has_missed_the_required_save_waits() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    let recorded = site.run_and_commit("k");
    let newer = with_sequence(recorded, 6);
    let unrecorded = final_save(Generation { epoch: 1, token: 1_000 });
    site.restore();
    let keys = [("k", Some(recorded), newer), ("without-record", None, unrecorded)];
    for (name, _, required) in keys {
        assert!(site.adopt(name, Some(required), false, MAJORITY));
    }
    site.own(CLUSTER_STORE, 2);
    for (name, listed, required) in keys {
        let id = site.start(name);
        assert_eq!(site.change(name, FilesChange::Reopen { head: listed }, MAJORITY), Verdict::Wait);
        assert_eq!(site.open(&id, listed, MAJORITY), Verdict::Wait);
        assert_eq!(site.open(&id, Some(required), &[]), Verdict::Done);
        let record = site.record(name);
        assert_eq!((record.head, record.loss), (Some(required), None));
    }
}

#[test]
fn a_start_that_lists_a_later_save_than_the_required_one_needs_confirmations() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    let recorded = site.run_and_commit("k");
    site.restore();
    assert!(site.adopt("k", Some(recorded), false, MAJORITY));
    site.own(CLUSTER_STORE, 2);
    let id = site.start("k");
    let later = Some(with_sequence(recorded, 6));
    assert_eq!(site.open(&id, later, &[copy(1)]), Verdict::Wait);
    assert_eq!(site.open(&id, later, MAJORITY), Verdict::Done);
    assert_eq!(site.required("k").save, later);
}

#[test]
fn an_accepted_loss_turns_a_record_back_and_only_the_next_start_is_told() {
    for has_survivor in [true, false] {
        let mut site = FleetWithCopies::new(CLUSTER_STORE);
        let lost = site.run_and_commit("k");
        let found = has_survivor.then_some(with_sequence(lost, 4));
        site.restore();
        assert!(!site.adopt("k", found, false, MAJORITY));
        assert_eq!(site.record("k").head, Some(lost));
        assert!(site.adopt("k", found, true, MAJORITY));
        assert!(site.adopt("k", found, false, MAJORITY), "a repeated take-over does not forget the loss");
        site.own(CLUSTER_STORE, 2);

        let save = site.run("k");
        let told = site.record("k");
        assert!(told.needs_marker);
        assert_eq!(told.loss.map(|loss| loss.resumed_from), Some(found));
        assert_eq!(site.commit("k", save, MAJORITY), Verdict::Done);
        site.run("k");
        assert!(!site.record("k").needs_marker);
        assert_eq!(site.store_record(CLUSTER_STORE).losses, 1);
    }
}

#[test]
fn a_take_over_leaves_a_key_of_another_store_alone() {
    let mut site = FleetWithCopies::new(STORE);
    let save = site.run_and_commit("k");
    let before = site.record("k");
    assert!(!site.adopt("k", Some(save), true, MAJORITY), "only the built-in store adopts saves");
    site.store = CLUSTER_STORE;
    assert!(site.adopt("k", None, true, &[]));
    assert_eq!((site.record("k"), site.required("k")), (before, RequiredSave::default()));
}

#[test]
fn a_key_moves_into_the_built_in_store_once_its_head_is_confirmed() {
    let mut site = FleetWithCopies::new(STORE);
    let save = site.run("k");
    let head = Some(save);
    site.own(CLUSTER_STORE, 1);
    assert_eq!(site.move_from(STORE, None, MAJORITY), Verdict::Fenced, "the epoch must be later");
    site.own(CLUSTER_STORE, 2);
    (site.store, site.epoch) = (STORE, 1);
    assert_eq!(site.commit("k", save, &[]), Verdict::Done);
    (site.store, site.epoch) = (CLUSTER_STORE, 2);
    assert_eq!(site.move_from(STORE, None, MAJORITY), Verdict::Changed);
    assert_eq!(site.move_from(STORE, head, &[copy(1)]), Verdict::Wait);
    assert_eq!(site.move_from(STORE, head, MAJORITY), Verdict::Done);
    assert_eq!(site.move_from(STORE, head, &[]), Verdict::Done);

    let record = site.record("k");
    assert!(record.store == CLUSTER_STORE && record.is_current(2), "{record:?}");
    assert_eq!((record.head, site.required("k").save), (head, head));
    assert_eq!([STORE, CLUSTER_STORE].map(|url| site.store_record(url).keys), [0, 1]);
    site.run_and_commit("k");
}

#[test]
fn the_copies_learn_that_a_key_has_moved_out_and_back() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    let head = Some(site.run_and_commit("k"));
    site.own(STORE, 2);
    assert_eq!(site.move_from(CLUSTER_STORE, head, &[]), Verdict::Done);
    let index = site.fleet.replica.index;
    assert_eq!(site.required("k"), RequiredSave { index, has_moved: true, ..RequiredSave::default() });
    let record = site.record("k");
    assert!(record.store == STORE && record.is_current(2) && record.collection.is_some(), "{record:?}");

    let save = Some(site.run_and_commit("k"));
    site.own(CLUSTER_STORE, 3);
    assert_eq!(site.move_from(STORE, save, MAJORITY), Verdict::Done);
    let index = site.fleet.replica.index;
    assert_eq!(site.required("k"), RequiredSave { index, save, ..RequiredSave::default() });
}

#[test]
fn a_move_after_a_take_over_needs_the_required_save_and_passes_the_loss_on() {
    let mut site = FleetWithCopies::new(CLUSTER_STORE);
    let recorded = site.run_and_commit("k");
    let newer = Some(with_sequence(recorded, 6));
    site.restore();
    assert!(site.adopt("k", newer, true, MAJORITY));
    site.own(CLUSTER_STORE, 2);
    site.own(STORE, 3);
    assert_eq!(site.move_from(CLUSTER_STORE, Some(recorded), &[]), Verdict::Changed);
    assert_eq!(site.move_from(CLUSTER_STORE, newer, &[]), Verdict::Done);
    let id = site.start("k");
    assert_eq!(site.open(&id, newer, &[]), Verdict::Done);
    let record = site.record("k");
    assert!(record.head == newer && record.needs_marker && record.loss.is_some(), "{record:?}");
}

#[test]
fn level_3_refuses_all_of_it_and_records_no_voters() {
    let mut fleet = Fleet::at_level(3);
    fleet.replica.members(1, &[1, 2, 3]);
    for (name, command) in commands_of_copies() {
        assert_eq!(fleet.apply(command), Outcome::Refused(Refusal::LevelTooLow), "{name}");
    }
    assert_eq!(fleet.replica.view().copies().unwrap(), ReplicasRecord::default());
}

#[test]
fn from_level_5_an_unsaved_key_moves_and_waits_for_its_home_to_follow() {
    let mut site = FleetWithCopies::at_level(CLUSTER_STORE, 4);
    let head = Some(site.run_and_commit("k"));
    let refused = site.run("k");
    site.own(STORE, 2);
    site.fleet.set_condition(1, condition(CLUSTER_STORE, None));
    assert_eq!(site.move_from(CLUSTER_STORE, head, &[]), Verdict::Unavailable);
    assert!(!site.fleet.replica.view().has_left_built_in_store().unwrap());
    site.fleet.apply(Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members: vec![1, 2, 3] });
    assert_eq!(site.move_from(CLUSTER_STORE, head, &[]), Verdict::Done);
    assert!(site.fleet.replica.view().has_left_built_in_store().unwrap());

    site.fleet.advance(100_000);
    let record = site.record("k");
    assert!(record.is_open && record.has_save_problem(SaveProblemKind::Pending), "{record:?}");
    assert_eq!(site.fleet.replica.view().home_state(&record, 60_000, 100_000).unwrap(), HomeState::Present);
    assert_eq!(site.commit("k", refused, &[]), Verdict::Fenced, "that upload went to the old store");
    assert_eq!(site.commit("k", final_save(record.generation), &[]), Verdict::Done);
    assert!(!site.record("k").is_open && site.record("k").loss.is_none());
}

#[test]
fn reports_of_backups_need_level_5_and_never_displace_the_scheduled_target() {
    let report = |wall_ms: u64, change| Command::Backup { target: wall_ms.to_string(), wall_ms, change };
    assert_eq!(
        Fleet::at_level(4).apply(report(0, BackupChange::Started)),
        Outcome::Refused(Refusal::LevelTooLow)
    );
    let mut fleet = Fleet::formed();
    assert_eq!(fleet.apply(report(0, BackupChange::Scheduled)), Outcome::Updated(true));
    assert_eq!(fleet.apply(report(0, BackupChange::Scheduled)), Outcome::Updated(false));
    for wall_ms in 1..=BACKUP_TARGETS_MAX as u64 {
        fleet.apply(report(wall_ms, BackupChange::Started));
    }
    let targets = fleet.replica.view().backups().unwrap().targets;
    assert!(targets.len() == BACKUP_TARGETS_MAX && targets.contains_key("0") && !targets.contains_key("1"));
}
