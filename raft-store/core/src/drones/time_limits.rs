//! Ends backends at their lifetime limit, at their idle limit, and at their drone's drain deadline.
//!
//! *Lifetimes and drains* are found through time indexes, a bounded number by each entry. The state holds how far a drain has
//! come, so it continues through leader changes and restarts.
//!
//! *Idle* backends of our own drones are ended only by a new notice of their drone, never by time alone. So a drone that is
//! cut off, cannot look at connections or was restarted ends nothing. The answer to a notice says when the limit will be
//! reached; the drone then looks again and sends another notice. A connection may arrive while notice and order are in
//! flight. So the order names the notice, the drone ignores it if it has seen a connection since, and its next notice takes
//! the order back. What proxies say of the backend counts beside what its drone sees.
//!
//! Plane's drones send no notices, so each keep-alive of a proxy moves the backend's entry in the time index.

use super::commands::ActivityReport;
use super::limits::{DRAIN_ENDS_PER_ENTRY_MAX, DRAINS_PER_ENTRY_MAX, ENDS_PER_ENTRY_MAX};
use crate::backends::{ActivityRecord, drone_of};
use crate::entry::{Applier, Outcome};
use crate::tables::{ReadState, StateError, Table, damaged, name_of, row_keys};
use holdfast_types::{TerminationKind, TerminationReason};

/// The drone kills what has not ended after its grace period.
const KIND: TerminationKind = TerminationKind::Soft;
const REASON: TerminationReason = TerminationReason::Swept;
/// No backend is ended as idle while its alarm is due. Its drone reports it again after the idle limit, but no sooner than this.
const RUNG_ASK_AGAIN_MS_MIN: u64 = 2_000;

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn enforce_time_limits(&mut self) -> Result<Outcome, StateError> {
        let until = row_keys::after_time(self.now_ms);
        for (entry, _) in self.txn.scan(Table::BackendEnds, &[], Some(&until), ENDS_PER_ENTRY_MAX)? {
            let id = name_of(Table::BackendEnds, &entry)?;
            let backend = self.view().known_backend(&id)?;
            self.ask_end(&id, backend, KIND, REASON)?;
        }
        self.end_drained(&until)?;
        Ok(Outcome::Done)
    }

    /// Asks the remaining backends of drones past their drain deadline to end.
    fn end_drained(&mut self, until: &[u8]) -> Result<(), StateError> {
        let mut room = DRAIN_ENDS_PER_ENTRY_MAX;
        for (entry, cursor) in self.txn.scan(Table::DrainEnds, &[], Some(until), DRAINS_PER_ENTRY_MAX)? {
            let drone_id = drone_of(Table::DrainEnds, &entry)?;
            let after = String::from_utf8(cursor).map_err(|_| damaged("the cursor of a drain"))?;
            let after = Some(after.as_str()).filter(|after| !after.is_empty());
            let backends = self.view().drone_backends(drone_id, after, room)?;
            for (id, _) in &backends {
                let backend = self.view().known_backend(id)?;
                self.ask_end(id, backend, KIND, REASON)?;
            }
            match backends.last() {
                Some((reached, _)) if backends.len() == room => {
                    self.txn.put(Table::DrainEnds, entry, reached.clone().into_bytes());
                    return Ok(());
                }
                _ => self.txn.delete(Table::DrainEnds, entry),
            }
            room -= backends.len();
        }
        Ok(())
    }

    pub(crate) fn activity(
        &mut self,
        drone_id: i32,
        incarnation: &str,
        activity_id: i64,
        items: &[ActivityReport],
    ) -> Result<Outcome, StateError> {
        let mut idle = Vec::new();
        if self.view().drone(drone_id)?.is_none_or(|drone| drone.incarnation != incarnation) {
            return Ok(Outcome::Idle(idle));
        }
        for item in items {
            if let Some(due_in_ms) = self.activity_of_one(drone_id, incarnation, activity_id, item)? {
                idle.push((item.backend_id.clone(), due_in_ms));
            }
        }
        Ok(Outcome::Idle(idle))
    }

    /// Records a notice about one backend, and ends it if it has been idle for too long. Otherwise returns after how many
    /// milliseconds it will have been.
    fn activity_of_one(
        &mut self,
        drone_id: i32,
        incarnation: &str,
        activity_id: i64,
        item: &ActivityReport,
    ) -> Result<Option<u64>, StateError> {
        let Some(mut backend) = self.view().backend(&item.backend_id)? else { return Ok(None) };
        let Some(max_idle_seconds) = backend.limits.max_idle_seconds else { return Ok(None) };
        let known = backend.activity.as_ref().filter(|known| known.incarnation == incarnation);
        if backend.drone.id != drone_id
            || item.token.is_some_and(|token| token != backend.token)
            || (backend.is_ending() && !backend.ends_as_idle)
            || known.is_some_and(|known| known.activity_id >= activity_id)
        {
            return Ok(None);
        }
        let was_ending = self.take_back_idle_end(&mut backend)?;
        // No backend is idle before it is ready.
        let ready_at_ms = backend.ready_at_ms().unwrap_or(self.now_ms);
        let kept_alive_at_ms = backend.activity.as_ref().and_then(|known| known.kept_alive_at_ms);
        let earliest_ms = ready_at_ms.max(kept_alive_at_ms.unwrap_or(0));
        let idle_since_ms = item.idle_ms.map(|ms| self.now_ms.saturating_sub(ms).max(earliest_ms));
        let incarnation = incarnation.to_owned();
        backend.activity = Some(ActivityRecord { incarnation, activity_id, idle_since_ms, kept_alive_at_ms });
        let limit_ms = u64::from(max_idle_seconds) * 1000;
        let mut due_in_ms =
            idle_since_ms.map(|since_ms| since_ms.saturating_add(limit_ms).saturating_sub(self.now_ms));
        if due_in_ms == Some(0) && self.is_awake_for_alarm(&backend)? {
            due_in_ms = Some(limit_ms.max(RUNG_ASK_AGAIN_MS_MIN));
        }
        let ends = due_in_ms == Some(0);
        if ends {
            backend.ends_as_idle = true;
            backend.termination_asked = Some((KIND, REASON));
            self.queue_terminate(&item.backend_id, &mut backend, KIND, REASON)?;
        }
        self.put_backend(&item.backend_id, &mut backend);
        if was_ending || ends {
            self.backend_changed(&item.backend_id);
        }
        Ok(if ends { None } else { due_in_ms })
    }
}
