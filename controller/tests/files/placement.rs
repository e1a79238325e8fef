//! Where a key with files starts, and what its callers see while it cannot.

use super::*;
use crate::common::TOKENS;
use crate::watch::Watch;
use holdfast_state::kept::KeptReads;
use holdfast_tests::harness::wait_slowly;

#[tokio::test]
async fn a_key_starts_only_on_drones_of_its_store_and_at_home_if_it_can() {
    let server = Server::start_with_tokens().await;
    let _plain = FilesDrone::connect(&server, "dr-plain", None).await;
    assert_refused(
        connect(&server, "k", json!(true), 0).await,
        503,
        "NoDroneAvailable",
        "has a --files-store",
    );
    let stored = ok(&server, "PUT /ctrl/templates/app", with_files(json!(true))).await;
    assert!(stored["warnings"][0].as_str().unwrap().contains("--files-store"), "{stored}");
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    home.leave_unsaved("k", json!(true)).await;
    // With more backends than any other drone, the home would otherwise be the last choice.
    assert_eq!(start(&server, "load", json!(true)).await, "dr-a");
    let _foreign = FilesDrone::owner(&server, "dr-foreign", OTHER_STORE).await;
    let neighbour = FilesDrone::connect(&server, "dr-b", Some(STORE)).await;

    assert_eq!(start(&server, "k", json!({"on_loss": "wait"})).await, "dr-a");
    let found = ok(&server, "POST /ctrl/connect", json!({"key": key("k")})).await;
    let files = json!({"on_loss": "wait", "save": "always", "every_seconds": 10, "home": true, "exclude": ["/.cache"]});
    assert_eq!(found["files"], files);
    let token = home.open("k", Value::Null, true).await;
    home.end("k").await;
    home.close("k", token).await;
    assert_eq!(start(&server, "k", json!(true)).await, "dr-a");
    home.end("k").await;

    neighbour.report(json!({"store": OTHER_STORE, "set_aside": 0})).await;
    home.drain().await;
    assert_refused(connect(&server, "k", json!(true), 0).await, 503, "NoDroneAvailable", "draining");
    neighbour.report(json!({"store": STORE, "set_aside": 0})).await;
    assert_eq!(start(&server, "k", json!(true)).await, "dr-b");
    server.stop().await;
}

#[tokio::test]
async fn a_key_leaves_a_crowded_home_only_with_saved_files_and_is_never_refused_for_that() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    for number in 0..4 {
        start(&server, &format!("load-{number}"), json!(true)).await;
    }
    let token = home.leave_unsaved("saved", json!(true)).await;
    home.close("saved", token).await;
    home.leave_unsaved("unsaved", json!(true)).await;
    let _neighbour = FilesDrone::connect(&server, "dr-b", Some(STORE)).await;
    // The controller's cached list of drones may not have the neighbour yet.
    holdfast_tests::harness::wait_until("the saved key moves", WAIT_MAX, async || {
        let drone = start(&server, "saved", json!(true)).await;
        if drone == "dr-b" {
            return Ok(());
        }
        home.end("saved").await;
        Err(drone)
    })
    .await;
    for wait_ms in [0, 2_500, 60_000] {
        let (_, connected) = connect(&server, "unsaved", json!(true), wait_ms).await;
        assert_eq!(connected["drone"], "dr-a", "{connected}");
        home.end("unsaved").await;
    }
    server.stop().await;
}

