//! A template's code in a bucket: uploads through a drone, versions, access, and the deletion.

use super::{FilesDrone, STORE, assert_refused, get, ok, with_files};
use crate::access_tokens::create;
use crate::common::{ADMIN, CLUSTER, Server, wait_until};
use holdfast_api::code::{CODE_NAMESPACE, code_key};
use holdfast_files::ObjectName;
use holdfast_state::backends::DroneReads;
use serde_json::{Value, json};

const PUT: &str = "PUT /ctrl/templates/shop";
const UPLOAD: &str = "POST /ctrl/templates/shop/code/upload";
const COMMIT: &str = "POST /ctrl/templates/shop/code/commit";
const CODE_KEY: &str = "namespace=%01code&name=shop";

fn template() -> Value {
    with_files(json!(false))
}

fn with_code(code: &Value) -> Value {
    let mut template = template();
    template["code"] = code.clone();
    template
}

fn commit_of(id: &Value) -> Value {
    json!({"save": {"id": id, "kind": "import", "as_of_ms": 1, "bytes": 10, "files": 1}})
}

fn manifest_of(id: &Value) -> String {
    ObjectName { save: id.as_str().unwrap().parse().unwrap(), part: 0 }.to_string()
}

/// Returns the id of the new save.
async fn upload(server: &Server) -> Value {
    let id = ok(server, UPLOAD, template()).await["id"].take();
    ok(server, COMMIT, commit_of(&id)).await;
    id
}

impl FilesDrone {
    async fn mounting_code(server: &Server, name: &'static str) -> Self {
        let drone = Self::owner(server, name, STORE).await;
        drone.send(json!({"Condition": {"mounts_code": true, "files": {"store": STORE, "format": "V2"}}}));
        wait_until("the condition", || {
            let (_, drone) = server.store.local().view.drone_by_name(CLUSTER, name).unwrap().unwrap();
            drone.scheduling().condition.mounts_code
        })
        .await;
        drone
    }

    /// Returns the job.
    async fn do_code_job(&mut self, result: Value) -> Value {
        let mut job = self.next("CodeJob").await;
        self.send(json!({"CodeJobDone": {"id": job["id"], "body": result}}));
        job["body"].take()
    }
}

#[tokio::test]
async fn the_first_drone_of_a_store_is_ready_only_once_it_has_claimed_the_store() {
    let server = Server::start_with_tokens().await;
    let are_ready = async || {
        let listed = get(&server, "/ctrl/drones").await;
        let state = get(&server, &format!("/ctrl/c/{CLUSTER}/state")).await;
        [listed, state].map(|it| it["drones"][0]["ready"] == true)
    };
    let mut drone = FilesDrone::connect(&server, "dr-a", Some(STORE)).await;
    assert_eq!(are_ready().await, [false; 2]);
    drone.query(json!({"Own": {"epoch": 1}})).await;
    assert_eq!(are_ready().await, [true; 2]);
    server.stop().await;
}

#[tokio::test]
async fn a_version_keeps_its_code_unless_told_otherwise_and_only_drones_that_mount_code_get_it() {
    let server = Server::start_with_tokens().await;
    let _older = FilesDrone::owner(&server, "dr-older", STORE).await;
    assert_refused(server.call(ADMIN, UPLOAD, template()).await, 503, "FilesUnavailable", "mounts code");
    let mut drone = FilesDrone::mounting_code(&server, "dr-newer").await;
    let id = upload(&server).await;
    let stored = ok(&server, PUT, with_code(&id)).await["spawn_config"].take();
    assert_eq!(stored["code"], id);
    for same in [template(), stored.clone()] {
        assert_eq!(ok(&server, PUT, same).await["spawn_config"], stored);
    }
    let of_another = server.call(ADMIN, "PUT /ctrl/templates/other", stored.clone()).await;
    assert_refused(of_another, 400, "InvalidRequest", "--code DIR");
    assert_refused(
        server.call(ADMIN, PUT, with_code(&json!("./shop"))).await,
        400,
        "InvalidRequest",
        "--code",
    );
    assert_eq!(ok(&server, PUT, with_code(&Value::Null)).await["spawn_config"].get("code"), None);
    assert_eq!(ok(&server, "POST /ctrl/templates/shop/rollback", json!({})).await["spawn_config"], stored);

    let uses_code = json!({"cluster": CLUSTER, "executable": {"command": ["/run/holdfast-code/app"]}});
    for (name, warns) in [("shop", false), ("shpo", true)] {
        let checked = ok(&server, &format!("POST /ctrl/templates/{name}/check"), uses_code.clone()).await;
        assert_eq!(checked["warnings"].to_string().contains("has no code"), warns, "{checked}");
    }

    let fetch = ok(&server, "POST /ctrl/templates/shop/code/fetch", template());
    let (status, job) = tokio::join!(fetch, drone.do_code_job(json!({"Ok": {"Fetching": {"bytes": 5}}})));
    assert_eq!(status, json!({"ready": [], "pending": {"dr-newer": 5}, "failed": {}}));
    assert_eq!(job["Fetch"]["save"]["id"], id);
    for name in ["a", "b", "c"] {
        let connect = json!({"key": {"name": name}, "template": "shop", "wait_ms": 20_000});
        assert_eq!(ok(&server, "POST /ctrl/connect", connect).await["drone"], "dr-newer");
    }
    let spawn = drone.next("Action").await;
    assert_eq!(spawn["action"]["Spawn"]["executable"]["run_options"]["code"], job["Fetch"]);
}

