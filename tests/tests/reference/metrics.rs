//! Generates `docs/reference/metrics.md` from what the programs of a running cluster serve at `/metrics`.

use super::{assert_current, repository, row, table_head};
use holdfast_api::files_backups::{BackupEvent, BackupReport};
use holdfast_tests::harness::{Cluster, LONG, files_below, wait_slowly};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

const INTRODUCTION: &str = "\
# Metrics

<!-- Made by `make reference` from the programs' /metrics. Change the help texts, not this file. -->

[Monitoring](../operating/monitoring.md#metrics) says where the metrics are served, and how to query them. A metric is absent
while it has no value, such as `holdfast_connect_seconds` before the first connect, or `holdfast_drone_lease_left_seconds` on a
drone without backends. A histogram has the series `_bucket`, `_sum` and `_count`.
";

#[derive(Debug, Default)]
struct Metric {
    help: String,
    kind: String,
    labels: BTreeSet<String>,
}

/// One of the programs that serve metrics.
struct Program {
    title: &'static str,
    /// The folder of its sources.
    sources: &'static str,
    /// What its registry puts before each name.
    prefix: &'static str,
    /// Where its processes serve `/metrics`.
    urls: Vec<String>,
}

/// Adds the metrics of one scrape, in Prometheus' text format.
fn add_scrape(text: &str, metrics: &mut BTreeMap<String, Metric>) {
    for family in text.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().and_then(|line| line.split_once(' ')).expect(family);
        let (_, kind) = lines.next().and_then(|line| line.rsplit_once(' ')).expect(family);
        let metric = metrics.entry(name.to_owned()).or_default();
        (metric.help, metric.kind) = (help.to_owned(), kind.to_owned());
        for sample in lines {
            // The values of labels are quoted, and may contain anything.
            let sample = sample.replace("\\\\", "").replace("\\\"", "");
            let outside_quotes = sample.split('"').step_by(2);
            let labels = outside_quotes.filter_map(|part| part.strip_suffix('=')?.rsplit(['{', ',']).next());
            metric.labels.extend(labels.filter(|label| *label != "le").map(str::to_owned));
        }
    }
}

/// The names that a program's sources register by a literal. A scrape omits metrics that have no value yet, so it cannot tell by
/// itself whether it is complete.
fn registered_names(program: &Program) -> BTreeSet<String> {
    let folder = repository().join(program.sources);
    let mut names = BTreeSet::new();
    for file in files_below(&folder).iter().filter(|file| file.extension().is_some_and(|it| it == "rs")) {
        let source = fs::read_to_string(folder.join(file)).unwrap();
        if !source.contains("Registry") && !source.contains("Scrape") {
            continue;
        }
        for call in [".register(", ".gauge(", ".gauges(", ".gauges_by(", ".counter(", ".reason("] {
            let arguments = source.split(call).skip(1);
            // There the name follows the label.
            let skipped = usize::from(call == ".gauges_by(");
            let literals = arguments.filter_map(|rest| {
                rest.split(',').nth(skipped)?.trim_start().strip_prefix('"')?.split('"').next()
            });
            names.extend(literals.map(|name| format!("{}_{name}", program.prefix)));
        }
    }
    assert!(!names.is_empty(), "no metric is registered in {}", program.sources);
    names
}

/// Scrapes a program's processes until every registered metric has appeared.
async fn scrape_all(cluster: &Cluster, program: &Program) -> BTreeMap<String, Metric> {
    let mut missing = registered_names(program);
    let mut metrics = BTreeMap::new();
    wait_slowly("each metric has a value; if one needs an event, cause it in this test", LONG, async || {
        for url in &program.urls {
            add_scrape(&cluster.http.get(&format!("{url}/metrics")).await.text, &mut metrics);
        }
        missing.retain(|name| !metrics.contains_key(name) && !metrics.contains_key(&format!("{name}_total")));
        if missing.is_empty() { Ok(()) } else { Err(missing.clone()) }
    })
    .await;
    metrics
}

/// Takes about 15 seconds, which the controllers need to measure the rate of the drone's clock.
#[tokio::test]
async fn the_page_is_generated_from_what_a_cluster_serves() {
    // With TLS, for the expiry of certificates.
    let mut cluster = Cluster::builder().tls().built_in_files().start().await;
    let ca = cluster.certificates.as_ref().unwrap().ca().display().to_string();
    let (drone_address, proxy_address) = (cluster.free_addr().to_string(), cluster.free_addr().to_string());
    cluster.drones[0].kill9();
    cluster.drones[0].set_flag("--metrics-listen", &drone_address);
    cluster.restart_drone(0);
    let (mut proxy, _) = cluster.start_proxy();
    proxy.kill9();
    proxy.set_flag("--ca", &ca);
    proxy.set_flag("--metrics-listen", &proxy_address);
    proxy.start();
    cluster.wait_drone(0).await;
    cluster.connect_ready("held").await;
    cluster.client().report_backup(&BackupReport::new("s3://backups", BackupEvent::Succeeded)).await.unwrap();
    // A controller that is not a member has a metric of its own.
    let waiting = cluster.new_controller(&[]);
    cluster.restart_controller(waiting);

    let mut page = INTRODUCTION.to_owned();
    for program in [
        Program { title: "Controller", sources: "controller/src", prefix: "holdfast", urls: cluster.urls() },
        Program {
            title: "Drone",
            sources: "drone/src",
            prefix: "holdfast_drone",
            urls: vec![format!("http://{drone_address}")],
        },
        Program {
            title: "Proxy",
            sources: "controller/proxy/src",
            prefix: "holdfast_proxy",
            urls: vec![format!("http://{proxy_address}")],
        },
    ] {
        page += &format!("\n## {}\n{}", program.title, table_head(&["metric", "type", "labels", "meaning"]));
        for (name, metric) in scrape_all(&cluster, &program).await {
            let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
            page += &row(&[&format!("`{name}`"), &metric.kind, &labels.join(", "), &metric.help]);
        }
    }
    assert_current("metrics.md", &page);
}
