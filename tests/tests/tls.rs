//! Real processes that connect by TLS alone, and clusters that turn it on while they run.

use crate::support::{KillOnDrop, wait_proxy};
use holdfast_api::http::ConnectResponse;
use holdfast_api::{AccessRole, BackendStatus};
use holdfast_tests::harness::{
    Certificates, Cluster, EventKind, LONG, Process, binary, command, target_tmp, wait_until,
};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// An access token that no controller of the test asks for, and that no log may hold.
const TOKEN: &str = "a-token-that-no-log-may-hold";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_programs_use_tls_through_the_death_of_the_leader() {
    let mut cluster = Cluster::builder()
        .tls()
        .drone_env("HOLDFAST_TOKEN", TOKEN)
        .drone_env("HOLDFAST_LOG", "trace")
        .start()
        .await;
    let certificates = cluster.certificates.clone().unwrap();
    let urls = cluster.urls().join(",").replace("https://", &format!("https://{TOKEN}@"));
    let proxy_log = tempfile::NamedTempFile::new_in(target_tmp()).unwrap();
    let address = cluster.free_addr();
    let proxy = command(&binary("holdfast-proxy"), None)
        .args(["--log", "trace", "--cluster", &cluster.name, "--listen", &address.to_string()])
        .arg("--ca")
        .arg(certificates.ca())
        .env("HOLDFAST_CONTROLLER", &urls)
        .stdout(Stdio::null())
        .stderr(proxy_log.reopen().unwrap())
        .spawn();
    let _proxy = KillOnDrop(proxy.unwrap());
    wait_proxy(&cluster, address).await;

    // Certificates are replaced under load: no request fails, no socket breaks.
    let client = cluster.client();
    let connected = client.connect_key(&cluster.backend().request("k")).await.unwrap();
    cluster.assert_ready(&connected.backend_id).await;
    let stop = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn({
        let (http, url, stop) = (cluster.http.clone(), cluster.url(0), stop.clone());
        async move {
            let mut count = 0_u32;
            while !stop.load(Ordering::Relaxed) {
                let answer = http.send(reqwest::Method::GET, &format!("{url}/ctrl/keys"), &[], None).await;
                assert!(answer.unwrap().status.is_success());
                count += 1;
            }
            count
        }
    });
    certificates.replace();
    cluster.controllers[0].signal(Signal::SIGHUP);
    for controller in &cluster.controllers {
        // One gets a signal, the others notice it by themselves.
        controller.wait_log(0, "certificates were read again", LONG).await;
    }
    stop.store(true, Ordering::Relaxed);
    assert!(load.await.unwrap() > 0);
    assert!(!cluster.drones[0].log().contains("session lost"), "{}", cluster.drones[0].log());

    let old = cluster.leader().await;
    cluster.controllers[old].kill9();
    let again = client.connect_key(&cluster.backend().request("k")).await.unwrap();
    assert_eq!((again.backend_id, again.spawned), (connected.backend_id, false));
    let next = client.connect_key(&cluster.backend().request("next")).await.unwrap();
    cluster.assert_ready(&next.backend_id).await;
    wait_proxy(&cluster, address).await;
    let listed = command(&binary("holdfast"), None)
        .args(["keys", "list", "--json", "--ca"])
        .arg(certificates.ca())
        .env("HOLDFAST_CONTROLLER", &urls)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&listed.stdout);
    assert!(listed.status.success() && text.contains("\"next\""), "{text} {listed:?}");
    assert_eq!(client.backend_status(&next.backend_id).await.unwrap().status, BackendStatus::Ready);

    // Without the CA no one is believed, and no token is sent.
    let stranger = command(&binary("holdfast"), None)
        .args(["keys", "list"])
        .env("HOLDFAST_CONTROLLER", &urls)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&stranger.stderr);
    assert!(stranger.status.code() == Some(3) && said.contains("not issued by a trusted CA"), "{said}");
    assert!(said.contains("; name the cluster's CA with --ca or HOLDFAST_CA"), "{said}");
    assert!(said.contains(&format!("{}: Connection refused", cluster.url(old))), "{said}");
    let proxy_log = std::fs::read_to_string(proxy_log.path()).unwrap();
    assert!(proxy_log.contains("connected"), "{proxy_log}");
    for log in [&proxy_log, &cluster.drones[0].log(), &*said, &*text] {
        assert!(!log.contains(TOKEN), "a token was written down");
    }
}

