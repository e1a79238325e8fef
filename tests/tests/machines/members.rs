//! Everything that has begun with one controller follows the members.

use super::checks::assert_refused;
use super::day_two::connect;
use super::site::{Machine, MachineNetwork, PROXY_PORT, run};
use super::{backend_template, curl, fetch};
use crate::support::lock_request;
use futures::StreamExt;
use holdfast_api::lock::AcquireLock;
use holdfast_api::watch::KeyPosition;
use holdfast_client::{KeyFilter, KeyWatch, Lease};
use holdfast_tests::harness::{LONG, command, wait_slowly};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../controller/client");
/// Keys are renewed every second, so the test sees a holder's requests arrive without waiting for an expiry.
const LEASE: &str = "renew=1s,soft=100s,hard=110s,expiry=130s";
/// An expiry that has moved this far was renewed by a request sent after it was first read.
const TWO_RENEWALS_MS: u64 = 1_500;
const HELD_KEYS: [&str; 5] = ["app", "js", "python", "run", "rust"];
const WATCHERS: [&str; 4] = ["cli", "js", "python", "rust"];

// Each watch has a client of its own, which cannot learn the members from the lock's renewals.
const PYTHON: &str = "import holdfast, json, sys
with holdfast.Client().hold('python') as lease:
    for event in holdfast.Client().watch_keys(prefix='step', start=int(sys.argv[1])):
        lease.check()
        print(json.dumps({'kind': event.kind, 'token': event.token}))";
const JS: &str = "import { Client } from './js/src/index.js';
await new Client().hold('js', async ({ signal }) => {
  const events = new Client().watchKeys({ prefix: 'step', start: Number(process.argv[1]), signal });
  for await (const event of events) console.log(JSON.stringify(event));
});";

async fn hold(controller: &Machine, name: &str) -> Lease {
    let request = AcquireLock { wait_ms: Some(60_000), ..lock_request(name) };
    Lease::acquire(&controller.client(), &request).await.unwrap()
}

/// The holders and watchers, which all run on the first machine.
struct Workload {
    lease: Lease,
    /// The fencing tokens of [`HELD_KEYS`].
    tokens: Vec<u64>,
    backend_url: String,
    /// The rows that the backend has acknowledged.
    rows: BTreeSet<usize>,
    /// The kind and token of each event so far.
    events: Vec<Value>,
}

impl Workload {
    async fn start(site: &MachineNetwork, one: &mut Machine) -> Self {
        let admin = one.client();
        let mut template = backend_template(site);
        template["files"] = json!(true);
        template["executable"]["env"]["ROW_BYTES"] = json!("64");
        admin.put_template("app", &template).await.unwrap();
        let backend_url = connect(one, "app").await.url;

        let index = admin.list_keys_page(&KeyFilter::default(), None).await.unwrap().index.unwrap();
        for (name, program, arguments) in
            [("python", "python3", ["-Bu", "-c", PYTHON]), ("js", "node", ["--input-type=module", "-e", JS])]
        {
            let mut client = command(Path::new(program), None);
            client.args(arguments).arg(index.to_string()).current_dir(CLIENTS);
            client.env("PYTHONPATH", "python/src").env("HOLDFAST_CONTROLLER", one.url());
            one.spawn(name, client.env("HOLDFAST_TOKEN", one.token()).env("HOLDFAST_CA", one.file("ca.pem")));
        }
        one.spawn("run", &mut one.cli_command("run --key run -- sleep 3600"));
        one.spawn("cli", &mut one.cli_command("keys watch --prefix step --json"));
        let from = Some(KeyPosition::end_of(index));
        let watch = KeyWatch { prefix: Some("step".into()), from, ..KeyWatch::default() };
        let mut log = File::create(one.log("rust")).unwrap();
        tokio::spawn(one.client().watch_keys(watch).for_each(move |event| {
            writeln!(log, "{}", json!(event.unwrap())).unwrap();
            std::future::ready(())
        }));
        let lease = hold(one, "rust").await;

        let mut tokens = Vec::new();
        for key in HELD_KEYS {
            tokens.push(wait_slowly(key, LONG, async || admin.get_key(key, "").await).await.token);
        }
        wait_slowly("the command line's watch begins", LONG, async || {
            let log = fs::read_to_string(one.log("cli")).unwrap();
            if log.contains("watching from") { Ok(()) } else { Err(log) }
        })
        .await;
        Self { lease, tokens, backend_url, rows: BTreeSet::new(), events: Vec::new() }
    }

