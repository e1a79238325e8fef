//! Checks that a name leads to the proxies, because a failed validation counts against the CA's limits.
//!
//! Lookups do not go through `holdfast-resolver`, which keeps a name's last addresses after its records
//! are gone, and takes a thread for each lookup.

mod verdict;

use crate::error::AcmeError;
use crate::order::ChallengeResponse;
use crate::transport::read_body;
use futures::future::join_all;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{RData, RecordType};
use holdfast_tls::{ClientTls, root_cause};
use holdfast_types::network::is_public;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use verdict::{OwnAddresses, PortProbe, check_all_joined, dead_addresses, target_of};

/// Proxies respond to this token with the name of their cluster.
const PROBE_TOKEN: &str = "holdfast-probe";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_BYTES_MAX: usize = 1024;
const PROBES_MAX: usize = 16;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay before each check that the proxies serve the ACME challenge response. Proxies that this machine
/// cannot reach pass unchecked, so one delay must be long enough for them to receive the response.
const PROPAGATION_PAUSE: Duration = Duration::from_secs(1);
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct Precheck {
    /// The host of the cluster's name, at which DNS records should point.
    pub host: String,
    /// The clusters that the proxies serve.
    pub clusters: BTreeSet<String>,
    /// The addresses of the proxies' machines.
    pub proxies: BTreeSet<IpAddr>,
    /// The number of registered proxies. If set, the precheck fails while DNS lists a machine yet to join.
    /// It is set only for the cluster name's first certificate, so that a dead machine blocks no renewal.
    pub joined_during_setup: Option<usize>,
}

/// Whether a name that has a certificate still resolves only to the proxies.
#[derive(Debug, PartialEq, Eq)]
pub enum DnsVerdict {
    Right,
    Wrong(String),
    /// The check was inconclusive, because of a fault of this machine or of the proxies.
    Unknown,
}

impl Precheck {
    /// Checks that the CA can validate `name`: by the `_acme-challenge` delegation for a wildcard, otherwise
    /// on port 80. `Ok(Some(address))` is a warning: a proxy responds at another address, but not this one.
    pub async fn run(&self, name: &str) -> Result<Option<IpAddr>, AcmeError> {
        let resolver = fresh_resolver()
            .map_err(|error| AcmeError::Unreachable(format!("cannot use /etc/resolv.conf: {error}")))?;
        let checked = match name.strip_prefix("*.") {
            Some(domain) => self.check_delegation(&resolver, domain).await.map(|()| None),
            None => self.check_port(&resolver, name).await,
        };
        checked.map_err(AcmeError::Precheck)
    }

    /// Checks the DNS records of a name that is in use. For a wildcard, checks a sample name that it covers.
    pub async fn review(&self, name: &str) -> DnsVerdict {
        let Ok(resolver) = fresh_resolver() else { return DnsVerdict::Unknown };
        let covered = name.replacen('*', PROBE_TOKEN, 1);
        let Ok(found) = addresses(&resolver, &covered).await else { return DnsVerdict::Unknown };
        if found.is_empty() {
            return DnsVerdict::Wrong(self.no_address(name));
        }
        let own = self.own_addresses(&resolver).await;
        own.review(name, &self.probe_all(&covered, found, &own).await)
    }

    /// Waits until every reachable proxy serves the challenge `response`. Gives up silently after
    /// `PROPAGATION_TIMEOUT`, so that a proxy that never receives it cannot block the order.
    pub async fn await_response(&self, name: &str, response: &ChallengeResponse) {
        let Ok(resolver) = fresh_resolver() else { return };
        let proxies = addresses(&resolver, &self.host).await.unwrap_or_default();
        let deadline = Instant::now() + PROPAGATION_TIMEOUT;
        while Instant::now() < deadline {
            tokio::time::sleep(PROPAGATION_PAUSE).await;
            let polls =
                proxies.clone().into_iter().take(PROBES_MAX).map(|proxy| lacks(proxy, name, response));
            if !join_all(polls).await.contains(&true) {
                return;
            }
        }
    }

    async fn check_delegation(&self, resolver: &TokioResolver, domain: &str) -> Result<(), String> {
        let zone = format!("_acme-challenge.{domain}.");
        let mailbox = format!("holdfast.{domain}.");
        let is_ours = |data: &RData| match data {
            RData::SOA(soa) => soa.rname.to_ascii().eq_ignore_ascii_case(&mailbox),
            _ => false,
        };
        let record = format!("{zone} NS {}.", self.host);
        match resolver.lookup(zone.clone(), RecordType::SOA).await {
            Ok(found) if found.answers().iter().any(|answer| is_ours(&answer.data)) => Ok(()),
            Err(error) if !error.is_no_records_found() => Err(format!(
                "cannot look up {zone} ({error}); open port 53 of the proxies for UDP and TCP, \
                 and check the DNS record `{record}`"
            )),
            _ => Err(format!("the challenge is not delegated to the proxies; add the DNS record `{record}`")),
        }
    }

