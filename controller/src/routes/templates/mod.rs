//! Templates: storing, showing and deleting them.

pub mod code;
pub mod code_objects;
mod drones;
mod origins;
pub mod versions;

use crate::app::{App, Consistency};
use crate::connect::PlannedSpawn;
use crate::error::{Failure, shortened};
use crate::http::args::{PathArgs, QueryArgs, Write, encode_cursor};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::json::{first_error, parse_object};
use crate::http::operation::{NO_TEMPLATE, Operation, Route};
use crate::http::responses::{Replayable, Updated, scan, update};
use crate::routes::spawn_fields::{self, is_set};
use crate::settings::config::Settings;
use axum::Json;
use axum::extract::State;
use code::WantedCode;
use holdfast_api::defaults::{self, PROBE};
use holdfast_api::http::{DrainResult, SpawnConfig};
use holdfast_api::key_url::{check_key_domain, host_name};
use holdfast_api::message;
use holdfast_api::names::check_name;
use holdfast_api::template_versions::StoredTemplate;
use holdfast_api::templates::{TEMPLATE_BYTES_MAX, TemplateConfig, TemplateInfo, TemplatePage};
use holdfast_state::backends::{DroneReads, DroneRecord};
use holdfast_state::entry::{Refusal, Stored};
use holdfast_state::files::CodeReads;
use holdfast_state::log::Command;
use holdfast_state::templates::{KeyVersionReads, Template, TemplateReads, TemplateRecord, VersionReads};
use holdfast_tables::codec::FORMAT_LEVEL_REQUIRED_FILES;
use holdfast_tables::{ReadState, View};
use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::fmt;

const PAGE_MAX: usize = 100;

/// A template's fields as written, which is how they are stored and shown. Duplicates are refused.
#[derive(Default)]
struct WrittenFields(Map<String, Value>);

impl<'de> Deserialize<'de> for WrittenFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for WrittenFields {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            if self.0.contains_key(&name) {
                return Err(de::Error::custom(format!("duplicate field `{}`", shortened(&name))));
            }
            self.0.insert(name, fields.next_value()?);
        }
        Ok(self)
    }
}

/// Checks the body of a PUT, and fills in the defaults.
fn parse(body: &[u8], settings: &Settings) -> Result<(Template, WantedCode), Failure> {
    let WrittenFields(fields) = parse_object(body)?;
    let unset_code = if fields.contains_key("code") { WantedCode::Removed } else { WantedCode::Current };
    let mut source = Value::Object(fields);
    spawn_fields::check_template_fields(&source)?;
    let mut config = TemplateConfig::deserialize(&source).map_err(|error| {
        // Reparse to name the faulty field, which serde cannot do inside a flattened struct.
        let named = first_error::<SpawnConfig>(body).or_else(|| first_error::<TemplateConfig>(body));
        named.unwrap_or_else(|| Failure::invalid("the template", message::without_string(&error)))
    })?;
    if let Some(fields) = source.as_object_mut() {
        fields.retain(|name, value| is_set(value) || (name == PROBE && value.is_boolean()));
    }
    config.check()?;
    config.spawn.probe_as_visitor.get_or_insert(defaults::unset(&source).contains(&PROBE));
    let TemplateConfig { spawn, key_domain, allowed_origins, namespaces, checkpoints, key_env, hosts, code } =
        config;
    let spawn = PlannedSpawn::new(spawn, settings.default_cluster.as_deref(), None)?;
    let launch = spawn.launch().clone();
    defaults::write_out(&mut source, launch.options());
    let PlannedSpawn { config, cluster, .. } = spawn;
    source["cluster"] = cluster.clone().into();
    let key_domain = key_domain.or_else(|| settings.default_key_domain.clone());
    if let Some(domain) = &key_domain {
        check_key_domain("key_domain", domain)?;
        source["key_domain"] = domain.clone().into();
    }
    let allowed_origins = origins::normalised(&allowed_origins.unwrap_or_default())?;
    if !allowed_origins.is_empty() {
        if key_domain.is_none() {
            return Err(Failure::invalid("allowed_origins", "is for key URLs, so it needs a key_domain"));
        }
        source["allowed_origins"] = allowed_origins.clone().into();
    }
    let source_json = source.to_string();
    if source_json.len() > TEMPLATE_BYTES_MAX {
        let problem =
            format!("is {} bytes of JSON, at most {TEMPLATE_BYTES_MAX} are allowed", source_json.len());
        return Err(Failure::invalid("the template", problem));
    }
    let template = Template {
        cluster,
        pool: config.pool,
        labels: config.labels,
        launch,
        lifetime_limit_seconds: config.lifetime_limit_seconds.map(i32::unsigned_abs),
        max_idle_seconds: config.max_idle_seconds.map(i32::unsigned_abs),
        ttl_ms: config.ttl_ms,
        key_domain,
        source_json,
        allowed_origins,
        namespaces,
        allows_checkpoints: checkpoints == Some(true),
        key_env: key_env.unwrap_or_default(),
        allows_hosts: hosts.unwrap_or_default(),
    };
    Ok((template, code.map_or(unset_code, WantedCode::Save)))
}

