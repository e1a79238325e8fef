//! The verdict while visitors get errors.

use crate::support::wait_verdict;
use holdfast_api::health::Health;
use holdfast_api::key_settings::KeyHost;
use holdfast_tests::harness::{Cluster, LONG, wait_slowly};
use serde_json::json;
use std::fs;

const KEYS: [&str; 3] = ["acme", "globex", "initech"];

async fn wait_at_every_controller(cluster: &Cluster, what: &str, holds: impl Fn(&Health) -> bool) {
    for url in cluster.urls() {
        wait_verdict(&cluster.client(), &url, what, &holds).await;
    }
}

#[tokio::test]
async fn keys_that_cannot_start_make_every_controller_unhealthy_until_only_one_is_left() {
    let mut cluster = Cluster::builder().lease("renew=10s,soft=40s,hard=45s,expiry=60s").start().await;
    let (_proxy, address) = cluster.start_proxy();
    let installed = tempfile::tempdir().unwrap();
    let script =
        r#"cd "$0/$SESSION_BACKEND_KEY" || exit 7; exec python3 -m http.server -b 127.0.0.1 "$PORT""#;
    let template = json!({"executable": {"command": ["sh", "-c", script, installed.path()]}});
    cluster.client().put_template("shop", &template).await.unwrap();
    let visit_until = async |key: &str, text: &str| {
        wait_slowly(&format!("{key} responds with {text:?}"), LONG, async || {
            let request = cluster
                .http
                .raw
                .get(format!("http://{address}/"))
                .header("host", format!("{key}.example.net"));
            let response = request.send().await.map_err(|error| error.to_string())?;
            let body = response.text().await.map_err(|error| error.to_string())?;
            if body.contains(text) { Ok(()) } else { Err(body) }
        })
        .await;
    };
    for key in KEYS {
        let mut host = KeyHost::new(format!("{key}.example.net"), key, "shop");
        host.public = true;
        cluster.client().add_host(&host).await.unwrap();
        visit_until(key, "fail to start").await;
    }
    wait_at_every_controller(&cluster, "the template is a problem", |health| {
        health.problems.iter().any(|it| it.message.starts_with("requests fail for 3 keys of template shop"))
    })
    .await;
    for index in 0..cluster.controllers.len() {
        wait_slowly("the metrics agree", LONG, async || {
            let metrics = cluster.metrics(index).await;
            if metrics.contains("{kind=\"visits_failing\"} 1\n") { Ok(()) } else { Err(metrics) }
        })
        .await;
    }

    for key in &KEYS[1..] {
        fs::create_dir(installed.path().join(key)).unwrap();
        visit_until(key, "Directory listing").await;
    }
    wait_at_every_controller(&cluster, "one customer is a note", |health| {
        health.healthy
            && health.notes.iter().any(|it| it.message.contains("1 key of template shop: acme (on dr-0"))
    })
    .await;

    // Wherever the two have their sessions, some of these requests are relayed.
    for url in cluster.urls() {
        wait_slowly("the proxy reaches the drone", LONG, async || {
            let response =
                cluster.http.raw.get(format!("{url}/ctrl/cluster/paths")).timeout(LONG).send().await;
            let paths: serde_json::Value = response.unwrap().json().await.unwrap();
            if paths == json!({"working": 1, "blocked": [], "unchecked": []}) { Ok(()) } else { Err(paths) }
        })
        .await;
    }
}

#[tokio::test]
async fn backends_that_crash_at_each_visit_are_a_problem_until_most_visited_keys_are_served() {
    const PROGRAM: &str = r#"
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/crash":
            os._exit(1)
        self.send_response(204)
        self.end_headers()
http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"#;
    let mut cluster = Cluster::builder().lease("renew=10s,soft=40s,hard=45s,expiry=60s").start().await;
    let (_proxy, address) = cluster.start_proxy();
    let client = cluster.client();
    client
        .put_template("shop", &json!({"executable": {"command": ["python3", "-c", PROGRAM]}}))
        .await
        .unwrap();
    for key in KEYS {
        let mut host = KeyHost::new(format!("{key}.example.net"), key, "shop");
        host.public = true;
        client.add_host(&host).await.unwrap();
    }
    let visit_until = async |paths: [&str; 3], problems: &[&str]| {
        wait_slowly(&format!("the problems are {problems:?}"), LONG, async || {
            for (key, path) in KEYS.into_iter().zip(paths) {
                let request = cluster.http.raw.get(format!("http://{address}{path}"));
                // The verdict shows what has become of the request.
                let _ = request.header("host", format!("{key}.example.net")).send().await;
            }
            let health = client.verdict_at(&cluster.url(0)).await.map_err(|error| error.to_string())?;
            let is_so = health.problems.iter().map(|it| it.kind.as_str()).eq(problems.iter().copied());
            if is_so { Ok(health) } else { Err(format!("{health:?}")) }
        })
        .await
    };
    let health = visit_until(["/crash"; 3], &["visits_failing"]).await;
    assert!(health.problems[0].message.contains("exit code 1"), "{health:?}");
    visit_until(["/crash", "/", "/"], &[]).await;
}
