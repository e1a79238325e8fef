//! Storing a template, rolling it back, and deleting it.

use crate::entry::{Applier, Outcome, Refusal, count_down};
use crate::tables::{ReadState, StateError, Table};
use crate::templates::{TEMPLATES_MAX, Template, TemplateRecord, TemplateVersion, VersionState};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn put_template(&mut self, name: &str, template: &Template) -> Result<Outcome, StateError> {
        if let Some(refusal) = self.check_code(name, template)? {
            return Ok(Outcome::Refused(refusal));
        }
        let known = self.view().template(name)?;
        let version = self.at.index;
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
        self.add_version(name, template, VersionState::Released)?;
        let (first_version, kept_keys) =
            known.map_or((version, 0), |known| (known.first_version, known.kept_keys));
        let record = TemplateRecord { template: template.clone(), version, first_version, kept_keys };
        self.txn.put(Table::Templates, name.into(), self.encode(&record));
        Ok(Outcome::Stored { version, kept_keys })
    }

    pub(crate) fn delete_template(&mut self, name: &str) -> Result<Outcome, StateError> {
        let Some(known) = self.view().template(name)? else {
            return Ok(Outcome::Refused(Refusal::NoSuchTemplate(name.to_owned())));
        };
        if known.kept_keys > 0 {
            return Ok(Outcome::Refused(Refusal::TemplateInUse(known.kept_keys)));
        }
        let mut counts = self.view().template_counts()?;
        count_down(&mut counts.templates, "templates")?;
        self.put_counts(&counts);
        self.delete_versions(name)?;
        self.end_code_upload(name)?;
        self.void_alarms(name, known.first_version)?;
        self.txn.delete(Table::Templates, name.into());
        Ok(Outcome::Updated(true))
    }

    pub(crate) fn roll_back(
        &mut self,
        name: &str,
        from: u64,
        to: u64,
        cause: Option<&str>,
    ) -> Result<Outcome, StateError> {
        let refused = |refusal| Ok(Outcome::Refused(refusal));
        match self.view().template(name)? {
            None => return refused(Refusal::NoSuchTemplate(name.to_owned())),
            Some(current) if current.version != from => {
                return refused(Refusal::VersionChanged(current.version));
            }
            Some(_) => {}
        }
        let Some(target) = self.view().template_version(name, to)? else {
            return refused(Refusal::NoSuchVersion(to));
        };
        if let Some((cause, broken)) = cause.zip(self.view().template_version(name, from)?) {
            let state = VersionState::Failed { backend_id: None, cause: cause.to_owned() };
            self.put_version(name, from, &TemplateVersion { state, ..broken });
        }
        self.put_template(name, &target.template)
    }
}
