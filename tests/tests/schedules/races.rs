//! What happens at the same time: changes of the leader, releases and acquisitions, everything at once.

use super::support::{ADDRESS, SOON, connect, request};
use holdfast_api::drone::{Action, MessageFromDrone, MessageToDrone, RenewKeyRequest};
use holdfast_api::http::{ClusterInfo, ConnectResponse, KeyPage};
use holdfast_api::{ApiErrorKind, BackendState};
use holdfast_tests::harness::{Cluster, LONG, SHORT, seed, wait_until};
use holdfast_tests::load::drones;
use holdfast_tests::sim_drone::{Identity, LocalClock, SimDrone, SimError};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Cluster time and the keys' tokens and expiries, as one linearizable look after the other sees them.
#[derive(Default)]
struct ReadHistory {
    /// First look: cluster time and when it was asked for.
    first: Option<(u64, Instant)>,
    /// Term and cluster time of the last look.
    last: (u64, u64),
    looks: u32,
    keys: BTreeMap<String, (u64, u64)>,
}

impl ReadHistory {
    /// Invariant 3 of the design, and that a token's expiry only moves ahead.
    fn look(&mut self, asked: Instant, info: &ClusterInfo, page: KeyPage) {
        let now_ms = info.cluster_time;
        // The time that a leader's clock showed beyond its last entry is forgotten with its term; leases get longer by it.
        let last = std::mem::replace(&mut self.last, (info.term, now_ms));
        assert!((info.term, now_ms) >= last, "cluster time went back from {last:?} to {now_ms} in one term");
        let (first_ms, first_at) = *self.first.get_or_insert((now_ms, asked));
        let elapsed_ms = first_at.elapsed().as_millis() as u64;
        let limit_ms = elapsed_ms * 105 / 100 + 5;
        // It may stand below the first look: see above.
        let ran_ms = now_ms.saturating_sub(first_ms);
        assert!(ran_ms <= limit_ms, "cluster time ran {ran_ms} ms in {elapsed_ms} ms");
        for key in page.keys {
            let new = (key.token, key.expires_at);
            if let Some(old) = self.keys.insert(key.name.clone(), new) {
                // Ordered by token first: of one token the expiry, of different ones the token.
                assert!(new >= old, "{key:?} went back from {old:?}");
            }
        }
        self.looks += 1;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_appended_in_a_later_term_makes_no_key_expire_early() {
    const EXPIRY_MS: u64 = 12_000;
    /// Clients that connect to new keys while the leader is stopped.
    const IN_FLIGHT: usize = 16;
    let cluster = Cluster::builder().drones(0).lease("renew=1s,soft=8s,hard=10s,expiry=12s").start().await;
    let old = cluster.leader().await;
    let url = cluster.url(old);
    // Drones that keep their keys through it all stay away from the leader that is stopped.
    let others: Vec<String> = (0..3).filter(|at| *at != old).map(|at| cluster.url(at)).collect();
    let keepers = drones(&cluster.name, 2, &others);
    let mut kept: HashMap<String, ConnectResponse> = HashMap::new();
    for at in 0..6 {
        let key = format!("kept-{at}");
        kept.insert(key.clone(), connect(&cluster, &key).await);
    }
    // One that has its session with that leader, in a pool of its own so that it gets this key alone.
    let clock = LocalClock::reading(40_000);
    let mut identity = Identity::new(&cluster.name, "dr-old", "a");
    identity.pool = "old".to_owned();
    let mut with_old = SimDrone::connect(&url, &identity).await.unwrap();
    with_old.start_heartbeats(clock, Duration::from_millis(100));
    let mut asked = request(&cluster, "renewed");
    asked.spawn_config.as_mut().unwrap().pool = "old".to_owned();
    let client = cluster.client();
    let renewed = client.connect_key(&asked).await.unwrap();
    let spawn = with_old.next_spawn(SOON).await.unwrap();
    super::support::start_backend(&mut with_old, &spawn).await;

    let seen = Arc::new(Mutex::new(ReadHistory::default()));
    let done = Arc::new(AtomicBool::new(false));
    let watcher = {
        let client = client.clone();
        let seen = Arc::clone(&seen);
        let done = Arc::clone(&done);
        tokio::spawn(async move {
            while !done.load(Ordering::Relaxed) {
                let asked = Instant::now();
                let filter = holdfast_client::KeyFilter::default();
                let page = client.list_keys_page(&filter, None).await;
                let info = client.get_cluster().await;
                if let (Ok(page), Ok(info)) = (page, info) {
                    seen.lock().look(asked, &info, page);
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
    };

    let mut acknowledged = BTreeMap::new();
    let own = [(renewed.backend_id.clone(), renewed.fencing_token)];
    // In flight at the leader that is stopped: acquisitions at all stages of their way, and a renewal.
    let stopped = Arc::new(AtomicBool::new(false));
    let answered = Arc::new(AtomicUsize::new(0));
    let connects = (0..IN_FLIGHT).map(|client| {
        let http = cluster.http.clone();
        let url = url.clone();
        let name = cluster.name.clone();
        let stopped = Arc::clone(&stopped);
        let answered = Arc::clone(&answered);
        tokio::spawn(async move {
            let mut answers = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                let key = format!("flight-{client}-{}", answers.len());
                let answer = http.connect(&url, &holdfast_tests::load::request(&name, &key)).await;
                answered.fetch_add(1, Ordering::Relaxed);
                answers.push((key, answer));
            }
            answers
        })
    });
    let connects: Vec<_> = connects.collect();
    wait_until("the clients are at work", LONG, async || {
        let answered = answered.load(Ordering::Relaxed);
        if answered >= IN_FLIGHT { Ok(()) } else { Err(answered) }
    })
    .await;
    let asked_at_ms = clock.now_ms();
    with_old.send_renewals(&own, asked_at_ms).await.unwrap();
    cluster.controllers[old].signal(Signal::SIGSTOP);
    cluster.leader_other_than(old).await;
    // Only now, so that each client has a connect in flight: the leader may have answered all in one batch before it stopped.
    stopped.store(true, Ordering::Relaxed);
    cluster.controllers[old].signal(Signal::SIGCONT);
    match with_old.renewals_answered(SOON).await {
        Ok(answer) => {
            let deadlines = answer.keys[0].deadlines.expect("renewed, then or now");
            assert_eq!(deadlines.renew_at, asked_at_ms + 1_000, "counted from the request");
        }
        // Sent elsewhere by a controller that leads no more.
        Err(SimError::Closed { .. }) => {}
        Err(other) => panic!("the renewal in flight: {other}"),
    }

    cluster.make_leader(old).await;
    for connect in connects {
        for (key, answer) in connect.await.unwrap() {
            if answer.status.is_success() {
                acknowledged.insert(key, answer.ok::<ConnectResponse>());
                continue;
            }
            let kind = answer.read::<holdfast_api::ApiError>().kind;
            // It may have seen no drone when it was asked; anything else must be a word about the leader.
            let expected =
                [ApiErrorKind::OutcomeUnknown, ApiErrorKind::NoLeader, ApiErrorKind::NoDroneAvailable];
            assert!(expected.contains(&kind), "{answer:?}");
        }
    }
    drop(with_old);
    with_old = SimDrone::connect_any(std::slice::from_ref(&url), &identity, LONG).await.unwrap();
    let again = with_old.renew_many(&own, clock.now_ms(), SOON).await.unwrap();
    assert!(again.keys[0].deadlines.is_some(), "{again:?}");
    // Longer than a lease in the new term: what would expire early has expired.
    let from_ms = cluster.info().await.cluster_time;
    wait_until("a lease has passed in the new term", LONG, async || {
        with_old.renew_many(&own, clock.now_ms(), SOON).await.unwrap();
        tokio::time::sleep(Duration::from_millis(700)).await;
        let passed_ms = cluster.info().await.cluster_time.saturating_sub(from_ms);
        // Too few looks would show nothing.
        let looks = seen.lock().looks;
        if passed_ms > EXPIRY_MS && looks > 50 { Ok(()) } else { Err((passed_ms, looks)) }
    })
    .await;
    done.store(true, Ordering::Relaxed);
    watcher.await.unwrap();

    kept.insert("renewed".to_owned(), renewed);
    kept.extend(acknowledged);
    for (key, answer) in &kept {
        let held = cluster.key(key).await.unwrap_or_else(|| panic!("{key} was lost: {answer:?}"));
        assert_eq!((held.token, &held.backend), (answer.fencing_token, &answer.backend_id), "{key}");
    }
    drop(keepers);
}

/// What is known of the holders of one key, by token.
#[derive(Default)]
struct Holders {
    /// Spawned here and not yet reported terminated.
    live: Option<u64>,
    spawned: Vec<u64>,
    /// Renewals that raced the report of the end, and were refused.
    racing_refused: u32,
    /// Renewals asked for after the end was acknowledged; all must be refused.
    late_refused: u32,
    problems: Vec<String>,
}

/// A drone that ends each backend soon and then says everything late and twice.
async fn restless(mut sim: SimDrone, clock: LocalClock, holders: Arc<Mutex<Holders>>) -> SimError {
    let mut known: BTreeSet<String> = BTreeSet::new();
    // Reports of ends, until they are acknowledged.
    let mut ends: HashMap<i64, (String, u64)> = HashMap::new();
    loop {
        let message = match sim.recv(Duration::from_secs(60)).await {
            Ok(message) => message,
            Err(end) => return end,
        };
        match message {
            MessageToDrone::Action(action) => {
                if let Err(end) = sim.ack(&action.action_id).await {
                    return end;
                }
                let (backend, Action::Spawn { key, .. }) = (action.backend_id, action.action) else {
                    continue;
                };
                if !known.insert(backend.clone()) {
                    continue;
                }
                {
                    let mut holders = holders.lock();
                    if let Some(live) = holders.live.replace(key.token) {
                        holders.problems.push(format!("token {} beside the live {live}", key.token));
                    }
                    if holders.spawned.last().is_some_and(|last| *last >= key.token) {
                        let problem = format!("token {} after {:?}", key.token, holders.spawned.last());
                        holders.problems.push(problem);
                    }
                    holders.spawned.push(key.token);
                }
                let token = Some(key.token);
                let pause_ms = rand::rng().random_range(0..15);
                let ready = BackendState::Ready { address: ADDRESS };
                let said = async {
                    sim.report(&backend, token, ready.clone()).await?;
                    tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                    // From here on the controllers may give the key away.
                    holders.lock().live = None;
                    let end = sim.report(&backend, token, super::support::exited()).await?;
                    ends.insert(end, (backend.clone(), key.token));
                    // Late and twice: none of it may touch the next holder.
                    sim.report(&backend, token, super::support::exited()).await?;
                    sim.report(&backend, token, ready).await?;
                    sim.send_renewals(&[(backend.clone(), key.token)], clock.now_ms()).await
                };
                if let Err(end) = said.await {
                    return end;
                }
            }
            MessageToDrone::RenewKeysResponse(answer) => {
                let mut holders = holders.lock();
                for key in answer.keys {
                    // It may overtake the report, which stands in another entry; then the backend still held its key.
                    if key.refused.is_some() {
                        holders.racing_refused += 1;
                    }
                }
            }
            MessageToDrone::AckEvent { event_id } => {
                // Now the key is surely no longer its.
                let Some((backend, token)) = ends.remove(&event_id) else { continue };
                let local_time = clock.now_ms();
                let renew = RenewKeyRequest { backend, local_time, token: Some(token) };
                if let Err(end) = sim.send(&MessageFromDrone::RenewKey(renew)).await {
                    return end;
                }
            }
            MessageToDrone::RenewKeyResponse(answer) => {
                let mut holders = holders.lock();
                match answer.deadlines {
                    None => holders.late_refused += 1,
                    Some(_) => holders.problems.push(format!("renewed after its end: {answer:?}")),
                }
            }
            MessageToDrone::AckDraining {}
            | MessageToDrone::AckActivity { .. }
            | MessageToDrone::AlarmReply(_)
            | MessageToDrone::ProbeControllers { .. }
            | MessageToDrone::OpenTestPort { .. }
            | MessageToDrone::Exec(_)
            | MessageToDrone::CodeJob(_)
            | MessageToDrone::FilesJob(_)
            | MessageToDrone::FilesReply(_)
            | MessageToDrone::ReadLogs(_)
            | MessageToDrone::RoutedPorts(_)
            | MessageToDrone::ClusterAddresses(_)
            | MessageToDrone::AckBackends {} => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_releases_and_acquisitions_leave_one_holder_at_a_time() {
    let cluster = Cluster::builder().no_elections().drones(0).start().await;
    let holders = Arc::new(Mutex::new(Holders::default()));
    let clock = LocalClock::reading(1_000);
    let mut drones = Vec::new();
    for (at, url) in cluster.urls().into_iter().enumerate() {
        let identity = Identity::new(&cluster.name, &format!("dr-{at}"), "a");
        let mut sim = SimDrone::connect(&url, &identity).await.unwrap();
        sim.start_heartbeats(clock, Duration::from_millis(500));
        drones.push(tokio::spawn(restless(sim, clock, Arc::clone(&holders))));
    }
    connect(&cluster, "warm-up").await;
    wait_until("the warm-up's backend has ended", SHORT, async || {
        cluster.key("warm-up").await.map_or(Ok(()), Err)
    })
    .await;
    *holders.lock() = Holders::default();

    let began = Instant::now();
    let connectors: Vec<_> = (0..12)
        .map(|at| {
            let http = cluster.http.clone();
            let url = cluster.url(at % 3);
            let request = request(&cluster, "k");
            let holders = Arc::clone(&holders);
            // A busy machine needs longer for enough hand-overs.
            let duration =
                move || if holders.lock().late_refused >= 20 { Duration::from_secs(6) } else { LONG };
            tokio::spawn(async move {
                let mut got: Vec<ConnectResponse> = Vec::new();
                while began.elapsed() < duration() {
                    let answer = http.connect(&url, &request).await;
                    if answer.status.is_success() {
                        got.push(answer.ok());
                    } else {
                        // With so many clients after the key, one may wait in vain.
                        answer.refused(ApiErrorKind::KeyHeld);
                    }
                }
                got
            })
        })
        .collect();
    let mut by_token: BTreeMap<u64, String> = BTreeMap::new();
    let mut spawned = BTreeSet::new();
    let mut answers = 0;
    for connector in connectors {
        let mut last = 0;
        for answer in connector.await.unwrap() {
            let token = answer.fencing_token;
            assert!(token >= last, "one client's answers went back from token {last} to {token}");
            last = token;
            let backend = by_token.entry(token).or_insert_with(|| answer.backend_id.clone());
            assert_eq!(*backend, answer.backend_id, "two backends under token {token}");
            assert!(!answer.spawned || spawned.insert(token), "token {token} was spawned twice");
            answers += 1;
        }
    }
    wait_until("the last backend has ended", SHORT, async || cluster.key("k").await.map_or(Ok(()), Err))
        .await;
    for drone in &drones {
        assert!(!drone.is_finished(), "a drone's session ended");
        drone.abort();
    }
    let holders = holders.lock();
    assert!(holders.problems.is_empty(), "{:#?}", holders.problems);
    assert_eq!(holders.live, None);
    // Every acquisition that was acknowledged to a client has reached a drone by now.
    let seen: BTreeSet<u64> = holders.spawned.iter().copied().collect();
    assert!(spawned.is_subset(&seen), "acknowledged but never delivered: {:?}", spawned.difference(&seen));
    assert!(holders.spawned.len() >= 20, "only {} acquisitions", holders.spawned.len());
    assert!(holders.late_refused >= 20, "only {} late renewals", holders.late_refused);
    println!(
        "{answers} answers, {} acquisitions, {} late renewals refused, {} racing ones",
        holders.spawned.len(),
        holders.late_refused,
        holders.racing_refused
    );
}

/// One random operation at a random controller.
async fn operate(cluster: &Cluster, urls: &[String], rng: &mut StdRng) {
    let url = &urls[rng.random_range(0..urls.len())];
    let key = format!("key-{}", rng.random_range(0..40));
    let dice = rng.random_range(0..100);
    let http = &cluster.http;
    let name = serde_json::json!({"name": key});
    let held = async || -> Option<holdfast_api::http::KeyInfo> {
        let answer = http.get(&format!("{url}/ctrl/key?name={key}&consistency=local")).await;
        answer.status.is_success().then(|| answer.read())
    };
    // Whatever it is answered, a refusal included: replicas must agree on that too.
    match dice {
        0..60 => {
            let mut request = request(cluster, &key);
            request.wait_ms = Some(200);
            http.connect(url, &request).await;
        }
        60..80 => {
            if let Some(held) = held().await {
                let kind = if dice < 70 { "soft" } else { "hard" };
                http.post(
                    &format!("{url}/ctrl/b/{}/{kind}-terminate", held.backend),
                    &serde_json::Value::Null,
                )
                .await;
            }
        }
        80..86 => {
            http.post(&format!("{url}/ctrl/key/prevent-renewal"), &name).await;
        }
        86..94 => {
            http.post(&format!("{url}/ctrl/key/allow-renewal"), &name).await;
        }
        _ => {
            if let Some(held) = held().await {
                let body = serde_json::json!({"backend_id": held.backend, "user": "ann"});
                http.post(&format!("{url}/ctrl/b/revoke"), &body).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_have_equal_checksums_after_a_random_run() {
    let mut cluster =
        Cluster::builder().drones(0).lease("renew=500ms,soft=1500ms,hard=2s,expiry=3s").start().await;
    let _drones = drones(&cluster.name, 3, &cluster.urls());
    connect(&cluster, "first").await;
    let mut rng = StdRng::seed_from_u64(seed());
    let mut rngs: Vec<StdRng> = (0..8).map(|_| StdRng::from_rng(&mut rng)).collect();
    let mut checksums: BTreeMap<u64, [Option<String>; 3]> = BTreeMap::new();
    let collect = async |cluster: &Cluster, checksums: &mut BTreeMap<u64, [Option<String>; 3]>| {
        for at in 0..3 {
            if cluster.controllers[at].pid().is_some() {
                let url = format!("{}/ctrl/cluster?consistency=local", cluster.url(at));
                let info: ClusterInfo = cluster.http.get(&url).await.ok();
                checksums.entry(info.checksum.index).or_default()[at] = Some(info.checksum.value);
            }
        }
    };
    for phase in 0..3 {
        let end = Instant::now() + Duration::from_secs(3);
        let live: Vec<String> =
            (0..3).filter(|at| cluster.controllers[*at].pid().is_some()).map(|at| cluster.url(at)).collect();
        let operations = async {
            let workers = rngs.iter_mut().map(|rng| async {
                while Instant::now() < end {
                    operate(&cluster, &live, rng).await;
                }
            });
            futures::future::join_all(workers).await;
        };
        let watch = async {
            while Instant::now() < end {
                collect(&cluster, &mut checksums).await;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::join!(operations, watch);
        // Another leader, and a replica that catches up.
        match phase {
            0 => {
                let leader = cluster.leader().await;
                let url = format!("{}/ctrl/cluster/transfer-leader", cluster.url(leader));
                cluster.http.post(&url, &serde_json::json!({})).await;
            }
            1 => {
                let leader = cluster.leader().await;
                cluster.controllers[leader].kill9();
                cluster.leader_other_than(leader).await;
                cluster.restart_controller(leader);
                cluster.wait_controller(leader).await;
            }
            _ => {}
        }
    }
    // At rest: the same index on all three.
    let (index, values) = wait_until("all replicas publish a checksum at one index", LONG, async || {
        collect(&cluster, &mut checksums).await;
        let (index, values) = checksums.last_key_value().expect("collected");
        if values.iter().all(Option::is_some) { Ok((*index, values.clone())) } else { Err(checksums.clone()) }
    })
    .await;
    assert!(index > 0, "no checksum was ever published: {values:?}");
    let mut compared = 0;
    for (index, values) in &checksums {
        let known: BTreeSet<&String> = values.iter().flatten().collect();
        assert!(known.len() <= 1, "replicas differ at {index}: {values:?}");
        compared += usize::from(values.iter().flatten().count() > 1);
    }
    assert!(compared >= 3, "too few checksums met to show anything: {checksums:?}");
}
