//! Storing templates, and starting them.

use super::acquire::Source;
use super::step::{Step, count_down};
use crate::command::{Spawn, Start};
use crate::kv::{ReadState, StateError, Table, keys};
use crate::limits::TEMPLATES_MAX;
use crate::outcome::{Outcome, Refusal};
use crate::records::{BackendTemplate, Template, TemplateCounts, TemplateRecord};
use crate::view::Prospect;

impl<R: ReadState + ?Sized> Step<'_, '_, R> {
    pub(super) fn put_counts(&mut self, counts: &TemplateCounts) {
        self.txn.put(Table::Meta, keys::TEMPLATE_COUNTS.to_vec(), self.encode(counts));
    }

    pub(super) fn put_template(&mut self, name: &str, template: &Template) -> Result<Outcome, StateError> {
        let (known, version) = (self.view().template(name)?, self.at.index);
        if known.is_none() {
            let mut counts = self.view().template_counts()?;
            if counts.templates >= TEMPLATES_MAX {
                return Ok(Outcome::Refused(Refusal::Full(format!(
                    "the number of templates ({TEMPLATES_MAX})"
                ))));
            }
            counts.templates += 1;
            self.put_counts(&counts);
        }
        let (first_version, kept_keys) =
            known.map_or((version, 0), |known| (known.first_version, known.kept_keys));
        let record = TemplateRecord { template: template.clone(), version, first_version, kept_keys };
        self.txn.put(Table::Templates, name.into(), self.encode(&record));
        Ok(Outcome::Stored { version, kept_keys })
    }

    pub(super) fn delete_template(&mut self, name: &str) -> Result<Outcome, StateError> {
        match self.view().template(name)?.map(|known| known.kept_keys) {
            None => return Ok(Outcome::Refused(Refusal::NoSuchTemplate(name.to_owned()))),
            Some(0) => {}
            Some(kept_keys) => return Ok(Outcome::Refused(Refusal::TemplateInUse(kept_keys))),
        }
        let mut counts = self.view().template_counts()?;
        count_down(&mut counts.templates, "templates")?;
        self.put_counts(&counts);
        self.txn.delete(Table::Templates, name.into());
        Ok(Outcome::Updated(true))
    }

    /// Fills in the template, and acquires the key as for any other backend.
    pub(super) fn start(&mut self, start: &Start) -> Result<Outcome, StateError> {
        let key = &start.key;
        let TemplateRecord { template, version, .. } =
            match self.view().prospect(key, &start.template, &start.by, self.now_ms)? {
                Prospect::Settled(outcome) => return Ok(outcome),
                Prospect::Free(template) => template,
            };
        let keep = self.view().key_rules(&key.namespace, &key.name)?.keep;
        let is_kept = keep.is_some();
        let failed = match keep.filter(|keep| keep.quick_ends > 0).and_then(|keep| keep.last_backend) {
            Some(id) => self.view().backend(&id)?,
            None => self.view().failed_start(key)?,
        };
        // A drone that fails every spawn has the fewest backends, and would be chosen forever.
        let mut candidates = start.candidates.clone();
        if let Some(failed) = failed.filter(|_| candidates.len() > 1) {
            candidates.retain(|drone_id| *drone_id != failed.drone.id);
        }
        let spawn = Spawn {
            backend_id: start.backend_id.clone(),
            id_supplied: false,
            cluster: template.cluster,
            pool: template.pool,
            labels: template.labels,
            candidates,
            executable_json: template.executable_json,
            lifetime_limit_seconds: template.lifetime_limit_seconds,
            max_idle_seconds: template.max_idle_seconds.filter(|_| !is_kept),
            static_token: None,
            secret_token: start.secret_token.clone(),
            subdomain: None,
        };
        let has_urls = template.key_domain.is_some();
        let from = BackendTemplate { name: start.template.clone(), version, has_urls, drains_until_ms: None };
        let outcome = self.acquire(key, Some(&spawn), template.ttl_ms, Source::Template(from))?;
        if is_kept && !matches!(outcome, Outcome::Refused(_)) {
            self.kept_key_started(key, version)?;
        }
        Ok(outcome)
    }
}
