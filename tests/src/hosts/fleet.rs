//! A cluster on hosts of its own.

use super::forming::{find_leader, form_cluster, init_cluster, make_hosts};
use super::host::{CLUSTER, Host, Said};
use super::net::Network;
use crate::checker::{Checker, Resource};
use crate::harness::{Answer, LONG, binary, target_tmp, wait_until};
use futures::future::join_all;
use holdfast_api::http::{Checksum, ConnectResponse, KeyInfo};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::timeout;

/// Lease of a test: a key expires within seconds, and a busy machine still renews and kills in time.
const LEASE: &str = "renew=1s,soft=2500ms,hard=3500ms,expiry=5s";
/// Lease of a calm test: keys are renewed and do not expire, however busy the machine is.
const CALM_LEASE: &str = "renew=1s,soft=15s,hard=17s,expiry=20s";
/// Election time-out of a calm test: no one stands within 1.6 times as long.
const CALM_ELECTION_TIMEOUT: &str = "2s";
/// What a controller serves comes long before this, in which one that has no majority may still look for a leader.
const REFUSED_WITHIN: Duration = Duration::from_secs(2);
/// How many entries are proposed at once to come to the next index at which checksums are kept.
const ENTRIES_AT_ONCE: usize = 16;

/// A held key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The backend.
    pub backend: String,
    /// Its token.
    pub token: u64,
    /// Its drone.
    pub drone: String,
}

/// Controllers `0..n` and, after them in the network, drones, each on a host of its own.
#[derive(Debug)]
pub struct Hosts {
    /// The hosts of controllers. A founding member's id is its index here plus one.
    pub members: Vec<Host>,
    /// The hosts of drones: `dr-0`, `dr-1`, …
    pub drones: Vec<Host>,
    /// The lines between them.
    pub net: Network,
    /// The judge of exclusion. Its polling tasks are in the order of `members`.
    pub checker: Checker,
    /// The lease with which the cluster is formed.
    pub lease: &'static str,
    dir: TempDir,
}

impl Hosts {
    /// Makes the hosts. Nothing runs on them yet.
    pub fn make(members: usize, drones: usize) -> Self {
        binary("test-backend");
        let net = Network::make(members + drones);
        let dir = tempfile::Builder::new().prefix("hosts-").tempdir_in(target_tmp()).expect("a directory");
        let (controllers, drones) = make_hosts(&net, members, drones, dir.path());
        let mut checker = Checker::new(&dir.path().join("journal"), Resource::on(net.listener()));
        controllers.iter().for_each(|host| host.poll_for(&mut checker));
        Self { members: controllers, drones, net, checker, lease: LEASE, dir }
    }

    /// Makes the hosts, starts everything, and forms a cluster of all controllers.
    pub async fn formed(members: usize, drones: usize) -> Self {
        let mut hosts = Self::make(members, drones);
        hosts.form(members).await;
        hosts
    }

    /// As [`Self::formed`], with `spares` hosts of controllers on which nothing runs yet. However busy the machine is, no key
    /// expires and no controller is elected by time-out.
    pub async fn calm(members: usize, spares: usize, drones: usize) -> Self {
        let mut hosts = Self::make(members + spares, drones);
        hosts.lease = CALM_LEASE;
        for host in &mut hosts.members {
            host.process.set_flag("--election-timeout", CALM_ELECTION_TIMEOUT);
        }
        hosts.form(members).await;
        hosts
    }

    /// Starts the first `members` controllers, forms a cluster of them, and starts the drones.
    pub async fn form(&mut self, members: usize) {
        form_cluster(&mut self.members[..members], &mut self.drones, &["--lease", self.lease]).await;
    }

    /// This test's directory.
    pub fn dir(&self) -> PathBuf {
        self.dir.path().to_owned()
    }

    /// Starts controllers.
    pub fn start(&mut self, at: &[usize]) {
        at.iter().for_each(|at| self.members[*at].process.start());
    }

    /// Peer addresses, separated by commas.
    pub fn peer_addrs(&self, members: &[usize]) -> String {
        let addrs: Vec<String> = members.iter().map(|at| self.members[*at].peer_addr()).collect();
        addrs.join(",")
    }

