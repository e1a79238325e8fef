//! What the tests do with a cluster whose drones have a store.

use super::key::{Found, Key, Request};
use crate::cli::{assert_exits, cluster_status};
use crate::support::metric;
use holdfast_api::files::{FilesInfo, FilesState, FilesStores, Save};
use holdfast_api::http::{BackendInfo, ConnectResponse, DrainRequest, DroneInfo, DronePage};
use holdfast_api::{BackendStatus, TerminationKind, TerminationReason};
use holdfast_tests::harness::{Answer, Cluster, ClusterBuilder, LONG, PowerCut, wait_slowly, wait_until};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use tokio::process::Command;

/// Runs the command line, which must exit with `code`, and returns what it said.
pub async fn holdfast(args: &[&str], variables: &[(String, String)], code: i32) -> String {
    assert_exits(args, variables, code, 2 * LONG).await
}

/// The numbers of the files `row-NUMBER` in a directory.
pub fn rows_in(dir: &Path) -> Vec<u64> {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    let mut rows: Vec<u64> =
        names.filter_map(|name| name.to_str()?.strip_prefix("row-")?.parse().ok()).collect();
    rows.sort_unstable();
    rows
}

/// Exports a key's files to `archive` without a cluster, and returns their rows as `tar` unpacks them.
pub async fn export(key: &Key, store: &str, variables: &[(String, String)], archive: &Path) -> Vec<u64> {
    // No controller listens there.
    let args =
        ["--controller", "http://127.0.0.1:9", "files", "export", &key.name, "-o", archive.to_str().unwrap()];
    holdfast(&[&args[..], &["--files-store", store]].concat(), variables, 0).await;
    rows_in(untar(archive).await.path())
}

/// Unpacks an archive into a new directory beside it.
pub async fn untar(archive: impl AsRef<Path>) -> TempDir {
    let archive = archive.as_ref();
    let dir = tempfile::tempdir_in(archive.parent().unwrap()).unwrap();
    let tar = Command::new("tar").arg("-xf").arg(archive).current_dir(&dir).output().await.unwrap();
    assert!(tar.status.success(), "{tar:?}");
    dir
}

pub struct FilesCluster {
    pub cluster: Cluster,
}

impl FilesCluster {
    /// Waits until the cluster owns its store.
    pub async fn start(plan: ClusterBuilder) -> Self {
        let site = Self { cluster: plan.start().await };
        wait_until("the cluster owns its store", LONG, async || {
            let FilesStores { stores } = site.get("files/stores").await.success()?;
            match &stores[..] {
                [store] if store.epoch.is_some() && store.problem.is_none() => Ok(()),
                _ => Err(format!("{stores:?}")),
            }
        })
        .await;
        site
    }

    /// The URL of the first controller that runs.
    pub fn url(&self) -> String {
        self.cluster.url(self.cluster.controllers.iter().position(|it| it.pid().is_some()).unwrap_or(0))
    }

    pub async fn get(&self, path: &str) -> Answer {
        self.cluster.http.get(&format!("{}/ctrl/{path}", self.url())).await
    }

    /// As [`holdfast`], with this cluster.
    pub async fn holdfast(&self, args: &[&str], code: i32) -> String {
        holdfast(&[&["--controller", &self.url()], args].concat(), &[], code).await
    }

    /// Runs `templates put` or `templates deploy` with the key's configuration.
    pub async fn templates(&self, command: &str, template: &str, key: &Key, code: i32) -> String {
        let file = self.cluster.dir().join("template.json");
        fs::write(&file, key.spawn_config().to_string()).unwrap();
        self.holdfast(&["templates", command, template, file.to_str().unwrap()], code).await
    }

    /// Waits until `cluster status` says this.
    pub async fn wait_reported(&self, text: &str) {
        wait_slowly(&format!("the status says {text:?}"), LONG, async || {
            let status = cluster_status(&self.url()).await;
            if status.contains(text) { Ok(()) } else { Err(status) }
        })
        .await;
    }

    pub async fn wait_metric(&self, line: &str) {
        wait_slowly(line, LONG, async || {
            let page = self.cluster.metrics(0).await;
            let lines: Vec<_> = page.lines().filter(|it| it.starts_with("holdfast_files_")).collect();
            if lines.contains(&line) { Ok(()) } else { Err(lines.join("\n")) }
        })
        .await;
    }

    pub async fn drone(&self, index: usize) -> DroneInfo {
        let DronePage { drones, .. } = self.get("drones").await.ok();
        drones.into_iter().find(|drone| drone.name == self.cluster.drones[index].label).unwrap()
    }

