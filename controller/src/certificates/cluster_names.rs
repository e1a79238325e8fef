//! The leader's loop that updates, from the cluster's domains, the names for which certificates are ordered.

use crate::app::App;
use crate::error::Failure;
use holdfast_api::key_settings::is_host_name;
use holdfast_api::key_url::host_name;
use holdfast_state::certificates::{CertificateReads, TlsCommand};
use holdfast_state::log::Command;
use std::collections::BTreeSet;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);

/// Returns the names that need certificates: per domain, the connect URLs' host and the key URLs' wildcard.
pub fn wanted(app: &App) -> BTreeSet<String> {
    let names = app.names.borrow().clone();
    let dns_name = |authority: String| Some(host_name(&authority)).filter(|host| is_host_name(host));
    let hosts = app.settings.default_cluster.iter().flat_map(|cluster| names.hosts(cluster.clone()));
    let domains = app.settings.default_key_domain.iter().flat_map(|domain| names.key_domains(domain.clone()));
    let wildcards = domains.filter_map(dns_name).map(|domain| format!("*.{domain}"));
    hosts.filter_map(dns_name).chain(wildcards).collect()
}

pub async fn follow(app: App) {
    while app.until_leader().await {
        if let Err(error) = step(&app).await {
            tracing::debug!(%error, "the names that need certificates were not updated");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn step(app: &App) -> Result<(), Failure> {
    let settings = app.store.local().view.tls_settings()?;
    if let Some(acme) = &settings.acme {
        // Add names but never remove any, so that a leader with stale settings cannot stop a renewal.
        let names = &wanted(app) | &acme.names;
        if names != acme.names {
            app.propose(Command::Tls(Box::new(TlsCommand::Rename(names))), None).await?;
        }
    }
    if settings.review_after.is_some() {
        app.propose(Command::Tls(Box::new(TlsCommand::Review)), None).await?;
    }
    Ok(())
}
