//! Which store `init` and `join` give to the programs, and who learns where its backups go.

use super::checks::assert_refused;
use super::site::{API_PORT, DOMAIN, Machine, MachineNetwork, run};
use holdfast_api::ControllerUrl;
use holdfast_api::machine::MachineRole;
use holdfast_api::machines::JoinRequest;
use holdfast_client::{Client, ClientTls};
use holdfast_test_s3::S3;
use holdfast_tests::harness::{LONG, files_below, wait_slowly};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::fs;

/// The URL of a new, empty directory.
fn directory_store(site: &MachineNetwork, name: &str) -> String {
    let dir = site.dir.path().join(name);
    fs::create_dir(&dir).unwrap();
    format!("file://{}", dir.display())
}

async fn start_controller(one: &mut Machine) {
    one.start_only(&["controller"]);
    one.wait_for_voters(1).await;
}

/// Changes what later machines get, as an operator may.
fn edit_shared_settings(machine: &Machine, edit: impl FnOnce(&mut Value)) {
    let name = "controller/authority/cluster.json";
    let mut settings: Value = serde_json::from_str(&machine.read(name)).unwrap();
    edit(&mut settings);
    fs::write(machine.file(name), settings.to_string()).unwrap();
}

#[tokio::test]
async fn by_default_each_controller_has_a_copy_which_leave_sets_aside() {
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    let mut two = site.machine("two", 2);
    let token = one.init("");
    one.start();
    one.wait_for_voters(1).await;
    two.join(&token, "");
    two.start();
    two.wait_for_voters(2).await;
    for machine in [&one, &two] {
        assert!(machine.read("drone.env").contains("cluster://"));
    }
    wait_slowly("two copies", LONG, async || {
        let status: Value = serde_json::from_str(&one.cli("files status --json")).unwrap();
        if status["in_use"] == true && status["copies"] == 2 { Ok(()) } else { Err(status.to_string()) }
    })
    .await;

    two.kill();
    let left: Value = serde_json::from_str(&run(&mut two.local("leave --force --json")).unwrap()).unwrap();
    let aside = std::path::Path::new(left["data"].as_str().unwrap());
    assert!(!files_below(&aside.join("files-1")).is_empty());
    assert!(!two.dir.join("lib/files-1").exists());
}

#[tokio::test]
async fn with_a_named_store_or_none_no_controller_gets_a_directory() {
    let site = MachineNetwork::new();
    let store = directory_store(&site, "store");
    let mut one = site.machine("one", 1);
    let token = one.init(&format!("--files-store {store}"));
    start_controller(&mut one).await;
    let mut two = site.machine("two", 2);
    two.join(&token, "");
    // As `init` of version 0.4 has left it without a store.
    edit_shared_settings(&one, |settings| {
        settings.as_object_mut().unwrap().remove("files_store");
    });
    let mut three = site.machine("three", 3);
    three.join(&token, "");

    for machine in [&one, &two, &three] {
        assert!(!machine.read("controller-1.env").contains("FILES_DIR"), "{}", machine.name);
    }
    assert!(one.read("drone.env").contains(&store) && two.read("drone.env").contains(&store));
    assert!(!three.read("drone.env").contains("FILES_STORE"));
}

#[tokio::test]
async fn the_hourly_command_puts_the_controllers_backup_into_the_files_backup() {
    let site = MachineNetwork::new();
    let backup = directory_store(&site, "backup");
    let mut one = site.machine("one", 1);
    one.init(&format!("--files-backup {backup}"));
    one.start();
    // The drone claims the store first.
    wait_slowly("a backup", LONG, async || {
        run(&mut one.unit("backup").unwrap())?;
        let is_empty = files_below(&site.dir.path().join("backup")).is_empty();
        if is_empty { Err("it is empty".to_owned()) } else { Ok(()) }
    })
    .await;
    let fetched = one.dir.join("fetched.backup");
    one.cli(&format!("snapshot fetch {backup} -o {}", fetched.display()));
    one.cli(&format!("snapshot inspect {}", fetched.display()));
}

#[tokio::test]
async fn the_hourly_command_shortens_no_retention_and_a_backup_that_begins_afresh_keeps_a_week() {
    let site = MachineNetwork::new();
    let backup = directory_store(&site, "backup");
    let mut one = site.machine("one", 1);
    one.init(&format!("--files-backup {backup}"));
    one.start();
    wait_status(&one, "files status", &backup).await;
    // The drone claims the store first.
    wait_status(&one, &format!("files backup {backup} --keep 9d"), "kept for 9d").await;
    let hourly = run(&mut one.unit("backup").unwrap()).unwrap();
    assert!(hourly.contains("kept for 9d"), "{hourly}");

    fs::remove_dir_all(site.dir.path().join("backup")).unwrap();
    let forgotten = one.cli_command(&format!("files status --forget-backup {backup}")).output().unwrap();
    assert!(String::from_utf8_lossy(&forgotten.stderr).contains("bare mount point"), "{forgotten:?}");
    assert!(one.cli(&format!("files backup {backup}")).contains("kept for 7d"));
}

async fn wait_status(machine: &Machine, words: &str, text: &str) {
    wait_slowly(text, LONG, async || {
        let said = String::from_utf8(machine.cli_command(words).output().unwrap().stdout).unwrap();
        if said.contains(text) { Ok(()) } else { Err(said) }
    })
    .await;
}

