//! Protects `/ctrl` from cross-site requests and DNS rebinding.
//!
//! Any web page can send requests to any address, even `127.0.0.1`. Such requests are recognised as follows:
//!
//! | a page | sends |
//! | --- | --- |
//! | of another origin | that `Origin`, with every request that can change something and with every socket |
//! | of another origin that loads a URL as an image, a script or a frame | no `Origin`, but `Sec-Fetch-Site` |
//! | whose own name was made to lead here (DNS rebinding) | that name as `Host` |
//! | that submits a form, or did not ask whether it may send JSON | another content type than `application/json` |

use crate::error::{Failure, shortened};
use crate::settings::config::Settings;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE, HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use reqwest::Url;
use std::net::IpAddr;

/// The header that says whether a request is cross-site. Browsers send it only to loopback and over HTTPS.
pub const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The origins under which a controller is known: its `--advertise-url`, and those of `--allowed-origin`.
#[derive(Debug, Clone)]
pub struct OwnOrigins(Vec<Url>);

impl OwnOrigins {
    pub fn new(settings: &Settings) -> Self {
        let advertised = Url::parse(&settings.advertise_url).ok();
        Self(advertised.into_iter().chain(settings.allowed_origins.iter().cloned()).collect())
    }

    /// Refuses cross-origin requests from browsers. Other programs send no `Origin`.
    pub fn check_origin(&self, headers: &HeaderMap) -> Result<(), Failure> {
        let is_foreign =
            headers.get(FETCH_SITE).is_some_and(|site| site == "cross-site" || site == "same-site");
        if is_foreign && !headers.contains_key(ORIGIN) {
            return Err(Failure::forbidden("pages of other origins may not embed /ctrl, or link to it"));
        }
        let is_own = |origin: &HeaderValue| {
            let page = origin.to_str().ok().and_then(|origin| Url::parse(origin).ok());
            page.is_some_and(|page| self.0.iter().any(|own| own.origin() == page.origin()))
        };
        match headers.get_all(ORIGIN).iter().find(|origin| !is_own(origin)) {
            None => Ok(()),
            Some(origin) => Err(Failure::forbidden(format!(
                "pages of the origin {} may not use /ctrl; if it is your own, name it by --allowed-origin",
                shown(origin.as_bytes())
            ))),
        }
    }

    /// Refuses unknown host names, against DNS rebinding. IP addresses and `localhost` need no DNS.
    pub fn check_host(&self, request: &Parts) -> Result<(), Failure> {
        let given = request.uri.authority().map(Authority::as_str).map(str::as_bytes);
        let mut hosts = given
            .into_iter()
            .chain(request.headers.get_all(HOST).iter().map(HeaderValue::as_bytes))
            .peekable();
        if hosts.peek().is_none() {
            return Err(Failure::forbidden("the request has no Host"));
        }
        match hosts.find(|host| !self.is_own_host(host)) {
            None => Ok(()),
            Some(host) => Err(Failure::forbidden(format!(
                "{} is no name of this controller; ask it by its --advertise-url or an IP address, or add \
                 --allowed-origin http://NAME",
                shown(host)
            ))),
        }
    }

    fn is_own_host(&self, authority: &[u8]) -> bool {
        let Ok(authority) = Authority::try_from(authority) else { return false };
        let host = authority.host();
        let address = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let own = self.0.iter().filter_map(Url::host_str);
        address.parse::<IpAddr>().is_ok()
            || own.chain(["localhost"]).any(|own| own.eq_ignore_ascii_case(host))
    }
}

fn shown(value: &[u8]) -> String {
    format!("{:?}", shortened(&String::from_utf8_lossy(value)))
}

