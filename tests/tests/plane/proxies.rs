//! What Plane's proxies and DNS servers rely on.

use super::drone::PlaneDrone;
use super::proxy::{CertManagerRequest, PlaneDnsServer, PlaneProxy, RouteInfo};
use super::{request, send, status};
use holdfast_api::{BackendStatus, TerminationKind, TerminationReason};
use holdfast_tests::harness::Cluster;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Time between two keep-alives of Plane's proxy for a backend in use.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(7);
/// How long a backend counts as in use after a keep-alive, however short its idle limit is.
const KEEP_ALIVE_COVERS: Duration = Duration::from_secs(15);

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("not a text: {value}"))
}

/// Does this while the drone runs: a controller closes the session of a silent one.
async fn during<T>(plane: &mut PlaneDrone, work: impl Future<Output = T>) -> T {
    tokio::select! {
        done = work => done,
        () = plane.run() => unreachable!("it runs until it is dropped"),
    }
}

/// Connects, and waits until the backend is ready.
async fn connect_ready(cluster: &Cluster, plane: &mut PlaneDrone, body: &Value) -> Value {
    let connected = during(plane, send(cluster, body)).await;
    status(cluster, plane, text(&connected["backend_id"]), BackendStatus::Ready).await;
    connected
}

/// The leader dies while a request is held. The proxy that was connected to it comes back elsewhere under its name, as Plane's
/// does behind a load balancer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxies_and_dns_servers_are_served_through_the_death_of_the_leader() {
    let mut cluster = Cluster::builder().drones(0).start().await;
    let leader = cluster.leader().await;
    let (near, far) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut plane = PlaneDrone::connect(&cluster.url(near), &cluster.name, "dr-plane").await;
    let mut body = request(&cluster, "first");
    body["user"] = json!("ann");
    body["auth"] = json!({"role": "editor"});
    body["spawn_config"]["subdomain"] = json!("sub");
    let first = connect_ready(&cluster, &mut plane, &body).await;
    let (first_id, first_token) = (text(&first["backend_id"]), text(&first["token"]));
    let first_route = Some(RouteInfo {
        backend_id: first_id.to_owned(),
        address: plane.address,
        secret_token: text(&first["secret_token"]).to_owned(),
        cluster: cluster.name.clone(),
        user: Some("ann".to_owned()),
        user_data: Some(json!({"role": "editor"})),
        subdomain: Some("sub".to_owned()),
    });

    // The drone reports nothing of the second backend until it connects again.
    plane.acknowledges = false;
    let through_the_death = async {
        let mut follower = PlaneProxy::connect(&cluster.url(near), &cluster.name, "px-follower").await;
        let mut moving = PlaneProxy::connect(&cluster.url(leader), &cluster.name, "px-moving").await;
        let mut dns = PlaneDnsServer::connect(&cluster.url(far), "ns-plane").await;
        for proxy in [&mut follower, &mut moving] {
            assert_eq!(proxy.route(first_token).await, first_route);
            assert_eq!(proxy.route("nowhere").await, None);
        }
        moving.request_certificate(CertManagerRequest::CertLeaseRequest).await;
        assert!(moving.is_leased().await);
        assert!(moving.set_txt_record("before").await);
        follower.request_certificate(CertManagerRequest::CertLeaseRequest).await;
        assert!(!follower.is_leased().await);
        assert!(!follower.set_txt_record("stolen").await);
        assert_eq!(dns.txt_record(&cluster.name).await.as_deref(), Some("before"));
        assert_eq!(dns.txt_record("other:1").await, None);

        let second = send(&cluster, &request(&cluster, "second")).await;
        let second_token = text(&second["token"]);
        follower.ask(second_token).await;
        moving.ask(second_token).await;
        assert_eq!(follower.route("nowhere").await, None);

        cluster.controllers[leader].kill9();
        moving.closed().await;
        // There may be no leader now. What is asked is answered once there is one.
        follower.request_certificate(CertManagerRequest::CertLeaseRequest).await;
        assert_eq!(dns.txt_record(&cluster.name).await.as_deref(), Some("before"));
        assert!(!follower.is_leased().await);

        let mut moving = PlaneProxy::connect(&cluster.url(far), &cluster.name, "px-moving").await;
        assert_eq!(moving.route(first_token).await, first_route);
        assert!(moving.set_txt_record("after").await, "the lease belongs to the proxy's name");
        assert_eq!(dns.txt_record(&cluster.name).await.as_deref(), Some("after"));
        moving.ask(second_token).await;
        (second, follower, moving, dns)
    };
    let (second, mut follower, mut moving, mut dns) = during(&mut plane, through_the_death).await;

    plane.acknowledges = true;
    plane.reconnect(&cluster.url(near)).await;
    let second_id = text(&second["backend_id"]);
    status(&cluster, &mut plane, second_id, BackendStatus::Ready).await;
    let at_the_end = async {
        for proxy in [&mut follower, &mut moving] {
            let route = proxy.answer(text(&second["token"])).await;
            assert_eq!(route.map(|route| route.backend_id).as_deref(), Some(second_id));
            // There is no answer to a keep-alive while the backend lives: the next message answers the next question.
            proxy.keep_alive(first_id).await;
            assert_eq!(proxy.route("nowhere").await, None);
        }
        let url = format!("{}/ctrl/b/{first_id}/soft-terminate", cluster.url(near));
        assert_eq!(cluster.http.post(&url, &Value::Null).await.ok::<Value>(), Value::Null);
        for proxy in [&mut follower, &mut moving] {
            assert_eq!(proxy.removed().await, first_id);
            assert_eq!(proxy.route(first_token).await, None);
            proxy.keep_alive(first_id).await;
            assert_eq!(proxy.removed().await, first_id);
        }
        moving.request_certificate(CertManagerRequest::ReleaseCertLease).await;
        assert!(!moving.set_txt_record("late").await, "it has given the lease back");
        follower.request_certificate(CertManagerRequest::CertLeaseRequest).await;
        assert!(follower.is_leased().await);
        assert_eq!(dns.txt_record(&cluster.name).await, None);
    };
    during(&mut plane, at_the_end).await;
}

