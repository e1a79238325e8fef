//! Keys: listing and showing them, and allowing or preventing their renewal.

pub mod alarms;
pub mod env;
pub mod exec;
pub mod output;
pub mod rules;
pub mod stop;
pub mod watch;

use crate::app::App;
use crate::error::Failure;
use crate::health::key_status::{crashes, shown_pin, why_not_running};
use crate::http::args::{QueryArgs, Write, bad_cursor};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route, UPDATED};
use crate::http::paging::{Cursors, filtered_page};
use crate::http::prefix_search::{Position, keys_after, keys_page};
use crate::http::responses::{Updated, scan, started_from, update};
use crate::key_feed::KeyFilter;
use crate::routes::backends;
use crate::starts::alarms::shown_alarm;
use axum::Json;
use axum::extract::State;
use holdfast_api::http::{DrainResult, KeyInfo, KeyPage, KeyStatus};
use holdfast_api::limits::{KEY_NAME_BYTES_MAX, KEY_NAMESPACE_BYTES_MAX, KEY_TAG_BYTES_MAX, LIST_LIMIT_MAX};
use holdfast_api::names::{check_name, check_text};
use holdfast_api::templates::StartedFrom;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_keys::{KeyHolder, KeyReads, NamedKey};
use holdfast_state::alarms::AlarmReads;
use holdfast_state::backends::{BackendReads, DroneReads};
use holdfast_state::entry::Refusal;
use holdfast_state::files::FileReads;
use holdfast_state::hosts::HostReads;
use holdfast_state::kept::KeptReads;
use holdfast_state::key_settings::SettingsReads;
use holdfast_state::log::Command;
use holdfast_state::starts::StartFilesReads;
use holdfast_state::templates::{KeyVersionReads, TemplateReads};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::{DroneId, KeyName};
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// Separates namespace and name in a cursor. Neither can contain it.
const SEPARATOR: char = '\0';
const STATUS_BACKENDS_MAX: usize = 10;

fn info<R: ReadState>(
    view: &View<R>,
    now_ms: u64,
    drones: &mut HashMap<DroneId, String>,
    key: NamedKey,
) -> Result<KeyInfo, Failure> {
    let record = key.record;
    let mut from = StartedFrom::default();
    let (backend, drone, holder, ttl_ms) = match record.holder {
        KeyHolder::Program { name, expiry_ms } => (String::new(), String::new(), Some(name), Some(expiry_ms)),
        KeyHolder::Backend { id, drone_id } => {
            let drone = match drones.entry(drone_id) {
                Entry::Occupied(known) => known.get().clone(),
                Entry::Vacant(new) => new.insert(view.drone(drone_id)?.unwrap_or_default().name).clone(),
            };
            let formed_ms = view.cluster()?.map(|cluster| cluster.lease.expiry_ms);
            let backend = view.backend(&id)?;
            from = backend.as_ref().map(started_from).unwrap_or_default();
            let ttl_ms = backend.and_then(|backend| backend.ttl_ms.or(formed_ms));
            (id, drone, None, ttl_ms)
        }
    };
    Ok(KeyInfo {
        name: key.name,
        namespace: key.namespace,
        tag: record.tag,
        backend,
        drone,
        holder,
        token: record.token.0,
        allow_renew: record.allow_renew,
        managed: record.is_managed,
        stopping: record.is_stopped,
        acquired_at: record.acquired_at_ms,
        expires_at: record.expires_at_ms,
        expires_in_ms: remaining_ms(record.expires_at_ms, now_ms),
        ttl_ms,
        template: from.template,
        template_version: from.template_version,
        alarm: None,
    })
}

fn remaining_ms(until_ms: u64, now_ms: u64) -> i64 {
    let clamp = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    clamp(until_ms.saturating_sub(now_ms)) - clamp(now_ms.saturating_sub(until_ms))
}

