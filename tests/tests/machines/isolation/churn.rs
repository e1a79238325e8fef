//! Many starts, while the drone and its guards are killed at random.

use super::internet::{DATABASE, Internet, SERVICE, WEB};
use super::probe::{PYTHON, Probe, ProbeBackend, tcp};
use crate::machines::site::{Machine, run};
use futures::stream::{self, StreamExt};
use holdfast_api::http::ConnectRequest;
use holdfast_api::{BackendStatus, TerminationKind};
use holdfast_client::Client;
use holdfast_tests::harness::{LONG, SHORT, lacks_root, seed, wait_slowly, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// `HOLDFAST_STARTS` sets another number.
const STARTS: usize = 10_000;
const CONCURRENT_STARTS: usize = 6;
/// The chances of each kill, at the end of each backend.
const DRONE_KILL_CHANCE: f64 = 0.02;
const GUARD_KILL_CHANCE: f64 = 0.08;
/// Sends its key's name to everyone who connects. It starts much faster than `probe.py`.
const SERVER: &str = "
import os, socket
server = socket.create_server((os.environ['HOST'], int(os.environ['PORT'])))
while True:
    with server.accept()[0] as client:
        client.send(os.environ['SESSION_BACKEND_KEY'].encode())
";
const EGRESS_LISTS: &str = "egress lists";
/// Commands that print a line for each object of a network namespace.
const LISTINGS: [(&str, &str); 5] = [
    ("links", "ip -o link | cut -d: -f2"),
    ("routes", "ip -4 route show table all; ip rule"),
    ("neighbours", "ip neigh show nud permanent"),
    (
        "rules and elements",
        r"nft list ruleset | sed -E '/^\t(chain|map) egress/,/^\t}/d' | tr , '\n' | awk NF",
    ),
    (EGRESS_LISTS, "nft list chains | sed -n /egress/p"),
];

/// The number of objects of each kind.
type Census = BTreeMap<&'static str, usize>;

#[tokio::test]
#[ignore = "takes about 25 minutes; `make test-soak` runs it"]
async fn ten_thousand_starts_with_killed_drones_and_guards_leave_nothing_behind() {
    if lacks_root() {
        return;
    }
    let starts = std::env::var("HOLDFAST_STARTS").map_or(STARTS, |count| count.parse().unwrap());
    let mut random = StdRng::seed_from_u64(seed());
    let (_internet, [mut one]) = Internet::with_machines(["one"]);
    let untouched = LISTINGS.map(|(_, script)| one.sh(script));
    one.start_cluster("").await;
    // Its guard keeps the router's namespace alive, and with it whatever leaks there.
    let survivor = ProbeBackend::start(&one, "one", "survivor", json!({})).await;
    let client = one.client();
    let template = json!({
        "executable": {"command": [PYTHON, "-Sc", SERVER]}, "pool": "one", "ready": "tcp",
        "egress": [format!("{DATABASE}:{SERVICE}")],
    });
    client.put_template("short", &template).await.unwrap();
    let mut before = settled_census(&one).await;
    // They are cached, and a restarted drone loads a list again beside those that its adopted backends use.
    before.insert(EGRESS_LISTS, CONCURRENT_STARTS + 1);

    let lives = (0..starts).map(|number| live(&client, format!("key-{number}")));
    let mut lives = stream::iter(lives).buffer_unordered(CONCURRENT_STARTS);
    let mut ports = Vec::new();
    let mut drone_kills = 0;
    let mut guard_kills = 0;
    while let Some(port) = lives.next().await {
        ports.extend(port);
        if random.random_bool(GUARD_KILL_CHANCE)
            && let Some(guard) = guards(&one, &survivor.id).choose(&mut random)
        {
            guard_kills += usize::from(kill(*guard, Signal::SIGKILL).is_ok());
        }
        if random.random_bool(DRONE_KILL_CHANCE) {
            one.restart_drone(Signal::SIGKILL);
            drone_kills += 1;
        }
    }
    let served = ports.len();
    let reused = served - BTreeSet::from_iter(ports).len();
    println!(
        "{starts} starts, {served} served, {reused} on a reused port; killed {drone_kills} drones and {guard_kills} guards"
    );
    assert!(starts - served <= guard_kills + drone_kills * CONCURRENT_STARTS, "starts failed without a kill");

    wait_slowly(&format!("no more is left than {before:?}"), LONG, async || {
        let after = census(&one)?;
        let has_grown = after.iter().any(|(kind, count)| *count > before[kind]);
        if has_grown { Err(format!("{after:?}")) } else { Ok(()) }
    })
    .await;
    println!("before: {before:?}\nafter: {:?}", census(&one));
    assert_eq!(guards(&one, &survivor.id), []);
    survivor.assert_reaches(&[tcp(WEB, SERVICE)]).await;
    let last = ProbeBackend::start(&one, "one", "last", json!({})).await;
    last.assert_blocked(&[tcp(DATABASE, SERVICE), survivor.port()], &one).await;
    one.stop("drone", Signal::SIGTERM);
    wait_slowly("the machine is as it was", LONG, async || {
        let left = LISTINGS.map(|(_, script)| one.sh(script));
        if left == untouched { Ok(()) } else { Err(left) }
    })
    .await;
}

/// Starts and terminates a backend. Returns its port if it has responded, which a kill may prevent.
async fn live(client: &Client, key: String) -> Option<u16> {
    let request: ConnectRequest =
        serde_json::from_value(json!({"key": {"name": key}, "template": "short"})).unwrap();
    let id = wait_until(&key, LONG, async || client.connect_key(&request).await).await.backend_id;
    let wait_for = async |status: BackendStatus| {
        wait_until(&format!("{key} is {status}"), LONG, async || match client.get_backend(&id).await {
            Ok(Some(info)) if info.status >= status => Ok(info),
            other => Err(other),
        })
        .await
    };
    let info = wait_for(BackendStatus::Ready).await;
    let mut name = String::new();
    if let Some(address) = info.address {
        let request = async { TcpStream::connect(address).await?.read_to_string(&mut name).await };
        let _ = timeout(SHORT, request).await;
        assert!(name.is_empty() || name == key, "{address} of {key} leads to {name}");
    }
    client.terminate(&id, TerminationKind::Hard).await.unwrap();
    let ended = wait_for(BackendStatus::Terminated).await;
    if name.is_empty() {
        println!("{key} did not respond: {:?}", ended.message);
        return None;
    }
    info.address.map(|address| address.port())
}

/// The guards on this machine, except those of one backend. A guard's standard error is in its backend's
/// directory.
fn guards(machine: &Machine, except: &str) -> Vec<Pid> {
    let backends = machine.dir.join("lib/drone/backends");
    let is_guard = |pid: &i32| {
        fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"holdfast-guard\n")
            && fs::read_link(format!("/proc/{pid}/fd/2"))
                .is_ok_and(|log| log.starts_with(&backends) && !log.starts_with(backends.join(except)))
    };
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(is_guard).map(Pid::from_raw).collect()
}

