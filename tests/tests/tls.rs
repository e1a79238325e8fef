//! Real processes that connect by TLS alone.

use holdfast_api::BackendStatus;
use holdfast_tests::harness::{Certificates, Cluster, LONG, binary, command, target_tmp, wait_until};
use nix::sys::signal::Signal;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// An access token that no controller of the test asks for, and that no log may hold.
const TOKEN: &str = "a-token-that-no-log-may-hold";

/// Ended with the test.
pub(crate) struct Child(pub(crate) std::process::Child);

impl Drop for Child {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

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
    let _proxy = Child(proxy.unwrap());
    let is_connected = async || {
        let ready = cluster_ready(&cluster, address).await;
        if ready { Ok(()) } else { Err("the proxy is not ready") }
    };
    wait_until("the proxy is connected", LONG, is_connected).await;

    // Certificates are replaced under load: no request fails, no socket breaks.
    let client = cluster.client();
    let connected = client.connect_to(&cluster.backend().request("k")).await.unwrap();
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
    let again = client.connect_to(&cluster.backend().request("k")).await.unwrap();
    assert_eq!((again.backend_id, again.spawned), (connected.backend_id, false));
    let next = client.connect_to(&cluster.backend().request("next")).await.unwrap();
    cluster.assert_ready(&next.backend_id).await;
    wait_until("the proxy is connected again", LONG, async || {
        if cluster_ready(&cluster, address).await { Ok(()) } else { Err("the proxy is not ready") }
    })
    .await;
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
        .args(["keys", "list", "--timeout", "1s"])
        .env("HOLDFAST_CONTROLLER", &urls)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&stranger.stderr);
    assert!(stranger.status.code() == Some(3) && said.contains("not issued by a trusted CA"), "{said}");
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

/// Whether the proxy at that address is connected to a controller.
pub(crate) async fn cluster_ready(cluster: &Cluster, proxy: std::net::SocketAddr) -> bool {
    let answer = cluster.http.send(reqwest::Method::GET, &format!("http://{proxy}/ready"), &[], None).await;
    answer.is_ok_and(|answer| answer.status.is_success())
}
