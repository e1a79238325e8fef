//! `holdfast tokens` against a controller that answers as the test says.

use crate::commands::{command, run, stderr, stdout};
use holdfast_fake_controller::{Fake, json};
use serde_json::{Value, json as value};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

#[tokio::test]
async fn token_commands_reach_their_paths_and_print_the_secret_alone() {
    const TOKEN: &str =
        r#"{"name":"ci","role":"connect","namespace":"n","created_at":0,"expires_in_ms":3600000}"#;
    let controller = Fake::start(|_, asked| {
        json(&match asked.line.split(' ').next().unwrap() {
            "GET" => format!(r#"{{"tokens":[{TOKEN}]}}"#),
            "POST" => format!(r#"{{"secret":"hf-x",{}"#, &TOKEN[1..]),
            _ => r#"{"updated":true}"#.to_owned(),
        })
    })
    .await;
    let create = ["tokens", "create", "ci", "--role", "connect", "--namespace", "n", "--expires-in", "1h"];
    let created = run(&controller.url, &create).await;
    assert_eq!(stdout(&created), "hf-x\n", "for $(…) in a shell");
    assert!(stderr(&created).contains("not shown again"), "{created:?}");
    let created = run(&controller.url, &[&create[..], &["--json"]].concat()).await;
    assert_eq!(serde_json::from_str::<Value>(stdout(&created)).unwrap()["secret"], "hf-x");
    assert_eq!(
        stdout(&run(&controller.url, &["tokens", "list"]).await),
        "NAME  ROLE     FOR  CREATED               EXPIRES IN\n\
         ci    connect  n    1970-01-01T00:00:00Z          1h\n"
    );
    assert_eq!(stdout(&run(&controller.url, &["tokens", "revoke", "ci"]).await), "ci is revoked\n");
    assert_eq!(controller.lines().last().unwrap(), "DELETE /ctrl/tokens?name=ci");
    assert_eq!(
        serde_json::from_str::<Value>(&controller.asked()[0].body).unwrap(),
        value!({"name": "ci", "role": "connect", "namespace": "n", "expires_in_ms": 3_600_000})
    );
    for wrong in [&["--role", "root"][..], &["--role", "drone"], &["--role", "read", "--namespace", "n"]] {
        let output = run(&controller.url, &[&["tokens", "create", "x"], wrong].concat()).await;
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
}

/// Controllers also connect to each other's API, by which one passes requests on.
#[tokio::test]
async fn the_flags_for_controllers_with_certificates_name_the_ca_of_their_api() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("certs").display().to_string();
    let made = run("http://127.0.0.1:1", &["certs", "10.0.0.1", "10.0.0.2", "--dir", &certs]).await;
    let flag = format!("  --ca {certs}/ca.pem");
    let flags = stdout(&made).lines().filter(|line| *line == flag).count();
    assert_eq!(flags, 3, "those of two controllers, and of the other programs: {made:?}");
}

#[tokio::test]
async fn certificates_are_made_in_a_directory_whose_name_is_not_utf_8() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join(OsStr::from_bytes(b"caf\xe9"));
    let args = ["certs", "10.0.0.1", "--json", "--dir"];
    let made = command("http://127.0.0.1:1", &args).arg(&certs).output().await.unwrap();
    assert!(made.status.success(), "{made:?}");
    assert!(certs.join("ca.pem").is_file() && certs.join("10.0.0.1-key.pem").is_file(), "{made:?}");
    let printed: Value = serde_json::from_str(stdout(&made)).unwrap();
    let shown = |name: &str| format!("{}/caf\u{fffd}/{name}", dir.path().display());
    assert_eq!(printed["ca"], shown("ca.pem"));
    assert_eq!(printed["controllers"][0]["key"], shown("10.0.0.1-key.pem"));
}
