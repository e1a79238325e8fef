//! `holdfast restore`. The keys get their files by imports, so that no test waits out the quarantine.

use super::site::{DOMAIN, Machine, MachineNetwork, run};
use holdfast_test_s3::S3;
use holdfast_tests::harness::{LONG, files_below, wait_slowly};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

type Variables = [(String, String)];

/// Makes `text` the content of the key's only file.
async fn write(machine: &Machine, key: &str, text: &str, store: &str, variables: &Variables) {
    fs::write(machine.dir.join("text"), text).unwrap();
    run(Command::new("tar").args(["-cf", "in.tar", "text"]).current_dir(&machine.dir)).unwrap();
    let import = format!("files import {key} {}/in.tar --files-store {store}", machine.dir.display());
    wait_slowly("an import", LONG, async || run(machine.cli_command(&import).envs(variables.to_vec()))).await;
}

async fn read(machine: &Machine, key: &str, variables: &Variables) -> String {
    let export = format!("files export {key} -o {}/out.tar", machine.dir.display());
    wait_slowly("an export", LONG, async || run(machine.cli_command(&export).envs(variables.to_vec()))).await;
    run(Command::new("tar").args(["-xOf", "out.tar"]).current_dir(&machine.dir)).unwrap()
}

/// Waits until the program `name` has printed `text`, and returns all that it has printed.
async fn printed(machine: &Machine, name: &str, text: &str) -> String {
    wait_slowly(text, LONG, async || {
        let log = fs::read_to_string(machine.log(name)).unwrap();
        if log.contains(text) { Ok(log) } else { Err(log) }
    })
    .await
}

/// Runs the command as `restore`, and starts these programs when it asks for them.
async fn begin(machine: &mut Machine, words: &str, programs: &[&str]) {
    machine.spawn("restore", &mut machine.local(words));
    printed(machine, "restore", "Start the controller now").await;
    machine.start_only(programs);
}

/// Waits until `holdfast-renew` has noted the cluster's longest ttl. Until then a restore asks for it.
async fn wait_for_noted_ttl(machine: &Machine) {
    wait_slowly("the note of the longest ttl", LONG, async || fs::metadata(machine.file("max-ttl"))).await;
}

async fn back_up(machine: &Machine) {
    wait_slowly("a backup", LONG, async || {
        let said = run(&mut machine.unit("backup").unwrap())?;
        if said.contains("backed up") { Ok(()) } else { Err(said) }
    })
    .await;
}

