//! Every start finds all that the last one wrote, however that one has ended.

use super::key::{Key, Request};
use super::site::Site;
use super::store::Store;
use holdfast_api::BackendStatus;
use holdfast_api::files::FilesState;
use holdfast_tests::harness::{LONG, binary, lacks_root, seed, skip};
use nix::sys::signal::Signal;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::json;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Output};

const TEMPLATE: &str = "app";
/// The user of the containers' image.
const IMAGE_UID: u32 = 4321;

/// What happens between two wakes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Between {
    /// The backend ends, and the key starts at home without waiting for the save.
    Home,
    Drain,
    Crash,
    /// The drone is restarted by SIGHUP while the backend runs.
    Reload,
    KillDrone,
    StopDrone,
    Deploy,
}

use Between::{Crash, Deploy, Drain, Home, KillDrone, Reload, StopDrone};

const EACH_BUT_DEPLOY: [Between; 6] = [Drain, Home, Crash, Reload, KillDrone, StopDrone];

/// Few deploys, since each has a trial of many seconds.
fn a_hundred() -> Vec<Between> {
    let mut all: Vec<_> = EACH_BUT_DEPLOY.into_iter().cycle().take(96).chain([Deploy; 4]).collect();
    all.shuffle(&mut StdRng::seed_from_u64(seed()));
    all
}

/// Runs `templates put` or `templates deploy` with the key's configuration.
async fn templates(site: &Site, command: &str, key: &Key, code: i32) -> String {
    let file = site.cluster.dir().join("template.json");
    std::fs::write(&file, key.spawn_config().to_string()).unwrap();
    site.holdfast(&["templates", command, TEMPLATE, file.to_str().unwrap()], code).await
}

/// Wakes the key once, and again after each event.
async fn wake_between(site: &mut Site, key: &mut Key, events: &[Between]) {
    templates(site, "put", key, 0).await;
    key.template = Some(TEMPLATE);
    let mut at = 0;
    let mut backend = site.wake_at(at, key).await;
    for (number, event) in events.iter().enumerate() {
        match event {
            Home => site.end(&backend.id).await,
            Drain => {
                site.holdfast(&["drones", "drain", &backend.drone, "--deadline", "0s", "--wait"], 0).await;
                assert_eq!(site.files(key).await.state, FilesState::Saved, "after a drain");
            }
            Crash => {
                // It may die before it responds.
                let _ = key.ask(&site.cluster.http, &backend, Request::Crash).await;
                site.cluster.wait_status(&backend.id, BackendStatus::Terminated).await;
            }
            Reload | KillDrone => {
                site.cluster.drones[at].signal(if *event == Reload {
                    Signal::SIGHUP
                } else {
                    Signal::SIGKILL
                });
                site.cluster.drones[at].wait(LONG).await;
                site.restart(at).await;
                assert_eq!(site.wake(key).await.id, backend.id, "the backend is adopted");
                site.end(&backend.id).await;
            }
            StopDrone => {
                site.cluster.drones[at].terminate().await;
                assert_eq!(site.files(key).await.state, FilesState::Saved, "after SIGTERM");
                site.restart(at).await;
            }
            Deploy => {
                key.config["executable"]["env"]["VERSION"] = json!(number.to_string());
                templates(site, "deploy", key, 0).await;
            }
        }
        if !matches!(event, Home | Deploy) {
            at = (at + 1) % site.cluster.drones.len();
        }
        let next = site.wake_at(at, key).await;
        assert!(next.fencing_token > backend.fencing_token, "{event:?}");
        backend = next;
    }
    site.end(&backend.id).await;
    let head = site.saved(key).await;
    assert_eq!(site.files(key).await.loss, None);
    let mut counts = BTreeMap::<_, usize>::new();
    events.iter().for_each(|event| *counts.entry(event).or_default() += 1);
    let (wakes, rows) = (events.len(), key.rows.len());
    println!(
        "{}: {wakes} of {wakes} wakes found every row, after {counts:?}; {rows} rows, {} bytes",
        key.name, head.bytes
    );
}

async fn sqlite(events: &[Between]) {
    let store = Store::start().await;
    let mut site = Site::start(store.plan().drones(3)).await;
    wake_between(&mut site, &mut Key::sqlite(), events).await;
}

async fn postgres(events: &[Between]) {
    let store = Store::start().await;
    let mut site = Site::start(store.plan().public_dir()).await;
    wake_between(&mut site, &mut Key::postgres(), events).await;
}

/// An image of `test-backend` on the machine's engine. It is removed with its containers when this is dropped.
struct Image(String);

fn shell(script: &str, arguments: &[&str]) -> Output {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script, "sh"]).args(arguments).env("DOCKER_HOST", "unix:///var/run/docker.sock");
    shell.env_remove("DOCKER_CONTEXT").output().unwrap()
}

