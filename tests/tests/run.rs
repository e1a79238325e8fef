//! `holdfast run` on real processes: whatever is killed, stopped or cut off, no two commands of a key run, and the next one
//! starts.

mod containment;
mod like_flock;
mod nested;
mod surroundings;

use crate::support::KillOnDrop;
use holdfast_tests::checker::{Checker, guard_of};
use holdfast_tests::harness::{
    Cluster, EventKind, LONG, binary, boot_ms, command, public_program, wait_slowly, wait_until,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::fs::File;
use std::io::Write;
use std::process::{ExitStatus, Stdio};

/// Short, so that the death of a holder costs a test seconds.
const LEASE: &str = "renew=500ms,soft=3s,hard=3500ms,expiry=5s";
/// Without a renewal, the command has ended by then.
const SOFT_MS: u64 = 3_000;
const EXPIRY_MS: u64 = 5_000;
/// How much later than at the expiry the next command may start on a busy machine, in milliseconds.
const LATE_MS: u64 = 3_000;

fn holdfast(cluster: &Cluster) -> std::process::Command {
    let mut holdfast = command(&public_program(&binary("holdfast")), None);
    holdfast.env("HOLDFAST_CONTROLLER", cluster.urls().join(","));
    holdfast
}

async fn cluster() -> Cluster {
    Cluster::builder().controllers(1).drones(0).start().await
}

/// A `holdfast run` that waits for a key and then runs the test's backend.
struct Run {
    /// What the backend calls itself in the journal.
    id: String,
    child: KillOnDrop,
}

impl Run {
    fn start(cluster: &Cluster, checker: &Checker, urls: &[String], key: &str, name: &str) -> Self {
        Self::with(cluster, checker, urls, key, name, &[])
    }

    fn with(
        cluster: &Cluster,
        checker: &Checker,
        urls: &[String],
        key: &str,
        name: &str,
        flags: &[&str],
    ) -> Self {
        let id = format!("{key}-{name}");
        // The cluster ends whatever writes below its directory.
        let log = File::create(cluster.dir().join(format!("run-{id}.log"))).unwrap();
        let backend = checker.backend(cluster).spawn_config(key).executable;
        let env = backend["env"].as_object().unwrap().iter();
        let env = env.map(|(name, value)| (name, value.as_str().unwrap()));
        let child = holdfast(cluster)
            .env("HOLDFAST_CONTROLLER", urls.join(","))
            .envs(env)
            .env("PORT", "0")
            .env("SESSION_BACKEND_ID", &id)
            .args(["run", "--key", key, "--wait", "--grace", "100ms"])
            .args(flags)
            .arg("--")
            .args(backend["command"].as_array().unwrap().iter().filter_map(Value::as_str))
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        Self { id, child: KillOnDrop(child.unwrap()) }
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.child.0.id().cast_signed())
    }

    fn guard(&self) -> Pid {
        Pid::from_raw(guard_of(&self.id).expect("its command has a guard").cast_signed())
    }

    /// Waits until its command runs, and answers since when, in milliseconds of `CLOCK_BOOTTIME`.
    async fn started(&self, cluster: &Cluster) -> u64 {
        cluster.journal.wait_for(&self.id, EventKind::Start, LONG).await.boot_ms
    }

    async fn ended(&mut self) -> ExitStatus {
        wait_until(&format!("{} ends", self.id), LONG, async || {
            self.child.0.try_wait().unwrap().ok_or("it runs")
        })
        .await
    }
}

/// Waits until so many requests wait for a key at a controller.
async fn waiting(cluster: &Cluster, controller: usize, count: usize) {
    let url = format!("{}/metrics", cluster.url(controller));
    let wanted = format!("{{kind=\"requests that wait for a key or a drone\"}} {count}\n");
    wait_until(&format!("{count} wait"), LONG, async || {
        let metrics = cluster.http.get(&url).await.text;
        if metrics.contains(&wanted) { Ok(()) } else { Err(metrics) }
    })
    .await;
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    RunKilled,
    RunStopped,
    GuardKilled,
    GuardStopped,
    /// `holdfast run` is stopped, so it cannot clean up after its killed guard.
    BothFail,
    /// Its connections are reset.
    CutOff,
    /// What it sends is lost without a sign.
    Silenced,
}

const FAULTS: [Fault; 7] = [
    Fault::RunKilled,
    Fault::RunStopped,
    Fault::GuardKilled,
    Fault::GuardStopped,
    Fault::BothFail,
    Fault::CutOff,
    Fault::Silenced,
];

