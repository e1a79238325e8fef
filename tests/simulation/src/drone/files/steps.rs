//! What a key's task does before a backend starts, while it runs, and after its end. It follows `drone/src/files`.

use super::keeper::{Failure, Keeper, Result};
use crate::controller::STORE_EPOCH;
use crate::invariants::observe;
use crate::runtime::{SimInstant, SimRuntime};
use crate::world::World;
use holdfast_agent::Observation;
use holdfast_api::files_record::{Fate, FilesChange, Generation, SaveId, SaveKind, TroubleKind, Verdict};
use openraft::async_runtime::{AsyncRuntime, Instant};
use std::time::Duration;

/// How long a start waits for controllers and other drones.
const PATIENCE: Duration = Duration::from_secs(90);
/// Pause after a failure.
const RETRY: Duration = Duration::from_millis(500);
/// The `every_seconds` of the keys. The end of a backend is noticed as late, so that some starts find the record open.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a drone checks whether it has a record to close, which a late entry may have opened.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// What the saver of a running backend knows.
struct Saver {
    generation: Generation,
    head: Option<SaveId>,
    last_attempt: Option<SaveId>,
    /// How many writes the copy had when it was known to equal `head`.
    saved: Option<usize>,
}

/// Repeats an attempt while it has to be decided again.
async fn repeat<T, F: Future<Output = Result<T>>>(attempt: impl Fn() -> F) -> Result<T> {
    let until = SimInstant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(Failure::Again) if SimInstant::now() < until => {}
            result => return result,
        }
        SimRuntime::sleep(RETRY).await;
    }
}

impl Keeper {
    /// `token` is that of the backend which is to start.
    pub async fn run(self, token: Option<u64>) {
        if let Some(token) = token {
            let prepared = self.prepare(token).await;
            let failure = prepared.as_ref().err().copied();
            self.act(move |world| self.start_backend(world, token, failure)).await;
            if let Ok(saver) = prepared {
                self.keep_saving(saver).await;
            }
        }
        loop {
            let result = match self.act(move |world| self.running(world)).await {
                Some(generation) => self.adopt(generation).await,
                None => self.close().await,
            };
            SimRuntime::sleep(if result.is_ok() { IDLE_INTERVAL } else { RETRY }).await;
        }
    }

    async fn prepare(self, token: u64) -> Result<Saver> {
        let generation = Generation { epoch: STORE_EPOCH, token };
        let (mut head, needs_marker, continues) = repeat(|| self.open(generation)).await?;
        self.note(head, Some(generation)).await;
        if needs_marker {
            let parent = head;
            let writes = self.act(move |world| self.content(world, parent)).await;
            let save = self.upload(generation, SaveKind::Resume, parent, writes).await?;
            repeat(|| self.apply(FilesChange::Commit { parent, save })).await?;
            head = Some(save.id);
            self.note(head, Some(generation)).await;
        }
        let count = self.act(move |world| self.copy(world).writes.len()).await;
        Ok(Saver { generation, head, last_attempt: None, saved: (!continues).then_some(count) })
    }

    /// Decides once. Returns the head, whether it needs a marker, and whether the copy may be ahead of it.
    async fn open(self, generation: Generation) -> Result<(Option<SaveId>, bool, bool)> {
        let (record, head, fate) = self.judge().await?;
        if fate.is_none() {
            self.download(head.map(|head| head.id)).await?;
        }
        let continues = fate == Some(Fate::Home);
        if record.is_open && !continues {
            self.request().await?;
        }
        match self.query(Some(FilesChange::Open { token: generation.token, head, continues })).await? {
            (Verdict::Done, after) if (after.generation, after.head) == (generation, head) => {
                Ok((after.head_id(), after.needs_marker, continues))
            }
            (Verdict::Done | Verdict::Changed | Verdict::Wait, _) => Err(Failure::Again),
            (Verdict::Unavailable, after) if after.has_trouble(TroubleKind::Pending) => Err(Failure::Again),
            (Verdict::Unavailable | Verdict::Fenced, _) => Err(Failure::Refused),
        }
    }

