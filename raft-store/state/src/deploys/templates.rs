//! Stores, rolls back and deletes templates.

use crate::alarms::void_alarms;
use crate::entry::{Changed, CommandResult, Context, Refusal, Stored, full};
use crate::files::{check_code, end_code_upload};
use crate::templates::{
    TEMPLATES_MAX, Template, TemplateReads, TemplateRecord, TemplateVersion, VersionReads, VersionState,
    add_version, delete_versions, put_counts, put_version,
};
use holdfast_tables::{Table, count_down};

/// Stores a template's new current version. If an automatic rollback made it as a copy of an earlier version,
/// `stands_for` is that version.
pub(crate) fn put_template(
    cx: &mut Context,
    name: &str,
    template: &Template,
    stands_for: Option<u64>,
) -> CommandResult<Stored> {
    check_code(cx, name, template)?;
    let known = cx.view().template(name)?;
    let version = cx.at.index;
    if known.is_none() {
        let mut counts = cx.view().template_counts()?;
        if counts.templates >= TEMPLATES_MAX {
            return Err(full(format!("the number of templates ({TEMPLATES_MAX})")));
        }
        counts.templates += 1;
        put_counts(cx, &counts);
    }
    add_version(cx, name, template, VersionState::Released, stands_for)?;
    let (first_version, kept_keys) =
        known.map_or((version, 0), |known| (known.first_version, known.kept_keys));
    let record = TemplateRecord { template: template.clone(), version, first_version, kept_keys };
    cx.put(Table::Templates, name, &record);
    Ok(Stored { version, kept_keys })
}

pub(crate) fn delete_template(cx: &mut Context, name: &str) -> CommandResult<Changed> {
    let known = cx.view().template(name)?.ok_or_else(|| Refusal::NoSuchTemplate(name.to_owned()))?;
    if known.kept_keys > 0 {
        return Err(Refusal::TemplateInUse(known.kept_keys).into());
    }
    let mut counts = cx.view().template_counts()?;
    count_down(&mut counts.templates, "templates")?;
    put_counts(cx, &counts);
    delete_versions(cx, name)?;
    end_code_upload(cx, name)?;
    void_alarms(cx, name, known.first_version)?;
    cx.txn.delete(Table::Templates, name.into());
    Ok(Changed(true))
}

/// Whether a rollback also moves the keys that have already run a later template version successfully.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rollback {
    MovesKeys,
    SparesKeys,
}

pub(crate) fn roll_back(
    cx: &mut Context,
    name: &str,
    from: u64,
    to: u64,
    cause: Option<&str>,
    kind: Rollback,
) -> CommandResult<Stored> {
    let current = cx.view().template(name)?.ok_or_else(|| Refusal::NoSuchTemplate(name.to_owned()))?;
    if current.version != from {
        return Err(Refusal::VersionChanged(current.version).into());
    }
    let target = cx.view().template_version(name, to)?.ok_or(Refusal::NoSuchVersion(to))?;
    if let Some((cause, broken)) = cause.zip(cx.view().template_version(name, from)?) {
        let state = VersionState::Failed { backend_id: None, cause: cause.to_owned() };
        put_version(cx, name, from, &TemplateVersion { state, ..broken });
    }
    let stands_for = (kind == Rollback::SparesKeys).then(|| target.stands_for.unwrap_or(to));
    put_template(cx, name, &target.template, stands_for)
}
