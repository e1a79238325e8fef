//! The lock under which an operator replaces a key's files.

use super::records::RESERVED_BY;
use crate::entry::{Applier, Outcome, Refusal};
use crate::keys::KeyHolder;
use crate::tables::codec::FORMAT_LEVEL_UPLOADED_RESTORES;
use crate::tables::{ReadState, StateError};
use holdfast_types::KeyConfig;

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    /// Whether a restore may take a kept key. A pause is part of the key's record in that store, so a key
    /// without one needs none.
    fn yields_to_restore(&self, url: &str, key: &KeyConfig) -> Result<bool, StateError> {
        if self.format_level < FORMAT_LEVEL_UPLOADED_RESTORES {
            return Ok(false);
        }
        let record = self.view().files(key)?.filter(|record| record.store == url);
        Ok(record.is_none_or(|record| record.checkpoints.paused_by(self.now_ms).is_some()))
    }

    /// As a lock, for which a kept key must be suspended or paused.
    pub(super) fn reserve(&mut self, url: &str, key: &KeyConfig) -> Result<Outcome, StateError> {
        let mut held = self.view().key(&key.namespace, &key.name)?;
        let rules = self.view().key_rules(&key.namespace, &key.name)?;
        let holder = match held.take_if(|held| held.expires_at_ms > self.now_ms).map(|held| held.holder) {
            Some(KeyHolder::Backend { id: name, .. } | KeyHolder::Program { name, .. }) => Some(name),
            None if rules.is_suspended || self.yields_to_restore(url, key)? => None,
            None => rules.keep.map(|keep| format!("template {}", keep.template)),
        };
        if let Some(refusal) = holder.map(|holder| Refusal::Held { holder }).or(self.keeps_keys_free()?) {
            return Ok(Outcome::Refused(refusal));
        }
        let lease = self.cluster()?.lease;
        let holder = KeyHolder::Program { name: RESERVED_BY.to_owned(), expiry_ms: lease.expiry_ms };
        let token = self.hold(key, held, holder, lease.expiry_ms, None)?;
        // A kept key that is resumed meanwhile must not be due before the lock has ended.
        self.kept_key_started(key, 0)?;
        Ok(Outcome::Locked { token, lease })
    }
}
