//! The steps that preparing, saving and closing share, as in `drone/src/files/keeper.rs`. A task can be cancelled, or its machine
//! lose power, between any two of them.

use super::{FilesCopy, KeySlot};
use crate::controller::STORE_EPOCH;
use crate::invariants::{WriteIds, observe};
use crate::runtime::SimRuntime;
use crate::world::{MS, World, later};
use holdfast_api::files_record::{
    Fate, FilesChange, FilesRecord, Generation, Here, Note, Save, SaveId, SaveKind, TroubleKind, Verdict,
};
use openraft::async_runtime::AsyncRuntime;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a drone waits for its controller's response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(8);
/// Longest time that a step on the disk takes.
const DISK_NS_MAX: u64 = 10 * MS;
/// The file system is synced so long after a backend has ended.
const SYNC_DELAY_NS: u64 = 500 * MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// No controller has responded, or the record has changed. Decide again.
    Again,
    Store,
    /// The backend must not start.
    Refused,
}

pub type Result<T> = std::result::Result<T, Failure>;

/// The task of one key in one process of a drone.
#[derive(Clone, Copy)]
pub struct Keeper {
    pub machine: usize,
    pub start: u64,
    pub key: &'static str,
}

impl Keeper {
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

    pub fn copy(self, world: &mut World) -> &mut FilesCopy {
        world.machines[self.machine].copies.get_mut(self.key).expect("only this task removes the copy")
    }

    /// The generation of the backend that runs on the copy, if one does.
    pub fn running(self, world: &World) -> Option<Generation> {
        let copy = world.machines[self.machine].copies.get(self.key)?;
        copy.note.opened.filter(|_| observe(|it| it.exclusion.running(self.key) == Some(&copy.backend)))
    }

    /// Changes the record, or only reads it.
    pub async fn query(self, change: Option<FilesChange>) -> Result<(Verdict, FilesRecord)> {
        let (reply, replied) = oneshot::channel();
        let text = change.as_ref().map(|change| format!("{change:?}"));
        self.act(move |world| world.send_files_query(self.machine, self.key, change, reply)).await;
        let response = SimRuntime::timeout(QUERY_TIMEOUT, replied).await.ok().and_then(|it| it.ok());
        if let Some(text) = text {
            let verdict = response.as_ref().map(|(verdict, _)| *verdict);
            let line = move || format!("drone {} has {verdict:?} for {}: {text}", self.machine, self.key);
            self.act(move |world| world.note(line)).await;
        }
        response.ok_or(Failure::Again)
    }

    pub async fn apply(self, change: FilesChange) -> Result<()> {
        let (verdict, _) = self.query(Some(change)).await?;
        if verdict == Verdict::Done { Ok(()) } else { Err(Failure::Again) }
    }

    pub async fn report(self, record: &FilesRecord, kind: TroubleKind) -> Result<()> {
        if record.has_trouble(kind) {
            return Ok(());
        }
        self.apply(FilesChange::Trouble { generation: record.generation, kind, message: String::new() }).await
    }

    /// Reads the record, and removes a copy that cannot be used. Returns the head, and the fate of the copy that is left.
    pub async fn judge(self) -> Result<(FilesRecord, Option<Save>, Option<Fate>)> {
        let (_, record) = self.query(None).await?;
        self.check_after_reboot(&record).await?;
        let judge = move |world: &mut World| {
            let largest = world.files.saves.get(self.key).and_then(|saves| saves.values().next_back());
            let head = record.head_by(STORE_EPOCH, largest.map(|(save, _)| *save));
            let it = &mut world.machines[self.machine];
            let here = Here { data_id: &it.data_id, boot_id: &it.boot_id };
            let note = it.copies.get(self.key).map(|copy| &copy.note);
            let mut fate = note.map(|note| note.fate(&record, head, STORE_EPOCH, here));
            let has_rebooted = note.is_some_and(|note| note.boot_id != it.boot_id);
            let is_home = record.is_open_at(&it.data_id);
            if let Some(useless) = fate.take_if(|fate| matches!(fate, Fate::Outdated | Fate::Unsaved)) {
                it.copies.remove(self.key);
                world.note(|| {
                    format!("drone {} gives up its copy of {}: {useless:?}", self.machine, self.key)
                });
            }
            (record, head, fate, is_home, has_rebooted)
        };
        let (record, head, fate, is_home, has_rebooted) = self.on_disk(judge).await;
        if fate == Some(Fate::Home) && has_rebooted {
            self.apply(FilesChange::Rebooted { generation: record.generation, head: record.head_id() })
                .await?;
        } else if fate != Some(Fate::Home) && is_home {
            self.report(&record, TroubleKind::Missing).await?;
        }
        Ok((record, head, fate))
    }