/// Each fault has a key of its own for each containment, with one who holds it and one who waits. Every command has a child that ignores SIGTERM and
/// has left its session.
// The links need a thread of their own: reading the journal would delay the renewals that cross them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_fails_no_two_commands_of_a_key_run_and_the_next_starts() {
    let mut cluster = Cluster::builder().no_elections().drones(0).lease(LEASE).start().await;
    let checker = Checker::start(&cluster);
    let (links, silent_links) = (cluster.proxies().await, cluster.proxies().await);
    let direct = cluster.urls();
    let mut pairs = Vec::new();
    let cases =
        containment::containments().into_iter().flat_map(|method| FAULTS.map(|fault| (method, fault)));
    for (method, fault) in cases {
        let key = format!("{method}-{fault:?}").to_lowercase();
        let urls = match fault {
            Fault::CutOff => links.urls(),
            Fault::Silenced => silent_links.urls(),
            _ => direct.clone(),
        };
        // One that is cut off tries to release its key until the timeout.
        let flags = ["--containment", method, "--timeout", "3s"];
        let first = Run::with(&cluster, &checker, &urls, &key, "first", &flags);
        first.started(&cluster).await;
        pairs.push((fault, first, Run::start(&cluster, &checker, &direct, &key, "second")));
    }
    waiting(&cluster, 0, pairs.len()).await;

    let mut began = Vec::new();
    for (fault, first, _) in &pairs {
        began.push(boot_ms());
        match fault {
            Fault::RunKilled => kill(first.pid(), Signal::SIGKILL).unwrap(),
            Fault::RunStopped => kill(first.pid(), Signal::SIGSTOP).unwrap(),
            Fault::GuardKilled => kill(first.guard(), Signal::SIGKILL).unwrap(),
            Fault::GuardStopped => kill(first.guard(), Signal::SIGSTOP).unwrap(),
            Fault::BothFail => {
                kill(first.pid(), Signal::SIGSTOP).unwrap();
                kill(first.guard(), Signal::SIGKILL).unwrap();
            }
            Fault::CutOff => links.cut(),
            Fault::Silenced => silent_links.silence(),
        }
    }
    for ((fault, _, second), began) in pairs.iter().zip(began) {
        let after_ms = second.started(&cluster).await - began;
        // If `holdfast run` lives it releases the key as soon as nothing of the command is left.
        let latest_ms = if *fault == Fault::GuardKilled { SOFT_MS } else { EXPIRY_MS + LATE_MS };
        assert!(after_ms <= latest_ms, "{fault:?}: the next command started after {after_ms} ms");
        println!("{fault:?}: the next command started after {after_ms} ms");
    }

    for (fault, first, second) in &mut pairs {
        if matches!(fault, Fault::RunStopped | Fault::BothFail) {
            kill(first.pid(), Signal::SIGCONT).unwrap();
        }
        let status = first.ended().await;
        assert!(!status.success(), "{fault:?}: {status}");
        let ended = second.child.0.try_wait().unwrap();
        assert!(ended.is_none(), "{fault:?}: the key's new holder is not disturbed: {ended:?}");
    }
    println!("{}", checker.finish(&cluster));
}

#[tokio::test]
async fn the_death_of_the_leader_ends_no_command_and_no_wait() {
    let mut cluster = Cluster::builder().drones(0).lease(LEASE).start().await;
    let checker = Checker::start(&cluster);
    let mut first = Run::start(&cluster, &checker, &cluster.urls(), "k", "first");
    first.started(&cluster).await;
    let mut second = Run::start(&cluster, &checker, &cluster.urls(), "k", "second");
    waiting(&cluster, 0, 1).await;
    // The one at which the second waits leads, so that both lose their connections.
    cluster.make_leader(0).await;
    cluster.controllers[0].kill9();
    let held = cluster.key("k").await.unwrap();
    wait_slowly("the key is renewed for longer than a lease", LONG, async || {
        let now = cluster.key("k").await.expect("a renewed key does not expire");
        assert_eq!(now.token, held.token);
        if now.expires_at > held.expires_at + 2 * EXPIRY_MS { Ok(()) } else { Err(now) }
    })
    .await;
    let mut kinds = cluster.journal.kinds("k");
    kinds.dedup();
    assert_eq!(kinds, [EventKind::Start, EventKind::Alive]);

    kill(first.pid(), Signal::SIGTERM).unwrap();
    assert_eq!(first.ended().await.code(), Some(0), "its command ends by itself on SIGTERM");
    second.started(&cluster).await;
    kill(second.pid(), Signal::SIGTERM).unwrap();
    second.ended().await;
    checker.finish(&cluster);
}

#[tokio::test]
async fn a_key_that_was_lost_in_an_outage_is_released_after_it() {
    // The key does not expire during the test.
    let lease = "renew=500ms,soft=4s,hard=4500ms,expiry=10m";
    let mut cluster = Cluster::builder().drones(0).lease(lease).start().await;
    let checker = Checker::start(&cluster);
    let mut runs = Vec::new();
    for key in ["patient", "stopped"] {
        let run = Run::with(&cluster, &checker, &cluster.urls(), key, "first", &["--timeout", "3s"]);
        run.started(&cluster).await;
        runs.push(run);
    }
    cluster.controllers[..2].iter_mut().for_each(|controller| controller.kill9());
    for run in &runs {
        wait_until("the command has ended", LONG, async || {
            let log = std::fs::read_to_string(cluster.dir().join(format!("run-{}.log", run.id))).unwrap();
            if log.contains("could not be renewed in time") { Ok(()) } else { Err(log) }
        })
        .await;
    }
    kill(runs[1].pid(), Signal::SIGTERM).unwrap();
    assert!(!runs[1].ended().await.success());

    // The outage outlasts both `--timeout` and an ordinary release.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    cluster.restart_controller(0);
    assert!(!runs[0].ended().await.success());
    assert_eq!(cluster.key("patient").await, None);
}

