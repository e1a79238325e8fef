//! A new cluster with the default election timeout and one backend, under one [`LastingFault`].
//!
//! A client on each member's host keeps writing through that member. No fault lies between the two, so a write measures the
//! cluster alone. Faults of packet size and bandwidth get [`Traffic`] that is large enough to show them.

use super::fleet::{Held, Hosts};
use super::host::CLUSTER;
use super::lasting::{LastingFault, Traffic};
use super::names::NameServer;
use super::throttle::Throttle;
use crate::checker::processes_of;
use crate::harness::{HostClient, LONG, wait_slowly};
use crate::power::{Shim, clean_tmpfs_dir};
use futures::future::join_all;
use holdfast_api::http::LeaderChanges;
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

/// A backend ends within a short fault if it is not renewed. The drone's heartbeats, which are writes too, are a second apart.
const LEASE: &str = "renew=6s,soft=12s,hard=14s,expiry=18s";
/// The key of the backend.
const KEY: &str = "k";
/// Time between two writes through one member, whether or not the first was answered.
const WRITE_EVERY: Duration = Duration::from_millis(100);
/// The clients rest at the end of each cycle. Steady writes would stand in for Raft's heartbeats, and hide that these fail.
const CYCLE_MS: u128 = 6_000;
/// The length of that rest.
const REST_MS: u128 = 1_800;
/// A write that takes longer does not count as acknowledged.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// The MTU of jumbo frames.
const JUMBO_BYTES: u32 = 9_000;
/// Padding of a large write. Its entry holds that twice, and so fills a jumbo frame.
const LARGE_WRITE_BYTES: usize = 6 << 10;
/// Padding of a large spawn, which takes 4 s at 512 kbit/s.
const LARGE_SPAWN_BYTES: usize = 240 << 10;
/// Time between two large spawns.
const SPAWN_EVERY: Duration = Duration::from_secs(5);
/// Longest value of a variable that pads an executable. Linux allows 128 KiB.
const VARIABLE_BYTES_MAX: usize = 100 << 10;
/// Duration of each sync on a slow disk.
const SLOW_SYNC_MS: u64 = 1_500;
/// Duration of the followers' syncs while the joint membership is replicated, so that the fault begins before it is committed.
const JOINT_SYNC_MS: u64 = 400;
/// Time for that entry to reach the followers.
const JOINT_SENT_WITHIN: Duration = Duration::from_millis(100);
/// What a leader logs when it begins a change of the membership, or completes its predecessor's.
const CHANGES_MEMBERSHIP: &str = "changing the membership";

/// When each acknowledged write was sent, and when it was acknowledged, in the order of the latter.
type Writes = Arc<Mutex<Vec<(Instant, Instant)>>>;

/// A cluster under a lasting fault, which ends only when this is dropped.
#[derive(Debug)]
pub struct Trial {
    /// Declared first, so that it is dropped before the process that it signals.
    _throttle: Option<Throttle>,
    _writers: JoinSet<()>,
    /// The members and one drone.
    pub hosts: Hosts,
    /// The members' hosts. The first led when the fault began.
    pub members: Vec<usize>,
    /// When the fault began.
    pub began: Instant,
    /// The term at that moment.
    term: u64,
    held: Held,
    writes: Writes,
    /// In memory: other users of this machine's disk must not add a fault.
    _disks: TempDir,
    _names: Option<NameServer>,
}

