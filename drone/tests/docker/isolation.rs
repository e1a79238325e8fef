//! `--backend-user` and `--isolate-containers` on this machine's engine.

use crate::common::*;
use crate::docker_support::*;
use serde_json::json;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

const NETWORK: &str = "holdfast-isolated";
const CAP_NET_BIND_SERVICE: u64 = 1 << 10;
pub(super) const CAP_NET_RAW: u64 = 1 << 13;

/// Removes the network, unless a real drone of this machine had created it before.
struct Network {
    is_ours: bool,
}

impl Drop for Network {
    fn drop(&mut self) {
        if self.is_ours {
            docker_can_at(Path::new(ENGINE), &["network", "rm", NETWORK]);
        }
    }
}

/// A line of `/proc/PID/status` of a container's first process.
fn status(ground: &Ground, backend: &str, name: &str) -> String {
    let pid = &ground.inspect(backend)["State"]["Pid"];
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap();
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The capabilities that a container could ever have.
pub(super) fn capabilities(ground: &Ground, backend: &str) -> u64 {
    u64::from_str_radix(&status(ground, backend, "CapBnd"), 16).unwrap()
}

/// Whether a connection from a container's network namespace succeeds within this time.
pub(super) fn reaches(ground: &Ground, backend: &str, address: SocketAddr, within: Duration) -> bool {
    let pid = &ground.inspect(backend)["State"]["Pid"];
    let namespace = std::fs::File::open(format!("/proc/{pid}/ns/net")).unwrap();
    let connect = move || {
        // SAFETY: an open descriptor. Only this thread moves.
        assert_eq!(unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) }, 0);
        TcpStream::connect_timeout(&address, within).is_ok()
    };
    std::thread::spawn(connect).join().unwrap()
}

#[tokio::test]
async fn a_container_runs_as_the_backend_user_whatever_its_image_says() {
    let Some(ground) = Ground::new() else { return };
    let root = ground.dir.path().join("root");
    std::fs::write(root.join("passwd"), "4321:x:0:0::/:/\napp:x:4321:0::/:/\n").unwrap();
    std::fs::write(root.join("group"), "root:x:0:app,4321\n").unwrap();
    let dockerfile = format!("FROM {}\nCOPY passwd group /etc/\nUSER root\n", ground.image);
    std::fs::write(root.join("Dockerfile"), dockerfile).unwrap();
    let image = format!("{}:users", ground.name);
    ground.docker(&["build", "--quiet", "-t", &image, root.to_str().unwrap()]);
    let mut fake = Fake::start(container_lease()).await;
    let _drone = ground.drone_with(&fake, Path::new(ENGINE), &["--backend-user=4321"]);
    let mut conn = fake.conn().await;
    let message = refused(&mut conn, "ba-asks-for-root", json!({"image": image, "user": "root"})).await;
    assert!(message.contains("executable.user") && message.contains("--backend-user"), "{message}");
    let backend = "ba-not-root";
    ready(&mut conn, backend, json!({"image": image, "mount": "marks"})).await;
    for ids in ["Uid", "Gid"] {
        assert_eq!(status(&ground, backend, ids), "4321 4321 4321 4321");
    }
    assert!(matches!(status(&ground, backend, "Groups").as_str(), "" | "4321"));
    assert_eq!(status(&ground, backend, "NoNewPrivs"), "1");
    assert_eq!(capabilities(&ground, backend), CAP_NET_BIND_SERVICE);
    assert!(ground.has_begun(backend), "it can write to its mount");
}

/// The only test that uses the network, which all drones of an engine share.
#[tokio::test]
async fn isolated_containers_reach_their_host_and_not_each_other() {
    // It is dropped after the containers.
    let mut network = Network { is_ours: false };
    let Some(ground) = Ground::new() else { return };
    let mut fake = Fake::start(lease(60_000, 70_000, 80_000)).await;
    let _drone = ground.drone_with(&fake, Path::new(ENGINE), &["--isolate-containers"]);
    let mut conn = fake.conn().await;
    let plain = || ground.executable(json!({}), json!({}));
    for (backend, with, field) in [
        ("ba-own-network", json!({"network_name": "bridge"}), "executable.network_name"),
        ("ba-nested-mount", json!({"mount": "a/b"}), "executable.mount"),
    ] {
        let message = refused(&mut conn, backend, ground.executable(json!({}), with)).await;
        assert!(message.contains(field) && message.contains("--isolate-containers"), "{message}");
    }
    network.is_ours = ground.docker_can(&["network", "create", NETWORK]);
    if network.is_ours {
        let message = refused(&mut conn, "ba-open-network", plain()).await;
        ground.docker(&["network", "rm", NETWORK]);
        assert!(message.contains("lets its containers reach each other"), "{message}");
    }

    let (a, b) = ("ba-isolated-a", "ba-isolated-b");
    ready(&mut conn, a, plain()).await;
    let published = ready(&mut conn, b, plain()).await;
    assert!(page(published).await.contains(b));
    let endpoint = &ground.inspect(b)["NetworkSettings"]["Networks"][NETWORK];
    let [ip, gateway] =
        ["IPAddress", "Gateway"].map(|name| endpoint[name].as_str().unwrap().parse::<IpAddr>().unwrap());
    let host = TcpListener::bind((gateway, 0)).unwrap();
    assert!(reaches(&ground, a, host.local_addr().unwrap(), TIMEOUT));
    assert!(reaches(&ground, b, (ip, 8080).into(), TIMEOUT), "it listens there");
    for address in [(ip, 8080).into(), (gateway, published.port()).into(), published] {
        assert!(!reaches(&ground, a, address, Duration::from_secs(1)), "{address}");
    }
    assert_eq!(capabilities(&ground, a) & CAP_NET_RAW, 0);
    let mtu = |name| {
        ground.docker(&[
            "network",
            "inspect",
            "-f",
            "{{index .Options \"com.docker.network.driver.mtu\"}}",
            name,
        ])
    };
    assert_eq!(mtu(NETWORK), mtu("bridge"));
}
