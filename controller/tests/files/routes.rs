//! The requests of operators.

use super::*;
use crate::access_tokens::create;
use holdfast_keys::KeyReads;
use holdfast_state::backends::BackendReads;
use holdfast_state::files::FileReads;
use holdfast_state::kept::KeptReads;
use holdfast_types::KeyName;

fn is_free(server: &Server, name: &str) -> bool {
    server.store.local().view.key(KeyName { namespace: "", name }).unwrap().is_none()
}

#[tokio::test]
async fn a_bad_request_is_refused_by_name_and_locks_nothing() {
    let server = Server::start_with_tokens().await;
    let _drones = (
        FilesDrone::owner(&server, "dr-a", STORE).await,
        FilesDrone::connect(&server, "dr-b", Some(OTHER_STORE)).await,
    );
    for files in [json!("yes"), json!({"on_loss": "never"}), json!({"save": "never"})] {
        assert_refused(
            connect(&server, "k", files.clone(), 0).await,
            400,
            "InvalidRequest",
            "spawn_config.files",
        );
        assert_refused(
            server.call(ADMIN, "PUT /ctrl/templates/app", with_files(files)).await,
            400,
            "InvalidRequest",
            "files",
        );
    }
    for (line, body, says) in [
        ("POST /ctrl/key/files/save", json!({"name": ""}), "name"),
        ("POST /ctrl/key/files/restore", json!({"name": "k", "save": "last"}), "save"),
        ("POST /ctrl/key/files/restore", json!({"name": "k"}), "must be one of"),
        ("POST /ctrl/key/files/delete", json!({"name": "k", "store": "s3://none"}), "must be one of"),
        ("POST /ctrl/key/files/delete", json!({"name": "k", "store": STORE, "save": "1-1-1"}), "save"),
        ("POST /ctrl/key/files/save", json!({"name": "k", "checkpoint": "a b"}), "checkpoint"),
        ("POST /ctrl/key/files/restore", json!({"name": "k", "at": "noon"}), "RFC 3339"),
        ("POST /ctrl/key/files/restore", json!({"name": "k", "save": "1-1-1", "checkpoint": "a"}), "exclude"),
        ("POST /ctrl/key/files/delete", json!({"name": "k", "checkpoint": "a"}), "not one save"),
        ("POST /ctrl/key/files/forget", json!({"name": "k"}), "checkpoint"),
        ("POST /ctrl/key/files/copy", json!({"name": "k"}), "to must be"),
        ("POST /ctrl/key/files/import", json!({"name": "k"}), "store"),
        (
            "POST /ctrl/key/files/import/commit",
            json!({"name": "k", "store": STORE, "save": save(9, "end")}),
            "save.kind",
        ),
        ("POST /ctrl/files/take-over", json!({}), "must be one of"),
        ("GET /ctrl/key/files/history", Value::Null, "name"),
        ("GET /ctrl/files?limit=0", Value::Null, "limit"),
    ] {
        assert_refused(server.call(ADMIN, line, body).await, 400, "InvalidRequest", says);
    }
    let unclaimed =
        server.call(ADMIN, "POST /ctrl/key/files/delete", json!({"name": "k", "store": OTHER_STORE})).await;
    assert_refused(unclaimed, 503, "FilesUnavailable", "no drone has opened the store");
    assert_refused(
        server.call(ADMIN, "GET /ctrl/key/files?name=k", Value::Null).await,
        404,
        "NotFound",
        "no files",
    );
    assert!(is_free(&server, "k"));
    server.stop().await;
}