pub fn routes() -> Vec<Route> {
    let renewal = |path, id, summary| {
        Operation::post(path, id, summary)
            .body::<holdfast_api::http::KeyName>()
            .answers::<DrainResult>(UPDATED)
            .recorded()
            .refuses(
                404,
                "`NotFound`: the key is free. A cluster with templates can suspend a free key, though.",
            )
    };
    let set = |allow| move |app, write| set_renewal(app, write, allow);
    vec![
        Operation::get("/ctrl/keys", "listKeys", "List the held keys")
            .of_some_keys()
            .paged()
            .answers::<KeyPage>("To follow changes, watch from the `index` of the first page.")
            .checks_templates()
            .serve(Users::LockReaders, list),
        Operation::get("/ctrl/key", "getKey", "Get one key")
            .of_key()
            .reads()
            .answers::<KeyInfo>("The key is held.")
            .checks_templates()
            .serve(Users::LockReaders, show),
        Operation::get(
            "/ctrl/key/status",
            "getKeyStatus",
            "Get why a key is not running, and its last backends",
        )
        .of_any_key()
        .reads()
        .answers::<KeyStatus>("Also for a key that is free, or was never used.")
        .checks_templates()
        .serve(Users::Readers, status),
        Operation::delete("/ctrl/key", "revokeKey", "Free an expired key")
            .of_key()
            .answers::<DrainResult>("The key is free.")
            .recorded()
            .refuses(409, "`KeyNotExpired`: the holder may still be running.")
            .serve(Users::Admins, revoke),
        renewal("/ctrl/key/prevent-renewal", "preventRenewal", "Let a key's lease expire")
            .about("Also stops the leader and key URLs from starting the key, until `allow-renewal`. A connect, or a \
                 program that waits for the lock, can take the key once it has expired.")
            .serve(Users::Admins, set(false)),
        renewal("/ctrl/key/allow-renewal", "allowRenewal", "Let a key be renewed again")
            .serve(Users::Admins, set(true)),
    ]
}

/// Returns a page of the keys that the caller may see. For a token restricted to templates this takes several
/// scans, so the page may be short, and has no single log index to start a watch from.
fn visible_keys<R: ReadState>(
    view: &View<R>,
    caller: &Caller,
    namespace: Option<&str>,
    prefix: &str,
    cursor: Option<Position>,
    limit: usize,
) -> Result<(Vec<NamedKey>, Option<Position>), StateError> {
    if caller.templates().is_none() {
        return keys_after(view, namespace, prefix, cursor.as_ref(), limit);
    }
    let read = |cursor: Option<&Position>| keys_after(view, namespace, prefix, cursor, LIST_LIMIT_MAX);
    let is_visible = |key: &NamedKey| {
        let backend = key.record.backend_id().map_or(Ok(None), |id| view.backend(id))?;
        Ok(caller.may_use(backend.as_ref().and_then(|backend| backend.template_name())))
    };
    filtered_page(cursor, limit, read, is_visible, |key| (key.namespace.clone(), key.name.clone()))
}

/// Lists the held keys, by default in all visible namespaces. A watch can resume from the page's `index`.
async fn list(State(app): State<App>, caller: Caller, query: QueryArgs) -> Result<Json<KeyPage>, Failure> {
    let KeyFilter { namespace, prefix } = filter_in_query(&caller, &query)?;
    let limit = query.limit()?;
    // Encrypt the cursors of restricted tokens, since a cursor may name a key that they cannot see.
    let cursors = Cursors::new(&app, caller.templates().is_some() || caller.is_for_locks()).await?;
    let cursor = match cursors.position(query.cursor()?)? {
        Some(text) => {
            let (namespace, name) = text.split_once(SEPARATOR).ok_or_else(bad_cursor)?;
            Some((namespace.to_owned(), name.to_owned()))
        }
        None => None,
    };
    let point = app.read(query.consistency()?).await?;
    let page = scan(move || {
        let is_search = namespace.is_none() && !prefix.is_empty() && caller.templates().is_none();
        let ((rows, next), index) = if is_search {
            keys_page(
                |from, limit| point.dated(|view| keys_after(view, None, &prefix, from, limit)),
                cursor.as_ref(),
                limit,
            )?
        } else {
            point.dated(|view| visible_keys(view, &caller, namespace.as_deref(), &prefix, cursor, limit))?
        };
        let mut drones = HashMap::new();
        let rows = rows
            .into_iter()
            .filter(|key| !caller.is_for_locks() || key.record.backend_id().is_none())
            .map(|key| info(&point.view, point.now_ms, &mut drones, key))
            .collect::<Result<Vec<_>, _>>()?;
        let next = next.map(|(namespace, name)| format!("{namespace}{SEPARATOR}{name}"));
        Ok(KeyPage { keys: rows, next_cursor: cursors.next_cursor(next)?, index: Some(index) })
    });
    Ok(Json(page.await?))
}