#[tokio::test]
async fn the_status_has_a_backup_that_never_ran_and_one_that_failed_before_a_restart() {
    let site = MachineNetwork::new();
    let backup = directory_store(&site, "backup");
    let mut one = site.machine("one", 1);
    one.init(&format!("--roles controller --files-backup {backup}"));
    start_controller(&mut one).await;
    wait_status(&one, "cluster status", &format!("no backup to {backup} has succeeded yet")).await;
    assert!(!one.cli("files status").contains("failed: "));

    let other = directory_store(&site, "other");
    run(&mut one.cli_command(&format!("files backup {other} --files-store {backup}"))).unwrap_err();
    one.kill();
    start_controller(&mut one).await;
    wait_status(&one, "cluster status", "the last run has failed (").await;
    assert!(one.cli("files status").contains("failed: "));
    let rest = one.cli(&format!("files status --forget-backup {other}"));
    assert!(rest.contains(&backup) && !rest.contains(&other), "{rest}");
}

#[tokio::test]
async fn a_move_switches_a_running_key_and_all_machines_also_absent_and_later_ones() {
    let site = MachineNetwork::new();
    let s3 = S3::start().await;
    let mut one = site.machine("one", 1);
    let token = one.init("");
    one.start();
    one.wait_for_voters(1).await;
    let mut absent = site.machine("absent", 2);
    absent.join(&token, "--roles drone");
    let template = site.dir.path().join("template.json");
    let script =
        "cd $HOLDFAST_FILES_DIR && echo started >>log && exec python3 -m http.server --bind $HOST $PORT";
    fs::write(&template, json!({"executable": {"command": ["sh", "-c", script]}, "files": true}).to_string())
        .unwrap();
    one.cli(&format!("templates put t {}", template.display()));
    let connect = async |one: &Machine| {
        wait_slowly("the key runs", LONG, async || {
            run(&mut one.cli_command("connect --key k --template t --wait"))
        })
        .await;
    };
    connect(&one).await;
    // A machine that has not reported yet would not be waited for.
    wait_status(&one, "machines list --json", "is_applied").await;

    let words = format!("files move {} --dir {}", s3.url(), one.dir.display());
    let unasked = run(one.cli_command(&words).envs(s3.variables())).unwrap_err();
    assert!(unasked.contains("k (running)") && unasked.contains("--yes"), "{unasked}");
    let words = format!("{words} --yes");
    let said = run(one.cli_command(&words).envs(s3.variables())).unwrap();
    assert!(said.starts_with("moved 1 key") && said.contains("machine absent is not up"), "{said}");
    run(&mut absent.local("machines renew")).unwrap();
    let mut later = site.machine("later", 3);
    later.join(&token, "");
    for machine in [&one, &absent, &later] {
        wait_slowly("the drone's settings have the new store", LONG, async || {
            let text = machine.read("drone.env");
            let is_new =
                text.contains(&s3.url()) && text.contains("AWS_ENDPOINT") && !text.contains("cluster://");
            if is_new { Ok(()) } else { Err(text) }
        })
        .await;
    }
    one.stop("drone", Signal::SIGHUP);
    one.start_only(&["drone"]);
    connect(&one).await;
    one.cli("files save k");
    let archive = site.dir.path().join("k.tar");
    run(one
        .cli_command(&format!("files export k --files-store {} -o {}", s3.url(), archive.display()))
        .envs(s3.variables()))
    .unwrap();
    let log = run(std::process::Command::new("tar").arg("-xOf").arg(archive)).unwrap();
    assert!(log.starts_with("started\nstarted\n"), "{log}");
    wait_status(&one, "files status", &format!("its keys have moved to {}", s3.url())).await;

    // It has no copy of the built-in store, and needs none to vote.
    later.start_only(&["controller"]);
    later.wait_for_voters(2).await;
    let repeat = async || run(one.cli_command(&words).envs(s3.variables()));
    assert!(wait_slowly("the move is repeated", LONG, repeat).await.starts_with("moved 0 keys"));
}

#[tokio::test]
async fn only_controllers_get_the_credentials_of_the_backup() {
    const SECRET: &str = "secret-of-the-backup";
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    let token = one.init("--roles controller");
    // No backup runs in this test.
    let url = directory_store(&site, "backup");
    let backup = json!({"url": url, "variables": {"AWS_SECRET_ACCESS_KEY": SECRET}});
    edit_shared_settings(&one, |settings| settings["files_backup"] = backup);
    start_controller(&mut one).await;

    let mut two = site.machine("two", 2);
    two.join(&token, "");
    assert!(two.read("backup.env").contains(SECRET) && two.read("backup.env").contains(&url));
    assert!(two.read("controller/authority/cluster.json").contains(SECRET));
    assert!(!two.read("drone.env").contains(SECRET));

    let secret = token.rsplit('.').next().unwrap();
    let controller = ControllerUrl::parse("url", &format!("https://{secret}@{}", one.at(API_PORT))).unwrap();
    let tls = ClientTls::new(Some(&one.file("ca.pem")), None).unwrap();
    let request = JoinRequest {
        seed: "5".repeat(64),
        name: "three".to_owned(),
        address: site.machine("three", 3).address,
        roles: [MachineRole::Drone, MachineRole::Proxy].into(),
    };
    let joined = Client::with_tls(&[controller], &tls).unwrap().join(&request).await.unwrap();
    assert!(!json!(joined).to_string().contains(SECRET), "the response to a drone has the credentials");
}

#[test]
fn a_backup_that_cannot_work_is_refused() {
    let site = MachineNetwork::new();
    let one = site.machine("one", 1);
    let store = directory_store(&site, "store");
    for (flags, reason) in [
        (format!("--files-backup {store}/missing"), "is not a directory here"),
        ("--files-backup cluster://".to_owned(), "the store of --files-backup cannot be used"),
        (format!("--files-backup {store} --files-store {store}"), "cannot be combined"),
    ] {
        assert_refused(&one, &format!("init --domain {DOMAIN} {flags}"), reason);
    }
}
