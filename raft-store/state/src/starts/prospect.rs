//! Decides whether a key may start from a template, given its holder, its rules and any restart back-off.

use super::commands::Starter;
use super::version::VersionChoiceReads;
use crate::access::{AccessReads, RevocationReads, issuer_id};
use crate::alarms::AlarmReads;
use crate::backends::BackendReads;
use crate::entry::{Acquisition, CommandResult, Refusal};
use crate::kept::KeptReads;
use crate::templates::{KeyVersionReads, TemplateReads, TemplateRecord, VersionReads};
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::KeyConfig;

/// The predicted result of a [`crate::log::Command::Start`] that is not refused.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "it is returned and matched at once")]
pub enum StartDecision {
    /// No backend would start, because this one holds the key.
    Held(Acquisition),
    /// The key can be acquired with this template, if a drone is available.
    Free(TemplateRecord),
}

#[ext(StartReads)]
pub impl<R: ReadState> View<R> {
    /// Returns the template. Refuses a missing one, one that excludes the namespace, or an invalid key URL.
    fn template_for(
        &self,
        key: &KeyConfig,
        name: &str,
        by: &Starter,
        now_ms: u64,
    ) -> CommandResult<TemplateRecord> {
        let template = self.template_in(&key.namespace, name)?;
        let Starter::Url { user, issuer, issued_index, expires_at_ms } = by else {
            return template.ok_or_else(|| Refusal::NoSuchTemplate(name.to_owned()).into());
        };
        if now_ms >= *expires_at_ms {
            return Err(Refusal::UrlExpired.into());
        }
        let has_issuer = match issuer {
            Some(digest) => match self.access_token(digest)? {
                Some(token) => token.expires_at_ms.is_none_or(|at_ms| now_ms < at_ms),
                None => self.is_retired_issuer(digest)?,
            },
            None => true,
        };
        let issuer = issuer.as_deref().map(issuer_id);
        let is_valid = has_issuer && !self.is_revoked(key, user.as_deref(), issuer, *issued_index)?;
        template.filter(|it| is_valid && it.first_version <= *issued_index).ok_or(Refusal::UrlRevoked.into())
    }

    /// Decides a start at `now_ms`. `apply` uses it, and so do proposers, to avoid a needless log entry.
    fn start_decision(
        &self,
        key: &KeyConfig,
        name: &str,
        by: &Starter,
        now_ms: u64,
    ) -> CommandResult<StartDecision> {
        let template = self.template_for(key, name, by, now_ms)?;
        if let Some(found) = self.find_backend(key, Some(name), now_ms)? {
            return Ok(StartDecision::Held(found));
        }
        let mut rules = self.key_rules(key.as_name())?;
        // Do not start a key for the alarm of a deleted template. Such alarms are deleted only gradually.
        if rules.is_by_alarm && self.alarm(key.as_name())?.is_none() {
            rules.keep = None;
        }
        let refusal = match rules.keep {
            _ if rules.is_suspended && !matches!(by, Starter::Connect { .. }) => Some(Refusal::Suspended),
            None if *by == Starter::Leader => Some(Refusal::NotKept),
            None if has_failed_with(self, key, name, &template, now_ms)? => {
                self.backoff_refusal(key, now_ms)?
            }
            None => None,
            Some(keep) if keep.template != name || keep.tag != key.tag => Some(Refusal::Kept),
            Some(keep) => match keep.due.map_or(0, |due| due.wait_ms(template.version, now_ms)) {
                0 => None,
                wait_ms => {
                    let id = keep.last_backend.unwrap_or_default();
                    let last = self.backend(&id)?;
                    let cause = last.map_or_else(|| "cause unknown".to_owned(), |last| last.failure(&id));
                    Some(Refusal::BacksOff { wait_ms, failed_starts: keep.quick_ends, cause })
                }
            },
        };
        refusal.map_or(Ok(StartDecision::Free(template)), |refusal| Err(refusal.into()))
    }
}

/// Returns true if a free key's last backend failed to start with the current version, the version on trial,
/// or the key's pinned version. A newer version gets a fresh attempt.
fn has_failed_with(
    view: &View<impl ReadState>,
    key: &KeyConfig,
    name: &str,
    current: &TemplateRecord,
    now_ms: u64,
) -> Result<bool, StateError> {
    let Some(of) = view.failed_start(key)?.and_then(|(_, failed)| failed.template_version()) else {
        return Ok(false);
    };
    Ok(of == current.version
        || view.trial(name)?.is_some_and(|trial| trial.version == of)
        || view.key_versions_of(key, name)?.is_some_and(|own| own.alternates(of, current.version))
        || view.version_for(key, name, current, now_ms)?.version == of)
}
