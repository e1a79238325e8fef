//! Writes of a running backend, and their responses, which wait for a save.
//!
//! The controller loops over `FilesRecord::writes_of`, on a replica that may lag by any amount. So the model evaluates every record
//! since the write: the response is released as soon as one says `Saved`, and a job may be sent for any token that one has named.
//! It never gives up. A later release or a refusal would promise less.

use holdfast_types::files::Writes as WritesStatus;

use super::saver::Round;
use super::state::{State, Writes};
use super::{Files, Milestone, Variant};

/// A response that waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Response {
    /// The token of its backend.
    token: u64,
    /// Its own write, and all that the backend could read before.
    writes: Writes,
    /// One bit for each token that a record has named in `AtHome`.
    at_home: u64,
    job: Option<SaveJob>,
}

/// A `FilesJob::Save` that has arrived at the saver of the running backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum SaveJob {
    Queued,
    InRound,
}

impl State {
    /// The job for a response arrives. A drone that runs no backend under a token that it may name refuses it.
    pub(super) fn ask(&mut self, at: usize) -> Option<()> {
        let (drone, _) = self.working_holder()?;
        let token = self.running(drone)?.token?;
        let response = self.responses.get_mut(at).filter(|it| it.job.is_none())?;
        (response.at_home & (1 << token) != 0).then(|| response.job = Some(SaveJob::Queued))
    }

    pub(super) fn begin_round(&mut self) {
        self.responses.iter_mut().filter_map(|it| it.job.as_mut()).for_each(|job| *job = SaveJob::InRound);
    }

    /// The jobs that are still in the round fail, and may be sent again.
    pub(super) fn fail_round(&mut self) {
        for response in &mut self.responses {
            response.job.take_if(|job| *job == SaveJob::InRound);
        }
    }

    /// The saver is gone, and all its jobs fail.
    pub(super) fn fail_jobs(&mut self) {
        self.responses.iter_mut().for_each(|response| response.job = None);
    }

    /// Shows the present record to every response.
    pub(super) fn watch_record(&mut self) {
        if self.responses.is_empty() {
            return;
        }
        if (0..self.drones.len()).all(|drone| self.running(drone).is_none()) {
            self.fail_jobs();
        }
        let record = self.log.record.clone();
        let epoch = if self.log.is_restored { 0 } else { self.log.epoch };
        for response in &mut self.responses {
            if let WritesStatus::AtHome { token } = record.writes_of(response.token, epoch) {
                response.at_home |= 1 << token;
            }
        }
        self.release(|response| {
            let is_own = record.head?.id.generation.token == response.token;
            let milestone = if is_own { Milestone::ClosingSave } else { Milestone::SuccessorsSave };
            (record.writes_of(response.token, epoch) == WritesStatus::Saved).then_some(milestone)
        });
    }

    fn release(&mut self, by: impl Fn(&Response) -> Option<Milestone>) {
        self.responses.retain(|response| {
            let Some(milestone) = by(response) else { return true };
            self.truth.acknowledged |= response.writes;
            self.reached = Some(milestone);
            false
        });
    }
}

impl Files {
    pub(super) fn write(&self, state: &mut State, drone: usize) -> Option<()> {
        let job = state.running(drone)?;
        let token =
            job.token.filter(|_| !matches!(job.saver.next, Round::Capture { is_stopped: true, .. }))?;
        let write = 1 << state.used.writes;
        let copy = state.drones[drone].copy.as_mut()?;
        copy.writes |= write;
        // The record that let the backend start has named its token.
        state.responses.push(Response { token, writes: copy.writes, at_home: 1 << token, job: None });
        state.truth.at_least |= write;
        state.truth.at_most |= write;
        state.used.writes += 1;
        if self.breaks(Variant::ResponseDoesNotWait) {
            state.release(|_| Some(Milestone::Unchanged));
        }
        Some(())
    }

    /// A round of the saver with this token has succeeded.
    pub(super) fn finish_round(&self, state: &mut State, token: u64, milestone: Milestone) {
        let is_early = self.breaks(Variant::SaveBeginsTooEarly);
        state.release(|response| {
            response.job.filter(|job| *job == SaveJob::InRound || is_early)?;
            Some(if response.token == token { milestone } else { Milestone::SuccessorsSave })
        });
    }
}