#[tokio::test]
async fn a_listing_has_pages_and_a_tenant_sees_only_its_own_files() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    for name in ["a", "b1", "b2"] {
        let token = drone.leave_unsaved(name, json!(true)).await;
        drone.close(name, token).await;
    }
    for filter in ["prefix=b", "prefix=b&namespace="] {
        let first = get(&server, &format!("/ctrl/files?limit=1&{filter}")).await;
        let cursor = first["next_cursor"].as_str().unwrap();
        let second = get(&server, &format!("/ctrl/files?limit=1&{filter}&cursor={cursor}")).await;
        assert_eq!([&first["files"][0]["name"], &second["files"][0]["name"]], ["b1", "b2"]);
        assert_eq!(second["next_cursor"], Value::Null);
    }
    let stores = get(&server, "/ctrl/files/stores").await;
    assert_eq!(stores["stores"], json!([{"url": STORE, "epoch": 1, "drones": 1, "keys": 3, "bytes": 30}]));
    let tenant = create(&server, json!({"name": "own", "role": "connect", "namespace": "own"})).await;
    assert_eq!(server.call(&tenant, "GET /ctrl/files", Value::Null).await, (200, json!({"files": []})));
    for path in ["files?namespace=", "files/stores", "key/files?name=a", "key/files/history?name=a"] {
        assert_eq!(server.call(&tenant, &format!("GET /ctrl/{path}"), Value::Null).await.0, 403, "{path}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_restore_locks_the_key_and_goes_to_another_drone_if_one_fails() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    start(&server, "k", json!(true)).await;
    let written = home.open("k", Value::Null, false).await;
    for action in ["restore", "delete"] {
        let refusal =
            server.call(ADMIN, &format!("POST /ctrl/key/files/{action}"), json!({"name": "k"})).await;
        assert_refused(refusal, 409, "KeyHeld", "erminate");
    }
    let (backend, _) = holder(&server, "k").unwrap();
    ok(&server, &format!("POST /ctrl/b/{backend}/soft-terminate"), Value::Null).await;
    let saves = async {
        let is_waiting = |line: &str| line.contains("requests that wait for a key") && line.ends_with(" 1");
        while !server.text("/metrics", &[]).await.lines().any(is_waiting) {}
        home.end("k").await;
        let job = home.next("FilesJob").await;
        assert_eq!(job["body"]["Look"]["key"]["name"], "k");
        home.close("k", written).await;
        home.finish(&job, json!({"Ok": []}));
    };
    let (saved, ()) = tokio::join!(ok(&server, "POST /ctrl/key/files/save", json!({"name": "k"})), saves);
    assert_eq!(saved["state"], "saved");

    let mut second = FilesDrone::connect(&server, "dr-b", Some(STORE)).await;
    second.report(json!({"store": STORE, "problem": "slow", "set_aside": 0})).await;
    let drones = get(&server, "/ctrl/drones").await;
    assert_eq!(drones["drones"][1]["problem"], "it cannot use its store for files: slow");
    let restores = async {
        let job = home.next("FilesJob").await;
        home.finish(&job, json!({"Err": {"Failed": "the store is down"}}));
        let job = second.next("FilesJob").await;
        let token = job["body"]["Restore"]["token"].as_u64().unwrap();
        assert_refused(connect(&server, "k", json!(true), 0).await, 409, "KeyHeld", "holdfast files");
        let replace = json!({"Replace": {"parent": saved["head"]["id"], "save": save(token, "restore")}});
        assert_eq!(second.change("k", replace).await, "Done");
        // The log shows that it has worked.
        second.finish(&job, json!({"Err": {"Failed": "no reply to the commit"}}));
    };
    let (restored, ()) =
        tokio::join!(ok(&server, "POST /ctrl/key/files/restore", json!({"name": "k"})), restores);
    assert_eq!(restored["head"]["kind"], "restore");
    assert!(is_free(&server, "k"));
    assert!(home.next("FilesJob").await["body"]["Look"].is_object());
    server.stop().await;
}

#[tokio::test]
async fn a_job_that_fails_says_whether_it_may_have_taken_effect_and_frees_the_key() {
    let servers = Server::start_cluster_with_tokens(3).await;
    let mut drone = FilesDrone::owner(&servers[0], "dr-a", STORE).await;
    for (result, status, code) in [("NotFound", 404, "NotFound"), ("Failed", 504, "OutcomeUnknown")] {
        let fails = async {
            let job = drone.next("FilesJob").await;
            drone.finish(&job, json!({"Err": {result: "said the drone"}}));
        };
        // The drone's session is at another controller.
        let (refusal, ()) =
            tokio::join!(servers[1].call(ADMIN, "POST /ctrl/key/files/delete", json!({"name": "k"})), fails);
        assert_refused(refusal, status, code, "said the drone");
        wait_until("the release", || is_free(&servers[0], "k")).await;
    }
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn a_job_that_fails_goes_to_a_drone_at_another_controller() {
    let servers = Server::start_cluster_with_tokens(3).await;
    let mut near = FilesDrone::owner(&servers[0], "dr-a", STORE).await;
    let mut far = FilesDrone::connect(&servers[2], "dr-b", Some(STORE)).await;
    let jobs = async {
        let job = near.next("FilesJob").await;
        near.finish(&job, json!({"Err": {"Failed": "the store is down"}}));
        let job = far.next("FilesJob").await;
        far.finish(&job, json!({"Ok": [save(7, "end")]}));
    };
    let (history, ()) = tokio::join!(get(&servers[0], "/ctrl/key/files/history?name=k"), jobs);
    assert_eq!(history["saves"][0]["id"], "1-7-1");
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn a_job_reaches_a_drone_that_has_changed_controllers_since_the_request_began() {
    let servers = Server::start_cluster_with_tokens(3).await;
    let mut first = FilesDrone::owner(&servers[0], "dr-a", STORE).await;
    let _second = FilesDrone::connect(&servers[2], "dr-b", Some(STORE)).await;
    let jobs = async {
        let job = first.next("FilesJob").await;
        let mut moved = FilesDrone::connect(&servers[0], "dr-b", Some(STORE)).await;
        first.finish(&job, json!({"Err": {"Failed": "the store is down"}}));
        let job = moved.next("FilesJob").await;
        moved.finish(&job, json!({"Ok": [save(7, "end")]}));
        moved
    };
    let (history, _moved) = tokio::join!(get(&servers[0], "/ctrl/key/files/history?name=k"), jobs);
    assert_eq!(history["saves"][0]["id"], "1-7-1");
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn a_job_in_flight_is_repeated_under_its_token_when_its_drone_changes_controllers() {
    let servers = Server::start_cluster_with_tokens(3).await;
    let mut drone = FilesDrone::owner(&servers[0], "dr-a", STORE).await;
    let token = drone.leave_unsaved("k", json!(true)).await;
    drone.close("k", token).await;
    let moves = async {
        let first = drone.next("FilesJob").await;
        // The first session is at the controller that has the request, and the second is not.
        let mut moved = FilesDrone::connect(&servers[1], "dr-a", Some(STORE)).await;
        assert_eq!(moved.next("FilesJob").await["body"], first["body"]);
        let mut moved = FilesDrone::connect(&servers[2], "dr-a", Some(STORE)).await;
        let job = moved.next("FilesJob").await;
        assert_eq!(job["body"], first["body"]);
        let restored = save(job["body"]["Restore"]["token"].as_u64().unwrap(), "restore");
        let replace = json!({"Replace": {"parent": save(token, "end")["id"], "save": restored}});
        assert_eq!(moved.change("k", replace).await, "Done");
        moved.finish(&job, json!({"Ok": [restored]}));
        moved
    };
    let (restored, _moved) =
        tokio::join!(ok(&servers[0], "POST /ctrl/key/files/restore", json!({"name": "k"})), moves);
    assert_eq!(restored["head"]["kind"], "restore");
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn a_job_whose_drone_never_returns_may_have_taken_effect() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let leaves = async move {
        drone.next("FilesJob").await;
        drop(drone);
    };
    let (refusal, ()) =
        tokio::join!(server.call(ADMIN, "POST /ctrl/key/files/delete", json!({"name": "k"})), leaves);
    assert_refused(refusal, 504, "OutcomeUnknown", "its session has ended");
    server.stop().await;
}

#[tokio::test]
async fn a_command_starts_only_in_a_backend_that_is_ready() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let exec = |name| server.call(ADMIN, "POST /ctrl/key/exec", json!({"name": name, "command": ["true"]}));
    start(&server, "fails", json!(true)).await;
    assert_refused(exec("fails").await, 409, "ChangeInProgress", "not ready yet");
    let exit = json!({"status": "terminated", "last_status": "waiting", "exit_code": 1});
    let (refusal, ()) = tokio::join!(exec("fails"), drone.report_state("fails", exit));
    assert_refused(refusal, 404, "NotFound", "backend");

    start(&server, "works", json!(true)).await;
    let serves = async {
        drone.ready("works").await;
        let query = drone.next("Exec").await;
        assert_eq!(query["body"]["action"]["Start"]["name"], "works");
        drone.send(json!({"ExecReply": {"id": query["id"], "body": {"Ok": "Done"}}}));
    };
    let ((status, body), ()) = tokio::join!(exec("works"), serves);
    assert_eq!(status, 200, "{body}");
    server.stop().await;
}

#[tokio::test]
async fn a_command_whose_start_loses_its_session_is_looked_up_and_not_started_again() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    start(&server, "k", json!(true)).await;
    drone.ready("k").await;
    let moves = async {
        let first = drone.next("Exec").await;
        assert!(first["body"]["action"]["Start"].is_object(), "{first}");
        let mut moved = FilesDrone::connect(&server, "dr-a", Some(STORE)).await;
        let taken = json!({"Input": {"offset": 0, "closed": true}});
        for reply in [json!({"Err": {"NotFound": "it is still starting"}}), json!({"Ok": taken})] {
            let query = moved.next("Exec").await;
            assert_eq!(query["body"]["id"], first["body"]["id"]);
            assert!(query["body"]["action"]["Input"].is_object(), "{query}");
            moved.send(json!({"ExecReply": {"id": query["id"], "body": reply}}));
        }
        (first, moved)
    };
    let request = json!({"name": "k", "command": ["true"]});
    let (started, (first, _moved)) = tokio::join!(ok(&server, "POST /ctrl/key/exec", request), moves);
    assert_eq!(started["id"], first["body"]["id"]);
    server.stop().await;
}

#[tokio::test]
async fn the_lock_is_released_although_the_client_has_hung_up() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let job = tokio::select! {
        early = server.call(ADMIN, "POST /ctrl/key/files/delete", json!({"name": "k"})) => panic!("{early:?}"),
        job = drone.next("FilesJob") => job,
    };
    assert!(!is_free(&server, "k"));
    drone.finish(&job, json!({"Err": {"NotFound": "nothing"}}));
    wait_until("the release", || is_free(&server, "k")).await;
    server.stop().await;
}

#[tokio::test]
async fn an_import_counts_only_under_its_lock() {
    let server = Server::start_with_tokens().await;
    let _drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    for (name, kind) in [("k", "import"), ("from-backup", "restore")] {
        let begun = ok(&server, "POST /ctrl/key/files/import", json!({"name": name, "store": STORE})).await;
        assert_eq!((&begun["epoch"], &begun["is_checked"]), (&json!(1), &json!(false)));
        let token = begun["token"].as_u64().unwrap();
        let commit = async |token| {
            let body = json!({"name": name, "store": STORE, "save": save(token, kind)});
            server.call(ADMIN, "POST /ctrl/key/files/import/commit", body).await
        };
        assert_refused(commit(token + 1).await, 409, "NotHolder", "import again");
        for _ in 0..2 {
            let (status, imported) = commit(token).await;
            assert_eq!((status, &imported["head"]), (200, &save(token, kind)), "{imported}");
        }
        assert!(is_free(&server, name));
    }
    server.stop().await;
}

fn is_paused(server: &Server, name: &str) -> bool {
    let key = serde_json::from_value(key(name)).unwrap();
    server.store.local().view.files(&key).unwrap().unwrap().checkpoints.pause.is_some()
}

fn is_ending(server: &Server, name: &str) -> bool {
    let (id, _) = holder(server, name).unwrap();
    server.store.local().view.backend(&id).unwrap().unwrap().termination_asked.is_some()
}

#[tokio::test]
async fn an_import_with_a_restart_locks_after_the_final_save_unless_its_client_hangs_up() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    start(&server, "k", json!(true)).await;
    let token = drone.open("k", Value::Null, false).await;
    let body = json!({"name": "k", "store": STORE, "restart": true});
    let begin = || ok(&server, "POST /ctrl/key/files/import", body.clone());
    tokio::select! {
        early = begin() => panic!("{early}"),
        () = wait_until("the termination", || is_ending(&server, "k")) => {}
    }
    wait_until("the end of the pause", || !is_paused(&server, "k")).await;

    let (begun, ()) = tokio::join!(begin(), async {
        wait_until("the second pause", || is_paused(&server, "k")).await;
        drone.end("k").await;
        drone.close("k", token).await;
    });
    assert_eq!(begun["head"], save(token, "end"));
    assert!(!is_free(&server, "k") && !is_paused(&server, "k"));
    assert!(!server.store.local().view.key_rules(KeyName { namespace: "", name: "k" }).unwrap().is_suspended);
    server.stop().await;
}