/// Refuses a key domain at or under a cluster's host name, since Plane's proxies serve any backend's
/// `/TOKEN/` URL there. Names below `localhost` are exempt, so that Holdfast can be tried without DNS.
fn check_not_under_cluster(domain: &str, cluster: &str) -> Result<(), Failure> {
    let domain = host_name(domain);
    let host = host_name(cluster);
    if domain == host || (domain.ends_with(&format!(".{host}")) && host != "localhost") {
        let problem =
            format!("must not be or lie under the name of the cluster {cluster}, where /TOKEN/ URLs work");
        return Err(Failure::invalid("key_domain", problem));
    }
    Ok(())
}

/// Calls `visit` with the templates whose names follow `after`, for as long as it returns true.
pub fn each_template<R: ReadState>(
    view: &View<R>,
    mut after: String,
    mut visit: impl FnMut(&str, TemplateRecord) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    while let Some((name, record)) = view.templates(&after, 1)?.pop()
        && visit(&name, record)?
    {
        after = name;
    }
    Ok(())
}

/// Rejects overlaps among this and other templates' key domains, allowed origins and clusters.
fn check_hosts<R: ReadState>(
    view: &View<R>,
    app: &App,
    name: &str,
    template: &Template,
) -> Result<(), Failure> {
    let settings = &app.settings;
    let names = app.names.borrow().clone();
    let mut clusters = BTreeSet::from([template.cluster.clone()]);
    clusters.extend(settings.default_cluster.iter().flat_map(|cluster| names.hosts(cluster.clone())));
    let mut domains: BTreeSet<_> =
        settings.default_key_domain.iter().flat_map(|domain| names.key_domains(domain.clone())).collect();
    if let Some(domain) = &template.key_domain {
        view.each_recent_drone(0, |_, drone| clusters.extend([drone.cluster]))?;
        clusters.iter().try_for_each(|cluster| check_not_under_cluster(domain, cluster))?;
        domains.insert(domain.clone());
    }
    each_template(view, String::new(), |other_name, TemplateRecord { template: other, .. }| {
        if other_name != name {
            template.key_domain.iter().try_for_each(|own| origins::check_domain(other_name, &other, own))?;
            origins::check_cluster(other_name, &other, &template.cluster)?;
            domains.extend(other.key_domain);
            clusters.insert(other.cluster);
        }
        Ok(true)
    })?;
    domains.iter().try_for_each(|domain| origins::check_domain(name, template, domain))?;
    clusters.iter().try_for_each(|cluster| origins::check_cluster(name, template, cluster))
}

