//! A cluster with access tokens, a proxy, the guide's web tier and two templates.

use crate::support::{destroy_drone, wait_proxy};
use holdfast_api::AccessRole;
use holdfast_api::access_tokens::CreateAccessToken;
use holdfast_api::files::FilesStores;
use holdfast_tests::harness::{Answer, Cluster, LONG, Process, command, wait_until};
use reqwest::Method;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Stdio};

const GUIDE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/embedding");
const APP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/embedding/app.py");
/// The key of the guide's web tier.
pub const BOARD: &str = "board-1";
/// Short, since a test waits for it, but long enough for a machine that also runs a browser.
const BOARD_TTL_MS: u64 = 8_000;

pub struct EmbeddingCluster {
    proxy: Process,
    web: Child,
    pub cluster: Cluster,
    pub proxy_address: SocketAddr,
    /// The web tier, at the origin that the templates allow.
    pub owner: String,
    /// The same server under a name that they do not allow.
    pub foreign: String,
    /// The web tier's `Authorization` header.
    bearer: String,
}

impl EmbeddingCluster {
    /// The template `board` runs the guide's backend, and `app` runs `app.py`.
    pub async fn start(drones: usize) -> Self {
        let mut cluster = Cluster::builder().controllers(1).drones(drones).files().tokens().start().await;
        let (mut proxy, proxy_address) = cluster.prepare_proxy();
        proxy.set_env("HOLDFAST_TOKEN", &cluster.create_token("proxy", AccessRole::Proxy, None).await);
        proxy.start();

        let web_address = cluster.free_addr();
        let [owner, foreign] =
            ["localhost", "evil.localhost"].map(|host| format!("http://{host}:{}", web_address.port()));
        let board = json!({
            "executable": {"command": ["python3", format!("{GUIDE}/backend.py")]},
            "files": true,
            "ttl_ms": BOARD_TTL_MS,
        });
        let app = json!({"executable": {"command": ["python3", "-B", APP], "env": {"PYTHONPATH": GUIDE}}});
        for (name, mut template) in [("board", board), ("app", app)] {
            template["key_domain"] = json!(format!("keys.localhost:{}", proxy_address.port()));
            template["allowed_origins"] = json!([owner]);
            let url = format!("{}/ctrl/templates/{name}", cluster.url(0));
            cluster
                .http
                .ask(Method::PUT, &url, &[], Some(template.to_string().into_bytes()))
                .await
                .ok::<Value>();
        }

        let mut request = CreateAccessToken::new("web", AccessRole::Connect);
        request.templates = Some(vec!["board".to_owned(), "app".to_owned()]);
        let secret = cluster.issue_token(&request).await.secret;
        let web = command(Path::new("python3"), None)
            .arg(format!("{GUIDE}/web.py"))
            .env("CONTROLLER", cluster.url(0))
            .env("HOLDFAST_TOKEN", &secret)
            .env("PORT", web_address.port().to_string())
            .env("no_proxy", "*")
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let site =
            Self { proxy, web, cluster, proxy_address, owner, foreign, bearer: format!("Bearer {secret}") };

        let http = &site.cluster.http;
        assert_eq!(http.get(&format!("http://{web_address}/")).await.status, 200);
        wait_proxy(&site.cluster, proxy_address).await;
        wait_until("the cluster owns its store", LONG, async || {
            let FilesStores { stores } =
                http.get(&format!("{}/ctrl/files/stores", site.cluster.url(0))).await.ok();
            if stores.iter().any(|store| store.epoch.is_some()) { Ok(()) } else { Err(stores) }
        })
        .await;
        site
    }

    /// Calls `/ctrl` with the web tier's token.
    pub async fn call(&self, path: &str, body: Value) -> Answer {
        let url = format!("{}/ctrl/{path}", self.cluster.url(0));
        let answer = self.cluster.http.post_with(&url, &body, &[("authorization", &self.bearer)]).await;
        assert!(answer.status.is_success(), "{path}: {answer:?}");
        answer
    }

    /// A key URL of the template `app`.
    pub async fn url(&self, key: &str, user: &str) -> String {
        self.url_for(key, user, 3_600_000).await
    }

    pub async fn url_for(&self, key: &str, user: &str, ttl_ms: u64) -> String {
        let body = json!({"name": key, "template": "app", "user": user, "ttl_ms": ttl_ms});
        self.call("key/url", body).await.json()["key_url"].as_str().unwrap().to_owned()
    }

    /// Kills the drone that runs a key, with its guards and backends, and deletes its disk.
    pub async fn destroy_machine_of(&mut self, key: &str) {
        let held = self.cluster.key(key).await.expect("a held key");
        destroy_drone(self.cluster.drones.iter_mut().find(|drone| drone.label == held.drone).unwrap()).await;
    }
}

impl Drop for EmbeddingCluster {
    fn drop(&mut self) {
        // Both fail only if it has ended.
        let _ = (self.web.kill(), self.web.wait());
        if std::thread::panicking() {
            eprintln!("── log of the proxy:\n{}", self.proxy.log_tail());
        }
    }
}
