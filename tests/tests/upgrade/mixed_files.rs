//! A key with files keeps its acknowledged writes while it moves between the last release's programs and today's.

use super::released;
use super::rolling::{LEASE, reload_drone, replace};
use crate::files::key::Key;
use crate::files::site::{FilesCluster, export, rows_in};
use crate::files::visitor::{Visitor, assert_none_lost};
use holdfast_tests::harness::{
    Cluster, ClusterBuilder, KEY_DOMAIN, KeyUrl, LONG, Process, binary, wait_until,
};
use holdfast_tests::hosts::HostClient;
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;

/// Finds a program of one version by its name.
type Version = fn(&str) -> PathBuf;

const OLD: Version = released;
const NEW: Version = binary;

struct Service {
    proxy: Process,
    site: FilesCluster,
    key: Key,
    visitor: Visitor,
}

impl Service {
    /// The plan's controllers, two drones and a proxy, all of the old version.
    async fn start(plan: ClusterBuilder) -> Self {
        let mut cluster = plan.waiting().drones(2).start().await;
        let dir = cluster.dir();
        let controllers = cluster.controllers.iter_mut().map(|process| (process, "holdfast-controller"));
        let drones = cluster.drones.iter_mut().map(|process| (process, "holdfast-drone"));
        for (process, program) in controllers.chain(drones) {
            process.kill9();
            // A drone may not have created its directory yet.
            let _ = fs::remove_dir_all(dir.join(&process.label));
            let _ = fs::remove_dir_all(dir.join(format!("{}-files", process.label)));
            process.set_program(&OLD(program));
            process.start();
        }
        cluster.form_again(LEASE).await;
        for index in 0..2 {
            cluster.wait_drone(index).await;
        }
        let (mut proxy, address) = cluster.prepare_proxy();
        proxy.set_program(&OLD("holdfast-proxy"));
        proxy.start();

        let mut key = Key::plain(&cluster, "ledger");
        key.config["executable"]["env"]["ROW_BYTES"] = json!("100");
        key.config["files"] = json!(true);
        key.config["key_domain"] = json!(KEY_DOMAIN);
        cluster.client().put_template("app", &key.spawn_config()).await.unwrap();
        let connect = format!("{}/ctrl/connect", cluster.url(0));
        let url = wait_until("the key gets a URL", LONG, async || {
            let answer = cluster.http.post(&connect, &KeyUrl::connect_body(&key.name, "app")).await;
            answer.success::<Value>().map(|_| KeyUrl::of(&answer))
        })
        .await;
        let visitor = Visitor::new(HostClient::local(cluster.http.clone()), address, url);
        Self { proxy, site: FilesCluster { cluster }, key, visitor }
    }

    /// Waits for more writes, and looks for all that were acknowledged in the backend and in the store.
    async fn check(&self) {
        self.visitor.wait_acks(5).await;
        self.visitor.read_all().await;
        let acks = self.visitor.acks();
        let files = self.site.files(&self.key).await;
        let saved = match files.store.as_str() {
            "cluster://" => rows_in(self.site.wait_head_in(0, &self.key).await.path()),
            store => export(&self.key, store, &[], &self.site.cluster.dir().join("save.tar")).await,
        };
        assert_none_lost(&acks, &saved, "the last save");
        assert_eq!(files.loss, None);
    }

    async fn move_to(&self, drone: usize) {
        self.site.steer(drone).await;
        self.site.end(&self.site.cluster.key(&self.key.name).await.expect("held").backend).await;
        self.check().await;
        let home = self.site.files(&self.key).await.drone;
        assert_eq!(home.as_ref(), Some(&self.site.cluster.drones[drone].label));
    }

    async fn replace_drone(&mut self, drone: usize, version: Version) {
        reload_drone(&mut self.site.cluster, drone, &version("holdfast-drone")).await;
        self.check().await;
    }

    async fn replace_proxy(&mut self, version: Version) {
        self.proxy.kill9();
        self.proxy.set_program(&version("holdfast-proxy"));
        self.proxy.start();
        self.check().await;
    }

    /// Begins and ends with the key on `dr-0`, and with all drones and the proxy of the old version. Each
    /// version of the drone adopts the other's backend and downloads the other's save, and serves the key
    /// behind each version of the proxy.
    async fn mix(&mut self) {
        self.replace_drone(0, NEW).await;
        self.replace_proxy(NEW).await;
        self.move_to(1).await;
        self.move_to(0).await;
        self.replace_drone(0, OLD).await;
        self.replace_proxy(OLD).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released programs: make test-upgrade"]
async fn no_write_to_a_shared_store_is_lost_between_the_last_release_and_today() {
    let mut service = Service::start(Cluster::builder().controllers(1).files()).await;
    service.visitor.write().await;
    let writers = service.visitor.writers(2);
    service.move_to(0).await;
    for controller in [NEW, OLD] {
        service.mix().await;
        replace(&mut service.site.cluster, 0, &controller("holdfast-controller")).await;
        service.check().await;
    }
    writers.finish().await;
    service.visitor.read_all().await;
    service.site.cluster.journal.assert_no_overlap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released programs: make test-upgrade"]
async fn no_write_to_the_built_in_store_is_lost_between_the_last_release_and_today() {
    let mut service = Service::start(Cluster::builder().built_in_files()).await;
    service.visitor.write().await;
    let writers = service.visitor.writers(2);
    service.move_to(0).await;
    for version in [NEW, OLD] {
        for index in 0..3 {
            replace(&mut service.site.cluster, index, &version("holdfast-controller")).await;
            service.check().await;
            // Each version leads the other, and keeps a copy for it.
            if index == 0 {
                service.site.cluster.make_leader(index).await;
                service.mix().await;
            }
        }
    }
    writers.finish().await;
    service.visitor.read_all().await;
    service.site.wait_copies(3).await;
    service.site.cluster.journal.assert_no_overlap();
}

/// Deploys a template with code, and returns a key whose backend starts only if it sees that code.
async fn deploy_code(site: &FilesCluster) -> Key {
    let mut key = Key::plain(&site.cluster, "coded");
    key.template = Some("coded");
    key.script = r#"test -f "$HOLDFAST_CODE_DIR/template.json""#.to_owned();
    let upload = format!("{}/ctrl/templates/coded/code/upload", site.url());
    wait_until("a drone's record says that it mounts code", LONG, async || {
        site.cluster.http.post(&upload, &key.spawn_config()).await.success::<Value>()
    })
    .await;
    let code = tempfile::tempdir().unwrap();
    let file = code.path().join("template.json");
    fs::write(&file, key.spawn_config().to_string()).unwrap();
    let [file, dir] = [file.as_path(), code.path()].map(|path| path.to_str().unwrap());
    site.holdfast(&["templates", "deploy", "coded", file, "--code", dir], 0).await;
    key
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released programs: make test-upgrade"]
async fn a_key_with_code_moves_between_the_last_release_and_today() {
    let mut service = Service::start(Cluster::builder().controllers(1).files()).await;
    let site = &mut service.site;
    let mut key = deploy_code(site).await;
    reload_drone(&mut site.cluster, 0, &NEW("holdfast-drone")).await;
    site.visit(0, &mut key).await;
    replace(&mut site.cluster, 0, &NEW("holdfast-controller")).await;
    site.visit(1, &mut key).await;
    site.visit(0, &mut key).await;
}