/// Plane's drones see no connections, so only proxies say that a backend is in use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backend_of_a_plane_drone_lives_while_a_proxy_keeps_it_alive() {
    /// Each costs an entry of the log unless they are recorded together.
    const KEEP_ALIVES: u64 = 1_000;
    let cluster = Cluster::builder().drones(0).start().await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut plane = PlaneDrone::connect(&cluster.url(0), &cluster.name, "dr-plane").await;
    let mut proxy = PlaneProxy::connect(&cluster.url(follower), &cluster.name, "px-plane").await;
    let mut body = request(&cluster, "idle");
    // Over long before the end that the last keep-alive allows, and late enough for a slow machine.
    body["spawn_config"]["max_idle_seconds"] = json!(10);
    let connected = connect_ready(&cluster, &mut plane, &body).await;
    let backend = text(&connected["backend_id"]);

    let last_log = async || cluster.info().await.members.iter().map(|member| member.last_log).max().flatten();
    let before = last_log().await.unwrap();
    for _ in 0..KEEP_ALIVES {
        proxy.keep_alive(backend).await;
    }
    during(&mut plane, tokio::time::sleep(KEEP_ALIVE_EVERY)).await;
    let entries = last_log().await.unwrap() - before;
    assert!(entries < KEEP_ALIVES / 2, "{entries} entries for {KEEP_ALIVES} keep-alives");
    proxy.keep_alive(backend).await;
    let last = Instant::now();

    status(&cluster, &mut plane, backend, BackendStatus::Terminated).await;
    // Clocks may differ by the tolerance.
    assert!(last.elapsed() >= KEEP_ALIVE_COVERS * 95 / 100, "it ended after {:?}", last.elapsed());
    let ended = cluster.client().get_backend(backend).await.unwrap().unwrap();
    assert_eq!(
        (ended.termination_kind, ended.termination_reason),
        (Some(TerminationKind::Soft), Some(TerminationReason::Swept))
    );
    assert_eq!(proxy.removed().await, backend);
}
