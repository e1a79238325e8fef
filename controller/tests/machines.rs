//! Join tokens and machines: who is admitted, what each role gets, and where secrets must not appear.

use crate::access_tokens::create;
use crate::common::{ADMIN, Client, Server, TOKENS, free_addr, wait_until};
use crate::isolation::{open_drone, open_proxy, until_listed};
use crate::templates::{question, template};
use futures::future::join_all;
use holdfast_api::machine::ProgramToken;
use holdfast_api::machines::SharedSettings;
use holdfast_joining::{AuthorityDir, machine_token, program_token, random_hex};
use holdfast_state::access::AccessReads;
use holdfast_state::backends::DroneReads;
use holdfast_state::machines::MachineReads;
use holdfast_tests::harness::files_below;
use holdfast_tls::authority::PublicKey;
use holdfast_tls::{ClientTls, ServerFiles, ServerTls};
use serde_json::{Value, json};
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::OnceLock;

const DOMAIN: &str = "example.test";
const CLUSTER: &str = "connect.example.test";
const STORE_SECRET: &str = "the-secret-key-of-the-store";
const ALL_ROLES: [&str; 3] = ["controller", "drone", "proxy"];
const JOIN_ROUTES: [&str; 3] = ["GET /machine/join", "POST /machine/check", "POST /machine/join"];
const OWN_ROUTES: [&str; 6] = [
    "GET /machine/self",
    "GET /machine/settings",
    "POST /machine/report",
    "POST /machine/certificate",
    "POST /machine/drain",
    "DELETE /machine/self",
];

/// A cluster of one that admits machines.
struct AdmittingController {
    server: Server,
    authority: AuthorityDir,
    /// Holds the authority's files and the audit log.
    dir: tempfile::TempDir,
    data_dir: PathBuf,
    public: SocketAddr,
}

/// A machine that wants to join.
#[derive(Clone)]
struct Joiner {
    seed: String,
    name: String,
    roles: Value,
}

impl Joiner {
    fn new(name: &str, roles: &[&str]) -> Self {
        Self { seed: random_hex(), name: name.to_owned(), roles: json!(roles) }
    }

    /// A valid body for a route. A check names no ports, so nothing is probed.
    fn body(&self, route: &str) -> Value {
        // Two controllers cannot share an address.
        let address = format!("fd00::{}:{}", &self.seed[..4], &self.seed[4..8]);
        let join = json!({"seed": self.seed, "name": self.name, "address": address, "roles": self.roles});
        match route {
            "POST /machine/join" => join,
            "POST /machine/check" => json!({"join": join, "ports": [], "greeting": random_hex()}),
            "POST /machine/certificate" => json!({"public_key": PublicKey::generate().unwrap().0.to_hex()}),
            "POST /machine/report" => json!({"problems": [format!("{} is on fire", self.name)]}),
            _ => Value::Null,
        }
    }

    fn token(&self) -> String {
        machine_token(&self.seed)
    }
}

