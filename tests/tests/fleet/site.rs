//! A cluster with a proxy and one template, whose keys are woken by their URLs.

use crate::cli::holdfast_command;
use crate::support::wait_proxy;
use holdfast_api::BackendStatus;
use holdfast_tests::harness::{Answer, Cluster, KEY_DOMAIN, KeyUrl, LONG, Process, wait_slowly, wait_until};
use holdfast_tests::hosts::HostClient;
use reqwest::Method;
use serde_json::{Value, json};
use std::net::SocketAddr;

pub const TEMPLATE: &str = "app";

pub struct FleetCluster {
    proxy: (Process, SocketAddr),
    pub cluster: Cluster,
}

impl FleetCluster {
    pub async fn new(mut cluster: Cluster) -> Self {
        let proxy = cluster.start_proxy();
        wait_proxy(&cluster, proxy.1).await;
        Self { proxy, cluster }
    }

    /// Stops a drone that has no backends, and starts a new one with these changes in its place.
    pub async fn replace_drone(&mut self, index: usize, name: &str, change: impl FnOnce(&mut Process)) {
        let data_dir = self.cluster.dir().join(name);
        let drone = &mut self.cluster.drones[index];
        drone.terminate().await;
        name.clone_into(&mut drone.label);
        drone.set_flag("--name", name);
        drone.set_flag("--data-dir", data_dir.to_str().unwrap());
        change(drone);
        drone.start();
        self.cluster.wait_drone(index).await;
    }

    /// Repeats a request until the controller carries it out.
    pub async fn send(&self, method: Method, path: &str, body: Option<Value>) -> Answer {
        let (url, body) = (self.cluster.url(0) + path, body.map(|body| body.to_string().into_bytes()));
        wait_until(&format!("{method} {path}"), LONG, async || {
            let answer = self.cluster.http.ask(method.clone(), &url, &[], body.clone()).await;
            assert!(!answer.status.is_client_error(), "{method} {path}: {answer:?}");
            if answer.status.is_success() { Ok(answer) } else { Err(answer) }
        })
        .await
    }

    pub async fn put(&self, mut template: Value) {
        template["key_domain"] = json!(KEY_DOMAIN);
        self.send(Method::PUT, &format!("/ctrl/templates/{TEMPLATE}"), Some(template)).await;
    }

    /// Starts a key, and returns its URL and its backend once that is ready or has ended.
    pub async fn start(&self, key: &str) -> (KeyUrl, String) {
        let connected =
            self.send(Method::POST, "/ctrl/connect", Some(KeyUrl::connect_body(key, TEMPLATE))).await;
        let backend = connected.json()["backend_id"].as_str().unwrap().to_owned();
        self.cluster.wait_status(&backend, BackendStatus::Ready).await;
        (KeyUrl::of(&connected), backend)
    }

    pub async fn terminate(&self, backend: &str) {
        self.send(Method::POST, &format!("/ctrl/b/{backend}/hard-terminate"), Some(json!({}))).await;
        self.cluster.wait_status(backend, BackendStatus::Terminated).await;
    }

    /// The URL of a key that has run, and is free now.
    pub async fn sleeping(&self, key: &str) -> KeyUrl {
        let (url, backend) = self.start(key).await;
        self.terminate(&backend).await;
        url
    }

    pub async fn request(&self, url: &KeyUrl, method: Method, path: &str) -> Result<Answer, String> {
        HostClient::local(self.cluster.http.clone()).open(url, self.proxy.1, method, path).await
    }

    /// Repeats a `holdfast` command until its standard output is as expected.
    pub async fn wait_printed(&self, line: &str, is_expected: impl Fn(&str) -> bool) {
        wait_slowly(line, LONG, async || {
            let mut command = holdfast_command();
            command.arg("--controller").arg(self.cluster.url(0)).args(line.split_whitespace());
            let output = command.output().await.unwrap();
            if is_expected(&String::from_utf8_lossy(&output.stdout)) { Ok(()) } else { Err(output) }
        })
        .await;
    }

    /// How many backends were ever started that have this value at this JSON pointer.
    pub async fn starts(&self, pointer: &str, value: &str) -> usize {
        let page = self.send(Method::GET, "/ctrl/backends?limit=1000", None).await.json();
        assert!(page["next_cursor"].is_null());
        let backends = page["backends"].as_array().unwrap();
        backends.iter().filter(|backend| backend.pointer(pointer).unwrap() == value).count()
    }
}
