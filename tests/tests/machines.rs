//! `holdfast init`, `join` and `leave` with `--dir`, and the programs started by the commands that they print.

mod acme;
mod certificates;
mod checks;
mod day_two;
mod files;
mod isolation;
mod isolation_settings;
mod members;
mod restore;
mod site;

use holdfast_api::ApiErrorKind;
use holdfast_api::http::ConnectRequest;
use holdfast_api::key_url::PARAMETER;
use holdfast_tests::harness::{
    KeyUrl, LONG, SHORT, binary, command, files_below, public_program, wait_slowly,
};
use serde_json::{Value, json};
use site::{CLUSTER, DOMAIN, Machine, MachineNetwork, PROXY_PORT, run};
use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Three running machines with all roles, and the join token that `init` has printed.
async fn three_machines(site: &MachineNetwork) -> ([Machine; 3], String) {
    let mut machines = [site.machine("one", 1), site.machine("two", 2), site.machine("three", 3)];
    let token = machines[0].init("");
    for (index, machine) in machines.iter_mut().enumerate() {
        if index > 0 {
            machine.join(&token, "");
        }
        assert_eq!(machine.printed["roles"], json!(["controller", "drone", "proxy"]));
        machine.start();
        machine.wait_for_voters(index + 1).await;
    }
    (machines, token)
}

/// Waits until the cluster is healthy, and its machines are these, each with a ready drone.
async fn wait_until_healthy(controller: &Machine, names: &[&str]) {
    let client = controller.client();
    wait_slowly("a healthy cluster", LONG, async || {
        let machines = client.list_machines().await.map_err(|error| error.to_string())?;
        let health = client.verdict_at(&controller.url()).await.map_err(|error| error.to_string())?;
        let are_ready = machines.iter().all(|machine| machine.drone_state.as_deref() == Some("ready"));
        let listed: Vec<_> = machines.iter().map(|machine| machine.name.as_str()).collect();
        if health.healthy && are_ready && listed == names {
            Ok(())
        } else {
            Err(format!("{health:?} {machines:?}"))
        }
    })
    .await;
}

/// A request that goes to `server`, whatever its URL. With curl, a second TLS library checks the
/// certificates.
fn curl(server: SocketAddr, ca: &Path, url: &str, headers: &[String]) -> Command {
    let mut curl = command(Path::new("curl"), None);
    curl.args(["--disable", "--silent", "--show-error", "--fail", "--max-time", "10", "--noproxy", "*"]);
    curl.arg("--connect-to").arg(format!("::{server}")).arg("--cacert").arg(ca);
    for header in headers {
        curl.arg("--header").arg(header);
    }
    curl.arg(url);
    curl
}

/// The environment of the `test-backend` behind a URL.
async fn fetch(proxy: &Machine, url: &str, headers: &[String]) -> Value {
    wait_slowly(url, SHORT, async || {
        let body = run(&mut curl(proxy.at(PROXY_PORT), &proxy.file("proxy-ca.pem"), url, headers))?;
        serde_json::from_str::<Value>(&body).map_err(|error| error.to_string())
    })
    .await
}

/// A template that runs `test-backend`.
fn backend_template(site: &MachineNetwork) -> Value {
    let shared = site.dir.path().join("shared");
    fs::create_dir_all(&shared).unwrap();
    fs::set_permissions(&shared, Permissions::from_mode(0o777)).unwrap();
    let env = json!({"JOURNAL": shared.join("journal"), "LOCKDIR": shared});
    json!({"executable": {"command": [public_program(&binary("test-backend"))], "env": env}})
}