#[tokio::test]
async fn a_restore_waits_for_survivors_takes_the_newest_saves_and_lists_a_loss_before_it_is_accepted() {
    let site = MachineNetwork::new();
    let [mut one, mut two, mut three] =
        [site.machine("one", 1), site.machine("two", 2), site.machine("three", 3)];
    let backup = site.dir.path().join("backup");
    fs::create_dir(&backup).unwrap();
    let token = one.init(&format!("--roles controller,drone --files-backup file://{}", backup.display()));
    one.start();
    one.wait_for_voters(1).await;
    for (voters, machine) in [(2, &mut two), (3, &mut three)] {
        machine.join(&token, "--roles controller");
        machine.start_only(&["controller"]);
        machine.wait_for_voters(voters).await;
    }
    for key in ["backed-up", "behind"] {
        write(&three, key, "old", "cluster://", &[]).await;
    }
    wait_slowly("three copies that the first machine knows of", LONG, async || {
        let status: Value =
            serde_json::from_str(&run(&mut three.cli_command("files status --json"))?).unwrap();
        let is_known = one.read("members").contains(&three.url());
        if status["copies"] == 3 && is_known { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    wait_for_noted_ttl(&one).await;
    one.stop("renew", Signal::SIGKILL);
    one.stop("controller", Signal::SIGTERM);
    write(&three, "backed-up", "new", "cluster://", &[]).await;
    back_up(&three).await;
    write(&three, "behind", "new", "cluster://", &[]).await;
    three.cli(&format!("snapshot save {}/lib/backups/last.backup", one.dir.display()));
    three.kill();

    let refusal = run(&mut one.local("restore --yes")).unwrap_err();
    assert!(refusal.contains(&format!("responds at {},", two.address)), "{refusal}");
    two.kill();
    fs::remove_dir_all(two.dir.join("lib/files-1")).unwrap();
    assert!(run(&mut one.local("restore")).unwrap_err().contains("Add --yes"));
    begin(&mut one, "restore --yes", &["controller"]).await;
    let said = printed(&one, "restore", &format!("@{}\n", one.address)).await;
    assert!(said.contains("controllers of: three, two") && !said.contains("warning"), "{said}");
    one.stop("restore", Signal::SIGKILL);
    let join = said.lines().find_map(|line| line.strip_prefix("  holdfast ")).unwrap();
    begin(&mut two, join, &["controller"]).await;
    printed(&two, "restore", "of the restored cluster").await;

    // A change of the leader may interrupt it.
    let refusal = wait_slowly("the list", LONG, async || {
        let said = run(&mut one.local("restore --yes --lost three")).unwrap_err();
        if said.contains("add --accept-loss") { Ok(said) } else { Err(said) }
    })
    .await;
    assert!(refusal.contains("1 will go back") && refusal.contains("\nbehind "), "{refusal}");
    assert_eq!(one.client().files_stores().await.unwrap()[0].epoch, None);
    wait_slowly(
        "the restore",
        LONG,
        async || run(&mut one.local("restore --yes --lost three --accept-loss")),
    )
    .await;
    assert_eq!([read(&one, "backed-up", &[]).await, read(&one, "behind", &[]).await], ["new", "old"]);
    assert!(!one.cli("machines list").contains("three"));
    for machine in [&one, &two] {
        let claims = files_below(&machine.dir.join("lib/files-1/owners"));
        assert!(
            claims.iter().any(|it| it.to_string_lossy().starts_with(&format!("{:020}-", 1))),
            "{claims:?}"
        );
        let entries = machine.dir.join("lib").read_dir().unwrap().flatten();
        assert_eq!(entries.filter(|it| it.path().join("controller-1/state").exists()).count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn with_no_machine_left_the_saved_settings_restore_a_cluster_whose_store_is_a_bucket() {
    let site = MachineNetwork::new();
    let s3 = S3::start().await;
    let variables = s3.variables();
    let mut one = site.machine("one", 1);
    let init = format!("init --domain {DOMAIN} --roles controller,drone --files-store {}", s3.url());
    one.try_set_up(&init, &variables).unwrap();
    one.start_only(&["controller", "drone"]);
    write(&one, "k", "old", &s3.url(), &variables).await;
    let elsewhere = site.dir.path().display();
    run(&mut one.local(&format!("machines save-settings {elsewhere}/machine.tar"))).unwrap();
    one.cli(&format!("snapshot save {elsewhere}/state"));
    write(&one, "k", "new", &s3.url(), &variables).await;
    one.kill();
    for dir in ["etc", "lib"] {
        fs::remove_dir_all(one.dir.join(dir)).unwrap();
    }

    assert!(run(&mut one.local("restore --yes")).unwrap_err().contains("--settings"));
    let restore = format!("restore --yes --settings {elsewhere}/machine.tar");
    let rehearsal = format!("{restore} --backup {elsewhere}/state --rehearse");
    let verdict = run(&mut one.local(&rehearsal)).unwrap();
    assert!(verdict.contains("1 would come back, 0 would go back, 0 would be missing"), "{verdict}");
    assert!(verdict.contains("not counted: whatever was written after"), "{verdict}");
    // The longest ttl may have been raised since the settings were saved.
    assert!(run(&mut one.local(&restore)).unwrap_err().contains("--quarantine DURATION"));
    let restore = format!("{restore} --quarantine 60s");
    assert!(run(&mut one.local(&restore)).unwrap_err().contains("--backup FILE"));
    begin(&mut one, &format!("{restore} --backup {elsewhere}/state"), &["controller", "drone"]).await;
    printed(&one, "restore", "holdfast tokens list").await;
    assert_eq!(one.client().files_stores().await.unwrap()[0].epoch, Some(2));
    let last =
        wait_slowly("the history", LONG, async || one.client().files_history("k", "").await).await[0].id;
    assert_eq!(read(&one, &format!("k --save {last} --files-store {}", s3.url()), &variables).await, "new");
}

#[tokio::test]
async fn a_rehearsal_changes_nothing_and_tells_a_usable_backup_from_a_damaged_one() {
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    let spare = site.machine("spare", 2);
    let backup = site.dir.path().join("backup");
    let temporary = site.dir.path().join("temporary");
    for dir in [&backup, &temporary] {
        fs::create_dir(dir).unwrap();
    }
    one.init(&format!("--roles controller,drone --files-backup file://{}", backup.display()));
    one.start_only(&["controller", "drone"]);
    write(&one, "k", "old", "cluster://", &[]).await;
    back_up(&one).await;
    let archive = site.dir.path().join("machine.tar");
    run(&mut one.local(&format!("machines save-settings {}", archive.display()))).unwrap();
    write(&one, "k", "new", "cluster://", &[]).await;
    one.cli(&format!("snapshot save {}/lib/backups/last.backup", one.dir.display()));

    let rehearse = |machine: &Machine, flags: &str| {
        let mut command = machine.local(&format!("restore --rehearse --json {flags}"));
        let ended = command.env("TMPDIR", &temporary).output().unwrap();
        let verdict: Value = serde_json::from_slice(&ended.stdout).unwrap_or_else(|_| panic!("{ended:?}"));
        assert_eq!(verdict["usable"], ended.status.success(), "{verdict}");
        (ended.status.code().unwrap(), verdict["keys"][0]["fate"].as_str().unwrap().to_owned())
    };
    let stored = || {
        let files = files_below(&backup).into_iter();
        BTreeMap::from_iter(files.map(|file| (file.clone(), fs::read(backup.join(file)).unwrap())))
    };
    let before = stored();
    let settings = format!("--settings {}", archive.display());
    assert_eq!(rehearse(&spare, &settings), (0, "comes_back".to_owned()));
    assert_eq!(rehearse(&one, ""), (0, "goes_back".to_owned()));
    assert_eq!(rehearse(&one, "--from none"), (1, "missing".to_owned()));
    assert!(stored() == before, "the backup has changed");
    assert_eq!(read(&one, "k", &[]).await, "new");

    for (file, mut bytes) in before {
        if file.starts_with("keys") {
            *bytes.last_mut().unwrap() ^= 1;
            fs::write(backup.join(file), bytes).unwrap();
        }
    }
    assert_eq!(rehearse(&spare, &settings), (1, "missing".to_owned()));
    let damaged = one.dir.join("lib/backups/damaged.backup");
    fs::write(&damaged, "damaged").unwrap();
    let said = one.local("restore --rehearse --from none").env("TMPDIR", &temporary).output().unwrap().stderr;
    let said = String::from_utf8(said).unwrap();
    assert!(said.contains("/damaged.backup") && !said.contains("holdfast-rehearsal-"), "{said}");
    for dir in [&spare.dir, &temporary] {
        assert_eq!(dir.read_dir().unwrap().count(), 0, "{dir:?}");
    }
}

#[tokio::test]
async fn a_cluster_without_drones_is_restored_from_its_first_backup_and_knows_of_that_backup() {
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    let backup = site.dir.path().join("backup");
    fs::create_dir(&backup).unwrap();
    one.init(&format!("--roles controller --files-backup file://{}", backup.display()));
    one.start_only(&["controller"]);
    back_up(&one).await;
    one.kill();
    fs::remove_dir_all(one.dir.join("lib")).unwrap();

    // Only `holdfast-renew` notes the longest ttl, and it has never run here.
    begin(&mut one, "restore --yes --accept-loss --quarantine 60s", &["controller"]).await;
    printed(&one, "restore", "holdfast tokens list").await;
    let backups = one.client().backups().await.unwrap();
    assert!(backups[0].has_succeeded && backups[0].keep_ms.is_some(), "{backups:?}");
}

#[tokio::test]
async fn a_restore_takes_the_survivors_branch_and_lists_the_one_that_has_claimed_the_backup() {
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    let backup = site.dir.path().join("backup");
    fs::create_dir(&backup).unwrap();
    let programs = ["controller", "drone"];
    // The other branch has to wait out its quarantine before it can write.
    let lease = "renew=1s,soft=4s,hard=4500ms,expiry=6s";
    one.init(&format!("--roles controller,drone --lease {lease} --files-backup file://{}", backup.display()));
    one.start_only(&programs);
    write(&one, "k", "old", "cluster://", &[]).await;
    back_up(&one).await;
    write(&one, "k", "real", "cluster://", &[]).await;
    let real = one.client().get_cluster().await.unwrap().cluster_id.unwrap();
    // A take-over counts a new copy only once its marker says that it has caught up.
    wait_slowly("the copy's marker", LONG, async || {
        let marker = fs::read_to_string(one.dir.join("lib/files-1/keys/COPY")).unwrap();
        if marker.contains(r#""was_complete":true"#) { Ok(()) } else { Err(marker) }
    })
    .await;
    one.stop("controller", Signal::SIGTERM);
    one.kill();

    let data = one.dir.join("lib");
    let survivor = site.dir.path().join("survivor");
    fs::rename(&data, &survivor).unwrap();
    // Only `holdfast-renew` notes the longest ttl, and it does not run here.
    begin(&mut one, "restore --yes --accept-loss --quarantine 6s", &programs).await;
    printed(&one, "restore", "holdfast tokens list").await;
    write(&one, "k", "rehearsed", "cluster://", &[]).await;
    back_up(&one).await;
    let rehearsal = one.client().get_cluster().await.unwrap().cluster_id.unwrap();
    one.kill();
    fs::remove_file(one.log("restore")).unwrap();
    fs::remove_dir_all(&data).unwrap();
    // With no machine left the branch looks like the successor, so its parent is named.
    let said = String::from_utf8(one.local("restore --rehearse").output().unwrap().stderr).unwrap();
    assert!(said.contains(&format!("{rehearsal}, which was itself restored from cluster {real}")), "{said}");
    fs::rename(&survivor, &data).unwrap();

    begin(&mut one, "restore --yes --quarantine 6s", &programs).await;
    let said = printed(&one, "restore", "holdfast tokens list").await;
    assert_eq!(one.client().get_cluster().await.unwrap().restored_from.unwrap().cluster_id, real);
    assert_eq!(read(&one, "k", &[]).await, "real");
    // Once for the state, and once for the files.
    assert_eq!(said.matches(&rehearsal).count(), 2, "{said}");
}

#[tokio::test]
async fn a_machine_with_changes_that_the_restored_state_lacks_joins_only_with_consent() {
    let site = MachineNetwork::new();
    let [mut one, mut two] = [site.machine("one", 1), site.machine("two", 2)];
    let token = one.init("--roles controller");
    one.start();
    one.wait_for_voters(1).await;
    two.join(&token, "--roles controller");
    two.start_only(&["controller"]);
    two.wait_for_voters(2).await;
    let state = site.dir.path().join("state");
    one.cli(&format!("snapshot save {}", state.display()));
    wait_slowly("a change", LONG, async || run(&mut one.cli_command("keys env k A=1"))).await;
    wait_for_noted_ttl(&one).await;
    one.kill();
    two.kill();

    begin(&mut one, &format!("restore --yes --backup {}", state.display()), &["controller"]).await;
    let said = printed(&one, "restore", &format!("@{}\n", one.address)).await;
    assert!(said.contains("These access tokens will be valid") && said.contains("(admin)"), "{said}");
    let join = said.lines().find_map(|line| line.strip_prefix("  holdfast ")).unwrap();
    let refusal = run(&mut two.local(&format!("{join} --yes"))).unwrap_err();
    assert!(refusal.contains("lost: keys' variables.") && refusal.contains("restore.json"), "{refusal}");
    assert!(two.dir.join("lib/controller-1/state").exists());
    begin(&mut two, &format!("{join} --accept-loss"), &["controller"]).await;
    printed(&two, "restore", "of the restored cluster").await;
}