#[tokio::test]
async fn with_a_client_ca_only_its_certificates_reach_ctrl_and_all_reach_pub() {
    let mut cluster = Cluster::builder().controllers(1).drones(0).tls().start().await;
    let (own, public) = (cluster.certificates.clone().unwrap(), cluster.free_addr());
    let of_clients = Certificates::make(cluster.dir().join("clients"));
    cluster.controllers[0].kill9();
    cluster.controllers[0].set_flag("--client-ca", of_clients.ca().to_str().unwrap());
    cluster.controllers[0].set_flag("--pub-listen", &public.to_string());
    cluster.restart_controller(0);
    let health = format!("https://{public}/pub/health");
    wait_until("/pub is served", LONG, async || {
        cluster.http.raw.get(&health).send().await?.error_for_status()
    })
    .await;
    let plain = cluster.http.get(&cluster.url(0).replace("https", "http")).await;
    assert!(plain.status == 503 && plain.text.contains("https://"), "{plain:?}");
    for (shown, exit_code, timeout) in [(Some(&of_clients), 0, "30s"), (Some(&own), 3, "1s"), (None, 3, "1s")]
    {
        let mut list = command(&binary("holdfast"), None);
        list.args(["keys", "list", "--timeout", timeout, "--controller", &cluster.url(0), "--ca"])
            .arg(own.ca());
        if let Some(shown) = shown {
            let file = |name| shown.ca().with_file_name(name);
            let both = ["127.0.0.1.pem", "127.0.0.1-key.pem"].map(|name| std::fs::read(file(name)).unwrap());
            std::fs::write(file("client.pem"), both.concat()).unwrap();
            list.arg("--client-cert").arg(file("client.pem"));
        }
        let listed = list.output().unwrap();
        assert_eq!(listed.status.code(), Some(exit_code), "{shown:?}: {listed:?}");
    }
}

/// What the backend of [`Migration`] writes at its start.
const OUTPUT: &str = "written before TLS";

/// A cluster with access tokens and a backend, in which TLS is turned on as `docs/operating/access.md` says.
/// Its drone, its proxy and the command line have `--ca`, and keep their `http://` URLs.
struct Migration {
    proxy: Process,
    cluster: Cluster,
    certificates: Certificates,
    proxy_address: SocketAddr,
    backend: ConnectResponse,
}

impl Migration {
    async fn start(controllers: usize) -> Self {
        let mut cluster = Cluster::builder().controllers(controllers).tokens().start().await;
        let request = cluster.backend().env("OUTPUT", OUTPUT).request("k");
        let backend = cluster.client().connect_key(&request).await.unwrap();
        cluster.assert_ready(&backend.backend_id).await;

        let certificates = Certificates::make(cluster.dir().join("certs"));
        let ca = certificates.ca().display().to_string();
        // The test's own requests go to controllers with and without TLS.
        let bearer = format!("Bearer {}", cluster.token.as_ref().unwrap());
        let mut headers = reqwest::header::HeaderMap::new();
        headers.insert(reqwest::header::AUTHORIZATION, bearer.parse().unwrap());
        let http = holdfast_test_support::http::builder().pool_max_idle_per_host(0).default_headers(headers);
        cluster.http.raw = http.tls_backend_preconfigured(certificates.client().config()).build().unwrap();

        let drone = &mut cluster.drones[0];
        drone.signal(Signal::SIGHUP);
        drone.wait(LONG).await;
        let logged = drone.log().len();
        drone.set_flag("--ca", &ca);
        drone.start();
        drone.wait_log(logged, " connected", LONG).await;

        let (mut proxy, proxy_address) = cluster.prepare_proxy();
        proxy.set_env("HOLDFAST_TOKEN", &cluster.create_token("proxy", AccessRole::Proxy, None).await);
        proxy.set_flag("--ca", &ca);
        proxy.start();
        proxy.wait_log(0, " connected", LONG).await;
        Self { proxy, cluster, certificates, proxy_address, backend }
    }

    fn https(&self, index: usize) -> String {
        self.cluster.url(index).replace("http://", "https://")
    }