#[tokio::test]
async fn only_the_latest_upload_writes_through_a_drone_and_only_until_its_commit() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::mounting_code(&server, "dr-a").await;
    let earlier = ok(&server, UPLOAD, template()).await["id"].take();
    let id = ok(&server, UPLOAD, template()).await["id"].take();
    let path = |id: &Value| format!("/ctrl/templates/shop/code/object?object={}", manifest_of(id));
    let bearer = format!("Bearer {ADMIN}");
    let headers = [("authorization", bearer.as_str())];
    let write =
        async |id: &Value| server.answer("PUT", &path(id), &headers, Some(&json!(123))).await.status();
    assert_eq!(write(&earlier).await, 409);
    assert_refused(server.call(ADMIN, COMMIT, commit_of(&earlier)).await, 409, "NotHolder", "another one");

    let (status, _) = tokio::join!(write(&id), drone.do_code_job(json!({"Err": {"Failed": "denied"}})));
    assert_eq!(status, 503);
    let (status, job) = tokio::join!(write(&id), drone.do_code_job(json!({"Ok": {"Done": {}}})));
    assert_eq!((status.as_u16(), &job["Put"]["data"]), (200, &json!("MTIz")));
    ok(&server, COMMIT, commit_of(&id)).await;
    assert_eq!(write(&id).await, 409);

    let part = format!("{}&start=1&end=100", path(&id));
    let reply = json!({"Ok": {"Object": {"size": 3, "data": "MjM="}}});
    assert_eq!(tokio::join!(server.text(&part, &headers), drone.do_code_job(reply)).0, "23");
    let next = ok(&server, UPLOAD, template()).await;
    assert_eq!((&next["head"]["id"], &next["reuses"]), (&id, &json!(true)));
}

#[tokio::test]
async fn code_is_no_key_to_anyone_and_goes_with_its_template() {
    let server = Server::start_with_tokens().await;
    let mut drone = FilesDrone::mounting_code(&server, "dr-a").await;
    let id = upload(&server).await;
    ok(&server, PUT, with_code(&id)).await;
    let key = json!({"name": "shop", "namespace": CODE_NAMESPACE});
    for (path, body) in [
        ("connect", json!({"key": key, "spawn_config": super::spawn_config(json!(true))})),
        ("key/acquire", json!({"name": "shop", "namespace": CODE_NAMESPACE, "holder": "h"})),
        ("key/files/copy", json!({"name": "shop", "namespace": CODE_NAMESPACE, "to": "mine"})),
        ("key/files/restore", key.clone()),
        ("key/files/delete", key.clone()),
        ("key/delete", key.clone()),
    ] {
        let refused = server.call(ADMIN, &format!("POST /ctrl/{path}"), body).await;
        assert_refused(refused, 400, "InvalidRequest", "control characters");
    }
    assert_eq!(get(&server, "/ctrl/keys/all").await["keys"], json!([]));
    assert_eq!(get(&server, "/ctrl/files").await["files"], json!([]));
    assert_eq!(get(&server, "/ctrl/files?code=true").await["files"][0]["head"]["id"], id);
    assert_eq!(get(&server, &format!("/ctrl/key/files?{CODE_KEY}")).await["head"]["id"], id);
    let tenant = create(&server, json!({"name": "tenant", "role": "connect"})).await;
    assert_eq!(server.call(&tenant, "GET /ctrl/files?code=true", Value::Null).await.1["files"], json!([]));
    assert_eq!(server.call(&tenant, &format!("GET /ctrl/key/files?{CODE_KEY}"), Value::Null).await.0, 400);

    let of_drone = create(&server, json!({"name": "drone", "role": "drone", "drone": "dr-a"})).await;
    let begun = ok(&server, UPLOAD, template()).await["id"].take();
    let write = format!("PUT /ctrl/files/object?{CODE_KEY}&object={}", manifest_of(&begun));
    assert_refused(server.call(&of_drone, &write, json!(1)).await, 403, "Forbidden", "template's code");
    let replace = |save: Value| {
        let change = json!({"Replace": {"parent": id, "save": save}});
        json!({"Change": {"key": key, "epoch": 1, "change": change}})
    };
    assert_eq!(drone.query(replace(commit_of(&begun)["save"].take())).await["Ok"]["verdict"], "Fenced");

    ok(&server, "DELETE /ctrl/templates/shop", Value::Null).await;
    let job = drone.next("FilesJob").await;
    assert_eq!(job["body"]["Delete"]["key"], json!(code_key("shop")));
    let deletion = super::save(job["body"]["Delete"]["token"].as_u64().unwrap(), "delete");
    assert_eq!(drone.query(replace(deletion)).await["Ok"]["verdict"], "Done");
    assert_eq!(ok(&server, UPLOAD, template()).await["reuses"], false);
}
