//! The binary against a controller that answers as the test says: exit codes, what is on stdout and what is not.

use holdfast_api::ApiErrorKind;
use holdfast_fake_controller::{CONNECTED, Fake, closed_url, json, refusal, sse};
use serde_json::{Value, json as value};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;

/// No step of a test takes longer, unless it hangs.
const STEP_MAX: Duration = Duration::from_secs(20);

pub fn command(url: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("HOLDFAST_")) {
        command.env_remove(name);
    }
    command.env("HOLDFAST_CONTROLLER", url).args(args).stdin(Stdio::null()).kill_on_drop(true);
    command
}

pub async fn run(url: &str, args: &[&str]) -> Output {
    timeout(STEP_MAX, command(url, args).output()).await.expect("it hangs").unwrap()
}

pub fn stdout(output: &Output) -> &str {
    std::str::from_utf8(&output.stdout).unwrap()
}

pub fn stderr(output: &Output) -> &str {
    std::str::from_utf8(&output.stderr).unwrap()
}

/// Asserts the exit code, that `word` is on stderr, and that stdout is empty.
pub fn assert_fails(output: &Output, code: i32, word: &str) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(stderr(output).contains(word), "{output:?}");
    assert_eq!(stdout(output), "", "{output:?}");
}

pub(crate) const KEY: &str = r#"{"name":"room","namespace":"n","tag":"","backend":"ba-1","drone":"dr-a","token":7,
    "allow_renew":true,"acquired_at":1000,"expires_at":61000,"expires_in_ms":42000}"#;
pub(crate) const BACKEND: &str = r#"{"id":"ba-1","key":{"name":"room","namespace":"n","tag":""},"cluster":"localhost:7100",
    "drone":"dr-a","status":"ready","address":"127.0.0.1:4000","fencing_token":7,"created_at":1000,"status_at":2000}"#;

#[tokio::test]
async fn a_misspelt_variable_stops_a_command_but_not_its_help() {
    let controller = Fake::start(|_, _| json(r#"{"keys":[]}"#)).await;
    let with = |name, value, args| command(&controller.url, args).env(name, value).output();
    let refused = with("HOLDFAST_TOKN", "hunter2", &["keys", "list"]).await.unwrap();
    assert_fails(&refused, 2, "HOLDFAST_TOKN is not a setting: rename it to HOLDFAST_TOKEN, or unset it");
    assert!(!stderr(&refused).contains("hunter2") && controller.asked().is_empty(), "{refused:?}");
    for (name, value, args) in [
        ("HOLDFAST_TOKN", "hunter2", &["--version"][..]),
        ("HOLDFAST_TOKN", "", &["keys", "list"]),
        ("HOLDFAST_COLOUR", "red", &["keys", "list"]),
    ] {
        let output = with(name, value, args).await.unwrap();
        assert!(output.status.success() && !stderr(&output).contains(name), "{output:?}");
    }
}

#[tokio::test]
async fn a_deep_or_long_response_that_is_wrong_gets_a_short_error() {
    let long = value!({"keys": "x".repeat(100_000), "token": "x".repeat(100_000)}).to_string();
    for body in [long, r#"{"keys":"#.repeat(100_000)] {
        let controller = Fake::start(move |_, _| json(&body)).await;
        for args in [&["keys", "list"][..], &["lock", "acquire", "k"]] {
            let output = run(&controller.url, args).await;
            assert!(output.status.code().is_some_and(|code| code > 0), "{args:?}: {}", output.status);
            assert!(output.stderr.len() < 1000, "{args:?}: {} bytes", output.stderr.len());
        }
    }
}

#[tokio::test]
async fn each_kind_of_failure_has_its_exit_code() {
    let refusing = Fake::start(|_, _| refusal(ApiErrorKind::KeyHeld)).await;
    let connect = ["connect", "--key", "k", "--tag", "t", "--", "sleep", "1"];
    assert_fails(&run(&refusing.url, &connect).await, 1, "this is KeyHeld (KeyHeld)");
    assert_fails(&run(&refusing.url, &[&connect[..], &["--json"]].concat()[..]).await, 1, "KeyHeld");
    for wrong in [
        &["connect"][..],
        &["connect", "--key"],
        &["keys", "list", "--limit", "x"],
        &["--config", "/no/such/file", "keys", "list"],
        &["dev", "--controllers", "0"],
        &["dev", "--base-port", "65535"],
        &["cluster", "init"],
        &["cluster", "init", "--members", "a:1", "--lease", "hard=59s"],
        &["cluster", "add"],
        &["cluster", "add", "a:1", "b:1"],
        &["cluster", "move", "a:1"],
        &["cluster", "remove", "a:1"],
        &["no-such-command"],
        &[],
    ] {
        let output = run(&refusing.url, wrong).await;
        assert_eq!(output.status.code(), Some(2), "{wrong:?} {output:?}");
        assert_eq!(stdout(&output), "", "{wrong:?}");
    }
    assert_fails(&run(&closed_url().await, &["keys", "list"]).await, 3, "no controller could be reached");
    for fine in ["--help", "--version"] {
        assert_eq!(run(&refusing.url, &[fine]).await.status.code(), Some(0));
    }
}

#[tokio::test]
async fn listings_are_tables_or_json_arrays() {
    let controller = Fake::start(|_, asked| {
        json(&match asked.line.split(['?', ' ']).nth(1).unwrap() {
            "/ctrl/keys" => format!(r#"{{"keys":[{KEY}]}}"#),
            "/ctrl/backends" => format!(r#"{{"backends":[{BACKEND}]}}"#),
            "/ctrl/drones" => r#"{"drones":[{"id":1,"name":"dr-a","cluster":"c","pool":"","ready":true,"clock_error_ppm":62999,
                "state":"ready","draining":false,"backend_count":3,"last_heartbeat_age_ms":1200,"version":"0.8.0"}]}"#
                .to_owned(),
            _ => r#"{"cluster_id":"c","leader":1,"term":2,"cluster_time":43000,"members":[],
                "checksum":{"index":1,"value":"02"},"lease":null}"#
                .to_owned(),
        })
    })
    .await;
    let keys = run(&controller.url, &["keys", "list"]).await;
    assert_eq!(
        stdout(&keys),
        "NAMESPACE  NAME  BACKEND  DRONE  TOKEN  RENEWS  EXPIRES IN\n\
         n          room  ba-1     dr-a       7  yes            42s\n"
    );
    let backends = run(&controller.url, &["backends", "list"]).await;
    assert_eq!(
        stdout(&backends),
        "ID    KEY     DRONE  STATUS  ADDRESS         TOKEN  AGE\n\
         ba-1  n/room  dr-a   ready   127.0.0.1:4000      7  42s\n"
    );
    let drones = run(&controller.url, &["drones", "list"]).await;
    assert_eq!(
        stdout(&drones),
        "NAME  CLUSTER  STATE  BACKENDS   HEARD  CLOCK       VERSION\n\
         dr-a  c        ready         3  1s ago  6.2 % fast  0.8.0\n"
    );
    for (args, id) in [(["keys", "list"], "name"), (["backends", "list"], "id"), (["drones", "list"], "name")]
    {
        let output = run(&controller.url, &[&args[..], &["--json"]].concat()).await;
        let rows: Value = serde_json::from_str(stdout(&output)).unwrap();
        assert!(rows[0][id].is_string(), "{rows}");
        assert_eq!(stderr(&output), "");
    }
    let shown = run(&controller.url, &["backends", "show", "ba-1", "--json"]).await;
    assert_eq!(serde_json::from_str::<Value>(stdout(&shown)).unwrap()["fencing_token"], 7);
    assert_fails(&run(&controller.url, &["backends", "show", "ba"]).await, 1, "there is no backend ba");
}

