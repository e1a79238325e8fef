//! The saver of a running backend, one step at a time. The backend's end, and any other event, may come between two steps.

use holdfast_types::files::{FilesChange, Generation, Save, SaveId, SaveKind, SaveProblemKind, Verdict};

use super::drone::Worker;
use super::state::{Job, Stage, State, Writes};
use super::{Fault, Milestone, Variant, Violation};

/// A backend writes to two files in turn, and a capture reads one after the other. These are the writes to the first.
const FIRST_FILE: Writes = 0xAAAA_AAAA_AAAA_AAAA;

/// What a drone remembers of a running backend's saves. A reloaded drone begins with the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Saver {
    /// The content of its last committed save, or of the head if the backend has started on an equal copy.
    pub saved: Option<Writes>,
    pub next: Round,
}

/// The next step of a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Round {
    /// Scans for changes. If there are any, stops the backend and reads the first file.
    #[default]
    Scan,
    /// Reads the second file, and lets the backend go on.
    Capture {
        first: Writes,
        is_stopped: bool,
    },
    Upload(Writes),
    Commit {
        parent: Option<SaveId>,
        save: Save,
    },
    ReportSaveProblem,
}

impl State {
    /// The job of the drone's running backend.
    pub(super) fn running(&mut self, drone: usize) -> Option<&mut Job> {
        self.drones[drone].job.as_mut().filter(|job| job.next == Stage::End)
    }
}

impl Worker<'_> {
    /// Returns `None` if the step is not possible, or the fault does not apply to it.
    pub fn save(mut self) -> Option<()> {
        let mut job = self.state.running(self.drone)?.clone();
        let generation = Generation { epoch: job.epoch, token: job.token? };
        job.saver.next = match job.saver.next {
            Round::Scan => self.scan(&mut job, generation)?,
            Round::Capture { first, is_stopped } => self.capture(&mut job, first, is_stopped)?,
            Round::Upload(writes) => self.upload_capture(&job, generation, writes),
            Round::Commit { parent, save } => {
                if self.request(job.epoch, FilesChange::Commit { parent, save }) == Some(Verdict::Done) {
                    (job.head, job.saver.saved) = (Some(save), Some(save.bytes));
                }
                // The commit of a small save ends the round's jobs by itself, even if the reply is lost.
                if self.state.log.record.head == Some(save) {
                    self.model.finish_round(self.state, generation.token, Milestone::OwnSave);
                }
                Round::Scan
            }
            Round::ReportSaveProblem => {
                let kind = SaveProblemKind::Pending;
                let message = String::new();
                self.request(job.epoch, FilesChange::SaveProblem { generation, kind, message });
                Round::Scan
            }
        };
        if job.saver.next == Round::Scan {
            self.state.fail_round();
        }
        self.state.drones[self.drone].job = Some(job);
        self.fault.is_none().then_some(())
    }

    fn scan(&mut self, job: &mut Job, generation: Generation) -> Option<Round> {
        let writes = self.copy()?.writes;
        self.state.begin_round();
        if job.saver.saved == Some(writes) {
            self.model.finish_round(self.state, generation.token, Milestone::Unchanged);
            return Some(Round::Scan);
        }
        if self.state.used.captures == self.model.limits.captures {
            return None;
        }
        self.state.used.captures += 1;
        // A commit without a reply may have changed the head.
        if self.state.reaches_log(self.drone) && self.state.log.record.generation == generation {
            job.head = self.state.log.record.head;
        }
        let is_stopped = !self.model.breaks(Variant::CaptureWithoutStop);
        Some(Round::Capture { first: writes & FIRST_FILE, is_stopped })
    }

    fn capture(&mut self, job: &mut Job, first: Writes, is_stopped: bool) -> Option<Round> {
        let is_trusted =
            self.model.breaks(Variant::CaptureWithoutStop) || self.model.breaks(Variant::TrustsEndedStop);
        if !is_stopped && !is_trusted {
            return Some(Round::Scan);
        }
        let writes = self.copy()?.writes;
        let captured = first | (writes & !FIRST_FILE);
        // A crash leaves the writes up to some point, so nothing that is captured may be later than a write that is not.
        let missed = writes & !captured;
        self.state.forbid(Violation::TornCapture, missed != 0 && captured >> missed.trailing_zeros() != 0);
        if self.model.breaks(Variant::TrustsLastCapture) {
            job.saver.saved = Some(captured);
        }
        Some(Round::Upload(captured))
    }

    fn upload_capture(&mut self, job: &Job, generation: Generation, writes: Writes) -> Round {
        if self.state.drones[self.drone].lacks_store {
            return Round::ReportSaveProblem;
        }
        let reuses = !self.state.log.record.is_damaged;
        let parent = job.head.map(|head| head.id);
        let store = &mut self.state.store;
        let mut manifest = store.capture(generation, parent, writes, reuses);
        manifest.save.kind = SaveKind::Running;
        if self.fault.take_if(|fault| *fault == Fault::Late).is_some() {
            store.in_flight.push(manifest);
            return Round::ReportSaveProblem;
        }
        store.put(manifest);
        Round::Commit { parent, save: manifest.save }
    }
}