impl AdmittingController {
    async fn start() -> Self {
        let authority = AuthorityDir::create(SharedSettings {
            domain: DOMAIN.to_owned(),
            certificate_lifetime_ms: 3_600_000,
            files_store: Some("s3://bucket/prefix".to_owned()),
            store_variables: [("AWS_SECRET_ACCESS_KEY".to_owned(), STORE_SECRET.to_owned())].into(),
            ..SharedSettings::default()
        })
        .unwrap();
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in authority.files() {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let data_dir = OnceLock::new();
        let public = free_addr();
        let server = Server::start_with(TOKENS, |settings| {
            settings.authority_dir = Some(dir.path().to_owned());
            settings.audit_log = Some(dir.path().join("audit.log"));
            settings.pub_listen = Some(public);
            data_dir.set(settings.store.data_dir.clone()).unwrap();
        })
        .await;
        Self { server, authority, dir, data_dir: data_dir.into_inner().unwrap(), public }
    }

    async fn ask(&self, token: &str, route: &str, body: Value) -> (u16, Value) {
        self.server.call(token, route, body).await
    }

    async fn ok(&self, token: &str, route: &str, body: Value) -> Value {
        self.server.ok(token, route, body).await
    }

    /// Creates a join token, and returns its secret.
    async fn create_join_token(&self, request: Value) -> String {
        let created = self.ok(ADMIN, "POST /ctrl/join-tokens", request).await;
        created["token"].as_str().unwrap().rsplit('.').next().unwrap().to_owned()
    }

    async fn join_token(&self, name: &str, roles: &[&str]) -> String {
        self.create_join_token(json!({"name": name, "roles": roles, "expires_in_ms": 600_000})).await
    }

    async fn try_join(&self, token: &str, joiner: &Joiner) -> (u16, Value) {
        self.ask(token, "POST /machine/join", joiner.body("POST /machine/join")).await
    }

    /// Admits a machine with a join token of its own, which is called `for-NAME`.
    async fn admit(&self, name: &str, roles: &[&str]) -> (Joiner, Value) {
        let token = self.join_token(&format!("for-{name}"), roles).await;
        let joiner = Joiner::new(name, roles);
        let (status, joined) = self.try_join(&token, &joiner).await;
        assert_eq!(status, 200, "{joined}");
        (joiner, joined)
    }

    /// Those of a machine's derived access tokens that are accepted.
    async fn valid_tokens(&self, joiner: &Joiner) -> Vec<ProgramToken> {
        let mut valid = Vec::new();
        for kind in ProgramToken::ALL {
            match self.ask(&program_token(&joiner.seed, kind), "GET /ctrl/access", Value::Null).await {
                (200, _) => valid.push(kind),
                (status, response) => assert_eq!(status, 401, "{kind:?}: {response}"),
            }
        }
        valid
    }

    /// All the state that a join or a removal changes.
    fn state(&self) -> String {
        let local = self.server.store.local();
        let view = &local.view;
        format!(
            "{:?}",
            (view.machines().unwrap(), view.join_tokens().unwrap(), view.access_tokens().unwrap())
        )
    }

    async fn assert_unauthorized(&self, what: &str, token: &str, routes: &[&str]) {
        let before = self.state();
        let joiner = Joiner::new("stranger", &["drone"]);
        for route in routes {
            let (status, response) = self.ask(token, route, joiner.body(route)).await;
            assert_eq!((status, &response["code"]), (401, &json!("Unauthorized")), "{what}: {route}");
        }
        assert_eq!(self.state(), before, "{what}");
    }
}

#[tokio::test]
async fn unknown_expired_and_revoked_join_tokens_change_nothing() {
    let site = AdmittingController::start().await;
    let revoked = site.join_token("revoked", &ALL_ROLES).await;
    let early = Joiner::new("early", &["drone"]);
    for route in JOIN_ROUTES {
        site.ok(&revoked, route, early.body(route)).await;
    }
    site.ok(ADMIN, "DELETE /ctrl/join-tokens/revoked", Value::Null).await;
    let expired =
        site.create_join_token(json!({"name": "brief", "roles": ALL_ROLES, "expires_in_ms": 1})).await;
    wait_until("the expiry of the token", || {
        let local = site.server.store.local();
        local.view.join_tokens().unwrap().iter().all(|(_, token)| token.expires_at_ms <= local.now_ms)
    })
    .await;

    for (what, token) in
        [("none", ""), ("unknown", "unknown"), ("expired", expired.as_str()), ("revoked", revoked.as_str())]
    {
        site.assert_unauthorized(what, token, &JOIN_ROUTES).await;
    }
    assert_eq!(site.try_join(&revoked, &early).await.0, 401, "a repetition needs the token too");
    assert_eq!(site.valid_tokens(&early).await, [ProgramToken::Drone], "a machine that has joined stays");
    site.server.stop().await;
}

#[tokio::test]
async fn each_kind_of_token_works_only_on_its_own_routes() {
    let site = AdmittingController::start().await;
    let (machine, _) = site.admit("one", &ALL_ROLES).await;
    let join_token = site.join_token("open", &ALL_ROLES).await;
    let reader = create(&site.server, json!({"name": "reader", "role": "read"})).await;
    let derived = ProgramToken::ALL.map(|kind| program_token(&machine.seed, kind));
    for token in derived.into_iter().chain([ADMIN.to_owned(), reader]) {
        site.ok(&token, "GET /ctrl/access", Value::Null).await;
        site.assert_unauthorized("an access token", &token, &JOIN_ROUTES).await;
        site.assert_unauthorized("an access token", &token, &OWN_ROUTES).await;
    }

    let endpoints = holdfast_controller::endpoint_roles().into_iter();
    let ctrl: Vec<_> = endpoints
        .map(|(method, path, _)| format!("{method} {}", crate::common::openapi::filled(path, "ba-none")))
        .collect();
    let ctrl: Vec<_> = ctrl.iter().map(String::as_str).collect();
    assert!(ctrl.contains(&"POST /ctrl/join-tokens"));
    site.assert_unauthorized("a join token", &join_token, &ctrl).await;
    site.assert_unauthorized("a join token", &join_token, &OWN_ROUTES).await;
    site.assert_unauthorized("a machine's token", &machine.token(), &ctrl).await;
    site.assert_unauthorized("a machine's token", &machine.token(), &JOIN_ROUTES).await;

    site.ok(&join_token, "GET /machine/join", Value::Null).await;
    assert_eq!(site.ok(&machine.token(), "GET /machine/self", Value::Null).await["machine"]["name"], "one");
    site.server.stop().await;
}

#[tokio::test]
async fn a_join_token_for_drones_grants_nothing_of_other_roles() {
    let site = AdmittingController::start().await;
    let token = site.join_token("drones", &["drone"]).await;
    let before = site.state();
    for roles in [vec!["controller"], vec!["proxy"], vec!["drone", "proxy"], ALL_ROLES.to_vec()] {
        for route in ["POST /machine/check", "POST /machine/join"] {
            let (status, response) = site.ask(&token, route, Joiner::new("greedy", &roles).body(route)).await;
            assert_eq!(status, 403, "{route} as {roles:?}: {response}");
        }
    }
    assert_eq!(site.state(), before);

    let drone = Joiner::new("worker", &["drone"]);
    let terms = site.ok(&token, "GET /machine/join", Value::Null).await.to_string();
    assert!(!terms.contains(STORE_SECRET) && !terms.contains("PRIVATE KEY"), "{terms}");
    let (status, joined) = site.try_join(&token, &drone).await;
    assert_eq!(status, 200, "{joined}");
    assert!(joined.get("cas").is_none() && !joined.to_string().contains("PRIVATE KEY"), "{joined}");
    assert_eq!(joined["settings"]["store_variables"]["AWS_SECRET_ACCESS_KEY"], STORE_SECRET);
    assert_eq!(site.valid_tokens(&drone).await, [ProgramToken::Drone]);
    let route = "POST /machine/certificate";
    assert_eq!(site.ask(&drone.token(), route, drone.body(route)).await.0, 403);
    site.server.stop().await;
}

#[tokio::test]
async fn a_machine_can_drain_its_drone_but_not_undo_that() {
    let site = AdmittingController::start().await;
    let (machine, _) = site.admit("worker", &["drone"]).await;
    let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": "dr-worker",
        "incarnation": "one", "data_id": "disk"});
    let path = format!("/ctrl/c/{CLUSTER}/drone-socket");
    let token = program_token(&machine.seed, ProgramToken::Drone);
    let _socket = Client::open_with_token(&site.server, &path, &token, Some(handshake)).await.unwrap();
    let is_draining = || {
        let found = site.server.store.local().view.drone_by_name(CLUSTER, "dr-worker").unwrap();
        found.map(|(_, drone)| drone.draining)
    };
    wait_until("the drone's registration", || is_draining() == Some(false)).await;

    site.ok(&machine.token(), "POST /machine/drain", json!({})).await;
    wait_until("the drain", || is_draining() == Some(true)).await;
    assert_eq!(site.ask(&machine.token(), "POST /machine/drain", json!({"undo": true})).await.0, 403);
    assert_eq!(is_draining(), Some(true));
    site.server.stop().await;
}

