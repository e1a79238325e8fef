//! `holdfast templates roll` while clients use the keys.

use super::admin::{Admin, TEMPLATE};
use crate::cli::{holdfast_command, said};
use futures::TryStreamExt;
use futures::future::join_all;
use holdfast_tests::harness::{Cluster, KeyUrl, LONG, Responder, binary, deliveries, wait_until};
use reqwest::Method;
use serde_json::json;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::process::Output;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// A GET and a POST client for each of the two proxies.
const CLIENTS: usize = 4;
/// Time between two requests of a client.
const PAUSE: Duration = Duration::from_millis(10);

/// A request with a path of its own, and its result.
struct Sent {
    path: String,
    took: Duration,
    responder: Result<Responder, String>,
}

async fn roll(cluster: &Cluster) -> Output {
    let mut cli = holdfast_command();
    cli.args(["--controller", &cluster.urls().join(","), "templates", "roll", TEMPLATE, "--settle", "0s"]);
    timeout(2 * LONG, cli.kill_on_drop(true).output()).await.expect("the roll ends").unwrap()
}

/// Sends requests to a key until its new version responds, and then to the next. The roll takes the keys in the same order, so
/// the load is on the one that restarts.
async fn follow_roll(admin: &Admin, urls: &[KeyUrl], client: usize, is_over: &Cell<bool>) -> Vec<Sent> {
    let method = if client < CLIENTS / 2 { Method::GET } else { Method::POST };
    let (mut sent, mut at) = (Vec::new(), 0);
    while let Some(url) = urls.get(at).filter(|_| !is_over.get()) {
        let (path, began) = (format!("/{}/{method}/{client}/{}", url.key, sent.len()), Instant::now());
        let responder = Responder::of(admin.request(url, client, method.clone(), &path).await);
        if let Ok(responder) = &responder {
            assert_eq!(responder.key, url.key);
            at += usize::from(responder.version == "new");
        }
        sent.push(Sent { path, took: began.elapsed(), responder });
        sleep(PAUSE).await;
    }
    sent
}

/// Rolls to a good version under requests, twice to one that cannot start, and then to a fixed one. Backends go on serving for
/// `term_delay_ms` after SIGTERM. Returns how many keys got requests just before their restart.
async fn roll_three_versions(keys: usize, term_delay_ms: u64) -> usize {
    let mut cluster = Cluster::builder().drones(2).no_elections().start().await;
    let (admin, requests) = (Admin::with_two_proxies(&mut cluster).await, cluster.dir().join("requests"));
    let backend = cluster.backend().env("REQUESTS", requests.to_str().unwrap()).term_delay_ms(term_delay_ms);
    let version = |name| backend.clone().env("VERSION", name);
    admin.put(&version("old"), json!({})).await;
    admin.keep(keys).await;
    let urls = join_all(admin.keys().await.keys().map(|key| admin.key_url(key))).await;
    assert_eq!(urls.len(), keys);

    admin.put(&version("new"), json!({})).await;
    admin.assert_version(&urls, "old").await;
    let (is_over, began) = (Cell::new(false), Instant::now());
    let clients = join_all((0..CLIENTS).map(|client| follow_roll(&admin, &urls, client, &is_over)));
    let (sent, ()) = tokio::join!(clients, async {
        let rolled = roll(&cluster).await;
        assert!(rolled.status.success(), "{}", said(&rolled));
        is_over.set(true);
    });
    let (sent, delivered): (Vec<_>, _) = (sent.into_iter().flatten().collect(), deliveries(&requests));
    println!(
        "\n{keys} keys rolled in {:.1?} under {} requests: {} failed, the slowest took {:.0?}",
        began.elapsed(),
        sent.len(),
        sent.iter().filter(|sent| sent.responder.is_err()).count(),
        sent.iter().map(|sent| sent.took).max().unwrap(),
    );
    for Sent { path, responder, .. } in &sent {
        assert_eq!(delivered.get(path), Some(&1), "deliveries of {path}, which got {responder:?}");
    }
    let tokens = admin.assert_version(&urls, "new").await;

    for run in ["first", "second"] {
        // It exits before it listens.
        admin.put(&version("bad").start_delay_ms(600_000).exit_after_ms(0), json!({})).await;
        let began = Instant::now();
        let stopped = roll(&cluster).await;
        assert!(
            stopped.status.code() == Some(1) && said(&stopped).contains(&urls[0].key),
            "{}",
            said(&stopped)
        );
        println!("the {run} roll to a bad version stopped after {:.1?}", began.elapsed());
        // The roll has gone back, so the first key runs again too.
        admin.wait_kept_ready().await;
        assert_eq!(admin.assert_version(&urls, "new").await[1..], tokens[1..]);
        assert!(admin.keys().await.get(&urls[0].key).is_none_or(|key| key.token > tokens[0]));
    }

    // Two keys show that a fix rolls. The others are no longer kept, so the roll must leave them alone.
    let (kept, unkept) = urls.split_at(2);
    join_all(unkept.iter().map(|url| admin.post("/ctrl/key/unkeep", json!({"name": url.key})))).await;
    admin.put(&version("fixed"), json!({})).await;
    let rolled = roll(&cluster).await;
    assert!(rolled.status.success(), "{}", said(&rolled));
    assert!(said(&rolled).contains("left on older versions"), "{}", said(&rolled));
    admin.assert_version(kept, "fixed").await;
    assert_eq!(admin.assert_version(unkept, "new").await, tokens[kept.len()..]);
    cluster.journal.assert_no_overlap();

    let old = sent.into_iter().flat_map(|sent| sent.responder).filter(|responder| responder.version == "old");
    old.map(|responder| responder.key).collect::<BTreeSet<_>>().len()
}

#[tokio::test]
async fn a_roll_loses_no_request_and_a_bad_version_stops_it_after_one_key() {
    // On a busy machine, a request may still wait in the backend's accept queue when SIGTERM arrives.
    roll_three_versions(3, 500).await;
}

#[tokio::test]
async fn a_roll_skips_a_key_that_was_failing_before() {
    let mut cluster = Cluster::builder().controllers(1).drones(1).start().await;
    let admin = Admin::with_two_proxies(&mut cluster).await;
    let script = r#"[ "$SESSION_BACKEND_KEY" != sick ] && exec "$0""#;
    let mut config = json!({"executable": cluster.backend().spawn_config("").executable});
    config["executable"]["command"] = json!(["sh", "-c", script, binary("test-backend")]);
    let client = cluster.client();
    client.put_template(TEMPLATE, &config).await.unwrap();
    admin.keep(2).await;
    admin.post("/ctrl/key/keep", json!({"name": "sick", "template": TEMPLATE})).await;
    wait_until("the key has failed", LONG, async || {
        let kept: Vec<_> =
            client.list_kept_keys(None, None).try_collect().await.map_err(|error| error.to_string())?;
        kept.iter().find(|kept| kept.quick_ends > 0).map(drop).ok_or_else(|| format!("{kept:?}"))
    })
    .await;
    client.put_template(TEMPLATE, &config).await.unwrap();
    let rolled = roll(&cluster).await;
    let said = said(&rolled);
    assert!(rolled.status.success() && said.contains("runs on 2 kept keys"), "{said}");
    assert!(said.contains("skipped sick: it was failing before"), "{said}");
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn a_roll_of_a_hundred_keys_loses_no_request() {
    let under_requests = roll_three_versions(100, 0).await;
    println!("{under_requests} keys were restarted while their old backend served requests");
    assert!(under_requests >= 50, "the clients did not keep up with the roll");
}
