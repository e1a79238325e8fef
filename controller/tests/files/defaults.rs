//! The defaults that a controller gives to a connect and to a template.

use super::*;

const PUT: &str = "PUT /ctrl/templates/app";

#[tokio::test]
async fn a_template_is_stored_with_the_safe_values_and_its_drone_gets_them() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let stored = ok(&server, PUT, with_files(json!(true))).await["spawn_config"].take();
    assert_eq!(stored["files"], json!({"save": "always", "home": true, "exclude": ["/.cache"]}));
    assert_eq!(stored["probe_as_visitor"], true);
    // A deploy compares the checked file with the current version.
    for same in [with_files(json!(true)), stored.clone()] {
        assert_eq!(ok(&server, "POST /ctrl/templates/app/check", same).await["spawn_config"], stored);
    }
    assert_eq!(get(&server, "/ctrl/templates/app").await.get("old_defaults"), None);

    ok(&server, "POST /ctrl/connect", json!({"key": key("k"), "template": "app"})).await;
    let options = drone.next("Action").await["action"]["Spawn"]["executable"]["run_options"].take();
    assert_eq!(options["probe_as_visitor"], true);
    let (_, connected) = connect(&server, "direct", json!(true), 20_000).await;
    for name in ["save", "home", "exclude"] {
        assert_eq!(options["files"][name], stored["files"][name]);
        assert_eq!(connected["files"][name], stored["files"][name]);
    }
    server.stop().await;
}

#[tokio::test]
async fn the_unsafe_values_survive_a_put_a_read_and_a_rollback() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::owner(&server, "dr-a", STORE).await;
    let mut chosen = with_files(json!({"save": "response", "home": false}));
    chosen["probe_as_visitor"] = json!(false);
    ok(&server, PUT, chosen.clone()).await;
    assert_eq!(get(&server, "/ctrl/templates/app").await["spawn_config"], chosen);
    ok(&server, PUT, with_files(json!(true))).await;
    assert_eq!(ok(&server, "POST /ctrl/templates/app/rollback", json!({})).await["spawn_config"], chosen);

    ok(&server, "POST /ctrl/connect", json!({"key": key("k"), "template": "app"})).await;
    let options = drone.next("Action").await["action"]["Spawn"]["executable"]["run_options"].take();
    let files = json!({"on_loss": "resume", "save": "response", "every_seconds": 10, "home": false});
    assert_eq!((&options["files"], options.get("probe_as_visitor")), (&files, None));
    server.stop().await;
}
