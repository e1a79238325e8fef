//! Steps the operations against the real rules of the record.

use super::*;
use crate::Boot;
use holdfast_api::files_socket::{FilesReply, KeyFiles};
use holdfast_types::files::*;
use std::ops::ControlFlow::{Break, Continue};
use std::time::{Duration, Instant};

const TOKEN: u64 = 5;

type MakeFailure = fn() -> Failure;

/// A drone with one key, and the log. It records the names of the effects.
struct Bench {
    copy: WorkingCopy,
    record: FilesRecord,
    /// Effects whose names begin with this fail.
    failing: Option<(&'static str, MakeFailure)>,
    /// The answer to `CheckRollback`.
    has_older_files: bool,
    trace: Vec<String>,
}

impl Bench {
    fn new() -> Self {
        let copy = WorkingCopy::new(Boot { id: "boot".into(), data_id: "disk".into() });
        Self {
            copy,
            record: FilesRecord::default(),
            failing: None,
            has_older_files: false,
            trace: Vec::new(),
        }
    }

    fn running() -> Self {
        let mut bench = Self::new();
        let mut start = WorkingCopyStart::new(
            Borrower {
                backend: "ba-1".into(),
                every_seconds: 10,
                excludes: false,
                limits: Default::default(),
            },
            TOKEN,
            Duration::ZERO,
        );
        bench.run(|copy, outcome, now| start.step(copy, outcome, now));
        bench.copy.lend();
        bench
    }

    /// Commits a save of the running backend.
    fn commit(&mut self, id: SaveId) {
        let save = Save { id, kind: SaveKind::Running, as_of_ms: 0, bytes: 0, files: 0 };
        self.carry_out(FilesEffect::Commit(1, FilesChange::Commit { parent: self.record.head_id(), save }))
            .unwrap();
        assert_eq!(self.record.head, Some(save));
    }

    fn close(&mut self) -> String {
        let mut close = WorkingCopyClose::new(true);
        self.run(|copy, outcome, now| close.step(copy, outcome, now))
    }

    /// Returns the effects, and the failure if there is one.
    fn run<T>(
        &mut self,
        mut step: impl FnMut(&mut WorkingCopy, Result<FilesEvent>, Instant) -> NextEffects<T>,
    ) -> String {
        self.trace.clear();
        let mut outcome = Ok(FilesEvent::Done);
        loop {
            outcome = match step(&mut self.copy, outcome, Instant::now()) {
                Ok(Continue(effects)) => {
                    effects.into_iter().try_fold(FilesEvent::Done, |_, it| self.carry_out(it))
                }
                Ok(Break(_)) => return self.trace.join(" "),
                Err(failure) => return format!("{}: {failure}", self.trace.join(" ")),
            };
        }
    }

    fn carry_out(&mut self, effect: FilesEffect) -> Result<FilesEvent> {
        use FilesEffect::*;
        let name = match &effect {
            Propose(_, change) | Apply(_, change) | Commit(_, change) => name_of(change),
            effect => name_of(effect),
        };
        let failing = self.failing.filter(|(prefix, _)| name.starts_with(prefix));
        self.trace.push(name);
        failing.map_or(Ok(()), |(_, failure)| Err(failure()))?;
        match effect {
            Read | ReadBriefly | ReadOwned => return self.reply(Verdict::Done),
            Propose(_, change) | Apply(_, change) | Commit(_, change) => {
                let now = ChangeContext {
                    now_ms: 0,
                    index: 9,
                    epoch: 1,
                    handover: Handover::Complete,
                    caller: Some(Home { data_id: "disk".into(), ..Home::default() }),
                    caller_format: Default::default(),
                    is_held: true,
                    holding: Some(Holding { token: TOKEN, on_loss: Some(OnLoss::Resume), claim_ms: 0 }),
                    home: HomeState::Present,
                };
                let verdict = self.record.change(&change, &now);
                return self.reply(verdict);
            }
            UploadFinal(plan) => {
                let id = self.copy.next_save_id(plan.generation, plan.parent, 0);
                return Ok(FilesEvent::Save(Some(Save {
                    id,
                    kind: SaveKind::End,
                    as_of_ms: 0,
                    bytes: 0,
                    files: 0,
                })));
            }
            CheckRollback { .. } => return Ok(FilesEvent::Answer(self.has_older_files)),
            Download(_, _, note) => self.copy.install(*note, Instant::now()),
            WriteNote(update) => self.copy.note.as_mut().unwrap().update(update),
            GiveUp { is_unsaved } => assert!(is_unsaved && self.copy.note.take().is_some()),
            _ => {}
        }
        Ok(FilesEvent::Done)
    }

