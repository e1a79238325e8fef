//! What anyone on the internet sends to a proxy.

use crate::Seeds;
use ::http::Request;
use holdfast_proxy::fuzzed::{read_head, read_key_head};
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
