//! What an unmodified application needs: the same surroundings on every drone, variables and a host name, and
//! a clean end.

use super::exec::{output_of, sleeper, start_backend};
use super::key::Key;
use super::service::plan;
use super::site::FilesCluster;
use holdfast_api::BackendStatus;
use holdfast_api::files::FilesStores;
use holdfast_api::key_settings::KnownKeyPage;
use holdfast_tests::harness::{Answer, KEY_DOMAIN, KeyUrl, LONG, Process, lacks_root, skip, wait_slowly};
use reqwest::{Method, Url};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::File;
use std::net::SocketAddr;
use tokio::process::Command;

const PUBLIC: &str = "acme.customer.test";
const PRIVATE: &str = "staff.customer.test";

#[tokio::test]
async fn a_move_looks_like_a_restart_on_one_machine_and_an_import_belongs_to_the_backends_user() {
    if lacks_root() {
        return;
    }
    if let Err(error) = File::options().write(true).open("/proc/sys/kernel/ns_last_pid") {
        return skip(format!("the next process id cannot be set: {error}"));
    }
    let site = FilesCluster::start(plan().drones(2).files()).await;
    let source = tempfile::tempdir().unwrap();
    let script = "mkdir sub; echo imported >sub/one; touch two; chown 1234 sub; chown 4321 sub/one; tar -cf tree.tar sub two";
    let tar = Command::new("sh").args(["-ec", script]).current_dir(&source).output().await.unwrap();
    assert!(tar.status.success(), "{tar:?}");
    let archive = source.path().join("tree.tar");
    let FilesStores { stores } = site.get("files/stores").await.ok();
    site.holdfast(&["files", "import", "k", archive.to_str().unwrap(), "--files-store", &stores[0].url], 0)
        .await;

    let script = r#"echo $$ "$(pwd -P)" "$HOME" "$HOLDFAST_FILES_DIR" "$(uname -n)" >"$SESSION_BACKEND_ID""#;
    let key = sleeper(script, Some("nobody"));
    let mut pids = BTreeSet::new();
    for drone in [0, 1, 0] {
        site.steer(drone).await;
        let backend = start_backend(&site, &key).await;
        let seen =
            output_of(&site, &format!("until [ -s {backend} ]; do sleep 0.1; done; cat {backend}")).await;
        let (pid, rest) = seen.split_once(' ').unwrap();
        assert_eq!(rest, "/run/holdfast-data /run/holdfast-data /run/holdfast-data localhost");
        pids.insert(pid.to_owned());
        assert_eq!(output_of(&site, "stat -c %U . sub sub/one two | uniq").await, "nobody");
        let long_path = site.copies(drone, "copies", &key)[0].join("sub/one");
        assert_eq!(output_of(&site, &format!("cat '{}'", long_path.display())).await, "imported");
        site.end(&backend).await;
        site.saved(&key).await;
    }
    // They are random, so two may be equal.
    assert!(pids.len() > 1 && !pids.contains("2"), "{pids:?}");
}

#[tokio::test]
async fn reading_a_sqlite_database_in_wal_mode_adds_nothing_to_the_history() {
    let site = FilesCluster::start(plan().files()).await;
    let key = sleeper("", None);
    let visit = async |statements: &str| {
        let backend = start_backend(&site, &key).await;
        let program =
            format!("import os, sqlite3; db = sqlite3.connect('db', isolation_level=None); {statements}");
        let output = output_of(&site, &format!("python3 -I -S -u -c \"{program}\" && echo db*")).await;
        site.end(&backend).await;
        site.saved(&key).await;
        (output, site.cluster.client().files_history("k", "").await.unwrap())
    };
    let create = "db.executescript('pragma journal_mode = wal; create table t as select 7'); db.close()";
    let (_, history) = visit(create).await;
    let read = "print(db.execute('select * from t').fetchall())";
    for (end, left) in [("os._exit(0)", "db db-shm db-wal"), ("db.close()", "db")] {
        let (output, later) = visit(&format!("{read}; {end}")).await;
        assert_eq!(output, format!("[(7,)]\n{left}"));
        assert_eq!(later, history, "{end}");
    }
}