/// Rejects a version without `files` while the template's keys have files, as those keys could not start.
fn check_files_remain<R: ReadState>(view: &View<R>, name: &str, template: &Template) -> Result<(), Failure> {
    if template.launch.options().files.is_some() || view.format_level()? < FORMAT_LEVEL_REQUIRED_FILES {
        return Ok(());
    }
    for (version, _) in view.template_versions(name)? {
        for has_setback in [false, true] {
            if let Some(key) = view.keys_of_version(name, version, has_setback, 1)?.pop() {
                let problem = format!(
                    "would have no `files`, and its keys that have files could not start, such as {:?}; store a version \
                     with `files`, or delete theirs with `holdfast files delete`",
                    key.name
                );
                return Err(Failure::invalid("the template", problem));
            }
        }
    }
    Ok(())
}

pub struct Draft {
    pub template: Template,
    /// The template's JSON as it would be stored.
    pub spawn_config: Value,
    /// The connected drones that match the template's cluster, pool and labels.
    pub drones: Vec<DroneRecord>,
    code_store: Option<String>,
    ceiling_ms: u64,
}

impl Draft {
    pub async fn read(app: &App, name: &str, body: &[u8]) -> Result<Self, Failure> {
        check_name("name", name)?;
        let (template, code) = parse(body, &app.settings)?;
        let view = app.read(Consistency::Linearizable).await?.view;
        let template = code.add_to(template, &view, name)?;
        check_files_remain(&view, name, &template)?;
        let code_store = view.code_store(&template.launch)?;
        let ceiling_ms = view.cluster()?.map_or(u64::MAX, |cluster| cluster.ceiling_ms());
        let spawn_config: Value = serde_json::from_str(&template.source_json).unwrap_or_default();
        let own_app = app.clone();
        let name = name.to_owned();
        let template =
            scan(move || check_hosts(&view, &own_app, &name, &template).map(|()| template)).await?;
        let drones = drones::matching(app, &template).await?;
        Ok(Self { template, spawn_config, drones, code_store, ceiling_ms })
    }

    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(drones::mount_warning(&self.template, &self.drones));
        warnings.extend(drones::lacks_support(&self.template, &self.drones));
        warnings.extend(drones::lacks_store(&self.template, &self.drones).map(str::to_owned));
        warnings.extend(drones::lacks_isolation(&self.template, &self.drones).map(str::to_owned));
        warnings.extend(code::missing_code(&self.template));
        warnings.extend(self.lacks_code_store().map(str::to_owned));
        if self.template.ttl_ms.is_some_and(|ttl_ms| ttl_ms > self.ceiling_ms) {
            let seconds = self.ceiling_ms / 1_000;
            warnings.push(format!(
                "ttl_ms is above the cluster's limit, so keys get {seconds} s; `holdfast cluster max-ttl` raises it"
            ));
        }
        warnings
    }

    fn lacks_code_store(&self) -> Option<&'static str> {
        let store = self.code_store.as_deref()?;
        let can_fetch = self.drones.iter().any(|drone| drone.can_fetch_code(Some(store)));
        (!can_fetch).then_some(drones::NO_DRONE_FOR_CODE)
    }
}

/// Returns the template's JSON with its defaults filled in, so that storing it again changes nothing.
fn content(template: &Template) -> Value {
    let mut source: Value = serde_json::from_str(&template.source_json).unwrap_or_default();
    defaults::write_out(&mut source, template.launch.options());
    source
}

fn old_defaults(template: &Template) -> Vec<String> {
    let source: Value = serde_json::from_str(&template.source_json).unwrap_or_default();
    defaults::unset(&source).into_iter().map(str::to_owned).collect()
}

/// Returns the template's JSON without the parts that the caller may not see.
pub fn shown(caller: &Caller, template: &Template) -> Value {
    let mut spawn_config = content(template);
    if caller.hides_secrets {
        spawn_fields::hide_secrets(&mut spawn_config);
    }
    // Hide `namespaces` from tenants, since it names other tenants.
    if let Some(fields) = spawn_config.as_object_mut()
        && caller.namespace().is_some()
    {
        fields.remove("namespaces");
    }
    spawn_config
}

fn info(
    caller: &Caller,
    name: String,
    TemplateRecord { template, version, kept_keys, .. }: TemplateRecord,
) -> TemplateInfo {
    let spawn_config = shown(caller, &template);
    let kept_keys = caller.namespace().is_none().then_some(kept_keys);
    TemplateInfo { name, version, kept_keys, spawn_config, old_defaults: old_defaults(&template) }
}

