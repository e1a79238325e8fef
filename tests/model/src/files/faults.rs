//! What goes wrong, and what a disk keeps.

use std::sync::Arc;

use super::drone::Worker;
use super::saver::{Round, Saver};
use super::state::{Directory, Link, Stage, State};
use super::{Fault, Files, Variant, Violation};

impl Files {
    pub(super) fn fail(&self, state: &mut State, drone: usize, fault: Fault) -> Option<()> {
        let own = &mut state.drones[drone];
        match fault {
            Fault::LostReply | Fault::Late | Fault::Duplicate => {
                let is_running = state.running(drone).is_some();
                let worker = Worker { model: self, state, drone, fault: Some(fault) };
                if is_running { worker.save()? } else { worker.work()? }
            }
            Fault::Reload => {
                let writes = own.copy.as_ref()?.writes;
                let saved = self.breaks(Variant::TrustsAdopted).then_some(writes);
                state.running(drone)?.saver = Saver { saved, next: Round::Scan };
                state.fail_jobs();
            }
            Fault::StopEnds => match &mut state.running(drone)?.saver.next {
                Round::Capture { is_stopped, .. } if *is_stopped => *is_stopped = false,
                _ => return None,
            },
            Fault::Restart => drop(own.job.take()?),
            Fault::Expiry => {
                state.working_holder().filter(|(holder, job)| *holder == drone && job.next != Stage::End)?;
                state.log.holder = None;
            }
            Fault::Reboot { keeps_note, keeps_data } => state.reboot(drone, keeps_note, keeps_data)?,
            Fault::Tear => {
                own.copy.as_mut().filter(|copy| copy.synced_writes != Some(copy.writes))?.is_torn = true;
                state.reboot(drone, true, false)?
            }
            Fault::DiskLost | Fault::NewDataId => {
                own.copy.as_ref()?;
                own.copy.take_if(|_| fault == Fault::DiskLost);
                (own.disks, own.job) = (own.disks + 1, None);
                state.lose_copy(drone);
            }
            Fault::CopyDeleted => {
                // Later in a job the drone's next access fails, which ends the job as a restart does.
                own.copy.take_if(|_| own.job.as_ref().is_none_or(|job| job.next == Stage::Read))?;
                state.lose_copy(drone);
            }
            Fault::Eviction => self.evict(state, drone)?,
            Fault::Silence if own.link == Link::Heard => own.link = Link::Silent,
            Fault::StoreDown if !own.lacks_store => own.lacks_store = true,
            Fault::DeclaredLost if own.link != Link::DeclaredLost => state.declare_lost(drone),
            Fault::Damage if drone == 0 => {
                let data = state.store.get(state.head()?.id)?.needs[0]?;
                state.store.manifests.iter_mut().find(|it| it.save.id == data)?.is_corrupt = true;
                state.truth.has_damage = true;
            }
            Fault::Silence | Fault::StoreDown | Fault::DeclaredLost | Fault::Damage => return None,
        }
        state.used.faults += 1;
        Some(())
    }

    /// The log can open the record for a closed copy until the start's token has lost the key.
    fn evict(&self, state: &mut State, drone: usize) -> Option<()> {
        let is_closed = state.drones[drone].copy.as_ref()?.note.opened.is_none();
        let caller = state.caller(drone);
        let is_wanted = !state.reaches_log(drone)
            || state.log.record.is_open_at(caller.1)
            || state.log.holder.is_some_and(|holder| holder.drone == Some(caller));
        let may_go = (is_closed && (!is_wanted || self.breaks(Variant::EvictsUnasked)))
            || self.breaks(Variant::EvictsOpenCopy);
        (may_go && state.drones[drone].job.is_none()).then(|| state.delete_copy(drone))
    }

    pub(super) fn sync(&self, state: &mut State, drone: usize) -> Option<()> {
        let boot_id = state.here(drone).boot_id;
        let own = &mut state.drones[drone];
        let token = own.job.as_ref().and_then(|job| job.token);
        let copy = own.copy.as_mut()?;
        let is_lent = copy.note.opened.is_some_and(|opened| Some(opened.token) == token);
        if (copy.note.boot_id == boot_id || self.breaks(Variant::SyncsEarlierBoot))
            && (!is_lent || self.breaks(Variant::SyncsRunningCopy))
        {
            Arc::make_mut(&mut copy.note).is_synced = true;
        }
        copy.flush();
        Some(())
    }
}

impl Directory {
    pub(super) fn flush(&mut self) {
        (self.synced_note, self.synced_writes) = (Some(self.note.clone()), Some(self.writes));
    }
}

impl State {
    pub(super) fn delete_copy(&mut self, drone: usize) {
        let writes = self.drones[drone].copy.take().map_or(0, |copy| copy.writes);
        self.forbid(Violation::UnsavedDeleted, writes & !self.truth.saved != 0);
    }

    fn lose_copy(&mut self, drone: usize) {
        self.truth.has_lost_copy = true;
        self.truth.is_writer_lost |= self.is_writer(drone);
    }

    fn reboot(&mut self, drone: usize, keeps_note: bool, keeps_data: bool) -> Option<()> {
        let mut copy = self.drones[drone].copy.take()?;
        (self.drones[drone].boots, self.drones[drone].job) = (self.drones[drone].boots + 1, None);
        self.truth.has_lost_copy = true;
        if !copy.note.is_synced {
            self.lose_copy(drone);
        }
        match copy.synced_writes {
            _ if keeps_data => {}
            None => copy.is_torn = true,
            Some(writes) => {
                if self.is_writer(drone) {
                    self.truth.at_least &= !(copy.writes & !writes) | self.truth.committed;
                }
                copy.writes = writes;
            }
        }
        // A directory without a note is deleted.
        if let Some(note) = if keeps_note { Some(copy.note.clone()) } else { copy.synced_note.clone() } {
            copy.note = note;
            copy.flush();
            self.drones[drone].copy = Some(copy);
        }
        Some(())
    }
}