    /// Restarts a controller with those flags for TLS whose names begin with `prefix`.
    async fn restart(&mut self, index: usize, prefix: &str) {
        let controller = &mut self.cluster.controllers[index];
        controller.terminate().await;
        for (flag, value) in self.certificates.controller_flags() {
            if flag.starts_with(prefix) {
                controller.set_flag(&flag, &value);
            }
        }
        controller.start();
    }

    async fn wait_ready(&self, url: &str) {
        let ready = format!("{url}/ctrl/ready");
        wait_until(&ready, LONG, async || self.cluster.http.raw.get(&ready).send().await?.error_for_status())
            .await;
    }

    async fn turn_on_api_tls(&mut self, index: usize) {
        let url = self.https(index);
        self.cluster.controllers[index].set_flag("--advertise-url", &url);
        self.restart(index, "--tls").await;
        self.wait_ready(&url).await;
    }

    /// Runs the command line, which must succeed, and returns its output.
    fn holdfast(&self, urls: &str, args: &[&str]) -> String {
        let output = command(&binary("holdfast"), None)
            .args(args)
            .env("HOLDFAST_CONTROLLER", urls)
            .env("HOLDFAST_CA", self.certificates.ca())
            .env("HOLDFAST_TOKEN", self.cluster.token.as_ref().unwrap())
            .output()
            .unwrap();
        assert!(output.status.success(), "{args:?} at {urls}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// The output needs the drone's session. A new connection token needs the proxy's, which has no route for it yet.
    async fn assert_everything_works(&self) {
        let urls = self.cluster.urls().join(",");
        let output = self.holdfast(&urls, &["backends", "logs", &self.backend.backend_id]);
        assert!(output.contains(OUTPUT), "{output}");

        let backup = self.cluster.dir().join("backup");
        let saved = self.holdfast(&urls, &["snapshot", "save", backup.to_str().unwrap()]);
        assert!(saved.contains(" 1 keys"), "{saved}");

        let again: ConnectResponse =
            serde_json::from_str(&self.holdfast(&urls, &["connect", "--key", "k", "--json"])).unwrap();
        assert_eq!(again.backend_id, self.backend.backend_id);
        let page = format!("http://{}/{}/", self.proxy_address, again.token);
        let browser = holdfast_test_support::http::client();
        wait_until("the proxy routes a new token", LONG, async || {
            let sent = browser.get(&page).header(reqwest::header::HOST, &self.cluster.name).send().await;
            sent.and_then(reqwest::Response::error_for_status).map_err(|error| (error, self.proxy.log_tail()))
        })
        .await;
        assert_eq!(self.cluster.journal.kinds("k"), [EventKind::Start]);
    }
}

#[tokio::test]
async fn programs_with_http_urls_follow_their_only_controller_to_tls() {
    let mut migration = Migration::start(1).await;
    migration.turn_on_api_tls(0).await;
    migration.assert_everything_works().await;
}

#[tokio::test]
async fn a_running_cluster_turns_on_tls_for_its_api_and_its_peers() {
    let mut migration = Migration::start(3).await;
    for index in 0..3 {
        migration.restart(index, "--ca").await;
        migration.wait_ready(&migration.cluster.url(index)).await;
    }
    // The leader comes last, so no controller names an https:// leader while it can still be reached by http://.
    let leader = migration.cluster.leader().await;
    for index in [1, 2, 0].map(|offset| (leader + offset) % 3) {
        migration.turn_on_api_tls(index).await;
        migration.assert_everything_works().await;
    }
    // Two of the three forward the request.
    for index in 0..3 {
        let logs = format!("{}/ctrl/b/{}/logs", migration.https(index), migration.backend.backend_id);
        wait_until(&logs, LONG, async || {
            let response = migration.cluster.http.get(&logs).await;
            if response.text.contains(OUTPUT) { Ok(()) } else { Err(response) }
        })
        .await;
    }

    // There is a majority without peer TLS after the first restart, and one with it after the second.
    for (restarted, serving) in [(0, 1), (1, 0), (2, 2)] {
        migration.restart(restarted, "--peer").await;
        migration.wait_ready(&migration.https(serving)).await;
    }
    migration.assert_everything_works().await;
}
