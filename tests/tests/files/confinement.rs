//! A backend controls its directory, and reaches nothing else through it.

use super::key::Key;
use super::site::export;
use super::store::Store;
use holdfast_api::files::FilesState;
use holdfast_tests::harness::{files_below, lacks_root};
use std::fs;
use std::path::Path;

#[tokio::test]
async fn a_backend_sees_neither_another_keys_files_nor_the_stores_credentials() {
    if lacks_root() {
        return;
    }
    let (store, site) = Store::with_site().await;
    site.wake_at(0, &mut Key::plain(&site.cluster, "neighbour")).await;
    let mut key = Key::plain(&site.cluster, "curious");
    key.script = format!(
        "touch mine; find '{}' -name mine -o -name 'row-*' -o -name note >paths; cat /proc/[0-9]*/environ >environments || true",
        site.data_dir(0).display()
    );
    site.read(&key).await;

    let own = &site.copies(0, "copies", &key)[0];
    let paths = fs::read_to_string(own.join("paths")).unwrap();
    assert!(paths.lines().count() == 1 && paths.ends_with("/mine\n"), "{paths}");
    let environments = String::from_utf8_lossy(&fs::read(own.join("environments")).unwrap()).into_owned();
    assert!(environments.contains("HOLDFAST_FILES_DIR="));
    for (name, _) in store.s3.variables() {
        assert!(!environments.contains(&name), "the backend can read {name}");
    }
}

#[tokio::test]
async fn links_that_lead_outside_stay_links_and_nothing_outside_is_read_or_written() {
    const SECRET_BYTES: usize = 2 << 20;
    let (store, site) = Store::with_site().await;
    let outside = site.cluster.dir().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), vec![7; SECRET_BYTES]).unwrap();
    let links = [
        ("directory", outside.clone()),
        ("file", outside.join("secret")),
        ("up", "../../../../../outside".into()),
    ];
    let mut key = Key::plain(&site.cluster, "k");
    key.script = links.iter().map(|(name, to)| format!("ln -s '{}' {name}\n", to.display())).collect();
    key.script += "mkfifo pipe";
    assert!(site.visit(0, &mut key).await.bytes < SECRET_BYTES as u64);

    key.script.clear();
    site.visit(1, &mut key).await;
    let copy = &site.copies(1, "copies", &key)[0];
    for (name, to) in &links {
        assert_eq!(&fs::read_link(copy.join(name)).unwrap(), to);
    }
    let archive = site.cluster.dir().join("k.tar");
    export(&key, &store.s3.url(), &store.s3.variables(), &archive).await;
    assert!(archive.metadata().unwrap().len() < SECRET_BYTES as u64);

    // The first drone still has the link where the next download has a directory, and must remove that copy.
    key.script = "rm directory; mkdir directory; echo new >directory/secret".to_owned();
    site.visit(1, &mut key).await;
    key.script.clear();
    site.wake_at(0, &mut key).await;
    assert_eq!(
        fs::read_to_string(site.copies(0, "copies", &key)[0].join("directory/secret")).unwrap(),
        "new\n"
    );
    assert_eq!(files_below(&outside), [Path::new("secret")]);
    assert!(fs::read(outside.join("secret")).unwrap() == vec![7; SECRET_BYTES]);
}

#[tokio::test]
async fn a_directory_over_a_limit_stays_at_home_and_is_reported() {
    let (_store, site) = Store::with_site().await;
    let mut key = Key::plain(&site.cluster, "k");
    key.script = "mkdir -p $(printf 'd/%.0s' $(seq 200))".to_owned();
    let backend = site.wake_at(0, &mut key).await;
    site.end(&backend.id).await;
    let problem = site.wait_state(&key, FilesState::Unsaved).await.problem.unwrap();
    assert!(problem.contains("exceed the limit"), "{problem}");
    site.wait_metric("holdfast_files_unsaved 1").await;
    site.steer(1).await;
    assert!(site.wait_unavailable(&key, "dr-0").await.contains("exceed the limit"));

    key.script = "rm -rf d".to_owned();
    site.visit(0, &mut key).await;
    site.wake_at(1, &mut key).await;
}