impl Trial {
    /// Forms a cluster, starts the backend, and begins the fault.
    pub async fn begin(fault: LastingFault, voters: usize) -> Self {
        let disks = clean_tmpfs_dir("trial-");
        let mut hosts = Hosts::make(voters, 1);
        hosts.lease = LEASE;
        let has_names =
            matches!(fault, LastingFault::SlowNames | LastingFault::SilentNames | LastingFault::StaleNames);
        let mut names = has_names.then(|| NameServer::start(&mut hosts));
        let mut shims = Vec::new();
        for host in &mut hosts.members {
            let data_dir = disks.path().join(&host.process.label);
            let shim = Shim::new(&data_dir, &data_dir.with_extension("faults"));
            host.set_data_dir(&data_dir);
            host.process.unset_flag("--election-timeout");
            shim.env().iter().for_each(|(name, value)| host.process.set_env(name, value));
            shims.push(shim);
        }
        if fault == LastingFault::ToLeaderJumbo {
            hosts.net.set_mtu(JUMBO_BYTES);
        }
        hosts.form(voters).await;
        let held = hosts.connect(0, KEY, 0).await;
        let mut members: Vec<usize> = (0..voters).collect();
        let leader = hosts.leader_of(&members).await;
        members.rotate_left(leader);
        let term = hosts.members[leader].local_view().await.expect("the leader's view").term;

        let (last, mut throttle) = (members[voters - 1], None);
        match fault {
            LastingFault::MinorityLeader => hosts.members[last].process.kill9(),
            LastingFault::SlowDisk => shims[leader].delay_syncs_ms(SLOW_SYNC_MS),
            LastingFault::StarvedLeader => {
                throttle = hosts.members[leader].process.pid().map(Throttle::start)
            }
            LastingFault::Joint => {
                members[1..].iter().for_each(|at| shims[*at].delay_syncs_ms(JOINT_SYNC_MS));
                let (host, client) = (&hosts.members[leader], hosts.members[leader].client());
                let (url, logged) =
                    (format!("{}/ctrl/cluster/members/{}", host.url(), last + 1), host.process.log().len());
                tokio::spawn(async move { client.send(Method::DELETE, &url, None).await });
                host.process.wait_log(logged, CHANGES_MEMBERSHIP, LONG).await;
                sleep(JOINT_SENT_WITHIN).await;
            }
            _ => {}
        }
        if let Some(names) = &mut names {
            match fault {
                LastingFault::SlowNames => names.slow_down(Duration::from_secs(5)),
                LastingFault::SilentNames => names.fall_silent(),
                // One at a time, so that the trial does not measure how long a majority takes to start.
                _ => {
                    for follower in &members[1..] {
                        names.move_members(&mut hosts, &[*follower]);
                        hosts.wait_ready(&[*follower]).await;
                    }
                }
            }
            hosts.members[leader].process.kill9();
        }
        hosts.net.set_lines(fault.lines(&members, hosts.drones[0].at));
        let began = Instant::now();
        if fault == LastingFault::Joint {
            shims.iter().for_each(Shim::heal);
        }

        let (writes, mut writers) = (Writes::default(), JoinSet::new());
        let is_large = fault.traffic() == Traffic::LargeWrites;
        for host in members[usize::from(is_large)..].iter().map(|at| &hosts.members[*at]) {
            writers.spawn(keep_writing(host.client(), host.url(), is_large, Arc::clone(&writes)));
        }
        if fault.traffic() == Traffic::LargeSpawns {
            writers.spawn(keep_spawning(hosts.members[last].client(), hosts.members[last].url()));
        }
        Self {
            _throttle: throttle,
            _writers: writers,
            hosts,
            members,
            began,
            term,
            held,
            writes,
            _disks: disks,
            _names: names,
        }
    }

    /// When the writes that were sent since that moment were acknowledged, counted from it, in order.
    pub fn acknowledged_since(&self, since: Instant) -> Vec<Duration> {
        let writes = self.writes.lock().expect("no panic");
        writes
            .iter()
            .filter(|(sent, _)| *sent >= since)
            .map(|(_, acknowledged)| *acknowledged - since)
            .collect()
    }

    /// The terms since the fault began in which any running member has seen a leader, each with that leader's host.
    pub async fn leader_changes(&self) -> BTreeSet<(u64, usize)> {
        let running = self.hosts.members.iter().filter(|host| host.process.pid().is_some());
        let answers = join_all(running.map(|host| host.get("/ctrl/cluster/leaders"))).await;
        // A removed member no longer answers.
        let answers: Vec<_> =
            answers.into_iter().flatten().filter(|answer| answer.status.is_success()).collect();
        assert!(answers.len() > self.members.len() / 2, "too few members list their leaders: {answers:?}");
        let changes = answers.iter().flat_map(|answer| answer.read::<LeaderChanges>().changes);
        let host_of = |id: u64| usize::try_from(id - 1).expect("a member id");
        changes
            .filter(|change| change.term > self.term)
            .map(|change| (change.term, host_of(change.leader)))
            .collect()
    }

