//! What a newcomer guesses either works, or names what does, and has no other effect.

use crate::commands::{assert_fails, command, run, stderr, stdout};
use holdfast_api::ApiErrorKind::{Forbidden, NotFound};
use holdfast_fake_controller::{CONNECTED, Fake, closed_url, json, refusal, sse};
use serde_json::{Value, json as value};

#[tokio::test]
async fn a_verb_after_certs_writes_nothing() {
    let url = closed_url().await;
    let dir = tempfile::tempdir().unwrap();
    let certs = async |line: &str| {
        let args: Vec<&str> = line.split(' ').collect();
        command(&url, &args).current_dir(dir.path()).output().await.unwrap()
    };
    for line in ["certs list", "certs help", "certs add example.net", "certs Show", "hosts certificate list"]
    {
        assert_fails(&certs(line).await, 2, "`holdfast hosts certificate`");
    }
    assert_fails(&certs("certs ca").await, 2, "the CA's own files");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    assert!(certs("certs controller list:7201").await.status.success());
    assert!(dir.path().join("certs/controller.pem").exists() && dir.path().join("certs/list.pem").exists());
}

#[tokio::test]
async fn wait_means_the_same_for_run_and_lock_acquire() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("settings.toml");
    for (name, end) in [("run", " -- true"), ("lock acquire", "")] {
        let variable = format!("HOLDFAST_{}_WAIT", name.replace(' ', "_").to_uppercase());
        // A longer wait is split into several requests, so the first shows only whether it exceeds this.
        let long_ms = 9_000;
        for (flags, in_env, in_file, wait_ms) in [
            ("k", "", "", 0..=0),
            ("k --wait", "", "", long_ms..=u64::MAX),
            ("--wait k", "", "", long_ms..=u64::MAX),
            ("--wait --key k", "0", "", long_ms..=u64::MAX),
            ("--wait 8s k", "", "", 1..=8_000),
            ("--key k --wait=8s", "", "", 1..=8_000),
            ("k --wait --wait-timeout 8s", "", "", 1..=8_000),
            ("k", "1", "", long_ms..=u64::MAX),
            ("k", "8s", "wait = true", 1..=8_000),
            ("k", "No", "wait = true", 0..=0),
            ("k", "", "wait = true", long_ms..=u64::MAX),
            ("k", "", "wait = '8s'", 1..=8_000),
            ("k", "", "wait = 0", 0..=0),
        ] {
            let controller = Fake::start(|_, _| refusal(Forbidden)).await;
            std::fs::write(&file, format!("[{}]\n{in_file}", name.replace(' ', "."))).unwrap();
            let line = format!("{name} {flags}{end}");
            let mut command = command(&controller.url, &line.split(' ').collect::<Vec<_>>());
            let output = command.env(&variable, in_env).env("HOLDFAST_CLI_CONFIG", &file).output().await;
            assert_fails(&output.unwrap(), 1, "Forbidden");
            let asked: Value = serde_json::from_str(&controller.asked()[0].body).unwrap();
            assert_eq!(asked["name"], "k", "{line}");
            let asked_ms = asked["wait_ms"].as_u64().unwrap_or(0);
            assert!(wait_ms.contains(&asked_ms), "{line}, {in_env}, {in_file}: {asked}");
        }
    }
}

#[tokio::test]
async fn a_key_in_place_of_a_backend_is_pointed_to_the_command_for_keys() {
    let controller = Fake::start(|_, asked| match asked.line.split('?').next().unwrap() {
        "GET /ctrl/key/status" if asked.line.contains("room") => {
            let backend: Value = serde_json::from_str(crate::commands::BACKEND).unwrap();
            let status =
                value!({"name": "room", "namespace": "", "held": true, "crashes": 0, "backends": [backend]});
            json(&status.to_string())
        }
        _ => refusal(NotFound),
    })
    .await;
    assert_fails(&run(&controller.url, &["backends", "logs", "room"]).await, 1, "`holdfast keys logs`");
    assert_fails(&run(&controller.url, &["backends", "logs", "ba-9"]).await, 1, "(NotFound)");
}

#[tokio::test]
async fn a_conflict_names_only_the_flags_that_were_typed() {
    let output =
        run(&closed_url().await, &["connect", "--key", "k", "--template", "t", "--max-idle=5m"]).await;
    assert_fails(&output, 2, "'--template <NAME>' cannot be used with '--max-idle <DURATION>'");
}

#[tokio::test]
async fn a_program_that_never_started_is_explained_once_and_has_no_logs_to_see() {
    let controller = Fake::start(|number, _| match number {
        0 => json(CONNECTED),
        _ => sse(r#"data: {"status":"terminated","time":1,"termination_reason":"internalerror","message":"no such file"}

"#),
    })
    .await;
    let output = run(&controller.url, &["connect", "--key", "k", "--wait", "--", "server"]).await;
    assert!(stderr(&output).ends_with("ba-1 terminated before it was ready: no such file\n"), "{output:?}");
}

#[tokio::test]
async fn each_restore_names_the_other_two() {
    let restores = ["restore", "snapshot restore", "files restore"];
    for restore in restores {
        let args: Vec<&str> = restore.split(' ').chain(["--help"]).collect();
        let help = run(&closed_url().await, &args).await;
        for other in restores {
            assert!(
                stdout(&help).contains(&format!("\n  holdfast {other}  ")),
                "{}{}",
                stdout(&help),
                stderr(&help)
            );
        }
    }
}