    /// From now on only this drone takes new backends.
    pub async fn steer(&self, index: usize) {
        let client = self.cluster.client();
        for (at, drone) in self.cluster.drones.iter().enumerate() {
            let request = DrainRequest { deadline_ms: None, undo: at == index };
            client.drain_with(&self.cluster.name, &drone.label, &request).await.unwrap();
        }
    }

    /// Starts a drone that does not run, and waits until it has registered. It may be draining, and so never be ready.
    pub async fn restart(&mut self, index: usize) {
        let before = self.drone(index).await.incarnation;
        self.cluster.restart_drone(index);
        wait_until("the drone is back", LONG, async || {
            let drone = self.drone(index).await;
            if drone.incarnation != before && drone.last_heartbeat_age_ms.is_some() {
                Ok(())
            } else {
                Err(drone)
            }
        })
        .await;
    }

    /// Restarts a running drone so that it serves metrics, and returns their address.
    pub async fn restart_with_metrics(&mut self, index: usize) -> SocketAddr {
        let address = self.cluster.free_addr();
        self.cluster.drones[index].terminate().await;
        self.cluster.drones[index].set_flag("--metrics-listen", &address.to_string());
        self.restart(index).await;
        address
    }

    /// Reads `holdfast_drone_files_NAME` from the drone that serves metrics at `address`.
    pub async fn drone_metric(&self, address: SocketAddr, name: &str) -> u64 {
        let page = self.cluster.http.get(&format!("http://{address}/metrics")).await.text;
        metric(&page, &format!("holdfast_drone_files_{name}"))
    }

    /// Cuts the power of a drone's machine, and boots it again.
    pub async fn reboot(&mut self, index: usize, cut: PowerCut) {
        self.cluster.drones[index].power_off(cut);
        self.restart(index).await;
    }

