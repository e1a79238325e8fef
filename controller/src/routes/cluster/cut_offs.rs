//! Before the format level is raised, finds the applications that its stricter access rules may break.

use crate::error::Failure;
use crate::routes::keys::starting_templates;
use crate::routes::templates::each_template;
use holdfast_api::files_record::FilesRecord;
use holdfast_api::limits::LIST_LIMIT_MAX;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_state::access::AccessReads;
use holdfast_state::backends::BackendReads;
use holdfast_state::files::FileReads;
use holdfast_state::templates::TemplateReads;
use holdfast_tables::codec::{FORMAT_LEVEL_GRANTS, FORMAT_LEVEL_OWNED_FILES};
use holdfast_tables::{ReadState, StateError, View, row_keys};

const NAMED_MAX: usize = 10;
/// How many of a key's last backends are checked for a template other than the one that owns its files.
const BACKENDS_MAX: usize = 5;

/// Fails if raising the format level to `level` may stop an application, and lists the remedies.
pub(super) fn check<R: ReadState>(view: &View<R>, level: u32) -> Result<(), Failure> {
    let added = view.format_level()? + 1..=level;
    let mut steps = Vec::new();
    if added.contains(&FORMAT_LEVEL_GRANTS) {
        steps.extend(for_tenants(view)?);
    }
    if added.contains(&FORMAT_LEVEL_OWNED_FILES) {
        steps.extend(for_files(view)?);
    }
    if steps.is_empty() {
        return Ok(());
    }
    let message = format!(
        "level {level} may stop applications, so nothing was changed: {}. If no application relies on what remains, add --force",
        steps.join(". ")
    );
    Err(Failure::new(ApiErrorKind::ChangeUnsafe, message))
}

fn for_tenants<R: ReadState>(view: &View<R>) -> Result<Vec<String>, Failure> {
    let tokens = view.access_tokens()?.into_iter().filter(|(_, token)| token.templates.is_none());
    let tenants = Vec::from_iter(tokens.filter_map(|(_, token)| Some((token.name, token.grant.namespace?))));
    let mut steps = Vec::new();
    each_template(view, String::new(), |name, record| {
        let template = record.template;
        let Some((token, _)) = tenants.iter().find(|(_, own)| template.serves(own)) else { return Ok(true) };
        if template.namespaces.is_none() {
            steps.push(format!(
                "Tenants such as {token:?} could not start the template {name}: replace their tokens by ones with \
                 --templates. Or store it with `namespaces`, and name all that use it, \"\" too, since it stops in any other"
            ));
        } else if template.has_secrets() {
            steps.push(format!(
                "Tenants such as {token:?} could not run commands in the template {name}, nor start it with a `mount` or \
                 on their own programs' files: remove its `env`, `key_env` and code, or replace their tokens"
            ));
        }
        Ok(steps.len() < NAMED_MAX)
    })?;
    Ok(steps)
}

fn for_files<R: ReadState>(view: &View<R>) -> Result<Vec<String>, StateError> {
    let mut steps = Vec::new();
    let mut start = Vec::new();
    while steps.len() < NAMED_MAX {
        let page = view.files_from(&start, None, LIST_LIMIT_MAX)?;
        let Some((last, _)) = page.last() else { break };
        start = row_keys::after(row_keys::key(last.as_name()));
        for (key, record) in page.into_iter().filter(|(_, record)| !record.is_deleted()) {
            if steps.len() < NAMED_MAX && is_shared(view, &key, record)? {
                steps.push(format!(
                    "Only the last template to have the files of {:?} in the namespace {:?} could start that key: use \
                     one template, with `files`, for its starts, keep, alarm and host names",
                    key.name, key.namespace
                ));
            }
        }
    }
    Ok(steps)
}