#[tokio::test]
async fn an_empty_listing_is_a_sentence_or_an_empty_json_array() {
    let controller = Fake::start(|_, _| json(r#"{"keys":[],"backends":[],"drones":[]}"#)).await;
    for (what, text) in [("keys", "no keys held\n"), ("backends", "no backends\n"), ("drones", "no drones\n")]
    {
        assert_eq!(stdout(&run(&controller.url, &[what, "list"]).await), text);
        assert_eq!(stdout(&run(&controller.url, &[what, "list", "--json"]).await), "[]\n");
    }
}

#[tokio::test]
async fn a_listing_stops_at_its_limit_and_says_so() {
    let controller =
        Fake::start(|number, _| json(&format!(r#"{{"keys":[{KEY},{KEY}],"next_cursor":"c{number}"}}"#)))
            .await;
    let output = run(&controller.url, &["keys", "list", "--json", "--limit", "3"]).await;
    assert_eq!(serde_json::from_str::<Value>(stdout(&output)).unwrap().as_array().unwrap().len(), 3);
    assert!(stderr(&output).contains("only the first 3"), "{output:?}");
    assert_eq!(controller.lines(), ["GET /ctrl/keys?limit=4", "GET /ctrl/keys?limit=4&cursor=c0"]);
}

#[tokio::test]
async fn key_commands_reach_their_paths() {
    let controller = Fake::start(|number, _| json(if number < 2 { KEY } else { "null" })).await;
    let shown = run(&controller.url, &["keys", "show", "room", "--namespace", "n", "--json"]).await;
    assert_eq!(serde_json::from_str::<Value>(stdout(&shown)).unwrap()["token"], 7);
    for verb in ["prevent-renewal", "allow-renewal", "revoke"] {
        let output = run(&controller.url, &["keys", verb, "room", "--namespace", "n"]).await;
        assert!(output.status.success() && stdout(&output).starts_with("n/room "), "{output:?}");
    }
    assert_eq!(
        controller.lines(),
        [
            "GET /ctrl/key?name=room&namespace=n",
            "GET /ctrl/key?name=room&namespace=n",
            "POST /ctrl/key/prevent-renewal",
            "POST /ctrl/key/allow-renewal",
            "DELETE /ctrl/key?name=room&namespace=n",
        ]
    );
    assert_eq!(
        serde_json::from_str::<Value>(&controller.asked()[2].body).unwrap(),
        value!({"name": "room", "namespace": "n"})
    );
}

#[tokio::test]
async fn terminate_and_drain_reach_their_paths() {
    let controller = Fake::start(|_, asked| {
        json(match asked.line.as_str() {
            line if line.starts_with("GET /ctrl/drones") => {
                r#"{"drones":[{"id":1,"name":"dr-a","cluster":"localhost:7100","pool":"","ready":true,
                "draining":false,"backend_count":3,"version":"0.1.0"}]}"#
            }
            line if line.ends_with("/drain") => r#"{"updated":true}"#,
            _ => "null",
        })
    })
    .await;
    assert!(run(&controller.url, &["backends", "terminate", "ba-1"]).await.status.success());
    assert!(run(&controller.url, &["backends", "terminate", "ba-1", "--hard"]).await.status.success());
    let drained = run(&controller.url, &["drones", "drain", "dr-a", "--json"]).await;
    assert_eq!(serde_json::from_str::<Value>(stdout(&drained)).unwrap(), value!({"updated": true}));
    assert_fails(&run(&controller.url, &["drones", "drain", "dr-z"]).await, 1, "there is no drone dr-z");
    let posts: Vec<_> = controller.lines().into_iter().filter(|line| line.starts_with("POST")).collect();
    assert_eq!(
        posts,
        [
            "POST /ctrl/b/ba-1/soft-terminate",
            "POST /ctrl/b/ba-1/hard-terminate",
            "POST /ctrl/c/localhost:7100/d/dr-a/drain",
        ]
    );
}

#[tokio::test]
async fn a_drain_can_have_a_deadline_be_waited_for_and_be_undone() {
    let looks = Arc::new(AtomicUsize::new(0));
    let controller = Fake::start(move |_, asked| {
        json(&match asked.line.as_str() {
            line if line.starts_with("GET /ctrl/drones") => {
                // The first look is for the drone's cluster.
                let left = [3, 2, 1, 0][looks.fetch_add(1, Ordering::SeqCst).min(3)];
                format!(
                    r#"{{"drones":[{{"id":1,"name":"dr-a","cluster":"c","pool":"","ready":true,
                    "draining":true,"stopping":true,"backend_count":{left},"version":"0.1.0"}}]}}"#
                )
            }
            line if line.ends_with("/drain") => r#"{"updated":true,"remaining":3}"#.to_owned(),
            _ => "null".to_owned(),
        })
    })
    .await;
    let drained = run(&controller.url, &["drones", "drain", "dr-a", "--deadline", "5m", "--wait"]).await;
    assert_eq!(stdout(&drained), "dr-a accepts no new backends and has none\n");
    assert_eq!(controller.lines().iter().filter(|line| line.starts_with("GET /ctrl/drones")).count(), 4);
    let cluster = ["--cluster", "c"];
    let drained = run(&controller.url, &[&["drones", "drain", "dr-a"][..], &cluster].concat()).await;
    assert_eq!(stdout(&drained), "dr-a accepts no new backends and has 3 backends\n");
    let undone = run(&controller.url, &[&["drones", "undrain", "dr-a"][..], &cluster].concat()).await;
    assert_eq!(stdout(&undone), "dr-a accepts backends again\n");
    let listed = run(&controller.url, &["drones", "list"]).await;
    assert!(stdout(&listed).contains("stopping"), "{listed:?}");
    let bodies: Vec<_> =
        controller.asked().into_iter().filter(|asked| asked.line.starts_with("POST")).collect();
    let bodies: Vec<_> = bodies.iter().map(|asked| asked.body.as_str()).collect();
    assert_eq!(bodies, [r#"{"deadline_ms":300000}"#, "", r#"{"undo":true}"#]);
}

#[tokio::test]
async fn a_drain_that_does_not_end_in_time_is_a_failure() {
    let controller = Fake::start(|_, asked| {
        json(if asked.line.ends_with("/drain") {
            r#"{"updated":false,"remaining":1}"#
        } else {
            r#"{"drones":[{"id":1,"name":"dr-a","cluster":"c","pool":"","ready":true,
            "draining":true,"backend_count":1,"version":"0.1.0"}]}"#
        })
    })
    .await;
    let args = ["drones", "drain", "dr-a", "--wait", "--wait-timeout", "1ms"];
    assert_fails(&run(&controller.url, &args).await, 1, "dr-a still has 1 backend");
}