    /// Checks that every holder renews its key, every watch has all events, and the proxy takes a write.
    async fn check(&mut self, when: &str, one: &Machine, controller: &Machine) {
        let step = hold(controller, "step").await;
        self.events.extend(["acquired", "released"].map(|kind| json!([kind, step.token()])));
        step.release().await.unwrap();

        let admin = controller.client();
        let held = async || admin.list_keys_page(&KeyFilter::default(), None).await.unwrap().keys;
        let before = held().await;
        let row = self.rows.len() + 1;
        let url = format!("{}add/{row}", self.backend_url);
        wait_slowly(&format!("{when}: a write through the proxy"), LONG, async || {
            run(curl(one.at(PROXY_PORT), &one.file("proxy-ca.pem"), &url, &[]).args(["--data", ""]))
        })
        .await;
        self.rows.insert(row);
        wait_slowly(&format!("{when}: all keys are renewed"), LONG, async || {
            let keys = held().await;
            assert_eq!(Vec::from_iter(keys.iter().map(|key| key.token)), self.tokens, "{when}: {keys:?}");
            let mut pairs = keys.into_iter().zip(&before);
            let stale = pairs.find(|(now, then)| now.expires_at < then.expires_at + TWO_RENEWALS_MS);
            stale.map_or(Ok(()), |(key, _)| Err(Box::new(key)))
        })
        .await;
        assert!(self.lease.is_held(), "{when}");
        for watcher in WATCHERS {
            wait_slowly(&format!("{when}: the events of {watcher}"), LONG, async || {
                let log = fs::read_to_string(one.log(watcher)).unwrap();
                let printed = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
                let seen = Vec::from_iter(printed.map(|event| json!([event["kind"], event["token"]])));
                if seen == self.events { Ok(()) } else { Err(log) }
            })
            .await;
        }
    }
}

/// Adds a machine that has only a controller, and waits until the cluster has so many voters.
async fn add_controller(site: &MachineNetwork, admin: &Machine, host: u8, voters: usize) -> Machine {
    let mut machine = site.machine(&format!("m{host}"), host);
    machine.join(&admin.cli("join-tokens create --roles controller"), "");
    machine.start_only(&["controller"]);
    machine.wait_for_voters(voters).await;
    machine
}

/// Waits until these files of a machine have exactly these URLs.
async fn wait_for_urls(machine: &Machine, files: &[&str], urls: &[String]) {
    for file in files {
        wait_slowly(&format!("{file} has {urls:?}"), LONG, async || {
            let text = machine.read(file);
            let words = text.split(['=', ',', '"', '\'', '\n']);
            let listed = Vec::from_iter(words.filter(|word| word.starts_with("https://")));
            if listed == urls { Ok(()) } else { Err(listed.join(",")) }
        })
        .await;
    }
}

fn back_up(machine: &Machine) {
    run(&mut machine.unit("backup").unwrap()).unwrap();
}

/// The Rust client's lock and watch run on a worker thread while the test waits for a command.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_key_or_event_is_lost_while_each_controller_is_stopped_and_then_all_are_replaced() {
    let settings = ["controllers", "cli.toml", "drone.env", "proxy.env", "backup.env"];
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    one.init(&format!("--lease {LEASE}"));
    one.start();
    one.wait_for_voters(1).await;
    let mut workload = Workload::start(&site, &mut one).await;
    workload.check("with one controller", &one, &one).await;

    let two = add_controller(&site, &one, 2, 2).await;
    let three = add_controller(&site, &one, 3, 3).await;
    let mut old = [one, two, three];
    wait_for_urls(&old[0], &settings, &old.each_ref().map(Machine::url)).await;
    workload.check("with three controllers", &old[0], &old[0]).await;
    // The leader is last, so no program has had to reconnect before it loses the controller that it was
    // given.
    for index in [2, 1, 0] {
        old[index].stop("controller", Signal::SIGKILL);
        workload.check(&format!("{} is down", old[index].name), &old[0], &old[(index + 1) % 3]).await;
        back_up(&old[0]);
        old[index].start_only(&["controller"]);
        old[index].wait_for_voters(3).await;
    }

    // Only the members are removed, so the first machine keeps its other units and their tokens.
    let mut new = Vec::new();
    for (index, host) in (4..=6).enumerate() {
        let added = add_controller(&site, &old[0], host, 4).await;
        workload.check(&format!("{} has joined", added.name), &old[0], &added).await;
        let machines = added.client().list_machines().await.unwrap();
        let member = machines.iter().find(|it| it.name == old[index].name).unwrap().member.unwrap();
        added.cli(&format!("cluster remove {member}"));
        old[index].stop("controller", Signal::SIGKILL);
        workload.check(&format!("{} is removed", old[index].name), &old[0], &added).await;
        new.push(added);
    }

    let one = &mut old[0];
    wait_for_urls(one, &settings, &Vec::from_iter(new.iter().map(Machine::url))).await;
    // SIGHUP leaves the backend to the next drone.
    one.stop("drone", Signal::SIGHUP);
    one.stop("proxy", Signal::SIGKILL);
    one.stop("renew", Signal::SIGKILL);
    // The renewal unit writes this file from the response to its report.
    fs::remove_file(one.file("max-ttl")).unwrap();
    one.start_only(&["drone", "proxy", "renew"]);
    workload.check("after a restart", one, &new[0]).await;
    wait_slowly("the renewal unit reports", LONG, async || one.file("max-ttl").metadata()).await;
    back_up(one);
    one.cli("keys show run");
    let rows = fetch(one, &workload.backend_url, &[]).await["rows"].take();
    assert_eq!(serde_json::from_value::<BTreeSet<usize>>(rows).unwrap(), workload.rows);
}

