//! The frozen types of versions 0.3 and 0.4 against today's, and the methods that convert between them.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use futures::TryStreamExt;
use holdfast_api as today;
use holdfast_client::api::access_tokens::{
    AccessInfo, AccessTokenPage, CreateAccessToken, CreatedAccessToken,
};
use holdfast_client::api::drone::{ControllerHandshake, MessageToDrone};
use holdfast_client::api::http::{
    BackendPage, ClusterView, ConnectOptions, ConnectRequest, Connected, DockerExecutable, Executable,
    InitOptions, KeyPage, LiveCheck, ProcessExecutable, RunOptions, SpawnConfig,
};
use holdfast_client::api::proxy::{MessageFromProxy, MessageToProxy, ProxyHandshake};
use holdfast_client::api::templates::{Extended, Restriction};
use holdfast_client::{Client, KeyFilter, api, types};
use holdfast_fake_controller::{self as fake, CONNECTED, Fake};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const KEY: &str = r#"{"name":"k","namespace":"","tag":"","token":7,"allow_renew":true,"acquired_at":1,"expires_at":2,
    "expires_in_ms":1}"#;

/// Both types read `required` alone and with `optional`, and write the same bytes. No optional field is lost.
fn assert_same<Frozen, Today>(required: Value, optional: Value)
where
    Frozen: Serialize + DeserializeOwned,
    Today: Serialize + DeserializeOwned,
{
    let written = |given: &Value| {
        let frozen = serde_json::to_string(&Frozen::deserialize(given).unwrap()).unwrap();
        assert_eq!(frozen, serde_json::to_string(&Today::deserialize(given).unwrap()).unwrap());
        serde_json::from_str::<Value>(&frozen).unwrap()
    };
    written(&required);
    let whole = written(&with(required, &optional));
    for (name, value) in optional.as_object().unwrap() {
        assert_eq!(whole[name], *value, "{name}");
    }
}

