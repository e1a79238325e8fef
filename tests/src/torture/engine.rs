//! A container engine on the host of one drone. The machine's own engine is never touched.

use crate::harness::{Disk, Namespace, Process, binary, command};
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;

/// The image of `test-backend`.
pub(super) const IMAGE: &str = "test-backend:torture";
/// The drone keeps 100 ended containers, and each has two copies of the image.
const DISK_MIB: u32 = 4_096;
/// Longest time for a command of `docker`, in seconds.
const COMMAND_S_MAX: &str = "30";
/// Longest time in which Docker ends after SIGTERM. It gives each container ten seconds.
const TERMINATE_MAX: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Docker above a containerd of its own, as a distribution runs them. Its containers end when this is dropped.
#[derive(Debug)]
pub(super) struct Engine {
    pub(super) dockerd: Process,
    containerd: Process,
    /// Takes everything that a killed engine has left mounted with it.
    _disk: Disk,
    /// Outside the run's directory, whose path may be too long for a Unix socket.
    dir: TempDir,
}

fn output_of(command: &mut Command) -> io::Result<String> {
    let output = command.output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr))));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Engine {
    /// Starts one on a host, with its logs in `logs`.
    pub(super) fn start(host: &Namespace, logs: &Path) -> io::Result<Self> {
        output_of(Command::new("dockerd").arg("--version")).map_err(|error| {
            io::Error::other(format!("dockerd: {error}. Install Docker, or give --without engine_restart"))
        })?;
        let dir = tempfile::tempdir()?;
        let disk = Disk::mount(dir.path(), DISK_MIB)?;
        let process = |name: &str, paths: &[(&str, &str)]| {
            let log = logs.join(format!("{name}.log"));
            let mut process = Process::in_namespace(name, name.into(), host.clone(), log);
            for (flag, path) in paths {
                process.set_flag(flag, &dir.path().join(path).display().to_string());
            }
            process
        };
        let containerd = process(
            "containerd",
            &[
                ("--config", "containerd.toml"),
                ("--address", "containerd.sock"),
                ("--root", "root"),
                ("--state", "state"),
            ],
        );
        let dockerd = process(
            "dockerd",
            &[
                ("--config-file", "dockerd.json"),
                ("--containerd", "containerd.sock"),
                ("--data-root", "data"),
                ("--exec-root", "exec"),
                ("--pidfile", "pid"),
            ],
        );
        let mut engine = Self { dockerd, containerd, _disk: disk, dir };
        fs::write(
            engine.at("containerd.toml"),
            "version = 2\ndisabled_plugins = ['io.containerd.grpc.v1.cri']\n",
        )?;
        engine.containerd.start();
        engine.run(false)?;
        Ok(engine)
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn socket(&self) -> String {
        self.at("docker.sock").display().to_string()
    }

    /// Starts Docker. With `live_restore` it keeps the containers that it finds running; without, it ends them.
    pub(super) fn run(&mut self, live_restore: bool) -> io::Result<()> {
        let config = serde_json::json!({
            "hosts": [format!("unix://{}", self.socket())], "live-restore": live_restore,
            "storage-driver": "vfs", "iptables": false, "ip-masq": false,
        });
        fs::write(self.at("dockerd.json"), config.to_string())?;
        // Only a killed engine leaves it, and another process may have its number by now.
        let _ = fs::remove_file(self.at("pid"));
        self.dockerd.start();
        Ok(())
    }

    /// Ends Docker as a service manager does: by SIGTERM, and by SIGKILL if that takes too long.
    pub(super) async fn terminate(&mut self) {
        self.dockerd.signal(Signal::SIGTERM);
        let ended = async {
            while self.dockerd.ended().is_none() {
                tokio::time::sleep(LOOK_EVERY).await
            }
        };
        let _ = tokio::time::timeout(TERMINATE_MAX, ended).await;
        self.dockerd.kill9();
    }

    fn docker(&self, arguments: &[&str]) -> io::Result<String> {
        let mut docker = command(Path::new("timeout"), None);
        output_of(
            docker
                .args([COMMAND_S_MAX, "docker", "-H", &format!("unix://{}", self.socket())])
                .args(arguments),
        )
    }

    /// Makes [`IMAGE`]; fails until the engine answers. In the image the path `shared` leads to the directory that the drone
    /// mounts, so containers and processes use the same journal and locks under the same names.
    pub(super) fn import_image(&self, shared: &Path) -> io::Result<()> {
        self.docker(&["version"])?;
        let root = tempfile::tempdir_in(self.dir.path())?;
        let in_image = |path: &Path| {
            let path = root.path().join(path.strip_prefix("/").unwrap_or(path));
            path.parent().map_or(Ok(()), fs::create_dir_all).map(|()| path)
        };
        let program = binary("test-backend");
        let libraries = output_of(Command::new("ldd").arg(&program))?;
        for library in libraries.split_whitespace().filter(|word| word.starts_with('/')) {
            fs::copy(library, in_image(Path::new(library))?)?;
        }
        // Each container gets a copy of the image.
        output_of(Command::new("strip").arg(program).arg("-o").arg(root.path().join("backend")))?;
        std::os::unix::fs::symlink("/plane-data", in_image(shared)?)?;
        let archive = self.at("image.tar").display().to_string();
        output_of(Command::new("tar").args(["-cf", &archive, "."]).current_dir(&root))?;
        self.docker(&["import", "--change", r#"ENTRYPOINT ["/backend"]"#, &archive, IMAGE]).map(drop)
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // If the engine does not answer, its backends end by themselves within a minute.
        for container in self.docker(&["ps", "--quiet"]).unwrap_or_default().lines() {
            let _ = self.docker(&["rm", "--force", container]);
        }
    }
}
