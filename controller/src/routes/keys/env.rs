//! Routes for a key's environment variables. A backend gets those that its template's `key_env` names.

use super::{check_key_access, key_of, named_key};
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::http::args::{QueryArgs, Write};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route, UPDATED};
use crate::http::responses::{Updated, update};
use axum::Json;
use axum::extract::State;
use holdfast_api::http::DrainResult;
use holdfast_api::key_settings::{ChangeKeyEnv, KeyEnv, check_variable};
use holdfast_state::entry::Refusal;
use holdfast_state::key_settings::{KEY_ENV_BYTES_MAX, KEY_VARIABLES_MAX, KeySettingsCommand, SettingsReads};
use holdfast_state::log::Command;
use holdfast_state::templates::TemplateReads;
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::KeyName;

const PATH: &str = "/ctrl/key/env";
const OTHER_TEMPLATE: &str = "`KeyHeld`: the key belongs to a template that a restricted token may not use.";

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get(PATH, "getKeyEnv", "Get a key's variables")
            .of_any_key()
            .reads()
            .answers::<KeyEnv>("Also for a key that has none.")
            .refuses(409, OTHER_TEMPLATE)
            .checks_templates()
            .serve(Users::Readers, show),
        Operation::post(PATH, "changeKeyEnv", "Set or remove a key's variables")
            .about(
                "The key's next backend gets those that its template lists in `key_env`. A token that is restricted to \
                 templates can change only those that they list.",
            )
            .body::<ChangeKeyEnv>()
            .answers::<DrainResult>(UPDATED)
            .recorded()
            .refuses(409, OTHER_TEMPLATE)
            .checks_templates()
            .serve(Users::AuditedConnectors, change),
    ]
}

async fn show(State(app): State<App>, caller: Caller, query: QueryArgs) -> Result<Json<KeyEnv>, Failure> {
    let key = named_key(&caller, &query)?;
    let view = app.read(query.consistency()?).await?.view;
    check_key_access(&view, &caller, &key)?;
    let stored = view.key_settings(key.as_name())?.env.into_iter();
    let env = stored.map(|(name, value)| (name, (!caller.hides_secrets).then_some(value))).collect();
    Ok(Json(KeyEnv { env }))
}

fn listed<R: ReadState>(
    view: &View<R>,
    namespace: &str,
    templates: &[String],
) -> Result<Vec<String>, StateError> {
    let mut listed = Vec::new();
    for name in templates {
        listed.extend(view.template_in(namespace, name)?.into_iter().flat_map(|it| it.template.key_env));
    }
    Ok(listed)
}

async fn change(State(app): State<App>, caller: Caller, write: Write) -> Updated {
    let ChangeKeyEnv { name, namespace, env: changes, .. } = write.json()?;
    let key = key_of(KeyName { namespace: &namespace, name: &name })?;
    for (variable, value) in &changes {
        check_variable("env", variable)?;
        if value.as_ref().is_some_and(|value| value.contains('\0')) {
            return Err(Failure::invalid("env", format!("has NUL in the value of {variable}")));
        }
    }
    // Reject oversized changes before proposing. `apply` checks the total with the existing variables.
    if changes.len() > 2 * KEY_VARIABLES_MAX {
        return Err(Refusal::TooMuchForKey(format!("{KEY_VARIABLES_MAX} variables")).into());
    }
    if changes.values().flatten().map(String::len).sum::<usize>() > KEY_ENV_BYTES_MAX {
        return Err(Refusal::TooMuchForKey(format!("{KEY_ENV_BYTES_MAX} bytes of variables")).into());
    }
    let view = app.read(Consistency::Linearizable).await?.view;
    check_key_access(&view, &caller, &key)?;
    if let Some(templates) = caller.templates() {
        let listed = listed(&view, &key.namespace, templates)?;
        if let Some(other) = changes.keys().find(|variable| !listed.contains(variable)) {
            let message = format!("no template of this access token has {other} in its key_env");
            return Err(Failure::forbidden(message));
        }
    }
    let command = KeySettingsCommand::ChangeEnv { namespace, name, changes };
    update(&app, Command::KeySettings(Box::new(command)), write).await
}