fn with(mut object: Value, more: &Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

#[test]
fn the_bodies_of_a_connect_in_version_0_4_have_the_same_json() {
    let files = json!({"on_loss": "wait", "save": "interval", "every_seconds": 5});
    assert_same::<types::FilesConfig, types::connect::FilesConfig>(json!({}), files.clone());
    assert_same::<types::SpawnConfig, types::connect::SpawnConfig>(
        json!({"executable": {}, "files": true}),
        json!({"id": "b", "cluster": "c", "pool": "p", "lifetime_limit_seconds": 1, "max_idle_seconds": 2, "use_static_token": true,
            "subdomain": "s", "labels": {"a": "b"}, "grace_seconds": 3, "ready_timeout_seconds": 4, "ready": "tcp", "ttl_ms": 5,
            "live": {"http": "/"}, "files": files, "allow": ["awake"]}),
    );
    assert_same::<types::ConnectRequest, types::connect::ConnectRequest>(
        json!({"spawn_config": {"executable": {}}}),
        json!({"key": {"name": "k", "namespace": "n", "tag": "t"}, "user": "ann", "auth": {"a": 1}, "wait_ms": 1, "token_ttl_ms": 2,
            "template": "t", "key_url_ttl_ms": 3}),
    );
    assert_same::<types::ConnectResponse, types::connect::ConnectResponse>(
        parsed(CONNECTED),
        json!({"subdomain": "s", "secret_token": "x", "drone": "d", "address": "10.0.0.1:80", "ttl_ms": 1, "token_expires_at_ms": 2,
            "template": "t", "key_url": "u", "key_url_expires_at": 3, "files": files}),
    );
}

#[test]
fn requests_have_the_same_json() {
    assert_same::<api::templates::RevokeKeyTokens, types::RevokeKeyTokens>(
        json!({"name": "k"}),
        json!({"namespace": "n", "user": "ann"}),
    );
    assert_same::<ConnectRequest, types::ConnectRequest>(
        json!({"spawn_config": {"executable": {}}}),
        json!({"key": {"name": "k", "namespace": "n", "tag": "t"}, "user": "ann", "auth": {"a": 1.5}, "wait_ms": 1}),
    );
    assert_same::<SpawnConfig, types::SpawnConfig>(
        json!({"executable": {"image": "app"}}),
        json!({"id": "ba-1", "cluster": "c", "pool": "p", "lifetime_limit_seconds": 1, "max_idle_seconds": 2,
            "use_static_token": true, "subdomain": "s", "labels": {"a": "b"}, "grace_seconds": 3,
            "ready_timeout_seconds": 4, "ready": "tcp"}),
    );
    assert_same::<InitOptions, types::InitCluster>(
        json!({"members": ["a:1"]}),
        json!({"lease": types::LeaseConfig::default(), "max_ttl_ms": 1}),
    );
    assert_same::<CreateAccessToken, types::CreateAccessToken>(
        json!({"name": "web", "role": "connect"}),
        json!({"drone": "dr-a", "namespace": "n", "expires_in_ms": 1}),
    );
}

#[test]
fn responses_have_the_same_json() {
    assert_same::<Connected, types::ConnectResponse>(
        parsed(CONNECTED),
        json!({"address": "127.0.0.1:1", "ttl_ms": 1, "token_expires_at_ms": 2, "template": "app", "key_url": "u",
            "key_url_expires_at": 3}),
    );
    let held = with(parsed(KEY), &json!({"backend": "ba-1", "drone": "dr-a", "holder": "cron", "ttl_ms": 1}));
    assert_same::<KeyPage, types::KeyPage>(
        json!({"keys": [parsed(KEY)]}),
        json!({"keys": [held], "index": 1, "next_cursor": "c"}),
    );
    let backend = json!({"id": "ba-1", "key": {"name": "k", "namespace": "", "tag": ""}, "cluster": "c",
        "drone": "dr-a", "status": "ready", "fencing_token": 7, "created_at": 1, "status_at": 2});
    let end = json!({"address": "127.0.0.1:1", "termination_reason": "external", "termination_kind": "soft",
        "exit_code": 137, "signal": 9, "message": "m", "metrics": types::BackendMetrics::default()});
    assert_same::<BackendPage, types::BackendPage>(
        json!({"backends": [backend]}),
        json!({"backends": [with(backend, &end)], "next_cursor": "c"}),
    );
    assert_same::<ClusterView, types::ClusterInfo>(
        json!({"term": 1, "cluster_time": 2, "members": [], "checksum": {"index": 1, "value": "2"}}),
        json!({"cluster_id": "c", "leader": 1, "lease": types::LeaseConfig::default(), "format_level": 2,
            "answered_by": 1, "round_trips": [{"member": 2, "ms": 0.5}],
            "no_leader": {"cause": "electing", "detail": "d"}, "max_ttl_ms": 3}),
    );
    let token = json!({"name": "web", "role": "connect", "created_at": 1});
    assert_same::<AccessTokenPage, today::access_tokens::AccessTokenPage>(
        json!({"tokens": [token]}),
        json!({"next_cursor": "c"}),
    );
    assert_same::<Extended<CreatedAccessToken, Restriction>, types::CreatedAccessToken>(
        with(token, &json!({"secret": "s"})),
        json!({"namespace": "n", "expires_in_ms": 1, "templates": ["app"]}),
    );
    assert_same::<Extended<AccessInfo, Restriction>, today::access_tokens::AccessInfo>(
        json!({"auth": "tokens"}),
        json!({"name": "web", "role": "connect", "templates": ["app"]}),
    );
}

#[test]
fn what_drones_and_proxies_get_has_the_same_json() {
    assert_same::<ProcessExecutable, today::http::ProcessExecutable>(
        json!({"command": ["a"]}),
        json!({"env": {"A": "1"}, "cwd": "/", "user": "app", "resource_limits": api::http::ProcessLimits::default()}),
    );
    assert_same::<DockerExecutable, today::http::DockerExecutable>(
        json!({"image": "app"}),
        json!({"pull_policy": "Never", "credentials": {}, "env": {"A": "1"}, "resource_limits": {}, "mount": true,
            "network_name": "n"}),
    );
    assert_same::<RunOptions, today::http::RunOptions>(
        json!({}),
        json!({"grace_seconds": 1, "ready_timeout_seconds": 2, "ready": "none", "request_id": "r"}),
    );
    let handshake = json!({"version": {"version": "1", "git_hash": "a"}, "name": "n"});
    assert_same::<ControllerHandshake, today::drone::ControllerHandshake>(
        handshake.clone(),
        json!({"cluster_id": "c", "lease": types::LeaseConfig::default()}),
    );
    let sent = with(
        handshake,
        &json!({"incarnation": "i", "data_id": "d", "labels": {"a": "b"}, "max_backends": 1}),
    );
    assert_eq!(json!(serde_json::from_value::<api::drone::DroneHandshake>(sent.clone()).unwrap()), sent);
    let read: today::drone::DroneHandshake = serde_json::from_value(sent.clone()).unwrap();
    assert_eq!(json!(read), with(sent, &json!({"own_leases": false})));
    assert_same::<api::drone::MessageFromDrone, today::drone::MessageFromDrone>(
        json!({"AckAction": {"action_id": "a"}}),
        json!({"AckAction": {"action_id": "b"}}),
    );
    assert_same::<MessageToDrone, today::drone::MessageToDrone>(
        json!({"AckActivity": {"activity_id": 1}}),
        json!({"AckActivity": {"activity_id": 1, "again": [{"backend": "ba-1", "in_ms": 2}]}}),
    );
    let route = json!({"backend_id": "ba-1", "address": "127.0.0.1:80", "secret_token": "s", "cluster": "c",
        "user": "ann", "user_data": {"a": 1}, "subdomain": "s"});
    let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": "px-a"});
    assert_same::<ProxyHandshake, today::proxy::ProxyHandshake>(handshake, json!({}));
    for message in [
        json!({"RouteInfoRequest": {"token": "t"}}),
        json!({"KeepAlive": "ba-1"}),
        json!({"CertManagerRequest": "CertLeaseRequest"}),
    ] {
        assert_same::<MessageFromProxy, today::proxy::MessageFromProxy>(message, json!({}));
    }
    assert_same::<MessageToProxy, today::proxy::MessageToProxy>(
        json!({"RouteInfoResponse": {"token": "t"}}),
        json!({"RouteInfoResponse": {"token": "t", "route_info": route}}),
    );
}

#[test]
fn a_frozen_message_ignores_the_fields_that_it_lacks() {
    let route = json!({"backend_id": "ba-1", "address": "127.0.0.1:80", "secret_token": "s", "cluster": "c"});
    let read = |more: Value| {
        let message = json!({"RouteInfoResponse": {"token": "t", "route_info": with(route.clone(), &more)}});
        serde_json::from_value::<MessageToProxy>(message).unwrap()
    };
    assert_eq!(read(json!({"ttl_ms": 6_000, "exact_host": true})), read(json!({})));
    let parse = |executable: Value| Executable::parse(&executable).unwrap();
    assert_eq!(parse(json!({"command": ["a"], "mount": true})), parse(json!({"command": ["a"]})));
}

#[test]
fn frozen_requests_are_checked_as_todays() {
    assert_eq!(ConnectOptions::default().check(), Ok(()));
    let field = |options: ConnectOptions| options.check().unwrap_err().field;
    assert_eq!(field(ConnectOptions::default().with_ttl_ms(Some(1))), "spawn_config.ttl_ms");
    assert_eq!(field(ConnectOptions::default().with_key_url_ttl_ms(Some(1_000))), "key_url_ttl_ms");
    assert_eq!(SpawnConfig::default().check().unwrap_err().field, "spawn_config.executable");
}

#[test]
fn frozen_types_still_have_their_schemas() {
    use utoipa::PartialSchema;
    assert!(json!(ConnectRequest::schema())["properties"]["wait_ms"].is_object());
}

#[tokio::test]
async fn both_ways_to_connect_send_the_bytes_that_version_0_3_sent() {
    let controller = Fake::start(|_, _| fake::json(&CONNECTED.replacen('{', r#"{"ttl_ms":6000,"#, 1))).await;
    let client = Client::new(vec![controller.url.clone()]).unwrap();
    let spawn_config = SpawnConfig { executable: json!({"image": "app"}), ..SpawnConfig::default() };
    let request = ConnectRequest { spawn_config: Some(spawn_config), ..ConnectRequest::default() };
    let options = ConnectOptions::default().with_ttl_ms(Some(6_000)).with_live(Some(LiveCheck::new("/up")));
    let connected = client.connect_with(&request, &options).await.unwrap();
    assert_eq!((connected.backend.fencing_token, connected.ttl_ms), (7, Some(6_000)));

    let spawn_config =
        types::SpawnConfig::new(json!({"image": "app"})).with_ttl_ms(6_000).with_live(LiveCheck::new("/up"));
    client.connect_to(&types::ConnectRequest::default().with_spawn_config(spawn_config)).await.unwrap();
    let expected = concat!(
        r#"{"auth":{},"key":null,"spawn_config":{"cluster":null,"executable":{"image":"app"},"id":null,"#,
        r#""lifetime_limit_seconds":null,"live":{"http":"/up"},"max_idle_seconds":null,"pool":"","subdomain":null,"#,
        r#""ttl_ms":6000,"use_static_token":false},"user":null}"#
    );
    let bodies: Vec<String> = controller.asked().into_iter().map(|asked| asked.body).collect();
    assert_eq!(bodies, [expected, expected]);
}

#[tokio::test]
async fn the_rows_of_a_released_listing_have_their_template() {
    let key = with(parsed(KEY), &json!({"template": "app", "template_version": 3}));
    let page = json!({"keys": [key]}).to_string();
    let controller = Fake::start(move |_, _| fake::json(&page)).await;
    let client = Client::new(vec![controller.url.clone()]).unwrap();
    let rows: Vec<_> = client.keys_with_templates(KeyFilter::default()).try_collect().await.unwrap();
    assert_eq!((rows[0].base.token, rows[0].more.template.as_deref()), (7, Some("app")));
}

#[test]
fn a_kept_key_of_version_0_3_lacks_only_the_reason_and_the_crashes() {
    let released = json!({"name": "k", "namespace": "n", "tag": "t", "template": "app", "suspended": false, "held": true,
        "backend": {"id": "ba-2", "cluster": "c", "drone": "dr-a", "status": "ready", "ending": false, "age_ms": 1},
        "quick_ends": 1, "last_backend": "ba-1", "starts_in_ms": 2});
    let whole = with(released.clone(), &json!({"reason": "r", "crashes": 3}));
    let page = json!({"keys": [whole], "next_cursor": "c"});
    assert_eq!(json!(serde_json::from_value::<today::templates::KeptKeyPage>(page.clone()).unwrap()), page);
    let frozen: api::templates::KeptKeyPage = serde_json::from_value(page).unwrap();
    assert_eq!(json!(frozen), json!({"keys": [released], "next_cursor": "c"}));
    assert_eq!(serde_json::from_value::<types::KeptKeyInfo>(released).unwrap().crashes, 0);
}

#[test]
fn a_frozen_drone_has_all_released_fields() {
    let page = json!({"drones": [{"id": 1, "name": "dr-a", "cluster": "c", "pool": "p", "incarnation": "i", "lost": true,
        "ready": true, "draining": true, "stopping": true, "drain_deadline": 2, "backend_count": 3, "labels": {"a": "b"},
        "max_backends": 4, "last_heartbeat_age_ms": 5, "clock_error_ppm": 6, "version": "1"}], "next_cursor": "c"});
    let sent = json!(serde_json::from_value::<types::DronePage>(page.clone()).unwrap());
    assert_eq!(json!(serde_json::from_value::<api::http::DronePage>(sent).unwrap()), page);
}