/// A controller with one backend whose statuses are `statuses`.
async fn one_backend(statuses: &'static [&'static str]) -> Fake {
    Fake::start(move |_, asked| match asked.line.split(['?', ' ']).nth(1).unwrap() {
        "/ctrl/connect" => json(CONNECTED),
        "/pub/b/ba-1/status-stream" => {
            let event =
                |status: &&str| format!("id: {status}\ndata: {{\"status\":\"{status}\",\"time\":1}}\n\n");
            sse(&statuses.iter().map(event).collect::<String>())
        }
        "/ctrl/backends" => json(&format!(r#"{{"backends":[{BACKEND}]}}"#)),
        _ => refusal(ApiErrorKind::NotFound),
    })
    .await
}

#[tokio::test]
async fn connect_prints_the_backend_and_only_its_fencing_token() {
    let controller = one_backend(&[]).await;
    let connect = ["connect", "--key", "k", "--", "server"];
    let text = run(&controller.url, &connect).await;
    for line in [
        "backend        ba-1",
        "spawned        yes",
        "fencing token  7",
        "url            http://localhost/ba-1/",
        "key            k",
    ] {
        assert!(stdout(&text).lines().any(|l| l == line), "{line:?} is missing:\n{}", stdout(&text));
    }
    assert_eq!(stdout(&text).matches("token").count(), 1, "{text:?}");
    let output = run(&controller.url, &["connect", "--key", "k", "--json", "--", "server"]).await;
    let response: Value = serde_json::from_str(stdout(&output)).unwrap();
    assert_eq!((&response["fencing_token"], &response["address"]), (&value!(7), &Value::Null));
    assert_eq!(response["token"], "to-1");
    let asked: Value = serde_json::from_str(&controller.asked()[0].body).unwrap();
    assert_eq!(asked["spawn_config"]["executable"], value!({"command": ["server"], "env": {}}));
}

#[tokio::test]
async fn connect_waits_until_ready_and_prints_the_address() {
    let controller = one_backend(&["scheduled", "starting", "ready"]).await;
    let text = run(&controller.url, &["connect", "--key", "k", "--wait", "--", "server"]).await;
    assert!(text.status.success(), "{text:?}");
    assert!(stdout(&text).ends_with("\nstatus         ready\naddress        127.0.0.1:4000\n"), "{text:?}");
    assert!(!stdout(&text).contains("scheduled"), "{text:?}");
    let states: Vec<_> = stderr(&text).lines().filter_map(|l| l.split_whitespace().last()).collect();
    assert_eq!(states, ["scheduled", "starting", "ready"]);
    let output = run(&controller.url, &["connect", "--key", "k", "--wait", "--json", "--", "server"]).await;
    let response: Value = serde_json::from_str(stdout(&output)).unwrap();
    assert_eq!((&response["status"], &response["address"]), (&value!("ready"), &value!("127.0.0.1:4000")));
}

#[tokio::test]
async fn connect_fails_if_the_backend_does_not_get_ready() {
    let connect = ["connect", "--key", "k", "--wait", "--wait-timeout", "300ms", "--json", "--", "server"];
    let ended = one_backend(&["scheduled", "terminated"]).await;
    let output = run(&ended.url, &connect).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("ba-1 terminated before it was ready"), "{output:?}");
    assert_eq!(serde_json::from_str::<Value>(stdout(&output)).unwrap()["status"], "terminated");
    let slow = one_backend(&["scheduled", "loading"]).await;
    let output = run(&slow.url, &connect).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("not ready after 300ms; it is loading"), "{output:?}");
}

