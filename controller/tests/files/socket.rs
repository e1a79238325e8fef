//! What a drone can read and change through its socket.

use super::*;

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
    assert_eq!(found["record"]["home"]["data_id"], "disk-dr-a");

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
    let _foreign = FilesDrone::connect(&server, "dr-c", Some(OTHER_STORE)).await;
    assert_eq!(first.query(json!({"Unsaved": {}})).await["Ok"]["is_awaited"], false);
    let owned = &second.query(json!({"Own": {"epoch": 2}})).await["Ok"];
    assert_eq!((&owned["epoch"], &owned["is_awaited"]), (&json!(2), &json!(true)));
    assert_eq!(second.query(json!({"Listed": {"epoch": 2}})).await["Ok"]["is_awaited"], false);
    assert_eq!(server.store.local().view.files_store(STORE).unwrap().unwrap().awaited, ["disk-dr-a"]);
    assert_eq!(first.change("k", json!({"Commit": {"save": save(token, "end")}})).await, "Changed");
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

#[tokio::test]
async fn files_need_format_level_3() {
    let server = Server::start_at_level(2).await;
    let mut drone = FilesDrone::connect(&server, "dr-a", Some(STORE)).await;
    assert!(drone.query(json!({"Own": {"epoch": 1}})).await["Err"]["Refused"].is_string());
    assert_refused(connect(&server, "k", json!(true), 0).await, 409, "ChangeUnsafe", "level");
    let template = ask(&server, ADMIN, "PUT /ctrl/templates/app", with_files(json!(true))).await;
    assert_refused(template, 409, "ChangeUnsafe", "level");
    assert_eq!(start(&server, "k", json!(false)).await, "dr-a");
    server.stop().await;
}
