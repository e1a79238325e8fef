//! What `deploy/monitoring/` has for Prometheus and Grafana, on a cluster that loses its leader.

use crate::cli::{holdfast, said};
use crate::support::repository;
use holdfast_api::access_tokens::CreateAccessToken;
use holdfast_api::health::Health;
use holdfast_api::templates::KeepKey;
use holdfast_api::{AccessRole, ApiErrorKind};
use holdfast_tests::harness::{Cluster, LONG, binary, command, copy_dir, wait_slowly, wait_until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::io::{Seek, Write};
use std::path::Path;
use std::process::Stdio;

fn read(path: &str) -> String {
    fs::read_to_string(repository().join(path)).unwrap()
}

#[test]
fn each_alert_has_a_section_that_says_what_to_do() {
    let (alerts, operations) = (read("deploy/monitoring/alerts.yaml"), read("docs/operating/monitoring.md"));
    let alerts: BTreeSet<&str> =
        alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    let sections: BTreeSet<&str> = operations
        .lines()
        .filter_map(|line| line.strip_prefix("### "))
        .filter(|s| s.starts_with("Holdfast"))
        .collect();
    assert!(!alerts.is_empty());
    assert_eq!(alerts, sections);
}

/// Runs `promtool`, and shows what it says if it finds a fault.
fn promtool(args: &[&str], stdin: Stdio) {
    let ran = command(Path::new("promtool"), None).args(args).stdin(stdin).output();
    let ran = ran.expect("promtool, which .ci/prerequisites.sh installs");
    assert!(ran.status.success(), "promtool {args:?}: {}", said(&ran));
}

#[test]
fn alerts_fire_when_they_should() {
    // The tests of how soon alerts fire assume the intervals that we ship.
    let (config, cases) = (read("deploy/monitoring/prometheus.yaml"), read("tests/tests/alerts.test.yaml"));
    let setting = |name| config.lines().find_map(|line| line.trim().strip_prefix(name)).unwrap();
    assert!(cases.contains(&format!("evaluation_interval: {}\n", setting("evaluation_interval: "))));
    assert!(cases.contains(&format!("interval: {} # scrape_interval", setting("scrape_interval: "))));
    let tests = repository().join("tests/tests/alerts.test.yaml");
    promtool(&["test", "rules", &tests.display().to_string()], Stdio::null());
}

#[tokio::test]
async fn an_operator_sees_that_a_long_key_outlasts_the_clusters_lease() {
    let cluster = Cluster::builder().controllers(1).max_ttl_ms(600_000).start().await;
    let request = cluster.backend().request_with_ttl("long", 300_000);
    cluster.client().connect_key(&request).await.unwrap();
    let url = cluster.url(0);
    let metrics = cluster.http.raw.get(format!("{url}/metrics")).send().await.unwrap().text().await.unwrap();
    assert!(metrics.contains("holdfast_acquisitions_total{holder=\"backend\"} 1\n"), "{metrics}");
    let listed = holdfast(&["--controller", &url, "keys", "list"]).await;
    assert!(String::from_utf8_lossy(&listed.stdout).ends_with("  5m\n"), "{listed:?}");
    let warned = said(&holdfast(&["--controller", &url, "drones", "lost", "dr-0"]).await);
    assert!(warned.contains("which takes at most 10m."), "{warned}");
}

/// Waits until the verdict of the first controller has exactly these kinds of problems.
async fn wait_problems(cluster: &Cluster, kinds: &[&str]) -> Health {
    wait_until(&format!("the problems are {kinds:?}"), LONG, async || {
        let health = cluster.client().verdict_at(&cluster.url(0)).await.map_err(|error| error.to_string())?;
        let found: Vec<&str> = health.problems.iter().map(|problem| problem.kind.as_str()).collect();
        if found == kinds { Ok(health) } else { Err(format!("{health:?}")) }
    })
    .await
}

async fn keep(cluster: &Cluster, name: &str, config: &Value) {
    cluster.client().put_template("app", config).await.unwrap();
    let keep = KeepKey { name: name.into(), template: "app".into(), ..KeepKey::default() };
    cluster.client().keep_key(&keep).await.unwrap();
}

#[tokio::test]
async fn status_and_metrics_show_a_kept_key_that_keeps_crashing() {
    let cluster = Cluster::builder().controllers(1).start().await;
    let url = cluster.url(0);
    wait_problems(&cluster, &[]).await;
    let status = holdfast(&["--controller", &url, "cluster", "status"]).await;
    assert!(status.status.success() && status.stdout.starts_with(b"healthy\n"), "{status:?}");

    keep(&cluster, "billing", &json!({"executable": {"command": ["sh", "-c", "exit 7"]}})).await;
    let health = wait_problems(&cluster, &["kept_keys_down", "crash_loop"]).await;
    assert!(health.problems[1].message.contains("billing ("), "{health:?}");
    let status = holdfast(&["--controller", &url, "cluster", "status"]).await;
    assert_eq!(status.status.code(), Some(1), "{status:?}");
    assert!(said(&status).contains("- 1 kept key is crashing repeatedly: billing ("), "{status:?}");
    wait_until("the metrics agree", LONG, async || {
        let metrics = cluster.metrics(0).await;
        let lines = ["holdfast_healthy 0\n", "holdfast_health_problem{kind=\"crash_loop\"} 1\n"];
        if lines.iter().all(|line| metrics.contains(line)) { Ok(()) } else { Err(metrics) }
    })
    .await;

    cluster.client().prevent_renewal("billing", "").await.unwrap();
    assert_eq!(wait_problems(&cluster, &[]).await.notes[0].message, "1 kept key is suspended");
}

#[tokio::test]
async fn a_confined_token_learns_nothing_of_drones_and_kept_keys() {
    let cluster = Cluster::builder().controllers(1).drones(0).tokens().start().await;
    wait_problems(&cluster, &[]).await;
    keep(&cluster, "billing", &json!({"executable": {"command": ["true"]}})).await;
    let health = wait_problems(&cluster, &["no_drone_ready", "kept_keys_down"]).await;
    assert!(health.problems[1].message.starts_with("1 kept key is not running: billing ("), "{health:?}");

    let mut tenant = CreateAccessToken::new("tenant", AccessRole::Connect);
    tenant.namespace = Some("tenant".into());
    let web = CreateAccessToken::new("web", AccessRole::Connect).with_templates(vec!["app".into()]);
    for request in [tenant, web, CreateAccessToken::new("proxy", AccessRole::Proxy)] {
        let token = cluster.issue_token(&request).await;
        let health = cluster.client_with(Some(&token.secret)).verdict_at(&cluster.url(0)).await.unwrap();
        assert!(health.problems.is_empty() && health.notes[0].kind == "controllers_only", "{health:?}");
    }
}

/// The expressions of the panels, with the interval that Grafana would put in.
fn panel_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&read("deploy/monitoring/grafana.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    targets.map(|target| target["expr"].as_str().unwrap().replace("$__rate_interval", "10s")).collect()
}

/// The names of our metrics in some text.
fn metric_names(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("holdfast_")).map(str::to_owned).collect()
}