/// Each command leaves a child that ignores SIGTERM, which must be gone before the next command starts.
#[tokio::test]
async fn many_who_wait_for_one_key_run_one_at_a_time_and_in_order() {
    const RUNS: usize = 12;
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let checker = Checker::start(&cluster);
    let mut runs = Vec::new();
    for number in 0..RUNS {
        runs.push(Run::start(&cluster, &checker, &cluster.urls(), "k", &number.to_string()));
        runs[0].started(&cluster).await;
        waiting(&cluster, 0, number).await;
    }
    for (number, run) in runs.iter_mut().enumerate() {
        run.started(&cluster).await;
        let (process, signal) =
            if number % 2 == 0 { (run.pid(), Signal::SIGTERM) } else { (run.guard(), Signal::SIGKILL) };
        kill(process, signal).unwrap();
        run.ended().await;
    }
    println!("{}", checker.finish(&cluster));
}

#[tokio::test]
async fn those_who_wait_are_served_in_order_and_the_dead_are_passed_over() {
    const WAITING: usize = 8;
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let order = cluster.dir().join("order");
    let run = |script: String| {
        let mut run = holdfast(&cluster);
        run.args(["run", "--key", "k", "--wait", "--", "sh", "-c", &script])
            .arg(&order)
            .stdin(Stdio::piped());
        run.spawn().unwrap()
    };
    let mut first = run("echo 0 >> $0; read end".to_owned());
    let written = || std::fs::read_to_string(&order).unwrap_or_default();
    wait_until("the first runs", LONG, async || if written() == "0\n" { Ok(()) } else { Err(written()) })
        .await;
    let mut others = Vec::new();
    for number in 1..=WAITING {
        others.push(run(format!("echo {number} >> $0")));
        waiting(&cluster, 0, number).await;
    }
    others[2].kill().unwrap();
    others[2].wait().unwrap();
    waiting(&cluster, 0, WAITING - 1).await;
    first.stdin.take().unwrap().write_all(b"\n").unwrap();
    let mut ended = tokio::task::spawn_blocking(move || {
        let codes = others.iter_mut().map(|other| other.wait().unwrap().code());
        (codes.collect::<Vec<_>>(), first.wait().unwrap().code())
    });
    let (codes, first) = tokio::time::timeout(LONG, &mut ended).await.unwrap().unwrap();
    assert_eq!(first, Some(0));
    assert_eq!(codes.iter().filter(|code| **code == Some(0)).count(), WAITING - 1, "{codes:?}");
    assert_eq!(written(), "0\n1\n2\n4\n5\n6\n7\n8\n");
}

#[tokio::test]
async fn a_command_has_the_streams_the_key_and_the_exit_code_of_its_own() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let run = |script: &str| {
        let mut run = holdfast(&cluster);
        run.args(["run", "--key", "k", "--namespace", "n", "--", "sh", "-c", script]);
        run.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        run
    };
    let mut tokens = Vec::new();
    for (end, code) in [("exit 7", 7), ("kill -9 $$", 137), ("kill -34 $$", 162), ("exit 0", 0)] {
        let script =
            format!("cat; echo $SESSION_BACKEND_KEY; echo $SESSION_BACKEND_FENCING_TOKEN >&2; {end}");
        let mut child = run(&script).spawn().unwrap();
        child.stdin.take().unwrap().write_all(b"in\n").unwrap();
        let output = tokio::task::spawn_blocking(|| child.wait_with_output()).await.unwrap().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "in\nk\n");
        // The key is free at once: the lease is longer than this test.
        tokens.push(String::from_utf8_lossy(&output.stderr).trim().parse::<u64>().unwrap());
    }
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");

    let mut holder = run("echo up; read end").spawn().unwrap();
    cluster_key(&cluster).await;
    let refused = run("true").output().unwrap();
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("KeyHeld"), "{refused:?}");
    drop(holder.stdin.take());
    assert_eq!(holder.wait().unwrap().code(), Some(1), "`read` fails at the end of its input");

    let missing = holdfast(&cluster).args(["run", "--key", "k", "--", "/no/such/program"]).output().unwrap();
    assert_eq!(missing.status.code(), Some(127), "{missing:?}");
    let said = String::from_utf8_lossy(&missing.stderr);
    assert!(said.contains("not started: /no/such/program: No such file or directory"), "{said}");

    let code = |run: &mut std::process::Command| run.output().unwrap().status.code();
    assert_eq!(code(holdfast(&cluster).args(["run", "--key", "k"])), Some(2), "no command");
    let nowhere = ["--controller", "http://127.0.0.1:1", "run", "--key", "k", "--", "true"];
    assert_eq!(code(holdfast(&cluster).args(nowhere)), Some(3), "no controller");
}

/// Waits until the key of the namespace `n` is held.
async fn cluster_key(cluster: &Cluster) {
    let client = cluster.client();
    wait_until("the key is held", LONG, async || client.get_key("k", "n").await).await;
}
