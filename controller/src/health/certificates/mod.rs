//! The health check of TLS certificates.
//!
//! This file gathers the facts from the state and from the proxies' reports, and `rules` judges them.

mod rules;

use crate::app::App;
use crate::certificates::{CertificateReader, cluster_names};
use crate::fleet::failed_visits::{FailedVisits, ProxyTls};
use crate::health::unreadable;
use crate::reporting::certificates::CertificateVerdict;
use holdfast_api::key_url::host_name;
use holdfast_api::time::WallTime;
use holdfast_state::certificates::CertificateReads;
use holdfast_state::hosts::HostReads;
use holdfast_tables::{ReadState, StateError, View};
use rules::CertificateFacts;
use std::time::Duration;

const SCAN_ROWS: usize = 512;
/// How long a proxy may take to confirm an update of its certificates.
const BEHIND_MAX: Duration = Duration::from_secs(30);

/// Returns the certificate status of this controller's proxies, which every member's health check uses.
pub fn own_proxies(app: &App) -> Vec<ProxyTls> {
    let proxies = app.proxies.certificates().into_iter().map(|(proxy, certificates)| ProxyTls {
        cluster: proxy.cluster,
        name: proxy.name,
        is_fed: certificates.is_fed,
        is_behind: certificates.behind_since.is_some_and(|since| since.elapsed() > BEHIND_MAX),
        report: certificates.report,
    });
    proxies.collect()
}

/// Returns the cached verdict on all certificates, or `None` if none is ready within `wait`.
pub async fn judge(app: &App, members: &[FailedVisits], wait: Duration) -> Option<CertificateVerdict> {
    let proxies = members.iter().flat_map(|member| member.proxies.clone()).collect();
    let mut facts = CertificateFacts { proxies, own_names: own_names(app), ..CertificateFacts::default() };
    facts.former_names = Vec::from_iter(cluster_names::wanted(app));
    facts.former_names.retain(|name| !facts.own_names.contains(name));
    let point = app.store.local();
    let judge = move || match read(&point.view, point.now_ms, &mut facts) {
        Ok(()) => rules::judge(facts),
        Err(error) => unreadable(error).into(),
    };
    app.certificate_health.get(wait, judge).await
}

/// Returns the cluster's current host names. Omits earlier domains, whose DNS may be gone on purpose.
fn own_names(app: &App) -> Vec<String> {
    let names = app.names.borrow();
    let connects = app.settings.default_cluster.clone().map(|it| host_name(&names.public_host(it)));
    let key_domain = app.settings.default_key_domain.clone();
    let key_domain = key_domain.and_then(|it| names.key_domains(it).into_iter().next());
    connects.into_iter().chain(key_domain.map(|it| format!("*.{}", host_name(&it)))).collect()
}

fn read<R: ReadState>(view: &View<R>, now_ms: u64, facts: &mut CertificateFacts) -> Result<(), StateError> {
    let mut reader = CertificateReader::new(view, now_ms)?;
    // Also use the local wall clock, since cluster time stands still while no entry is applied.
    reader.now_ms = reader.now_ms.max(WallTime::now().wall_ms());
    facts.now_ms = reader.now_ms;
    let mut page = view.tls_names("", SCAN_ROWS)?;
    while let Some(after) = page.last().map(|(name, _)| name.clone()) {
        for (name, record) in page {
            if let Some(info) = reader.info(&name, &record)? {
                facts.stored.insert(name, info);
            }
        }
        page = view.tls_names(&after, SCAN_ROWS)?;
    }
    let mut page = view.hosts("", SCAN_ROWS)?;
    while let Some(after) = page.last().map(|(host, _)| host.clone()) {
        facts.hosts.extend(page.into_iter().map(|(host, _)| host));
        page = view.hosts(&after, SCAN_ROWS)?;
    }
    Ok(())
}
