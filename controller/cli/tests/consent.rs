//! Commands that ask first: a script needs `--yes`, and changes nothing without it.

use crate::commands::{assert_fails, run};
use axum::response::Response;
use holdfast_api::ApiErrorKind::{InvalidRequest, NotFound, Other};
use holdfast_fake_controller::{Asked, Fake, json, refusal};
use serde_json::json as value;

/// The template `site` has a public host name, and `job` has an alarm. Every change is refused.
fn respond(_: usize, asked: &Asked) -> Response {
    let Some(path) = asked.line.strip_prefix("GET /ctrl/") else { return refusal(InvalidRequest) };
    let alarm = value!({"at": "2027-01-31T12:00:00Z", "due": false, "template": "job"});
    let version = |number| value!({"version": number, "state": "released", "unproven": true, "spawn_config": {"pool": number}});
    let body = match path.split('?').next().unwrap() {
        "hosts" => value!({"hosts": [{"host": "a.test", "name": "k", "template": "site", "public": true}]}),
        "keys/all" => value!({"keys": [{"name": "k", "namespace": "", "hosts": ["a.test"], "alarm": alarm}]}),
        "templates/site" => value!({"name": "site", "version": 2, "spawn_config": {}}),
        "templates/site/versions" => {
            let narrower =
                value!({"version": 0, "state": "released", "spawn_config": {"namespaces": ["other"]}});
            value!({"current": 2, "versions": [version(2), version(1), narrower]})
        }
        _ => return refusal(NotFound),
    };
    json(&body.to_string())
}

fn has_changes(controller: &Fake) -> bool {
    controller.lines().iter().any(|line| !line.starts_with("GET"))
}

/// Returns a template that serves only another namespace, in a directory that can also be uploaded as code.
fn narrower_template() -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("site.toml").display().to_string();
    std::fs::write(&file, "namespaces = ['other']").unwrap();
    (dir, file)
}

#[tokio::test]
async fn a_script_sends_a_risky_change_only_with_yes() {
    let (dir, file) = narrower_template();
    let code = dir.path().display();
    for (line, risk) in [
        ("hosts add a.test k --template site".to_owned(), "a.test was public"),
        (format!("templates put site {file}"), "go offline: a.test"),
        (format!("templates put site {file} --code {code}"), "go offline: a.test"),
        (format!("templates deploy site {file} --code {code}"), "go offline: a.test"),
        ("templates delete site".to_owned(), "go offline: a.test"),
        ("templates delete job".to_owned(), "deletes 1 alarm, of k"),
        ("templates rollback site".to_owned(), "has ever worked with version 1"),
        ("templates rollback site --to 0".to_owned(), "go offline: a.test"),
    ] {
        let controller = Fake::start(respond).await;
        let words = Vec::from_iter(line.split(' '));
        let refused = run(&controller.url, &words).await;
        assert_fails(&refused, 2, risk);
        assert_fails(&refused, 2, "Add --yes");
        assert!(!has_changes(&controller), "{line}: {:?}", controller.lines());
        run(&controller.url, &[&words[..], &["--yes"]].concat()).await;
        assert!(has_changes(&controller), "{line}");
    }
}

#[tokio::test]
async fn a_change_without_a_risk_needs_no_yes() {
    let (_dir, file) = narrower_template();
    for line in [
        "hosts add a.test k --template site --public",
        &format!("templates put new {file}"),
        "templates delete unused",
        "templates rollback site --to 1",
    ] {
        let controller = Fake::start(respond).await;
        let output = run(&controller.url, &Vec::from_iter(line.split(' '))).await;
        assert!(has_changes(&controller), "{line}: {output:?}");
    }
}

#[tokio::test]
async fn a_change_whose_risks_cannot_be_read_is_not_sent() {
    let (_dir, file) = narrower_template();
    for line in
        ["hosts add a.test k --template site", &format!("templates put site {file}"), "templates delete job"]
    {
        let controller = Fake::start(|_, _| refusal(Other)).await;
        let output = run(&controller.url, &Vec::from_iter(line.split(' '))).await;
        assert!(!output.status.success() && !has_changes(&controller), "{line}: {output:?}");
    }
}
