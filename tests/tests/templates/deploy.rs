//! `holdfast templates deploy` and `rollback`, and `holdfast keys restart`.

use super::admin::{Admin, TEMPLATE};
use crate::cli::{assert_exits, cluster_status};
use futures::future::join_all;
use holdfast_tests::harness::{
    Cluster, KEY_DOMAIN, KeyUrl, LONG, TestBackend, libfaketime, skip, wait_slowly, wait_until,
};
use serde_json::{Value, json};

/// The kept keys `k000` and `k001`, and the key `visitor`, run the version `old`.
struct DeployedKeys {
    admin: Admin,
    cluster: Cluster,
    urls: Vec<KeyUrl>,
    /// The command line's environment.
    variables: Vec<(String, String)>,
}

impl DeployedKeys {
    async fn start() -> Self {
        let mut cluster = Cluster::builder().controllers(1).drones(2).start().await;
        let admin = Admin::with_two_proxies(&mut cluster).await;
        admin.put(&cluster.backend().env("VERSION", "old"), json!({})).await;
        admin.keep(2).await;
        let urls = join_all(["k000", "k001", "visitor"].map(|key| admin.key_url(key))).await;
        Self { admin, cluster, urls, variables: Vec::new() }
    }

    fn version(&self, name: &str) -> TestBackend {
        self.cluster.backend().env("VERSION", name)
    }

    /// Runs a command that must exit with `code`, and returns what it said.
    async fn holdfast(&self, args: &[&str], code: i32) -> String {
        let url = self.cluster.url(0);
        assert_exits(&[&["--controller", &url], args].concat(), &self.variables, code, 3 * LONG).await
    }

    /// The executable of a version that a shell script starts as `"$@"`.
    fn scripted(&self, name: &str, script: &str) -> Value {
        let mut executable = self.version(name).spawn_config("").executable;
        executable["command"]
            .as_array_mut()
            .unwrap()
            .splice(..0, ["sh", "-c", script, "sh"].map(Value::from));
        executable
    }

    /// Runs `templates put` or `templates deploy`.
    async fn store(&self, command: &str, executable: Value, code: i32) -> String {
        let file = self.cluster.dir().join("template.json");
        std::fs::write(&file, json!({"executable": executable, "key_domain": KEY_DOMAIN}).to_string())
            .unwrap();
        self.holdfast(&["templates", command, TEMPLATE, file.to_str().unwrap()], code).await
    }

    async fn deploy(&self, backend: &TestBackend, code: i32) -> String {
        self.store("deploy", backend.spawn_config("").executable, code).await
    }

    /// Checks that all keys run this version, and returns their fencing tokens.
    async fn tokens(&self, version: &str) -> Vec<u64> {
        self.admin.assert_version(&self.urls, version).await
    }
}

