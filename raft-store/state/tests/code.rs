//! Uploads, versions, backends and releases of a template's code in random order. [`Fleet`] checks after
//! every entry that what is needed is pinned.

use crate::common::fleet::{BOTH, Fleet};
use crate::common::templates::{put, roll_back, template, try_template};
use crate::common::{code, files};
use holdfast_state::files::{CODE_UPLOAD_MS, CodeAction, CodeReads, FileReads, FilesAction};
use holdfast_state::log::Command;
use holdfast_state::templates::{Template, TemplateReads, VersionReads};
use holdfast_types::files::{FilesChange, FilesRecord, Generation, Save, SaveId, SaveKind, code_key};
use holdfast_types::{DroneCondition, DroneId};
use proptest::collection::vec;
use proptest::prelude::*;

/// A number chooses among the earlier uploads, versions or backends, from the newest on.
#[derive(Debug, Clone, Copy)]
enum Step {
    Begin,
    Commit(usize),
    Put(usize),
    /// Begins, commits and puts.
    Deploy,
    PutWithoutCode,
    Try(usize),
    RollBack(usize),
    DeleteTemplate,
    Start,
    Stop(usize),
    Release,
    /// A drone commits the deletion that a release may have ordered.
    FinishDeletion(usize),
    ExpireUpload,
}

fn step() -> impl Strategy<Value = Step> {
    let with_choice = (0..3_usize).prop_flat_map(|n| {
        let steps = [Step::Commit, Step::Put, Step::Try, Step::RollBack, Step::Stop, Step::FinishDeletion];
        prop::sample::select(steps.map(|step| step(n)).to_vec())
    });
    prop_oneof![
        10 => with_choice,
        2 => Just(Step::Begin),
        5 => Just(Step::Deploy),
        2 => Just(Step::PutWithoutCode),
        1 => Just(Step::DeleteTemplate),
        2 => Just(Step::Start),
        5 => Just(Step::Release),
        2 => Just(Step::ExpireUpload),
    ]
}

#[derive(Default)]
struct World {
    fleet: Fleet,
    uploads: Vec<SaveId>,
    deletions: Vec<SaveId>,
    backends: Vec<String>,
}

fn recent<T: Clone>(all: &[T], n: usize) -> Option<T> {
    all.iter().rev().nth(n).cloned()
}

fn with_code(id: SaveId) -> Template {
    Template { launch: code::launch(id), ..template() }
}

impl World {
    fn new() -> Self {
        let mut fleet = Fleet::formed();
        fleet.set_condition(2, DroneCondition { mounts_code: true, ..files::newer_condition(files::STORE) });
        fleet.apply(files::command(files::STORE, 1, FilesAction::Own { awaited: Vec::new() }));
        Self { fleet, ..Self::default() }
    }

    fn record(&self) -> FilesRecord {
        self.fleet.replica.view().files(&code_key("t")).unwrap().unwrap_or_default()
    }

    /// An id under the token of the last entry.
    fn last_id(&self) -> SaveId {
        SaveId { generation: Generation { epoch: 1, token: self.fleet.replica.index }, sequence: 1 }
    }

    fn apply(&mut self, command: Command) {
        self.fleet.apply(command);
    }

    /// `None` if there is nothing to choose.
    fn take(&mut self, step: Step) -> Option<()> {
        match step {
            Step::Begin => {
                self.apply(code::command(CodeAction::Begin));
                self.uploads.push(self.last_id());
            }
            Step::Commit(n) => {
                self.apply(code::command(CodeAction::Commit(code::save(recent(&self.uploads, n)?))));
            }
            Step::Put(n) => self.apply(put("t", with_code(recent(&self.uploads, n)?))),
            Step::Deploy => {
                for step in [Step::Begin, Step::Release, Step::Commit(0), Step::Release, Step::Put(0)] {
                    self.take(step);
                }
                let current = self.fleet.replica.view().template("t").unwrap().unwrap().template;
                assert_eq!(current, with_code(recent(&self.uploads, 0)?));
            }
            Step::PutWithoutCode => self.apply(put("t", template())),
            Step::Try(n) => self.apply(try_template("t", with_code(recent(&self.uploads, n)?), None, 1000)),
            Step::RollBack(n) => {
                let view = self.fleet.replica.view();
                let from = view.template("t").unwrap()?.version;
                let to = view.template_versions("t").unwrap().get(4 * n + 1)?.0;
                self.apply(roll_back("t", from, to, None));
            }
            Step::DeleteTemplate => self.apply(Command::DeleteTemplate { name: "t".to_owned() }),
            Step::Start => {
                let id = self.fleet.start(&self.fleet.new_name(), BOTH).ok()?;
                assert!(self.fleet.backend(&id).code.is_none() || self.fleet.drone_of(&id) == 2);
                self.backends.push(id);
            }
            Step::Stop(n) => {
                let id = self.backends.remove(self.backends.len().checked_sub(n + 1)?);
                self.fleet.stop(&id);
            }
            Step::Release => self.release(),
            Step::FinishDeletion(n) => {
                let save = Save { kind: SaveKind::Delete, ..code::save(recent(&self.deletions, n)?) };
                let change = FilesChange::Replace { parent: self.record().head_id(), save };
                let drone = Some((DroneId(2), "d2".to_owned()));
                let action = FilesAction::Change { key: code_key("t"), drone, change };
                self.apply(files::command(files::STORE, 1, action));
            }
            Step::ExpireUpload => {
                self.fleet.now_ms += CODE_UPLOAD_MS;
                self.fleet.advance(1);
            }
        }
        Some(())
    }

    /// The leader proposes a release exactly when it has an effect.
    fn release(&mut self) {
        let before = self.record();
        let is_due = self.fleet.replica.view().has_unneeded_code("t", &before, self.fleet.now_ms).unwrap();
        self.apply(code::command(CodeAction::Release));
        self.deletions.push(self.last_id());
        assert_eq!(self.record() != before, is_due, "{before:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn code_is_pinned_while_it_is_needed_and_deleted_afterwards(steps in vec(step(), 0..70)) {
        let mut world = World::new();
        for step in steps {
            world.take(step);
        }
        while world.take(Step::Stop(0)).is_some() {}
        for step in [Step::DeleteTemplate, Step::ExpireUpload, Step::Release, Step::FinishDeletion(0)] {
            world.take(step);
        }
        let record = world.record();
        assert!(!record.has_content() && record.checkpoints == Default::default(), "{record:?}");
    }
}
