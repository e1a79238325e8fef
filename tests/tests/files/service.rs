//! One key with files behind its key URL, with a cluster, a proxy and an S3 server of its own.

use super::database::Engine;
use super::key::{Key, SHORT_TTL_MS};
use super::site::{FilesCluster, holdfast, untar};
use super::visitor::{Visitor, assert_none_lost};
use crate::support::destroy_drone;
use holdfast_api::files::Save;
use holdfast_test_s3::S3;
use holdfast_tests::harness::{Cluster, ClusterBuilder, KEY_DOMAIN, KeyUrl, LONG, Process, wait_until};
use holdfast_tests::hosts::HostClient;
use serde_json::{Value, json};
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use tempfile::TempDir;

const TEMPLATE: &str = "app";

/// One controller and one drone.
pub fn plan() -> ClusterBuilder {
    Cluster::builder().controllers(1).public_dir()
}

/// A service that can still be changed, since neither its key nor its proxy runs.
pub struct Setup {
    pub site: FilesCluster,
    /// Its `files` have the defaults.
    pub key: Key,
    pub proxy: Process,
    address: SocketAddr,
    engine: Engine,
    s3: S3,
}

impl Setup {
    pub async fn new(plan: ClusterBuilder, engine: Engine) -> Self {
        let s3 = S3::start().await;
        let mut site = FilesCluster::start(plan.files_store(&s3.url(), &s3.variables())).await;
        let (proxy, address) = site.cluster.prepare_proxy();
        let key = engine.key(&site.cluster);
        Self { site, key, proxy, address, engine, s3 }.files(json!(true))
    }

    pub fn files(mut self, files: Value) -> Self {
        self.key.config["files"] = files;
        self
    }

    pub fn env(mut self, name: &str, value: impl ToString) -> Self {
        self.key.config["executable"]["env"][name] = json!(value.to_string());
        self
    }

    /// The backend changes its files all the time, also between requests.
    pub fn busy(self) -> Self {
        self.env("BUSY", 1)
    }

    pub fn short_ttl(mut self) -> Self {
        self.key.config["ttl_ms"] = json!(SHORT_TTL_MS);
        self
    }

    /// Waits until the key URL responds.
    pub async fn start(self) -> Service {
        let Self { site, mut key, mut proxy, address, engine, s3 } = self;
        proxy.start();
        key.config["key_domain"] = json!(KEY_DOMAIN);
        key.template = Some(TEMPLATE);
        site.templates("put", TEMPLATE, &key, 0).await;
        let (http, connect) = (&site.cluster.http, format!("{}/ctrl/connect", site.cluster.url(0)));
        let url = wait_until("the key gets a URL", LONG, async || {
            let answer = http.post(&connect, &KeyUrl::connect_body(&key.name, TEMPLATE)).await;
            answer.success::<Value>().map(|_| KeyUrl::of(&answer))
        })
        .await;
        let visitor = Visitor::new(HostClient::local(http.clone()), address, url);
        let service = Service { proxy, site, key, visitor, engine, s3 };
        service.visitor.read().await;
        service
    }
}

pub struct Service {
    proxy: Process,
    pub site: FilesCluster,
    pub key: Key,
    pub visitor: Visitor,
    pub engine: Engine,
    pub s3: S3,
}

impl Service {
    pub async fn deploy(&self) {
        self.site.templates("deploy", TEMPLATE, &self.key, 0).await;
    }

    /// The id of the backend that responds at the key URL.
    pub async fn backend(&self) -> String {
        self.visitor.read().await.env["SESSION_BACKEND_ID"].as_str().unwrap().to_owned()
    }

    /// The index of the drone that has the files.
    pub async fn home(&self) -> usize {
        let name = self.site.files(&self.key).await.drone.unwrap();
        self.site.cluster.drones.iter().position(|drone| drone.label == name).unwrap()
    }

    /// Waits until the last save is one of which this is true.
    pub async fn wait_head(&self, what: &str, is_it: impl Fn(&Save) -> bool) -> Save {
        wait_until(what, LONG, async || {
            let files = self.site.files(&self.key).await;
            files.head.filter(&is_it).ok_or_else(|| format!("{files:?}"))
        })
        .await
    }

    /// Exports a save, and unpacks it.
    pub async fn unpack(&self, save: &Save) -> TempDir {
        let archive = self.site.cluster.dir().join("save.tar");
        let (id, store, path) = (save.id.to_string(), self.s3.url(), archive.to_str().unwrap());
        let args = ["files", "export", &self.key.name, "--save", &id, "--files-store", &store, "-o", path];
        holdfast(
            &[&["--controller", &self.site.cluster.url(0)], &args[..]].concat(),
            &self.s3.variables(),
            0,
        )
        .await;
        let dir = untar(&archive).await;
        fs::remove_file(archive).unwrap();
        dir
    }

    /// The rows of a save, which must pass the program's integrity check.
    pub async fn rows_of(&self, save: &Save) -> Vec<u64> {
        self.engine.recover(&self.site.cluster, self.unpack(save).await.path()).await
    }

    /// Checks that the last save has all that was acknowledged, and returns it.
    pub async fn assert_saved(&self) -> Save {
        let acks = self.visitor.acks();
        let head = self.site.files(&self.key).await.head.expect("a save");
        assert_none_lost(&acks, &self.rows_of(&head).await, "the last save");
        head
    }

    /// Kills a drone with its guards and backends, and deletes its disk.
    pub async fn destroy(&mut self, index: usize) {
        // A machine without power closes no connection.
        if let Some(link) = self.site.cluster.links.get(index) {
            link.silence();
        }
        destroy_drone(&mut self.site.cluster.drones[index]).await;
    }

    /// Waits until the drone has one copy of the key's files set aside, and the cluster's status says so.
    pub async fn wait_set_aside(&self, index: usize) -> PathBuf {
        let drone = &self.site.cluster.drones[index].label;
        self.site.wait_reported(&format!("drone {drone} has set aside 1 unsaved copy")).await;
        self.site.copies(index, "unsaved", &self.key).pop().expect("a copy that is set aside")
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("── log of the proxy:\n{}", self.proxy.log_tail());
            if let Some(start) = self.site.cluster.journal.events().last() {
                eprintln!("── output of {}:\n{}", start.backend, self.site.cluster.output(&start.backend));
            }
        }
    }
}
