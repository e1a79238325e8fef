//! Podman behind the Docker socket: it starts a backend's container once, and never again.

use crate::common::*;
use crate::docker_support::{program, terminated, waiting};
use holdfast_api::TerminationKind;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

const IMAGE: &str = "localhost/backend:test";

/// Podman's service, with storage, a network and mounts of its own.
struct Podman {
    dir: tempfile::TempDir,
    service: Child,
}

impl Podman {
    async fn start() -> Option<Self> {
        if !is_root() || Command::new("podman").arg("--version").output().is_err() {
            skip("it needs podman and root");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        // Its default limits may be above what this process is allowed, and crun refuses hybrid cgroups.
        let config = "[containers]\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\n\
                      [engine]\nruntime = \"runc\"\ncgroup_manager = \"cgroupfs\"\nevents_logger = \"file\"\n";
        std::fs::write(dir.path().join("containers.conf"), config).unwrap();
        std::fs::copy(program(), dir.path().join("backend")).unwrap();
        let script = format!(
            "ip link set lo up; mkdir -p /var/lib/containers; \
             for dir in /run /dev/shm /var/lib/containers; do mount -t tmpfs private $dir; done; \
             podman='podman --storage-driver vfs --network-config-dir /run/networks'; \
             tar -c backend | $podman import -q -c 'ENTRYPOINT [\"/backend\"]' - {IMAGE}; \
             exec $podman system service -t 0 unix://$PWD/engine.sock"
        );
        let service = Command::new("unshare")
            .args(["--net", "--mount", "sh", "-ec", &script])
            .current_dir(dir.path())
            .env("CONTAINERS_CONF", dir.path().join("containers.conf"))
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let podman = Self { dir, service };
        until_within(START_TIMEOUT, "podman listens", || podman.socket().exists()).await;
        Some(podman)
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("engine.sock")
    }

    fn run(&self, arguments: &[&str]) -> std::io::Result<Output> {
        let url = format!("unix://{}", self.socket().display());
        Command::new("podman").args(["--url", &url]).args(arguments).output()
    }

    fn drone(&self, fake: &Fake, data_dir: &Path) -> Drone {
        let mut command = Drone::command(&fake.url, data_dir);
        command.args(["--runtime", "docker", "--docker-socket"]).arg(self.socket());
        command.stderr(std::fs::File::create(self.dir.path().join("drone.log")).unwrap());
        Drone { process: command.spawn().unwrap(), data_dir: data_dir.to_owned() }
    }

    fn assert_cannot_start(&self, backend: &str) {
        let started = self.run(&["start", &format!("holdfast_c.example_1_dr-test_{backend}")]).unwrap();
        assert!(String::from_utf8_lossy(&started.stderr).contains("permit"), "{started:?}");
        assert_eq!((started.status.success(), alive(backend)), (false, 0));
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        let _ = self.run(&["rm", "--force", "--time", "0", "--all"]);
        let _ = (self.service.kill(), self.service.wait());
    }
}

#[tokio::test]
async fn podman_cannot_start_an_ended_container_again() {
    let Some(podman) = Podman::start().await else { return };
    let mut fake = Fake::start(long_lease()).await;
    let data_dir = podman.dir.path().join("data");
    let drone = podman.drone(&fake, &data_dir);
    let mut conn = fake.conn().await;
    let (own, adopted) = ("ba-podman-own", "ba-podman-adopted");
    for backend in [own, adopted] {
        let limits = json!({"memory_limit_bytes": 256 << 20, "cpu_period": 50_000, "cpu_period_percent": 90});
        let executable = json!({"image": IMAGE, "pull_policy": "Never", "resource_limits": limits});
        waiting(&mut conn, backend, executable).await;
        populated(backend, 1).await;
    }
    conn.act("end", own, terminate(TerminationKind::Hard));
    terminated(&mut conn, own).await;
    podman.assert_cannot_start(own);
    assert!(std::fs::read_to_string(podman.dir.path().join("drone.log")).unwrap().contains("Podman"));

    // Version 0.3 has replaced the mount's source with a file.
    kill9(drone);
    let mount = dir_of(&data_dir, adopted).join("permit.mount");
    std::fs::remove_file(&mount).unwrap();
    std::fs::write(&mount, "").unwrap();
    let _drone = podman.drone(&fake, &data_dir);
    let mut conn = fake.conn().await;
    conn.renewal().await;
    until("the file is removed", || !mount.exists()).await;
    assert_eq!(alive(adopted), 1);
    conn.act("end", adopted, terminate(TerminationKind::Soft));
    terminated(&mut conn, adopted).await;
    podman.assert_cannot_start(adopted);
}