    /// Writes back all of a drone's disk, as its kernel does within about 30 s.
    pub fn sync_disk(&self, index: usize) {
        nix::unistd::syncfs(fs::File::open(self.data_dir(index)).unwrap()).unwrap();
    }

    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.cluster.drones[index].data_dir()
    }

    /// The files of a key on a drone. `place` is `copies` or `unsaved`.
    pub fn copies(&self, index: usize, place: &str, key: &Key) -> Vec<PathBuf> {
        let dirs =
            fs::read_dir(self.data_dir(index).join("files").join(place)).into_iter().flatten().flatten();
        let is_its = |dir: &PathBuf| {
            fs::read_to_string(dir.join("key")).is_ok_and(|text| text.contains(&format!("\"{}\"", key.name)))
        };
        dirs.map(|entry| entry.path()).filter(is_its).map(|dir| dir.join("data")).collect()
    }

    /// Waits until a drone has set aside a copy with these rows.
    pub async fn wait_set_aside(&self, index: usize, key: &Key, rows: &[u64]) {
        wait_until("the unsaved copy is set aside", LONG, async || {
            let found: Vec<_> = self.copies(index, "unsaved", key).iter().map(|dir| rows_in(dir)).collect();
            if found.iter().any(|it| it == rows) { Ok(()) } else { Err(found) }
        })
        .await;
    }

    pub async fn files(&self, key: &Key) -> FilesInfo {
        self.get(&format!("key/files?name={}", key.name)).await.ok()
    }

    pub async fn wait_state(&self, key: &Key, state: FilesState) -> FilesInfo {
        let what = format!("the files of {} are {state:?}", key.name);
        let poll = async || -> Result<FilesInfo, String> {
            let files: FilesInfo = self.get(&format!("key/files?name={}", key.name)).await.success()?;
            if files.state == state { Ok(files) } else { Err(format!("{files:?}")) }
        };
        match state {
            // These follow a drone's retries or a timeout, which take seconds.
            FilesState::Unsaved | FilesState::Lost => wait_slowly(&what, LONG, poll).await,
            _ => wait_until(&what, LONG, poll).await,
        }
    }

    pub async fn saved(&self, key: &Key) -> Save {
        self.wait_state(key, FilesState::Saved).await.head.unwrap()
    }

    pub async fn try_connect(&self, key: &Key) -> Answer {
        self.cluster.http.post(&format!("{}/ctrl/connect", self.url()), &key.connect_body()).await
    }

    /// Connects until the key has a backend, and returns its id.
    pub async fn connect(&self, key: &Key) -> String {
        let connected: ConnectResponse =
            wait_until(&format!("{} gets a backend", key.name), LONG, async || {
                let answer = self.try_connect(key).await;
                assert_ne!(answer.status, 400, "{answer:?}");
                answer.success()
            })
            .await;
        assert_eq!(connected.files.is_some(), key.config.get("files").is_some(), "{connected:?}");
        connected.backend_id
    }

    /// Connects until the refusal is `FilesUnavailable` and says this. The key must not start meanwhile.
    pub async fn wait_unavailable(&self, key: &Key, text: &str) -> String {
        wait_slowly(&format!("a connect is refused with {text:?}"), LONG, async || {
            let answer = self.try_connect(key).await;
            assert!(!answer.status.is_success(), "{answer:?}");
            let is_it = answer.status == 503 && answer.json()["code"] == "FilesUnavailable";
            if is_it && answer.text.contains(text) { Ok(answer.text) } else { Err(answer) }
        })
        .await
    }

    /// Waits until a backend is ready, or has terminated.
    pub async fn outcome(&self, id: &str) -> BackendInfo {
        match self.cluster.wait_status(id, BackendStatus::Ready).await {
            backend if backend.status == BackendStatus::Ready => backend,
            _ => self.cluster.wait_status(id, BackendStatus::Terminated).await,
        }
    }

    /// Starts a backend, whose program must never run, and returns the message of its end.
    pub async fn failed_start(&self, key: &Key) -> String {
        wait_until("a start fails", LONG, async || {
            let id = self.connect(key).await;
            let client = self.cluster.client();
            // A drone retries a failing store for seconds.
            let backend = wait_slowly("the start succeeds or fails", LONG, async || {
                match client.get_backend(&id).await {
                    Ok(Some(info))
                        if matches!(info.status, BackendStatus::Ready | BackendStatus::Terminated) =>
                    {
                        Ok(info)
                    }
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
            assert_eq!(backend.status, BackendStatus::Terminated, "{backend:?}");
            assert!(self.cluster.journal.events().iter().all(|event| event.backend != id), "{backend:?}");
            if has_expired(&backend) { Err(backend) } else { Ok(backend.message.unwrap_or_default()) }
        })
        .await
    }

    /// Starts the key unless it runs, and reads its rows. Only the expiry of a key excuses a start that fails.
    pub async fn read(&self, key: &Key) -> (BackendInfo, Found) {
        wait_until(&format!("{} responds", key.name), 2 * LONG, async || {
            let id = self.connect(key).await;
            let backend = self.outcome(&id).await;
            if backend.status != BackendStatus::Ready {
                let output = self.cluster.output(&id);
                assert!(has_expired(&backend), "{backend:?}, which wrote: {output}");
                return Err(format!("{backend:?}"));
            }
            // PostgreSQL counts as ready before it listens.
            wait_until("the backend responds or ends", LONG, async || {
                match key.ask(&self.cluster.http, &backend, Request::Read).await {
                    Ok(found) => Ok(Ok((backend.clone(), found))),
                    Err(error) => match self.cluster.client().get_backend(&id).await.unwrap().unwrap() {
                        now if has_expired(&now) => Ok(Err(error)),
                        now if now.status == BackendStatus::Ready => Err(error),
                        now => panic!("{now:?}: {error}; it wrote: {}", self.cluster.output(&id)),
                    },
                }
            })
            .await
        })
        .await
    }

    /// Starts the key unless it runs, checks that it has exactly the acknowledged rows, and adds one.
    pub async fn wake(&self, key: &mut Key) -> BackendInfo {
        let mut unacknowledged = None;
        wait_until(&format!("{} takes a row", key.name), 2 * LONG, async || {
            // Boxed, since so many nested waits come close to the compiler's recursion limit.
            let (backend, found) = Box::pin(self.read(key)).await;
            key.rows.extend(unacknowledged.take().filter(|row| found.rows.contains(row)));
            assert_eq!(found.rows, key.rows, "the rows of {backend:?}");
            key.last_row += 1;
            unacknowledged = Some(key.last_row);
            key.ask(&self.cluster.http, &backend, Request::Add(key.last_row)).await?;
            key.rows.push(key.last_row);
            Ok::<_, String>(backend)
        })
        .await
    }

    pub async fn wake_at(&self, index: usize, key: &mut Key) -> BackendInfo {
        self.steer(index).await;
        let backend = self.wake(key).await;
        assert_eq!(backend.drone, self.cluster.drones[index].label);
        backend
    }

    /// Returns once the backend has terminated, which may be before its files are saved.
    pub async fn end(&self, backend: &str) {
        self.cluster.client().terminate(backend, TerminationKind::Soft).await.unwrap();
        self.cluster.wait_status(backend, BackendStatus::Terminated).await;
    }

    /// Wakes the key on a drone, ends it, and returns its save.
    pub async fn visit(&self, index: usize, key: &mut Key) -> Save {
        let backend = self.wake_at(index, key).await;
        self.end(&backend.id).await;
        self.saved(key).await
    }
}

/// That happens to a key with a short ttl on a busy machine.
fn has_expired(backend: &BackendInfo) -> bool {
    matches!(backend.termination_reason, Some(TerminationReason::KeyExpired | TerminationReason::Lost))
}
