//! Carries out the effects of the real operations on the simulated disk, store and controller.

use super::{FilesCopy, KeySlot};
use crate::controller::{Transfer, transfer};
use crate::invariants::{WriteIds, observe};
use crate::runtime::{SimRuntime, now_ns};
use crate::world::{MS, World, later};
use holdfast_agent::files::{Failure, FilesEffect, FilesEvent, Logged, Result, WorkingCopy, WorkingCopyMeta};
use holdfast_api::files_record::{FilesChange, FilesError, Generation, Save, SaveId, SaveKind, Verdict};
use holdfast_types::files::CLUSTER_STORE;
use openraft::async_runtime::AsyncRuntime;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How long a drone waits for its controller's response, and the same for a brief read.
const QUERY_TIMEOUT: Duration = Duration::from_secs(8);
const BRIEF_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest time that a step on the disk takes.
const DISK_NS_MAX: u64 = 10 * MS;
/// The file system is synced so long after that was asked for.
const SYNC_DELAY_NS: u64 = 500 * MS;

/// Virtual time as the standard library's clock.
pub fn now() -> Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    *START + Duration::from_nanos(now_ns())
}

/// The task of one key in one process of a drone. It can be cancelled, or its machine lose power, whenever it
/// waits.
#[derive(Clone, Copy)]
pub struct KeyTask {
    pub machine: usize,
    pub start: u64,
    pub key: &'static str,
    pub store_url: &'static str,
}

