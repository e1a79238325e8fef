//! Templates: storing, showing and deleting them.

use super::answers::{Replayable, scan, update};
use super::args::{PathArgs, QueryArgs, Write, encode_cursor};
use super::caller::Caller;
use crate::app::App;
use crate::connect::PlannedSpawn;
use crate::error::{Failure, shortened};
use crate::settings::config::Settings;
use axum::Json;
use axum::extract::State;
use holdfast_api::http::{ConnectOptions, DrainResult, SpawnConfig, SpawnOptions};
use holdfast_api::key_url::{check_key_domain, host_name};
use holdfast_api::names::check_name;
use holdfast_api::templates::{TEMPLATE_BYTES_MAX, TemplateInfo, TemplatePage};
use holdfast_api::{AccessRole, ApiErrorKind};
use holdfast_core::codec::FORMAT_LEVEL_TEMPLATES;
use holdfast_core::command::Command;
use holdfast_core::outcome::{Outcome, Refusal};
use holdfast_core::records::{Template, TemplateRecord};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// Most templates on a page, which bounds its size.
const PAGE_MAX: usize = 100;
/// The fields of a template. Any other is refused: a misspelt limit would be missing from every backend.
const FIELDS: [&str; 12] = [
    "executable",
    "cluster",
    "pool",
    "labels",
    "key_domain",
    "ttl_ms",
    "lifetime_limit_seconds",
    "max_idle_seconds",
    "grace_seconds",
    "ready_timeout_seconds",
    "ready",
    "live",
];

#[derive(serde::Deserialize)]
struct KeyDomain {
    key_domain: Option<String>,
}

/// Checks the body of a PUT, and fills in the defaults.
fn parse(write: &Write, settings: &Settings) -> Result<Template, Failure> {
    let mut fields: Map<String, Value> = write.json()?;
    // Clients write the fields of a `spawn_config` that are not set, too.
    fields.retain(|_, value| !matches!(value, Value::Null | Value::Bool(false)));
    if let Some(name) = fields.keys().find(|name| !FIELDS.contains(&name.as_str())) {
        let message = format!("{:?} is not a field of a template: {}", shortened(name), FIELDS.join(", "));
        return Err(Failure::new(ApiErrorKind::InvalidRequest, message));
    }
    let (config, more): (SpawnConfig, SpawnOptions) = (write.json()?, write.json()?);
    let options = ConnectOptions::default().with_ttl_ms(more.ttl_ms).with_live(more.live);
    config.check().and(options.check())?;
    let PlannedSpawn { config, cluster, executable_json } =
        PlannedSpawn::new(config, options.live(), settings.default_cluster.as_deref(), None)?;
    fields.insert("cluster".to_owned(), cluster.clone().into());
    let key_domain = write.json::<KeyDomain>()?.key_domain.or_else(|| settings.default_key_domain.clone());
    if let Some(domain) = &key_domain {
        check_key_domain("key_domain", domain)?;
        fields.insert("key_domain".to_owned(), domain.clone().into());
    }
    let source_json = Value::Object(fields).to_string();
    if source_json.len() > TEMPLATE_BYTES_MAX {
        let problem =
            format!("is {} bytes of JSON, at most {TEMPLATE_BYTES_MAX} are allowed", source_json.len());
        return Err(Failure::invalid("the template", problem));
    }
    Ok(Template {
        cluster,
        pool: config.pool,
        labels: config.labels,
        executable_json,
        lifetime_limit_seconds: config.lifetime_limit_seconds.map(i32::unsigned_abs),
        max_idle_seconds: config.max_idle_seconds.map(i32::unsigned_abs),
        ttl_ms: options.ttl_ms(),
        key_domain,
        source_json,
    })
}

/// Refuses a key domain under a cluster's name, where older proxies serve any backend's `/TOKEN/` URL. Names below `localhost`
/// are the only ones that need no DNS, and are allowed for trials.
fn check_apart(domain: &str, cluster: &str) -> Result<(), Failure> {
    let (domain, host) = (host_name(domain), host_name(cluster));
    if domain == host || (domain.ends_with(&format!(".{host}")) && host != "localhost") {
        let problem =
            format!("must not be or lie under the name of the cluster {cluster}, where /TOKEN/ URLs work");
        return Err(Failure::invalid("key_domain", problem));
    }
    Ok(())
}

