//! `--isolate-backends` for containers, with an engine of the test's own in a network namespace with no way
//! out.

use super::isolation::{CAP_NET_RAW, capabilities, reaches};
use crate::common::*;
use crate::docker_support::engine::Engine;
use crate::docker_support::*;
use crate::own_network::{is_in_own_namespace, sh};
use holdfast_api::drone::{ClusterAddresses, MessageFromDrone, MessageToDrone};
use holdfast_api::{BackendStatus, TerminationKind};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;
use serde_json::json;
use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

const CAP_NET_ADMIN: u64 = 1 << 12;
/// How long a connection is tried that must not succeed.
const BRIEFLY: Duration = Duration::from_millis(300);
/// Servers of the test, of which the first two stand for the internet.
const PUBLIC_V4: &str = "203.0.113.9:80";
const PUBLIC_V6: &str = "[2001:db8:9::9]:80";
const PRIVATE: &str = "10.7.0.1:80";
const RESOLVER: &str = "10.7.0.1:53";

/// The only neighbour of the drone's machine, and its default gateway.
struct Outside {
    namespace: File,
    _servers: [TcpListener; 4],
}

impl Outside {
    /// Also configures the machine, and moves the calling thread into a mount namespace of its own.
    fn start() -> Self {
        let set_up = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            sh(&format!(
                "ip link set lo up
                ip link add eth0 up type veth peer name eth0 netns {}
                for ip in 10.7.0.1/24 203.0.113.9; do ip addr add $ip dev eth0; done
                for ip in 2001:db8::1/64 2001:db8:9::9; do ip addr add $ip dev eth0 nodad; done",
                std::process::id()
            ));
            Self {
                namespace: File::open("/proc/thread-self/ns/net").unwrap(),
                _servers: [PUBLIC_V4, PUBLIC_V6, PRIVATE, RESOLVER].map(|at| TcpListener::bind(at).unwrap()),
            }
        };
        let outside = std::thread::spawn(set_up).join().unwrap();
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        sh("mount --make-rprivate /
            ip link set eth0 up
            ip addr add 10.7.0.2/24 dev eth0; ip route add default via 10.7.0.1
            ip addr add 2001:db8::2/64 dev eth0 nodad; ip route add default via 2001:db8::1
            iptables -P FORWARD DROP
            # The engine would use the machine's containerd, which is in other namespaces.
            mkdir -p /run/containerd; mount -t tmpfs none /run/containerd
            echo nameserver 10.7.0.1 >/run/containerd/resolv.conf
            mount --bind /run/containerd/resolv.conf /etc/resolv.conf");
        outside
    }

    fn reaches(&self, address: SocketAddr, within: Duration) -> bool {
        let connect = || {
            setns(&self.namespace, CloneFlags::CLONE_NEWNET).unwrap();
            TcpStream::connect_timeout(&address, within).is_ok()
        };
        std::thread::scope(|scope| scope.spawn(connect).join().unwrap())
    }
}

fn at(address: &str) -> SocketAddr {
    address.parse().unwrap()
}

fn root_of(ground: &Ground, backend: &str) -> PathBuf {
    format!("/proc/{}/root", ground.inspect(backend)["State"]["Pid"]).into()
}

fn resolver_of(ground: &Ground, backend: &str) -> SocketAddr {
    let text = fs::read_to_string(root_of(ground, backend).join("etc/resolv.conf")).unwrap();
    SocketAddr::new(
        text.lines().find_map(|line| line.strip_prefix("nameserver ")).unwrap().parse().unwrap(),
        53,
    )
}

/// Checks that one container reaches another at none of its addresses.
fn assert_apart(ground: &Ground, from: &str, to: &str, published: SocketAddr) {
    let known = ground.inspect(to);
    let endpoint = known["NetworkSettings"]["Networks"].as_object().unwrap().values().next().unwrap();
    for field in ["IPAddress", "GlobalIPv6Address"] {
        let ip: IpAddr = endpoint[field].as_str().unwrap().parse().unwrap();
        assert!(reaches(ground, to, (ip, 8080).into(), TIMEOUT), "it listens on {ip}");
        assert!(!reaches(ground, from, (ip, 8080).into(), BRIEFLY), "{ip}");
    }
    assert!(!reaches(ground, from, published, BRIEFLY));
}

/// Skips the states that a restarted drone reports again.
async fn until_ready(conn: &mut Conn, backend: &str) {
    let is_ready = |message| {
        matches!(message, MessageFromDrone::BackendEvent(event)
            if event.backend_id == backend && event.state.status() == BackendStatus::Ready)
    };
    within(START_TIMEOUT, "it is ready", async { while !is_ready(conn.any().await) {} }).await;
}