#[tokio::test]
async fn a_key_with_files_starts_only_with_them_and_its_template_cannot_drop_them() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    let token = home.leave_unsaved("k", json!(true)).await;
    assert_refused(connect(&server, "k", json!(false), 0).await, 409, "ChangeUnsafe", "files delete");
    home.close("k", token).await;

    ok(&server, "PUT /ctrl/templates/app", with_files(json!(false))).await;
    for name in ["k", "other"] {
        ok(&server, "POST /ctrl/key/keep", json!({"name": name, "template": "app"})).await;
    }
    wait_until("no kept key is due", || server.store.local().view.count_queued_keys("app", 1).unwrap() == 0)
        .await;
    assert!(holder(&server, "k").is_none() && holder(&server, "other").is_some());
    let reason = get(&server, "/ctrl/key/status?name=k").await["reason"].take();
    assert!(reason.as_str().unwrap().starts_with("not started, because the key has files"), "{reason}");

    ok(&server, "PUT /ctrl/templates/app", with_files(json!(true))).await;
    wait_until("the key is started", || holder(&server, "k").is_some()).await;
    home.open("k", save(token, "end"), false).await;
    home.end("k").await;
    for (line, body) in [
        ("PUT /ctrl/templates/app", with_files(json!(false))),
        ("POST /ctrl/templates/app/trial", json!({"spawn_config": with_files(json!(false))})),
        ("POST /ctrl/templates/app/rollback", json!({})),
    ] {
        assert_refused(server.call(ADMIN, line, body).await, 400, "InvalidRequest", r#"such as "k""#);
    }
    ok(&server, "POST /ctrl/templates/app/rollback", json!({"spare_keys": true})).await;
    let unpinned = server.call(ADMIN, "POST /ctrl/templates/app/unpin", json!({"key": key("k")})).await;
    assert_refused(unpinned, 400, "InvalidRequest", r#"such as "k""#);
    server.stop().await;
}

#[tokio::test]
async fn a_connect_and_a_drain_wait_for_the_save() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    let token = home.leave_unsaved("k", json!(true)).await;
    let _neighbour = FilesDrone::connect(&server, "dr-b", Some(STORE)).await;
    assert_eq!(home.drain().await, 1);
    assert_eq!(get(&server, "/ctrl/drones").await["drones"][0]["unsaved_files"], 1);
    assert_eq!(get(&server, "/ctrl/key/files?name=k").await["state"], "saving");
    let reason = get(&server, "/ctrl/key/status?name=k").await["reason"].take();
    assert!(
        reason.as_str().unwrap().starts_with("waiting for its files: they are on drone dr-a"),
        "{reason}"
    );
    let (status, refusal) = connect(&server, "k", json!(true), 0).await;
    let read: holdfast_api::ApiError = serde_json::from_value(refusal.clone()).unwrap();
    assert_eq!(read.kind, holdfast_api::ApiErrorKind::NoDroneAvailable);
    assert_refused((status, refusal), 503, "FilesUnavailable", "dr-a");

    let saved = async {
        let is_waiting = |line: &str| line.contains("requests that wait for a key") && line.ends_with(" 1");
        while !server.text("/metrics", &[]).await.lines().any(is_waiting) {}
        home.close("k", token).await;
    };
    let (drone, ()) = tokio::join!(start(&server, "k", json!(true)), saved);
    assert_eq!(drone, "dr-b");
    assert_eq!(home.drain().await, 0);
    server.stop().await;
}

