//! Access tokens, which say who may use a controller's API.

use super::step::Step;
use crate::kv::{ReadState, StateError, Table, keys};
use crate::limits::ACCESS_TOKENS_MAX;
use crate::outcome::{Outcome, Refusal, Wakeup};
use crate::records::AccessTokenRecord;
use holdfast_types::{AccessGrant, AccessRole};

impl<R: ReadState + ?Sized> Step<'_, '_, R> {
    pub(super) fn create_access_token(
        &mut self,
        digest: &str,
        name: &str,
        grant: &AccessGrant,
        expires_in_ms: Option<u64>,
        templates: Option<Vec<String>>,
    ) -> Result<Outcome, StateError> {
        let known = self.view().access_tokens()?;
        if known.iter().any(|(other, token)| token.name == name || other == digest) {
            return Ok(Outcome::Refused(Refusal::AccessTokenExists(name.to_owned())));
        }
        if known.len() >= ACCESS_TOKENS_MAX {
            return Ok(Outcome::Refused(Refusal::Full("the number of access tokens".to_owned())));
        }
        let record = AccessTokenRecord {
            name: name.to_owned(),
            grant: grant.clone(),
            created_at_ms: self.now_ms,
            expires_at_ms: expires_in_ms.map(|ms| self.now_ms.saturating_add(ms)),
            templates,
        };
        if let Some(at_ms) = record.expires_at_ms {
            self.txn.put(Table::AccessTokenEnds, keys::timed(at_ms, digest.as_bytes()), Vec::new());
        }
        self.txn.put(Table::AccessTokens, digest.as_bytes().to_vec(), self.encode(&record));
        Ok(Outcome::Done)
    }

    pub(super) fn revoke_access_token(&mut self, name: &str) -> Result<Outcome, StateError> {
        Ok(match self.revoke_access_tokens(|token| token.name == name)? {
            Ok(0) => Outcome::Refused(Refusal::NoSuchAccessToken(name.to_owned())),
            Ok(_) => Outcome::Updated(true),
            Err(refusal) => Outcome::Refused(refusal),
        })
    }

    /// Revokes all tokens that match, or none, and returns their number.
    pub(super) fn revoke_access_tokens(
        &mut self,
        matches: impl Fn(&AccessTokenRecord) -> bool,
    ) -> Result<Result<usize, Refusal>, StateError> {
        let known = self.view().access_tokens()?.into_iter();
        let (revoked, others): (Vec<_>, Vec<_>) = known.partition(|(_, token)| matches(token));
        let is_admin = |token: &AccessTokenRecord| token.grant.role == AccessRole::Admin;
        // One that expires would leave the cluster without an administrator later.
        if revoked.iter().any(|(_, token)| is_admin(token))
            && !others.iter().any(|(_, token)| is_admin(token) && token.expires_at_ms.is_none())
        {
            return Ok(Err(Refusal::LastAdmin));
        }
        for (digest, token) in &revoked {
            if let Some(at_ms) = token.expires_at_ms {
                self.txn.delete(Table::AccessTokenEnds, keys::timed(at_ms, digest.as_bytes()));
            }
            self.txn.delete(Table::AccessTokens, digest.as_bytes().to_vec());
        }
        if !revoked.is_empty() {
            self.wake(Wakeup::AccessTokens);
        }
        Ok(Ok(revoked.len()))
    }
}
