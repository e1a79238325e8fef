//! What anyone on the internet sends to a proxy, and what a backend responds.

use crate::Seeds;
use ::http::{HeaderMap, Request, Response};
use holdfast_proxy::fuzzed::{read_head, read_key_head, respond_to_dns, rewrite_response};
use reqwest::Url;

/// The input is the target of a request, and a line for each header.
pub fn request(input: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(input) else { return false };
    let mut lines = text.lines();
    let request = Request::get(lines.next().unwrap_or_default());
    let headers = lines.filter_map(|line| line.split_once(": "));
    let Ok(request) = headers.fold(request, |request, (name, value)| request.header(name, value)).body(())
    else {
        return false;
    };
    let (parts, ()) = request.into_parts();
    let clean_url = read_key_head(&parts, "key.example");
    if let Some(clean) = &clean_url {
        let url = Url::parse(clean).unwrap();
        assert_eq!(url.authority(), "key.example", "{clean}");
        let mut pairs = url.query().unwrap_or_default().split('&');
        assert!(!pairs.any(|pair| pair.starts_with("holdfast-token=")), "{clean}");
    }
    let Some((token, target)) = read_head(&parts) else { return clean_url.is_some() };
    // A static token stays in the path, and the controllers check it.
    if !token.starts_with("s.") {
        let resolved = Url::parse(&format!("http://backend/root{}", target.path())).unwrap();
        assert!(resolved.path().starts_with("/root/"), "{target} leads to {resolved}");
    }
    true
}

pub fn requests() -> Seeds {
    [
        "/token/a/%2e%2e/b%2Fc?q=1\nhost: apps.example:8080\naccept: text/html\nsec-fetch-mode: navigate",
        "http://a.example/s.ba-1.secret/socket\nconnection: keep-alive, upgrade\nupgrade: websocket",
        "/token/worker.js\nhost: [::1]\nservice-worker: script",
        "//a?b&holdfast-token=new\nsec-fetch-dest: document\ncookie: a=1; __Host-holdfast=old",
        "/\norigin: https://key.example\nupgrade: websocket\ncookie: __Host-holdfast=t",
    ]
    .map(Vec::from)
    .into()
}

/// The input is a line for each header. Adding the token to their URLs makes them grow by a bounded amount.
pub fn response(input: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(input) else { return false };
    let headers = text.lines().filter_map(|line| line.split_once(": "));
    let response = headers.fold(Response::builder(), |response, (name, value)| response.header(name, value));
    let Ok(mut response) = response.body(()) else { return false };
    let bytes = |headers: &HeaderMap| headers.values().map(|value| value.len()).sum::<usize>();
    let before = bytes(response.headers());
    rewrite_response(response.headers_mut(), &"t".repeat(200));
    assert!(bytes(response.headers()) <= 4 * before + (66 << 10));
    true
}

pub fn responses() -> Seeds {
    [
        "location: http://apps.example:20000/a?b\nrefresh: 5; url='/next'",
        "link: </a.css>; rel=preload, <https://apps.example/2>; rel=next\nreferrer-policy: origin, no-referrer",
        "set-cookie: a=b; Path=/app; Secure\nset-cookie: __Host-holdfast=t\ncontent-location: /a",
    ]
    .map(Vec::from)
    .into()
}

/// A response fits into a datagram that no link fragments.
pub fn dns_query(input: &[u8]) -> bool {
    respond_to_dns(input).inspect(|response| assert!(response.len() <= 1_232)).is_some()
}

/// For TXT, NS and SOA records, with an EDNS record.
pub fn dns_queries() -> Seeds {
    let query = |kind: u8| {
        let head = b"\0\x01\x01\0\0\x01\0\0\0\0\0\x01\x0f_acme-challenge\x07example\0\0";
        [&head[..], &[kind], b"\0\x01\0\0\x29\x10\0\0\0\0\0\0\0"].concat()
    };
    [16, 2, 6].map(query).into()
}
