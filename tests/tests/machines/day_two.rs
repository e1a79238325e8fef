//! A cluster that `init` has made can be changed while it serves, and says what is wrong with its machines.

use super::site::{API_PORT, CLUSTER, DOMAIN, Machine, MachineNetwork, PROXY_PORT, run};
use super::{backend_template, curl, fetch, three_machines, wait_until_healthy};
use crate::support::wait_verdict;
use holdfast_api::http::{ConnectRequest, ConnectResponse};
use holdfast_api::key_url::PARAMETER;
use holdfast_test_s3::{Fault, S3};
use holdfast_tests::harness::{
    KeyUrl, LONG, SHORT, binary, command, files_below, public_program, wait_slowly,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};

const NEW_DOMAIN: &str = "moved.test";
const SHARED_SETTINGS: &str = "controller/authority/cluster.json";
const PROXY_CERTIFICATE: &str = "proxy/proxy.pem";
/// Time between two writes. It leaves CPU time to the tests that run in parallel.
const WRITE_PAUSE: Duration = Duration::from_millis(200);

/// Connects to the key that has the name of its template, and asks for a key URL.
pub async fn connect(controller: &Machine, template: &str) -> ConnectResponse {
    let request: ConnectRequest = serde_json::from_value(KeyUrl::connect_body(template, template)).unwrap();
    let client = controller.client();
    wait_slowly("a backend", LONG, async || client.connect_key(&request).await).await
}

/// The origin of a key URL, and the header with its token.
fn key_url(connected: &ConnectResponse) -> (String, [String; 1]) {
    let url = connected.key_url.as_deref().unwrap();
    let (origin, token) = url.split_once(&format!("?{PARAMETER}=")).unwrap();
    (origin.to_owned(), [format!("x-holdfast-token: {token}")])
}

/// Adds rows at a key URL, through each proxy in turn. It has a thread, because the commands under test
/// block.
struct Writer {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<(Vec<u64>, Vec<String>)>,
}