#[tokio::test]
async fn cluster_status_asks_each_controller_how_far_it_is() {
    let member = Fake::start(|_, _| {
        json(r#"{"cluster_id":"cl-1","leader":1,"term":2,"cluster_time":1000,"checksum":{"index":8,"value":"00000000000000ff"},
            "lease":{"renew_ms":30000,"soft_terminate_ms":40000,"hard_terminate_ms":50000,"expiry_ms":60000},
            "members":[{"id":2,"url":null,"peer_addr":"p:2","role":"follower","last_log":9,"applied":8,"lag":null}]}"#)
    })
    .await;
    let member_url = member.url.clone();
    let gone_url = closed_url().await;
    // Without a verdict, the command itself must notice that the replicas differ.
    let leader = Fake::start(move |_, asked| {
        if asked.line == "GET /ctrl/health" {
            return refusal(ApiErrorKind::Other);
        }
        json(&format!(
            r#"{{"cluster_id":"cl-1","leader":1,"term":2,"cluster_time":1000,"checksum":{{"index":8,"value":"00000000000000ff"}},"checksum_agreement":{{"state":"split","index":8,"values":[{{"member":1,"value":"00000000000000ff"}},{{"member":2,"value":"00000000000000fe"}}]}},
            "lease":{{"renew_ms":30000,"soft_terminate_ms":40000,"hard_terminate_ms":50000,"expiry_ms":60000}},
            "members":[
              {{"id":1,"url":null,"peer_addr":"p:1","role":"leader","last_log":9,"applied":9,"lag":null}},
              {{"id":2,"url":"{member_url}","peer_addr":"p:2","role":"follower","last_log":null,"applied":null,"lag":null}},
              {{"id":3,"url":"{gone_url}","peer_addr":"p:3","role":"follower","last_log":null,"applied":null,"lag":null}}]}}"#
        ))
    })
    .await;
    let output = run(&leader.url, &["cluster", "status", "--json"]).await;
    let info: Value = serde_json::from_str(stdout(&output)).unwrap();
    let lags: Vec<_> = info["members"].as_array().unwrap().iter().map(|m| m["lag"].as_u64()).collect();
    assert_eq!(lags, [Some(0), Some(1), None]);
    assert_eq!(member.lines(), ["GET /ctrl/cluster?consistency=local"]);
    let text = run(&leader.url, &["cluster", "status"]).await;
    assert!(stdout(&text).contains("lease     renew=30s,soft=40s,hard=50s,expiry=60s"), "{text:?}");
    assert!(stdout(&text).contains("checksum  00000000000000ff at index 8"), "{text:?}");
    let checked = run(&leader.url, &["cluster", "status", "--check"]).await;
    assert_eq!([&output, &text, &checked].map(|run| run.status.code()), [Some(1); 3]);
    assert!(stdout(&text).contains("\n- the controller has not checked the cluster"), "{text:?}");
    let differ = "NOT HEALTHY\n- the replicas DIFFER at index 8\n";
    assert!(stdout(&text).starts_with(differ), "{text:?}");
    assert!(stdout(&text).lines().last().unwrap().ends_with("-    -  no"), "{text:?}");
}