impl KeyTask {
    /// Does something in the world, once the drone is not paused.
    pub async fn act<T: Send + 'static>(self, job: impl FnOnce(&mut World) -> T + Send + 'static) -> T {
        let (reply, replied) = oneshot::channel();
        later(move |world| {
            world.as_drone((self.machine, self.start), move |world| {
                // Otherwise the task has been cancelled.
                if !reply.is_closed() {
                    let _ = reply.send(job(world));
                }
            });
        });
        replied.await.expect("the task ends with its drone")
    }

    pub async fn on_disk<T: Send + 'static>(self, job: impl FnOnce(&mut World) -> T + Send + 'static) -> T {
        SimRuntime::sleep(Duration::from_nanos(self.act(|world| world.dice.below(DISK_NS_MAX)).await)).await;
        self.act(job).await
    }

    pub fn slot(self, world: &mut World) -> &mut KeySlot {
        let drone = world.machines[self.machine].drone(self.start);
        drone.and_then(|drone| drone.files.get_mut(self.key)).expect("a task has its slot")
    }

    pub fn state(self, world: &mut World) -> &mut WorkingCopy {
        &mut self.slot(world).copy
    }

    pub fn disk(self, world: &mut World) -> &mut FilesCopy {
        world.machines[self.machine].copies.get_mut(self.key).expect("only this task removes the copy")
    }

    /// Whether a backend runs on the copy.
    pub fn runs(self, world: &World) -> bool {
        let copy = world.machines[self.machine].copies.get(self.key);
        copy.is_some_and(|copy| observe(|it| it.exclusion.running(self.key) == Some(&copy.note.backend)))
    }

    pub async fn carry_out(self, effect: FilesEffect) -> Result<FilesEvent> {
        match effect {
            FilesEffect::Pause(pause) => SimRuntime::sleep(pause).await,
            FilesEffect::Read | FilesEffect::ReadOwned => {
                return Ok(self.query(None, QUERY_TIMEOUT).await?.into());
            }
            FilesEffect::ReadBriefly => return Ok(self.query(None, BRIEF_TIMEOUT).await?.into()),
            FilesEffect::Propose(_, change) => {
                return Ok(self.query(Some(change), QUERY_TIMEOUT).await?.into());
            }
            FilesEffect::Apply(_, change) | FilesEffect::Commit(_, change) => {
                let logged = self.query(Some(change), QUERY_TIMEOUT).await?;
                return (logged.log.verdict == Verdict::Done).then(|| logged.into()).ok_or(Failure::Changed);
            }
            FilesEffect::WriteNote(update) => {
                self.on_disk(move |world| self.change_note(world, |note| note.update(update))).await;
            }
            FilesEffect::RequestSync => self.act(move |world| self.request_sync(world)).await,
            FilesEffect::FindBackend(_) => {
                return Ok(FilesEvent::Answer(self.on_disk(move |world| self.runs(world)).await));
            }
            FilesEffect::GiveUp { is_unsaved } => {
                let remove = move |world: &mut World| {
                    world.machines[self.machine].copies.remove(self.key);
                    self.state(world).note = None;
                    world.note(|| {
                        format!("drone {} gives up {}; unsaved: {is_unsaved}", self.machine, self.key)
                    });
                };
                self.on_disk(remove).await;
            }
            FilesEffect::FindLargest(_) => {
                self.request().await?;
                let largest =
                    move |world: &mut World| Some(world.files.saves.get(self.key)?.last_key_value()?.1.0);
                return Ok(FilesEvent::Save(self.act(largest).await));
            }
            FilesEffect::Compare(save) => {
                self.request().await?;
                let equals = move |world: &mut World| self.content(world, save) == self.disk(world).writes;
                return Ok(FilesEvent::Answer(self.on_disk(equals).await));
            }
            FilesEffect::Download(_, head, note) => {
                if let Some(head) = head {
                    self.request().await?;
                    self.ask_copies(Transfer::Download(head.id)).await?;
                }
                let install = move |world: &mut World| {
                    let writes = self.content(world, head.map(|head| head.id));
                    let copy =
                        FilesCopy { note: WorkingCopyMeta::clone(&note), writes, synced: WriteIds::new() };
                    world.machines[self.machine].copies.insert(self.key, copy);
                    self.state(world).install(*note, now());
                };
                self.on_disk(install).await;
            }
            FilesEffect::Probe | FilesEffect::Heal(_) => self.request().await?,
            FilesEffect::UploadMarker(generation, parent) => {
                let writes = self.act(move |world| self.content(world, parent)).await;
                return self.upload(generation, SaveKind::Resume, parent, writes).await;
            }
            FilesEffect::UploadFinal(plan) => {
                let writes = self.on_disk(move |world| self.disk(world).writes.clone()).await;
                let parent = plan.parent;
                if plan.may_skip && self.act(move |world| self.content(world, parent)).await == writes {
                    return Ok(FilesEvent::Save(None));
                }
                return self.upload(plan.generation, SaveKind::End, plan.parent, writes).await;
            }
            // No operator changes a copy or the store's owner, and neither a write nor an upload outlives its
            // backend.
            FilesEffect::Refresh | FilesEffect::FailIfDisowned | FilesEffect::CheckRollback { .. } => {}
            FilesEffect::CheckStrayWriters | FilesEffect::CountSetback => {}
        }
        Ok(FilesEvent::Done)
    }

    /// Changes the record, or only reads it.
    async fn query(self, change: Option<FilesChange>, timeout: Duration) -> Result<Logged> {
        let (reply, replied) = oneshot::channel();
        let text = change.as_ref().map(|change| format!("{change:?}"));
        self.act(move |world| world.send_files_query(self.machine, self.key, change, reply)).await;
        let reply = SimRuntime::timeout(timeout, replied).await.ok().and_then(|it| it.ok());
        if let Some(text) = text {
            let verdict = reply.as_ref().map(|reply| reply.verdict);
            let line = move || format!("drone {} has {verdict:?} for {}: {text}", self.machine, self.key);
            self.act(move |world| world.note(line)).await;
        }
        Logged::of(reply.ok_or_else(|| Failure::NoReply("the query is lost".to_owned()))?, self.store_url)
    }

    /// Makes one request to the store.
    async fn request(self) -> Result<()> {
        let (takes, succeeds) = self.act(move |world| world.draw_store_request(self.machine)).await;
        SimRuntime::sleep(takes).await;
        if succeeds { Ok(()) } else { Err(FilesError::Store("the store is out of reach".to_owned()).into()) }
    }

    /// With the built-in store, a request that moves a save also needs the controllers' copies.
    async fn ask_copies(self, request: Transfer) -> Result<()> {
        if self.store_url != CLUSTER_STORE {
            return Ok(());
        }
        let hosts = self.act(|world| world.hosts.len()).await;
        if transfer(self.machine, hosts, request).await {
            return Ok(());
        }
        Err(FilesError::Store("too few copies respond".to_owned()).into())
    }

    fn content(self, world: &World, save: Option<SaveId>) -> WriteIds {
        save.map(|id| world.files.saves[self.key][&id].1.clone()).unwrap_or_default()
    }

    pub async fn upload(
        self,
        generation: Generation,
        kind: SaveKind,
        parent: Option<SaveId>,
        writes: WriteIds,
    ) -> Result<FilesEvent> {
        self.request().await?;
        let put = move |world: &mut World| {
            let it = &world.machines[self.machine];
            let as_of_ms = (it.wall_ms + it.boot_ms(world.now_ns())).max(0).cast_unsigned();
            let id = self.state(world).next_save_id(generation, parent, as_of_ms);
            let save = Save { id, kind, as_of_ms, bytes: writes.len() as u64, files: 1 };
            observe(|it| it.files_follow_their_key.uploaded(self.key, id, &writes));
            observe(|it| it.alarms_are_done.uploaded(self.key, id, &writes));
            world.files.saves.entry(self.key).or_default().insert(id, (save, writes));
            save
        };
        let save = self.act(put).await;
        self.ask_copies(Transfer::Upload(save.id)).await?;
        Ok(FilesEvent::Save(Some(save)))
    }

    /// Changes the note in memory and on the disk, if there is a copy.
    pub fn change_note<T>(self, world: &mut World, change: impl FnOnce(&mut WorkingCopyMeta) -> T) {
        let Some(note) = &mut self.state(world).note else { return };
        change(note);
        let mut stored = note.clone();
        stored.unsynced_since = None;
        self.disk(world).note = stored;
    }

    pub fn request_sync(self, world: &mut World) {
        let sync = move |world: &mut World| {
            if let Some(copy) = world.machines[self.machine].copies.get_mut(self.key) {
                copy.synced.clone_from(&copy.writes);
                self.change_note(world, |note| note.cover_by_sync(now()));
            }
        };
        world.after(SYNC_DELAY_NS, move |world| world.as_drone((self.machine, self.start), sync));
    }
}