impl Image {
    fn import() -> Option<Self> {
        if lacks_root() {
            return None;
        }
        if !shell("docker version", &[]).status.success() {
            skip("no container engine responds to `docker version`");
            return None;
        }
        // The drone's tests remove what has such a name once its process is gone.
        let image = Self(format!("holdfast-drone-test-{}-{}", std::process::id(), rand::random::<u32>()));
        let (root, program) = (tempfile::tempdir().unwrap(), binary("test-backend"));
        let script = r#"
            cd "$1"
            strip "$2" -o backend
            cp --parents --dereference $(ldd backend | grep -o '/[^ ]*') .
            chmod -R a+rX .
            tar -c . | docker import --change 'ENTRYPOINT ["/backend"]' --change "USER $3:$3" - "$4:test""#;
        let arguments =
            [root.path().to_str().unwrap(), program.to_str().unwrap(), &IMAGE_UID.to_string(), &image.0];
        let imported = shell(script, &arguments);
        assert!(imported.status.success(), "{imported:?}");
        Some(image)
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        shell(
            r#"docker ps -aq --filter "name=$1" | xargs -r docker rm -fv; docker image rm -f "$1:test""#,
            &[&self.0],
        );
    }
}

async fn container(events: &[Between]) {
    let Some(image) = Image::import() else { return };
    let store = Store::start().await;
    let plan = store.plan().name(&format!("{}.example:1", image.0)).drone_env("HOLDFAST_RUNTIME", "docker");
    let (mut site, mut key) = (Site::start(plan).await, Key::container(&format!("{}:test", image.0)));
    wake_between(&mut site, &mut key, events).await;
    let (backend, found) = site.read(&key).await;
    assert_eq!(found.env["HOLDFAST_FILES_DIR"], "/data");
    let at = site.cluster.drones.iter().position(|drone| drone.label == backend.drone).unwrap();
    assert_eq!(site.copies(at, "copies", &key)[0].join("row-1").metadata().unwrap().uid(), IMAGE_UID);
}

#[tokio::test]
async fn sqlite_finds_every_row_after_each_kind_of_end() {
    sqlite(&EACH_BUT_DEPLOY).await;
}

#[tokio::test]
async fn postgres_finds_every_row_after_a_drain_and_a_crash() {
    postgres(&[Drain, Crash]).await;
}

#[tokio::test]
async fn a_container_that_is_not_root_finds_every_row_in_data() {
    container(&[Drain, KillDrone]).await;
}

#[tokio::test]
#[ignore = "long: make soak"]
async fn sqlite_finds_every_row_in_a_hundred_wakes() {
    sqlite(&a_hundred()).await;
}

#[tokio::test]
#[ignore = "long: make soak"]
async fn postgres_finds_every_row_in_a_hundred_wakes() {
    postgres(&a_hundred()).await;
}

#[tokio::test]
#[ignore = "long: make soak"]
async fn a_container_finds_every_row_in_a_hundred_wakes() {
    container(&a_hundred()).await;
}

#[tokio::test]
async fn a_wake_at_home_asks_nothing_of_the_store_and_a_stopping_drone_waits_for_the_save() {
    let (store, mut site) = Store::with_site().await;
    let mut key = Key::plain(&site.cluster, "k");
    site.visit(0, &mut key).await;
    let steps = store.gate.steps();
    store.gate.hold_after(0);
    site.wake_at(0, &mut key).await;
    assert_eq!(store.gate.steps(), steps);

    site.cluster.drones[0].signal(Signal::SIGTERM);
    store.gate.wait_holding().await;
    site.wait_state(&key, FilesState::Saving).await;
    assert_eq!(site.drone(0).await.unsaved_files, Some(1));
    assert_eq!(site.cluster.drones[0].ended(), None);
    store.gate.release();
    assert!(site.cluster.drones[0].wait(LONG).await.success());
    assert_eq!(site.files(&key).await.state, FilesState::Saved);
    site.wake_at(1, &mut key).await;
}

#[tokio::test]
async fn a_deploy_that_goes_back_restores_nothing_and_names_the_save_from_before_its_trial() {
    let (_store, site) = Store::with_site().await;
    let mut key = Key::plain(&site.cluster, "k");
    templates(&site, "put", &key, 0).await;
    key.template = Some(TEMPLATE);
    site.visit(1, &mut key).await;
    site.wake_at(0, &mut key).await;

    key.script = "rm -f row-1; exit 1".to_owned();
    let said = templates(&site, "deploy", &key, 1).await;
    let (backend, found) = site.read(&key).await;
    assert_eq!(found.rows, key.rows[1..], "{said}");
    let save = said.split_whitespace().skip_while(|word| *word != "--save").nth(1);
    site.end(&backend.id).await;
    site.saved(&key).await;
    site.holdfast(&["files", "restore", "k", "--save", save.expect(&said)], 0).await;
    site.wake_at(1, &mut key).await;
}
