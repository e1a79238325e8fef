//! Reads of templates and kept keys, and the rules of who may start a template.

use super::{View, read, text};
use crate::codec::decode;
use crate::command::Starter;
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::outcome::{Outcome, Refusal};
use crate::records::{KeyRules, StartQueue, TemplateCounts, TemplateRecord, issuer_id};
use holdfast_types::KeyConfig;
use holdfast_types::planted::{Bug, planted};

/// What a [`crate::command::Command::Start`] would come to.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "it is returned and matched at once, and both variants are large"
)]
pub enum Prospect {
    /// The key's holder, or a refusal.
    Settled(Outcome),
    /// The key can be acquired with this template, if there is a drone.
    Free(TemplateRecord),
}

impl<R: ReadState> View<R> {
    pub fn template_counts(&self) -> Result<TemplateCounts, StateError> {
        Ok(read(&self.0, Table::Meta, keys::TEMPLATE_COUNTS)?.unwrap_or_default())
    }

    pub fn template(&self, name: &str) -> Result<Option<TemplateRecord>, StateError> {
        read(&self.0, Table::Templates, name.as_bytes())
    }

    /// The template, if it exists for the keys of a namespace.
    pub fn template_in(&self, namespace: &str, name: &str) -> Result<Option<TemplateRecord>, StateError> {
        Ok(self.template(name)?.filter(|record| record.template.serves(namespace)))
    }

    /// Up to `limit` templates whose names follow `after`.
    pub fn templates(&self, after: &str, limit: usize) -> Result<Vec<(String, TemplateRecord)>, StateError> {
        let rows = self.0.scan(Table::Templates, &keys::after(after.into()), None, limit)?;
        rows.into_iter().map(|(name, record)| Ok((text(name)?, decode(&record)?))).collect()
    }

    pub fn key_rules(&self, namespace: &str, name: &str) -> Result<KeyRules, StateError> {
        Ok(read(&self.0, Table::KeyRules, &keys::pair(namespace, name))?.unwrap_or_default())
    }

    /// Up to `limit` keys that are kept or suspended, after the [`keys::pair`] `after`.
    pub fn ruled_keys(&self, after: &[u8], limit: usize) -> Result<Vec<(KeyConfig, KeyRules)>, StateError> {
        let rows = self.0.scan(Table::KeyRules, &keys::after(after.to_vec()), None, limit)?;
        rows.into_iter()
            .map(|(key, rules)| {
                let (namespace, name) =
                    keys::split_pair(&key).ok_or_else(|| damaged("a key of key_rules"))?;
                let rules: KeyRules = decode(&rules)?;
                let tag = rules.keep.as_ref().map(|keep| keep.tag.clone()).unwrap_or_default();
                Ok((KeyConfig { namespace: namespace.to_owned(), name: name.to_owned(), tag }, rules))
            })
            .collect()
    }

    /// The templates that have keys in a queue.
    pub fn awaited_templates(&self, queue: StartQueue) -> Result<Vec<String>, StateError> {
        let (mut found, mut start) = (Vec::new(), Vec::new());
        while let Some((entry, _)) = self.0.scan(queue.table(), &start, None, 1)?.pop() {
            let (template, _) = split_due_start(&entry)?;
            start = [template.as_bytes(), &[1]].concat();
            found.push(template.to_owned());
        }
        Ok(found)
    }

    /// Where the entries of a queue end that do not wait for the template's next version.
    fn queue_end(&self, template: &str) -> Result<Vec<u8>, StateError> {
        let next = self.template(template)?.map_or(u64::MAX, |current| current.version.saturating_add(1));
        Ok(keys::due_start(template, next, 0, &[]))
    }

    /// How many keys that an operator keeps with a template are free and not suspended, up to `limit`. Those that wait for its
    /// next version do not count.
    pub fn awaited_keys(&self, template: &str, limit: usize) -> Result<usize, StateError> {
        let end = self.queue_end(template)?;
        Ok(self.0.scan(Table::DueStarts, &keys::pair(template, ""), Some(&end), limit)?.len())
    }

