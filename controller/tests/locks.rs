//! Keys that programs hold without a drone.

use crate::access_tokens::create;
use crate::common::{ADMIN, Drone, Server, process};
use crate::templates::TemplateController;
use crate::watch::Watch;
use holdfast_keys::KeyReads;
use holdfast_types::KeyName;
use reqwest::StatusCode;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

async fn post(server: &Server, verb: &str, body: Value) -> (StatusCode, Value) {
    server.request("POST", &format!("/ctrl/key/{verb}"), &[], Some(&body)).await
}

/// An acquisition's deadlines are lengthened by nine tenths of its time at the controller, also if it has
/// waited only for a core. This checks that addition, and returns the response without it.
fn without_wait(held: &Value, hard_ms: u64, sent: Instant) -> Value {
    let added = held["hard_in_ms"].as_u64().unwrap() - hard_ms;
    assert!(u128::from(added) <= sent.elapsed().as_millis() / 10 * 9, "{held}");
    let mut held = held.clone();
    for deadline in ["renew_in_ms", "soft_in_ms", "hard_in_ms"] {
        held[deadline] = json!(held[deadline].as_u64().unwrap() - added);
    }
    held
}

#[tokio::test]
async fn a_program_acquires_renews_and_releases_a_key() {
    let server = Server::start().await;
    let lock = json!({"name": "job", "holder": "cron"});
    let sent = Instant::now();
    let (status, held) = post(&server, "acquire", lock.clone()).await;
    assert_eq!(status, StatusCode::OK, "{held}");
    let deadlines =
        json!({"token": held["token"], "renew_in_ms": 60_000, "soft_in_ms": 70_000, "hard_in_ms": 80_000});
    assert_eq!(without_wait(&held, 80_000, sent), deadlines);

    let (status, refused) = post(&server, "acquire", lock.clone()).await;
    assert_eq!((status, &refused["code"]), (StatusCode::CONFLICT, &json!("KeyHeld")), "{refused}");
    let connect = json!({"key": {"name": "job"}, "spawn_config": process()});
    let (status, refused) = server.request("POST", "/ctrl/connect", &[], Some(&connect)).await;
    assert_eq!((status, &refused["code"]), (StatusCode::CONFLICT, &json!("KeyHeld")), "{refused}");
    let (_, shown) = server.request("GET", "/ctrl/key?name=job", &[], None).await;
    assert_eq!((&shown["holder"], shown.get("backend"), shown.get("drone")), (&json!("cron"), None, None));

    let token = |token: &Value| json!({"name": "job", "token": token});
    assert_eq!(post(&server, "renew", token(&held["token"])).await, (StatusCode::OK, deadlines));
    let (status, refused) = post(&server, "renew", token(&json!(1))).await;
    assert_eq!((status, &refused["code"]), (StatusCode::CONFLICT, &json!("NotHolder")), "{refused}");
    // A recorded answer would say that the key was released now.
    let once = [("idempotency-key", "release")];
    for updated in [true, false] {
        let answer = server.request("POST", "/ctrl/key/release", &once, Some(&token(&held["token"]))).await;
        assert_eq!(answer, (StatusCode::OK, json!({"updated": updated})));
    }
    server.stop().await;
}

