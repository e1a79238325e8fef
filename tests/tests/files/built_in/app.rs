//! SQLite behind a key URL, where each response to a write waits for its save.

use super::copies::STORE;
use crate::files::database::Engine;
use crate::files::key::Key;
use crate::files::site::FilesCluster;
use crate::files::visitor::{Visitor, assert_none_lost};
use holdfast_tests::harness::{KEY_DOMAIN, KeyUrl, LONG, Process, wait_until};
use holdfast_tests::hosts::HostClient;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

const TEMPLATE: &str = "app";
const ENGINE: Engine = Engine::SqliteWal;

pub struct App {
    proxy: Arc<Process>,
    address: SocketAddr,
    key: Key,
    pub visitor: Visitor,
}

impl App {
    /// Returns once a write is acknowledged. The cluster must have a public directory.
    pub async fn start(site: &mut FilesCluster, ttl_ms: Option<u64>) -> Self {
        let (mut proxy, address) = site.cluster.prepare_proxy();
        proxy.start();
        let mut key = ENGINE.key(&site.cluster);
        key.config["files"] = json!(true);
        key.config["key_domain"] = json!(KEY_DOMAIN);
        if let Some(ttl_ms) = ttl_ms {
            key.config["ttl_ms"] = json!(ttl_ms);
        }
        site.templates("put", TEMPLATE, &key, 0).await;
        Self::open(site, Arc::new(proxy), address, key).await
    }

    /// Starts another key of the same template, behind the same proxy.
    pub async fn sibling(&self, site: &FilesCluster, name: String) -> Self {
        let mut key = self.key.clone();
        key.name = name;
        Self::open(site, Arc::clone(&self.proxy), self.address, key).await
    }

    async fn open(site: &FilesCluster, proxy: Arc<Process>, address: SocketAddr, key: Key) -> Self {
        let http = &site.cluster.http;
        let connect = format!("{}/ctrl/connect", site.url());
        let url = wait_until("the key gets a URL", LONG, async || {
            let response = http.post(&connect, &KeyUrl::connect_body(&key.name, TEMPLATE)).await;
            response.success::<Value>().map(|_| KeyUrl::of(&response))
        })
        .await;
        let visitor = Visitor::new(HostClient::local(http.clone()), address, url);
        let app = Self { proxy, address, key, visitor };
        // A write might fail while the backend starts, and would count among the visitor's failures.
        app.visitor.read().await;
        app.visitor.write().await;
        app
    }

    /// Four clients get some writes acknowledged, and no write has failed so far.
    pub async fn write_without_failures(&self) {
        let writers = self.visitor.writers(4);
        self.visitor.wait_acks(20).await;
        writers.finish().await;
        assert_eq!(self.visitor.failures(), [""; 0]);
    }

    /// Checks that the store has every acknowledged write. No client may be writing.
    pub async fn assert_saved(&self, site: &FilesCluster) {
        let dir = site.unpack_head(STORE, &self.key).await.unwrap();
        self.assert_all_in(site, dir.path(), STORE).await;
    }

    /// Waits until one copy alone has them.
    pub async fn wait_saved_in(&self, site: &FilesCluster, index: usize) {
        let dir = site.wait_head_in(index, &self.key).await;
        self.assert_all_in(site, dir.path(), &site.copy_url(index)).await;
    }

    async fn assert_all_in(&self, site: &FilesCluster, dir: &Path, place: &str) {
        let rows = ENGINE.recover(&site.cluster, dir).await;
        assert_none_lost(&self.visitor.acks(), &rows, place);
    }
}

impl Drop for App {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("── log of the proxy:\n{}", self.proxy.log_tail());
        }
    }
}