/// Returns true if a recent backend, a keep-running rule, an alarm or a host name starts the key other than
/// from the template that owns its files.
fn is_shared<R: ReadState>(view: &View<R>, key: &KeyConfig, files: FilesRecord) -> Result<bool, StateError> {
    let owner = files.checkpoints.template;
    let mut templates = Vec::new();
    for (_, backend) in view.backends_of_key(key, BACKENDS_MAX)? {
        let template = backend.template.map(|from| from.name);
        if backend.start.is_none_or(|start| start.files.is_none()) {
            if backend.token.0 > files.generation.token {
                return Ok(true);
            }
        } else if template.as_ref().map_or(Ok(true), |name| view.template(name).map(|it| it.is_some()))? {
            templates.push(template);
        }
    }
    if owner.is_some() {
        templates.extend(starting_templates(view, key)?.into_iter().map(Some));
    }
    Ok(templates.iter().any(|template| *template != owner))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::{AccessGrant, AccessRole};
    use holdfast_state::access::AccessTokenRecord;
    use holdfast_state::backends::Launch;
    use holdfast_state::kept::{Keep, KeyRules};
    use holdfast_state::templates::{Template, TemplateRecord};
    use holdfast_tables::codec::encode_at;
    use holdfast_tables::{MemState, Table, Txn};

    /// Checks a raise from level 6 to 7, in a cluster with these rows.
    fn raise(rows: &[(Table, Vec<u8>, Vec<u8>)]) -> Result<(), String> {
        let state = MemState::default();
        let mut txn = Txn::new(&state);
        txn.put(Table::Meta, row_keys::FORMAT.to_vec(), 6_u32.to_be_bytes().to_vec());
        for (table, row, value) in rows.iter().cloned() {
            txn.put(table, row, value);
        }
        assert_eq!(check(&View(&txn), 6), Ok(()));
        check(&View(&txn), 7).map_err(|failure| failure.message)
    }

    #[test]
    fn a_raise_names_the_templates_that_a_tenant_would_lose() {
        let token = |templates| {
            let grant = AccessGrant { role: AccessRole::Connect, drone: None, namespace: Some("a".into()) };
            let token = AccessTokenRecord {
                name: "acme".into(),
                grant,
                created_at_ms: 0,
                expires_at_ms: None,
                templates,
            };
            (Table::AccessTokens, b"digest".to_vec(), encode_at(&token, 6))
        };
        let template = |namespace: Option<&str>, executable: &str| {
            let namespaces = namespace.map(|only| vec![only.to_owned()]);
            let template =
                Template { namespaces, launch: Launch::from_json(executable.into()), ..Template::default() };
            let record = TemplateRecord { template, version: 1, first_version: 1, kept_keys: 0 };
            (Table::Templates, b"t".to_vec(), encode_at(&record, 6))
        };
        let secret = r#"{"env":{"A":"1"}}"#;
        assert!(raise(&[token(None), template(None, "{}")]).unwrap_err().contains("`namespaces`"));
        assert!(raise(&[token(None), template(Some("a"), secret)]).unwrap_err().contains("run commands"));
        assert_eq!(raise(&[token(None), template(Some("a"), "{}")]), Ok(()));
        assert_eq!(raise(&[token(None), template(Some("b"), secret)]), Ok(()));
        assert_eq!(raise(&[token(Some(vec!["t".into()])), template(None, secret)]), Ok(()));
    }

    #[test]
    fn a_raise_names_a_key_that_has_run_without_its_files() {
        let rows = |opened_by| {
            let mut record = FilesRecord::default();
            record.generation.token = opened_by;
            [
                (Table::Files, row_keys::pair("", "k"), encode_at(&record, 6)),
                (Table::FailedStarts, row_keys::pair("", "k"), b"b".to_vec()),
                (Table::Backends, b"b".to_vec(), encode_at(&crate::test_records::backend(), 6)),
            ]
        };
        assert!(raise(&rows(8)).unwrap_err().contains("with `files`"));
        assert_eq!(raise(&rows(10)), Ok(()), "it got its files later");
    }

    #[test]
    fn a_raise_names_a_key_that_is_kept_on_the_files_of_another_template() {
        let mut record = FilesRecord::default();
        record.checkpoints.template = Some("t".into());
        let files = (Table::Files, row_keys::pair("", "k"), encode_at(&record, 6));
        let kept = |template: &str| {
            let keep = Some(Keep { template: template.into(), ..Keep::default() });
            (
                Table::KeyRules,
                row_keys::pair("", "k"),
                encode_at(&KeyRules { keep, ..KeyRules::default() }, 6),
            )
        };
        assert_eq!(raise(&[files.clone(), kept("t")]), Ok(()));
        assert!(raise(&[files, kept("u")]).unwrap_err().contains("the files of \"k\""));
    }
}
