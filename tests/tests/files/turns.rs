//! Transfers that take long hold up no other key's.

use super::key::Key;
use super::shell::make_tree;
use super::store::Store;
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{LONG, wait_until};

#[tokio::test]
async fn a_key_is_saved_while_the_uploads_of_others_hang() {
    let (store, site) = Store::with_site().await;
    // Its listing is large too, as that of a virtualenv is.
    let long_names = "seq -f a-module-of-some-package-with-a-long-name-%g.py 7000 | xargs truncate -s 1";
    let mut small = Key::plain(&site.cluster, "small");
    small.script = format!("[ -d tree ] || {{ {}; {long_names}; }}", make_tree(100));
    site.visit(0, &mut small).await;
    let mut backends = Vec::new();
    for number in 0..3 {
        let mut key = Key::plain(&site.cluster, &format!("bulk-{number}"));
        key.script = format!("{}\nhead -c 24M /dev/urandom >data", small.script);
        backends.push(site.wake(&mut key).await);
    }
    store.s3.set_fault(Some(Fault::HoldPutsOf("/bulk-")));
    for backend in &backends {
        site.end(&backend.id).await;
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
