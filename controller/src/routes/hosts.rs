//! The host names of keys.

use super::keys::{check_files_owner, check_key_access, check_start_fields};
use crate::app::{App, Consistency};
use crate::certificates::CertificateReader;
use crate::error::{Failure, shortened};
use crate::http::args::{PathArgs, QueryArgs, Write};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{NO_TEMPLATE, Operation, Route, UPDATED};
use crate::http::paging::Cursors;
use crate::http::responses::{Replayable, Updated, scan, update};
use crate::settings::key_hosts;
use axum::Json;
use axum::extract::State;
use holdfast_api::KeyConfig;
use holdfast_api::http::DrainResult;
use holdfast_api::key_settings::{HostPage, KeyHost, belongs_to_cluster, is_host_name};
use holdfast_api::key_url::host_name;
use holdfast_api::limits::{KEY_NAMESPACE_BYTES_MAX, LIST_LIMIT_MAX};
use holdfast_api::names::check_text;
use holdfast_api::schemas::HostName;
use holdfast_state::backends::DroneReads;
use holdfast_state::entry::Refusal;
use holdfast_state::hosts::{HostReads, HostRecord};
use holdfast_state::key_settings::KeySettingsCommand;
use holdfast_state::log::Command;
use holdfast_state::templates::{Template, TemplateReads};
use reqwest::Url;
use std::collections::BTreeSet;
use utoipa::PartialSchema;

const ROWS_READ_MAX: usize = 10 * LIST_LIMIT_MAX;

pub fn routes() -> Vec<Route> {
    const WHO: &str = "A `connect` token may do so only if the template has `\"hosts\": true`.";
    vec![
        Operation::get("/ctrl/hosts", "listHosts", "List the host names of keys")
            .filters_by_namespace()
            .paged()
            .answers::<HostPage>("Sorted by host name.")
            .checks_templates()
            .serve(Users::Readers, list),
        Operation::post("/ctrl/hosts", "addHost", "Give a key a host name")
            .about(&format!("For a name that the key has, it changes the template or `public`. {WHO}"))
            .body::<KeyHost>()
            .answers::<DrainResult>(UPDATED)
            .recorded()
            .refuses(404, NO_TEMPLATE)
            .refuses(409, "`KeyHeld`: another key has the name. `ChangeUnsafe`: the key's files belong to another template.")
            .checks_templates()
            .serve(Users::AuditedConnectors, add),
        Operation::delete("/ctrl/hosts/{host}", "removeHost", "Remove a host name")
            .about(&format!("Proxies stop serving it within 10 s. Open connections stay. {WHO}"))
            .in_path("host", HostName::schema(), "The host name.")
            .answers::<DrainResult>("`updated` is false if the caller sees no such name.")
            .checks_templates()
            .serve(Users::AuditedConnectors, remove),
    ]
}

/// Validates a host name, and returns it in lower case without a trailing dot.
fn normalised(given: &str) -> Result<String, Failure> {
    let host = given.trim_end_matches('.').to_ascii_lowercase();
    if is_host_name(&host) {
        return Ok(host);
    }
    if !host.is_ascii()
        && let Ok(url) = Url::parse(&format!("https://{host}"))
        && let Some(encoded) = url.domain().filter(|encoded| is_host_name(encoded))
    {
        return Err(Failure::invalid("host", format!("must be in ASCII, as browsers send it: {encoded}")));
    }
    let problem = format!(
        "must be a DNS name in ASCII, without scheme, port or wildcard, such as acme.example.net; got {:?}",
        shortened(given)
    );
    Err(Failure::invalid("host", problem))
}

fn check_unreserved<'a>(host: &str, clusters: impl IntoIterator<Item = &'a String>) -> Result<(), Failure> {
    for cluster in clusters {
        if belongs_to_cluster(host, &host_name(cluster)) {
            let hint =
                if host.ends_with(".localhost") { "; use one such as acme.keys.localhost" } else { "" };
            let problem = format!("must not be or lie under the name of the cluster {cluster}{hint}");
            return Err(Failure::invalid("host", problem));
        }
    }
    Ok(())
}

fn check_may_change(caller: &Caller, name: &str, template: Option<&Template>) -> Result<(), Failure> {
    if caller.is_admin() || template.is_some_and(|template| template.allows_hosts) {
        return Ok(());
    }
    let message =
        format!("host names need an administrator, unless the template {name:?} has \"hosts\": true");
    Err(Failure::forbidden(message))
}

fn sees(caller: &Caller, host: &HostRecord) -> bool {
    caller.check_namespace(&host.key.namespace).is_ok() && caller.may_use(Some(&host.template))
}