impl Writer {
    fn start(proxies: &[&Machine], connected: &ConnectResponse) -> Self {
        let proxies: Vec<(SocketAddr, PathBuf)> =
            proxies.iter().map(|proxy| (proxy.at(PROXY_PORT), proxy.file("proxy-ca.pem"))).collect();
        let (origin, headers) = key_url(connected);
        let (stop, stopped) = mpsc::channel::<()>();
        let thread = thread::spawn(move || {
            let mut acknowledged = Vec::new();
            let mut failures = Vec::new();
            for (row, (address, ca)) in (1_u64..).zip(proxies.iter().cycle()) {
                match run(curl(*address, ca, &format!("{origin}add/{row}"), &headers).args(["--data", ""])) {
                    Ok(_) => acknowledged.push(row),
                    Err(error) => failures.push(format!("row {row} at {address}: {error}")),
                }
                if stopped.recv_timeout(WRITE_PAUSE) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            (acknowledged, failures)
        });
        Self { stop, thread }
    }

    /// Returns the rows that were acknowledged. A few writes may fail, since a busy machine can cause an
    /// election.
    fn finish(self) -> Vec<u64> {
        drop(self.stop);
        let (acknowledged, failures) = self.thread.join().unwrap();
        let count = acknowledged.len();
        assert!(
            count > 20 * failures.len(),
            "{count} writes were acknowledged, and these not: {failures:#?}"
        );
        acknowledged
    }
}

#[tokio::test]
async fn the_domain_and_the_cas_are_replaced_under_a_backend_that_keeps_taking_writes() {
    let mut site = MachineNetwork::new();
    site.variables = &[("HOLDFAST_TEST_RELOAD_MS", "250")];
    let ([one, two, three], first_token) = three_machines(&site).await;
    let mut edge = site.machine("edge", 4);
    edge.join(&first_token, "--roles drone,proxy --pool edge");
    edge.start();
    wait_until_healthy(&one, &["edge", "one", "three", "two"]).await;
    let mut template = backend_template(&site);
    template["files"] = json!(true);
    template["executable"]["env"]["ROW_BYTES"] = json!("64");
    one.client().put_template("app", &template).await.unwrap();
    let old = connect(&one, "app").await;
    let mut instance = Value::Null;
    for proxy in [&one, &two, &three, &edge] {
        instance = fetch(proxy, &old.url, &[]).await["instance"].take();
    }

    let writer = Writer::start(&[&one, &two, &three, &edge], &old);
    one.cli(&format!("machines set-domain {NEW_DOMAIN} --yes --dir {}", one.dir.display()));
    let old_api_ca = site.dir.path().join("old-ca.pem");
    let old_proxy_ca = site.dir.path().join("old-proxy-ca.pem");
    fs::copy(one.file("ca.pem"), &old_api_ca).unwrap();
    fs::copy(one.file("proxy-ca.pem"), &old_proxy_ca).unwrap();
    two.cli(&format!("machines rotate-ca --yes --dir {}", two.dir.display()));
    let acknowledged = writer.finish();

    let new = connect(&three, "app").await;
    assert_eq!(new.backend_id, old.backend_id);
    assert!(old.url.starts_with(&format!("https://{CLUSTER}/")), "{}", old.url);
    assert!(new.url.starts_with(&format!("https://connect.{NEW_DOMAIN}/")), "{}", new.url);
    for (connected, domain) in [(&old, DOMAIN), (&new, NEW_DOMAIN)] {
        let (origin, headers) = key_url(connected);
        assert!(origin.ends_with(&format!(".{domain}/")), "{origin}");
        for proxy in [&one, &two, &three, &edge] {
            assert_eq!(fetch(proxy, &connected.url, &[]).await["instance"], instance);
            assert_eq!(fetch(proxy, &origin, &headers).await["instance"], instance);
            let with_old_ca = run(&mut curl(proxy.at(PROXY_PORT), &old_proxy_ca, &origin, &headers));
            assert!(with_old_ca.is_err(), "the proxy of {} has its old certificate", proxy.name);
        }
    }
    let rows: Vec<u64> = serde_json::from_value(fetch(&edge, &new.url, &[]).await["rows"].take()).unwrap();
    assert!(acknowledged.iter().all(|row| rows.contains(row)), "{acknowledged:?} are not all in {rows:?}");
    for controller in [&one, &two, &three] {
        let url = controller.url() + "/pub/health";
        run(&mut curl(controller.at(API_PORT), &edge.file("ca.pem"), &url, &[])).unwrap();
        let with_old_ca = run(&mut curl(controller.at(API_PORT), &old_api_ca, &url, &[]));
        assert!(with_old_ca.is_err(), "the controller of {} has its old certificate", controller.name);
    }

    // Only the restarted drone is in this pool.
    edge.kill();
    edge.start();
    let mut at_edge = backend_template(&site);
    at_edge["pool"] = json!("edge");
    one.client().put_template("at-edge", &at_edge).await.unwrap();
    let (origin, headers) = key_url(&connect(&one, "at-edge").await);
    assert_eq!(fetch(&edge, &origin, &headers).await["SESSION_BACKEND_KEY"], "at-edge");

    assert!(one.client().list_join_tokens().await.unwrap().is_empty(), "the rotation revokes them");
    let mut late = site.machine("late", 5);
    late.join(&one.cli("join-tokens create --roles drone,proxy"), "--roles drone,proxy");
    late.start();
    wait_until_healthy(&one, &["edge", "late", "one", "three", "two"]).await;
    for connected in [&old, &new] {
        assert_eq!(fetch(&late, &connected.url, &[]).await["instance"], instance);
    }
}

/// Waits until the verdict has a problem of this kind whose message contains all these texts.
async fn wait_for_problem(controller: &Machine, kind: &str, texts: &[&str]) {
    wait_verdict(&controller.client(), &controller.url(), &format!("{kind} with {texts:?}"), |health| {
        health
            .problems
            .iter()
            .any(|it| it.kind == kind && texts.iter().all(|text| it.message.contains(*text)))
    })
    .await;
}

/// No program sees the file half written.
fn replace(machine: &Machine, name: &str, text: &str) {
    let new = machine.dir.join("replacement");
    fs::write(&new, text).unwrap();
    fs::rename(new, machine.file(name)).unwrap();
}

/// Checks that `holdfast doctor` reaches a backend and its save through the proxy of each of these machines.
async fn assert_doctor_is_served(machines: &[&Machine]) {
    for controller in machines {
        let client = controller.client();
        wait_slowly("every proxy is reported, and the store is in use", LONG, async || {
            let listed = client.list_machines().await.map_err(|error| error.to_string())?;
            let are_reported = listed
                .iter()
                .all(|it| it.report.as_ref().is_some_and(|report| report.proxy_address.is_some()));
            let store: Value = serde_json::from_str(&controller.cli("files status --json")).unwrap();
            let is_in_use = store["in_use"] == true && store["copies"] == machines.len();
            if are_reported && is_in_use { Ok(()) } else { Err(format!("{listed:?} {store}")) }
        })
        .await;
    }
    // The program is also the backend, which root runs as another user.
    let mut doctor = command(Path::new(&public_program(&binary("holdfast"))), None);
    doctor.env("HOLDFAST_CLI_CONFIG", machines[0].file("cli.toml"));
    // The exit code also depends on the disk of the machine that runs the tests.
    let output = doctor.args(["doctor", "--json", "--data-dir"]).arg(&machines[0].dir).output().unwrap();
    let findings: Vec<Value> =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"));
    for (what, count) in [("backend", 1), ("proxy", machines.len()), ("save", 1)] {
        let passed = findings.iter().filter(|finding| finding["what"] == what && finding["grade"] == "ok");
        assert_eq!(passed.count(), count, "{what}: {findings:#?}");
    }
    assert!(findings.iter().any(|it| it["what"] == "isolation" && it["grade"] == "warn"), "{findings:#?}");
}

#[tokio::test]
async fn the_verdict_names_a_machine_that_cannot_serve_and_no_machine_is_removed_without_a_majority() {
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    let mut two = site.machine("two", 2);
    let token = one.init("");
    assert!(!files_below(&one.dir.join("lib/backups")).is_empty(), "init makes the first backup");
    one.start();
    one.wait_for_voters(1).await;
    two.join(&token, "");
    two.start();
    two.wait_for_voters(2).await;
    wait_until_healthy(&one, &["one", "two"]).await;
    assert_doctor_is_served(&[&one, &two]).await;

    // Each machine has one fault at a time.
    let settings = one.read(SHARED_SETTINGS);
    let certificates = [one.read(PROXY_CERTIFICATE), two.read(PROXY_CERTIFICATE)];
    replace(&one, SHARED_SETTINGS, &settings.replace(DOMAIN, NEW_DOMAIN));
    let foreign = site.dir.path().join("foreign");
    run(command(&binary("holdfast"), None).args(["certs", "other.test", "--dir"]).arg(&foreign)).unwrap();
    let read = |name: &str| fs::read_to_string(foreign.join(name)).unwrap();
    replace(&two, PROXY_CERTIFICATE, &(read("other.test-key.pem") + &read("other.test.pem")));
    wait_for_problem(&one, "machine_problem", &["machine one: ", "cannot renew a certificate"]).await;
    wait_for_problem(&one, "machine_problem", &["machine two: ", "clients refuse its proxy"]).await;
    assert!(one.read(PROXY_CERTIFICATE) == certificates[0], "a working certificate was replaced");
    replace(&one, SHARED_SETTINGS, &settings);
    replace(&two, PROXY_CERTIFICATE, &certificates[1]);
    wait_until_healthy(&one, &["one", "two"]).await;

    one.stop("proxy", Signal::SIGKILL);
    two.stop("renew", Signal::SIGKILL);
    wait_for_problem(&one, "machine_problem", &["machine one: ", "its proxy is not running"]).await;
    wait_for_problem(&one, "machine_problem", &["machine two: ", "holdfast-renew is not running"]).await;
    let listed = one.cli("machines list");
    assert!(listed.contains("its proxy is not running"), "{listed}");
    one.start_only(&["proxy"]);
    two.start_only(&["renew"]);
    wait_until_healthy(&one, &["one", "two"]).await;

    two.kill();
    wait_for_problem(&one, "no_leader", &[]).await;
    let began = Instant::now();
    let refusal = run(&mut one.cli_command("machines remove two --yes")).unwrap_err();
    assert!(began.elapsed() < SHORT, "it took {:?}", began.elapsed());
    assert!(refusal.contains("needs a majority") && !refusal.contains("holdfast dev"), "{refusal}");
}

/// The value of a variable in the settings of a machine's drone.
fn drone_variable(machine: &Machine, name: &str) -> String {
    let settings = machine.read("drone.env");
    let prefix = format!("{name}=");
    let values: Vec<&str> = settings.lines().filter_map(|line| line.strip_prefix(prefix.as_str())).collect();
    assert_eq!(values.len(), 1, "{name}: {values:?}");
    values[0].trim_matches('\'').to_owned()
}

/// Another endpoint of the same server. It ends with the test's runtime.
async fn relay_to(endpoint: &str) -> String {
    let server: SocketAddr = endpoint.trim_start_matches("http://").parse().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await
            });
        }
    });
    url
}

