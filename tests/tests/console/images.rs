//! Takes the images of the console for the manual. `make console-images` copies them from `target/tmp` to `docs/images`.

use super::page::Page;
use crate::cli::json as holdfast_json;
use holdfast_tests::harness::{Cluster, command, target_tmp};
use serde_json::json;
use std::fs;
use std::path::Path;

/// The default lease, which the overview shows.
const LEASE: &str = "renew=10s,soft=40s,hard=50s,expiry=60s";
/// The ceiling of the cluster, and the ttl of the kept key.
const LONG_TTL_MS: u64 = 600_000;
/// Width of the images, in pixels.
const WIDTH: u64 = 1200;
/// Namespaces and names of the keys that users have opened.
const DOCUMENTS: [(&str, &str); 7] = [
    ("canvas", "floorplan"),
    ("plans", "roadmap"),
    ("notes", "standup"),
    ("whiteboard", "hiring"),
    ("notes", "retro"),
    ("canvas", "logo"),
    ("plans", "budget"),
];
/// Writes a file and some output, and then runs the server that `$0` names.
const EDITOR: &str = r#"echo "opening $SESSION_BACKEND_KEY with fencing token $SESSION_BACKEND_FENCING_TOKEN"
seq 412 > "$HOLDFAST_FILES_DIR/edits"
echo "loaded 412 edits"
echo "listening on port $PORT"
exec perl "$0""#;
/// The console uses the system's fonts. These make the images the same on every machine.
const FONTS: &str = "document.documentElement.style.fontFamily = 'Inter, sans-serif';
    document.documentElement.style.setProperty('--mono', 'JetBrains Mono, monospace')";

/// Runs a command of `holdfast`, whose arguments contain no spaces. It must succeed.
async fn holdfast(cluster: &Cluster, arguments: &str) {
    let line = format!("--controller {} {arguments}", cluster.urls().join(","));
    holdfast_json(&line.split(' ').collect::<Vec<_>>()).await;
}

/// Starts backends from a template, keeps a key, and takes a lock.
async fn fill(cluster: &Cluster) {
    let server = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/demo-backend.pl");
    let editor = json!({
        "executable": {"command": ["sh", "-c", EDITOR, server]},
        "files": true,
        "key_env": ["LICENSE_KEY", "THEME"],
    });
    let indexer = json!({"executable": {"command": ["perl", server]}, "ttl_ms": LONG_TTL_MS});
    for (name, config) in [("editor", editor), ("indexer", indexer)] {
        cluster.client().put_template(name, &config).await.unwrap();
    }
    holdfast(cluster, "keys keep indexer --namespace search --template indexer").await;
    for (namespace, name) in DOCUMENTS {
        let key = format!("--namespace {namespace} --key {name}");
        holdfast(cluster, &format!("connect {key} --template editor --wait --wait-for-drone")).await;
    }
    // The default holder is the name of this machine.
    holdfast(cluster, "lock acquire invoices --namespace jobs --holder billing-cron --ttl 5m").await;
}

async fn set_height(page: &mut Page, height: u64) {
    let screen = json!({"width": WIDTH, "height": height, "deviceScaleFactor": 1, "mobile": false});
    page.ask("Emulation.setDeviceMetricsOverride", screen).await;
}

/// Saves the page in a colour scheme. The image is taller than `height` if the page needs it.
async fn save(page: &mut Page, file: &Path, scheme: &str, height: u64) {
    let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
    page.ask("Emulation.setEmulatedMedia", media).await;
    set_height(page, height).await;
    let needed = page.run("document.documentElement.scrollHeight").await.as_u64().unwrap();
    set_height(page, height.max(needed)).await;
    // No focus ring, and time for transitions to finish.
    page.run("document.activeElement.blur(); new Promise((done) => setTimeout(done, 1000))").await;
    let screenshot = page.ask("Page.captureScreenshot", json!({"format": "png"})).await;
    let encoded = tempfile::NamedTempFile::new().unwrap();
    fs::write(&encoded, screenshot["data"].as_str().expect("Chromium returns a screenshot")).unwrap();
    let decoded = command(Path::new("base64"), None).arg("--decode").arg(encoded.path()).output().unwrap();
    assert!(decoded.stdout.starts_with(b"\x89PNG"), "{}", String::from_utf8_lossy(&decoded.stderr));
    fs::write(file, decoded.stdout).unwrap();
}

#[tokio::test]
#[ignore = "takes the manual's images: `make console-images`"]
async fn the_console_shows_what_the_manual_describes() {
    let folder = target_tmp().join("console-images");
    fs::create_dir_all(&folder).unwrap();
    let plan = Cluster::builder().no_elections().drones(3).files();
    let cluster = plan.lease(LEASE).max_ttl_ms(LONG_TTL_MS).start().await;
    let url = cluster.url(1);
    let Some(mut page) = Page::open(&cluster, &url).await else { return };
    page.wait_text("Healthy").await;
    page.run(FONTS).await;
    page.ask("Emulation.setScrollbarsHidden", json!({"hidden": true})).await;
    // The overview lists changes of leader.
    cluster.make_leader(0).await;
    cluster.make_leader(2).await;
    fill(&cluster).await;

    // One key shows what a missed renewal looks like, which takes up to 25 s.
    holdfast(&cluster, "keys prevent-renewal retro --namespace notes").await;
    page.visit("keys", &format!("of {} keys", DOCUMENTS.len() + 2)).await;
    page.wait_text("renewal is late").await;
    save(&mut page, &folder.join("console-keys.png"), "light", 560).await;
    holdfast(&cluster, "keys allow-renewal retro --namespace notes").await;

    page.visit("overview", "Member 3 has led for").await;
    for text in ["Healthy", "2 of 2 others follow", "3 of 3", "agrees"] {
        page.wait_text(text).await;
    }
    save(&mut page, &folder.join("console-overview.png"), "light", 640).await;

    let key = cluster.http.get(&format!("{url}/ctrl/key?namespace=plans&name=roadmap")).await.json();
    let backend = key["backend"].as_str().expect("plans/roadmap has a backend");
    page.visit(&format!("backends/{backend}"), "It has been ready for").await;
    for text in ["listening on port", "floorplan"] {
        page.wait_text(text).await;
    }
    save(&mut page, &folder.join("console-backend.png"), "dark", 680).await;

    for line in [
        "hosts add roadmap.example.net --key roadmap --template editor",
        "keys env roadmap LICENSE_KEY=secret THEME=dark",
        "files save roadmap --name before-review",
    ] {
        holdfast(&cluster, &format!("{line} --namespace plans")).await;
    }
    page.visit("keys/plans/roadmap", "before-review").await;
    for text in ["roadmap.example.net", "LICENSE_KEY, THEME", "editor@"] {
        page.wait_text(text).await;
    }
    save(&mut page, &folder.join("console-key.png"), "light", 800).await;
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}