    /// `holdfast cluster init` at one controller, once it answers.
    pub async fn init(&self, at: usize, members: &[usize]) -> Said {
        for member in members.iter().chain([&at]) {
            self.wait_answers(*member).await;
        }
        self.init_now(at, members).await
    }

    /// `holdfast cluster init` at one controller.
    pub async fn init_now(&self, at: usize, members: &[usize]) -> Said {
        init_cluster(&self.members[at], &self.peer_addrs(members), &["--lease", self.lease]).await
    }

    /// Waits until a controller answers anything at all, on its own host.
    pub async fn wait_answers(&self, at: usize) {
        self.members[at].wait_answers().await;
    }

    /// Waits until all of these serve linearizable reads.
    pub async fn wait_ready(&self, members: &[usize]) {
        join_all(members.iter().map(|at| self.members[*at].wait_ready())).await;
    }

    /// Waits until a controller sees that a drone can be scheduled to.
    pub async fn wait_drone(&self, at: usize, drone: usize) {
        self.members[at].wait_drone(&format!("dr-{drone}")).await;
    }

    /// Waits until one of these leads by its own linearizable read, and gives it.
    pub async fn leader_of(&self, members: &[usize]) -> usize {
        find_leader(members.iter().map(|at| &self.members[*at])).await
    }