/// Refuses a body that is not declared as JSON in UTF-8, without compression.
pub fn check_body(headers: &HeaderMap) -> Result<(), Failure> {
    let refused = |message| Err(Failure::invalid_with(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    if let Some(encoding) = headers.get(CONTENT_ENCODING).filter(|encoding| *encoding != "identity") {
        let encoding = shown(encoding.as_bytes());
        return refused(format!("the body has the content-encoding {encoding}; send it uncompressed"));
    }
    let Some(declared) = headers.get(CONTENT_TYPE) else {
        return refused("the body has no content-type; it must be application/json".to_owned());
    };
    if is_json(declared) {
        return Ok(());
    }
    let declared = shown(declared.as_bytes());
    refused(format!("the body has the content-type {declared}; it must be application/json, in UTF-8"))
}

fn is_json(content_type: &HeaderValue) -> bool {
    let Ok(text) = content_type.to_str() else { return false };
    let mut parts = text.split(';').map(str::trim);
    let is_json = parts.next().is_some_and(|name| name.eq_ignore_ascii_case("application/json"));
    let mut charsets = parts.filter_map(|parameter| {
        let (name, value) = parameter.split_once('=')?;
        name.trim().eq_ignore_ascii_case("charset").then(|| value.trim().trim_matches('"'))
    });
    is_json && charsets.all(|charset| charset.eq_ignore_ascii_case("utf-8"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::Request;

    fn own() -> OwnOrigins {
        let urls = ["https://hold.example", "http://10.0.0.1:7101"];
        OwnOrigins(urls.iter().map(|url| Url::parse(url).unwrap()).collect())
    }

    fn parts(uri: &str, headers: &[(&str, &str)]) -> Parts {
        let request =
            headers.iter().fold(Request::get(uri), |request, (name, value)| request.header(*name, *value));
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn only_pages_of_its_own_origins_may_ask() {
        let allowed = |origins: &[&str]| {
            let headers: Vec<_> = origins.iter().map(|origin| ("origin", *origin)).collect();
            own().check_origin(&parts("/", &headers).headers).is_ok()
        };
        for origins in
            [&[][..], &["https://hold.example"], &["https://hold.example:443"], &["http://10.0.0.1:7101"]]
        {
            assert!(allowed(origins), "{origins:?}");
        }
        for origin in [
            "null",
            "",
            "http://hold.example",
            "https://hold.example:8443",
            "https://hold.example.evil.example",
            "https://evil.example",
            "http://10.0.0.1:7102",
            "http://localhost:7101",
            "file://",
        ] {
            assert!(!allowed(&[origin]), "{origin:?}");
            assert!(!allowed(&["https://hold.example", origin]), "{origin:?}");
        }
    }

    #[test]
    fn a_host_is_a_known_name_or_an_address() {
        let allowed = |uri, hosts: &[&str]| {
            let headers: Vec<_> = hosts.iter().map(|host| ("host", *host)).collect();
            own().check_host(&parts(uri, &headers)).is_ok()
        };
        for host in
            ["HOLD.example", "hold.example:7101", "10.0.0.9:1", "127.0.0.1", "[::1]:7101", "localhost:7101"]
        {
            assert!(allowed("/ctrl/status", &[host]), "{host}");
        }
        for host in [
            "evil.example",
            "evil.example:7101",
            "10.0.0.1.evil.example",
            "hold.example.evil.example",
            "",
            "a b",
        ] {
            assert!(!allowed("/ctrl/status", &[host]), "{host:?}");
            assert!(!allowed("/ctrl/status", &["127.0.0.1", host]), "{host:?}");
        }
        assert!(!allowed("/ctrl/status", &[]));
        assert!(!allowed("http://evil.example/ctrl/status", &["127.0.0.1"]));
    }

    #[test]
    fn a_body_is_json_in_utf_8() {
        let check = |headers: &[(&str, &str)]| check_body(&parts("/", headers).headers);
        for json in
            ["application/json", "Application/JSON; charset=utf-8", "application/json;charset=\"UTF-8\""]
        {
            assert_eq!(check(&[("content-type", json)]), Ok(()), "{json}");
        }
        assert_eq!(check(&[("content-type", "application/json"), ("content-encoding", "identity")]), Ok(()));
        for (headers, names) in [
            (&[][..], "no content-type"),
            (&[("content-type", "text/plain")], "text/plain"),
            (&[("content-type", "application/x-www-form-urlencoded")], "form"),
            (&[("content-type", "text/plain; application/json")], "text/plain"),
            (&[("content-type", "application/json; charset=utf-16")], "UTF-8"),
            (&[("content-type", "application/json"), ("content-encoding", "gzip")], "gzip"),
        ] {
            let refused = check(headers).unwrap_err();
            assert_eq!(refused.status(), StatusCode::UNSUPPORTED_MEDIA_TYPE);
            assert!(refused.message.contains(names), "{}", refused.message);
        }
    }
}