async fn list(State(app): State<App>, caller: Caller, query: QueryArgs) -> Result<Json<HostPage>, Failure> {
    let namespace = query.text("namespace")?.map(str::to_owned);
    if let Some(namespace) = &namespace {
        check_text("namespace", namespace, KEY_NAMESPACE_BYTES_MAX)?;
        caller.check_namespace(namespace)?;
    }
    let limit = query.limit()?;
    // Cursors are encrypted, since they may name a host that the caller cannot see.
    let cursors = Cursors::new(&app, true).await?;
    let after = cursors.position(query.cursor()?)?.unwrap_or_default();
    let point = app.read(query.consistency()?).await?;
    let page = scan(move || {
        let certificates = CertificateReader::new(&point.view, point.now_ms)?;
        let is_filtered = namespace.is_some() || caller.is_restricted();
        let wanted = if is_filtered { ROWS_READ_MAX } else { limit };
        let rows = point.view.hosts(&after, wanted)?;
        let mut last = if rows.len() == wanted { rows.last().map(|(host, _)| host.clone()) } else { None };
        let mut hosts = Vec::new();
        for (host, record) in rows {
            if !sees(&caller, &record) || namespace.as_ref().is_some_and(|only| *only != record.key.namespace)
            {
                continue;
            }
            let HostRecord { key, template, is_public } = record;
            let mut shown = KeyHost::new(&host, key.name, template).with_namespace(key.namespace);
            shown.certificate = certificates.covering(&host)?;
            hosts.push(shown.with_tag(key.tag).with_public(is_public));
            if hosts.len() == limit {
                last = Some(host);
                break;
            }
        }
        Ok(HostPage { hosts, next_cursor: cursors.next_cursor(last)? })
    });
    Ok(Json(page.await?))
}

async fn add(State(app): State<App>, caller: Caller, write: Write) -> Updated {
    let KeyHost { host, name, namespace, tag, template, public, .. } = write.json()?;
    let host = normalised(&host)?;
    let key = KeyConfig { name, namespace, tag };
    check_start_fields(&key, &template)?;
    caller.check_namespace(&key.namespace)?;
    caller.check_start(&app, &template).await?;
    let view = app.read(Consistency::Linearizable).await?.view;
    check_key_access(&view, &caller, &key)?;
    let stored = view.template_in(&key.namespace, &template)?;
    let stored = stored.ok_or_else(|| Refusal::NoSuchTemplate(template.clone()))?.template;
    check_may_change(&caller, &template, Some(&stored))?;
    check_files_owner(&view, &key, &template)?;
    // If the key already has this host name, the caller must also be allowed to change its old template.
    if let Some(known) = view.host(&host)?.filter(|it| it.key.as_name() == key.as_name()) {
        let of_known = view.template(&known.template)?.map(|record| record.template);
        check_may_change(&caller, &known.template, of_known.as_ref())?;
    }
    let mut clusters = BTreeSet::from([stored.cluster]);
    clusters.extend(
        app.settings.default_cluster.iter().flat_map(|cluster| app.names.borrow().hosts(cluster.clone())),
    );
    let names = app.names.borrow().clone();
    let wanted = host.clone();
    let clusters = scan(move || {
        if key_hosts::is_reserved(&view, &names, &wanted)? {
            let problem = "could be that of a key URL, which has 26 characters before the key domain; \
                           add a hyphen to its first label, or change its length";
            return Err(Failure::invalid("host", problem));
        }
        view.each_recent_drone(0, |_, drone| clusters.extend([drone.cluster]))?;
        Ok(clusters)
    });
    check_unreserved(&host, &clusters.await?)?;
    let command =
        KeySettingsCommand::AddHost { host, record: HostRecord { key, template, is_public: public } };
    update(&app, Command::KeySettings(Box::new(command)), write).await
}

async fn remove(
    State(app): State<App>,
    caller: Caller,
    PathArgs(host): PathArgs<String>,
    write: Write,
) -> Updated {
    let host = normalised(&host)?;
    write.no_body()?;
    let view = app.read(Consistency::Linearizable).await?.view;
    let Some(record) = view.host(&host)?.filter(|record| sees(&caller, record)) else {
        return Ok(Replayable {
            body: Json(DrainResult { updated: false, remaining: None }),
            replayed: false,
        });
    };
    let template = view.template(&record.template)?.map(|stored| stored.template);
    check_may_change(&caller, &record.template, template.as_ref())?;
    let command =
        KeySettingsCommand::RemoveHost { host, namespace: record.key.namespace, name: record.key.name };
    update(&app, Command::KeySettings(Box::new(command)), write).await
}
