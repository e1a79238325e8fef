//! Saves of running backends, for proxies and operators.

use super::*;

async fn open_proxy(server: &Server, cluster: &str, saves: bool) -> Client {
    let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": "px-a",
        "saves": saves, "saves_always": saves});
    let path = format!("/ctrl/c/{cluster}/proxy-socket");
    let mut proxy = Client::open_with_token(server, &path, ADMIN, Some(handshake)).await.unwrap();
    proxy.read().await;
    proxy
}

/// Starts the key `k`, and returns the backend's id and token.
async fn run(drone: &mut FilesDrone) -> (String, u64) {
    start(&drone.server, "k", json!(true)).await;
    drone.open("k", Value::Null, false).await;
    holder(&drone.server, "k").unwrap()
}

async fn request_save(proxy: &mut Client, (backend, token): &(String, u64), timeout_ms: u64) {
    let request = json!({"id": 1, "backend": backend, "save_token": token, "timeout_ms": timeout_ms});
    proxy.send(&json!({"SaveRequest": request})).await;
}

async fn is_saved(proxy: &mut Client) -> bool {
    proxy.next("SaveResponse").await["saved"].as_bool().unwrap()
}

/// Waits for a job that saves `k` under this token.
async fn save_job(drone: &mut FilesDrone, token: u64) -> Value {
    let job = drone.next("FilesJob").await;
    assert_eq!(job["body"], json!({"Save": {"key": key("k"), "token": token}}));
    job
}

#[tokio::test]
async fn a_proxy_that_cannot_hold_responses_starts_no_key_whose_responses_wait() {
    let server = Server::start_with_tokens().await;
    let _drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    ok(&server, "PUT /ctrl/templates/app", with_files(json!({"save": "response"}))).await;
    let url =
        ok(&server, "POST /ctrl/key/url", json!({"name": "k", "template": "app", "ttl_ms": 600_000})).await;
    let mut proxy = open_proxy(&server, CLUSTER, false).await;
    proxy.send(&json!({"RouteInfoRequest": {"token": crate::templates::question(&url)}})).await;
    assert_eq!(proxy.read().await["RouteInfoResponse"]["reason"], "files_unavailable");
    assert_eq!(holder(&server, "k"), None);
    server.stop().await;
}

