//! What a drone can read and change through its socket.

use super::*;
use holdfast_state::files::FileReads;

#[tokio::test]
async fn a_drone_changes_records_only_as_itself_and_only_in_its_store() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    start(&server, "k", json!(true)).await;
    let (_, token) = holder(&server, "k").unwrap();
    let mut neighbour = FilesDrone::connect(&server, "dr-b", Some(STORE)).await;
    let mut foreign = FilesDrone::owner(&server, "dr-c", OTHER_STORE).await;
    let mut plain = FilesDrone::connect(&server, "dr-d", None).await;
    let (read, open) =
        (json!({"Read": {"key": key("k")}}), json!({"Open": {"token": token, "continues": false}}));
    assert_eq!(neighbour.change("k", open).await, "Fenced");
    home.open("k", Value::Null, false).await;
    let commit = json!({"Commit": {"parent": null, "save": save(token, "end")}});
    assert_eq!(neighbour.change("k", commit.clone()).await, "Fenced");
    let replace = json!({"Replace": {"parent": null, "save": save(token, "delete")}});
    assert_eq!(neighbour.change("k", replace).await, "Fenced");
    for query in [read.clone(), json!({"Change": {"key": key("k"), "epoch": 1, "change": commit}})] {
        assert!(
            foreign.query(query.clone()).await["Err"]["Refused"].as_str().unwrap().contains("another store")
        );
        assert!(plain.query(query).await["Err"]["Refused"].as_str().unwrap().contains("no store"));
    }
    let found = &neighbour.query(read).await["Ok"]["keys"][0];
    assert_eq!((&found["held_by"], &found["record"]["head"]), (&json!(token), &Value::Null));
    assert_eq!(found["record"]["home"]["drone"], "dr-a");
    assert_eq!(found["record"]["home"]["data_id"], "", "with it the neighbour could pass for the home");

    let unsaved =
        async |drone: &mut FilesDrone| drone.query(json!({"Unsaved": {}})).await["Ok"]["keys"].take();
    assert_eq!(unsaved(&mut home).await, json!([]));
    home.end("k").await;
    assert_eq!(unsaved(&mut home).await[0]["key"]["name"], "k");
    assert_eq!(unsaved(&mut neighbour).await, json!([]));
    home.close("k", token).await;
    assert_eq!(unsaved(&mut home).await, json!([]));
    server.stop().await;
}

#[tokio::test]
async fn a_new_epoch_waits_for_the_drones_of_its_store_and_fences_the_old_one() {
    let server = Server::start_with_tokens().await;
    let mut first = FilesDrone::owner(&server, "dr-a", STORE).await;
    let token = first.leave_unsaved("k", json!(true)).await;
    let mut second = FilesDrone::connect(&server, "dr-b", Some(STORE)).await;
    let own = json!({"Own": {"epoch": 2}});
    assert!(second.query(own).await["Err"]["Refused"].as_str().unwrap().contains("administrator"));
    let _foreign = FilesDrone::connect(&server, "dr-c", Some(OTHER_STORE)).await;
    assert_eq!(first.query(json!({"Unsaved": {}})).await["Ok"]["is_awaited"], false);
    // A drone with a problem is the last to get a job.
    first.report(json!({"store": STORE, "problem": "down", "set_aside": 0})).await;
    let owned = second.take_over(2).await;
    assert_eq!((&owned["epoch"], &owned["is_awaited"]), (&json!(2), &json!(true)));
    assert_eq!(second.query(json!({"Listed": {"epoch": 2}})).await["Ok"]["is_awaited"], false);
    assert_eq!(server.store.local().view.files_store(STORE).unwrap().unwrap().awaited, ["disk-dr-a"]);
    assert_eq!(first.change("k", json!({"Commit": {"save": save(token, "end")}})).await, "Changed");
    server.stop().await;
}

#[tokio::test]
async fn a_drone_changes_no_record_of_a_key_that_it_never_held() {
    let server = Server::start_with_tokens().await;
    let mut home = FilesDrone::owner(&server, "dr-a", STORE).await;
    let token = home.leave_unsaved("k", json!(true)).await;
    let deletion = json!({"Commit": {"parent": null, "save": save(token, "delete")}});
    assert_eq!(home.change("k", deletion).await, "Fenced");
    home.close("k", token).await;
    let head = save(token, "end");
    let damaged = json!({"Damaged": {"head": head["id"]}});
    start(&server, "k", json!(true)).await;
    let mut stranger = FilesDrone::connect(&server, "dr-b", Some(STORE)).await;
    assert_eq!(stranger.change("k", damaged.clone()).await, "Fenced");
    assert_eq!(home.change("k", damaged).await, "Done");
    home.end("k").await;
    let reopen = json!({"Reopen": {"head": head}});
    for name in ["k", "unused"] {
        assert_eq!(stranger.change(name, reopen.clone()).await, "Fenced");
    }

    let import = ok(&server, "POST /ctrl/key/files/import", json!({"name": "k", "store": STORE})).await;
    for kind in ["import", "restore", "delete"] {
        let replace =
            json!({"Replace": {"parent": head["id"], "save": save(import["token"].as_u64().unwrap(), kind)}});
        assert_eq!(stranger.change("k", replace.clone()).await, "Fenced");
        assert_eq!(home.change("k", replace).await, "Fenced");
    }
    assert_eq!(get(&server, "/ctrl/key/files?name=k").await["head"], head);
    server.stop().await;
}

#[tokio::test]
async fn a_drone_token_brings_files_of_an_earlier_epoch_only_to_a_take_over_that_knows_its_drone() {
    let server = Server::start_with_tokens().await;
    let mut first = FilesDrone::owner(&server, "dr-a", STORE).await;
    first.take_over(2).await;
    let token =
        ok(&server, "POST /ctrl/tokens", json!({"name": "late", "role": "drone", "drone": "dr-b"})).await;
    let mut late =
        FilesDrone::connect_as(&server, token["secret"].as_str().unwrap(), "dr-b", Some(STORE)).await;
    let reopen =
        json!({"Change": {"key": key("k"), "epoch": 2, "change": {"Reopen": {"head": save(5, "end")}}}});
    assert!(late.query(reopen.clone()).await["Err"]["Refused"].as_str().unwrap().contains("take-over"));
    late.report(json!({"store": STORE, "problem": "down", "set_aside": 0})).await;
    first.take_over(2).await;
    assert_eq!(late.query(reopen).await["Ok"]["verdict"], "Done");
    server.stop().await;
}

#[tokio::test]
async fn a_query_about_an_impossible_key_ends_the_session() {
    let server = Server::start_with_tokens().await;
    let mut drone = server.drone_with_token(ADMIN, "dr-a").await;
    drone.send(&json!({"FilesQuery": {"id": 1, "body": {"Read": {"key": key("a\0b")}}}})).await;
    assert_eq!(drone.closed().await, 4400);
    server.stop().await;
}