/// Parses the query's `namespace`, by default the caller's, and checks that the caller may use it.
pub fn namespace_in_query(caller: &Caller, query: &QueryArgs) -> Result<Option<String>, Failure> {
    let Some(namespace) = query.text("namespace")?.or(caller.namespace()) else { return Ok(None) };
    check_text("namespace", namespace, KEY_NAMESPACE_BYTES_MAX)?;
    caller.check_namespace(namespace)?;
    Ok(Some(namespace.to_owned()))
}

pub fn filter_in_query(caller: &Caller, query: &QueryArgs) -> Result<KeyFilter, Failure> {
    let namespace = namespace_in_query(caller, query)?;
    let prefix = query.text("prefix")?.unwrap_or_default();
    check_text("prefix", prefix, KEY_NAME_BYTES_MAX)?;
    Ok(KeyFilter { namespace, prefix: prefix.to_owned() })
}

fn key_in_query(query: &QueryArgs) -> Result<KeyConfig, Failure> {
    let name = query.text("name")?.ok_or_else(|| Failure::invalid("name", "is missing"))?;
    key_of(KeyName { name, namespace: query.text("namespace")?.unwrap_or_default() })
}

pub fn key_in_body(write: &Write) -> Result<KeyConfig, Failure> {
    let holdfast_api::http::KeyName { name, namespace } = write.json()?;
    key_of(KeyName { namespace: &namespace, name: &name })
}

pub fn named_key(caller: &Caller, query: &QueryArgs) -> Result<KeyConfig, Failure> {
    let key = key_in_query(query)?;
    caller.check_namespace(&key.namespace)?;
    Ok(key)
}

pub fn key_of(key: KeyName) -> Result<KeyConfig, Failure> {
    check_key(key)?;
    Ok(key.with_tag(""))
}

pub fn check_key(KeyName { namespace, name }: KeyName) -> Result<(), Failure> {
    if name.is_empty() {
        return Err(Failure::invalid("name", "must not be empty"));
    }
    check_text("name", name, KEY_NAME_BYTES_MAX)?;
    check_text("namespace", namespace, KEY_NAMESPACE_BYTES_MAX)?;
    Ok(())
}

/// Validates the key and the template of a request that starts the key, at once or later.
pub fn check_start_fields(key: &KeyConfig, template: &str) -> Result<(), Failure> {
    check_key(key.as_name())?;
    check_text("tag", &key.tag, KEY_TAG_BYTES_MAX)?;
    Ok(check_name("template", template)?)
}

/// Refuses a key of another namespace, or of a template that the caller may not use.
pub fn check_key_access<R: ReadState>(
    view: &View<R>,
    caller: &Caller,
    key: &KeyConfig,
) -> Result<(), Failure> {
    caller.check_namespace(&key.namespace)?;
    if caller.templates().is_none() {
        return Ok(());
    }
    let mut templates = Vec::new();
    templates.extend(view.key(key.as_name())?.filter(|held| held.backend_id().is_none()).map(|_| None));
    templates.extend(view.last_backend(key)?.map(|(_, last)| last.template.map(|from| from.name)));
    let files = view.files(key)?.filter(|files| !files.is_deleted());
    templates.extend(files.and_then(|files| files.checkpoints.template).map(Some));
    templates.extend(starting_templates(view, key)?.into_iter().map(Some));
    if templates.iter().all(|template| caller.may_use(template.as_deref())) {
        return Ok(());
    }
    Err(Failure::new(ApiErrorKind::KeyHeld, "the key belongs to another template or program"))
}

/// Returns the templates from which the key's keep-running rule, alarm and host names start it.
pub fn starting_templates<R: ReadState>(view: &View<R>, key: &KeyConfig) -> Result<Vec<String>, StateError> {
    let mut templates = Vec::from_iter(view.key_rules(key.as_name())?.keep.map(|keep| keep.template));
    templates.extend(view.alarm(key.as_name())?.map(|alarm| alarm.template));
    for host in view.key_settings(key.as_name())?.hosts {
        templates.extend(view.host(&host)?.map(|host| host.template));
    }
    Ok(templates)
}

