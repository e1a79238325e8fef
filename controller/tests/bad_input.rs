//! No request ends a controller, takes much more memory than its size, or locks a holder out.

use crate::common::openapi::{Operation, operations};
use crate::process::{CONTROLLER, Controller};
use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_tests::harness::wait_until;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use reqwest::StatusCode;
use serde_json::{Value, json};
use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

const WAIT_MAX: Duration = Duration::from_secs(60);
/// The kernel ends a controller that allocates more. The stacks of its threads count too.
const DATA_BYTES_MAX: u64 = 2 << 30;
/// By how much all requests together may raise the controller's peak memory.
const GROWTH_KIB_MAX: u64 = 128 << 10;
/// The longest refusal and the longest log line. Escapes may make them longer than their messages.
const QUOTED_BYTES_MAX: usize = 32 << 10;
const SHAPES: usize = 8;

/// Starts a cluster of one under the limit that `prlimit` takes as this flag. Its log is the file `log`.
async fn start_limited(limit: &str, dir: &Path) -> Controller {
    let mut command = Command::new("prlimit");
    command.args([limit, "--core=0", CONTROLLER]).env("HOLDFAST_LOG", "info,holdfast_controller=debug");
    command.stderr(File::create(dir.join("log")).unwrap());
    let mut controller = Controller::start(command, &dir.join("data"));
    controller.form().await;
    controller
}

fn peak_kib(controller: &Controller) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", controller.process.0.id())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    peak.trim().trim_end_matches(" kB").parse().unwrap()
}

