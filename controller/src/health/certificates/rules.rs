//! Decides which faults of certificates are the cluster's problem.
//!
//! Faults of customers' names are only notes, since customers control their DNS. It is a problem if one of
//! the cluster's own names lacks a certificate or soon will, or if proxies serve different certificates.

use crate::fleet::failed_visits::ProxyTls;
use crate::health::{first_of_each_kind, join_first_few};
use crate::reporting::certificates::{CertificateVerdict, FAULTS_SHOWN_MAX, state_word};
use holdfast_api::alarms::rfc3339;
use holdfast_api::certificates::{CertificateInfo, CertificateSource, CertificateState};
use holdfast_api::certificates_socket::FileCertificate;
use holdfast_api::health::{Finding, FindingKind as Kind, Health};
use holdfast_state::certificates::covering_wildcard;
use std::collections::BTreeMap;

/// A certificate counts as expiring in the last sixth of its lifetime. Renewal begins in the last third.
const LAST_PART: u64 = 6;
const LAST_PART_MS_MAX: u64 = 30 * 24 * 60 * 60 * 1000;
const GET_ONE: &str = "run `holdfast hosts acme EMAIL` or `holdfast hosts certificate FILE`";

#[derive(Debug, Clone, Default)]
pub struct CertificateFacts {
    /// Unix time in milliseconds.
    pub now_ms: u64,
    /// The certificates that the cluster has or is ordering, by name.
    pub stored: BTreeMap<String, CertificateInfo>,
    /// The cluster's own names: the host for connects and the wildcard for key URLs.
    pub own_names: Vec<String>,
    /// The equivalents of `own_names` under earlier domains.
    pub former_names: Vec<String>,
    pub hosts: Vec<String>,
    pub proxies: Vec<ProxyTls>,
}

pub fn judge(mut facts: CertificateFacts) -> CertificateVerdict {
    // Deduplicate the proxies: one briefly has two sessions when it moves to another controller.
    facts.proxies.sort_by_cached_key(|proxy| (proxy.cluster.clone(), proxy.name.clone(), proxy.is_behind));
    facts.proxies.dedup_by(|one, other| one.cluster == other.cluster && one.name == other.name);
    let mut problems = facts.proxy_problems();
    problems.extend(facts.differences());
    let mut notes = Vec::from_iter(facts.summary().into_iter().chain(facts.uncovered()).chain(facts.unfed()));
    notes.extend(facts.overridden());
    notes.extend(facts.misdirected());

    let mut faults = Vec::from_iter(facts.stored.values().filter_map(|it| Some((it, facts.fault(it)?))));
    // Sort the cluster's own names first, then by nearness of expiry. Names that never worked come last.
    faults.sort_by_key(|(it, _)| {
        (!facts.own_names.contains(&it.name), it.expires_at.map_or(u64::MAX, |at| at.abs_diff(facts.now_ms)))
    });
    for (certificate, fault) in &faults {
        let message = format!("the certificate of {} {fault}", certificate.name);
        if facts.endangers_cluster(&certificate.name) {
            problems.push(Finding::of(Kind::CertificateFailing, message));
        } else {
            notes.push(Finding::of(Kind::CertificateWarning, message));
        }
    }
    let health = Health::new(first_of_each_kind(problems), first_of_each_kind(notes));
    let mut verdict = CertificateVerdict::from(health);
    for certificate in facts.stored.values() {
        *verdict.counts.entry(state_word(certificate.state)).or_default() += 1;
    }
    faults.retain(|(certificate, _)| !facts.is_abandoned(&certificate.name));
    let shown = faults.into_iter().take(FAULTS_SHOWN_MAX);
    verdict.faults = shown.map(|(certificate, fault)| (certificate.name.clone(), fault)).collect();
    verdict
}

impl CertificateFacts {
    fn stored_for(&self, name: &str) -> impl Iterator<Item = &CertificateInfo> {
        self.stored.get(name).into_iter().chain(self.stored.get(&covering_wildcard(name)))
    }

    fn is_usable(&self, certificate: &CertificateInfo) -> bool {
        certificate.expires_at.is_some_and(|at| at > self.now_ms)
    }

    /// Returns true if the certificate is valid and not about to expire.
    fn lasts(&self, certificate: &CertificateInfo) -> bool {
        certificate.expires_at.is_some_and(|at| {
            let lifetime_ms = at.saturating_sub(certificate.valid_from.unwrap_or(0));
            at.saturating_sub(self.now_ms) > (lifetime_ms / LAST_PART).min(LAST_PART_MS_MAX)
        })
    }

