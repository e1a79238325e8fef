//! The leader's periodic check that names with a certificate resolve only to the cluster's proxies.

use super::attempt::precheck;
use super::lease::{AttemptError, propose};
use crate::app::App;
use futures::StreamExt;
use holdfast_acme::DnsVerdict;
use holdfast_state::certificates::{CertificateReads, TlsCommand, TlsName};
use holdfast_state::proxies::ProxyReads;
use holdfast_types::backend::message;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Time between two checks of all names, unless the proxies' addresses change.
const ALL_INTERVAL: Duration = Duration::from_secs(600);
const PROBLEMS_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before a second check, which must confirm a problem before it is recorded.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(2);
const PAGE_ROWS: usize = 256;
const CHECKS_MAX: usize = 16;

#[derive(Default)]
struct DnsWatch {
    proxies: BTreeSet<IpAddr>,
    checked_all_at: Option<Instant>,
    checked_problems_at: Option<Instant>,
    has_problems: bool,
}

pub async fn watch_dns(app: App) {
    let mut watch = DnsWatch::default();
    while app.until_leader().await {
        if let Err(error) = watch.check_if_due(&app).await {
            tracing::debug!(%error, "the DNS records of host names were not checked");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl DnsWatch {
    async fn check_if_due(&mut self, app: &App) -> Result<(), AttemptError> {
        let point = app.store.local();
        let Some(config) = point.view.tls_settings()?.acme else { return Ok(()) };
        let addresses = point.view.addresses(point.now_ms)?;
        let proxies = addresses.proxies.keys().flat_map(|proxy| proxy.machine.iter().copied()).collect();
        let is_due = |at: Option<Instant>, interval| at.is_none_or(|at| at.elapsed() >= interval);
        let checks_all = proxies != self.proxies || is_due(self.checked_all_at, ALL_INTERVAL);
        if !(checks_all || (self.has_problems && is_due(self.checked_problems_at, PROBLEMS_INTERVAL))) {
            return Ok(());
        }
        let mut has_problems = false;
        let mut page = point.view.tls_names("", PAGE_ROWS)?;
        while let Some(after) = page.last().map(|(name, _)| name.clone()) {
            page.retain(|(_, record)| {
                record.issued.is_some()
                    && record.retired_at_ms.is_none()
                    && (checks_all || record.dns_problem.is_some())
            });
            let checks = page.into_iter().map(|(name, record)| {
                let precheck = precheck(app, &name, &config, None, &addresses);
                check(app, precheck, name, record)
            });
            let results: Vec<_> =
                futures::stream::iter(Vec::from_iter(checks)).buffer_unordered(CHECKS_MAX).collect().await;
            for result in results {
                has_problems |= result?;
            }
            page = app.store.local().view.tls_names(&after, PAGE_ROWS)?;
        }
        self.has_problems = has_problems;
        self.checked_problems_at = Some(Instant::now());
        if checks_all {
            self.proxies = proxies;
            self.checked_all_at = self.checked_problems_at;
        }
        Ok(())
    }
}

/// Checks the DNS of `name`, records the result if it changed, and returns whether there is a problem.
async fn check(
    app: &App,
    precheck: holdfast_acme::Precheck,
    name: String,
    record: TlsName,
) -> Result<bool, AttemptError> {
    let mut verdict = precheck.review(&name).await;
    if matches!(verdict, DnsVerdict::Wrong(_)) && record.dns_problem.is_none() {
        tokio::time::sleep(CONFIRMATION_DELAY).await;
        verdict = precheck.review(&name).await;
    }
    let problem = match verdict {
        DnsVerdict::Right => None,
        DnsVerdict::Wrong(problem) => Some(message(&problem)),
        DnsVerdict::Unknown => return Ok(record.dns_problem.is_some()),
    };
    let has_problem = problem.is_some();
    if problem != record.dns_problem {
        propose(app, TlsCommand::NoteDns { name, problem }).await?;
    }
    Ok(has_problem)
}