    async fn check_port(&self, resolver: &TokioResolver, name: &str) -> Result<Option<IpAddr>, String> {
        let found = addresses(resolver, name).await?;
        if found.is_empty() {
            return Err(self.no_address(name));
        }
        let own = self.own_addresses(resolver).await;
        let probes = self.probe_all(name, found, &own).await;
        own.judge(name, &probes)?;
        self.joined_during_setup.map_or(Ok(()), |proxies| check_all_joined(name, &probes, proxies))?;
        Ok(dead_addresses(&probes).next())
    }

    fn no_address(&self, name: &str) -> String {
        format!("{name} has no address in DNS; point it at {}", target_of(name, &self.host))
    }

    async fn own_addresses(&self, resolver: &TokioResolver) -> OwnAddresses<'_> {
        let of_host = addresses(resolver, &self.host).await.unwrap_or_default();
        OwnAddresses { host: &self.host, of_host, of_proxies: &self.proxies }
    }

    async fn probe_all(
        &self,
        name: &str,
        found: BTreeSet<IpAddr>,
        own: &OwnAddresses<'_>,
    ) -> BTreeMap<IpAddr, PortProbe> {
        let probes = found.into_iter().take(PROBES_MAX).map(|address| async move {
            // Probe only public or own addresses, so a tenant's DNS record cannot target the private network.
            let may_probe = is_public(address) || own.contains(&address);
            (address, if may_probe { self.probe(address, name).await } else { PortProbe::Silent })
        });
        join_all(probes).await.into_iter().collect()
    }

    async fn probe(&self, address: IpAddr, name: &str) -> PortProbe {
        match fetch_challenge(address, name, PROBE_TOKEN).await {
            Ok(body) if self.clusters.contains(&body) => PortProbe::OurProxy,
            Ok(_) => PortProbe::OtherServer,
            Err(error) => match root_cause(&error).downcast_ref::<io::Error>().map(io::Error::kind) {
                Some(io::ErrorKind::ConnectionRefused) => PortProbe::Refused,
                _ => PortProbe::Silent,
            },
        }
    }
}

/// Returns whether `proxy` responds, but without the challenge `response` that the CA expects.
async fn lacks(proxy: IpAddr, name: &str, response: &ChallengeResponse) -> bool {
    match response {
        ChallengeResponse::Http { token, body } => {
            fetch_challenge(proxy, name, token).await.is_ok_and(|served| served != *body)
        }
        ChallengeResponse::Dns { txt_value } => match fetch_txt(proxy, name.trim_start_matches("*.")).await {
            Ok(values) => !values.contains(txt_value),
            Err(error) => error.is_no_records_found(),
        },
    }
}

/// Fetches an HTTP-01 response, which is empty if too long or cut off. It is untrusted, so never show it.
async fn fetch_challenge(address: IpAddr, name: &str, token: &str) -> reqwest::Result<String> {
    let client = holdfast_resolver::http::client(&ClientTls::without_cas(), PROBE_TIMEOUT)
        .redirect(reqwest::redirect::Policy::none())
        .no_proxy()
        .user_agent("holdfast")
        .timeout(PROBE_TIMEOUT)
        .build()?;
    let url = format!("http://{}/.well-known/acme-challenge/{token}", SocketAddr::new(address, 80));
    let response = client.get(url).header(http::header::HOST, name).send().await?;
    let body = read_body(response.into(), PROBE_BYTES_MAX).await.unwrap_or_default();
    Ok(String::from_utf8_lossy(&body).trim().to_owned())
}

/// Fetches the challenge TXT records from `proxy` itself, since a resolver would cache a premature response.
async fn fetch_txt(proxy: IpAddr, domain: &str) -> Result<Vec<String>, NetError> {
    let config = ResolverConfig::from_name_servers(vec![NameServerConfig::udp_and_tcp(proxy)]);
    let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    builder.options_mut().timeout = PROBE_TIMEOUT;
    builder.options_mut().attempts = 0;
    let found = builder.build()?.lookup(format!("_acme-challenge.{domain}."), RecordType::TXT).await?;
    Ok(found.answers().iter().map(|answer| answer.data.to_string()).collect())
}

/// Creates a resolver with an empty cache and the current `/etc/resolv.conf`.
fn fresh_resolver() -> Result<TokioResolver, NetError> {
    let mut builder = TokioResolver::builder_tokio()?;
    builder.options_mut().timeout = LOOKUP_TIMEOUT;
    builder.options_mut().attempts = 1;
    builder.build()
}

async fn addresses(resolver: &TokioResolver, name: &str) -> Result<BTreeSet<IpAddr>, String> {
    // The trailing dot disables the search domains.
    match resolver.lookup_ip(format!("{name}.")).await {
        Ok(found) => Ok(found.iter().collect()),
        Err(error) if error.is_no_records_found() => Ok(BTreeSet::new()),
        Err(error) => Err(format!("cannot look up {name}: {error}")),
    }
}