    /// Cuts the lines between two groups of hosts, by their place in the network; lines within a group stay.
    pub fn cut(&mut self, one: &[usize], other: &[usize]) {
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
            self.net.set_line(a, b, false);
        }
    }

    /// Joins the lines between two groups of hosts.
    pub fn join(&mut self, one: &[usize], other: &[usize]) {
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
            self.net.set_line(a, b, true);
        }
    }

    /// `kill -9`, and everything on its disk is lost.
    pub fn lose_disk(&mut self, at: usize) {
        self.members[at].process.kill9();
        self.members[at].wipe();
    }

    fn connect_body(&self, key: &str, wait_ms: u64) -> Value {
        let path = |name: &str| self.dir().join(name).display().to_string();
        let env = json!({
            "JOURNAL": path("journal"), "LOCKDIR": path("locks"), "LOCK_NAME": key,
            "RESOURCE": self.checker.resource.addr().to_string(), "ALIVE_EVERY_MS": "50", "SITTERS": "1",
        });
        json!({
            "key": {"name": key},
            "spawn_config": {"cluster": CLUSTER, "executable": {"command": [binary("test-backend")], "env": env}},
            "wait_ms": wait_ms,
        })
    }

    /// One connect at a controller, from its own host; `Err` if no answer came.
    pub async fn connect_once(&self, at: usize, key: &str) -> Result<Answer, String> {
        self.members[at].post("/ctrl/connect", self.connect_body(key, 500)).await
    }

    /// Connects at a controller until the key has a backend of a token above `above` that was seen to run.
    pub async fn connect(&self, at: usize, key: &str, above: u64) -> Held {
        let held = wait_until(&format!("{key} is held through {at}"), LONG, async || {
            let answer = self.members[at].post("/ctrl/connect", self.connect_body(key, 2_000)).await?;
            let answer: ConnectResponse = answer.success()?;
            let (backend, token) = (answer.backend_id, answer.fencing_token);
            match self.checker.processes.life(&backend) {
                Some(_) if token > above => {
                    Ok(Held { backend, token, drone: answer.drone.unwrap_or_default() })
                }
                seen => Err(format!("{backend} with {token}: {seen:?}")),
            }
        })
        .await;
        self.checker.assert_clean();
        held
    }

    /// A key, by a controller's linearizable read.
    pub async fn key(&self, at: usize, key: &str) -> Option<KeyInfo> {
        let answer = self.members[at].get(&format!("/ctrl/key?name={key}")).await.expect("an answer");
        if answer.status.as_u16() == 404 { None } else { Some(answer.ok()) }
    }

    /// Panics if a controller serves anything that needs a majority: reads, acquisitions, readiness. It is asked by clients
    /// on its own host, and may answer nothing. A connect's outcome may be unknown, but it must not have started anything.
    pub async fn assert_serves_nothing(&self, at: usize, key: &str) {
        let host = &self.members[at];
        let (ready, read, connect) = tokio::join!(
            timeout(REFUSED_WITHIN, host.get("/ctrl/ready")),
            timeout(REFUSED_WITHIN, host.get("/ctrl/keys")),
            timeout(REFUSED_WITHIN, self.connect_once(at, key)),
        );
        for answer in [ready, read, connect].into_iter().flatten().flatten() {
            assert!(
                matches!(answer.status.as_u16(), 503 | 504),
                "{} answered {answer:?}",
                host.process.label
            );
        }
        self.checker.assert_clean();
    }

    /// Removes the member whose disk was lost and adds what runs at its address now, by the command line at `at`. Gives the
    /// new id.
    pub async fn replace(&self, at: usize, id: u64, host: usize) -> u64 {
        self.remove(at, id).await;
        self.add(at, host).await
    }

    /// `holdfast cluster remove` at `at`, once the last change of the membership has ended and enough of the others have
    /// answered a heartbeat.
    pub async fn remove(&self, at: usize, id: u64) {
        let id = id.to_string();
        wait_until(&format!("member {id} is removed"), LONG, async || {
            let said = self.members[at].cli(&["cluster", "remove", &id]).await;
            let is_transient =
                ["ChangeInProgress", "ChangeUnsafe"].iter().any(|kind| said.err.contains(kind));
            assert!(said.code == 0 || is_transient, "{said:?}");
            if said.code == 0 { Ok(()) } else { Err(said) }
        })
        .await;
    }

    /// `holdfast cluster add --wait` at `at` of the process that waits at a host; gives the id.
    pub async fn add(&self, at: usize, host: usize) -> u64 {
        let addr = self.members[host].peer_addr();
        let said = wait_until(&format!("{addr} is added"), LONG, async || {
            // The last change may not have ended yet.
            let said = self.members[at].cli(&["--json", "cluster", "add", &addr, "--wait"]).await;
            if said.code == 0 { Ok(said) } else { Err(said) }
        })
        .await;
        let added: Value = serde_json::from_str(&said.out).expect("JSON");
        assert_eq!(added["role"], "voter", "{said:?}");
        added["id"].as_u64().expect("an id")
    }

    /// Waits until all of these have applied the same entries, with the same checksum at one index after the call.
    pub async fn assert_agree(&self, members: &[usize]) {
        let leader = &self.members[self.leader_of(members).await];
        let from = leader.local_view().await.expect("a view").checksum.index;
        wait_until(&format!("checksums of {members:?} agree"), LONG, async || {
            let body = json!({"name": "no such key", "namespace": ""});
            join_all((0..ENTRIES_AT_ONCE).map(|_| leader.post("/ctrl/key/allow-renewal", body.clone())))
                .await;
            let views = join_all(members.iter().map(|at| self.members[*at].local_view())).await;
            let sums: Vec<Checksum> = views
                .into_iter()
                .map(|view| view.map(|view| view.checksum))
                .collect::<Result<_, String>>()?;
            let Some(first) = sums.first() else { return Err("no members".to_owned()) };
            if first.index <= from || sums.iter().any(|sum| sum.index != first.index) {
                return Err(format!("{sums:?}"));
            }
            assert!(sums.iter().all(|sum| sum == first), "replicas differ: {sums:?}");
            Ok(())
        })
        .await;
    }

    /// The end of every schedule: all of these agree, and nothing was ever wrong.
    pub async fn finish(&self, members: &[usize]) {
        self.assert_agree(members).await;
        self.checker.assert_watched_and_clean();
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in self.members.iter().chain(&self.drones) {
                eprint!("{}", host.process.log_tail());
            }
            eprintln!("seen of backends: {:?}", self.checker.processes.lives());
        }
        // The network goes first: it ends backends and their guards, which write below the directory.
        self.members.iter_mut().chain(&mut self.drones).for_each(|host| host.process.kill9());
    }
}
