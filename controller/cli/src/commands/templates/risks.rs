//! Asks for confirmation before a template change takes sites offline or deletes alarms.

use crate::common::format::{clean, count, first_few, key};
use crate::common::{CliError, Out, confirm, if_readable};
use futures::TryStreamExt;
use holdfast_api::key_settings::KeyHost;
use holdfast_api::templates::TemplateConfig;
use holdfast_client::{Client, KeyFilter};
use serde_json::{Map, Value};
use std::future::ready;

/// Asks for confirmation if the `namespaces` of version `next` would take a host name offline.
pub(super) async fn confirm_version(
    client: &Client,
    template: &str,
    next: &Map<String, Value>,
    out: &Out,
) -> Result<(), CliError> {
    let Some(namespaces) = next.get("namespaces").and_then(Value::as_array) else { return Ok(()) };
    let Some(current) = if_readable(client.template(template).await)? else { return Ok(()) };
    let current = TemplateConfig::of_shown(&current.spawn_config);
    let serves = |namespace: &str| namespaces.iter().any(|it| it == namespace);
    let mut hosts = hosts_of(client, template).await?;
    hosts.retain(|it| current.serves(&it.namespace) && !serves(&it.namespace));
    if hosts.is_empty() {
        return Ok(());
    }
    let hosts = host_names(&hosts);
    let risk = format!(
        "The new `namespaces` of {template} leave out those of these sites, which go offline: {hosts}."
    );
    confirm(&risk, "Store it?", "to store it", out)
}

/// Asks for confirmation if the template to be deleted has host names or alarms.
pub(super) async fn confirm_deletion(client: &Client, template: &str, out: &Out) -> Result<(), CliError> {
    let mut risks = Vec::new();
    let hosts = hosts_of(client, template).await?;
    if !hosts.is_empty() {
        risks.push(format!(
            "Without the template {template}, these sites go offline: {}.",
            host_names(&hosts)
        ));
    }
    let keys = keys_with_alarms(client, template).await?;
    if !keys.is_empty() {
        let alarms = count(keys.len() as u64, "alarm");
        risks.push(format!("Deleting the template {template} deletes {alarms}, of {}.", first_few(&keys)));
    }
    if risks.is_empty() {
        return Ok(());
    }
    confirm(&risks.join("\n"), "Delete it?", "to delete it", out)
}

async fn hosts_of(client: &Client, template: &str) -> Result<Vec<KeyHost>, CliError> {
    let hosts = client.list_hosts(None, None).try_filter(|it| ready(it.template == template));
    Ok(if_readable(hosts.try_collect().await)?.unwrap_or_default())
}

fn host_names(hosts: &[KeyHost]) -> String {
    first_few(&Vec::from_iter(hosts.iter().map(|it| clean(&it.host))))
}

async fn keys_with_alarms(client: &Client, template: &str) -> Result<Vec<String>, CliError> {
    let keys = client
        .list_all_keys(KeyFilter::default())
        .try_filter(|it| ready(it.alarm.as_ref().is_some_and(|alarm| alarm.template == template)))
        .map_ok(|it| key(&it.namespace, &it.name));
    Ok(if_readable(keys.try_collect().await)?.unwrap_or_default())
}
