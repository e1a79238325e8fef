//! `exclude`, `"save": "always"`, and drones whose records say that they read only the first format of saves.

use super::*;

fn newer_settings() -> [Value; 2] {
    [
        json!({"save": "response", "home": false, "exclude": ["*.log"]}),
        json!({"save": "always", "home": false}),
    ]
}

fn older_settings() -> Value {
    json!({"save": "response", "home": false})
}

#[tokio::test]
async fn a_bad_pattern_is_refused_by_name_in_a_connect_and_in_a_template() {
    let server = Server::start_with_tokens().await;
    for (exclude, says) in [
        (json!(["*.log", "[a"]), r#"spawn_config.files.exclude pattern "[a" is invalid"#),
        (json!(["a\nb"]), r#"spawn_config.files.exclude pattern "a\nb" must not"#),
        (json!(vec!["x"; 129]), "spawn_config.files.exclude has 129 patterns"),
        (json!("*.log"), "files"),
    ] {
        let files = json!({"exclude": exclude});
        assert_refused(connect(&server, "k", files.clone(), 0).await, 400, "InvalidRequest", says);
        let stored = server.call(ADMIN, "PUT /ctrl/templates/app", with_files(files)).await;
        assert_refused(stored, 400, "InvalidRequest", says);
    }
    server.stop().await;
}

#[tokio::test]
async fn the_newer_settings_reach_only_a_newer_drone_and_are_repeated_in_responses() {
    let server = Server::start_with_tokens().await;
    let older = FilesDrone::owner(&server, "dr-old", STORE).await;
    older.report_exactly(json!({"store": STORE, "set_aside": 0})).await;
    for files in newer_settings() {
        assert_refused(
            connect(&server, "k", files.clone(), 0).await,
            503,
            "NoDroneAvailable",
            "upgrade the drones",
        );
        let stored = ok(&server, "PUT /ctrl/templates/app", with_files(files)).await;
        assert!(stored["warnings"][0].as_str().unwrap().contains("upgrade the drones"), "{stored}");
    }
    let mut newer = FilesDrone::owner(&server, "dr-new", STORE).await;
    let files = json!({"on_loss": "resume", "save": "always", "every_seconds": 10, "home": false, "exclude": ["*.log", "!a.log"]});
    ok(&server, "PUT /ctrl/templates/app", with_files(files.clone())).await;
    assert_eq!(get(&server, "/ctrl/templates/app").await["spawn_config"]["files"], files);
    let started = ok(&server, "POST /ctrl/connect", json!({"key": key("k"), "template": "app"})).await;
    assert_eq!((&started["drone"], &started["files"]), (&json!("dr-new"), &files));
    let spawn = newer.next("Action").await.to_string();
    assert!(spawn.contains(r#""exclude":["*.log","!a.log"]"#), "{spawn}");
    server.stop().await;
}

#[tokio::test]
async fn an_older_drone_gets_no_start_and_no_job_of_a_key_that_a_newer_one_has_had() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    let token = home.leave_unsaved("k", older_settings()).await;
    home.close("k", token).await;
    let mut reply = home.query(json!({"Read": {"key": key("k")}})).await;
    assert_eq!(reply["Ok"]["keys"][0]["record"]["format"].take(), "V2");

    // The only drone's record now lacks format 2.
    home.report_exactly(json!({"store": STORE, "set_aside": 0})).await;
    assert_refused(
        connect(&server, "k", older_settings(), 0).await,
        503,
        "NoDroneAvailable",
        "upgrade the drones",
    );
    for (line, body) in [
        ("GET /ctrl/key/files/history?name=k", Value::Null),
        ("POST /ctrl/key/files/restore", json!({"name": "k"})),
        ("POST /ctrl/key/files/delete", json!({"name": "k"})),
    ] {
        assert_refused(server.call(ADMIN, line, body).await, 503, "FilesUnavailable", "upgrade the drones");
    }
    assert_eq!(start(&server, "other", older_settings()).await, "dr-a");
    server.stop().await;
}

#[tokio::test]
async fn a_drone_that_is_short_of_watches_is_noted_with_its_large_running_keys() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    for (name, entries) in [("small", 199), ("large", 200)] {
        start(&server, name, json!(true)).await;
        let mut saved = save(drone.open(name, Value::Null, false).await, "running");
        saved["files"] = json!(entries);
        assert_eq!(drone.change(name, json!({"Commit": {"parent": null, "save": saved}})).await, "Done");
    }
    let note = async |name: &str| get(&server, &format!("/ctrl/key/files?name={name}")).await["note"].take();
    assert_eq!(note("large").await, Value::Null);
    drone.report(json!({"store": STORE, "set_aside": 0, "lacks_watches": true})).await;
    let said = note("large").await.to_string();
    assert!(said.contains("dr-a is short of inotify watches") && said.contains("max_user_watches"), "{said}");
    assert_eq!(note("small").await, Value::Null);
    let health = get(&server, "/ctrl/health").await;
    assert!(health["notes"].to_string().contains("drone_short_of_watches"), "{health}");
    drone.end("large").await;
    assert_eq!(note("large").await, Value::Null);
    server.stop().await;
}