/// Counts the drone's mounts, and the objects in its own network namespace and in all that it holds open.
fn census(machine: &Machine) -> Result<Census, String> {
    let drone = PathBuf::from(format!("/proc/{}", machine.pid("drone")));
    let paths = fs::read_dir(drone.join("fd")).unwrap().flatten().map(|entry| entry.path());
    let namespaces: BTreeMap<_, _> = paths
        .chain([drone.join("ns/net")])
        .filter_map(|path| Some((fs::read_link(&path).ok()?, path)))
        .filter(|(target, _)| target.to_string_lossy().starts_with("net:"))
        .collect();
    let mounts = fs::read_to_string(drone.join("mountinfo")).unwrap();
    let mounts = mounts.matches(machine.dir.to_str().unwrap()).count();
    let mut census = Census::from([("namespaces", namespaces.len()), ("mounts", mounts)]);
    for path in namespaces.values() {
        for (kind, script) in LISTINGS {
            let mut list = machine.program("nsenter");
            list.arg(format!("--net={}", path.display())).args(["sh", "-ec", script]);
            *census.entry(kind).or_default() += run(&mut list)?.lines().count();
        }
    }
    Ok(census)
}

/// The census once the drone has prepared its spare namespaces.
async fn settled_census(machine: &Machine) -> Census {
    wait_slowly("the drone's network settles", LONG, async || {
        let first = census(machine)?;
        sleep(Duration::from_secs(1)).await;
        if census(machine)? == first { Ok(first) } else { Err(format!("{first:?}")) }
    })
    .await
}
