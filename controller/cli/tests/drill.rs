//! `holdfast cluster drill` against a controller that breaks its promises.

use crate::commands::{run, stdout};
use holdfast_api::ApiErrorKind::{KeyHeld, NotFound, NotHolder};
use holdfast_fake_controller::{Fake, json, refusal};
use serde_json::{Value, json as value};
use std::collections::BTreeSet;
use std::sync::Mutex;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Lie {
    GrantsHeldLocks,
    RepeatsTokens,
    DeniesHolders,
}

async fn controller(lie: Lie) -> Fake {
    let held = Mutex::new(BTreeSet::new());
    Fake::start(move |number, asked| {
        let name = serde_json::from_str::<Value>(&asked.body).unwrap_or_default()["name"].to_string();
        let mut held = held.lock().unwrap();
        let token = if lie == Lie::RepeatsTokens { 7 } else { number };
        let lease =
            value!({"token": token, "renew_in_ms": 30_000, "soft_in_ms": 40_000, "hard_in_ms": 50_000});
        let body = match asked.line.split([' ', '?']).nth(1).unwrap() {
            "/ctrl/cluster" => value!({"leader": 1, "term": 1, "cluster_time": 1, "answered_by": 1,
                "checksum": {"index": 1, "value": "0"},
                "members": [{"id": 1, "peer_addr": "a:1", "role": "leader"}]}),
            "/ctrl/health" => value!({"healthy": true, "problems": [], "notes": []}),
            "/ctrl/keys" => value!({"keys": [], "index": 1}),
            "/ctrl/key/acquire" if held.insert(name.clone()) || lie == Lie::GrantsHeldLocks => lease,
            "/ctrl/key/acquire" => return refusal(KeyHeld),
            "/ctrl/key/renew" if lie == Lie::DeniesHolders => return refusal(NotHolder),
            "/ctrl/key/renew" => lease,
            "/ctrl/key/release" => value!({"updated": held.remove(&name)}),
            _ => return refusal(NotFound),
        };
        json(&body.to_string())
    })
    .await
}

#[tokio::test]
async fn each_lie_of_a_controller_fails_its_check() {
    let lies =
        [(Lie::GrantsHeldLocks, "exclusion"), (Lie::RepeatsTokens, "tokens"), (Lie::DeniesHolders, "leases")];
    for (lie, check) in lies {
        let controller = controller(lie).await;
        let output = run(&controller.url, &["cluster", "drill", "--watch", "1s", "--json"]).await;
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let report: Value = serde_json::from_str(stdout(&output)).expect("a report");
        let checks = report["checks"].as_array().unwrap();
        let found = checks.iter().find(|it| it["name"] == check).unwrap();
        assert_eq!(found["result"], "failed", "{lie:?}: {report:#}");
    }
}
