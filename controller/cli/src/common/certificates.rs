//! Shared messages and checks about proxy certificates and ACME.

use crate::common::error::CliError;
use crate::common::format::{clean, time, word};
use crate::common::output::Cell;
use holdfast_api::certificates::{CertificateInfo, EnableAcme};
use holdfast_api::machines::connect_host;

/// Validates the ACME flags and builds the request, so that a mistake shows before anything has changed.
pub(crate) fn acme_request(
    email: Option<&str>,
    directory: Option<&str>,
) -> Result<Option<EnableAcme>, CliError> {
    let Some(email) = email else {
        return match directory {
            Some(_) => Err(CliError::Usage("acme-directory needs an email address for ACME".to_owned())),
            None => Ok(None),
        };
    };
    let mut request = EnableAcme::new(email);
    request.directory = directory.map(str::to_owned);
    request.check()?;
    Ok(Some(request))
}

/// Returns the names for which a cluster with `domain` needs certificates.
pub(crate) fn names_of(domain: &str) -> [String; 2] {
    [format!("*.{domain}"), connect_host(domain)]
}

/// Describes the DNS records and ports that the CA needs in order to validate `names`.
pub(crate) fn acme_requirements(names: &[String]) -> String {
    let mut records = Vec::new();
    for name in names {
        if holdfast_tls::wildcard_of(name).is_none_or(|wide| wide == *name || !names.contains(&wide)) {
            records.push((format!("{name}."), "A   the public address of each proxy".to_owned()));
        }
        if let Some(domain) = name.strip_prefix("*.") {
            records.push((format!("_acme-challenge.{domain}."), format!("NS  {}.", connect_host(domain))));
        }
    }
    let width = records.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let mut text = "Certificates need the proxies' ports 80, 443 and 53 (also UDP) open to the internet, \
                    and these DNS records:"
        .to_owned();
    for (name, value) in records {
        text += &format!("\n  {:width$}  {}", clean(&name), clean(&value));
    }
    text + "\nTo see whether they have arrived, run `holdfast hosts certificate`."
}

/// The DNS advice printed when a machine with a proxy leaves the cluster.
pub(crate) const STALE_RECORDS: &str = "Its proxy is gone, so remove its public address from DNS: from the cluster's `*.DOMAIN`, and from \
    each host name that has A or AAAA records and no CNAME. If the cluster orders certificates, `holdfast hosts certificate` \
    shows the names that still have it.";

/// Returns the certificate cells of a table row. The table hides each column that is empty in all rows.
pub(crate) fn cells(certificate: Option<&CertificateInfo>) -> [Cell; 3] {
    [
        Cell::Maybe("CERTIFICATE", certificate.map(|it| word(&it.state)).unwrap_or_default()),
        Cell::Maybe("EXPIRES", certificate.and_then(|it| it.expires_at).map(time).unwrap_or_default()),
        Cell::Maybe(
            "REASON",
            certificate.and_then(|it| it.reason.clone().or(it.dns_problem.clone())).unwrap_or_default(),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delegation_names_a_server_that_the_wildcard_record_covers() {
        let text = acme_requirements(&names_of("a.test"));
        let records = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("  ")));
        let expected = [
            "*.a.test.                A   the public address of each proxy",
            "_acme-challenge.a.test.  NS  connect.a.test.",
        ];
        assert_eq!(records, expected);
    }

    #[test]
    fn a_mistake_in_the_flags_is_found_without_a_controller() {
        assert!(acme_request(Some("me@a.test"), Some("https://ca.test/dir")).unwrap().is_some());
        assert!(acme_request(Some("a.test"), None).is_err());
        assert!(acme_request(Some("me@a.test"), Some("ca.test")).is_err());
        assert!(acme_request(None, Some("https://ca.test/dir")).is_err());
    }
}