#[tokio::test]
async fn a_proxy_gets_no_store_credentials_and_a_certificate_that_only_its_own_ca_vouches_for() {
    let site = AdmittingController::start().await;
    let (proxy, joined) = site.admit("edge", &["proxy"]).await;
    let text = joined.to_string();
    assert!(!text.contains(STORE_SECRET) && !text.contains("PRIVATE KEY"), "{text}");
    assert_eq!(joined["proxy_ca"], site.authority.cas.proxy.certificate);
    assert_eq!(site.valid_tokens(&proxy).await, [ProgramToken::Proxy]);
    assert_eq!(site.ask(&proxy.token(), "POST /machine/drain", json!({})).await.0, 403);

    let (public, private) = PublicKey::generate().unwrap();
    let request = json!({"public_key": public.to_hex()});
    let signed = site.ok(&proxy.token(), "POST /machine/certificate", request).await;
    let file = site.dir.path().join("proxy.pem");
    fs::write(&file, private + signed["chain"].as_str().unwrap()).unwrap();
    let files = ServerFiles { certificate: file.clone(), key: file, client_ca: None };
    let server = ServerTls::load(files, &[]).unwrap();
    for (ca, host, expected) in [
        ("proxy-ca.pem", CLUSTER, true),
        ("proxy-ca.pem", "key.example.test", true),
        ("proxy-ca.pem", "sub.connect.example.test", true),
        ("proxy-ca.pem", "key.other.test", false),
        ("proxy-ca.pem", "127.0.0.9", false),
        ("api-ca.pem", CLUSTER, false),
        ("api-ca.pem", "127.0.0.9", false),
        ("peer-ca.pem", CLUSTER, false),
    ] {
        let client = ClientTls::new(Some(&site.dir.path().join(ca)), None).unwrap();
        let (near, far) = tokio::io::duplex(1 << 16);
        let (connected, _accepted) = tokio::join!(client.connect(host, near), server.accept(far));
        assert_eq!(connected.is_ok(), expected, "{host} with {ca}");
    }
    site.server.stop().await;
}

