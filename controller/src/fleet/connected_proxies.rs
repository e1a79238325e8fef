//! The proxies that this controller serves. The list is replicated, so every controller can show all proxies.

use crate::fleet::proxy_sighting::ProxySighting;
use crate::fleet::visited_keys::VisitedKeys;
use crate::proposals::Proposer;
use crate::reach::printable;
use holdfast_api::certificates_socket::CertificateReport;
use holdfast_api::delivery::{DeliveryFailure, FAILURES_PER_STEP_MAX};
use holdfast_state::certificates::CERTIFICATE_NAMES_MAX;
use holdfast_state::log::Command;
use holdfast_state::proxies::{ConnectedProxy, PROXIES_KEEP_MS};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// How often an unchanged list of proxies is recorded again, so that it does not expire.
const RECORD_EVERY: Duration = Duration::from_millis(PROXIES_KEEP_MS / 3);
const PROBLEMS_MAX: usize = 16;

#[derive(Debug, Clone, Default)]
pub struct ProxyCertificates {
    /// Whether the proxy receives the cluster's certificates. Plane's proxies and plain HTTP ones do not.
    pub is_fed: bool,
    pub report: Option<CertificateReport>,
    /// When the still unacknowledged certificate update was sent.
    pub behind_since: Option<Instant>,
}

#[derive(Debug, Clone, Default)]
pub struct ConnectedProxies(Arc<ProxyRegistry>);

#[derive(Debug, Default)]
struct ProxyRegistry {
    list: Mutex<List>,
    visited: Mutex<VisitedKeys>,
    changed: Notify,
    sighted: Notify,
}

#[derive(Debug, Default)]
struct List {
    /// The proxies by session number. A proxy can briefly have two sessions.
    sessions: BTreeMap<u64, ListedProxy>,
    last_session: u64,
}

#[derive(Debug)]
struct ListedProxy {
    proxy: ConnectedProxy,
    sighting: ProxySighting,
    undelivered: Vec<DeliveryFailure>,
    certificates: watch::Receiver<ProxyCertificates>,
}

impl ConnectedProxies {
    /// Registers a proxy until the result is dropped.
    pub fn enter(&self, proxy: ConnectedProxy, sighting: ProxySighting) -> Entry {
        let mut list = self.0.list.lock();
        list.last_session += 1;
        let session = list.last_session;
        let (certificates, status) = watch::channel(ProxyCertificates::default());
        let listed = ListedProxy { proxy, sighting, undelivered: Vec::new(), certificates: status };
        list.sessions.insert(session, listed);
        self.0.sighted.notify_one();
        self.0.changed.notify_one();
        Entry { all: self.clone(), session, certificates }
    }

    pub fn sightings(&self) -> Vec<ProxySighting> {
        self.0.list.lock().sessions.values().map(|listed| listed.sighting.clone()).collect()
    }

    pub fn undelivered(&self) -> Vec<(ConnectedProxy, Vec<DeliveryFailure>)> {
        let list = self.0.list.lock();
        let failing = list.sessions.values().filter(|listed| !listed.undelivered.is_empty());
        failing.map(|listed| (listed.proxy.clone(), listed.undelivered.clone())).collect()
    }

    pub fn visited(&self) -> &Mutex<VisitedKeys> {
        &self.0.visited
    }

    /// Returns the certificate status of each proxy, from its newest session.
    pub fn certificates(&self) -> Vec<(ConnectedProxy, ProxyCertificates)> {
        let list = self.0.list.lock();
        let mut newest = BTreeMap::new();
        for ListedProxy { proxy, certificates, .. } in list.sessions.values() {
            newest.insert(proxy.clone(), certificates.borrow().clone());
        }
        Vec::from_iter(newest)
    }

    /// Waits until a proxy has connected or has reported other addresses. Only one task may wait.
    pub async fn sighted(&self) {
        self.0.sighted.notified().await;
    }

    fn proxies(&self) -> Vec<ConnectedProxy> {
        let list = self.0.list.lock();
        let distinct = BTreeSet::from_iter(list.sessions.values().map(|listed| &listed.proxy));
        distinct.into_iter().cloned().collect()
    }

    /// Records the list of proxies in the log when it changes, and periodically while it is not empty.
    pub async fn record(self, controller: u64, proposer: Proposer) {
        let mut recorded = Vec::new();
        loop {
            if recorded.is_empty() {
                self.0.changed.notified().await;
            } else {
                let _ = tokio::time::timeout(RECORD_EVERY, self.0.changed.notified()).await;
            }
            let proxies = self.proxies();
            if proxies.is_empty() && recorded.is_empty() {
                continue;
            }
            recorded.clone_from(&proxies);
            if let Err(error) = proposer.propose_until_known(&Command::Proxies { controller, proxies }).await
            {
                tracing::warn!(%error, "the list of proxies was not recorded");
            }
        }
    }
}

/// A proxy session's registration. Dropping it removes the session from the list.
#[derive(Debug)]
pub struct Entry {
    all: ConnectedProxies,
    session: u64,
    pub certificates: watch::Sender<ProxyCertificates>,
}

impl Entry {
    pub fn set_undelivered(&self, mut failures: Vec<DeliveryFailure>) {
        failures.truncate(3 * FAILURES_PER_STEP_MAX);
        failures.iter_mut().for_each(|failure| failure.cause = printable(&failure.cause));
        if let Some(listed) = self.all.0.list.lock().sessions.get_mut(&self.session) {
            listed.undelivered = failures;
        }
    }

    /// Stores the proxy's certificate report, which also acknowledges the last update.
    pub fn set_certificate_report(&self, mut report: CertificateReport) {
        report.problems.truncate(PROBLEMS_MAX);
        report.problems.iter_mut().for_each(|problem| *problem = printable(problem));
        if let Some(file) = &mut report.file {
            file.names.truncate(CERTIFICATE_NAMES_MAX);
            file.names.iter_mut().chain([&mut file.fingerprint]).for_each(|text| *text = printable(text));
        }
        self.certificates.send_modify(|status| {
            status.report = Some(report);
            status.behind_since = None;
        });
    }

    pub fn set_interfaces(&self, interfaces: BTreeSet<IpAddr>) {
        if let Some(listed) = self.all.0.list.lock().sessions.get_mut(&self.session) {
            listed.sighting.interfaces = interfaces;
        }
        self.all.0.sighted.notify_one();
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.all.0.list.lock().sessions.remove(&self.session);
        self.all.0.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_is_listed_once_and_until_its_last_session_ends() {
        let all = ConnectedProxies::default();
        let proxy = |name: &str| ConnectedProxy {
            cluster: "c".into(),
            name: name.into(),
            version: "1".into(),
            git_hash: String::new(),
        };
        let enter = |name| all.enter(proxy(name), ProxySighting::default());
        let first = enter("px-b");
        let _other = enter("px-a");
        let second = enter("px-b");
        assert_eq!(all.proxies(), [proxy("px-a"), proxy("px-b")]);
        drop(first);
        assert_eq!(all.proxies().len(), 2);
        drop(second);
        assert_eq!(all.proxies(), [proxy("px-a")]);
    }
}