    fn start_backend(self, world: &mut World, token: u64, failure: Option<Failure>) {
        let drone = (self.machine, self.start);
        let Some(backend) = self.slot(world).prepares.take() else { return };
        if let Some(failure) = failure {
            let problem = format!("cannot prepare the files of {backend}: {failure:?}");
            world.note(|| problem.clone());
            world.observe_later(drone, backend.clone(), Observation::Failed(problem));
            return world.give_up_start(drone, backend);
        }
        observe(|it| it.held_for_something.idle(&backend, world.now_ns()));
        self.copy(world).backend.clone_from(&backend);
        world.start_if_wanted(drone, &backend, self.key, token);
        if self.running(world).is_some() {
            observe(|it| {
                let is_complete =
                    it.files_follow_their_key.started(self.key, token, &self.copy(world).writes);
                it.check("files_follow_their_key", is_complete);
            });
        }
    }

    /// Saves a backend that an earlier process has started, and closes the record after its end.
    async fn adopt(self, generation: Generation) -> Result<()> {
        let head = self.query(None).await?.1.head_id();
        self.keep_saving(Saver { generation, head, last_attempt: None, saved: None }).await;
        self.close().await
    }

    /// Makes rounds until the backend has ended. Jobs share the first round that begins after they have arrived.
    async fn keep_saving(self, mut saver: Saver) {
        let token = saver.generation.token;
        let begin = move |world: &mut World| {
            let runs = self.running(world).is_some();
            let slot = self.slot(world);
            (slot.saves, slot.round) = (runs.then_some(token), std::mem::take(&mut slot.jobs));
            if !runs {
                slot.round.clear();
            }
            runs.then(|| slot.job_arrived.clone())
        };
        while let Some(job_arrived) = self.act(begin).await {
            let is_saved = self.save_round(&mut saver).await.is_ok();
            let end = move |world: &mut World| {
                let takes_late_jobs = world.options.saves_begin_too_early;
                let slot = self.slot(world);
                let mut jobs = std::mem::take(&mut slot.round);
                if takes_late_jobs {
                    jobs.append(&mut slot.jobs);
                }
                jobs.into_iter().filter(|_| is_saved).for_each(|respond| respond(world));
            };
            self.act(end).await;
            if !is_saved {
                SimRuntime::sleep(RETRY).await;
            }
            let _ = SimRuntime::timeout(SAVE_INTERVAL, job_arrived.notified()).await;
        }
    }

    async fn save_round(self, saver: &mut Saver) -> Result<()> {
        let Saver { generation, head: parent, last_attempt, saved } = *saver;
        let capture = move |world: &mut World| {
            let copy = self.copy(world);
            (saved != Some(copy.writes.len())).then(|| copy.writes.clone())
        };
        let Some(writes) = self.on_disk(capture).await else { return Ok(()) };
        let count = writes.len();
        let Ok(save) = self.upload(generation, SaveKind::Running, parent.max(last_attempt), writes).await
        else {
            let (_, record) = self.query(None).await?;
            if record.generation == generation {
                self.report(&record, TroubleKind::Pending).await?;
            }
            return Err(Failure::Store);
        };
        saver.last_attempt = Some(save.id);
        let (verdict, record) = self.query(Some(FilesChange::Commit { parent, save })).await?;
        // An attempt whose response was lost may have become the head.
        saver.head = record.head_id();
        if verdict != Verdict::Done {
            return Err(Failure::Again);
        }
        saver.saved = Some(count);
        Ok(())
    }

    /// Saves the copy if it is the key's files, and notes that it is closed.
    async fn close(self) -> Result<()> {
        let (record, _, fate) = self.judge().await?;
        let parent = record.head_id();
        if fate.is_some() {
            self.act(move |world| self.request_sync(world)).await;
        }
        if fate == Some(Fate::Equal) {
            self.note(parent, None).await;
        }
        if fate != Some(Fate::Home) {
            return Ok(());
        }
        let writes = self.on_disk(move |world| self.copy(world).writes.clone()).await;
        let Ok(save) = self.upload(record.generation, SaveKind::End, parent, writes).await else {
            self.report(&record, TroubleKind::Failing).await?;
            return Err(Failure::Store);
        };
        self.apply(FilesChange::Commit { parent, save }).await?;
        self.note(Some(save.id), None).await;
        Ok(())
    }
}