#[tokio::test]
async fn a_bad_version_reaches_one_key_and_its_output_is_shown() {
    let site = DeployedKeys::start().await;
    let before = site.tokens("old").await;
    let bad = site.version("bad").env("OUTPUT", "no such table").start_delay_ms(600_000).exit_after_ms(0);
    let said = site.deploy(&bad, 1).await;
    assert!(said.contains("| no such table") && said.contains("k000 is back on version"), "{said}");
    assert_eq!(site.tokens("old").await[1..], before[1..]);
    assert!(site.holdfast(&["templates", "history", TEMPLATE], 0).await.contains("failed"));

    for (at, key) in [(1, "k001"), (2, "visitor")] {
        site.holdfast(&["keys", "restart", key], 0).await;
        assert!(site.cluster.key(key).await.unwrap().token > before[at]);
    }
    site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn a_good_version_reaches_all_running_keys_once_and_can_be_rolled_back() {
    let site = DeployedKeys::start().await;
    site.tokens("old").await;
    site.deploy(&site.version("new"), 0).await;
    let deployed = site.tokens("new").await;
    site.deploy(&site.version("new"), 0).await;
    assert_eq!(site.tokens("new").await, deployed);
    let diff = site.holdfast(&["templates", "diff", TEMPLATE], 0).await;
    assert!(diff.contains("+ executable.env.VERSION: \"new\""), "{diff}");
    site.holdfast(&["templates", "rollback", TEMPLATE], 0).await;
    // A second rollback does not return to the version that the first one left.
    assert!(site.holdfast(&["templates", "rollback", TEMPLATE], 1).await.contains("no released version"));
    site.tokens("old").await;

    // The state after an interrupted run: the version is current, and one key has it.
    site.admin.put(&site.version("next"), json!({})).await;
    site.holdfast(&["keys", "restart", "k000"], 0).await;
    assert!(site.deploy(&site.version("next"), 0).await.contains("2 backends restarted"));
    site.tokens("next").await;
    site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn a_first_version_is_tried_and_its_fix_replaces_the_backend_that_never_became_ready() {
    let site = DeployedKeys::start().await;
    let file = site.cluster.dir().join("template.json");
    let deploy = async |executable: serde_json::Value, flags: &[&str], exit_code| {
        std::fs::write(&file, json!({"executable": executable}).to_string()).unwrap();
        site.holdfast(&[&["templates", "deploy", "first", file.to_str().unwrap()], flags].concat(), exit_code)
            .await
    };
    for _ in 0..2 {
        let said =
            deploy(json!({"command": ["sh", "-c", "echo no such module; exit 2"]}), &["--try-key", "new"], 1)
                .await;
        assert!(said.contains("it fails on new") && said.contains("| no such module"), "{said}");
    }
    site.holdfast(&["keys", "env", "new", "A=b"], 0).await;
    let listed = site.holdfast(&["keys", "list", "--all", "--prefix", "new"], 0).await;
    assert!(listed.contains("failing") && listed.contains("exit code 2"), "{listed}");
    let history = site.holdfast(&["templates", "history", "first"], 0).await;
    assert!(history.contains("has not worked yet") && history.contains("exit code 2"), "{history}");
    let status_has = async |text: &str, expected| {
        wait_slowly("the status follows the version", LONG, async || {
            let status = cluster_status(&site.cluster.url(0)).await;
            if status.contains(text) == expected { Ok(()) } else { Err(status) }
        })
        .await;
    };
    let note = "first has failed to start, and never worked: exit code 2";
    status_has(note, true).await;
    status_has("backends logs", true).await;
    // The next key would fail too, but the output is gone.
    site.holdfast(&["keys", "delete", "new", "--yes"], 0).await;
    status_has("backends logs", false).await;
    status_has(note, true).await;

    std::fs::write(&file, json!({"executable": {"command": ["sleep", "600"]}}).to_string()).unwrap();
    site.holdfast(&["templates", "deploy", "first", file.to_str().unwrap(), "--when-idle"], 0).await;
    status_has("replaces it if it passes its trial", true).await;
    site.holdfast(&["templates", "put", "first", file.to_str().unwrap()], 0).await;
    site.holdfast(&["connect", "--key", "new", "--template", "first"], 0).await;
    let said = deploy(json!(site.version("fix").spawn_config("").executable), &[], 0).await;
    assert!(said.contains("on new,") && said.contains("is released"), "{said}");
    let history = site.cluster.client().template_versions("first").await.unwrap();
    let first = history.versions.last().unwrap();
    assert!(first.cause.as_ref().is_some_and(|cause| cause.contains("exit code 2")), "{first:?}");
    let said =
        site.holdfast(&["templates", "rollback", "first", "--to", &first.version.to_string()], 1).await;
    assert!(said.contains("has failed"), "{said}");
    status_has(note, false).await;
}

#[tokio::test]
async fn rollbacks_ask_about_a_version_that_has_never_worked_and_do_not_return_to_it() {
    let site = DeployedKeys::start().await;
    site.tokens("old").await;
    let old = site.cluster.client().template(TEMPLATE).await.unwrap().version;
    for version in ["never started", "new"] {
        site.admin.put(&site.version(version), json!({})).await;
    }
    let said = site.holdfast(&["templates", "rollback", TEMPLATE], 2).await;
    assert!(said.contains("no backend has ever worked") && said.contains(&format!("`--to {old}`")), "{said}");
    site.holdfast(&["templates", "rollback", TEMPLATE, "--yes"], 0).await;
    site.holdfast(&["templates", "rollback", TEMPLATE], 0).await;
    site.tokens("old").await;
    // The backends run the original, which proves its copy.
    let history = site.cluster.client().template_versions(TEMPLATE).await.unwrap();
    assert!(history.current != old && !history.get(history.current).unwrap().unproven, "{history:?}");
    // The second rollback has left a copy of "never started".
    assert!(site.holdfast(&["templates", "rollback", TEMPLATE], 1).await.contains("no released version"));
}

#[tokio::test]
async fn backends_outside_the_new_namespaces_are_left_running() {
    let site = DeployedKeys::start().await;
    site.tokens("old").await;
    let before = site.cluster.key("k000").await.unwrap().token;
    let file = site.cluster.dir().join("template.json");
    let config =
        json!({"executable": site.version("new").spawn_config("").executable, "namespaces": ["other"]});
    std::fs::write(&file, config.to_string()).unwrap();
    let deploy = ["templates", "deploy", TEMPLATE, file.to_str().unwrap()];
    let said = site.holdfast(&[&deploy[..], &["--try-key", "k", "--namespace", "other"]].concat(), 0).await;
    assert!(said.contains("is released"), "{said}");
    let said = site.holdfast(&["keys", "restart", "k000"], 1).await;
    assert!(said.contains("no longer serves its namespace"), "{said}");
    site.holdfast(&["templates", "roll", TEMPLATE], 0).await;
    assert_eq!(site.cluster.key("k000").await.unwrap().token, before);
}

#[tokio::test]
async fn a_version_that_passes_its_trial_and_soon_fails_on_the_other_keys_is_rolled_back() {
    let site = DeployedKeys::start().await;
    site.tokens("old").await;
    let script = r#"[ "$SESSION_BACKEND_KEY" = k000 ] && exec "$@"; "$@" & sleep 3; exit 1"#;
    let said = site.store("deploy", site.scripted("new", script), 1).await;
    assert!(said.contains("It is rolled back"), "{said}");
}

#[tokio::test]
async fn a_deploy_stops_at_the_first_healthy_key_that_fails() {
    let site = DeployedKeys::start().await;
    site.admin.keep(5).await;
    let last = site.cluster.key("k004").await.unwrap().token;
    let new = site.scripted("new", r#"[ "$SESSION_BACKEND_KEY" != k003 ] && exec "$@""#);
    let said = site.store("deploy", new, 1).await;
    assert_eq!(site.cluster.key("k004").await.unwrap().token, last, "{said}");
    assert!(said.contains("fails on k003") && said.contains("it stays current"), "{said}");
}

/// After an outage of an hour, cluster time is that far behind the command line's clock.
#[tokio::test]
async fn a_key_that_has_just_failed_is_not_held_against_a_version_however_far_cluster_time_is_behind() {
    let Some(library) = libfaketime() else { return skip("libfaketime is not installed") };
    let mut site = DeployedKeys::start().await;
    site.variables = vec![
        ("LD_PRELOAD".to_owned(), library.display().to_string()),
        ("FAKETIME".to_owned(), "+3600".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC".to_owned(), "1".to_owned()),
    ];
    // Whatever the version, the key `sick` works only at its second start.
    let starts = site.cluster.dir().join("starts").display().to_string();
    let script = format!(
        r#"[ "$SESSION_BACKEND_KEY" != sick ] || {{ echo >>{starts}; [ $(wc -l <{starts}) = 2 ]; }} && exec "$@""#
    );
    site.store("put", site.scripted("old", &script), 0).await;
    site.admin.post("/ctrl/key/keep", json!({"name": "sick", "template": TEMPLATE})).await;
    wait_until("the key has started twice", LONG, async || {
        std::fs::read(&starts).ok().filter(|lines| lines.len() == 2).ok_or(())
    })
    .await;
    site.admin.wait_kept_ready().await;
    let said = site.store("deploy", site.scripted("new", &script), 0).await;
    assert!(said.contains("is released") && said.contains("sick is failing"), "{said}");
}