#[tokio::test]
async fn cluster_init_asks_the_first_controller_that_answers() {
    let formed = Fake::start(|_, _| {
        json(r#"{"cluster_id":"cl-1","members":[{"id":1,"peer_addr":"a:1"},{"id":2,"peer_addr":"b:1"}]}"#)
    })
    .await;
    let init = ["cluster", "init", "--members", "a:1,b:1"];
    let urls = format!("{},{}", closed_url().await, formed.url);
    assert_eq!(stdout(&run(&urls, &init).await), "cluster cl-1 is formed: 1 at a:1, 2 at b:1\n");
    let lease = ["--lease", "renew=1s,soft=2s,hard=3s,expiry=5s", "--json"];
    let output = run(&urls, &[&init[..], &lease].concat()).await;
    let result: Value = serde_json::from_str(stdout(&output)).unwrap();
    assert_eq!(result["members"][1], value!({"id": 2, "peer_addr": "b:1"}));
    let posts = || formed.asked().into_iter().filter(|asked| asked.line == "POST /ctrl/cluster/init");
    let bodies: Vec<Value> = posts().map(|asked| serde_json::from_str(&asked.body).unwrap()).collect();
    assert_eq!(bodies[0], value!({"members": ["a:1", "b:1"]}));
    assert_eq!(bodies[1]["lease"]["expiry_ms"], 5_000);
    assert!(formed.lines().contains(&"GET /ctrl/ready".to_owned()), "it waits for a leader");
    // Only the first one that answers is asked: another one could form a second cluster.
    let refusing = Fake::start(|_, _| refusal(ApiErrorKind::ChangeUnsafe)).await;
    let urls = format!("{},{}", refusing.url, formed.url);
    assert_fails(&run(&urls, &init).await, 1, "this is ChangeUnsafe (ChangeUnsafe)");
    let there = Fake::start(|_, _| refusal(ApiErrorKind::AlreadyInitialised)).await;
    assert_fails(&run(&there.url, &init).await, 1, "AlreadyInitialised");
    assert_eq!(posts().count(), 2);
    assert_fails(&run(&closed_url().await, &init).await, 3, "no controller could be reached");
}

#[tokio::test]
async fn members_are_added_moved_and_removed_by_name() {
    let controller = Fake::start(|_, asked| {
        json(match asked.line.as_str() {
            "DELETE /ctrl/cluster/members/3" => r#"{"id":3,"role":"removed","updated":true}"#,
            _ if asked.body.contains("\"id\"") => r#"{"id":2,"role":"voter","updated":true}"#,
            _ => r#"{"id":4,"role":"learner","updated":true}"#,
        })
    })
    .await;
    let added = run(&controller.url, &["cluster", "add", "d:1"]).await;
    assert_eq!(stdout(&added), "member 4 is added; it votes when it has caught up\n");
    let moved = run(&controller.url, &["cluster", "move", "2", "e:1"]).await;
    assert_eq!(stdout(&moved), "member 2 is now reached at e:1\n");
    let removed = run(&controller.url, &["cluster", "remove", "3"]).await;
    assert_eq!(stdout(&removed), "member 3 is removed; its id is never used again\n");
    let again = run(&controller.url, &["cluster", "add", "d:1", "--json"]).await;
    assert_eq!(serde_json::from_str::<Value>(stdout(&again)).unwrap()["id"], 4);
    let post = "POST /ctrl/cluster/members";
    assert_eq!(controller.lines(), [post, post, "DELETE /ctrl/cluster/members/3", post]);
    let bodies: Vec<_> = controller.asked().into_iter().map(|asked| asked.body).collect();
    assert_eq!(bodies[..2], [r#"{"peer_addr":"d:1"}"#, r#"{"id":2,"peer_addr":"e:1"}"#]);

    let refusing = Fake::start(|_, _| refusal(ApiErrorKind::MemberIdUsed)).await;
    for command in
        [&["cluster", "add", "d:1"][..], &["cluster", "move", "2", "e:1"], &["cluster", "remove", "3"]]
    {
        assert_fails(&run(&refusing.url, command).await, 1, "this is MemberIdUsed (MemberIdUsed)");
        let brief = [command, &["--timeout", "1s"]].concat();
        assert_fails(&run(&closed_url().await, &brief).await, 3, "no controller could be reached");
    }
}

#[tokio::test]
async fn a_membership_change_waits_for_the_one_in_progress() {
    let controller = Fake::start(|n, _| match n {
        0 => refusal(ApiErrorKind::ChangeInProgress),
        _ => json(r#"{"id":3,"role":"removed","updated":true}"#),
    })
    .await;
    let removed = run(&controller.url, &["cluster", "remove", "3"]).await;
    assert_eq!(stdout(&removed), "member 3 is removed; its id is never used again\n");
    let busy = Fake::start(|_, _| refusal(ApiErrorKind::ChangeInProgress)).await;
    let given_up = run(&busy.url, &["cluster", "remove", "3", "--timeout", "1s"]).await;
    assert_fails(&given_up, 1, "this is ChangeInProgress");
}

/// In between it leads, although its promotion has not ended.
#[tokio::test]
async fn cluster_add_waits_until_the_new_member_votes() {
    let looks = Arc::new(AtomicUsize::new(0));
    let controller = Fake::start(move |_, asked| {
        if asked.line.starts_with("POST") {
            return json(r#"{"id":4,"role":"learner","updated":true}"#);
        }
        let role = ["learner", "leader", "follower"][looks.fetch_add(1, Ordering::SeqCst)];
        json(&format!(
            r#"{{"cluster_id":"c","leader":1,"term":2,"cluster_time":1,"checksum":{{"index":1,"value":"2"}},"checksum_agreement":{{"state":"agrees","index":1}},"lease":null,
            "members":[{{"id":4,"url":null,"peer_addr":"d:1","role":"{role}","last_log":1,"applied":1,"lag":null}}]}}"#
        ))
    })
    .await;
    let added = run(&controller.url, &["cluster", "add", "d:1", "--wait"]).await;
    assert_eq!(stdout(&added), "member 4 votes\n");
    assert_eq!(controller.lines().iter().filter(|line| line.starts_with("GET")).count(), 3);
}

#[tokio::test]
async fn cluster_status_says_what_to_do_about_a_member() {
    let leader = Fake::start(|_, asked| {
        if asked.line == "GET /ctrl/health" {
            return json(r#"{"healthy":true,"problems":[],"notes":[]}"#);
        }
        json(
            r#"{"cluster_id":"cl-1","leader":1,"term":2,"cluster_time":1000,"checksum":{"index":8,"value":"ff"},"checksum_agreement":{"state":"agrees","index":8},
            "lease":null,"members":[{"id":2,"url":null,"peer_addr":"p:2","identity":"0a","role":"follower",
            "problem":"lost disk: remove this member, then add the new one",
            "last_log":null,"applied":null,"lag":null}]}"#,
        )
    })
    .await;
    let text = run(&leader.url, &["cluster", "status"]).await;
    let second = stdout(&text).lines().nth(1);
    assert_eq!(second, Some("- member 2: lost disk: remove this member, then add the new one"), "{text:?}");
}

/// A follower of a healthy cluster that gets responses from the members `reached`. Member 1 advertises `first_url`, and the
/// others URLs at which no one listens.
async fn forwarded_follower(first_url: String, reached: &'static [u64]) -> Fake {
    let closed = closed_url().await;
    Fake::start(move |_, asked| {
        if asked.line == "GET /ctrl/health" {
            return json(r#"{"healthy":true,"problems":[],"notes":[]}"#);
        }
        let members = [(1, "leader", &first_url), (2, "follower", &closed), (3, "follower", &closed)]
            .map(|(id, role, url)| value!({"id": id, "url": url, "peer_addr": "p:1", "role": role}));
        let trips: Vec<Value> = reached.iter().map(|id| value!({"member": id, "ms": 1.0})).collect();
        let view = value!({"cluster_id": "cl-1", "leader": 1, "term": 2, "cluster_time": 1000, "members": members,
            "checksum": {"index": 8, "value": "ff"}, "answered_by": 2, "round_trips": trips});
        json(&view.to_string())
    })
    .await
}

#[tokio::test]
async fn cluster_status_through_a_port_forward_relies_on_what_the_controllers_reach() {
    let check = ["cluster", "status", "--check"];
    let forwarded = forwarded_follower(closed_url().await, &[1, 2, 3]).await;
    let status = run(&forwarded.url, &check).await;
    assert_eq!(status.status.code(), Some(0), "{status:?}");
    assert!(stdout(&status).starts_with("healthy\nnote: the members' advertised URLs"), "{status:?}");

    let third_is_named = "NOT HEALTHY\n- member 3 does not respond at";
    let without_third = forwarded_follower(closed_url().await, &[1, 2]).await;
    let status = run(&without_third.url, &check).await;
    assert!(stdout(&status).starts_with(third_is_named), "{status:?}");

    // If one advertised URL works from here, the others should too.
    let leader = Fake::start(|_, _| {
        json(
            r#"{"cluster_id":"cl-1","leader":1,"term":2,"cluster_time":1000,"checksum":{"index":8,"value":"ff"},"members":[],
            "answered_by":1,"round_trips":[{"member":2,"ms":1.0},{"member":3,"ms":1.0}]}"#,
        )
    })
    .await;
    let inside = forwarded_follower(leader.url.clone(), &[1, 2, 3]).await;
    let status = run(&inside.url, &check).await;
    assert!(stdout(&status).starts_with(third_is_named), "{status:?}");
}

#[tokio::test]
async fn a_save_to_stdout_fails_unless_the_backup_is_complete() {
    let save = ["snapshot", "save", "-"];
    let cut_off = Fake::breaking("HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nfirst bytes").await;
    let output = run(&cut_off.url, &[&["--timeout", "1s"], &save[..]].concat()).await;
    assert!(!output.status.success(), "{output:?}");
    let wrong = Fake::start(|_, _| json("this ends in good order, but is no backup")).await;
    let output = run(&wrong.url, &save).await;
    assert!(output.status.code() == Some(1) && stderr(&output).contains("is damaged"), "{output:?}");

    assert_fails(&run(&wrong.url, &["snapshot", "save", "-", "--json"]).await, 2, "--json cannot");
    assert_fails(&run(&wrong.url, &["snapshot", "save", "-", "--keep", "1"]).await, 2, "--keep needs");
    assert_eq!(wrong.lines(), ["GET /ctrl/snapshot"]);
}

#[tokio::test]
async fn status_and_doctor_show_the_controllers_verdict() {
    let problem = "the drones of pool gpu in c are not known to share one --mount-base";
    let leader = Fake::start(move |_, asked| {
        let body = if asked.line == "GET /ctrl/health" {
            value!({"healthy": false, "problems": [{"kind": "separate_mount_bases", "message": problem}], "notes": []})
        } else {
            value!({"cluster_id": "cl-1", "leader": 1, "term": 2, "cluster_time": 1000, "lease": null, "members": [],
                "checksum": {"index": 8, "value": "ff"}, "checksum_agreement": {"state": "agrees", "index": 8}})
        };
        json(&body.to_string())
    })
    .await;
    let status = run(&leader.url, &["cluster", "status"]).await;
    assert_eq!(status.status.code(), Some(1), "{status:?}");
    assert!(stdout(&status).starts_with(&format!("NOT HEALTHY\n- {problem}")), "{status:?}");
    let cut_off = controller_without_leader().await;
    let doctor = run(&format!("{},{}", cut_off.url, leader.url), &["doctor"]).await;
    assert!(
        stdout(&doctor).lines().any(|line| line.starts_with("WARN") && line.contains(problem)),
        "{doctor:?}"
    );
}

async fn controller_without_leader() -> Fake {
    let view = value!({"cluster_id": "cl-1", "term": 2, "cluster_time": 1000, "members": [],
        "no_leader": {"cause": "no_majority", "detail": "1 of 3 voters respond"},
        "checksum": {"index": 8, "value": "ff"}, "checksum_agreement": {"state": "agrees", "index": 8}});
    Fake::start(move |_, _| json(&view.to_string())).await
}

#[tokio::test]
async fn doctor_reports_a_missing_leader_and_waits_for_none() {
    let follower = controller_without_leader().await;
    let doctor = run(&follower.url, &["doctor"]).await;
    assert!(stdout(&doctor).contains("there is none: 1 of 3 voters respond"), "{doctor:?}");
    assert_eq!((doctor.status.code(), follower.lines().len()), (Some(1), 1));
}

#[tokio::test]
async fn accept_checksum_checks_the_value_before_it_is_sent() {
    let controller = Fake::start(|_, _| json(r#"{"updated":true}"#)).await;
    let output = run(&controller.url, &["cluster", "accept-checksum", "8", "00000000000000fe"]).await;
    assert!(stdout(&output).starts_with("checksum 00000000000000fe at index 8 is accepted"), "{output:?}");
    assert_eq!(controller.lines(), ["POST /ctrl/cluster/checksum"]);
    let wrong = run(&controller.url, &["cluster", "accept-checksum", "8", "254?"]).await;
    assert_eq!(wrong.status.code(), Some(2));
    assert!(stderr(&wrong).contains("hexadecimal"), "{wrong:?}");
}

#[tokio::test]
async fn logs_are_printed_as_they_come() {
    let controller = Fake::start(|_, _| sse("one\ntwo\n")).await;
    let output = run(&controller.url, &["backends", "logs", "ba-1", "--tail", "5", "-f"]).await;
    assert_eq!(stdout(&output), "one\ntwo\n");
    assert_eq!(controller.lines(), ["GET /ctrl/b/ba-1/logs?tail=5&follow=true"]);
    let unknown = Fake::start(|_, _| refusal(ApiErrorKind::NotFound)).await;
    assert_fails(&run(&unknown.url, &["backends", "logs", "ba-2"]).await, 1, "this is NotFound");
}

#[tokio::test]
async fn a_closed_reader_of_stdout_is_no_error() {
    let controller = Fake::start(|_, _| json(&format!(r#"{{"keys":[{KEY}]}}"#))).await;
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = command(&controller.url, &["keys", "list"])
        .stdout(writer)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
        .wait_with_output()
        .await
        .unwrap();
    assert_eq!((output.status.code(), stderr(&output)), (Some(0), ""));
}

#[tokio::test]
async fn settings_come_from_the_flags_then_the_environment_then_the_file() {
    let first = Fake::start(|_, _| json(r#"{"keys":[]}"#)).await;
    let second = Fake::start(|_, _| json(r#"{"keys":[]}"#)).await;
    let third = Fake::start(|_, _| json(r#"{"keys":[]}"#)).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &file,
        format!("controller = \"{}\"\njson = true\n[keys.list]\nprefix = \"p\"", third.url),
    )
    .unwrap();
    let config = file.path().to_str().unwrap();
    run(&second.url, &["keys", "list", "--config", config, "--controller", &first.url]).await;
    let mut from_env = command(&second.url, &["keys", "list"]);
    from_env.env("HOLDFAST_CLI_CONFIG", config).env("HOLDFAST_KEYS_LIST_PREFIX", "e");
    from_env.output().await.unwrap();
    let mut from_file = command("", &["--config", config, "keys", "list"]);
    let output = from_file.env_remove("HOLDFAST_CONTROLLER").output().await.unwrap();
    assert_eq!(stdout(&output), "[]\n");
    assert_eq!(first.lines(), ["GET /ctrl/keys?prefix=p&limit=1000"]);
    assert_eq!(second.lines(), ["GET /ctrl/keys?prefix=e&limit=1000"]);
    assert_eq!(third.lines(), ["GET /ctrl/keys?prefix=p&limit=1000"]);
}

#[tokio::test]
async fn completions_and_manual_pages_know_the_commands() {
    let dir = tempfile::tempdir().unwrap();
    stdout(&run("http://none", &["man-pages", &dir.path().display().to_string()]).await);
    assert!(dir.path().join("holdfast-keys-prevent-renewal.1").exists());
    for shell in ["bash", "zsh", "fish"] {
        let output = run("http://none", &["completions", shell]).await;
        assert!(stdout(&output).contains("prevent-renewal"), "{shell}");
    }
}

/// Standard outputs that cannot be written to, with the exit code for each: a full disk, and a pipe without a reader.
fn useless_stdouts() -> [(Stdio, i32); 2] {
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    [(full.into(), 1), (closed.into(), 0)]
}

/// Runs a command with the standard output and error that it was given.
async fn finished(command: &mut Command) -> Output {
    let output = command.spawn().unwrap().wait_with_output();
    timeout(STEP_MAX, output).await.expect("it hangs").unwrap()
}

#[tokio::test]
async fn a_full_stdout_is_a_failure_and_a_closed_one_is_not() {
    let controller = Fake::start(|_, _| json(&format!(r#"{{"keys":[{KEY}]}}"#))).await;
    for args in [&["keys", "list"][..], &["keys", "list", "--json"], &["completions", "bash"], &["--help"]] {
        for (stdout, code) in useless_stdouts() {
            let output = finished(command(&controller.url, args).stdout(stdout).stderr(Stdio::piped())).await;
            assert_eq!(output.status.code(), Some(code), "{args:?} {output:?}");
            assert_eq!(stderr(&output).is_empty(), code == 0, "{args:?} {output:?}");
        }
    }
}

#[tokio::test]
async fn a_lock_whose_token_cannot_be_printed_is_released() {
    for (stdout, _) in useless_stdouts() {
        let controller = Fake::start(|number, _| match number {
            0 => json(r#"{"token":7,"renew_in_ms":30000,"soft_in_ms":40000,"hard_in_ms":50000}"#),
            _ => json(r#"{"updated":true}"#),
        })
        .await;
        let mut acquire = command(&controller.url, &["lock", "acquire", "job"]);
        let output = finished(acquire.stdout(stdout).stderr(Stdio::piped())).await;
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert_eq!(controller.lines(), ["POST /ctrl/key/acquire", "POST /ctrl/key/release"]);
    }
}

#[tokio::test]
async fn a_lock_is_released_unchecked_only_if_a_gateway_forbids_the_check() {
    for (status, is_released) in [(403_u16, true), (408, false), (500, false)] {
        let controller = Fake::start(move |number, _| {
            let mut response = json(r#"{"updated":true}"#);
            if number == 0 {
                *response.status_mut() = status.try_into().unwrap();
            }
            response
        })
        .await;
        let output = run(&controller.url, &["lock", "release", "job", "--token", "7"]).await;
        assert_eq!((output.status.success(), controller.lines().len() == 2), (is_released, is_released));
    }
}

#[tokio::test]
async fn a_useless_stderr_changes_neither_result_nor_exit_code() {
    let controller = Fake::start(|_, _| json(&format!(r#"{{"keys":[{KEY}]}}"#))).await;
    for (args, code) in [(&["keys", "list", "--limit", "0"][..], 0), (&["keys", "show"], 2)] {
        for (stderr, _) in useless_stdouts() {
            let mut command = command(&controller.url, args);
            let output =
                finished(command.env("HOLDFAST_LOG", "trace").stdout(Stdio::null()).stderr(stderr)).await;
            assert_eq!(output.status.code(), Some(code), "{args:?} {output:?}");
        }
    }
}

#[tokio::test]
async fn a_lease_without_renew_warns_of_the_shorter_outage() {
    for (lease, warns) in [("soft=40s", true), ("renew=30s,soft=40s", false)] {
        // The missing --members ends the command after its flags are read.
        let output = run("http://127.0.0.1:1", &["cluster", "init", "--lease", lease]).await;
        assert_fails(&output, 2, "--members");
        assert_eq!(stderr(&output).contains("survive an outage of only 10s"), warns, "{output:?}");
    }
}
