//! The socket of a process backend, with curl as its client.

use crate::common::*;
use holdfast_api::alarms::{AlarmAction, AlarmFailure, AlarmInfo, AlarmQuery, AlarmReply, AlarmTime};
use holdfast_api::drone::{Action, MessageFromDrone, MessageToDrone};
use holdfast_api::files_socket::Numbered;
use holdfast_api::{BackendStatus, KeyConfig, TerminationKind};
use serde_json::{Value, json};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

/// Runs each script that the test puts into `$INBOX`, and ignores SIGTERM. `ask NAME METHOD PATH [FLAG…]` prints the response as
/// one line.
const SHELL: &str = r#"
trap '' TERM
ask() {
    name=$1 method=$2 path=$3; shift 3
    said=$(curl -q -s --noproxy '*' -w '%{http_code}' --unix-socket "$HOLDFAST_SOCKET" -X "$method" "$@" "http://localhost$path")
    echo "$name: $(echo "$said" | tr -d '\n')"
}
echo "socket: $HOLDFAST_SOCKET"; echo "key_id: $HOLDFAST_KEY_ID"
n=1
while [ -d "$INBOX" ]; do
    if [ -e "$INBOX/$n" ]; then . "$INBOX/$n"; n=$((n + 1)); else sleep 0.02; fi
done
"#;

/// A backend that does what the test says.
struct Puppet {
    id: String,
    address: SocketAddr,
    inbox: tempfile::TempDir,
    output: PathBuf,
    scripts: u32,
}

impl Puppet {
    async fn start(conn: &mut Conn, drone: &Drone, id: &str, allow: &[&str]) -> Self {
        let inbox = tempfile::tempdir().unwrap();
        std::fs::set_permissions(inbox.path(), PermissionsExt::from_mode(0o755)).unwrap();
        if conn.latest_heartbeat == i64::MIN {
            conn.heartbeat().await;
        }
        let mut spawn = conn.spawn_action(SHELL, conn.latest_heartbeat);
        let Action::Spawn { executable, .. } = &mut spawn else { unreachable!("a spawn") };
        executable["env"] = json!({"INBOX": inbox.path()});
        executable["run_options"] = json!({"allow": allow});
        conn.act(&format!("spawn-{id}"), id, spawn);
        conn.renew_unread();
        conn.expect(id, BackendStatus::Loading).await;
        conn.expect(id, BackendStatus::Starting).await;
        let address = conn.expect(id, BackendStatus::Waiting).await.address().unwrap();
        let output = dir_of(&drone.data_dir, id).join("output.log");
        Self { id: id.to_owned(), address, inbox, output, scripts: 0 }
    }

    fn run(&mut self, script: &str) {
        self.scripts += 1;
        let aside = self.inbox.path().join("aside");
        std::fs::write(&aside, script).unwrap();
        std::fs::rename(aside, self.inbox.path().join(self.scripts.to_string())).unwrap();
    }

    /// The complete lines that it has printed under this name.
    fn lines(&self, name: &str) -> Vec<String> {
        let (output, prefix) =
            (std::fs::read_to_string(&self.output).unwrap_or_default(), format!("{name}: "));
        let lines =
            output.split_inclusive('\n').filter_map(|line| line.strip_prefix(&prefix)?.strip_suffix('\n'));
        lines.map(str::to_owned).collect()
    }

    async fn line(&self, name: &str) -> String {
        until(name, || !self.lines(name).is_empty()).await;
        self.lines(name).remove(0)
    }

    /// The status is 0 if there was no response.
    async fn response(&self, name: &str) -> (u16, Value) {
        let line = self.line(name).await;
        let (body, status) = line.split_at(line.len() - 3);
        (status.parse().unwrap(), serde_json::from_str(body).unwrap_or_default())
    }

    async fn ask(&mut self, request: &str) -> (u16, Value) {
        let name = format!("request-{}", self.scripts);
        self.run(&format!("ask {name} {request}"));
        self.response(&name).await
    }

    /// The status and the `kind` of an error.
    async fn refusal(&mut self, request: &str) -> String {
        let (status, body) = self.ask(request).await;
        format!("{status} {}", body["kind"].as_str().unwrap_or_default())
    }