#[tokio::test]
async fn four_machines_form_a_cluster_that_serves_https_and_one_leaves() {
    let site = MachineNetwork::new();
    let ([one, two, three], token) = three_machines(&site).await;
    let mut four = site.machine("four", 4);
    four.join(&token, "");
    assert_eq!(four.printed["roles"], json!(["drone"]));
    four.start();
    wait_until_healthy(&one, &["four", "one", "three", "two"]).await;

    let admin = one.client();
    admin.put_template("app", &backend_template(&site)).await.unwrap();
    let request: ConnectRequest = serde_json::from_value(KeyUrl::connect_body("k", "app")).unwrap();
    let connected = admin.connect_key(&request).await.unwrap();
    assert!(connected.url.starts_with(&format!("https://{CLUSTER}/")), "{}", connected.url);
    let key_url = connected.key_url.clone().unwrap();
    let (origin, key_token) = key_url.split_once(&format!("?{PARAMETER}=")).unwrap();
    assert!(origin.starts_with("https://") && origin.ends_with(&format!(".{DOMAIN}/")), "{origin}");
    for proxy in [&one, &two, &three] {
        let by_connect = fetch(proxy, &connected.url, &[]).await;
        let by_key = fetch(proxy, origin, &[format!("x-holdfast-token: {key_token}")]).await;
        assert_eq!(by_connect["SESSION_BACKEND_ID"], connected.backend_id);
        assert_eq!(by_key["SESSION_BACKEND_ID"], connected.backend_id);
    }

    for machine in [&one, &three] {
        let backups = machine.dir.join("lib/backups");
        let before = files_below(&backups).len();
        run(&mut machine.unit("backup").unwrap()).unwrap();
        assert!(files_below(&backups).len() > before, "{}", machine.name);
    }
    wait_slowly("the first machine's settings name all controllers", SHORT, async || {
        let is_stale =
            |name: &&str| [&one, &two, &three].iter().any(|other| !one.read(name).contains(&other.url()));
        let files = ["controllers", "cli.toml", "drone.env", "proxy.env", "backup.env"];
        files.into_iter().find(is_stale).map_or(Ok(()), Err)
    })
    .await;

    let drone = four.client_of(&one);
    drone.get_cluster().await.unwrap();
    run(&mut four.local("leave")).unwrap();
    assert!(files_below(&four.dir.join("etc")).is_empty());
    assert!(admin.list_machines().await.unwrap().iter().all(|machine| machine.name != "four"));
    assert_eq!(drone.get_cluster().await.unwrap_err().kind(), Some(ApiErrorKind::Unauthorized));
}

#[tokio::test]
async fn a_dead_controller_is_replaced_under_its_name_and_address() {
    let site = MachineNetwork::new();
    let ([one, two, mut dead], _) = three_machines(&site).await;
    wait_until_healthy(&one, &["one", "three", "two"]).await;
    dead.kill();
    let refusal = run(&mut two.local("leave")).unwrap_err();
    assert!(refusal.contains("nothing was changed") && !refusal.contains("--force"), "{refusal}");
    assert!(!one.cli("drones list").contains("draining"), "a refused leave must end no backend");
    let token = one.cli("join-tokens create --controllers 1");
    let mut new = site.machine("three", 3);
    let refusal = run(&mut new.setup(&format!("join {token}"))).unwrap_err();
    assert!(
        refusal.contains("nothing was changed") && refusal.contains("machines remove three"),
        "{refusal}"
    );

    one.cli("machines remove three --yes");
    one.wait_for_voters(2).await;
    let refusal = dead.client_of(&one).list_machines().await.unwrap_err();
    assert_eq!(refusal.kind(), Some(ApiErrorKind::Unauthorized));
    new.join(&token, "");
    new.start();
    new.wait_for_voters(3).await;
    wait_until_healthy(&new, &["one", "three", "two"]).await;
}

/// A machine is matched with its member by the fixed peer port, so this needs real addresses.
#[tokio::test]
async fn a_drone_that_states_a_controllers_address_and_leaves_removes_no_member() {
    let site = MachineNetwork::new();
    let (mut one, mut two) = (site.machine("one", 1), site.machine("two", 2));
    let token = one.init("--roles controller");
    one.start();
    one.wait_for_voters(1).await;
    two.join(&token, "--roles controller");
    two.start();
    two.wait_for_voters(2).await;

    let mut drone = site.machine("drone", 2);
    drone.join(&one.cli("join-tokens create"), "");
    let admin = one.client();
    let machines = admin.list_machines().await.unwrap();
    let members: Vec<_> =
        machines.iter().map(|machine| (machine.name.as_str(), machine.member.is_some())).collect();
    assert_eq!(members, [("drone", false), ("one", true), ("two", true)]);
    run(&mut drone.local("leave")).unwrap();
    assert_eq!(admin.list_machines().await.unwrap().len(), 2);
    assert_eq!(admin.get_cluster().await.unwrap().members.len(), 2);
}