#[tokio::test]
async fn only_a_proxy_that_holds_responses_gets_a_route_whose_responses_wait() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    for (name, save) in [("waits", "response"), ("free", "interval")] {
        ok(&server, &format!("PUT /ctrl/templates/{name}"), with_files(json!({"save": save}))).await;
        let request =
            json!({"key": {"name": name}, "template": name, "key_url_ttl_ms": 600_000, "wait_ms": 20_000});
        let connected = ok(&server, "POST /ctrl/connect", request).await;
        let token = drone.open(name, Value::Null, false).await;
        drone.last_id += 1;
        drone.send(json!({"BackendEvent": {"event_id": drone.last_id, "backend_id": connected["backend_id"],
            "state": {"status": "ready", "address": "127.0.0.1:4000"}, "timestamp": LOCAL_TIME_MS, "token": token}}));
        drone.next("AckEvent").await;
        let key_url = connected["key_url"].as_str().unwrap();
        let by_key = key_url.replace("https://", "start/").replace("?holdfast-token=", "");
        for (cluster, saves, reason) in [
            (CLUSTER, true, None),
            (CLUSTER, false, Some("files_unavailable")),
            ("other.example", true, Some("wrong_host")),
        ] {
            let mut proxy = open_proxy(&server, cluster, saves).await;
            for asked in [connected["token"].as_str().unwrap(), by_key.as_str()] {
                proxy.send(&json!({"RouteInfoRequest": {"token": asked}})).await;
                let response = proxy.next("RouteInfoResponse").await;
                let waits = save == "response";
                let route = &response["route_info"];
                let reason = reason.filter(|_| waits || cluster != CLUSTER);
                assert_eq!((response["reason"].as_str(), route.is_null()), (reason, reason.is_some()));
                assert_eq!(route["save_token"].as_u64(), (waits && reason.is_none()).then_some(token));
            }
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn a_request_for_a_save_follows_the_home_from_controller_to_controller() {
    let servers = Server::start_cluster_with_tokens(3).await;
    let mut drone = FilesDrone::owner(&servers[0], "dr-a", STORE).await;
    let backend = run(&mut drone).await;
    let mut proxy = open_proxy(&servers[1], CLUSTER, true).await;
    request_save(&mut proxy, &backend, 60_000).await;
    for result in [json!({"Err": {"Failed": "the store is down"}}), json!({"Ok": []})] {
        let job = save_job(&mut drone, backend.1).await;
        drone.finish(&job, result);
    }
    assert!(is_saved(&mut proxy).await);

    request_save(&mut proxy, &backend, 60_000).await;
    save_job(&mut drone, backend.1).await;
    // It lists no backend, which changes nothing in the record of the files.
    let mut moved = FilesDrone::connect(&servers[2], "dr-a", Some(STORE)).await;
    // The job is repeated in the new session, and may then be replaced by one that was made for that session.
    let saves = async {
        loop {
            let job = save_job(&mut moved, backend.1).await;
            moved.finish(&job, json!({"Ok": []}));
        }
    };
    tokio::select! {
        saved = is_saved(&mut proxy) => assert!(saved),
        () = saves => {}
    }
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn the_record_decides_while_the_home_does_not_respond() {
    for saved in [true, false] {
        let server = Server::start_with_tokens().await;
        let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
        let backend = run(&mut drone).await;
        let mut proxy = open_proxy(&server, CLUSTER, true).await;
        request_save(&mut proxy, &backend, 60_000).await;
        save_job(&mut drone, backend.1).await;
        drone.end("k").await;
        if saved {
            drone.close("k", backend.1).await;
        } else {
            let rebooted =
                json!({"Rebooted": {"generation": {"epoch": 1, "token": backend.1}, "head": null}});
            assert_eq!(drone.change("k", rebooted).await, "Done");
        }
        assert_eq!(is_saved(&mut proxy).await, saved);
        server.stop().await;
    }
}

#[tokio::test]
async fn a_request_gets_a_no_once_the_home_is_lost_although_nothing_starts_the_key() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let backend = run(&mut drone).await;
    let mut proxy = open_proxy(&server, CLUSTER, true).await;
    request_save(&mut proxy, &backend, 300_000).await;
    save_job(&mut drone, backend.1).await;
    drop(drone);
    ok(&server, &format!("POST /ctrl/c/{CLUSTER}/d/dr-a/lost"), json!({})).await;
    assert!(!is_saved(&mut proxy).await);
    server.stop().await;
}

#[tokio::test]
async fn a_successor_on_the_same_copy_saves_for_its_predecessor() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let backend = run(&mut drone).await;
    drone.end("k").await;
    start(&server, "k", json!(true)).await;
    let successor = drone.open("k", Value::Null, true).await;
    let mut proxy = open_proxy(&server, CLUSTER, true).await;
    request_save(&mut proxy, &backend, 60_000).await;
    let job = save_job(&mut drone, successor).await;
    drone.finish(&job, json!({"Ok": []}));
    assert!(is_saved(&mut proxy).await);
    server.stop().await;
}

#[tokio::test]
async fn a_request_gets_a_no_after_its_timeout_and_for_a_backend_that_is_not_the_proxys() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let (id, token) = run(&mut drone).await;
    let mut proxy = open_proxy(&server, CLUSTER, true).await;
    request_save(&mut proxy, &(id.clone(), token), 100).await;
    assert!(!is_saved(&mut proxy).await);
    drone.end("k").await;
    drone.close("k", token).await;
    for (cluster, backend, saved) in [
        (CLUSTER, (id.clone(), token), true),
        (CLUSTER, (id.clone(), token - 1), false),
        (CLUSTER, ("ba-none".to_owned(), token), false),
        ("other.example", (id.clone(), token), false),
    ] {
        let mut proxy = open_proxy(&server, cluster, true).await;
        request_save(&mut proxy, &backend, 60_000).await;
        assert_eq!(is_saved(&mut proxy).await, saved, "{cluster} {backend:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn an_operator_sees_the_save_problem_of_a_running_key_and_has_it_saved() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let (_, token) = run(&mut drone).await;
    drone.fail_to_save("k", token).await;
    let info = get(&server, "/ctrl/key/files?name=k").await;
    assert_eq!([&info["state"], &info["problem"]], ["running", "too many files"]);
    let metrics = server.text("/metrics", &[]).await;
    assert!(metrics.lines().any(|line| line == "holdfast_files_unsaved 1"), "{metrics}");
    let saves = async {
        let job = save_job(&mut drone, token).await;
        let commit = json!({"Commit": {"parent": null, "save": save(token, "running")}});
        assert_eq!(drone.change("k", commit).await, "Done");
        drone.finish(&job, json!({"Ok": []}));
    };
    let (info, ()) = tokio::join!(ok(&server, "POST /ctrl/key/files/save", json!({"name": "k"})), saves);
    assert_eq!([&info["state"], &info["head"]["kind"]], ["running", "running"]);
    assert_eq!(info["problem"], Value::Null);
    server.stop().await;
}

#[tokio::test]
async fn a_small_save_that_is_not_committed_ends_no_job() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let backend = run(&mut drone).await;
    let mut proxy = open_proxy(&server, CLUSTER, true).await;
    request_save(&mut proxy, &backend, 60_000).await;
    let job = save_job(&mut drone, backend.1).await;
    // Only the built-in store takes a manifest in this way.
    let save = save(backend.1, "running");
    let small = json!({"key": key("k"), "save": save, "manifest": "AAAA", "jobs": [job["id"]]});
    assert_eq!(drone.query(json!({"Commit": small})).await["Ok"]["verdict"], "Wait");
    assert_eq!(get(&server, "/ctrl/key/files?name=k").await["head"], Value::Null);
    // The request is still open, so the job's failure brings another one.
    drone.finish(&job, json!({"Err": {"Failed": "the store is down"}}));
    let job = save_job(&mut drone, backend.1).await;
    drone.finish(&job, json!({"Ok": []}));
    assert!(is_saved(&mut proxy).await);
    server.stop().await;
}