/// Fails if the key's files belong to another template, so that starts from `template` would fail.
pub fn check_files_owner<R: ReadState>(
    view: &View<R>,
    key: &KeyConfig,
    template: &str,
) -> Result<(), Failure> {
    match view.template_in(&key.namespace, template)? {
        Some(record) if view.has_foreign_files(key, Some(template), &record.template.launch)? => {
            Err(Refusal::ForeignFiles.into())
        }
        _ => Ok(()),
    }
}

async fn show(State(app): State<App>, caller: Caller, query: QueryArgs) -> Result<Json<KeyInfo>, Failure> {
    let key = named_key(&caller, &query)?;
    let point = app.read(query.consistency()?).await?;
    let record = point.view.key(key.as_name())?.ok_or(Refusal::NoSuchKey)?;
    if caller.is_for_locks() && record.backend_id().is_some() {
        return Err(Caller::no_backends());
    }
    let alarm =
        shown_alarm(&point.view, key.as_name())?.filter(|alarm| caller.may_use(Some(&alarm.template)));
    let key = NamedKey { namespace: key.namespace, name: key.name, record };
    let row = info(&point.view, point.now_ms, &mut HashMap::new(), key)?;
    if !caller.may_use(row.template.as_deref()) {
        return Err(Refusal::NoSuchKey.into());
    }
    Ok(Json(KeyInfo { alarm, ..row }))
}

async fn status(
    State(app): State<App>,
    caller: Caller,
    query: QueryArgs,
) -> Result<Json<KeyStatus>, Failure> {
    let key = named_key(&caller, &query)?;
    let point = app.read(query.consistency()?).await?;
    let drones = app.drone_list().await?;
    let status = scan(move || {
        let view = &point.view;
        let held = view.key(key.as_name())?;
        let kept = view.key_rules(key.as_name())?.keep.map(|keep| keep.template);
        let alarm = shown_alarm(view, key.as_name())?;
        let mut rows = view.backends_of_key(&key, STATUS_BACKENDS_MAX)?;
        // The status may name the key's holder, last backend, alarm and template, so check access to each.
        let of_program = held.as_ref().filter(|held| held.backend_id().is_none()).map(|_| None);
        let of_last = rows.first().map(|(_, last)| last.template_name());
        let of_alarm = alarm.as_ref().map(|alarm| Some(alarm.template.as_str()));
        let templates = [of_program, of_last, of_alarm, kept.as_deref().map(Some)];
        let sees_all = templates.into_iter().flatten().all(|template| caller.may_use(template));
        rows.retain(|(_, backend)| caller.may_use(backend.template_name()));
        let holder = held.as_ref().and_then(|held| held.backend_id());
        let is_shown = sees_all || rows.iter().any(|(id, _)| Some(id.as_str()) == holder);
        // If the caller may not see the key, describe the empty key instead, which looks like an unused one.
        let described = if is_shown { key.clone() } else { KeyConfig::default() };
        let pinned = view.pin_of(&described)?.filter(|(template, _)| caller.may_use(Some(template)));
        Ok(KeyStatus {
            pinned: pinned.map(|(_, pinned)| shown_pin(pinned)),
            held: is_shown && held.is_some(),
            reason: why_not_running(view, &drones, point.now_ms, &described)?,
            kept: kept.filter(|template| caller.may_use(Some(template))),
            alarm: alarm.filter(|alarm| caller.may_use(Some(&alarm.template))),
            crashes: crashes(view, point.now_ms, &described)?,
            backends: rows.into_iter().map(|(id, backend)| backends::info(id, backend, None)).collect(),
            name: key.name,
            namespace: key.namespace,
        })
    });
    Ok(Json(status.await?))
}

async fn set_renewal(State(app): State<App>, write: Write, allow: bool) -> Updated {
    let KeyConfig { namespace, name, .. } = key_in_body(&write)?;
    update(&app, Command::SetAllowRenew { namespace, name, allow }, write).await
}

async fn revoke(State(app): State<App>, query: QueryArgs, write: Write) -> Updated {
    let KeyConfig { namespace, name, .. } = key_in_query(&query)?;
    write.no_body()?;
    update(&app, Command::RevokeKey { namespace, name }, write).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_time_is_negative_once_a_key_has_expired() {
        assert_eq!(remaining_ms(10, 3), 7);
        assert_eq!(remaining_ms(3, 10), -7);
        assert_eq!(remaining_ms(u64::MAX, 0), i64::MAX);
    }
}
