//! The controllers' copies of the built-in store, and their faults. The design tolerates any number of silent
//! copies, and the loss of one while the others are complete and no voter is being replaced.

use super::{SECOND, World};
use crate::controller::{Controller, commit_upload};
use crate::invariants::observe;
use crate::runtime::spawn_in;
use holdfast_state::files::CopyReads;
use holdfast_state::log::Command;
use holdfast_types::files::{DirectoryId, SaveId};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Longest time for which the copies stay as they are.
const COPIES_STATE_NS_MAX: u64 = 25 * SECOND;

/// A save consists of one of each. Its id has a fencing token, so it also identifies the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreObject {
    Pack(SaveId),
    Manifest(SaveId),
}

/// A host's `--files-dir`. Every write to it is synced at once.
#[derive(Default)]
pub struct StoreCopy {
    directory: DirectoryId,
    /// The log index up to which it has all required saves.
    pub cursor: u64,
    objects: BTreeSet<StoreObject>,
    is_silent: bool,
}

pub type SharedCopy = Arc<Mutex<StoreCopy>>;

impl StoreCopy {
    /// Each host has its own range of directory ids.
    pub(super) fn of_host(host: usize) -> SharedCopy {
        Arc::new(Mutex::new(Self { directory: (host as u64) << 32, ..Self::default() }))
    }

    /// `None` while it is silent.
    pub fn directory(&self) -> Option<DirectoryId> {
        (!self.is_silent).then_some(self.directory)
    }

    pub fn has(&self, object: StoreObject) -> bool {
        !self.is_silent && self.objects.contains(&object)
    }

    /// Fails if it is silent, or no longer that directory.
    pub fn write(&mut self, directory: DirectoryId, object: StoreObject) -> Option<()> {
        self.directory().filter(|present| *present == directory)?;
        self.objects.insert(object);
        observe(|it| it.saves_have_copies.written(directory, object));
        Some(())
    }

    /// Removes everything, including the marker.
    pub(super) fn empty(&mut self) {
        let destroyed = self.directory;
        self.objects.clear();
        self.directory += 1;
        self.cursor = 0;
        observe(|it| it.saves_have_copies.replaced(destroyed, self.directory));
    }
}

impl World {
    pub(super) fn disturb_copies(&mut self) {
        let lasts_ns = self.dice.below(COPIES_STATE_NS_MAX);
        self.after(lasts_ns, Self::disturb_copies);
        if self.heals_since.is_some() {
            return;
        }
        let permille = self.dice.pick(&[0, 0, 300, 500]).unwrap_or(0);
        let silent: Vec<usize> = (0..self.hosts.len()).filter(|_| self.dice.chance(permille)).collect();
        for (host, it) in self.hosts.iter().enumerate() {
            it.copy.lock().is_silent = silent.contains(&host);
        }
        self.note(|| format!("the copies of hosts {silent:?} are silent"));
        let host = self.dice.index(self.hosts.len());
        if self.dice.chance(400) && self.may_destroy_copy(host) {
            self.hosts[host].copy.lock().empty();
            self.counts.copies_emptied += 1;
            self.note(|| format!("the copy of host {host} is emptied"));
        }
    }

    pub(super) fn mend_copies(&self) {
        self.hosts.iter().for_each(|host| host.copy.lock().is_silent = false);
    }

    pub(super) fn may_destroy_copy(&self, host: usize) -> bool {
        if !self.options.has_built_in_store {
            return true;
        }
        let member = self.hosts[host].disk().naming.as_ref().map(|naming| naming.member_id);
        let others = self.hosts.len() - 1;
        self.replaces.is_none()
            && member
                .is_some_and(|member| observe(|it| it.saves_have_copies.complete_others(member)) == others)
    }

    /// A host whose copy is not on record with this leader, or lacks a required save.
    pub(super) fn host_with_incomplete_copy(&self, leader: &Controller) -> Option<usize> {
        if !self.options.has_built_in_store {
            return None;
        }
        let record = leader.state.read(|view| view.copies()).expect("the state can be read");
        self.hosts.iter().position(|host| {
            let copy = host.copy.lock();
            copy.cursor < record.last_index()
                || !record.voters.directories.values().any(|directory| *directory == copy.directory)
        })
    }

    /// Uploads a save through this host's controller, which then proposes the command that commits it.
    pub(super) fn commit_to_copies(&self, host: usize, save: SaveId, command: Command) {
        let Some(running) = &self.hosts[host].running else { return };
        let Some(controller) = running.controller.clone() else { return };
        spawn_in(running.process, commit_upload(controller, save, command));
    }

    /// Sends a request from any machine to a host's controller, which runs `work`. `respond` is dropped if
    /// that fails, or if a message is lost.
    pub fn send_copy_request<T: Send + 'static, F: Future<Output = Option<T>> + Send + 'static>(
        &mut self,
        from: usize,
        host: usize,
        work: impl FnOnce(Arc<Controller>) -> F + 'static,
        respond: impl FnOnce(T) + Send + 'static,
    ) {
        self.on_arrival(from, host, move |world| {
            let Some(running) = &world.hosts[host].running else { return };
            let Some(working) = running.controller.clone().map(work) else { return };
            spawn_in(running.process, async move {
                let Some(response) = working.await else { return };
                super::later(move |world| world.on_arrival(host, from, move |_| respond(response)));
            });
        });
    }
}
