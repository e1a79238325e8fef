//! Requests to a key's host.

use super::{Answer, Controller, exchange, route};
use holdfast_api::key_url::{Question, Verb};
use holdfast_api::proxy::RouteInfo;
use holdfast_proxy::Server;
use serde_json::json;
use std::net::SocketAddr;
use tokio::task::JoinHandle;

pub const HOST: &str = "abcdefghijklmnopqrstuvwxyz.keys.example";
pub const BEARER: &str = "x-holdfast-token: T0KEN\r\n";
pub const COOKIE: &str = "cookie: __Host-holdfast=T0KEN\r\n";
/// A person follows a link on another site.
pub const VISIT: &str = "accept: text/html\r\nsec-fetch-mode: navigate\r\nsec-fetch-dest: document\r\nsec-fetch-site: cross-site\r\n";
pub const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n";

pub fn own_origin() -> String {
    format!("origin: https://{HOST}\r\n")
}

/// The question that starts the key.
pub fn question() -> String {
    asks(Verb::Start, "T0KEN")
}

pub fn asks(verb: Verb, token: &str) -> String {
    Question { verb, host: HOST, token }.to_string()
}

/// Makes `T0KEN` a valid token of `ada` for a running key with these allowed origins, whatever is asked about it.
pub fn set_origins(controller: &Controller, address: SocketAddr, origins: &[&str]) {
    let allowed_origins = origins.iter().map(|origin| (*origin).to_owned()).collect();
    let route = RouteInfo { allowed_origins, ..route(address).unwrap() };
    for verb in [Verb::Start, Verb::Find] {
        controller.set_route(&asks(verb, "T0KEN"), Some(route.clone()));
    }
    set_valid_for(controller, "T0KEN", "ada", origins);
}

pub fn set_holder(controller: &Controller, id: &str, address: SocketAddr) {
    let mut route = route(address).unwrap();
    route.backend_id = id.into();
    controller.set_route(&question(), Some(route));
}

pub fn set_valid(controller: &Controller, token: &str, user: &str) {
    set_valid_for(controller, token, user, &[]);
}

/// The same for a template with allowed origins.
pub fn set_valid_for(controller: &Controller, token: &str, user: &str, origins: &[&str]) {
    let token = asks(Verb::Check, token);
    let valid = json!({"token": token, "user": user, "expires_in_ms": 90_000, "allowed_origins": origins});
    controller.set_message(&token, json!({"TokenValid": valid}));
}

/// `line` is the method and the target.
pub fn head(line: &str, headers: &[&str]) -> String {
    format!("{line} HTTP/1.1\r\nhost: {HOST}\r\n{}\r\n", headers.concat())
}

/// Sends a request in the background. A PUT has a body.
pub fn begin(proxy: &Server, line: &str, headers: &[&str]) -> JoinHandle<Answer> {
    let (length, body) = if line.starts_with("PUT") { ("content-length: 6\r\n", "a body") } else { ("", "") };
    tokio::spawn(exchange(
        proxy.address(),
        head(line, &[&headers.concat(), length, "connection: close\r\n"]) + body,
    ))
}

pub async fn send(proxy: &Server, line: &str, headers: &[&str]) -> Answer {
    begin(proxy, line, headers).await.unwrap()
}
