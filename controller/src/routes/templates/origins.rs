//! Validates templates' `allowed_origins`, which must exclude every origin that serves backends' pages.

use crate::error::{Failure, shortened};
use holdfast_api::key_url::{host_name, is_key_host};
use holdfast_api::templates::ALLOWED_ORIGINS_MAX;
use holdfast_state::templates::Template;
use reqwest::Url;

const FIELD: &str = "allowed_origins";
const HOST_BYTES_MAX: usize = 253;

/// Validates `origins`, and returns them in the form that browsers send.
pub fn normalised(origins: &[String]) -> Result<Vec<String>, Failure> {
    if origins.len() > ALLOWED_ORIGINS_MAX {
        let problem = format!("has {} entries, at most {ALLOWED_ORIGINS_MAX} are allowed", origins.len());
        return Err(Failure::invalid(FIELD, problem));
    }
    origins.iter().map(|origin| normalise(origin)).collect()
}

fn normalise(text: &str) -> Result<String, Failure> {
    let refused = |problem| Err(Failure::invalid(FIELD, format!("has {:?}, {problem}", shortened(text))));
    // Restrict the host's characters: the URL parser accepts `*` and `;`, which are special in a CSP.
    let is_host = |host: &str| {
        host.len() <= HOST_BYTES_MAX
            && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._[]:".contains(&byte))
    };
    let url = Url::parse(text).ok().filter(|url| {
        matches!(url.scheme(), "http" | "https") && url.path() == "/" && !text.contains(['?', '#', '@'])
    });
    match url.as_ref().and_then(|url| Some((url, url.host_str().filter(|host| is_host(host))?))) {
        None => {
            refused("which is not an exact origin such as https://app.example.com or http://localhost:3000")
        }
        // Reject hosts that look like a key URL's under any domain, since key domains may be added later.
        Some((_, host)) if is_key_host(host, "") => refused("which has the form of a key's own origin"),
        Some((url, _)) => Ok(url.origin().ascii_serialization()),
    }
}

/// Splits `HOST[:PORT]`. The port is `None` if it is missing, 80 or 443.
fn split(authority: &str) -> (String, Option<u16>) {
    let port = authority.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    (host_name(authority), port.filter(|port| ![80, 443].contains(port)))
}

fn within<'a>(
    template: &'a Template,
    domain: &'a str,
) -> impl Iterator<Item = (&'a String, String, Option<u16>)> {
    template.allowed_origins.iter().filter_map(move |origin| {
        let (host, port) = split(origin.split_once("://")?.1);
        let below = host.strip_suffix(domain)?;
        (below.is_empty() || below.ends_with('.')).then_some((origin, host, port))
    })
}

/// Fails if the template allows an origin under `key_domain`. Ports are ignored, since a proxy may use any.
pub fn check_domain(name: &str, template: &Template, key_domain: &str) -> Result<(), Failure> {
    let domain = host_name(key_domain);
    let found = within(template, &domain).find(|(_, host, _)| host != "localhost");
    found.map_or(Ok(()), |(origin, ..)| Err(overlap(name, origin, "key domain", key_domain)))
}

/// Rejects an allowed origin that serves the cluster's `/TOKEN/` URLs. Only the cluster's port counts, so an
/// application at `localhost:3000` can use a cluster at `localhost:9090`.
pub fn check_cluster(name: &str, template: &Template, cluster: &str) -> Result<(), Failure> {
    let (domain, own_port) = split(cluster);
    let found = within(template, &domain).find(|(.., port)| *port == own_port);
    found.map_or(Ok(()), |(origin, ..)| Err(overlap(name, origin, "cluster", cluster)))
}

fn overlap(name: &str, origin: &str, kind: &str, domain: &str) -> Failure {
    let problem = format!(
        "of the template {name:?} has {origin}, which must not be or lie under the {kind} {domain}, where the pages of \
         backends run"
    );
    Failure::invalid(FIELD, problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_exact_and_written_as_browsers_do() {
        for (given, stored) in [
            ("HTTPS://App.Example:443/", "https://app.example"),
            ("http://[::1]:3000", "http://[::1]:3000"),
            ("https://bücher.example", "https://xn--bcher-kva.example"),
        ] {
            assert_eq!(normalise(given).unwrap(), stored);
        }
        let of_key = format!("https://{}.any.example", "a".repeat(26));
        let wrong =
            "* null app.example https://*.example https://a;b https://a/b https://u@a https://a? ws://a";
        for given in wrong.split(' ').chain(["", of_key.as_str()]) {
            assert!(normalise(given).is_err(), "{given}");
        }
    }

    #[test]
    fn a_key_domain_covers_every_port_and_a_cluster_only_its_own() {
        for (origin, domain, expected) in [
            ("https://a.b.example", "B.example:443", [true, true]),
            ("http://b.example", "b.example", [true, true]),
            ("https://a.b.example:8443", "b.example", [true, false]),
            ("https://ab.example", "b.example", [false, false]),
            ("http://localhost:3000", "localhost:9090", [false, false]),
            ("http://localhost:9090", "localhost:9090", [false, true]),
        ] {
            let template = Template { allowed_origins: vec![origin.to_owned()], ..Template::default() };
            let checked = [check_domain("t", &template, domain), check_cluster("t", &template, domain)];
            assert_eq!(checked.map(|result| result.is_err()), expected, "{origin} {domain}");
        }
    }
}