    /// Whether the backend still runs.
    pub fn backend_runs(&self) -> bool {
        !processes_of(&self.held.backend).is_empty()
    }

    /// Whether a member other than the first leader has changed the membership, as it does when it inherits a joint one.
    pub fn has_inherited_joint(&self) -> bool {
        self.members[1..].iter().any(|at| self.hosts.members[*at].process.log().contains(CHANGES_MEMBERSHIP))
    }

    /// Waits until the backend's key is renewed, as a running member far from the first leader sees it. Panics if the backend
    /// ends.
    pub async fn wait_renewal(&self) {
        let mut hosts = self.members.iter().rev().map(|at| &self.hosts.members[*at]);
        let host = hosts.find(|host| host.process.pid().is_some()).expect("a running member");
        let mut expiries = BTreeSet::new();
        wait_slowly("the key is renewed", LONG, async || {
            assert!(self.backend_runs(), "the backend has ended");
            let answer = host.get(&format!("/ctrl/key?name={KEY}")).await?;
            expiries.extend(answer.json()["expires_at"].as_u64());
            if expiries.len() > 1 { Ok(()) } else { Err(format!("{answer:?}")) }
        })
        .await;
    }
}

/// A `spawn_config` for a short command, padded with so many bytes of environment.
pub fn padded_spawn_config(bytes: usize) -> Value {
    let values =
        (0..bytes).step_by(VARIABLE_BYTES_MAX).map(|at| "x".repeat(VARIABLE_BYTES_MAX.min(bytes - at)));
    let env: BTreeMap<_, _> = values.enumerate().map(|(n, value)| (format!("PADDING_{n}"), value)).collect();
    json!({"cluster": CLUSTER, "executable": {"command": ["sleep", "1"], "env": env}, "ready": "none"})
}

/// Starts backends with large spawns until it is aborted.
async fn keep_spawning(client: HostClient, controller: String) {
    let (url, mut ticks) = (format!("{controller}/ctrl/connect"), interval(SPAWN_EVERY));
    loop {
        ticks.tick().await;
        // The trial judges what becomes of the first backend, not of these.
        let _ = client.post(&url, json!({"spawn_config": padded_spawn_config(LARGE_SPAWN_BYTES)})).await;
    }
}

/// Writes through one controller until it is aborted. The command is an entry in the log that changes nothing, or stores the same
/// template again.
async fn keep_writing(client: HostClient, controller: String, is_large: bool, writes: Writes) {
    let (method, path, body) = match is_large {
        true => (Method::PUT, "templates/large", padded_spawn_config(LARGE_WRITE_BYTES)),
        false => (Method::POST, "key/allow-renewal", json!({"name": KEY, "namespace": ""})),
    };
    let url = format!("{controller}/ctrl/{path}");
    let began = Instant::now();
    let (mut ticks, mut in_flight) = (interval(WRITE_EVERY), JoinSet::new());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        if (ticks.tick().await - began).as_millis() % CYCLE_MS >= CYCLE_MS - REST_MS {
            continue;
        }
        while in_flight.try_join_next().is_some() {}
        let (client, url, writes) = (client.clone(), url.clone(), Arc::clone(&writes));
        let (method, body) = (method.clone(), body.clone());
        in_flight.spawn(async move {
            let sent = Instant::now();
            let answer = timeout(WRITE_TIMEOUT, client.send(method, &url, Some(body))).await;
            if matches!(answer, Ok(Ok(answer)) if answer.status.is_success()) {
                let mut writes = writes.lock().expect("no panic");
                writes.push((sent, Instant::now()));
            }
        });
    }
}