#[tokio::test]
async fn a_key_waits_for_a_home_that_cannot_save_until_that_is_declared_lost() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    ok(&server, "PUT /ctrl/templates/app", with_files(json!({"on_loss": "wait"}))).await;
    let request = json!({"key": key("k"), "template": "app", "key_url_ttl_ms": 600_000});
    let connected = ok(&server, "POST /ctrl/connect", request.clone()).await;
    assert_eq!(connected["files"]["on_loss"], "wait");
    let token = home.open("k", Value::Null, false).await;
    home.end("k").await;
    home.fail_to_save("k", token).await;
    home.drain().await;
    home.report(json!({"store": STORE, "problem": "denied", "set_aside": 2})).await;
    let mut neighbour = FilesDrone::connect(&server, "dr-b", Some(STORE)).await;
    assert_refused(
        server.call(ADMIN, "POST /ctrl/connect", request.clone()).await,
        503,
        "FilesUnavailable",
        "too many files",
    );

    let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": "px-a"});
    let path = format!("/ctrl/c/{CLUSTER}/proxy-socket");
    let mut proxy = Client::open_with_token(&server, &path, ADMIN, Some(handshake)).await.unwrap();
    let question =
        connected["key_url"].as_str().unwrap().replace("https://", "start/").replace("?holdfast-token=", "");
    proxy.send(&json!({"RouteInfoRequest": {"token": question}})).await;
    assert_eq!(proxy.next("RouteInfoResponse").await["reason"], "files_unavailable");
    let health = get(&server, "/ctrl/health").await.to_string();
    for kind in ["files_unsaved", "files_store_failing", "files_set_aside"] {
        assert!(health.contains(kind), "{kind}: {health}");
    }

    let (mut old, mut new) =
        (Watch::open(&server, ADMIN, "").await, Watch::open(&server, ADMIN, "files=true").await);
    // The declaration ends the session.
    drop(home);
    ok(&server, &format!("POST /ctrl/c/{CLUSTER}/d/dr-a/lost"), json!({})).await;
    assert_eq!(ok(&server, "POST /ctrl/connect", request).await["drone"], "dr-b");
    neighbour.open("k", Value::Null, false).await;
    neighbour.end("k").await;
    for kind in ["acquired", "released"] {
        assert_eq!(old.next().await.unwrap()["kind"], kind);
    }
    assert_eq!(new.next().await.unwrap()["kind"], "acquired");
    let resumed = new.next().await.unwrap();
    assert_eq!((&resumed["kind"], &resumed["drone"]), (&json!("files_resumed"), &json!("dr-a")));
    assert_eq!(get(&server, "/ctrl/key/files?name=k").await["loss"]["drone"], "dr-a");
    server.stop().await;
}

#[tokio::test]
async fn a_sleeping_key_whose_drone_has_died_is_a_problem_only_if_it_waits_for_that_drone() {
    let lease = "renew=1s,soft=4s,hard=5s,expiry=6s";
    let server = Server::start_cluster_with(1, lease, TOKENS, &|_| ()).await.remove(0);
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    home.leave_unsaved("resumer", json!(true)).await;
    home.leave_unsaved("waiter", json!({"on_loss": "wait"})).await;
    let _neighbour = FilesDrone::connect(&server, "dr-b", Some(STORE)).await;
    drop(home);

    let (problem, note) = wait_slowly("the verdict names both keys", WAIT_MAX, async || {
        let health = get(&server, "/ctrl/health").await;
        let message = |list: &str, kind: &str| {
            let found = health[list].as_array().unwrap().iter().find(|finding| finding["kind"] == kind);
            found.map(|finding| finding["message"].to_string())
        };
        let both = message("problems", "files_unsaved").zip(message("notes", "files_home_gone"));
        both.ok_or_else(|| health.to_string())
    })
    .await;
    assert!(problem.contains("waiter") && !problem.contains("resumer"), "{problem}");
    assert!(note.contains("resumer") && !note.contains("waiter"), "{note}");
    let metrics = server.text("/metrics", &[]).await;
    assert!(metrics.lines().any(|line| line == "holdfast_files_unsaved 1"), "{metrics}");
    server.stop().await;
}

#[tokio::test]
async fn a_kept_key_that_waits_for_its_files_holds_up_no_other() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    let token = home.leave_unsaved("first", json!(true)).await;
    home.drain().await;
    let _neighbour = FilesDrone::connect(&server, "dr-b", Some(STORE)).await;
    ok(&server, "PUT /ctrl/templates/app", with_files(json!(true))).await;
    for name in ["first", "second"] {
        ok(&server, "POST /ctrl/key/keep", json!({"name": name, "template": "app"})).await;
    }
    wait_until("the start of the second key", || holder(&server, "second").is_some()).await;
    assert_eq!(holder(&server, "first"), None);
    home.close("first", token).await;
    wait_until("the start of the first key", || holder(&server, "first").is_some()).await;
    server.stop().await;
}