    /// Up to `limit` kept keys that are due to start at `now_ms` from a template, given its current version.
    pub fn due_keys(
        &self,
        queue: StartQueue,
        template: &str,
        version: u64,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<KeyConfig>, StateError> {
        let end =
            keys::due_start(template, version, now_ms.saturating_add(1), &[]).min(self.queue_end(template)?);
        let mut found = Vec::new();
        for (entry, _) in self.0.scan(queue.table(), &keys::pair(template, ""), Some(&end), limit)? {
            let (_, (namespace, name)) = split_due_start(&entry)?;
            if let Some(keep) = self.key_rules(namespace, name)?.keep {
                found.push(KeyConfig {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                    tag: keep.tag,
                });
            }
        }
        Ok(found)
    }

    /// The template, unless it is missing or excludes the key's namespace, or the starter's token is void.
    pub fn template_for(
        &self,
        key: &KeyConfig,
        name: &str,
        by: &Starter,
        now_ms: u64,
    ) -> Result<Result<TemplateRecord, Refusal>, StateError> {
        let template = match planted(Bug::StartIgnoresNamespaces) {
            true => self.template(name)?,
            false => self.template_in(&key.namespace, name)?,
        };
        let Starter::Url { user, issuer, issued_index, expires_at_ms } = by else {
            return Ok(template.ok_or_else(|| Refusal::NoSuchTemplate(name.to_owned())));
        };
        if now_ms >= *expires_at_ms {
            return Ok(Err(Refusal::UrlExpired));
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
        Ok(template
            .filter(|template| is_valid && template.first_version <= *issued_index)
            .ok_or(Refusal::UrlRevoked))
    }

    /// Predicts a start from a template at `now_ms`. `apply` decides by it, and proposers avoid a log entry.
    pub fn prospect(
        &self,
        key: &KeyConfig,
        name: &str,
        by: &Starter,
        now_ms: u64,
    ) -> Result<Prospect, StateError> {
        let refused = |refusal| Ok(Prospect::Settled(Outcome::Refused(refusal)));
        let template = match self.template_for(key, name, by, now_ms)? {
            Ok(template) => template,
            Err(refusal) => return refused(refusal),
        };
        if let Some(held) = self.find_backend(key, now_ms)? {
            if let Outcome::Found(holder) | Outcome::HeldFor { holder, .. } = &held
                && self.known_backend(&holder.backend_id)?.template_name() != Some(name)
            {
                return refused(Refusal::OtherTemplate);
            }
            return Ok(Prospect::Settled(held));
        }
        let mut rules = self.key_rules(&key.namespace, &key.name)?;
        // The alarms of a deleted template are deleted in batches.
        if rules.is_by_alarm && self.alarm(&key.namespace, &key.name)?.is_none() {
            rules.keep = None;
        }
        let refusal = match rules.keep {
            _ if rules.is_suspended && !matches!(by, Starter::Connect { .. }) => Some(Refusal::Suspended),
            None if *by == Starter::Leader => Some(Refusal::NotKept),
            None if self.has_failed_with(key, name, template.version)? => self.backs_off(key, now_ms)?,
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
        refusal.map_or(Ok(Prospect::Free(template)), refused)
    }

    /// Whether the last backend of a free key has failed to start from this version of a template, or from one that is still on
    /// trial. A newer one gets a fresh try.
    fn has_failed_with(&self, key: &KeyConfig, name: &str, version: u64) -> Result<bool, StateError> {
        let Some(of) = self.failed_start(key)?.and_then(|failed| failed.template_version()) else {
            return Ok(false);
        };
        Ok(of == version || self.trial(name)?.is_some_and(|trial| trial.version == of))
    }
}

fn split_due_start(entry: &[u8]) -> Result<(&str, (&str, &str)), StateError> {
    keys::split_due_start(entry).ok_or_else(|| damaged("an entry of due_starts"))
}
