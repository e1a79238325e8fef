//! Acquisition.

use super::events::KeyChange;
use super::limits::TOKEN_MAX;
use super::record::{Claim, KeyHolder, KeyRecord};
use crate::entry::{Applier, Refusal, ensure};
use crate::tables::{ReadState, StateError};
use holdfast_types::KeyConfig;
use holdfast_types::planted::{Bug, planted};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    /// Why no free key can be acquired now, whichever it is.
    pub(crate) fn keeps_keys_free(&self) -> Result<Option<Refusal>, StateError> {
        if let Some(by) = &self.superseded_by {
            return Ok(Some(Refusal::Superseded { by: by.clone() }));
        }
        if let Some(split) = &self.checksums.split {
            // On some replica the key may be held (invariant 6).
            return Ok(Some(Refusal::ChecksumsDiffer { index: split.index }));
        }
        // The backup cannot know who got the key after it was made (invariant 1).
        let quarantine = self.view().quarantine_left_ms(self.now_ms)?;
        let quarantine = if planted(Bug::NoQuarantineAfterRestore) { None } else { quarantine };
        Ok(quarantine.map(|wait_ms| Refusal::Restored { wait_ms }))
    }

    /// Gives a key to a new holder, and returns the token. `expired` is the key's record, unless it is free.
    pub(crate) fn hold(
        &mut self,
        key: &KeyConfig,
        expired: Option<KeyRecord>,
        holder: KeyHolder,
        expiry_ms: u64,
        claim: Option<Claim>,
    ) -> Result<u64, StateError> {
        let token = if planted(Bug::TokenFromTheClock) { self.now_ms } else { self.at.index };
        ensure(token <= TOKEN_MAX, || format!("token {token} is above 2^53"))?;
        if let Some(expired) = expired {
            ensure(expired.token < token, || {
                format!("token {} of key {:?} is followed by {token}", expired.token, key.name)
            })?;
            self.end_expired(&key.namespace, &key.name, &expired)?;
        }
        let expires_at_ms = self.now_ms.saturating_add(expiry_ms);
        let change = KeyChange::Acquired { tag: key.tag.clone(), holder: holder.clone() };
        self.key_event(&key.namespace, &key.name, token, change)?;
        let record = KeyRecord {
            tag: key.tag.clone(),
            holder,
            token,
            allow_renew: true,
            acquired_at_ms: self.now_ms,
            expires_at_ms,
            indexed_at_ms: expires_at_ms,
            claim,
            client: None,
            is_managed: false,
            is_stopped: false,
        };
        self.put_key(&key.namespace, &key.name, &record);
        self.file_key(&key.namespace, &key.name, &record);
        self.progress.keys_held += 1;
        Ok(token)
    }
}