/// A cluster with a proxy and the template `app`. The key `k` has the host name [`PUBLIC`].
struct Hosted {
    _proxy: Process,
    address: SocketAddr,
    site: FilesCluster,
    key: Key,
}

impl Hosted {
    async fn start() -> Self {
        let mut site = FilesCluster::start(plan().files()).await;
        let (proxy, address) = site.cluster.start_proxy();
        let server = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/files/headers_server.py");
        let mut key =
            Key::new("k", json!({"command": ["python3", "-I", "-S", server], "env": {"VERSION": "1"}}));
        key.script = "echo start >>starts".to_owned();
        key.config["key_domain"] = json!(KEY_DOMAIN);
        key.config["key_env"] = json!(["PLAN", "TRIAL"]);
        key.config["allow"] = json!(["alarm"]);
        site.templates("put", "app", &key, 0).await;
        let hosted = Self { _proxy: proxy, address, site, key };
        hosted.wait_for(200, "/ready", &[]).await;
        hosted.add_host(PUBLIC, "k", &["--public"], 0).await;
        hosted
    }

    async fn add_host(&self, host: &str, key: &str, flags: &[&str], code: i32) -> String {
        let args = ["hosts", "add", host, "--key", key, "--template", "app"];
        self.site.holdfast(&[&args[..], flags].concat(), code).await
    }

    async fn send(&self, method: Method, path: &str, headers: &[(&str, &str)]) -> Answer {
        self.site.cluster.http.ask(method, &format!("http://{}{path}", self.address), headers, None).await
    }

    async fn wait_for(&self, status: u16, path: &str, headers: &[(&str, &str)]) -> Answer {
        wait_slowly(&format!("{path} with {headers:?} gets {status}"), LONG, async || {
            let response = self.send(Method::GET, path, headers).await;
            if response.status == status { Ok(response) } else { Err(response) }
        })
        .await
    }

    async fn visit(&self) -> Value {
        self.wait_for(200, "/page", &[("host", PUBLIC)]).await.json()
    }

    /// The host and the token of a new URL of the key `k`.
    async fn key_url(&self) -> (String, String) {
        let connect = format!("{}/ctrl/connect", self.site.url());
        let connected: Value =
            self.site.cluster.http.post(&connect, &KeyUrl::connect_body("k", "app")).await.ok();
        let url = Url::parse(connected["key_url"].as_str().unwrap()).unwrap();
        let (_, token) = url.query_pairs().next().unwrap();
        (url.authority().to_owned(), token.into_owned())
    }
}