#[tokio::test]
async fn an_init_that_was_killed_finishes_when_it_is_run_again() {
    let site = MachineNetwork::new();
    let moments = [
        "etc/machine.json",
        "etc/controller/authority/peer-ca.pem",
        "etc/controller/bootstrap-token",
        "etc/controller/peer.pem",
        "lib/controller-1/state",
    ];
    let flags = "--roles controller,proxy";
    for (host, moment) in (1..).zip(moments) {
        let mut machine = site.machine("one", host);
        assert!(machine.interrupt(&format!("init --domain {DOMAIN} {flags}"), moment), "{moment}");
        machine.init(flags);
        assert!(!machine.read("machine.json").contains("seed"), "{moment}");
        assert!(!machine.file("controller/bootstrap-token").exists(), "{moment}");
        machine.start_only(&["controller"]);
        machine.wait_for_voters(1).await;
        let admin = machine.client();
        assert_eq!(admin.list_machines().await.unwrap().len(), 1, "{moment}");
        let join_tokens = admin.list_join_tokens().await.unwrap();
        assert_eq!(
            Vec::from_iter(join_tokens.iter().map(|token| token.name.as_str())),
            ["first"],
            "{moment}"
        );
        assert!(!machine.cli("tokens list --json").contains("bootstrap"), "{moment}");
    }
}

#[tokio::test]
async fn a_join_that_was_killed_finishes_when_it_is_run_again() {
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    one.init("--roles controller");
    one.start();
    one.wait_for_voters(1).await;
    let moments =
        ["etc/machine.json", "etc/controller/authority/api-ca.pem", "etc/cli.toml", "etc/controller/api.pem"];
    // If a repetition counted as a controller, the last machine would be refused.
    let token =
        one.cli(&format!("join-tokens create --roles controller,proxy --controllers {}", moments.len()));
    let flags = "--roles controller,proxy";
    let mut resumed = Vec::new();
    for (host, moment) in (2..).zip(moments) {
        let mut machine = site.machine(&format!("m{host}"), host);
        // A join has only milliseconds left at these moments, and may be faster than the signal.
        if machine.interrupt(&format!("join {token} {flags}"), moment) {
            machine.join(&token, flags);
            resumed.push(machine);
        }
    }
    assert_eq!(one.client().list_machines().await.unwrap().len(), 1 + moments.len());
    assert!(!resumed.is_empty(), "no join was interrupted");
    for (index, machine) in resumed.iter_mut().enumerate() {
        assert!(!machine.read("machine.json").contains("seed"));
        machine.start_only(&["controller"]);
        machine.wait_for_voters(index + 2).await;
    }
}

#[tokio::test]
async fn only_the_certificates_of_the_cas_are_readable_by_others() {
    let site = MachineNetwork::new();
    let (mut one, mut two) = (site.machine("one", 1), site.machine("two", 2));
    let token = one.init("");
    one.start_only(&["controller"]);
    one.wait_for_voters(1).await;
    two.join(&token, "--roles controller,proxy");
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o7777;
    for machine in [&one, &two] {
        let files = files_below(&machine.dir.join("etc"));
        assert!(files.iter().any(|file| file.ends_with("api-ca-key.pem")), "{files:?}");
        for name in files.iter().map(|file| file.to_str().unwrap()) {
            let expected = if ["ca.pem", "proxy-ca.pem"].contains(&name) { 0o644 } else { 0o600 };
            assert_eq!(mode(&machine.file(name)), expected, "{name}");
            assert!(expected == 0o600 || !machine.read(name).contains("PRIVATE KEY"), "{name}");
        }
        for dir in [
            "etc/controller",
            "etc/controller/authority",
            "etc/proxy",
            "lib/controller-1",
            "lib/files-1",
            "lib/backups",
        ] {
            assert_eq!(mode(&machine.dir.join(dir)), 0o700, "{dir}");
        }
    }
    assert_eq!(mode(&one.dir.join("lib/drone")), 0o700);
}