#[tokio::test]
async fn each_container_has_a_machine_of_its_own_across_restarts_of_drone_and_engine() {
    if !is_in_own_namespace() {
        return;
    }
    let outside = Outside::start();
    let machine = TcpListener::bind("10.7.0.2:0").unwrap();
    let config = r#"{"iptables": true, "live-restore": true}"#;
    let Some(mut engine) = Engine::with_config(config) else { return };
    let socket = engine.socket();
    let Some(ground) = Ground::on(&socket) else { return };
    let mut fake = Fake::start(lease(200_000, 220_000, 240_000)).await;
    let mut start_drone = async |flag| {
        let drone = ground.drone_with(&fake, &socket, &["--isolate-backends", "--ip=10.7.0.2", flag]);
        let conn = fake.conn().await;
        conn.send(MessageToDrone::ClusterAddresses(ClusterAddresses::default()));
        (drone, conn)
    };
    let executable = |with| ground.executable(json!({"LISTEN_ON": "::"}), with);

    let (drone, mut conn) = start_drone("--isolate-containers").await;
    for (backend, with, field) in [
        ("ba-own-bridge", json!({"network_name": "bridge"}), "executable.network_name"),
        ("ba-own-nested", json!({"mount": "a/b"}), "executable.mount"),
    ] {
        let message = refused(&mut conn, backend, executable(with)).await;
        assert!(message.contains(field) && message.contains("--isolate-backends"), "{message}");
    }
    let first = "ba-own-first";
    let limited = json!({"resource_limits": {"memory_limit_bytes": 256 << 20}});
    let first_at = ready(&mut conn, first, executable(limited)).await;
    for open in [at(PUBLIC_V4), at(PUBLIC_V6), resolver_of(&ground, first)] {
        assert!(reaches(&ground, first, open, TIMEOUT), "{open}");
    }
    for closed in [at(PRIVATE), machine.local_addr().unwrap()] {
        assert!(!reaches(&ground, first, closed, BRIEFLY), "{closed}");
    }
    assert!(!outside.reaches(first_at, BRIEFLY));
    let proxy_sources = [at(PRIVATE).ip()].into();
    conn.send(MessageToDrone::ClusterAddresses(ClusterAddresses { proxy_sources, ..Default::default() }));
    until("a proxy reaches it", || outside.reaches(first_at, BRIEFLY)).await;
    assert_eq!(capabilities(&ground, first) & (CAP_NET_RAW | CAP_NET_ADMIN), 0);
    assert!(ground.inspect(first)["HostConfig"]["PidsLimit"].as_u64().unwrap() <= 4096);
    let root = root_of(&ground, first);
    for dir in ["tmp", "var/tmp", "dev/shm"].map(|dir| root.join(dir)) {
        let room = statvfs(&dir).unwrap();
        assert_eq!(room.blocks() * room.fragment_size(), 128 << 20, "{}", dir.display());
        assert_eq!(dir.metadata().unwrap().mode() & 0o7777, 0o1777, "{}", dir.display());
    }

    // The container outlives both, and the next drone connects a new one to the same router.
    kill9(drone);
    engine.kill();
    assert!(outside.reaches(first_at, TIMEOUT));
    engine.run();
    let (mut drone, mut conn) = start_drone("--backend-user=4321").await;
    until_ready(&mut conn, first).await;
    let second = "ba-own-second";
    let with_egress = json!({"run_options": {"egress": [PRIVATE]}});
    // A spawn for the adopted backend's key is dropped until that key is renewed, and only a real controller repeats it.
    spawn(&mut conn, second, executable(with_egress), key("other", "")).await;
    conn.expect(second, BackendStatus::Loading).await;
    conn.expect(second, BackendStatus::Starting).await;
    let second_at = conn.expect(second, BackendStatus::Waiting).await.address().unwrap();
    conn.expect(second, BackendStatus::Ready).await;
    assert!(page(first_at).await.contains(first));
    assert!(reaches(&ground, second, at(PRIVATE), TIMEOUT));
    assert!(!reaches(&ground, first, at(PRIVATE), BRIEFLY));
    assert_apart(&ground, first, second, second_at);
    let root = root_of(&ground, second);
    let passwd = fs::read_to_string(root.join("etc/passwd")).unwrap();
    assert_eq!(passwd, "backend:x:4321:4321:backend:/home/backend:/bin/sh\n");
    assert_eq!(root.join("home/backend").metadata().unwrap().uid(), 4321);
    assert_eq!(root.join("home").metadata().unwrap().mode() & 0o005, 0o005);
    assert!(page(second_at).await.contains("HOME=/home/backend"));
    for backend in [first, second] {
        conn.act(backend, backend, terminate(TerminationKind::Hard));
        terminated(&mut conn, backend).await;
    }

    // As after a reboot, the engine starts with a network whose link is gone.
    drone.signal(Signal::SIGTERM);
    drone.ended().await;
    engine.kill();
    engine.run();
    let (_drone, mut conn) = start_drone("--backend-user=4321").await;
    let third = "ba-own-third";
    spawn(&mut conn, third, executable(json!({"run_options": {"egress": "none"}})), key("room", "")).await;
    until_ready(&mut conn, third).await;
    for closed in [at(PUBLIC_V4), at(PUBLIC_V6), resolver_of(&ground, third)] {
        assert!(!reaches(&ground, third, closed, BRIEFLY), "{closed}");
    }
    assert_eq!(ground.docker(&["network", "ls", "-q", "--filter=driver=macvlan"]).lines().count(), 1);
}
