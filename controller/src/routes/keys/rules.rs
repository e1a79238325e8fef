//! Routes that keep a key running, and that issue and revoke its URLs.

use super::{check_files_owner, check_key, check_start_fields, key_in_body};
use crate::app::{App, Consistency};
use crate::connect::{check_user, issue_key_url};
use crate::drones::schedule::DroneList;
use crate::error::Failure;
use crate::health::key_status::{crashes, why_not_running};
use crate::http::args::{QueryArgs, Write, encode_cursor};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{NO_TEMPLATE, Operation, Route, UPDATED};
use crate::http::responses::{Updated, scan, started_from, update};
use crate::routes::backends::connect::check_numbers;
use axum::Json;
use axum::extract::State;
use holdfast_api::http::DrainResult;
use holdfast_api::names::check_name;
use holdfast_api::schemas::TemplateName;
use holdfast_api::templates::{
    KeepKey, KeptBackend, KeptKeyInfo, KeptKeyPage, KeyUrlInfo, KeyUrlRequest, RevokeKeyTokens,
};
use holdfast_api::{AccessRole, KeyConfig};
use holdfast_keys::{KeyReads, KeyRecord};
use holdfast_raft_store::ReadPoint;
use holdfast_state::access::issuer_id;
use holdfast_state::backends::BackendReads;
use holdfast_state::kept::{KeptReads, KeyRules};
use holdfast_state::log::Command;
use holdfast_state::templates::TemplateReads;
use holdfast_tables::StateError;
use holdfast_types::KeyName;
use utoipa::PartialSchema;

pub fn routes() -> Vec<Route> {
    let change =
        |path, id, summary| Operation::post(path, id, summary).answers::<DrainResult>(UPDATED).recorded();
    vec![
        Operation::get("/ctrl/keys/kept", "listKeptKeys", "List the keys that are kept or suspended")
            .query("template", TemplateName::schema(), "Only keys kept with this template.")
            .paged()
            .answers::<KeptKeyPage>("Sorted by namespace and name.")
            .serve(Users::ReadersOfAll, list),
        change("/ctrl/key/keep", "keepKey", "Start a key from a template whenever it is free")
            .about("The current holder keeps the key until it terminates.")
            .body::<KeepKey>()
            .refuses(404, NO_TEMPLATE)
            .refuses(409, "`ChangeUnsafe`: the key's files belong to another template.")
            .serve(Users::Admins, keep),
        change("/ctrl/key/unkeep", "unkeepKey", "Stop restarting a key, and leave its backend running")
            .about("Also deletes the key's alarm if that is due.")
            .body::<holdfast_api::http::KeyName>()
            .serve(Users::Admins, unkeep),
        Operation::post("/ctrl/key/url", "createKeyUrl", "Get a key URL without starting its key")
            .about("Nothing is stored, so it is safe to retry.")
            .body::<KeyUrlRequest>()
            .answers::<KeyUrlInfo>("The URL, whether or not the key is held.")
            .refuses(404, NO_TEMPLATE)
            .checks_templates()
            .serve(Users::Connectors, key_url),
        Operation::post(
            "/ctrl/key/revoke",
            "revokeKeyTokens",
            "Revoke the key URLs and connection tokens of a key",
        )
        .about(
            "A `connect` token revokes only those that it has issued. Proxies close their connections. \
                 Rejected with 400 while the key's backend has a static token.",
        )
        .body::<RevokeKeyTokens>()
        .answers::<DrainResult>(UPDATED)
        .recorded()
        .checks_templates()
        .serve(Users::AuditedConnectors, revoke),
    ]
}

