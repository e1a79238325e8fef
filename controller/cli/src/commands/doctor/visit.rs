//! Sends one request through each proxy to a test backend, and checks that the backend's write is saved.

use super::backend::BACKEND_ARGUMENT;
use super::{Diagnosis, Grade, millis, not_checked};
use crate::common::format::cause;
use crate::common::http;
use crate::machine::layout::PROXY_CA;
use futures::TryStreamExt;
use holdfast_api::http::{ConnectRequest, ConnectResponse};
use holdfast_api::key_url::host_name;
use holdfast_api::machine::MachineRole;
use holdfast_api::{ApiErrorKind, BackendStatus, TerminationKind};
use holdfast_client::{Client, ClientError, ClientTls};
use serde_json::json;
use std::error::Error;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::time::timeout;

const NAMESPACE: &str = "holdfast";
/// Lifetime limit of the test backend, so that it ends even if this command is interrupted.
const LIFETIME_SECONDS: u32 = 300;
const START_DEADLINE: Duration = Duration::from_secs(30);
/// Timeout of a request through a proxy. It exceeds the default of the proxy's `--save-timeout`, 30 s.
const VISIT_DEADLINE: Duration = Duration::from_secs(35);
const CONNECT_DEADLINE: Duration = Duration::from_secs(3);

/// Runs the end-to-end check. `ca` is the API's CA file; the proxies' CA is in the same directory.
pub(super) async fn run(client: &Client, ca: Option<&Path>) -> Vec<Diagnosis> {
    let name = format!("doctor-{}", nix::unistd::gethostname().unwrap_or_default().to_string_lossy());
    let (backend, lacks_files) = match start(client, &name).await {
        Ok(started) => started,
        Err(error) => return vec![not_checked("backend", error)],
    };
    let mut findings = vec![wait_until_ready(client, &backend).await];
    if findings.iter().all(|finding| finding.grade == Grade::Ok) {
        let visits = visit_proxies(client, &backend.url, ca).await;
        let has_written = visits.iter().any(|finding| finding.grade == Grade::Ok);
        findings.extend(visits);
        match lacks_files {
            Some(why) => findings.push(not_checked("save", why)),
            None if has_written => findings.push(check_save(client, &name).await),
            None => {}
        }
    }
    // Delete the test key, which needs an admin token. If that fails, kill the backend and leave the key,
    // which the next `holdfast doctor` on this machine reuses.
    if client.delete_key(&name, NAMESPACE).await.is_err() {
        let _ = client.terminate(&backend.backend_id, TerminationKind::Hard).await;
    }
    findings
}

/// Starts the test backend with saved files. If no drone accepts it, starts it without saved files, and also
/// returns the error of the first attempt.
async fn start(
    client: &Client,
    name: &str,
) -> Result<(ConnectResponse, Option<ClientError>), Box<dyn Error>> {
    let program = std::env::current_exe()?;
    let mut request: ConnectRequest = serde_json::from_value(json!({
        "key": {"name": name, "namespace": NAMESPACE},
        "wait_ms": 2_000,
        "spawn_config": {
            "executable": {"command": [program.to_string_lossy(), BACKEND_ARGUMENT]},
            "lifetime_limit_seconds": LIFETIME_SECONDS,
            "files": {},
        },
    }))?;
    let refusal = match client.connect_key(&request).await {
        Err(error) if error.kind() == Some(ApiErrorKind::NoDroneAvailable) => error,
        backend => return Ok((backend?, None)),
    };
    if let Some(config) = &mut request.spawn_config {
        config.files = None;
    }
    Ok((client.connect_key(&request).await?, Some(refusal)))
}

async fn wait_until_ready(client: &Client, backend: &ConnectResponse) -> Diagnosis {
    let drone = backend.drone.as_deref().unwrap_or_default();
    let began = Instant::now();
    let statuses = client.status_stream(&backend.backend_id).map_ok(|message| message.status);
    let mut settled = pin!(statuses.try_filter(|status| {
        std::future::ready(matches!(status, BackendStatus::Ready | BackendStatus::Terminated))
    }));
    if let Ok(Ok(Some(BackendStatus::Ready))) = timeout(START_DEADLINE, settled.try_next()).await {
        return Grade::Ok
            .of("backend", format!("ready on {drone} in {}", millis(began.elapsed().as_micros())));
    }
    let ended = client.get_backend(&backend.backend_id).await.ok().flatten();
    let ended = ended.filter(|ended| ended.status == BackendStatus::Terminated);
    let why = ended.as_ref().map_or_else(|| "it has not become ready in time".to_owned(), cause);
    if ["No such file", "Permission denied"].iter().any(|error| why.contains(error)) {
        return Grade::Warn.of(
            "backend",
            format!("not checked, since {drone} cannot run this program at the same path: {why}"),
        );
    }
    Grade::Fail.of("backend", format!("it has failed on {drone}: {why}"))
}

async fn visit_proxies(client: &Client, url: &str, ca: Option<&Path>) -> Vec<Diagnosis> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(0));
    let mut machines = client.list_machines().await.unwrap_or_default();
    machines.retain(|machine| machine.roles.contains(&MachineRole::Proxy));
    let mut proxies: Vec<_> =
        machines.into_iter().filter_map(|machine| machine.report?.proxy_address).collect();
    // With no proxy listed, try the host of `url`. That is a guess, so failing to reach it is only a warning.
    let if_unreachable = if proxies.is_empty() { Grade::Warn } else { Grade::Fail };
    if proxies.is_empty() {
        proxies.push(if host_name(host) == host { format!("{host}:443") } else { host.to_owned() });
    }
    let own_ca = ca.map(|ca| ca.with_file_name(PROXY_CA)).filter(|file| file.exists());
    let mut findings = Vec::new();
    for address in proxies {
        let began = Instant::now();
        let mut visited = visit(&address, scheme, host, path, own_ca.as_deref()).await;
        if own_ca.is_some() && visited.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData)
        {
            visited = visit(&address, scheme, host, path, None).await;
        }
        let took = millis(began.elapsed().as_micros());
        let (grade, says) = match visited {
            Ok(200) => (Grade::Ok, format!("{address} passes a write on in {took}")),
            Ok(status) => (Grade::Fail, format!("{address} responds with {status}; its log says why")),
            Err(error) => {
                let why = holdfast_tls::explain(&error).unwrap_or(error.to_string());
                (if_unreachable, format!("{address}: {why}"))
            }
        };
        findings.push(grade.of("proxy", says));
    }
    findings
}

async fn visit(address: &str, scheme: &str, host: &str, path: &str, ca: Option<&Path>) -> io::Result<u16> {
    let stream = timeout(CONNECT_DEADLINE, holdfast_resolver::connect(address)).await??;
    let request = async {
        if scheme == "http" {
            return http::status(stream, "POST", host, path).await;
        }
        let tls = ClientTls::new(ca, None).map_err(io::Error::other)?;
        http::status(tls.connect(&host_name(host), stream).await?, "POST", host, path).await
    };
    timeout(VISIT_DEADLINE, request).await?
}

async fn check_save(client: &Client, name: &str) -> Diagnosis {
    match client.files(name, NAMESPACE).await {
        Ok(files) if files.head.is_some_and(|save| save.bytes > 0) => {
            Grade::Ok.of("save", format!("the write is in {}", files.store))
        }
        Ok(files) => Grade::Fail.of(
            "save",
            files.problem.unwrap_or_else(|| "the write was acknowledged, but is not saved".to_owned()),
        ),
        Err(error) => not_checked("save", error),
    }
}