#[tokio::test]
async fn a_controller_leaves_only_when_the_other_machines_know_its_successor() {
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    let token = one.init("--roles controller");
    one.start_only(&["controller"]);
    one.wait_for_voters(1).await;
    let mut edge = site.machine("edge", 2);
    edge.join(&token, "--roles proxy");
    let balancer = format!("https://{}", edge.at(7000));
    let edited = edge.read("proxy.env").replace(&one.url(), &format!("{balancer},{}", one.url()));
    fs::write(edge.file("proxy.env"), edited).unwrap();
    // Version 0.5 did not write this file.
    fs::remove_file(edge.file("members")).unwrap();
    edge.start_only(&["renew"]);
    let admin = one.client();
    wait_slowly("a report", LONG, async || {
        admin.list_machines().await.unwrap().into_iter().find_map(|it| it.report).ok_or("none")
    })
    .await;

    let successor = add_controller(&site, &one, 3, 2).await;
    run(&mut one.local("leave")).unwrap();
    one.kill();
    wait_for_urls(&edge, &["controllers", "cli.toml"], &[successor.url()]).await;
    wait_for_urls(&edge, &["proxy.env"], &[balancer, successor.url()]).await;
}

#[tokio::test]
async fn the_key_store_alone_shows_nothing_of_the_platform_before_a_drone_joins_or_after_it_has_left() {
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    for words in ["init", "init --roles controller,proxy", "init --roles controller,drone"] {
        assert_refused(&one, words, "--domain is required");
    }
    one.set_up("init --roles controller");
    one.start_only(&["controller"]);
    one.wait_for_voters(1).await;
    assert!(hold(&one, "k").await.release().await.unwrap());

    let first = one.printed["join_token"].as_str().unwrap();
    let mut edge = site.machine("edge", 2);
    assert_refused(&edge, &format!("join {first} --roles drone"), "allows only the roles controller,");
    assert_eq!(token_roles(&one, ""), json!(["controller"]));
    one.start_only(&["renew"]);
    wait_for_no_platform(&one, "cluster status").await;
    wait_for_no_platform(&one, "machines list").await;
    wait_for_no_platform(&one, &format!("doctor --data-dir {}", one.dir.display())).await;

    let token = one.cli("join-tokens create --roles drone");
    let joined = edge.setup(&format!("join {token}")).output().unwrap();
    let remarks = String::from_utf8_lossy(&joined.stderr);
    assert!(joined.status.success() && remarks.contains("holdfast machines set-domain"), "{remarks}");
    assert_eq!(token_roles(&one, ""), json!(["drone"]));
    assert_eq!(token_roles(&one, "--controllers 1"), json!(["controller"]));
    edge.printed = serde_json::from_slice(&joined.stdout).unwrap();
    edge.start();
    wait_slowly("a ready drone", LONG, async || {
        let status = run(&mut one.cli_command("cluster status"))?;
        if status.contains("1 of 1 ready") { Ok(()) } else { Err(status) }
    })
    .await;

    run(&mut edge.local("leave")).unwrap();
    edge.kill();
    wait_for_no_platform(&one, "cluster status").await;
    assert_eq!(token_roles(&one, ""), json!(["controller"]));
}

/// The roles of a join token that is created with these flags.
fn token_roles(machine: &Machine, flags: &str) -> Value {
    let created = machine.cli(&format!("join-tokens create --json {flags}"));
    serde_json::from_str::<Value>(&created).unwrap()["roles"].take()
}

/// Waits until a command succeeds, and names no part of the platform.
async fn wait_for_no_platform(machine: &Machine, words: &str) {
    wait_slowly(words, LONG, async || {
        let said = run(&mut machine.cli_command(words))?.to_lowercase();
        let is_named = ["drone", "proxy", "backend", "each save"].iter().any(|part| said.contains(part));
        if is_named { Err(said) } else { Ok(()) }
    })
    .await;
}