    /// Closes the note of a copy that was in use at a power loss, if the copy equals the head.
    async fn check_after_reboot(self, record: &FilesRecord) -> Result<()> {
        let head = record.head;
        let base = record.head_id();
        let compare = move |world: &mut World| {
            let it = &world.machines[self.machine];
            let here = Here { data_id: &it.data_id, boot_id: &it.boot_id };
            let copy = it.copies.get(self.key).filter(|copy| copy.note.needs_comparison(head, here))?;
            (copy.writes == self.content(world, base)).then(|| it.data_id.clone())
        };
        let Some(data_id) = self.on_disk(compare).await else { return Ok(()) };
        if record.is_open_at(&data_id) {
            self.apply(FilesChange::Rebooted { generation: record.generation, head: base }).await?;
        }
        let close = move |world: &mut World| {
            let boot_id = world.machines[self.machine].boot_id.clone();
            self.copy(world).note = Note { data_id, boot_id, base, opened: None, is_synced: true };
        };
        self.on_disk(close).await;
        Ok(())
    }

    /// Makes one request to the store.
    pub async fn request(self) -> Result<()> {
        let (takes, succeeds) = self.act(move |world| world.draw_store_request(self.machine)).await;
        SimRuntime::sleep(takes).await;
        if succeeds { Ok(()) } else { Err(Failure::Store) }
    }

    pub fn content(self, world: &World, save: Option<SaveId>) -> WriteIds {
        save.map(|id| world.files.saves[self.key][&id].1.clone()).unwrap_or_default()
    }

    /// Gives the key a closed copy that equals `base`.
    pub async fn download(self, base: Option<SaveId>) -> Result<()> {
        if base.is_some() {
            self.request().await?;
        }
        let install = move |world: &mut World| {
            let (writes, it) = (self.content(world, base), &mut world.machines[self.machine]);
            let (data_id, boot_id) = (it.data_id.clone(), it.boot_id.clone());
            let note = Note { data_id, boot_id, base, opened: None, is_synced: base.is_none() };
            it.copies.insert(
                self.key,
                FilesCopy { note, backend: String::new(), writes, synced: WriteIds::new() },
            );
        };
        self.on_disk(install).await;
        Ok(())
    }

    /// Puts a save into the store. `previous` is its parent, or a later attempt.
    pub async fn upload(
        self,
        generation: Generation,
        kind: SaveKind,
        previous: Option<SaveId>,
        writes: WriteIds,
    ) -> Result<Save> {
        self.request().await?;
        let put = move |world: &mut World| {
            let it = &world.machines[self.machine];
            let as_of_ms = (it.wall_ms + it.boot_ms(world.now_ns())).max(0).cast_unsigned();
            let id = SaveId::next(generation, previous, as_of_ms);
            let save = Save { id, kind, as_of_ms, bytes: writes.len() as u64, files: 1 };
            observe(|it| it.files_follow_their_key.uploaded(self.key, id, &writes));
            observe(|it| it.alarms_are_done.uploaded(self.key, id, &writes));
            world.files.saves.entry(self.key).or_default().insert(id, (save, writes));
            save
        };
        Ok(self.act(put).await)
    }

    /// Rewrites the copy's note. It is open for a backend that is about to get the copy.
    pub async fn note(self, base: Option<SaveId>, opened: Option<Generation>) {
        let write = move |world: &mut World| {
            let boot_id = world.machines[self.machine].boot_id.clone();
            let note = &mut self.copy(world).note;
            let is_synced = note.is_synced && opened.is_none();
            *note = Note { base, opened, boot_id, is_synced, ..note.clone() };
        };
        self.on_disk(write).await;
    }

    /// Has the file system synced shortly. That covers the usable copy of an ended backend, unless another backend gets it first.
    pub fn request_sync(self, world: &mut World) {
        let opened = self.copy(world).note.opened;
        let sync = move |world: &mut World| {
            let copy = world.machines[self.machine].copies.get_mut(self.key);
            if let Some(copy) = copy.filter(|copy| copy.note.opened <= opened) {
                copy.synced = copy.writes.clone();
                copy.note.is_synced = true;
            }
        };
        world.after(SYNC_DELAY_NS, move |world| world.as_drone((self.machine, self.start), sync));
    }
}