/// A deep, wide or long JSON value of about this many bytes, whose objects have the field `name`.
fn value(shape: usize, bytes: usize, name: &str, rng: &mut StdRng) -> String {
    let nested = |open: &str, close: &str, inner: &str| {
        let levels = (bytes - inner.len()) / (open.len() + close.len());
        [&open.repeat(levels), inner, &close.repeat(levels)].concat()
    };
    let listed = |item: &dyn Fn(usize) -> String| {
        (0..bytes / (item(99_999).len() + 1)).map(item).collect::<Vec<_>>().join(",")
    };
    let long = |bytes: usize| format!("\"{}\"", "ä".repeat(bytes / 2));
    match shape {
        0 => nested(&format!("{{\"{name}\":"), "}", "1"),
        1 => nested("[", "]", "1"),
        // Within the parser's limit of depth, around a long text.
        2 => [format!("{{\"{name}\":").repeat(100), long(bytes / 2), "}".repeat(100)].concat(),
        3 => format!("{{{}}}", listed(&|at| format!("\"{name}{at}\":\"1\""))),
        4 => {
            let item = *["1.0", "[0]", r#"{"":0}"#, r#""a""#].choose(rng).unwrap();
            format!("[{}]", listed(&|_| item.to_owned()))
        }
        5 => long(bytes),
        6 => format!("{{{}:1}}", long(bytes)),
        _ => format!("1.{}", "0".repeat(bytes)),
    }
}

/// Sends a request, and checks that the controller survives it, and that a refusal is short and is not its own fault.
async fn send(controller: &mut Controller, method: &str, target: &str, body: Option<String>) {
    let what = format!("{method} {target:.200} {:.200}", body.as_deref().unwrap_or_default());
    let mut request =
        controller.client.request(method.parse().unwrap(), format!("{}{target}", controller.url));
    if let Some(body) = body {
        request = request.header("content-type", "application/json").body(body);
    }
    match request.timeout(WAIT_MAX).send().await {
        Ok(response) if response.status().is_success() => {}
        Ok(response) => {
            let status = response.status();
            let refusal = response.text().await.unwrap();
            assert!(status != StatusCode::INTERNAL_SERVER_ERROR, "{what}: {refusal:.500}");
            assert!(refusal.len() <= QUOTED_BYTES_MAX, "{what}: a refusal of {} bytes", refusal.len());
        }
        // A route that refuses a request by its head closes the connection while the body is being sent.
        Err(error) => assert!(!error.is_timeout() && !error.is_connect(), "{what}: {error:?}"),
    }
    controller.process.assert_runs(&what);
}

#[tokio::test]
async fn deep_wide_and_long_input_to_every_route_gets_a_short_response_in_bounded_memory() {
    let seed = holdfast_tests::harness::seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let dir = tempfile::tempdir().unwrap();
    let mut controller = start_limited(&format!("--data={DATA_BYTES_MAX}"), dir.path()).await;
    let document = controller.client.get(format!("{}/ctrl/openapi.json", controller.url)).send().await;
    let document: Value = document.unwrap().json().await.unwrap();
    let before_kib = peak_kib(&controller);

    for Operation { method, path, parameters, fields, .. } in operations(&document) {
        let long = "x".repeat(50_000);
        for name in parameters.iter().chain([&long]) {
            let value = &long[name.len()..];
            send(&mut controller, &method, &format!("{path}?{name}={value}"), None).await;
        }
        send(&mut controller, &method, &path.replace("none", &long[..20_000]).replace("other", &long), None)
            .await;
        if method == "GET" {
            continue;
        }
        // The largest body of each kind goes to the top level, and further ones to random fields.
        let at_top = (0..SHAPES).map(|shape| (shape, &fields[0]));
        let inner =
            (0..fields.len().min(4 * SHAPES)).map(|at| (at % SHAPES, fields.choose(&mut rng).unwrap()));
        for (shape, field) in at_top.chain(inner).collect::<Vec<_>>() {
            let name = field.path.last().filter(|name| !name.is_empty()).map_or("key", String::as_str);
            let bytes = (BODY_BYTES_MAX - 1024) >> rng.random_range(0..5);
            let body = field.body_with(&value(shape, bytes, name, &mut rng));
            send(&mut controller, &method, &path, Some(body)).await;
        }
    }

    let grown_kib = peak_kib(&controller) - before_kib;
    assert!(grown_kib <= GROWTH_KIB_MAX, "the peak memory has grown by {grown_kib} KiB");
    let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
    assert_eq!(log.lines().find(|line| line.contains("panicked")), None);
    let longest = log.lines().max_by_key(|line| line.len()).unwrap();
    assert!(longest.len() <= QUOTED_BYTES_MAX, "a log line of {} bytes: {longest:.300}", longest.len());
}

#[tokio::test]
async fn a_holder_renews_and_releases_while_waiters_and_watches_ask_for_every_connection() {
    const OPEN_FILES: usize = 400;
    let dir = tempfile::tempdir().unwrap();
    let controller = start_limited(&format!("--nofile={OPEN_FILES}"), dir.path()).await;
    // Each call opens a new connection, as a holder must whose idle one was closed.
    let post = async |action: &str, body: &Value| {
        let request =
            holdfast_test_support::http::client().post(format!("{}/ctrl/key/{action}", controller.url));
        let response = request.json(body).timeout(WAIT_MAX).send().await.unwrap();
        (response.status(), response.json::<Value>().await.unwrap())
    };
    let (_, lock) = post("acquire", &json!({"name": "k", "holder": "first"})).await;

    let address = controller.url.trim_start_matches("http://");
    let body = json!({"name": "k", "holder": "standby", "wait_ms": 120_000}).to_string();
    let headers =
        format!("host: {address}\r\ncontent-type: application/json\r\ncontent-length: {}", body.len());
    let waiter = format!("POST /ctrl/key/acquire HTTP/1.1\r\n{headers}\r\n\r\n{body}");
    let watch = format!("GET /ctrl/keys/watch HTTP/1.1\r\nhost: {address}\r\n\r\n");
    let mut open = Vec::new();
    for (at, request) in [&waiter, &watch].into_iter().cycle().take(OPEN_FILES).enumerate() {
        // Several addresses, so that the bound on one client is not what stops them.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(format!("127.0.0.{}:0", 2 + at % 7).parse().unwrap()).unwrap();
        let mut stream: TcpStream = socket.connect(address.parse().unwrap()).await.unwrap();
        // The controller may have closed it.
        let _ = stream.write_all(request.as_bytes()).await;
        open.push(stream);
    }
    let standby = json!({"name": "k", "holder": "standby", "wait_ms": 1});
    wait_until("the waiters' share to be taken", WAIT_MAX, async || {
        let (_, refusal) = post("acquire", &standby).await;
        (refusal["code"] == "Overloaded").then_some(()).ok_or(refusal)
    })
    .await;

    let held = json!({"name": "k", "token": lock["token"]});
    assert_eq!(post("renew", &held).await.0, StatusCode::OK);
    assert_eq!(post("release", &held).await.1["updated"], true);
}
