//! Transfers that take long hold up no other tenant's.

use super::key::{Key, saved_at_the_end};
use super::shell::make_tree;
use super::store::Store;
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{LONG, wait_until};
use serde_json::{Value, json};

#[tokio::test]
async fn a_key_is_saved_while_the_uploads_of_another_namespace_hang() {
    let (store, site) = Store::with_site().await;
    // Its listing is large too, as that of a virtualenv is.
    let long_names = "seq -f a-module-of-some-package-with-a-long-name-%g.py 7000 | xargs truncate -s 1";
    let mut small = Key::plain(&site.cluster, "small");
    small.script = format!("[ -d tree ] || {{ {}; {long_names}; }}", make_tree(100));
    site.visit(0, &mut small).await;
    store.s3.set_fault(Some(Fault::HoldPutsOf("bulk-")));
    let script = format!("{}\nhead -c 24M /dev/urandom >data", small.script);
    let config = json!({"executable": {"command": ["sh", "-c", script]}, "files": saved_at_the_end(), "ready": "none"});
    for number in 0..3 {
        let key = json!({"name": format!("bulk-{number}"), "namespace": "greedy"});
        let connect = json!({"key": key, "spawn_config": config});
        site.cluster.http.post(&format!("{}/ctrl/connect", site.url()), &connect).await.ok::<Value>();
    }
    wait_until("the uploads hang", LONG, async || {
        (store.s3.held() >= 7).then_some(()).ok_or(store.s3.held())
    })
    .await;

    let backend = site.wake(&mut small).await;
    site.holdfast(&["files", "save", "small", "--wait-timeout", "20s"], 0).await;
    site.wake(&mut small).await;
    site.end(&backend.id).await;
    site.saved(&small).await;
    assert!(store.s3.held() >= 7);
}