fn info(
    caller: &Caller,
    name: String,
    TemplateRecord { template, version, kept_keys, .. }: TemplateRecord,
) -> TemplateInfo {
    let mut spawn_config: Value = serde_json::from_str(&template.source_json).unwrap_or_default();
    if caller.token().is_some_and(|token| token.grant.role != AccessRole::Admin) {
        for secret in ["/executable/env", "/executable/credentials"] {
            match spawn_config.pointer_mut(secret) {
                Some(Value::Object(fields)) => fields.values_mut().for_each(|value| *value = Value::Null),
                Some(other) => *other = Value::Null,
                None => {}
            }
        }
    }
    TemplateInfo { name, version, kept_keys: caller.namespace().is_none().then_some(kept_keys), spawn_config }
}

/// PUT `/ctrl/templates/{name}`.
pub async fn put(
    State(app): State<App>,
    PathArgs(name): PathArgs<String>,
    write: Write,
) -> Result<Replayable<Json<TemplateInfo>>, Failure> {
    check_name("name", &name)?;
    let template = parse(&write, &app.settings)?;
    app.require_level(FORMAT_LEVEL_TEMPLATES).await?;
    if let Some(domain) = template.key_domain.clone() {
        let mut clusters = BTreeSet::from([template.cluster.clone()]);
        clusters.extend(app.settings.default_cluster.clone());
        let view = app.store.local().view;
        let checked = scan(move || {
            view.each_drone_heard(0, |_, drone| clusters.extend([drone.cluster]))?;
            clusters.iter().try_for_each(|cluster| check_apart(&domain, cluster))
        });
        checked.await?;
    }
    let spawn_config = serde_json::from_str(&template.source_json).unwrap_or_default();
    let command = Command::PutTemplate { name: name.clone(), template: Box::new(template) };
    let answer = app.propose(command, write.idempotency).await?;
    let Outcome::Stored { version, kept_keys } = answer.outcome else {
        return Err(Failure::unexpected(&answer.outcome));
    };
    let body = Json(TemplateInfo { name, version, kept_keys: Some(kept_keys), spawn_config });
    Ok(Replayable { body, replayed: answer.replayed })
}

/// GET `/ctrl/templates/{name}`.
pub async fn show(
    State(app): State<App>,
    caller: Caller,
    PathArgs(name): PathArgs<String>,
    query: QueryArgs,
) -> Result<Json<TemplateInfo>, Failure> {
    check_name("name", &name)?;
    caller.check_template(Some(&name))?;
    match app.read(query.consistency()?).await?.view.template(&name)? {
        Some(record) => Ok(Json(info(&caller, name, record))),
        None => Err(Refusal::NoSuchTemplate(name).into()),
    }
}

/// GET `/ctrl/templates?limit=&cursor=`, in the order of names.
pub async fn list(
    State(app): State<App>,
    caller: Caller,
    query: QueryArgs,
) -> Result<Json<TemplatePage>, Failure> {
    let (limit, after) = (query.limit()?.min(PAGE_MAX), query.cursor()?.unwrap_or_default());
    let view = app.read(query.consistency()?).await?.view;
    let page = scan(move || {
        let mut rows =
            if caller.templates().is_none() { view.templates(&after, limit + 1)? } else { Vec::new() };
        let own: BTreeSet<_> =
            caller.templates().into_iter().flatten().filter(|name| **name > after).collect();
        for name in own {
            rows.extend(view.template(name)?.map(|record| (name.clone(), record)));
        }
        let next_cursor = (rows.len() > limit).then(|| encode_cursor(&rows[limit - 1].0));
        let templates =
            rows.into_iter().take(limit).map(|(name, record)| info(&caller, name, record)).collect();
        Ok(TemplatePage { templates, next_cursor })
    });
    Ok(Json(page.await?))
}

/// DELETE `/ctrl/templates/{name}`. Its backends go on running.
pub async fn delete(
    State(app): State<App>,
    PathArgs(name): PathArgs<String>,
    write: Write,
) -> Result<Replayable<Json<DrainResult>>, Failure> {
    check_name("name", &name)?;
    write.ignored_body()?;
    update(&app, Command::DeleteTemplate { name }, write).await
}