#[tokio::test]
async fn concurrent_joins_admit_no_more_controllers_than_the_token_allows() {
    let site = AdmittingController::start().await;
    let request = json!({"name": "two", "roles": ALL_ROLES, "controllers": 2, "expires_in_ms": 600_000});
    let token = site.create_join_token(request).await;
    let joiners: Vec<_> = (0..12).map(|number| Joiner::new(&format!("m{number}"), &["controller"])).collect();
    let responses = join_all(joiners.iter().map(|joiner| site.try_join(&token, joiner))).await;
    assert_eq!(responses.iter().filter(|(status, _)| *status == 200).count(), 2);
    for (joiner, (status, response)) in joiners.iter().zip(responses) {
        let valid = site.valid_tokens(joiner).await;
        if status == 200 {
            assert_eq!(response["cas"]["api"]["key"], site.authority.cas.api.key);
            assert_eq!(valid, [ProgramToken::Admin, ProgramToken::Backups]);
        } else {
            assert_eq!(status, 403, "{response}");
            assert!(valid.is_empty(), "{valid:?}");
        }
    }
    assert_eq!(site.try_join(&token, &Joiner::new("worker", &["drone"])).await.0, 200);
    site.server.stop().await;
}

#[tokio::test]
async fn a_repeated_join_gets_the_same_response_and_changes_nothing() {
    let site = AdmittingController::start().await;
    let token = site.join_token("once", &ALL_ROLES).await;
    let joiner = Joiner::new("one", &["controller", "drone"]);
    let first = site.try_join(&token, &joiner).await;
    assert_eq!(first.0, 200, "{}", first.1);
    let before = site.state();
    assert_eq!(site.try_join(&token, &joiner).await, first);
    for (what, other) in [
        ("more roles", Joiner { roles: json!(ALL_ROLES), ..joiner.clone() }),
        ("another name", Joiner { name: "two".to_owned(), ..joiner.clone() }),
        ("another machine of this name", Joiner::new("one", &["drone"])),
    ] {
        assert_eq!(site.try_join(&token, &other).await.0, 403, "{what}");
    }
    assert_eq!(site.state(), before);
    site.server.stop().await;
}

#[tokio::test]
async fn removing_and_leaving_revoke_the_tokens_of_that_machine_alone() {
    let site = AdmittingController::start().await;
    // Its name begins with that of another.
    let (stays, _) = site.admit("dead-2", &ALL_ROLES).await;
    let (dead, _) = site.admit("dead", &ALL_ROLES).await;
    let (leaver, _) = site.admit("leaver", &ALL_ROLES).await;
    for (machine, token, route) in [
        (&dead, ADMIN.to_owned(), "DELETE /ctrl/machines/dead"),
        (&leaver, leaver.token(), "DELETE /machine/self"),
    ] {
        assert_eq!(site.valid_tokens(machine).await, ProgramToken::ALL);
        site.ok(&token, route, Value::Null).await;
        assert!(site.valid_tokens(machine).await.is_empty(), "{route}");
        site.assert_unauthorized(route, &machine.token(), &OWN_ROUTES).await;
    }
    assert_eq!(site.ask(ADMIN, "DELETE /ctrl/machines/dead", Value::Null).await.0, 404);
    assert_eq!(site.valid_tokens(&stays).await, ProgramToken::ALL);
    let listed = site.ok(ADMIN, "GET /ctrl/machines", Value::Null).await;
    let names: Vec<_> =
        listed["machines"].as_array().unwrap().iter().map(|machine| &machine["name"]).collect();
    assert_eq!(names, ["dead-2"]);
    site.server.stop().await;
}

