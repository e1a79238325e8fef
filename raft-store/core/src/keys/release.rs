//! The end of a backend, and of its key.

use super::events::KeyChange;
use super::record::{KeyHolder, KeyRecord};
use crate::backends::BackendRecord;
use crate::entry::{Applier, Outcome, Refusal, Wakeup, count_down, ensure};
use crate::tables::codec::FORMAT_LEVEL_PLACEMENT;
use crate::tables::{ReadState, StateError, Table, row_keys};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn revoke_key(&mut self, namespace: &str, name: &str) -> Result<Outcome, StateError> {
        let Some(key) = self.view().key(namespace, name)? else {
            return Ok(Outcome::Refused(Refusal::NoSuchKey));
        };
        if key.expires_at_ms > self.now_ms {
            return Ok(Outcome::Refused(Refusal::NotExpired));
        }
        self.end_expired(namespace, name, &key)?;
        Ok(Outcome::Updated(true))
    }

    /// Frees an expired key, and records the backend that held it as lost.
    pub(super) fn end_expired(
        &mut self,
        namespace: &str,
        name: &str,
        key: &KeyRecord,
    ) -> Result<(), StateError> {
        ensure(key.expires_at_ms <= self.now_ms, || format!("key {name:?} is ended before its expiry"))?;
        self.tally.expired_keys += 1;
        match &key.holder {
            KeyHolder::Backend { id, .. } => self.end_lost(id, namespace, name, key),
            KeyHolder::Program { .. } => self.free_key(namespace, name, key, None),
        }
    }

    /// `ended` is the backend whose reported end frees the key.
    pub(crate) fn free_key(
        &mut self,
        namespace: &str,
        name: &str,
        key: &KeyRecord,
        ended: Option<&BackendRecord>,
    ) -> Result<(), StateError> {
        let has_expired = key.expires_at_ms <= self.now_ms;
        let change = if has_expired { KeyChange::Expired } else { KeyChange::Released };
        self.key_event(namespace, name, key.token, change)?;
        self.txn.delete(Table::Keys, row_keys::pair(namespace, name));
        self.unfile_key(namespace, name, key)?;
        count_down(&mut self.progress.keys_held, "held keys")?;
        self.wake(Wakeup::KeyFreed { namespace: namespace.to_owned(), name: name.to_owned() });
        if self.format_level >= FORMAT_LEVEL_PLACEMENT
            && let Some(id) = key.backend_id()
        {
            self.txn.put(Table::FailedStarts, row_keys::pair(namespace, name), id.as_bytes().to_vec());
        }
        self.schedule_restart(namespace, name, key, ended)
    }
}