    /// Returns the proxy's `--tls-cert` if it is valid for `name`.
    fn file_for<'a>(&self, proxy: &'a ProxyTls, name: &str) -> Option<&'a FileCertificate> {
        let file = proxy.report.as_ref()?.file.as_ref()?;
        let wildcard = covering_wildcard(name);
        let covers = file.names.iter().any(|it| it == name || *it == wildcard);
        (covers && file.not_after_ms > self.now_ms).then_some(file)
    }

    fn has_public_file(&self, proxy: &ProxyTls, name: &str) -> bool {
        self.file_for(proxy, name).is_some_and(|file| file.replaced)
    }

    /// Describes the certificate's fault, as a phrase that follows "the certificate of NAME".
    fn fault(&self, certificate: &CertificateInfo) -> Option<String> {
        let is_renewal_ahead = certificate.next_attempt_at.is_some_and(|at| at > self.now_ms);
        let what = match (certificate.state, certificate.expires_at.map(rfc3339)) {
            (CertificateState::Pending, _) => return None,
            (CertificateState::Valid, _) if self.lasts(certificate) || is_renewal_ahead => return None,
            (_, None) => "cannot be ordered".to_owned(),
            (CertificateState::Expired, Some(at)) => format!("expired at {at}"),
            (CertificateState::Failing, Some(at)) => format!("expires at {at}, and cannot be renewed"),
            (CertificateState::Valid, Some(at)) => format!("expires at {at}"),
        };
        Some(match (&certificate.reason, certificate.next_attempt_at) {
            (Some(reason), _) => format!("{what}: {reason}"),
            (None, Some(_)) => format!("{what}, and its renewal has not finished"),
            (None, None) => format!("{what}: {GET_ONE}"),
        })
    }

    /// Returns true if the cluster's own URLs depend on the faulty certificate for `name`.
    fn endangers_cluster(&self, name: &str) -> bool {
        self.own_names.iter().filter(|own| *own == name || covering_wildcard(own) == name).any(|own| {
            !self.stored_for(own).any(|it| self.lasts(it))
                && !self.proxies.iter().any(|proxy| self.has_public_file(proxy, own))
        })
    }

    /// Returns true if `name` is under a former domain of the cluster, and no host name needs its
    /// certificate. The certificate's faults are then ignored, since an operator cannot remove it.
    fn is_abandoned(&self, name: &str) -> bool {
        self.former_names.iter().any(|former| former == name)
            && !self.hosts.iter().any(|host| covering_wildcard(host) == name)
    }

    fn summary(&self) -> Option<Finding> {
        let usable = Vec::from_iter(self.stored.values().filter(|it| self.is_usable(it)));
        let first = usable.iter().filter_map(|it| Some((it.expires_at?, &it.name))).min();
        let first = first.map(|(at, name)| format!("; that of {name} expires first, at {}", rfc3339(at)));
        let message = format!(
            "{} of {} certificates are valid{}",
            usable.len(),
            self.stored.len(),
            first.unwrap_or_default()
        );
        let note = Finding::of(Kind::Certificates, message).with_advice("see `holdfast hosts certificate`");
        (!self.stored.is_empty()).then_some(note)
    }

    /// Returns notes on names whose DNS leads some visitors to no proxy. The cluster's own names come first.
    fn misdirected(&self) -> Vec<Finding> {
        let mut wrong = Vec::from_iter(self.stored.values().filter(|it| !self.is_abandoned(&it.name)));
        wrong.sort_by_key(|it| !self.own_names.contains(&it.name));
        let problems = wrong.into_iter().filter_map(|it| it.dns_problem.clone());
        problems.map(|problem| Finding::of(Kind::WrongDns, problem)).collect()
    }

    /// Notes host names without any certificate. Skipped if a proxy has no TLS, as behind a load balancer.
    fn uncovered(&self) -> Option<Finding> {
        if self.proxies.is_empty() || self.proxies.iter().any(|proxy| proxy.report.is_none()) {
            return None;
        }
        let uncovered = self.hosts.iter().filter(|host| {
            self.stored_for(host).next().is_none()
                && self.proxies.iter().all(|proxy| self.file_for(proxy, host).is_none())
        });
        let hosts = join_first_few(uncovered.cloned(), ", ");
        let note = Finding::of(Kind::CertificateWarning, format!("no proxy has a certificate for {hosts}"));
        (!hosts.is_empty()).then(|| note.with_advice(GET_ONE))
    }

    /// Returns a note on proxies that do not serve the cluster's certificates. They may get TLS elsewhere.
    fn unfed(&self) -> Option<Finding> {
        let unfed =
            join_first_few(self.proxies.iter().filter(|it| !it.is_fed).map(|it| it.name.clone()), ", ");
        let message = format!("the cluster's certificates are not served by {unfed}");
        let note = Finding::of(Kind::CertificateWarning, message)
            .with_advice("a proxy needs --tls-cert, and Plane's proxy takes none");
        (!unfed.is_empty() && !self.stored.is_empty()).then_some(note)
    }

    /// Notes proxies that serve their `--tls-cert` instead of an ACME certificate. Listings do not show this.
    fn overridden(&self) -> Option<Finding> {
        let has =
            |name: &str, source| self.stored_for(name).any(|it| it.source == source && self.is_usable(it));
        let is_ordered =
            |name: &str| has(name, CertificateSource::Acme) && !has(name, CertificateSource::Own);
        let overriding = self.proxies.iter().filter(|proxy| {
            self.own_names
                .iter()
                .chain(&self.hosts)
                .any(|name| self.has_public_file(proxy, name) && is_ordered(name))
        });
        let proxies = join_first_few(overriding.map(|proxy| proxy.name.clone()), ", ");
        let message = format!("the --tls-cert of {proxies} is served in place of ordered certificates");
        let advice =
            "that ends when it expires, or when you delete the proxy.pem of a machine that has joined";
        (!proxies.is_empty()).then(|| Finding::of(Kind::CertificateWarning, message).with_advice(advice))
    }

    fn proxy_problems(&self) -> Vec<Finding> {
        let mut problems = Vec::new();
        for ProxyTls { name, is_behind, report, .. } in &self.proxies {
            if *is_behind {
                let message = format!("proxy {name} has not confirmed the cluster's newest certificates");
                problems.push(Finding::of(Kind::ProxiesDiffer, message).with_advice("see its log"));
            }
            let reported = join_first_few(report.iter().flat_map(|report| report.problems.clone()), "; ");
            if !reported.is_empty() {
                problems.push(Finding::of(Kind::ProxyProblem, format!("proxy {name}: {reported}")));
            }
        }
        problems
    }

    /// Reports proxies that lack a public `--tls-cert` that other proxies of their cluster have.
    fn differences(&self) -> Vec<Finding> {
        let served = self.own_names.iter().chain(&self.hosts);
        let from_files =
            Vec::from_iter(served.filter(|name| !self.stored_for(name).any(|it| self.is_usable(it))));
        let mut problems = Vec::new();
        for cluster in self.proxies.chunk_by(|one, other| one.cluster == other.cluster) {
            let mut public = from_files.clone();
            public.retain(|name| cluster.iter().any(|proxy| self.has_public_file(proxy, name)));
            for proxy in cluster.iter().filter(|proxy| proxy.report.is_some()) {
                let lacking = public.iter().copied().filter(|name| !self.has_public_file(proxy, name));
                let names = join_first_few(lacking.cloned(), ", ");
                if !names.is_empty() {
                    let message =
                        format!("proxy {} lacks the certificate that another serves for {names}", proxy.name);
                    let advice = "install it on all of them with `holdfast hosts certificate FILE`";
                    problems.push(Finding::of(Kind::ProxiesDiffer, message).with_advice(advice));
                }
            }
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use CertificateState::{Expired, Failing, Pending, Valid};
    use holdfast_api::certificates_socket::CertificateReport;

    const WILDCARD: &str = "*.a.test";
    const CUSTOMER: &str = "shop.customer.test";
    const NOW_MS: u64 = 60_000;
    const SOON: Option<u64> = Some(70_000);
    const LATER: Option<u64> = Some(90_000);

    fn stored(name: &str, state: CertificateState, expires_at: Option<u64>) -> (String, CertificateInfo) {
        let reason = (state == Failing).then(|| "CAA forbids it".to_owned());
        (name.into(), CertificateInfo { name: name.into(), state, expires_at, reason, ..Default::default() })
    }

    /// The proxy named `public` has a replaced file.
    fn cluster(proxies: &[&str]) -> CertificateFacts {
        let proxy = |name: &&str| {
            let file = FileCertificate {
                names: vec![WILDCARD.into(), format!("{name}.unused.test")],
                not_after_ms: u64::MAX,
                fingerprint: (*name).into(),
                replaced: name.starts_with("public"),
            };
            let report = Some(CertificateReport { file: Some(file), ..Default::default() });
            ProxyTls { cluster: "c".into(), name: (*name).into(), is_fed: true, is_behind: false, report }
        };
        CertificateFacts {
            now_ms: NOW_MS,
            own_names: vec!["connect.a.test".into(), WILDCARD.into()],
            proxies: proxies.iter().map(proxy).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn each_fault_is_alerted_but_only_one_that_endangers_the_clusters_urls_is_a_problem() {
        for (name, state, expires_at, proxy, faults, problems) in [
            (WILDCARD, Pending, None, "own", 0, 0),
            (WILDCARD, Valid, LATER, "own", 0, 0),
            (WILDCARD, Valid, SOON, "own", 1, 1),
            (WILDCARD, Failing, None, "own", 1, 1),
            (WILDCARD, Failing, None, "public", 1, 0),
            (WILDCARD, Failing, LATER, "own", 1, 0),
            (WILDCARD, Failing, SOON, "own", 1, 1),
            (WILDCARD, Expired, Some(0), "own", 1, 1),
            ("*.customer.test", Expired, Some(0), "own", 1, 0),
            (CUSTOMER, Failing, None, "own", 1, 0),
        ] {
            let stored = [stored(name, state, expires_at)].into();
            let verdict = judge(CertificateFacts { stored, ..cluster(&[proxy]) });
            assert_eq!(
                (verdict.faults.len(), verdict.health.problems.len()),
                (faults, problems),
                "{verdict:?}"
            );
        }
    }

    #[test]
    fn an_earlier_domain_is_alerted_only_while_a_host_name_needs_it() {
        for (host, alerts) in [(CUSTOMER, 0), ("acme.former.test", 1)] {
            let verdict = judge(CertificateFacts {
                stored: [stored("*.former.test", Expired, Some(0))].into(),
                former_names: vec!["*.former.test".into()],
                hosts: vec![host.into()],
                ..cluster(&["own"])
            });
            assert_eq!((verdict.faults.len(), verdict.health.healthy), (alerts, true));
        }
    }

    #[test]
    fn many_names_that_never_worked_do_not_hide_one_that_expires() {
        let mut facts = cluster(&["own"]);
        facts.stored.extend((0..1_000).map(|n| stored(&format!("{n}.test"), Failing, None)));
        facts.stored.extend([stored(CUSTOMER, Failing, SOON)]);
        let verdict = judge(facts);
        let fault = "expires at 1970-01-01T00:01:10Z, and cannot be renewed: CAA forbids it";
        assert_eq!(verdict.faults[0], (CUSTOMER.to_owned(), fault.to_owned()));
        assert_eq!((verdict.faults.len(), verdict.counts["failing"]), (FAULTS_SHOWN_MAX, 1_001));
        assert!(verdict.health.notes.len() < 10 && verdict.health.notes[0].message.ends_with(fault));
    }

    #[test]
    fn proxies_differ_only_if_a_visitor_would_notice() {
        let is_healthy = |facts: CertificateFacts| judge(facts).health.healthy;
        assert!(is_healthy(cluster(&["own-1", "own-2"])) && is_healthy(cluster(&["public-1", "public-2"])));
        let mut mixed = cluster(&["own", "public"]);
        assert!(!is_healthy(mixed.clone()));
        let stored = [stored(WILDCARD, Valid, LATER)].into();
        let ordered = judge(CertificateFacts { stored, ..mixed.clone() }).health;
        assert!(
            ordered.healthy && ordered.notes[0].message.starts_with("the --tls-cert of public is served")
        );
        mixed.proxies[0].cluster = "another".into();
        assert!(is_healthy(mixed.clone()));
        mixed.proxies[0].is_behind = true;
        assert!(!is_healthy(mixed));
    }

    #[test]
    fn a_host_without_any_certificate_is_noted_unless_a_front_may_have_one() {
        let mut facts = cluster(&["own"]);
        facts.hosts = vec!["acme.a.test".into(), CUSTOMER.into()];
        let notes = judge(facts.clone()).health.notes;
        assert_eq!(notes[0].message, format!("no proxy has a certificate for {CUSTOMER}"));
        facts.proxies[0].report = None;
        assert!(judge(facts).health.notes.is_empty());
    }
}