    /// Repeats `GET /self` until it succeeds.
    async fn described(&mut self) -> Value {
        soon("the socket is served", async {
            loop {
                if let (200, body) = self.ask("GET /self").await {
                    return body;
                }
            }
        })
        .await
    }
}

/// The response that this process gets, which belongs to no backend.
pub fn ask_as_stranger(socket: &Path) -> String {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    // The refusal does not wait for the request.
    let _ = stream.write_all(b"GET /self HTTP/1.1\r\n\r\n");
    std::io::read_to_string(stream).unwrap()
}

async fn query(conn: &mut Conn) -> Numbered<AlarmQuery> {
    conn.until("a query", |message| match message {
        MessageFromDrone::AlarmQuery(query) => Some(query),
        _ => None,
    })
    .await
}

/// Replies to the next query, and returns what that has asked for.
async fn reply(conn: &mut Conn, body: AlarmReply) -> AlarmAction {
    let query = query(conn).await;
    conn.send(MessageToDrone::AlarmReply(Numbered { id: query.id, body }));
    query.body.action
}

fn alarm(due: bool) -> Option<AlarmInfo> {
    serde_json::from_value(json!({"at": "2027-01-31T12:00:00Z", "due": due, "template": "t"})).unwrap()
}

#[tokio::test]
async fn a_backend_learns_who_it_is_and_what_is_wrong_with_a_request() {
    let (_fake, _dir, drone, mut conn) = connected(long_lease()).await;
    let mut puppet = Puppet::start(&mut conn, &drone, "ba-socket-self", &["awake"]).await;
    let mut described = puppet.described().await;
    let left_ms = described.as_object_mut().unwrap().remove("soft_deadline_in_ms").unwrap();
    assert!((1..=40_000).contains(&left_ms.as_u64().unwrap()), "{left_ms}");
    let key = KeyConfig { name: "room".into(), namespace: "ns".into(), tag: String::new() };
    let key_id = holdfast_api::key_url::label(&key);
    assert_eq!(puppet.line("key_id").await, key_id);
    let expected = json!({"key": "room", "key_id": key_id, "backend_id": puppet.id, "fencing_token": TOKEN,
        "started_by": "connect", "allow": ["awake"], "awake_for_ms": 0});
    assert_eq!(described, expected);
    let large = "x".repeat(9_000);
    for (request, expected) in [
        ("GET /other", "404 not_found"),
        ("POST /self", "405 method_not_allowed"),
        ("GET '/alarm?wiat'", "400 invalid_request"),
        ("PUT /awake -d nonsense", "400 invalid_request"),
        (r#"PUT /awake -d '{"seconds": 0}'"#, "400 invalid_request"),
        (r#"PUT /alarm -d '{"in_seconds": 1}'"#, "403 not_allowed"),
        ("POST /save", "409 no_files"),
        (format!("PUT /awake -d {large}").as_str(), "413 too_large"),
        (format!("GET /self -H 'Large: {large}{large}'").as_str(), "431 "),
        ("'NOT HTTP' /self", "400 "),
    ] {
        assert_eq!(puppet.refusal(request).await, expected, "{request:.40}");
    }
    let long = "x".repeat(4_000);
    for request in [
        "GET '/alarm?wait&mistake=1'",
        "GET '/self?mistake'",
        r#"PUT /awake -d '{"seconds": 1, "mistake": 1}'"#,
        r#"DELETE /awake -d '{"mistake": 1}'"#,
        r#"POST /save -d '{"mistake": 1}'"#,
        format!("GET '/self?mistake{long}'").as_str(),
        format!(r#"PUT /awake -d '{{"mistake{long}": 1}}'"#).as_str(),
    ] {
        let (status, body) = puppet.ask(request).await;
        let message = body["message"].as_str().unwrap_or_default();
        assert!(status == 400 && message.contains("mistake") && message.len() < 300, "{request:.40}: {body}");
    }
    assert_eq!(puppet.ask("DELETE /awake -d {}").await.0, 200);
}

#[tokio::test]
async fn a_daemon_is_served_and_a_sibling_is_not_however_the_backend_is_run() {
    if lacks_root() {
        return;
    }
    let long = "d".repeat(120);
    for (case, name) in [("user", "data"), ("long", long.as_str()), ("rootless", "data")] {
        let (mut fake, dir) = (Fake::start(long_lease()).await, tempfile::tempdir().unwrap());
        std::os::unix::fs::chown(dir.path(), Some(UNPRIVILEGED), Some(UNPRIVILEGED)).unwrap();
        let data_dir = dir.path().join(name);
        let mut command = Drone::command(&fake.url, &data_dir);
        if case == "rootless" {
            command.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
        } else {
            command.args(["--backend-user", "65534"]);
        }
        let drone = Drone { process: command.spawn().unwrap(), data_dir };
        let mut conn = fake.conn().await;
        let mut own = Puppet::start(&mut conn, &drone, &format!("ba-socket-{case}"), &[]).await;
        own.run("(ask orphan GET /self &)");
        assert_eq!(own.response("orphan").await.0, 200, "{case}");
        let socket = PathBuf::from(own.line("socket").await);
        own.run(r#"[ -w "${HOLDFAST_SOCKET%/*}" ]; echo "writable: $?""#);
        assert_eq!(own.line("writable").await == "0", case == "rootless", "{case}");
        assert!(ask_as_stranger(&socket).contains("wrong_caller"), "{case}");

        let mut sibling = Puppet::start(&mut conn, &drone, &format!("ba-socket-{case}-2"), &[]).await;
        let siblings_socket = PathBuf::from(sibling.line("socket").await);
        sibling.run(&format!("HOLDFAST_SOCKET={}", socket.display()));
        // In the data directory it does not even see the socket.
        let expected = if case == "user" { "0 " } else { "403 wrong_caller" };
        assert_eq!(sibling.refusal("GET /self").await, expected, "{case}");

        for (puppet, socket) in [(own, socket), (sibling, siblings_socket)] {
            conn.act(&format!("end-{}", puppet.id), &puppet.id, terminate(TerminationKind::Hard));
            while conn.event().await.state.status() != BackendStatus::Terminated {}
            let removed = if case == "long" { socket.parent().unwrap() } else { socket.as_path() };
            until("the socket is removed", || !removed.exists()).await;
        }
    }
}

#[tokio::test]
async fn awake_and_the_socket_outlive_the_drone_but_not_the_start_of_an_end() {
    let (mut fake, dir, drone, mut conn) = connected(long_lease()).await;
    let mut puppet = Puppet::start(&mut conn, &drone, "ba-socket-awake", &["awake"]).await;
    let request = r#"PUT /awake -d '{"seconds": 600.0}'"#;
    assert_eq!(puppet.ask(request).await, (200, json!({"awake_for_ms": 600_000})));
    kill9(drone);
    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    assert!(puppet.described().await["awake_for_ms"].as_u64().unwrap() > 500_000);
    let _server = answer_http(puppet.address).await;
    let connections = |message: MessageFromDrone| match message {
        MessageFromDrone::BackendActivity(activity) => Some(activity.backends[0].connections),
        _ => None,
    };
    assert!(conn.until("a notice", connections).await > 0);
    assert_eq!(puppet.ask("DELETE /awake").await, (200, json!({"awake_for_ms": 0})));
    conn.until("it is idle", |message| connections(message).filter(|count| *count == 0)).await;
    conn.act("end", &puppet.id, terminate(TerminationKind::Soft));
    conn.acknowledged("end").await;
    assert_eq!(puppet.refusal(request).await, "409 refused");
}

#[tokio::test]
async fn a_backend_without_a_socket_is_adopted() {
    let (mut fake, dir, drone, mut conn) = connected(long_lease()).await;
    let puppet = Puppet::start(&mut conn, &drone, "ba-socket-none", &[]).await;
    puppet.line("socket").await;
    kill9(drone);
    std::fs::remove_dir_all(dir_of(dir.path(), &puppet.id).join("api")).unwrap();
    let _drone = Drone::start(&fake.url, dir.path());
    assert_eq!(fake.conn().await.renewal().await.keys[0].backend, puppet.id);
}

#[tokio::test]
async fn a_change_of_the_alarm_is_repeated_with_its_sequence_until_it_is_decided() {
    let (mut fake, _dir, drone, mut conn) = connected(long_lease()).await;
    let mut puppet = Puppet::start(&mut conn, &drone, "ba-socket-alarm", &["alarm"]).await;
    assert_eq!(puppet.refusal(r#"PUT /alarm -d '{"at": "soon"}'"#).await, "400 invalid_request");
    puppet.run(r#"ask set PUT /alarm -d '{"in_seconds": 60}'; ask delete DELETE /alarm"#);
    let first = reply(&mut conn, Err(AlarmFailure::Failed("no leader".into()))).await;
    let AlarmAction::Change { sequence, time } = first.clone() else { panic!("{first:?}") };
    assert_eq!(time, Some(AlarmTime::in_seconds(60.0)));
    let expected = AlarmQuery { backend: puppet.id.clone(), token: TOKEN, action: first.clone() };
    assert_eq!(query(&mut conn).await.body, expected);
    conn.drop_it();
    let mut conn = fake.conn().await;
    assert_eq!(reply(&mut conn, Ok(alarm(false))).await, first);
    assert_eq!(puppet.response("set").await, (200, json!({"alarm": alarm(false)})));
    let second = reply(&mut conn, Err(AlarmFailure::NotHolder)).await;
    assert!(matches!(second, AlarmAction::Change { sequence: later, time: None } if later > sequence));
    assert_eq!(puppet.response("delete").await.1["kind"], "not_holder");
}

#[tokio::test]
async fn a_wait_outlasts_its_session_and_is_confirmed_by_a_read() {
    let (mut fake, _dir, drone, mut conn) = connected(long_lease()).await;
    let mut puppet = Puppet::start(&mut conn, &drone, "ba-socket-wait", &[]).await;
    puppet.run(r#"curl -q -s --noproxy '*' --unix-socket "$HOLDFAST_SOCKET" 'http://localhost/alarm?wait' & first=$!"#);
    assert_eq!(query(&mut conn).await.body.action, AlarmAction::Wait {});
    // The second waiter gets its turn only when the first has hung up.
    puppet.run("ask second GET '/alarm?wait' & kill -9 $first");
    assert_eq!(query(&mut conn).await.body.action, AlarmAction::Wait {});
    conn.drop_it();
    let mut conn = fake.conn().await;
    for is_still_due in [false, true] {
        assert_eq!(reply(&mut conn, Ok(alarm(true))).await, AlarmAction::Wait {});
        assert_eq!(reply(&mut conn, Ok(alarm(is_still_due))).await, AlarmAction::Read {});
    }
    assert_eq!(puppet.response("second").await, (200, json!({"alarm": alarm(true)})));
}

#[tokio::test]
async fn a_flood_is_refused_and_takes_nothing_from_another_backend() {
    let (_fake, _dir, drone, mut conn) = connected(long_lease()).await;
    let mut flooder = Puppet::start(&mut conn, &drone, "ba-socket-flood", &[]).await;
    let mut quiet = Puppet::start(&mut conn, &drone, "ba-socket-quiet", &[]).await;
    flooder.run("for i in $(seq 20); do ask flood GET /alarm & done");
    assert_eq!(query(&mut conn).await.body.backend, flooder.id);
    until("four are refused", || flooder.lines("flood").len() >= 4).await;
    assert_eq!(flooder.response("flood").await.1["kind"], "too_many_requests");

    let socket = quiet.line("socket").await;
    let _strangers: Vec<_> = (0..40).map(|_| UnixStream::connect(&socket).unwrap()).collect();
    quiet.run("ask read GET /alarm");
    // The flooder's other reads wait for the reply to its first.
    let next = query(&mut conn).await;
    assert_eq!(next.body.backend, quiet.id);
    conn.send(MessageToDrone::AlarmReply(Numbered { id: next.id, body: Ok(None) }));
    assert_eq!(quiet.response("read").await, (200, json!({"alarm": null})));
}
