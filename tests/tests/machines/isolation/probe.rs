//! Finds out what a backend or a machine reaches, with `probe.py`.

use crate::machines::curl;
use crate::machines::site::{Machine, PROXY_PORT, run};
use holdfast_api::http::ConnectRequest;
use holdfast_api::{BackendStatus, TerminationKind};
use holdfast_client::Client;
use holdfast_tests::harness::{LONG, wait_slowly, wait_until};
use serde_json::{Value, json};
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Every user can run it, which may not be true of the one in the `PATH`.
pub const PYTHON: &str = "/usr/bin/python3";
pub const DNS: &str = "dns=www.example.test";

pub fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/machines/isolation").join(name)
}

/// A target of `probe.py`.
pub fn target(kind: &str, ip: impl Display, port: u16) -> String {
    format!("{kind}={}", SocketAddr::new(ip.to_string().parse().unwrap(), port))
}

pub fn tcp(ip: impl Display, port: u16) -> String {
    target("tcp", ip, port)
}

/// A place from which connections are tried.
pub trait Probe {
    fn name(&self) -> &str;

    /// The command that prints the report.
    fn probe(&self, targets: &[String]) -> Command;

    /// Those of the targets that it reaches in one attempt.
    async fn reached(&self, targets: &[String]) -> Vec<String> {
        let what = format!("{} reports", self.name());
        let report = wait_slowly(&what, LONG, async || run(&mut self.probe(targets))).await;
        let report: serde_json::Map<String, Value> = serde_json::from_str(&report).unwrap();
        targets.iter().filter(|target| !report[*target].is_null()).cloned().collect()
    }

    async fn assert_reaches(&self, targets: &[String]) {
        let mut missing = targets.to_vec();
        wait_slowly(&format!("{} reaches its targets", self.name()), LONG, async || {
            let reached = self.reached(&missing).await;
            missing.retain(|target| !reached.contains(target));
            if missing.is_empty() { Ok(()) } else { Err(missing.clone()) }
        })
        .await;
    }

    /// `control` must reach all the targets, which shows that they are there.
    async fn assert_blocked(&self, targets: &[String], control: &impl Probe) {
        control.assert_reaches(targets).await;
        let reached = self.reached(targets).await;
        assert!(reached.is_empty(), "{} reaches {reached:?}", self.name());
    }

    /// For a rule that is still on its way to the drone.
    async fn wait_until_blocked(&self, targets: &[String], control: &impl Probe) {
        control.assert_reaches(targets).await;
        wait_slowly(&format!("{} is blocked", self.name()), LONG, async || {
            let reached = self.reached(targets).await;
            if reached.is_empty() { Ok(()) } else { Err(reached) }
        })
        .await;
    }
}

impl Probe for Machine {
    fn name(&self) -> &str {
        &self.name
    }

    fn probe(&self, targets: &[String]) -> Command {
        let mut python = self.program(PYTHON);
        python.arg(script("probe.py")).args(targets);
        python
    }
}

/// A backend that runs `probe.py`. The test reaches it through a proxy.
#[derive(Clone)]
pub struct ProbeBackend {
    pub key: String,
    pub id: String,
    /// Where proxies connect to it.
    pub address: SocketAddr,
    pub proxy: SocketAddr,
    url: String,
    ca: PathBuf,
    client: Client,
}

impl ProbeBackend {
    /// Starts one through the cluster's `first` machine, with these further fields in its template.
    pub async fn start(first: &Machine, pool: &str, key: &str, mut template: Value) -> Self {
        let source = std::fs::read_to_string(script("probe.py")).unwrap();
        template["executable"] = json!({"command": [PYTHON, "-c", source]});
        template["pool"] = json!(pool);
        let client = first.client();
        client.put_template(key, &template).await.unwrap();
        let request: ConnectRequest =
            serde_json::from_value(json!({"key": {"name": key}, "template": key})).unwrap();
        let connected = wait_slowly(key, LONG, async || client.connect_key(&request).await).await;
        let info = wait_until(&format!("{key} is ready"), LONG, async || {
            match client.get_backend(&connected.backend_id).await {
                Ok(Some(info)) if info.status >= BackendStatus::Ready => Ok(info),
                other => Err(other),
            }
        })
        .await;
        assert_eq!(info.status, BackendStatus::Ready, "{info:?}");
        Self {
            key: key.to_owned(),
            id: connected.backend_id,
            address: info.address.unwrap(),
            proxy: first.at(PROXY_PORT),
            url: connected.url,
            ca: first.file("proxy-ca.pem"),
            client,
        }
    }

    pub fn request(&self, path: &str) -> Command {
        let mut request = curl(self.proxy, &self.ca, &format!("{}{path}", self.url), &[]);
        request.arg("--globoff");
        request
    }

    pub async fn get(&self, path: &str) -> Value {
        let what = format!("{} responds through {}", self.key, self.proxy);
        serde_json::from_str(&wait_slowly(&what, LONG, async || run(&mut self.request(path))).await).unwrap()
    }

    /// Its port on its drone's address, as a target.
    pub fn port(&self) -> String {
        format!("tcp={}", self.address)
    }

    /// The address at which requests arrive, as the backend sees it.
    pub async fn inner_address(&self) -> SocketAddr {
        self.get("").await["local"].as_str().unwrap().parse().unwrap()
    }

    pub async fn inner_port(&self) -> String {
        format!("tcp={}", self.inner_address().await)
    }

    pub async fn status(&self) -> BackendStatus {
        self.client.get_backend(&self.id).await.unwrap().unwrap().status
    }

    pub async fn wait_until_terminated(&self) {
        wait_slowly(&format!("{} terminates", self.key), LONG, async || match self.status().await {
            BackendStatus::Terminated => Ok(()),
            other => Err(other),
        })
        .await;
    }

    pub async fn terminate(&self) {
        self.client.terminate(&self.id, TerminationKind::Soft).await.unwrap();
        self.wait_until_terminated().await;
    }
}

impl Probe for ProbeBackend {
    fn name(&self) -> &str {
        &self.key
    }

    fn probe(&self, targets: &[String]) -> Command {
        self.request(&format!("reach/{}", targets.join(",")))
    }
}