#[tokio::test]
async fn a_repeated_acquisition_gets_its_own_lock_for_as_long_as_it_promises() {
    let server = Server::start().await;
    for header in ["idempotency-key", "x-holdfast-claim"] {
        let (body, headers) = (json!({"name": header, "holder": "cron"}), [(header, "a")]);
        let send = || server.request("POST", "/ctrl/key/acquire", &headers, Some(&body));
        let expiry = || {
            server
                .store
                .local()
                .view
                .key(KeyName { namespace: "", name: header })
                .unwrap()
                .unwrap()
                .expires_at_ms
        };
        let acquire = async || {
            let sent = Instant::now();
            let (status, held) = send().await;
            assert_eq!(status, StatusCode::OK, "{held}");
            without_wait(&held, 80_000, sent)
        };
        let first = acquire().await;
        let expired_at_ms = expiry();
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(acquire().await, first);
        assert!(expiry() >= expired_at_ms + 90, "the same deadlines, counted from later, need a renewal");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_claim_is_remembered_only_while_it_holds_its_key_and_can_be_withdrawn() {
    let server = Server::start().await;
    let body = json!({"name": "job", "holder": "cron"});
    let send = async |id| {
        let headers = [("x-holdfast-claim", id), ("idempotency-key", id)];
        server.request("POST", "/ctrl/key/acquire", &headers, Some(&body)).await
    };
    assert_eq!(send("a").await.0, StatusCode::OK);
    assert_eq!(server.store.local().view.progress().unwrap().idempotency_records, 0);
    for (claim, updated) in [("b", false), ("a", true)] {
        let withdrawn = post(&server, "withdraw", json!({"name": "job", "claim": claim})).await;
        assert_eq!(withdrawn, (StatusCode::OK, json!({"updated": updated})));
    }
    assert_eq!(send("b").await.1["code"], "NotHolder", "its withdrawal has overtaken it");
    assert_eq!(send("c").await.0, StatusCode::OK);
    server.stop().await;
}

/// Both waiters would otherwise sleep for two minutes, and the queue alone would refuse the third.
#[tokio::test]
async fn a_controller_without_a_majority_does_not_say_that_a_key_is_held() {
    let servers = Server::start_cluster(2).await;
    assert_eq!(post(&servers[0], "acquire", json!({"name": "job", "holder": "a"})).await.0, StatusCode::OK);
    let ask = |wait_ms: u64| {
        post(&servers[0], "acquire", json!({"name": "job", "holder": "b", "wait_ms": wait_ms}))
    };
    let latecomer = async {
        while !servers[0].text("/metrics", &[]).await.contains("wait for a key or a drone\"} 2\n") {
            tokio::task::yield_now().await;
        }
        servers[1].stop().await;
        ask(0).await
    };
    let refusals = tokio::join!(ask(120_000), ask(120_000), latecomer);
    for (_, refusal) in <[_; 3]>::from(refusals) {
        assert!(refusal["code"] == "NoLeader" || refusal["code"] == "OutcomeUnknown", "{refusal}");
    }
    servers[0].stop().await;
}

#[tokio::test]
async fn a_retry_waits_only_for_the_rest_and_keeps_its_place() {
    let server = Server::start().await;
    let (_, held) = post(&server, "acquire", json!({"name": "job", "holder": "first"})).await;
    let ask = async |holder: &str, waited: &str| {
        let body = json!({"name": "job", "holder": holder, "wait_ms": 3_600_000});
        server.request("POST", "/ctrl/key/acquire", &[("x-holdfast-waited-ms", waited)], Some(&body)).await
    };
    assert_eq!(ask("late", "3599900").await.1["code"], "KeyHeld");
    assert_eq!(ask("wrong", "soon").await.0, StatusCode::BAD_REQUEST);
    let until_waiting = async |count: usize| {
        while !server
            .text("/metrics", &[])
            .await
            .contains(&format!("wait for a key or a drone\"}} {count}\n"))
        {
            tokio::task::yield_now().await;
        }
    };
    let retry = async {
        until_waiting(1).await;
        let release = async {
            until_waiting(2).await;
            post(&server, "release", json!({"name": "job", "token": held["token"]})).await
        };
        tokio::join!(ask("retried", "600000"), release).0
    };
    tokio::select! {
        new = ask("new", "0") => panic!("the newcomer was served first: {new:?}"),
        retried = retry => assert_eq!(retried.0, StatusCode::OK),
    }
    server.stop().await;
}

/// The program did not get the first answer. A refusal would make it give up a key that no one else gets until it expires.
#[tokio::test]
async fn a_repeated_acquisition_gets_its_own_lock_while_others_wait() {
    repeat_while_another_waits(0).await;
}

/// In the queue it would wait behind those that wait for its own key, until they give up or the key expires.
#[tokio::test]
async fn a_repeated_acquisition_does_not_queue_for_its_own_lock() {
    repeat_while_another_waits(120_000).await;
}

async fn repeat_while_another_waits(wait_ms: u64) {
    let server = Server::start().await;
    let body = json!({"name": "job", "holder": "cron", "wait_ms": wait_ms});
    let send = || server.request("POST", "/ctrl/key/acquire", &[("idempotency-key", "a")], Some(&body));
    let first = send().await;
    let other = tokio::spawn({
        let server = server.clone();
        async move { post(&server, "acquire", json!({"name": "job", "holder": "b", "wait_ms": 60_000})).await }
    });
    while !server
        .text("/metrics", &[])
        .await
        .contains("{kind=\"requests that wait for a key or a drone\"} 1\n")
    {
        tokio::task::yield_now().await;
    }
    let sent = Instant::now();
    let (status, again) = send().await;
    assert_eq!((status, &again["token"]), (StatusCode::OK, &first.1["token"]));
    assert_eq!(without_wait(&again, 80_000, sent)["renew_in_ms"], 60_000);
    assert!(!other.is_finished(), "it has waited until the other gave up");
    let (status, refused) = post(&server, "acquire", json!({"name": "job", "holder": "cron"})).await;
    assert_eq!((status, &refused["code"]), (StatusCode::CONFLICT, &json!("KeyHeld")), "{refused}");

    // Once the key has another holder, the recorded answer is not true any more.
    let release = json!({"name": "job", "token": first.1["token"]});
    assert_eq!(post(&server, "release", release).await.0, StatusCode::OK);
    assert_eq!(other.await.unwrap().0, StatusCode::OK);
    let (status, refused) = send().await;
    assert_eq!((status, &refused["code"]), (StatusCode::CONFLICT, &json!("NotHolder")), "{refused}");
    server.stop().await;
}

#[tokio::test]
async fn waiting_programs_are_served_in_order_and_propose_one_at_a_time() {
    const WAITING: usize = 100;
    let server = Server::start().await;
    let ask = |holder: usize| {
        let body = json!({"name": "job", "holder": format!("p{holder}"), "wait_ms": 60_000});
        let server = server.clone();
        async move { post(&server, "acquire", body).await }
    };
    let (_, mut held) = ask(0).await;
    let (sender, mut served) = tokio::sync::mpsc::unbounded_channel();
    for holder in 1..=WAITING {
        let (ask, sender) = (ask(holder), sender.clone());
        tokio::spawn(async move { sender.send((holder, ask.await)) });
        // The next one asks only after this one waits.
        let waiting = format!("{{kind=\"requests that wait for a key or a drone\"}} {holder}\n");
        while !server.text("/metrics", &[]).await.contains(&waiting) {
            tokio::task::yield_now().await;
        }
    }
    let before = server.store.local().applied;
    for expected in 1..=WAITING {
        let release = json!({"name": "job", "token": held["token"]});
        assert_eq!(post(&server, "release", release).await.0, StatusCode::OK);
        let (holder, (status, lock)) = served.recv().await.unwrap();
        assert_eq!((holder, status), (expected, StatusCode::OK), "{lock}");
        assert!(lock["token"].as_u64() > held["token"].as_u64());
        held = lock;
    }
    let entries = server.store.local().applied - before;
    assert!(entries < 5 * WAITING as u64, "{entries} entries for {WAITING} programs");
    server.stop().await;
}

#[tokio::test]
async fn a_wait_lengthens_the_deadlines_and_an_expired_key_is_taken_over() {
    let server = Server::start_with_lease("renew=1s,soft=2s,hard=3s,expiry=4s").await;
    let sent = Instant::now();
    let (_, first) = post(&server, "acquire", json!({"name": "job", "holder": "a", "ttl_ms": 2000})).await;
    assert_eq!(without_wait(&first, 1492, sent)["renew_in_ms"], 333);
    let second = json!({"name": "job", "holder": "b", "wait_ms": 60_000});
    let began = Instant::now();
    let (status, second) = post(&server, "acquire", second).await;
    assert_eq!(status, StatusCode::OK, "{second}");
    let added = second["hard_in_ms"].as_u64().unwrap() - 3000;
    assert!(added > 500 && u128::from(added) <= began.elapsed().as_millis(), "{added}");
    let (_, late) = post(&server, "renew", json!({"name": "job", "token": first["token"]})).await;
    assert_eq!(late["code"], json!("NotHolder"));
    server.stop().await;
}

#[tokio::test]
async fn a_raised_max_ttl_applies_on_controllers_that_have_read_the_old_one_and_is_never_lowered() {
    let servers = Server::start_cluster(3).await;
    let lock = |index: usize| json!({"name": format!("job-{index}"), "holder": "a", "ttl_ms": 600_000});
    for (index, server) in servers.iter().enumerate() {
        assert_eq!(post(server, "acquire", lock(index)).await.0, StatusCode::BAD_REQUEST);
    }
    let raise = async |ms: u64| servers[0].post("/ctrl/cluster/max-ttl", &json!({"max_ttl_ms": ms})).await;
    for updated in [true, false] {
        assert_eq!(raise(600_000).await, (StatusCode::OK, json!({"updated": updated})));
    }
    let (status, refused) = raise(599_999).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "{refused}");
    assert!(refused["message"].as_str().unwrap().contains("only a restore can lower it"), "{refused}");

    for (index, server) in servers.iter().enumerate() {
        let (status, held) = post(server, "acquire", lock(index)).await;
        assert_eq!(status, StatusCode::OK, "{held}");
        assert!(held["hard_in_ms"].as_u64().unwrap() > server.lease.expiry_ms, "{held}");
    }
    let _drone = Drone::connect_with(&servers[1], "dr-a", "own_leases", json!(true)).await;
    let mut config = process();
    config["ttl_ms"] = json!(600_000);
    let (_, connected) = servers[1].post("/ctrl/connect", &json!({"spawn_config": config})).await;
    assert_eq!(connected["ttl_ms"], 600_000, "{connected}");
    for server in &servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn a_wrong_lock_request_names_the_field() {
    let server = Server::start().await;
    for (verb, body, field) in [
        ("acquire", json!({"name": "job"}), "holder"),
        ("acquire", json!({"name": "job", "holder": ""}), "holder"),
        ("acquire", json!({"name": "", "holder": "a"}), "name"),
        ("acquire", json!({"name": "job", "holder": "a", "ttl_ms": 100_001}), "ttl_ms"),
        ("acquire", json!({"name": "job", "holder": "a", "ttl_ms": 1}), "ttl_ms"),
        ("renew", json!({"name": "job"}), "token"),
        ("release", json!({"token": 1}), "name"),
    ] {
        let (status, refused) = post(&server, verb, body).await;
        assert_eq!((status, &refused["code"]), (StatusCode::BAD_REQUEST, &json!("InvalidRequest")));
        assert!(refused["message"].as_str().unwrap().contains(field), "{refused}");
    }
    tokio::time::timeout(Duration::from_secs(10), server.stop()).await.unwrap();
}

/// The first attempt still waits when its program repeats it, and another program is between the two.
#[tokio::test]
async fn a_repetition_leaves_the_queue_when_its_first_attempt_gets_the_key() {
    let server = Server::start().await;
    let (_, held) = post(&server, "acquire", json!({"name": "job", "holder": "first"})).await;
    let mut attempts = Vec::new();
    for program in ["a", "b", "a"] {
        let asked = server.clone();
        attempts.push(tokio::spawn(async move {
            let body = json!({"name": "job", "holder": program, "wait_ms": 120_000});
            asked.request("POST", "/ctrl/key/acquire", &[("idempotency-key", program)], Some(&body)).await
        }));
        let waiting = format!("{{kind=\"requests that wait for a key or a drone\"}} {}\n", attempts.len());
        while !server.text("/metrics", &[]).await.contains(&waiting) {
            tokio::task::yield_now().await;
        }
    }
    post(&server, "release", json!({"name": "job", "token": held["token"]})).await;
    let (status, repeated) = attempts.remove(2).await.unwrap();
    let (_, first) = attempts.remove(0).await.unwrap();
    assert_eq!((status, &repeated["token"]), (StatusCode::OK, &first["token"]));
    post(&server, "release", json!({"name": "job", "token": first["token"]})).await;
    assert_eq!(attempts.remove(0).await.unwrap().0, StatusCode::OK);
    server.stop().await;
}

#[tokio::test]
async fn a_request_for_another_cluster_is_refused_before_its_token_is_checked_and_has_no_effect() {
    let server = Server::start_with_tokens().await;
    let admin = format!("Bearer {ADMIN}");
    let acquire = async |cluster: &str, bearer: &str| {
        let headers = [("x-holdfast-cluster", cluster), ("authorization", bearer)];
        let body = json!({"name": "job", "holder": "cron"});
        server.request("POST", "/ctrl/key/acquire", &headers, Some(&body)).await.0
    };
    assert_eq!(acquire("other", &admin).await, StatusCode::MISDIRECTED_REQUEST);
    assert_eq!(acquire("other", "Bearer unknown").await, StatusCode::MISDIRECTED_REQUEST);
    assert_eq!(acquire(server.store.cluster_id(), &admin).await, StatusCode::OK);
    server.stop().await;
}

#[tokio::test]
async fn only_a_caller_that_could_release_a_lock_stops_it() {
    let server = Server::start_with_tokens().await;
    let ask = async |secret: &str, path: &str, body: Value| {
        let (status, response) = server.ask(secret, "POST", path, Some(&body)).await;
        (status.as_u16(), response)
    };
    let (_, held) = ask(ADMIN, "/ctrl/key/acquire", json!({"name": "job", "holder": "cron"})).await;
    let lock = json!({"name": "job", "token": held["token"]});
    for grant in [
        json!({"name": "tenant", "role": "connect", "namespace": "a"}),
        json!({"name": "restricted", "role": "connect", "templates": ["t"]}),
        json!({"name": "reader", "role": "read"}),
    ] {
        assert_eq!(ask(&create(&server, grant).await, "/ctrl/key/stop", lock.clone()).await.0, 403);
    }
    let other = ask(ADMIN, "/ctrl/key/stop", json!({"name": "job", "token": 1})).await;
    assert_eq!(other, (200, json!({"updated": false})));
    assert_eq!(ask(ADMIN, "/ctrl/key/renew", lock.clone()).await.0, 200);

    assert_eq!(ask(ADMIN, "/ctrl/key/stop", lock.clone()).await.1["code"], "KeyHeld");
    let (status, refused) = ask(ADMIN, "/ctrl/key/renew", lock.clone()).await;
    assert_eq!((status, &refused["code"]), (410, &json!("RenewalPrevented")));
    let (_, round) = ask(ADMIN, "/ctrl/key/renew-round", json!({"round": "r", "keys": [lock]})).await;
    assert_eq!([&round["prevented"], &round["stopped"]], [&json!([held["token"]]); 2]);
    server.stop().await;
}

#[tokio::test]
async fn a_standby_at_any_controller_gets_a_stopped_key_before_its_former_holder() {
    let servers = Server::start_cluster(3).await;
    for (at, asks_before_release) in (0..3).flat_map(|at| [(at, false), (at, true)]) {
        let name = format!("job-{at}-{asks_before_release}");
        let acquire = async |at: usize, holder: &str| {
            post(&servers[at], "acquire", json!({"name": name, "holder": holder, "wait_ms": 20_000})).await.1
        };
        let lock = json!({"name": name, "token": acquire(at, "former").await["token"]});
        let former = async {
            // The standby's request must be older than the stop.
            tokio::time::sleep(Duration::from_millis(100)).await;
            post(&servers[at], "stop", lock.clone()).await;
            // This controller has applied the stop once it has served a read.
            servers[at].get(&format!("/ctrl/key?name={name}")).await;
            let release = async {
                tokio::time::sleep(Duration::from_millis(50)).await;
                post(&servers[at], "release", lock.clone()).await
            };
            if asks_before_release {
                tokio::join!(acquire(at, "former"), release);
            } else {
                release.await;
                acquire(at, "former").await;
            }
        };
        tokio::select! {
            held = acquire((at + 1) % 3, "standby") => assert!(held["token"].is_u64(), "{held}"),
            () = former => panic!("{name} went back to its former holder"),
        }
    }
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn the_role_lock_neither_sees_nor_stops_nor_blocks_a_backend() {
    let site = TemplateController::start().await;
    let token = create(&site.server, json!({"name": "cron", "role": "lock"})).await;
    let mut watch = Watch::open(&site.server, &token, "").await;
    let (_, backend) = site.connect(ADMIN, None).await;
    site.ok(ADMIN, "POST /ctrl/hosts", json!({"host": "a.test", "name": "asleep", "template": "app"})).await;
    for (line, body) in [
        ("GET /ctrl/key?name=k", Value::Null),
        ("POST /ctrl/key/stop", json!({"name": "k", "token": backend["fencing_token"]})),
        ("POST /ctrl/key/acquire", json!({"name": "asleep", "holder": "cron"})),
    ] {
        assert_eq!(site.ask(&token, line, body).await.0, 403, "{line}");
    }
    let held = site.ok(&token, "POST /ctrl/key/acquire", json!({"name": "job", "holder": "cron"})).await;
    let listed = site.ok(&token, "GET /ctrl/keys", Value::Null).await["keys"].take();
    assert_eq!([&listed[0]["name"], &listed[1]], [&json!("job"), &Value::Null]);
    let lock = json!({"name": "job", "token": held["token"]});
    assert_eq!(site.ask(&token, "POST /ctrl/key/stop", lock.clone()).await.1["code"], "KeyHeld");
    site.ok(&token, "POST /ctrl/key/release", lock).await;
    for kind in ["acquired", "released"] {
        let event = watch.next().await.unwrap();
        assert_eq!([&event["name"], &event["kind"]], ["job", kind]);
    }
    let holders = site.ok(&token, "GET /ctrl/key/holders?name=job", Value::Null).await;
    assert_eq!([&holders["ended"][0]["holder"], &holders["ended"][0]["end"]], ["cron", "stopped"]);
    site.server.stop().await;
}

#[tokio::test]
async fn the_last_holders_are_listed_and_the_waiters_of_all_controllers_counted() {
    let servers = Server::start_cluster(3).await;
    let acquire = |holder: &str, ttl_ms: u64| json!({"name": "job", "holder": holder, "ttl_ms": ttl_ms, "wait_ms": 20_000});
    for (holder, lost) in [("done", false), ("late", true)] {
        let (_, held) = post(&servers[0], "acquire", acquire(holder, 60_000)).await;
        post(&servers[0], "release", json!({"name": "job", "token": held["token"], "lost": lost})).await;
    }
    post(&servers[0], "acquire", acquire("dead", 200)).await;
    post(&servers[0], "acquire", acquire("present", 60_000)).await;
    let waits = servers.iter().map(|server| post(server, "acquire", acquire("standby", 60_000)));
    let counted = async {
        loop {
            let (_, holders) = servers[1].get("/ctrl/key/holders?name=job").await;
            if holders["waiters"] == 3 {
                return holders;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let holders = tokio::select! {
        holders = counted => holders,
        ended = futures::future::join_all(waits) => panic!("the waiters were never counted: {ended:?}"),
    };
    let ended = holders["ended"].as_array().unwrap().iter().map(|it| [&it["holder"], &it["end"]]);
    assert_eq!(Vec::from_iter(ended), [["dead", "expired"], ["late", "given_back"], ["done", "released"]]);
    let (_, other) = servers[1].get("/ctrl/key/holders?name=job&namespace=other").await;
    assert_eq!(other, json!({"ended": [], "waiters": 0}));
    futures::future::join_all(servers.iter().map(Server::stop)).await;
}
