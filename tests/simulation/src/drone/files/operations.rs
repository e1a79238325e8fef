//! Runs the real operations of a key in turn: the start, the saver while the backend runs, and then closes.

use super::effects::{KeyTask, now};
use crate::controller::files_key;
use crate::invariants::observe;
use crate::runtime::SimRuntime;
use crate::world::World;
use holdfast_agent::Observation;
use holdfast_agent::files::{
    Borrower, FilesEvent, NextEffects, Prepared, Result, Saver, SaverEffect, WorkingCopy, WorkingCopyClose,
    WorkingCopyStart,
};
use holdfast_api::files_record::SaveKind;
use openraft::async_runtime::AsyncRuntime;
use std::ops::ControlFlow::{Break, Continue};
use std::time::{Duration, Instant};

/// Pause after a close that has failed.
const RETRY: Duration = Duration::from_millis(500);
/// The `every_seconds` of the keys. The end of a backend is noticed as late, so that some starts find the record open.
const EVERY_SECONDS: u32 = 1;
/// How often a drone checks whether it has a record to close, which a late entry may have opened.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

impl KeyTask {
    /// `spawn` has the name and the token of the backend which is to start.
    pub async fn run(self, spawn: Option<(String, u64)>) {
        if let Some((backend, token)) = spawn {
            let start = WorkingCopyStart::new(
                Borrower {
                    backend,
                    every_seconds: EVERY_SECONDS,
                    excludes: false,
                    limits: Default::default(),
                },
                token,
                Duration::ZERO,
            );
            let prepared = self.operate(start, WorkingCopyStart::step).await;
            if let Some(is_saved) = self.act(move |world| self.start_backend(world, token, prepared)).await {
                self.keep_saving(is_saved).await;
            }
        }
        loop {
            // An earlier process may have started it.
            if self.act(move |world| self.runs(world)).await {
                self.keep_saving(false).await;
            }
            let result = self.operate(WorkingCopyClose::new(true), WorkingCopyClose::step).await;
            SimRuntime::sleep(if result.is_ok() { IDLE_INTERVAL } else { RETRY }).await;
        }
    }

    async fn operate<O: Send + 'static, T: Send + 'static>(
        self,
        mut operation: O,
        step: fn(&mut O, &mut WorkingCopy, Result<FilesEvent>, Instant) -> NextEffects<T>,
    ) -> Result<T> {
        let mut outcome = Ok(FilesEvent::Done);
        loop {
            let next;
            (next, operation) = self
                .act(move |world| (step(&mut operation, self.state(world), outcome, now()), operation))
                .await;
            let effects = match next? {
                Continue(effects) => effects,
                Break(result) => return Ok(result),
            };
            outcome = Ok(FilesEvent::Done);
            for effect in effects {
                if outcome.is_ok() {
                    outcome = self.carry_out(effect).await;
                }
            }
        }
    }

    /// Returns whether the copy equals the head, if the backend has got it.
    fn start_backend(self, world: &mut World, token: u64, prepared: Result<Prepared>) -> Option<bool> {
        let drone = (self.machine, self.start);
        let backend = self.slot(world).prepares.take()?;
        if let Err(failure) = &prepared {
            let problem = format!("cannot prepare the files of {backend}: {failure}");
            world.note(|| problem.clone());
            world.observe_later(drone, backend.clone(), Observation::Failed(problem));
            world.give_up_start(drone, backend);
            return None;
        }
        observe(|it| it.held_for_something.idle(&backend, world.now_ns()));
        self.state(world).lend();
        world.start_if_wanted(drone, &backend, self.key, token);
        if observe(|it| it.exclusion.running(self.key) == Some(&backend)) {
            observe(|it| {
                let is_complete =
                    it.files_follow_their_key.started(self.key, token, &self.disk(world).writes);
                it.check("files_follow_their_key", is_complete);
            });
        }
        Some(prepared.ok()?.is_saved)
    }

    /// Runs the saver until it finds between two save passes that the backend has ended.
    async fn keep_saving(self, is_saved: bool) {
        let begin = move |world: &mut World| {
            let token = self.disk(world).note.facts.opened.map(|opened| opened.token);
            self.slot(world).saves = token;
            let saver = Saver::new(files_key(self.key), self.state(world), is_saved, now());
            (
                saver.expect("a backend runs on an open copy"),
                is_saved.then_some(self.disk(world).writes.len()),
            )
        };
        // How many writes the copy had at the last capture.
        let (mut saver, mut captured) = self.act(begin).await;
        let mut outcome = Ok(FilesEvent::Done);
        'saving: loop {
            let next;
            (next, saver) =
                self.act(move |world| (saver.step(self.state(world), outcome, now()), saver)).await;
            let Some(effects) = next else { break };
            outcome = Ok(FilesEvent::Done);
            for effect in effects {
                if matches!(effect, SaverEffect::AwaitJobs { .. })
                    && !self.act(move |world| self.runs(world)).await
                {
                    break 'saving;
                }
                if outcome.is_ok() {
                    outcome = self.carry_out_for_saver(effect, &mut captured).await;
                }
            }
        }
        let end = move |world: &mut World| {
            let is_gone = !self.runs(world);
            let slot = self.slot(world);
            slot.copy.take_back(is_gone);
            slot.stop_saving();
        };
        self.act(end).await;
    }

    async fn carry_out_for_saver(
        self,
        effect: SaverEffect,
        captured: &mut Option<usize>,
    ) -> Result<FilesEvent> {
        match effect {
            SaverEffect::Common(effect) => return self.carry_out(effect).await,
            SaverEffect::AwaitJobs { not_before, due } => {
                SimRuntime::sleep(not_before - now()).await;
                let job_arrived = self.act(move |world| self.slot(world).job_arrived.clone()).await;
                let _ = SimRuntime::timeout(due - now(), job_arrived.notified()).await;
                return Ok(FilesEvent::Answer(self.act(move |world| self.slot(world).take_jobs()).await));
            }
            SaverEffect::Scan { .. } => {
                let count = self.on_disk(move |world| self.disk(world).writes.len()).await;
                return Ok(FilesEvent::Answer(*captured != Some(count)));
            }
            SaverEffect::Flush => self.act(move |world| self.request_sync(world)).await,
            SaverEffect::JoinEarlierUpload => {}
            SaverEffect::NoteCommit(save) => {
                self.on_disk(move |world| self.change_note(world, |note| note.facts.base = Some(save))).await;
            }
            SaverEffect::Upload(plan) => {
                let writes = self.on_disk(move |world| self.disk(world).writes.clone()).await;
                *captured = Some(writes.len());
                return self.upload(plan.generation, SaveKind::Running, plan.parent, writes).await;
            }
            SaverEffect::ForgetCapture => *captured = None,
            SaverEffect::Respond(result) => {
                let respond = move |world: &mut World| {
                    if world.options.saves_begin_too_early {
                        self.slot(world).take_jobs();
                    }
                    let jobs = std::mem::take(&mut self.slot(world).pass);
                    if result.is_ok() {
                        jobs.into_iter().for_each(|respond| respond(world));
                    }
                };
                self.act(respond).await;
            }
        }
        Ok(FilesEvent::Done)
    }
}
