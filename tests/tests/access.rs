//! Access tokens and TLS together, as in production: real drones, a proxy, and a controller that joins.

use crate::support::{KillOnDrop, proxy_readiness, wait_proxy};
use holdfast_api::{AccessRole, ApiErrorKind, KeyConfig};
use holdfast_tests::harness::{Cluster, LONG, NO_EXPIRY, binary, command, target_tmp, wait_until};
use reqwest::header::HOST;
use serde_json::json;
use std::process::Stdio;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_and_tls_hold_while_a_member_is_replaced() {
    let mut cluster = Cluster::builder().tls().tokens().drones(2).start().await;
    let of_proxy = cluster.create_token("proxies", AccessRole::Proxy, None).await;
    let of_shop = cluster.create_token("shop", AccessRole::Connect, Some("shop")).await;
    let (address, log) = (cluster.free_addr(), tempfile::NamedTempFile::new_in(target_tmp()).unwrap());
    let proxy = command(&binary("holdfast-proxy"), None)
        .args(["--cluster", &cluster.name, "--listen", &address.to_string()])
        .args(["--controller", &cluster.urls().join(","), "--ca"])
        .arg(cluster.certificates.as_ref().unwrap().ca())
        .env("HOLDFAST_TOKEN", &of_proxy)
        .stdout(Stdio::null())
        .stderr(log.reopen().unwrap())
        .spawn();
    let _proxy = KillOnDrop(proxy.unwrap());

    let shop = cluster.client_with(Some(&of_shop));
    let request = |namespace: &str| {
        let (name, namespace) = ("cart".to_owned(), namespace.to_owned());
        cluster.backend().env("OUTPUT", "hello").request_for(KeyConfig {
            name,
            namespace,
            ..KeyConfig::default()
        })
    };
    let (of_its_own, of_another) = (request("shop"), request("office"));
    let connected = shop.connect_key(&of_its_own).await.unwrap();
    cluster.assert_ready(&connected.backend_id).await;
    let refused = shop.connect_key(&of_another).await.unwrap_err();
    assert_eq!(refused.kind(), Some(ApiErrorKind::Forbidden), "{refused}");
    let is_reached = async |cluster: &Cluster| {
        wait_until("the proxy leads to the backend", LONG, async || {
            let url = format!("http://{address}/{}/", connected.token);
            let answer =
                holdfast_test_support::http::client().get(url).header(HOST, &cluster.name).send().await;
            match answer {
                Ok(answer) if answer.status().is_success() => Ok(()),
                other => Err(format!("{other:?}, ready: {:?}", proxy_readiness(cluster, address).await)),
            }
        })
        .await;
    };
    is_reached(&cluster).await;

    // A controller joins by the token of an administrator, and the leader goes for good.
    cluster.join_controller().await;
    let old = cluster.leader().await;
    let id = cluster.id(old);
    cluster.controllers[old].kill9();
    cluster.remove(id).await;
    let again = shop.connect_key(&of_its_own).await.unwrap();
    assert_eq!((&again.backend_id, again.spawned), (&connected.backend_id, false));
    is_reached(&cluster).await;
    // The drone's session is with one controller. The others pass the request on, by TLS and with the caller's token.
    for index in (0..cluster.controllers.len()).filter(|index| *index != old) {
        let url = format!("{}/ctrl/b/{}/logs", cluster.url(index), connected.backend_id);
        wait_until(&format!("{url} has output"), LONG, async || {
            let answer = cluster.http.get(&url).await;
            if answer.text.contains("hello") { Ok(()) } else { Err(answer) }
        })
        .await;
        let metrics = cluster.metrics(index).await;
        assert!(metrics.contains("holdfast_certificate_expiry_timestamp_seconds{file="), "{metrics}");
    }

    cluster.client().revoke_access_token("shop").await.unwrap();
    let refused = shop.connect_key(&of_its_own).await.unwrap_err();
    assert_eq!(refused.kind(), Some(ApiErrorKind::Unauthorized), "{refused}");
    let logs = cluster.controllers.iter().chain(&cluster.drones).map(|process| process.log());
    let logs: String = logs.chain(std::fs::read_to_string(log.path())).collect();
    for secret in [&of_proxy, &of_shop, cluster.token.as_ref().unwrap()] {
        assert!(!logs.contains(secret.as_str()), "a token was written down");
    }
}

/// Each kind of secret passes through controller, drone and proxy while these log all that they can.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_secret_is_in_logs_metrics_listings_errors_or_arguments() {
    let builder = Cluster::builder().controllers(1).tokens().lease(NO_EXPIRY);
    let mut cluster =
        builder.controller_flag("--log", "trace").drone_env("HOLDFAST_LOG", "trace").start().await;
    let of_proxy = cluster.create_token("proxies", AccessRole::Proxy, None).await;
    let (mut proxy, address) = cluster.start_proxy();
    proxy.kill9();
    proxy.set_env("HOLDFAST_TOKEN", &of_proxy);
    proxy.set_flag("--log", "trace");
    proxy.start();
    wait_proxy(&cluster, address).await;

    let (variable, auth, wrong) = ("secret-variable", "secret-auth", "secret-with-a-slip");
    let mut secrets = vec![of_proxy, cluster.token.clone().unwrap()];
    secrets.extend([variable, auth, wrong].map(str::to_owned));
    for (key, is_static) in [("issued", false), ("static", true)] {
        let mut request = cluster.backend().request(key);
        request.auth.extend((!is_static).then(|| ("session".to_owned(), json!(auth))));
        let spawn = request.spawn_config.as_mut().unwrap();
        spawn.executable["env"]["PASSWORD"] = json!(variable);
        spawn.use_static_token = is_static;
        let connected = cluster.client().connect_key(&request).await.unwrap();
        let page =
            holdfast_test_support::http::client().get(format!("http://{address}/{}/", connected.token));
        page.header(HOST, &cluster.name).send().await.unwrap().error_for_status().unwrap();
        secrets.extend(connected.secret_token.into_iter().chain([connected.token]));
    }

    let refused = cluster.client_with(Some(wrong)).get_cluster().await.unwrap_err();
    let mut shown = vec![format!("{refused} {refused:?}")];
    for path in
        ["metrics", "ctrl/keys", "ctrl/backends", "ctrl/drones", "ctrl/tokens", "ctrl/cluster", "ctrl/access"]
    {
        let answer = cluster.http.get(&format!("{}/{path}", cluster.url(0))).await;
        assert!(answer.status.is_success(), "{answer:?}");
        shown.push(answer.text);
    }
    for process in [&cluster.controllers[0], &cluster.drones[0], &proxy] {
        assert!(process.log().contains("TRACE"), "{}", process.label);
        shown.push(process.log());
        shown.extend(arguments_below(&process.pid().unwrap().to_string()));
    }
    for secret in &secrets {
        let line = shown.iter().flat_map(|text| text.lines()).find(|line| line.contains(secret));
        assert_eq!(line, None, "{secret}");
    }
    assert!(!cluster.controllers[0].log().contains("--join is"), "it was not asked to join");
}

/// The command lines of a process and of its descendants.
fn arguments_below(pid: &str) -> Vec<String> {
    let read =
        |pid: &str, file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let all = std::fs::read_dir("/proc").unwrap().flatten().flat_map(|entry| entry.file_name().into_string());
    let children = all.filter(|child| read(child, "status").contains(&format!("\nPPid:\t{pid}\n")));
    children.flat_map(|child| arguments_below(&child)).chain([read(pid, "cmdline")]).collect()
}
