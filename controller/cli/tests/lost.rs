//! `holdfast drones lost`.

use crate::commands::{assert_fails, run, stdout};
use holdfast_fake_controller::{Fake, json};

/// A controller with one drone, which was heard of so many milliseconds ago.
async fn one_drone(heard_ms: u64) -> Fake {
    Fake::start(move |_, asked| {
        json(&match asked.line.as_str() {
            line if line.ends_with("/lost") => r#"{"updated":true,"remaining":0}"#.to_owned(),
            line if line.starts_with("GET /ctrl/drones") => format!(
                r#"{{"drones":[{{"id":1,"name":"dr-a","cluster":"c","pool":"","ready":false,"draining":false,
                "incarnation":"i1","backend_count":3,"last_heartbeat_age_ms":{heard_ms},"version":"0.1.0"}}]}}"#
            ),
            _ => r#"{"cluster_id":"c","leader":1,"term":2,"cluster_time":1,"members":[],
                "checksum":{"index":1,"value":"02"},"lease":null}"#
                .to_owned(),
        })
    })
    .await
}

#[tokio::test]
async fn a_drone_is_declared_lost_only_after_the_risk_is_accepted() {
    let lost = ["drones", "lost", "dr-a"];
    let silent = one_drone(40_000).await;
    let refused = run(&silent.url, &lost).await;
    assert_fails(&refused, 2, "dr-a was last heard from 40s ago, and has 3 backends.");
    assert_fails(&refused, 2, "Add --yes if the machine is dead.");
    assert_fails(
        &run(&one_drone(900).await.url, &lost).await,
        2,
        "dr-a IS ALIVE: its last heartbeat came 900ms ago",
    );
    assert!(silent.lines().iter().all(|line| line.starts_with("GET")), "{:?}", silent.lines());

    let done = run(&silent.url, &[&lost[..], &["--yes"]].concat()).await;
    assert_eq!(stdout(&done), "dr-a is declared lost; the keys of its 3 backends are free\n");
    let allowed = run(&silent.url, &[&lost[..], &["--undo"]].concat()).await;
    assert_eq!(stdout(&allowed), "the name dr-a can be used again by Plane drones\n");
    let asked: Vec<_> = silent.asked().into_iter().filter(|asked| asked.line.starts_with("POST")).collect();
    assert!(asked.iter().all(|asked| asked.line == "POST /ctrl/c/c/d/dr-a/lost"));
    let bodies: Vec<_> = asked.iter().map(|asked| asked.body.as_str()).collect();
    // It names the process that the operator saw, so that a repetition does not reach a later one.
    assert_eq!(bodies, [r#"{"incarnation":"i1"}"#, r#"{"undo":true}"#]);
    assert_fails(&run(&silent.url, &["drones", "lost", "dr-z", "--yes"]).await, 1, "there is no drone dr-z");
}