#[tokio::test]
async fn a_host_name_wakes_its_key_with_its_variables_and_needs_a_token_unless_it_is_public() {
    let hosted = Hosted::start().await;
    let site = &hosted.site;
    site.holdfast(&["keys", "env", "k", "PLAN=a=b", "TRIAL=1", "UNLISTED=x"], 0).await;
    site.holdfast(&["keys", "env", "k", "--unset", "TRIAL"], 0).await;
    assert_eq!(site.holdfast(&["keys", "env", "k"], 0).await.trim(), "PLAN=a=b\nUNLISTED=x");
    let list = site.holdfast(&["keys", "list", "--all"], 0).await;
    assert!(list.lines().any(|row| row.contains("asleep") && row.contains(PUBLIC)), "{list}");

    let seen = hosted.visit().await;
    assert_eq!([&seen["headers"]["host"], &seen["path"], &seen["PLAN"]], [PUBLIC, "/page", "a=b"]);
    assert!(seen["TRIAL"].is_null() && seen["UNLISTED"].is_null(), "{seen}");
    let headers = [
        ("host", PUBLIC),
        ("origin", "https://elsewhere.test"),
        ("sec-fetch-site", "cross-site"),
        ("cookie", "session=own"),
        ("x-verified-username", "forged"),
        ("x-verified-anything", "forged"),
    ];
    let posted: Value = hosted.send(Method::POST, "/login", &headers).await.ok();
    assert_eq!([&posted["headers"]["origin"], &posted["headers"]["cookie"]], [headers[1].1, headers[3].1]);
    assert!(!posted["headers"].to_string().contains("forged"), "{posted}");
    // The proxy responds itself if it cannot find out in time whose the name is.
    wait_slowly("/ready reaches the application", LONG, async || {
        let response = hosted.send(Method::GET, "/ready", &[("host", PUBLIC)]).await;
        if response.text.contains(r#""path": "/ready""#) { Ok(()) } else { Err(response) }
    })
    .await;
    let ready = hosted.wait_for(200, "/ready", &[("host", "balancer.customer.test")]).await;
    assert_eq!(ready.text, hosted.wait_for(200, "/ready", &[]).await.text);

    hosted.add_host(PRIVATE, "k", &[], 0).await;
    assert_eq!(hosted.send(Method::GET, "/page", &[("host", PRIVATE)]).await.status, 401);
    let (key_host, token) = hosted.key_url().await;
    let private =
        hosted.wait_for(200, "/page", &[("host", PRIVATE), ("x-holdfast-token", &token)]).await.json();
    assert_eq!(private["headers"]["host"], PRIVATE);
    assert_eq!(private["SESSION_BACKEND_ID"], seen["SESSION_BACKEND_ID"]);

    for (host, why) in [
        (PUBLIC, "belongs to another key"),
        ("test.local", "name of the cluster"),
        ("acme.test.local", "name of the cluster"),
        (key_host.split(':').next().unwrap(), "that of a key URL"),
    ] {
        let said = hosted.add_host(host, "rival", &["--public"], 1).await;
        assert!(said.contains(why), "{host}: {said}");
    }
}

#[tokio::test]
async fn nothing_is_left_of_a_deleted_key_and_a_deploy_when_idle_spares_its_successor() {
    let mut hosted = Hosted::start().await;
    hosted.key.config["executable"]["env"]["VERSION"] = json!("2");
    let site = &hosted.site;
    let backend_of = |seen: &Value| seen["SESSION_BACKEND_ID"].as_str().unwrap().to_owned();
    site.holdfast(&["keys", "env", "k", "PLAN=pro"], 0).await;
    let deleted = backend_of(&hosted.visit().await);
    let (key_host, token) = hosted.key_url().await;
    let by_url = [("host", key_host.as_str()), ("x-holdfast-token", token.as_str())];
    hosted.wait_for(200, "/page", &by_url).await;
    let alarm = json!({"name": "k", "template": "app", "in_seconds": 3_600});
    site.cluster.http.post(&format!("{}/ctrl/key/wake", site.url()), &alarm).await.ok::<Value>();
    site.holdfast(&["files", "save", "k"], 0).await;
    let KnownKeyPage { keys, .. } = site.get("keys/all").await.ok();
    let [known] = &keys[..] else { panic!("{keys:?}") };
    assert_eq!((known.holder.as_ref(), known.bytes, known.alarm.is_some()), (Some(&deleted), Some(6), true));
    assert_eq!(known.hosts, [PUBLIC]);
    assert_eq!(known.env, ["PLAN"]);

    site.holdfast(&["keys", "delete", "k", "--yes"], 0).await;
    let backend = site.cluster.client().get_backend(&deleted).await.unwrap().unwrap();
    assert_eq!(backend.status, BackendStatus::Terminated);
    hosted.wait_for(410, "/page", &by_url).await;
    hosted.wait_for(404, "/page/", &[("host", PUBLIC)]).await;
    assert_eq!(site.get("keys/all").await.json()["keys"], json!([]));
    assert_eq!(site.get("key/status?name=k").await.json()["backends"], json!([]));

    hosted.add_host(PUBLIC, "k", &["--public"], 0).await;
    let successor = hosted.visit().await;
    assert!(successor["PLAN"].is_null(), "{successor}");
    assert_eq!(output_of(site, "cat starts").await, "start");

    let file = site.cluster.dir().join("second.json");
    std::fs::write(&file, hosted.key.spawn_config().to_string()).unwrap();
    let said = site.holdfast(&["templates", "deploy", "app", file.to_str().unwrap(), "--when-idle"], 0).await;
    assert!(said.contains("keep their version until they end"), "{said}");
    let spared = hosted.visit().await;
    assert_eq!((backend_of(&spared), &spared["VERSION"]), (backend_of(&successor), &json!("1")));
    site.end(&backend_of(&spared)).await;
    assert_eq!(hosted.visit().await["VERSION"], "2");
}