#[tokio::test]
async fn a_machine_gets_only_the_settings_of_its_roles_and_its_reports_are_not_audited() {
    let site = AdmittingController::start().await;
    for (role, has_credentials, has_keys) in
        [("controller", true, true), ("drone", true, false), ("proxy", false, false)]
    {
        let (machine, joined) = site.admit(role, &[role]).await;
        let settings = site.ok(&machine.token(), "GET /machine/settings", Value::Null).await;
        assert_eq!(settings, joined, "{role}");
        let text = settings.to_string();
        assert_eq!(
            [text.contains(STORE_SECRET), text.contains("PRIVATE KEY")],
            [has_credentials, has_keys],
            "{role}"
        );
    }

    let (reporter, _) = site.admit("reporter", &["drone"]).await;
    let route = "POST /machine/report";
    site.ok(&reporter.token(), route, reporter.body(route)).await;
    let listed = site.ok(ADMIN, "GET /ctrl/machines", Value::Null).await;
    for machine in listed["machines"].as_array().unwrap() {
        let is_on_fire = machine["problems"].to_string().contains("reporter is on fire");
        assert_eq!(is_on_fire, machine["name"] == "reporter", "{machine}");
    }

    // The log keeps the order of requests, so a line of the report would precede this one.
    site.ok(&reporter.token(), "DELETE /machine/self", Value::Null).await;
    let audit = || fs::read_to_string(site.dir.path().join("audit.log")).unwrap_or_default();
    wait_until("the audit line of the departure", || audit().contains("DELETE /machine/self")).await;
    assert!(!audit().contains("/machine/report"), "{}", audit());
    site.server.stop().await;
}

#[tokio::test]
async fn key_urls_outlast_the_machine_that_has_issued_them_unless_it_was_stolen() {
    let site = AdmittingController::start().await;
    site.ok(ADMIN, "PUT /ctrl/templates/app", template()).await;
    let mut machines = Vec::new();
    let mut questions = Vec::new();
    for name in ["dead", "stolen", "leaver"] {
        let (machine, _) = site.admit(name, &["controller"]).await;
        let issuer = program_token(&machine.seed, ProgramToken::Admin);
        let request = json!({"name": "k", "template": "app", "ttl_ms": 600_000});
        let issued = site.ok(&issuer, "POST /ctrl/key/url", request).await;
        questions.push(question(&issued).replacen("start", "find", 1));
        machines.push(machine);
    }
    let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": "px-a"});
    let path = format!("/ctrl/c/{}/proxy-socket", crate::common::CLUSTER);
    let mut proxy = Client::open_with_token(&site.server, &path, ADMIN, Some(handshake)).await.unwrap();

    let leaver = machines[2].token();
    for (token, route, reasons) in [
        (ADMIN, "DELETE /ctrl/machines/dead", ["asleep", "asleep", "asleep"]),
        (ADMIN, "DELETE /ctrl/machines/stolen?stolen=true", ["asleep", "revoked", "asleep"]),
        (leaver.as_str(), "DELETE /machine/self", ["asleep", "revoked", "asleep"]),
        (ADMIN, "DELETE /ctrl/machines/dead/key-urls", ["revoked", "revoked", "asleep"]),
    ] {
        site.ok(token, route, Value::Null).await;
        for (asked, reason) in questions.iter().zip(reasons) {
            proxy.send(&json!({"RouteInfoRequest": {"token": asked}})).await;
            assert_eq!(proxy.next("RouteInfoResponse").await["reason"], reason, "after {route}");
        }
    }
    for machine in &machines {
        assert!(site.valid_tokens(machine).await.is_empty(), "{}", machine.name);
    }
    assert_eq!(site.ask(ADMIN, "DELETE /ctrl/machines/unknown?stolen=true", Value::Null).await.0, 404);
    site.server.stop().await;
}