#[tokio::test]
async fn a_key_goes_to_a_drone_with_room_for_its_save_and_status_names_a_short_disk() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    start(&server, "k", json!(true)).await;
    let mut saved = save(home.open("k", Value::Null, false).await, "end");
    saved["bytes"] = json!(5_000_000);
    home.end("k").await;
    assert_eq!(home.change("k", json!({"Commit": {"parent": null, "save": saved}})).await, "Done");
    home.report(json!({"store": STORE, "set_aside": 0, "room_files": 0, "collection_problem": "denied"}))
        .await;
    let roomy = FilesDrone::connect(&server, "dr-roomy", Some(STORE)).await;
    roomy.report(json!({"store": STORE, "set_aside": 0, "room_bytes": 1 << 23})).await;
    // With more backends than the next drone, it would otherwise be the last choice.
    assert_eq!(start(&server, "load", json!(true)).await, "dr-roomy");
    let small = FilesDrone::connect(&server, "dr-small", Some(STORE)).await;
    small.report(json!({"store": STORE, "set_aside": 0, "room_bytes": 1 << 22})).await;

    assert_eq!(start(&server, "k", json!(true)).await, "dr-roomy");
    let problems = get(&server, "/ctrl/health").await["problems"].to_string();
    assert!(problems.contains("the disk of drone dr-a is short of inodes"), "{problems}");
    assert!(
        problems.contains("dr-a cannot delete old saves, so its store keeps growing: denied"),
        "{problems}"
    );
    server.stop().await;
}

#[tokio::test]
async fn no_path_leads_a_template_to_the_files_of_another_until_an_administrator_gives_them() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    let mut config = with_files(json!({"save": "interval"}));
    config["allow"] = json!(["alarm"]);
    config["checkpoints"] = json!(true);
    for name in ["payroll", "notes"] {
        ok(&server, &format!("PUT /ctrl/templates/{name}"), config.clone()).await;
    }
    ok(&server, "POST /ctrl/connect", json!({"key": key("k"), "template": "payroll"})).await;
    let token = home.open("k", Value::Null, false).await;
    home.end("k").await;
    home.close("k", token).await;

    let as_notes = json!({"key": key("k"), "template": "notes"});
    for (line, body) in [
        ("POST /ctrl/connect", as_notes.clone()),
        ("POST /ctrl/connect", json!({"key": key("k"), "spawn_config": spawn_config(json!(true))})),
        ("POST /ctrl/key/keep", json!({"name": "k", "template": "notes"})),
        ("POST /ctrl/key/wake", json!({"name": "k", "template": "notes", "in_seconds": 1})),
        ("POST /ctrl/hosts", json!({"host": "a.test", "name": "k", "template": "notes"})),
    ] {
        assert_refused(server.call(ADMIN, line, body).await, 409, "ChangeUnsafe", "--give-to");
    }
    let url =
        ok(&server, "POST /ctrl/key/url", json!({"name": "k", "template": "notes", "ttl_ms": 600_000})).await;
    let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": "px-a"});
    let path = format!("/ctrl/c/{CLUSTER}/proxy-socket");
    let mut proxy = Client::open_with_token(&server, &path, ADMIN, Some(handshake)).await.unwrap();
    proxy.send(&json!({"RouteInfoRequest": {"token": crate::templates::question(&url)}})).await;
    assert_eq!(proxy.next("RouteInfoResponse").await["reason"], "held");

    let give = json!({"name": "k", "give_to": "notes"});
    let web = crate::access_tokens::create(&server, json!({"name": "web", "role": "connect"})).await;
    assert_eq!(server.call(&web, "POST /ctrl/key/files/save", give.clone()).await.0, 403);
    assert_eq!(ok(&server, "POST /ctrl/key/files/save", give).await["template"], "notes");
    ok(&server, "POST /ctrl/connect", as_notes).await;
    server.stop().await;
}
