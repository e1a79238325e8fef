//! An operator's own certificates, and their way to proxies. No test here turns ordering on, since that
//! causes DNS lookups.

use crate::common::{ADMIN, CLUSTER, Client, Server, TOKENS, process, wait_until};
use holdfast_tls::authority::Authority;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

const PATH: &str = "/ctrl/certificates";

fn pem_until(names: &[&str], until: SystemTime) -> String {
    let issued = Authority::create(until).unwrap().0.issue(names, until).unwrap();
    issued.certificate + &issued.key
}

fn pem(names: &[&str]) -> String {
    pem_until(names, SystemTime::now() + Duration::from_secs(86_400))
}

async fn ok(server: &Server, method: &str, path: &str, body: Option<Value>) -> Value {
    let (status, response) = server.ask(ADMIN, method, path, body.as_ref()).await;
    assert_eq!(status, 200, "{response}");
    response
}

async fn install(server: &Server, names: &[&str]) -> Value {
    ok(server, "POST", PATH, Some(json!({"pem": pem(names)}))).await
}

async fn open_proxy(server: &Server, mut handshake: Value) -> Client {
    handshake["version"] = json!({"version": "1", "git_hash": "x"});
    handshake["name"] = json!("px-a");
    let path = format!("/ctrl/c/{CLUSTER}/proxy-socket");
    let mut proxy = Client::open_with_token(server, &path, ADMIN, Some(handshake)).await.unwrap();
    assert_eq!(proxy.read().await["certificates"], true);
    proxy
}

async fn resume(server: &Server, cursor: &Value) -> Client {
    open_proxy(server, json!({"certificates": true, "certificates_cursor": cursor})).await
}

async fn take_update(proxy: &mut Client) -> Value {
    let update = proxy.next("Certificates").await;
    proxy.send(&json!({"Certificates": {}})).await;
    update
}

fn names(rows: &Value) -> Vec<String> {
    rows.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap().to_owned()).collect()
}

async fn assert_route_comes_next(proxy: &mut Client) {
    proxy.send(&json!({"RouteInfoRequest": {"token": "none"}})).await;
    assert_eq!(proxy.read().await["RouteInfoResponse"]["token"], "none");
}

#[tokio::test]
async fn a_proxy_gets_all_certificates_in_parts_and_later_only_what_has_changed() {
    let server = Server::start_with_tokens().await;
    let mut planes = open_proxy(&server, json!({})).await;
    let all: BTreeSet<_> = (0..100).map(|number| format!("h{number}.test")).collect();
    install(&server, &Vec::from_iter(all.iter().map(String::as_str))).await;

    let mut proxy = resume(&server, &json!("another-cluster/100")).await;
    let mut update = proxy.next("Certificates").await;
    assert!(update["restarts"] == true && update["cursor"].is_null());
    assert_route_comes_next(&mut proxy).await;
    proxy.send(&json!({"Certificates": {}})).await;
    let mut received = names(&update["names"]);
    while update["cursor"].is_null() {
        update = take_update(&mut proxy).await;
        assert_eq!(update["restarts"], false);
        received.extend(names(&update["names"]));
    }
    assert_eq!(received, Vec::from_iter(all));

    assert_eq!(ok(&server, "DELETE", &format!("{PATH}/H7.test"), None).await["updated"], true);
    let removal = take_update(&mut proxy).await;
    assert_eq!(removal["names"], json!([{"name": "h7.test"}]));
    assert_eq!(take_update(&mut resume(&server, &update["cursor"]).await).await, removal);
    assert_route_comes_next(&mut planes).await;
    server.stop().await;
}

#[tokio::test]
async fn listings_show_the_certificate_of_a_host_and_neither_they_nor_the_audit_log_have_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("audit");
    let server = Server::start_with(TOKENS, |settings| settings.audit_log = Some(log.clone())).await;
    let installed = install(&server, &["*.shop.test", "b.shop.test"]).await;
    ok(&server, "PUT", "/ctrl/templates/t", Some(process())).await;
    for host in ["a.shop.test", "b.shop.test", "c.d.shop.test"] {
        ok(&server, "POST", "/ctrl/hosts", Some(json!({"host": host, "name": "k", "template": "t"}))).await;
    }
    let hosts = ok(&server, "GET", "/ctrl/hosts", None).await;
    let covering = [0, 1, 2].map(|at| hosts["hosts"][at]["certificate"]["name"].as_str());
    assert_eq!(covering, [Some("*.shop.test"), Some("b.shop.test"), None]);
    assert_eq!(ok(&server, "GET", PATH, None).await, installed);
    let first = ok(&server, "GET", &format!("{PATH}?limit=1"), None).await;
    let rest = format!("{PATH}?cursor={}", first["next_cursor"].as_str().unwrap());
    assert_eq!(names(&ok(&server, "GET", &rest, None).await["certificates"]), ["b.shop.test"]);

    let audited = || std::fs::read_to_string(&log).unwrap_or_default();
    wait_until("the audit line", || audited().contains("POST /ctrl/certificates")).await;
    assert!(!format!("{installed} {hosts} {}", audited()).contains("PRIVATE KEY"));
    server.stop().await;
}

#[tokio::test]
async fn unusable_certificates_and_settings_are_refused() {
    let server = Server::start_with_tokens().await;
    let expired = pem_until(&["a.test"], SystemTime::now() - Duration::from_secs(60));
    let acme = |email, directory| json!({"email": email, "directory": directory});
    for (path, body, expected, cause) in [
        (PATH, json!({"pem": "text"}), 400, "cannot be used"),
        (PATH, json!({"pem": expired}), 400, "has expired"),
        (PATH, json!({"pem": pem(&["192.0.2.1"])}), 400, "without a DNS name"),
        ("/ctrl/acme", acme("mailto:a@b.test", "https://ca.test"), 400, "one address"),
        ("/ctrl/acme", acme("a@b.test", "http://ca.test"), 400, "https URL"),
    ] {
        let (status, refusal) = server.ask(ADMIN, "POST", path, Some(&body)).await;
        assert!(status == expected && refusal["message"].as_str().unwrap().contains(cause), "{refusal}");
    }
    assert_eq!(ok(&server, "GET", "/ctrl/acme", None).await["enabled"], false);
    let mut proxy = resume(&server, &Value::Null).await;
    assert!(take_update(&mut proxy).await["cursor"].is_string());
    install(&server, &["a.test"]).await;
    assert_eq!(names(&take_update(&mut proxy).await["names"]), ["a.test"]);
    server.stop().await;
}