    fn reply(&self, verdict: Verdict) -> Result<FilesEvent> {
        let reply = FilesReply {
            verdict,
            cluster_id: "c".into(),
            epoch: 1,
            is_owner: true,
            is_awaited: false,
            is_settled: true,
            wall_ms: 0,
            keys: vec![KeyFiles { key: Default::default(), record: self.record.clone(), held_by: None }],
        };
        Ok(Logged::of(reply, "")?.into())
    }
}

fn name_of(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

#[test]
fn the_record_is_opened_before_the_note_and_closed_before_it() {
    let mut bench = Bench::running();
    assert_eq!(
        bench.trace.join(" "),
        "Refresh ReadOwned FindLargest Download Open CheckStrayWriters WriteNote"
    );
    bench.copy.take_back(false);
    assert!(bench.copy.awaits_save() && !bench.copy.may_be_evicted());
    assert_eq!(bench.close(), "Refresh Read FindBackend RequestSync UploadFinal Commit WriteNote");
    assert!(!bench.record.is_open && bench.copy.may_be_evicted());
    assert!(bench.copy.handle_listed(1, &bench.record) && !bench.copy.may_be_evicted());
}

#[test]
fn a_final_save_is_uploaded_once_without_a_controller_and_committed_later() {
    let mut bench = Bench::running();
    bench.copy.take_back(true);
    bench.failing = Some(("Read", || Failure::NoReply("gone".into())));
    assert!(bench.close().starts_with("Refresh RequestSync ReadBriefly UploadFinal: no controller"));
    assert!(bench.close().starts_with("Refresh RequestSync Read: no controller"));
    bench.failing = None;
    assert_eq!(bench.close(), "Refresh RequestSync Read RequestSync Commit WriteNote");
}

#[test]
fn files_that_are_too_large_are_not_read_again_until_someone_asks() {
    let mut bench = Bench::running();
    bench.failing = Some(("UploadFinal", || FilesError::TooLarge("limit".into()).into()));
    assert!(bench.close().ends_with("UploadFinal SaveProblem: limit") && !bench.copy.awaits_save());
    assert!(bench.close().ends_with("RequestSync: limit"));
    bench.copy.invalidate_close();
    assert!(bench.close().ends_with("UploadFinal: limit"));
}

#[test]
fn a_copy_that_differs_from_the_head_after_a_power_loss_is_set_aside_and_reported() {
    let mut bench = Bench::running();
    bench.copy.boot.id = "next boot".into();
    assert!(bench.close().ends_with("Compare FailIfDisowned GiveUp SaveProblem"));
    assert!(bench.record.has_save_problem(SaveProblemKind::Missing));
}

#[test]
fn an_inherited_copy_is_saved_only_if_its_files_are_not_older_than_the_head() {
    for (is_inherited, has_older_files, ending) in [
        (false, true, "RequestSync UploadFinal Commit WriteNote"),
        (true, false, "CheckRollback UploadFinal Commit WriteNote"),
        (true, true, "CheckRollback FailIfDisowned GiveUp SaveProblem"),
    ] {
        let mut bench = Bench { has_older_files, ..Bench::running() };
        let id = bench.copy.next_save_id(bench.record.generation, None, 1);
        bench.commit(id);
        if is_inherited {
            bench.copy.install(bench.copy.note.clone().unwrap(), Instant::now());
        }
        let trace = bench.close();
        assert!(trace.ends_with(ending), "{trace}");
    }
}

#[test]
fn a_copy_whose_note_goes_back_is_set_aside_even_if_its_files_look_new() {
    let mut bench = Bench::running();
    let earlier = bench.copy.note.clone();
    let id = bench.copy.next_save_id(bench.record.generation, None, 1);
    bench.commit(id);
    bench.copy.note.as_mut().unwrap().facts.base = Some(id);
    bench.copy.last_committed = Some(id);
    bench.copy.refresh(earlier);
    assert!(bench.close().ends_with("RequestSync FailIfDisowned GiveUp SaveProblem"));
}

#[test]
fn a_process_that_was_rolled_back_with_its_machine_saves_nothing() {
    let mut bench = Bench::running();
    bench.commit(SaveId { generation: bench.record.generation, sequence: 7 });
    // An attempt after the rollback sorts after the head.
    bench.copy.next_save_id(bench.record.generation, None, 9);
    let mut saver = Saver::new(Default::default(), &bench.copy, true, Instant::now()).unwrap();
    let mut outcome = Ok(FilesEvent::Done);
    while let Some(effects) = saver.step(&mut bench.copy, outcome, Instant::now()) {
        outcome = effects.into_iter().try_fold(FilesEvent::Done, |_, effect| match effect {
            SaverEffect::Common(effect) => bench.carry_out(effect),
            SaverEffect::Upload(_) => panic!("the working copy is uploaded"),
            _ => Ok(FilesEvent::Answer(true)),
        });
    }
    assert!(bench.close().ends_with("RequestSync FailIfDisowned GiveUp SaveProblem"));
    assert!(bench.record.has_save_problem(SaveProblemKind::Missing));
}

#[test]
fn no_sync_covers_a_copy_that_a_backend_has_got_since_or_one_of_an_earlier_boot() {
    let now = Instant::now();
    let is_covered =
        |copy: &mut WorkingCopy| copy.note.as_mut().unwrap().cover_by_sync(now + Duration::from_secs(1));
    let mut copy = Bench::running().copy;
    copy.await_sync(now);
    assert!(is_covered(&mut copy));
    for _ in 0..2 {
        let update = NoteUpdate {
            lent_to: Some(Borrower {
                backend: "ba-2".into(),
                every_seconds: 1,
                excludes: false,
                limits: Default::default(),
            }),
            ..copy.note_update(None, None)
        };
        copy.note.as_mut().unwrap().update(update);
        assert!(!copy.note.as_ref().unwrap().facts.is_synced && !is_covered(&mut copy));
        copy.await_sync(now);
    }
    let mut copy = Bench::running().copy;
    copy.boot.id = "next boot".into();
    copy.await_sync(now);
    assert!(!is_covered(&mut copy));
}

#[test]
fn after_a_failed_save_pass_the_saver_forgets_its_capture_and_reads_the_record_again() {
    let mut bench = Bench::running();
    let mut saver = Saver::new(Default::default(), &bench.copy, true, Instant::now()).unwrap();
    let mut outcome = Ok(FilesEvent::Done);
    bench.trace.clear();
    while bench.trace.len() < 14 {
        let effects = saver.step(&mut bench.copy, outcome, Instant::now()).unwrap();
        outcome = effects.into_iter().try_fold(FilesEvent::Done, |_, effect| match effect {
            SaverEffect::Common(effect) => bench.carry_out(effect),
            effect => {
                bench.trace.push(name_of(&effect));
                if let SaverEffect::Upload(_) = effect {
                    Err(Failure::Changed)
                } else {
                    Ok(FilesEvent::Answer(true))
                }
            }
        });
    }
    assert_eq!(
        bench.trace[..7].join(" "),
        "AwaitJobs Scan JoinEarlierUpload ReadOwned Upload Respond ForgetCapture"
    );
    assert_eq!(bench.trace[..7], bench.trace[7..]);
}