pub fn routes() -> Vec<Route> {
    const ONE: &str = "/ctrl/templates/{name}";
    vec![
        Operation::get("/ctrl/templates", "listTemplates", "List the templates")
            .paged()
            .answers::<TemplatePage>("Sorted by name, at most 100 per page.")
            .checks_templates()
            .serve(Users::Readers, list),
        Operation::get(ONE, "getTemplate", "Get one template")
            .of_template()
            .reads()
            .answers::<TemplateInfo>("The current version.")
            .refuses(404, NO_TEMPLATE)
            .checks_templates()
            .serve(Users::Readers, show),
        Operation::put(ONE, "putTemplate", "Create or update a template")
            .of_template()
            .body::<TemplateConfig>()
            .answers::<StoredTemplate>("New backends get this version. Running ones keep theirs.")
            .recorded()
            .refuses(400, "`InvalidRequest`, `NoClusterProvided`.")
            .serve(Users::Admins, put),
        Operation::delete(ONE, "deleteTemplate", "Delete a template")
            .of_template()
            .answers::<DrainResult>("Its key URLs are invalidated. Its backends keep running.")
            .recorded()
            .refuses(404, NO_TEMPLATE)
            .refuses(409, "`ChangeUnsafe`: kept keys reference it.")
            .serve(Users::Admins, delete),
    ]
}

async fn put(
    State(app): State<App>,
    PathArgs(name): PathArgs<String>,
    write: Write,
) -> Result<Replayable<Json<StoredTemplate>>, Failure> {
    let draft = Draft::read(&app, &name, &write.body).await?;
    let warnings = draft.warnings();
    let Draft { template, spawn_config, .. } = draft;
    let command = Command::PutTemplate { name: name.clone(), template: Box::new(template) };
    let answer = app.propose(command, write.idempotency).await?;
    let Stored { version, kept_keys } = answer.outcome.reply()?;
    let template =
        TemplateInfo { name, version, kept_keys: Some(kept_keys), spawn_config, old_defaults: Vec::new() };
    Ok(Replayable { body: Json(StoredTemplate { template, warnings }), replayed: answer.replayed })
}

async fn show(
    State(app): State<App>,
    caller: Caller,
    PathArgs(name): PathArgs<String>,
    query: QueryArgs,
) -> Result<Json<TemplateInfo>, Failure> {
    check_name("name", &name)?;
    caller.check_template(Some(&name))?;
    let found = app.read(query.consistency()?).await?.view.template(&name)?;
    match found.filter(|record| caller.sees(&record.template)) {
        Some(record) => Ok(Json(info(&caller, name, record))),
        None => Err(Refusal::NoSuchTemplate(name).into()),
    }
}

async fn list(
    State(app): State<App>,
    caller: Caller,
    query: QueryArgs,
) -> Result<Json<TemplatePage>, Failure> {
    let limit = query.limit()?.min(PAGE_MAX);
    let after = query.cursor()?.unwrap_or_default();
    let view = app.read(query.consistency()?).await?.view;
    let page = scan(move || {
        let mut rows = Vec::new();
        each_template(&view, after, |name, record| {
            if caller.may_use(Some(name)) && caller.sees(&record.template) {
                rows.push((name.to_owned(), record));
            }
            Ok(rows.len() <= limit)
        })?;
        let next_cursor = (rows.len() > limit).then(|| encode_cursor(&rows[limit - 1].0));
        let templates =
            rows.into_iter().take(limit).map(|(name, record)| info(&caller, name, record)).collect();
        Ok(TemplatePage { templates, next_cursor })
    });
    Ok(Json(page.await?))
}

async fn delete(State(app): State<App>, PathArgs(name): PathArgs<String>, write: Write) -> Updated {
    check_name("name", &name)?;
    write.no_body()?;
    update(&app, Command::DeleteTemplate { name }, write).await
}