#[tokio::test]
async fn a_join_is_audited_and_leaves_no_secret_in_the_data_a_backup_or_the_audit_log() {
    const TOKEN_NAME: &str = "token-of-the-audit";
    let site = AdmittingController::start().await;
    let token = site.join_token(TOKEN_NAME, &ALL_ROLES).await;
    let joiner = Joiner::new("one", &ALL_ROLES);
    // The body of a refused request has a seed too.
    let misnamed = Joiner { name: "Not a name".to_owned(), ..joiner.clone() };
    assert_eq!(site.try_join(&token, &misnamed).await.0, 400);
    for route in JOIN_ROUTES {
        site.ok(&token, route, joiner.body(route)).await;
    }
    let audit = || fs::read_to_string(site.dir.path().join("audit.log")).unwrap_or_default();
    wait_until("the audit line of the join", || {
        audit().lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()).any(|line| {
            line["who"] == format!("join token {TOKEN_NAME}")
                && line["what"] == "POST /machine/join"
                && line["outcome"] == "ok"
        })
    })
    .await;

    let bearer = format!("Bearer {ADMIN}");
    let backup = site.server.answer("GET", "/ctrl/snapshot", &[("authorization", &bearer)], None).await;
    let backup = backup.error_for_status().unwrap().bytes().await.unwrap().to_vec();
    // The store may delete a file meanwhile.
    let data =
        files_below(&site.data_dir).into_iter().filter_map(|file| fs::read(site.data_dir.join(file)).ok());
    let data = data.collect::<Vec<_>>().concat();

    let cas = &site.authority.cas;
    let mut secrets = vec![STORE_SECRET.to_owned(), joiner.seed.clone(), joiner.token(), token];
    secrets.extend(ProgramToken::ALL.map(|kind| program_token(&joiner.seed, kind)));
    secrets.extend([&cas.api, &cas.peer, &cas.proxy].map(|ca| ca.key.lines().nth(1).unwrap().to_owned()));
    for (place, bytes) in
        [("the data", data), ("the backup", backup), ("the audit log", audit().into_bytes())]
    {
        let text = String::from_utf8_lossy(&bytes);
        assert!(text.contains(TOKEN_NAME), "a search of {place} does not find what is there");
        for secret in &secrets {
            assert!(!text.contains(secret.as_str()), "{place} has {secret}");
        }
    }
    site.server.stop().await;
}

#[tokio::test]
async fn the_listener_for_the_internet_serves_no_route_of_machines() {
    let site = AdmittingController::start().await;
    let (machine, _) = site.admit("one", &ALL_ROLES).await;
    let join_token = site.join_token("open", &ALL_ROLES).await;
    let own_token = machine.token();
    let client = holdfast_test_support::http::client();
    let joiner = Joiner::new("two", &["drone"]);
    let joins = JOIN_ROUTES.map(|route| (route, &join_token));
    for (route, token) in joins.into_iter().chain(OWN_ROUTES.map(|route| (route, &own_token))) {
        let (method, path) = route.split_once(' ').unwrap();
        let request = client.request(method.parse().unwrap(), format!("http://{}{path}", site.public));
        let response = request.bearer_auth(token).json(&joiner.body(route)).send().await.unwrap();
        assert_eq!(response.status().as_u16(), 404, "{route}");
    }
    site.server.stop().await;
}

#[tokio::test]
async fn a_cluster_that_was_set_up_by_hand_says_why_it_makes_no_join_token() {
    let server = Server::start_with_tokens().await;
    let request = json!({"name": "a", "roles": ["drone"], "expires_in_ms": 600_000});
    let (status, refusal) = server.ask(ADMIN, "POST", "/ctrl/join-tokens", Some(&request)).await;
    let message = refusal["message"].as_str().unwrap();
    assert_eq!(status.as_u16(), 409, "{message}");
    assert!(message.contains("holdfast init") && message.contains("--authority-dir"), "{message}");
    assert_eq!(server.ask(ADMIN, "GET", "/ctrl/join-tokens", None).await.1, json!({"join_tokens": []}));
    server.stop().await;
}

#[tokio::test]
async fn drones_admit_a_machine_with_a_proxy_from_its_join_until_its_removal() {
    let site = AdmittingController::start().await;
    site.admit("worker", &["drone"]).await;
    let (edge, _) = site.admit("edge", &["proxy"]).await;
    let address: std::net::IpAddr =
        edge.body("POST /machine/join")["address"].as_str().unwrap().parse().unwrap();
    let (mut drone, _) = open_drone(&site.server, CLUSTER).await;
    until_listed(&mut drone, "proxy_sources", json!([address])).await;
    let token = program_token(&edge.seed, ProgramToken::Proxy);
    let _proxy = open_proxy(&site.server, CLUSTER, &token, &["10.9.0.2"]).await;
    until_listed(&mut drone, "proxy_sources", json!(["10.9.0.2", address])).await;
    site.ok(&edge.token(), "DELETE /machine/self", Value::Null).await;
    until_listed(&mut drone, "proxy_sources", json!([])).await;
    site.server.stop().await;
}
