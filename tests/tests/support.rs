//! Helpers that several test modules share.

use holdfast_api::health::Health;
use holdfast_api::lock::AcquireLock;
use holdfast_client::Client;
use holdfast_tests::harness::{
    Cluster, Disk, LONG, Process, files_below, kill_writers_below, skip, wait_slowly, wait_until,
};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use reqwest::Method;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{SystemTime, UNIX_EPOCH};

pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The clock of a save's `as_of_ms`.
pub fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis().try_into().unwrap()
}

pub fn lock_request(name: &str) -> AcquireLock {
    AcquireLock { name: name.to_owned(), holder: "test".to_owned(), ..AcquireLock::default() }
}

/// A program that ends with the test.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Both fail only if it has ended.
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// The leader of a process group. The whole group is killed when this is dropped.
pub struct ProcessGroup(pub Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // Both fail only if it has ended.
        let _ = killpg(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGKILL);
        let _ = self.0.wait();
    }
}

/// Kills a drone with its guards and backends, and deletes its disk.
pub async fn destroy_drone(drone: &mut Process) {
    let dir = drone.data_dir();
    drone.kill9();
    kill_writers_below(&dir);
    // A process that is being killed may still finish a system call that adds a file.
    wait_until("the disk is deleted", LONG, async || tokio::fs::remove_dir_all(&dir).await).await;
}

/// Mounts a tmpfs with these options, or reports the test as skipped.
pub fn mount_or_skip(path: &Path, options: &str) -> Option<Disk> {
    std::fs::create_dir_all(path).unwrap();
    Disk::mount_with(path, options)
        .map_err(|error| skip(format!("a tmpfs cannot be mounted here: {error}")))
        .ok()
}

/// The value of a sample on a `/metrics` page. `name` includes the labels, if it has any.
pub fn metric(page: &str, name: &str) -> u64 {
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no {name} in\n{page}")).parse().unwrap()
}

/// Waits until the proxy at that address is connected to a controller.
pub async fn wait_proxy(cluster: &Cluster, proxy: SocketAddr) {
    wait_until("the proxy is ready", LONG, async || proxy_readiness(cluster, proxy).await).await;
}

pub async fn proxy_readiness(cluster: &Cluster, proxy: SocketAddr) -> Result<(), String> {
    match cluster.http.send(Method::GET, &format!("http://{proxy}/ready"), &[], None).await {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

/// Waits until the verdict of the controller at `url` satisfies `holds`.
pub async fn wait_verdict(client: &Client, url: &str, what: &str, holds: impl Fn(&Health) -> bool) {
    wait_slowly(what, LONG, async || match client.verdict_at(url).await {
        Ok(health) if holds(&health) => Ok(()),
        other => Err(other),
    })
    .await;
}

/// The reason that a controller gives at `/ctrl/ready`. Any response but 503 is an error.
pub async fn not_ready_reason(cluster: &Cluster, index: usize) -> Result<String, String> {
    let url = format!("{}/ctrl/ready", cluster.url(index));
    match cluster.http.send(Method::GET, &url, &[], None).await {
        Ok(answer) if answer.status.as_u16() == 503 => {
            let body = answer.json();
            assert_eq!(body["ready"], false, "{body}");
            Ok(body["reason"].as_str().unwrap().to_owned())
        }
        other => Err(format!("{other:?}")),
    }
}

/// Each file below a directory, by its relative path, with its content.
pub fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    files_below(dir).into_iter().map(|file| (file.clone(), std::fs::read(dir.join(file)).unwrap())).collect()
}
