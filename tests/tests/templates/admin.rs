//! What the scenarios ask of a cluster, whether it runs on this host or on hosts of its own.

use futures::future::join_all;
use holdfast_api::BackendStatus;
use holdfast_api::http::{KeyInfo, KeyPage};
use holdfast_api::templates::KeptKeyPage;
use holdfast_tests::harness::{
    Answer, Cluster, KEY_DOMAIN, KeyUrl, LONG, Process, Responder, TestBackend, wait_until,
};
use holdfast_tests::hosts::HostClient;
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The name of each scenario's template.
pub const TEMPLATE: &str = "app";
/// Keys that are kept at once while a scenario is set up. All drones share this machine's cores.
const KEPT_AT_ONCE: usize = 50;

/// A client of all controllers and proxies.
pub struct Admin {
    http: HostClient,
    controllers: Vec<String>,
    proxies: Vec<(Process, SocketAddr)>,
}

impl Admin {
    /// Waits until the proxies are ready.
    pub async fn new(
        http: HostClient,
        controllers: Vec<String>,
        proxies: Vec<(Process, SocketAddr)>,
    ) -> Self {
        for (_, address) in &proxies {
            wait_until("a proxy is ready", LONG, async || {
                match http.get(&format!("http://{address}/ready")).await {
                    Ok(answer) if answer.status.is_success() => Ok(()),
                    other => Err(other),
                }
            })
            .await;
        }
        Self { http, controllers, proxies }
    }

    pub async fn with_two_proxies(cluster: &mut Cluster) -> Self {
        let proxies = vec![cluster.start_proxy(), cluster.start_proxy()];
        Self::new(HostClient::local(cluster.http.clone()), cluster.urls(), proxies).await
    }

    /// Tries the controllers in turn until one carries the request out.
    async fn send(&self, method: Method, path: &str, body: Option<Value>) -> Answer {
        let mut controllers = self.controllers.iter().cycle();
        wait_until(&format!("{method} {path}"), LONG, async || {
            let url = format!("{}{path}", controllers.next().unwrap());
            let answer = self.http.send(method.clone(), &url, body.clone()).await?;
            assert!(!answer.status.is_client_error(), "{method} {path}: {answer:?}");
            if answer.status.is_success() { Ok(answer) } else { Err(answer.text) }
        })
        .await
    }

    pub async fn post(&self, path: &str, body: Value) -> Answer {
        self.send(Method::POST, path, Some(body)).await
    }

    /// Stores the next version of the template: these fields, and the backend.
    pub async fn put(&self, backend: &TestBackend, mut fields: Value) {
        fields["executable"] = backend.spawn_config("").executable;
        fields["key_domain"] = json!(KEY_DOMAIN);
        self.send(Method::PUT, &format!("/ctrl/templates/{TEMPLATE}"), Some(fields)).await;
    }

    /// Connects, which starts the key if it is free.
    pub async fn key_url(&self, key: &str) -> KeyUrl {
        KeyUrl::of(&self.post("/ctrl/connect", KeyUrl::connect_body(key, TEMPLATE)).await)
    }

    /// Keeps up to 1,000 keys, and waits until they are ready.
    pub async fn keep(&self, count: usize) {
        let bodies: Vec<_> =
            (0..count).map(|number| json!({"name": format!("k{number:03}"), "template": TEMPLATE})).collect();
        for bodies in bodies.chunks(KEPT_AT_ONCE) {
            join_all(bodies.iter().map(|body| self.post("/ctrl/key/keep", body.clone()))).await;
            self.wait_kept_ready().await;
        }
    }

    pub async fn wait_kept_ready(&self) {
        wait_until("all kept keys are ready", LONG, async || {
            let page: KeptKeyPage = self.send(Method::GET, "/ctrl/keys/kept?limit=1000", None).await.read();
            assert_eq!(page.next_cursor, None);
            let mut keys = page.keys.into_iter();
            let late = keys.find(|key| {
                key.backend.as_ref().is_none_or(|backend| backend.status != BackendStatus::Ready)
            });
            late.map_or(Ok(()), |key| Err(format!("{key:?}")))
        })
        .await;
    }

    /// The held keys, by name.
    pub async fn keys(&self) -> BTreeMap<String, KeyInfo> {
        let page: KeyPage = self.send(Method::GET, "/ctrl/keys?limit=1000", None).await.read();
        page.keys.into_iter().map(|key| (key.name.clone(), key)).collect()
    }

    pub async fn wait_free(&self, key: &str) {
        wait_until(&format!("{key} is free"), LONG, async || {
            self.keys().await.remove(key).map_or(Ok(()), Err)
        })
        .await;
    }

    /// Sends one request, through the proxy whose turn it is.
    pub async fn request(
        &self,
        url: &KeyUrl,
        turn: usize,
        method: Method,
        path: &str,
    ) -> Result<Answer, String> {
        self.http.open(url, self.proxies[turn % self.proxies.len()].1, method, path).await
    }

    /// As [`Self::request`], and a backend of the key must respond.
    pub async fn open(&self, url: &KeyUrl, method: Method, path: &str) -> Responder {
        let responder = Responder::of(self.request(url, 0, method, path).await);
        let responder = responder.unwrap_or_else(|error| panic!("{path} of {}: {error}", url.key));
        assert_eq!(responder.key, url.key);
        responder
    }

    /// Checks that each key responds with that version, and returns their fencing tokens.
    pub async fn assert_version(&self, urls: &[KeyUrl], version: &str) -> Vec<u64> {
        let responders = join_all(urls.iter().map(|url| self.open(url, Method::GET, "/"))).await;
        assert!(
            responders.iter().all(|responder| responder.version == version),
            "not {version}: {responders:?}"
        );
        responders.iter().map(|responder| responder.token).collect()
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        // The proxies of a cluster share one log.
        if let Some((proxy, _)) = self.proxies.first().filter(|_| std::thread::panicking()) {
            eprint!("{}", proxy.log_tail());
        }
    }
}
