//! A service whose backend runs the shell commands of a test. It starts on the first of two drones, whose
//! metrics the test reads.

use super::database::Engine;
use super::key::Key;
use super::service::{Service, Setup, plan};
use super::site::rows_in;
use super::visitor::assert_none_lost;
use holdfast_api::BackendStatus;
use holdfast_api::files::SaveKind;
use holdfast_tests::harness::{Http, LONG, wait_slowly};
use nix::unistd::Uid;
use serde_json::{Value, json};
use std::fs;
use std::net::SocketAddr;
use tempfile::TempDir;
use tokio::process::Command;

/// A command that makes so many small files below `tree`, a hundred in each directory. No two are equal.
pub fn make_tree(files: usize) -> String {
    let directories = files / 100;
    format!(
        "for n in $(seq {directories}); do mkdir -p tree/$n; seq $n'00' $n'99' | split -l 1 - tree/$n/; done"
    )
}

/// Reaches one backend directly, so it needs no drone and waits for no save.
pub struct Shell {
    http: Http,
    address: String,
}

impl Shell {
    /// Runs a command, which must succeed, and returns its output.
    pub async fn run(&self, command: &str) -> String {
        let hex: Vec<String> = command.bytes().map(|byte| format!("{byte:02x}")).collect();
        let url = format!("http://{}/run/{}/{}", self.address, rand::random::<u64>(), hex.concat());
        let job = wait_slowly(command, 10 * LONG, async || {
            let job: Value = self.http.get(&url).await.ok();
            if job["code"].is_null() { Err("it is still running") } else { Ok(job) }
        })
        .await;
        assert_eq!(job["code"], 0, "{command}: {job}");
        job["output"].as_str().unwrap().trim().to_owned()
    }
}

pub struct ShellService {
    pub service: Service,
    metrics: SocketAddr,
}

impl ShellService {
    pub async fn start(files: Value) -> Self {
        let mut setup = Setup::new(plan().drones(2), Engine::Plain).await;
        let server = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/files/shell_server.py");
        setup.key = Key::new("k", json!({"command": ["python3", "-I", "-S", server]}));
        let metrics = setup.site.restart_with_metrics(0).await;
        setup.site.steer(0).await;
        Self { service: setup.files(files).start().await, metrics }
    }

    /// The shell of the backend that responds at the key URL.
    pub async fn shell(&self) -> Shell {
        let cluster = &self.service.site.cluster;
        let backend = cluster.wait_status(&self.service.backend().await, BackendStatus::Ready).await;
        Shell { http: cluster.http.clone(), address: backend.address.unwrap().to_string() }
    }

    /// The first drone's `holdfast_drone_files_NAME_total`.
    pub async fn counter(&self, name: &str) -> u64 {
        self.service.site.drone_metric(self.metrics, &format!("{name}_total")).await
    }

    /// Waits until the first drone watches so many inodes. Only root can see that, and other file systems are
    /// never watched.
    pub async fn wait_watched(&self, inodes: usize) {
        let file_system = self.shell().await.run("stat -f -c %T .").await;
        if !Uid::effective().is_root() || !["ext2/ext3", "xfs", "btrfs"].contains(&file_system.as_str()) {
            return;
        }
        let descriptors = format!("/proc/{}/fdinfo", self.service.site.cluster.drones[0].pid().unwrap());
        wait_slowly("the drone watches the files", LONG, async || {
            // A drone begins to watch a directory at a save.
            self.service.visitor.write().await;
            let entries = fs::read_dir(&descriptors).unwrap().flatten();
            let texts = entries.filter_map(|entry| fs::read_to_string(entry.path()).ok());
            let watches: usize = texts.map(|text| text.matches("inotify wd:").count()).sum();
            if watches >= inodes { Ok(()) } else { Err(watches) }
        })
        .await;
    }

    /// Writes a row, and returns the last save unpacked. It must have every acknowledged row, and otherwise
    /// equal the backend's directory without the entries whose names match `excluded`.
    pub async fn assert_saved(&self, excluded: &[&str]) -> TempDir {
        let Service { site, key, visitor, .. } = &self.service;
        visitor.write().await;
        let acks = visitor.acks();
        let head = site.files(key).await.head.expect("a save");
        assert_eq!(head.kind, SaveKind::Running);
        let unpacked = self.service.unpack(&head).await;
        assert_none_lost(&acks, &rows_in(unpacked.path()), "the last save");

        let mut diff = Command::new("diff");
        diff.args(["--recursive", "--brief", "--no-dereference", "--exclude=row-*"]);
        diff.args(excluded.iter().map(|pattern| format!("--exclude={pattern}")));
        let diff = diff.arg(unpacked.path()).arg(&site.copies(0, "copies", key)[0]).output().await.unwrap();
        assert!(diff.status.success(), "{diff:?}");
        unpacked
    }

    /// Ends the backend. Its final save reads everything, and must find no change that the earlier saves have
    /// missed.
    pub async fn end(&self) {
        let Service { site, key, .. } = &self.service;
        site.end(&self.service.backend().await).await;
        site.saved(key).await;
        assert_eq!(self.counter("missed_changes").await, 0);
    }

    /// Ends the backend, and starts one on the second drone, which must have every acknowledged row.
    pub async fn move_away(&self) -> Shell {
        self.end().await;
        self.service.site.steer(1).await;
        self.service.visitor.read_all().await;
        assert_eq!(self.service.home().await, 1);
        self.shell().await
    }
}