#[tokio::test]
async fn a_deletion_is_finished_although_its_client_has_hung_up() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    start(&server, "k", json!(true)).await;
    let is_suspended =
        || server.store.local().view.key_rules(KeyName { namespace: "", name: "k" }).unwrap().is_suspended;
    tokio::select! {
        early = server.call(ADMIN, "POST /ctrl/key/delete", json!({"name": "k"})) => panic!("{early:?}"),
        () = wait_until("the suspension", is_suspended) => {}
    }
    drone.end("k").await;
    wait_until("the last step", || !is_suspended()).await;
    server.stop().await;
}

#[tokio::test]
async fn a_repeated_deletion_waits_for_the_lock_of_the_first() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let token = drone.leave_unsaved("k", json!(true)).await;
    drone.close("k", token).await;
    let delete = || ok(&server, "POST /ctrl/key/delete", json!({"name": "k"}));
    let deletion_job = async {
        loop {
            let job = drone.next("FilesJob").await;
            if job["body"].get("Delete").is_some() {
                break job;
            }
        }
    };
    let job = tokio::select! {
        early = delete() => panic!("{early}"),
        job = deletion_job => job,
    };
    tokio::join!(delete(), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let deletion = save(job["body"]["Delete"]["token"].as_u64().unwrap(), "delete");
        let replace = json!({"Replace": {"parent": save(token, "end")["id"], "save": deletion}});
        assert_eq!(drone.change("k", replace).await, "Done");
        drone.finish(&job, json!({"Ok": []}));
    });
    assert_eq!(get(&server, "/ctrl/keys/all").await["keys"], json!([]));
    server.stop().await;
}