/// A running Prometheus.
struct Prometheus {
    url: String,
    http: reqwest::Client,
}

impl Prometheus {
    async fn ask(&self, path: &str, query: &[(&str, &str)]) -> Result<Value, String> {
        let request = self.http.get(format!("{}/api/v1/{path}", self.url)).query(query);
        let answer = request.send().await.map_err(|error| error.to_string())?;
        let answer: Value = answer.json().await.map_err(|error| error.to_string())?;
        if answer["status"] == "success" { Ok(answer["data"].clone()) } else { Err(answer.to_string()) }
    }

    /// Waits until an expression has a result.
    async fn wait(&self, expression: &str) {
        wait_slowly(expression, LONG, async || {
            let data = self.ask("query", &[("query", expression)]).await?;
            if data["result"].as_array().is_some_and(|result| !result.is_empty()) {
                Ok(())
            } else {
                Err(data.to_string())
            }
        })
        .await;
    }
}

/// Prometheus' own linter has nothing to say about what a program serves.
async fn check_metrics(http: &reqwest::Client, url: &str) {
    let text = http.get(format!("{url}/metrics")).send().await.unwrap().text().await.unwrap();
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file.rewind().unwrap();
    promtool(&["check", "metrics"], file.into());
}

#[tokio::test]
async fn alerts_and_dashboard_show_a_failover() {
    // Keys are renewed in this test, and survive a failover on a slow machine. Only with the built-in store
    // are there all metrics.
    let mut cluster = Cluster::builder().lease("renew=10s,soft=40s,hard=45s,expiry=60s").start().await;
    for index in 0..cluster.controllers.len() {
        let files_dir = cluster.controllers[index].data_dir().with_extension("files");
        cluster.controllers[index].kill9();
        cluster.controllers[index].set_flag("--files-dir", &files_dir.display().to_string());
        cluster.restart_controller(index);
    }
    cluster.wait_controllers().await;
    let http = cluster.http.raw.clone();
    let dir = tempfile::tempdir().unwrap();
    copy_dir(&repository().join("deploy/monitoring"), dir.path());

    let drone_metrics = cluster.free_addr().to_string();
    cluster.drones[0].kill9();
    cluster.drones[0].set_flag("--metrics-listen", &drone_metrics);
    cluster.drones[0].set_flag("--files-store", "cluster://");
    cluster.restart_drone(0);
    cluster.wait_drone(0).await;
    let proxy_metrics = cluster.free_addr().to_string();
    let mut proxy = command(&binary("holdfast-proxy"), None)
        .args(["--controller", &cluster.urls().join(","), "--cluster", &cluster.name])
        .args(["--listen", &cluster.free_addr().to_string(), "--metrics-listen", &proxy_metrics])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let controllers: Vec<String> =
        cluster.urls().iter().map(|url| url.trim_start_matches("http://").to_owned()).collect();
    // JSON is YAML too.
    let targets = json!([
        {"labels": {"job": "holdfast-controller"}, "targets": controllers},
        {"labels": {"job": "holdfast-drone"}, "targets": [drone_metrics]},
        {"labels": {"job": "holdfast-proxy"}, "targets": [proxy_metrics]},
    ]);
    fs::write(dir.path().join("targets.yaml"), targets.to_string()).unwrap();
    let config = dir.path().join("prometheus.yaml");

    let address = cluster.free_addr().to_string();
    let log = dir.path().join("prometheus.log");
    let mut server = command(Path::new("prometheus"), None)
        .arg(format!("--config.file={}", config.display()))
        .arg(format!("--storage.tsdb.path={}", dir.path().join("data").display()))
        .arg(format!("--web.listen-address={address}"))
        .stderr(fs::File::create(&log).unwrap())
        .spawn()
        .expect("prometheus, which .ci/prerequisites.sh installs");
    let prometheus = Prometheus { url: format!("http://{address}"), http: http.clone() };

    let held = cluster.connect_ready("held").await;
    let url = cluster.url(0);
    let nothing = json!({"key": {"name": "free"}});
    cluster
        .http
        .post(&format!("{url}/ctrl/connect"), &nothing)
        .await
        .refused(ApiErrorKind::KeyUnheldNoSpawnConfig);
    prometheus.wait("sum(up) == 5").await;
    prometheus.wait("max(holdfast_keys_held) == 1").await;
    prometheus.wait("max(holdfast_backends) == 1").await;
    prometheus.wait(r#"sum(holdfast_acquisitions_total{holder="backend"}) == 1"#).await;
    prometheus
        .wait(r#"holdfast_drone_backends{status="ready"} == 1 and on() holdfast_drone_connected == 1"#)
        .await;
    prometheus.wait("sum(holdfast_renewals_total) > 0").await;
    for url in [&url, &format!("http://{drone_metrics}"), &format!("http://{proxy_metrics}")] {
        check_metrics(&http, url).await;
    }

    let old = cluster.leader().await;
    cluster.controllers[old].kill9();
    let new = cluster.leader_other_than(old).await;
    prometheus.wait(&format!("max(holdfast_leader_id) == {}", cluster.id(new))).await;
    prometheus.wait("sum(holdfast_is_leader) == 1").await;
    prometheus.wait("max(changes(holdfast_term[1m])) > 0").await;
    let down = format!(r#"ALERTS{{alertname="HoldfastControllerDown",instance="{}"}}"#, controllers[old]);
    prometheus.wait(&down).await;
    assert_eq!(cluster.connect_ready("held").await.backend_id, held.backend_id);

    // All that alerts and panels name exists. The rate of a clock is known after some seconds.
    let rules = read("deploy/monitoring/alerts.yaml");
    let mut named = metric_names(&(panel_queries().join(" ") + &rules));
    // Only a controller with TLS exports it, which `access.rs` checks.
    assert!(named.remove("holdfast_certificate_expiry_timestamp_seconds"));
    wait_slowly("all metrics are known", LONG, async || {
        let known = prometheus.ask("label/__name__/values", &[]).await?;
        let known: BTreeSet<String> = serde_json::from_value(known).map_err(|error| error.to_string())?;
        let missing: Vec<&String> = named.difference(&known).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?}")) }
    })
    .await;
    for query in panel_queries() {
        prometheus.ask("query", &[("query", &query)]).await.unwrap();
    }
    wait_slowly("all rules are evaluated", LONG, async || {
        let data = prometheus.ask("rules", &[]).await?;
        let groups = data["groups"].as_array().into_iter().flatten();
        let rules: Vec<&Value> = groups.flat_map(|group| group["rules"].as_array()).flatten().collect();
        let is_ok = !rules.is_empty() && rules.iter().all(|rule| rule["health"] == "ok");
        if is_ok { Ok(()) } else { Err(data.to_string()) }
    })
    .await;

    for child in [&mut server, &mut proxy] {
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