/// The relay runs on a worker thread while the test waits for a command.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_join_tries_the_store_at_its_own_endpoint_and_only_working_credentials_are_rotated_in() {
    const SECRET: &str = "AWS_SECRET_ACCESS_KEY";
    let s3 = S3::start().await;
    let variables = s3.variables();
    let value_of = |name: &str| variables.iter().find(|(known, _)| known == name).unwrap().1.clone();
    let mut site = MachineNetwork::new();
    site.variables = &[("HOLDFAST_TEST_RELOAD_MS", "250")];
    let mut one = site.machine("one", 1);
    let init = format!("init --domain {DOMAIN} --roles controller --files-store {}", s3.url());
    one.try_set_up(&init, &variables).unwrap();
    one.start();
    one.wait_for_voters(1).await;

    let mut two = site.machine("two", 2);
    let token = one.printed["join_token"].as_str().unwrap();
    let join = format!("join {token} --roles drone --pool gpu --labels zone=a,disk=ssd");
    s3.set_fault(Some(Fault::Down));
    let refusal = two.try_set_up(&join, &[]).unwrap_err();
    assert!(refusal.contains(&format!("the store {} cannot be used", s3.url())), "{refusal}");
    s3.set_fault(None);
    let own_endpoint = relay_to(&value_of("AWS_ENDPOINT")).await;
    two.try_set_up(&join, &[("AWS_ENDPOINT".to_owned(), own_endpoint.clone())]).unwrap();
    assert_eq!(drone_variable(&two, "AWS_ENDPOINT"), own_endpoint);
    assert_eq!(drone_variable(&two, "HOLDFAST_POOL"), "gpu");
    assert_eq!(drone_variable(&two, "HOLDFAST_LABELS"), "zone=a,disk=ssd");
    two.start();
    let admin = one.client();
    wait_slowly("a ready drone", LONG, async || {
        let machines = admin.list_machines().await.map_err(|error| error.to_string())?;
        let is_ready = machines.iter().any(|machine| machine.drone_state.as_deref() == Some("ready"));
        if is_ready { Ok(()) } else { Err(format!("{machines:?}")) }
    })
    .await;

    // The server knows only one secret, so another one stands for the old one in the drone's file.
    let secret = value_of(SECRET);
    replace(&two, "drone.env", &two.read("drone.env").replace(&secret, "the-old-secret"));
    let rotation = |secret: &str| {
        let mut rotate = one.cli_command("machines rotate-credentials --dir");
        rotate.arg(&one.dir).envs(variables.iter().cloned()).env(SECRET, secret);
        rotate
    };
    let settings = one.read(SHARED_SETTINGS);
    let refusal = run(&mut rotation("a-wrong-secret")).unwrap_err();
    assert!(refusal.contains("cannot be used with these credentials"), "{refusal}");
    assert!(one.read(SHARED_SETTINGS) == settings, "the wrong credentials have spread");

    let mut rotate = rotation(&secret);
    let rotated = thread::spawn(move || run(&mut rotate));
    wait_for_problem(&one, "machine_problem", &["machine two: ", "must be reloaded"]).await;
    assert_eq!(drone_variable(&two, SECRET), secret);
    assert_eq!(drone_variable(&two, "AWS_ENDPOINT"), own_endpoint);
    assert!(!rotated.is_finished(), "the drone still has the old credentials");
    // Without systemd, the operator reloads the drone.
    two.stop("drone", Signal::SIGHUP);
    two.start_only(&["drone"]);
    rotated.join().unwrap().unwrap();
}