async fn key_url(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<KeyUrlInfo>, Failure> {
    let request: KeyUrlRequest = write.json()?;
    check_numbers(&request.auth, &write)?;
    let key = KeyName { namespace: &request.namespace, name: &request.name };
    check_start_fields(&key.with_tag(&request.tag), &request.template)?;
    caller.check_namespace(&request.namespace)?;
    caller.check_start(&app, &request.template).await?;
    issue_key_url(&app, request, caller.digest()).await.map(Json)
}

async fn keep(State(app): State<App>, write: Write) -> Updated {
    let KeepKey { name, namespace, tag, template } = write.json()?;
    let key = KeyConfig { name, namespace, tag };
    check_start_fields(&key, &template)?;
    check_files_owner(&app.read(Consistency::Linearizable).await?.view, &key, &template)?;
    update(&app, Command::Keep { key, template: Some(template) }, write).await
}

async fn unkeep(State(app): State<App>, write: Write) -> Updated {
    let key = key_in_body(&write)?;
    update(&app, Command::Keep { key, template: None }, write).await
}

async fn revoke(State(app): State<App>, caller: Caller, write: Write) -> Updated {
    let RevokeKeyTokens { name, namespace, user, .. } = write.json()?;
    let key = KeyName { namespace: &namespace, name: &name };
    check_key(key)?;
    user.as_deref().map_or(Ok(()), check_user)?;
    caller.check_namespace(&namespace)?;
    let connector = caller.token().filter(|token| token.grant.role != AccessRole::Admin);
    let issuer = connector.map(|token| issuer_id(&token.digest).to_owned());
    let view = app.read(Consistency::Linearizable).await?.view;
    // Refuse the revocation if the key's backend has a static token, which cannot be revoked. Skip this for a
    // caller restricted to templates, since the error would reveal a backend that it may not see.
    if caller.may_use(None)
        && let Some(id) = view.key(key)?.as_ref().and_then(KeyRecord::backend_id)
        && view
            .backend(id)?
            .is_some_and(|backend| backend.access.static_token.is_some() && !backend.is_ending())
    {
        let problem =
            format!("is held by {id}, whose static token cannot be revoked; terminate that backend first");
        return Err(Failure::invalid("the key", problem));
    }
    update(&app, Command::RevokeKeyTokens { namespace, name, user, issuer, closes: true }, write).await
}

fn info(
    ReadPoint { view, now_ms, .. }: &ReadPoint,
    drones: &DroneList,
    key: KeyConfig,
    rules: KeyRules,
) -> Result<KeptKeyInfo, StateError> {
    let held = view.key(key.as_name())?;
    let backend = match held.as_ref().and_then(KeyRecord::backend_id) {
        Some(id) => view.backend(id)?.map(|backend| KeptBackend {
            id: id.to_owned(),
            status: backend.state().status(),
            ending: backend.is_waited_for(),
            age_ms: now_ms.saturating_sub(backend.scheduled_at_ms()),
            from: started_from(&backend),
            cluster: backend.cluster,
            drone: backend.drone.name,
        }),
        None => None,
    };
    let is_kept = rules.keep.is_some();
    let keep = rules.keep.unwrap_or_default();
    let starts_in_ms = match keep.due {
        Some(due) => view.template(&keep.template)?.map(|template| due.wait_ms(template.version, *now_ms)),
        None => None,
    };
    Ok(KeptKeyInfo {
        reason: why_not_running(view, drones, *now_ms, &key)?,
        crashes: crashes(view, *now_ms, &key)?,
        key,
        template: is_kept.then_some(keep.template),
        suspended: rules.is_suspended,
        by_alarm: rules.is_by_alarm,
        held: held.is_some(),
        backend,
        quick_ends: keep.quick_ends,
        last_backend: keep.last_backend,
        starts_in_ms,
    })
}

async fn list(State(app): State<App>, query: QueryArgs) -> Result<Json<KeptKeyPage>, Failure> {
    let template = query.text("template")?.map(str::to_owned);
    template.iter().try_for_each(|name| check_name("template", name))?;
    let limit = query.limit()?;
    let after = query.cursor()?.unwrap_or_default();
    let point = app.read(query.consistency()?).await?;
    let drones = app.drone_list().await?;
    let page = scan(move || {
        let mut rows = point.view.keys_with_rules(after.as_bytes(), limit + 1)?;
        let last = (rows.len() > limit).then(|| &rows[limit - 1].0);
        let next_cursor = last.map(|key| encode_cursor(&format!("{}\0{}", key.namespace, key.name)));
        rows.truncate(limit);
        rows.retain(|(_, rules)| {
            template.is_none() || rules.keep.as_ref().map(|keep| &keep.template) == template.as_ref()
        });
        let keys = rows
            .into_iter()
            .map(|(key, rules)| info(&point, &drones, key, rules))
            .collect::<Result<_, _>>()?;
        Ok(KeptKeyPage { keys, next_cursor })
    });
    Ok(Json(page.await?))
}
