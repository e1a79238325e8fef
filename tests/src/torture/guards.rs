//! Guards that stall and never continue, or whose backend uses up a resource. Their keys must be free again all the same.

use super::schedule::{Fault, Planned};
use super::site::{Node, TortureHosts, poll_until};
use crate::checker::history::boot_us;
use nix::sys::signal::{Signal, killpg};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use reqwest::Method;
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// What a greedy `test-backend` takes.
const HOGS: [&str; 4] = ["cpu:1000", "processes:200", "memory:512", "output:4096"];
/// Far longer than its lease, in milliseconds.
const HOG_LIVES_MS: u64 = 30_000;

impl TortureHosts {
    /// Starts a backend that uses up a resource and ignores SIGTERM, and lets its lease run out.
    pub(super) async fn run_hog(&self, planned: Planned, target: &mut String) -> Result<u64, String> {
        let key = format!("greedy-{}", planned.at_ms);
        HOGS[(planned.choice % HOGS.len() as u64) as usize].clone_into(target);
        let mut env = self.backend_env(&key, HOG_LIVES_MS);
        env["IGNORE_TERM"] = json!("1");
        env["HOG"] = json!(target);
        let body = json!({"key": {"name": key}, "spawn_config": self.process(env)});
        let held: Value = self.command(Method::POST, "/ctrl/connect", Some(body)).await?.read();
        self.command(Method::POST, "/ctrl/key/prevent-renewal", Some(json!({"name": key}))).await?;
        self.wait_ended(held["backend_id"].as_str().unwrap_or_default()).await?;
        Ok(boot_us())
    }

    async fn wait_ended(&self, backend: &str) -> Result<(), String> {
        poll_until(&format!("{backend} has ended"), async || {
            let answer = self.command(Method::GET, &format!("/pub/b/{backend}/status"), None).await?;
            if answer.read::<Value>()["status"] == "terminated" { Ok(()) } else { Err(answer.text) }
        })
        .await
    }

    /// Stalls the guard of a running backend, and waits until that backend is reported as ended.
    pub(super) async fn stall_guards(
        &self,
        planned: Planned,
        delay: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let (guard, backend, dir) =
            poll_until("a guard runs", async || self.any_guard(planned.choice)).await?;
        target.clone_from(&backend);
        if planned.fault == Fault::HangingDisk {
            // Opening it for writing waits for a reader. The backend may have ended meanwhile.
            let mut machines = self.store_drones().iter().map(Node::machine);
            let reached = machines.find_map(|machine| machine.reach(&dir)).unwrap_or_else(|| dir.clone());
            let _ = mkfifo(&reached.join("outcome.new"), Mode::S_IRWXU);
        }
        if planned.fault == Fault::HangingDisk || planned.choice & 1 == 0 {
            self.command(Method::POST, &format!("/ctrl/b/{backend}/soft-terminate"), None).await?;
            tokio::time::sleep(delay / 10).await;
        }
        if planned.fault == Fault::StopGuard && guarded_by(guard).is_some_and(|its| its == dir) {
            let _ = killpg(Pid::from_raw(guard), Signal::SIGSTOP);
        }
        let healed_us = boot_us();
        self.wait_ended(&backend).await?;
        Ok(healed_us)
    }

    /// This run's guards, and the directories of their backends.
    fn guards(&self) -> Vec<(i32, PathBuf)> {
        let pids = fs::read_dir("/proc").expect("/proc").flatten();
        let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter_map(|pid| Some((pid, guarded_by(pid)?)))
            .filter(|(_, dir)| dir.starts_with(&self.dir))
            .collect()
    }

    /// One of this run's guards, its backend, and the backend's directory.
    fn any_guard(&self, choice: u64) -> Result<(i32, String, PathBuf), String> {
        let mut guards = self.guards();
        let at = (choice / 2).checked_rem(guards.len() as u64).ok_or("there is none")?;
        let (guard, dir) = guards.swap_remove(at as usize);
        Ok((guard, dir.file_name().unwrap_or_default().to_string_lossy().into_owned(), dir))
    }
}

/// The directory of a guard's backend, which holds its standard error. `None` for other processes.
fn guarded_by(pid: i32) -> Option<PathBuf> {
    fs::read(format!("/proc/{pid}/comm")).ok().filter(|name| name == b"holdfast-guard\n")?;
    Some(fs::read_link(format!("/proc/{pid}/fd/2")).ok()?.parent()?.to_owned())
}
