//! Guards that stall and never continue. Their keys must be free again all the same.

use super::schedule::{Fault, Planned};
use super::site::{Site, patiently};
use crate::checker::history::boot_us;
use nix::sys::signal::{Signal, killpg};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use reqwest::Method;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

impl Site {
    /// Stalls the guard of a running backend, and waits until that backend is reported as ended.
    pub(super) async fn stall_guards(
        &self,
        planned: Planned,
        delay: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let (guard, backend, dir) =
            patiently("a guard runs", async || self.any_guard(planned.choice)).await?;
        target.clone_from(&backend);
        if planned.fault == Fault::HangingDisk {
            // Opening it for writing waits for a reader. The backend may have ended meanwhile.
            let _ = mkfifo(&dir.join("outcome.new"), Mode::S_IRWXU);
        }
        if planned.fault == Fault::HangingDisk || planned.choice & 1 == 0 {
            self.command(Method::POST, &format!("/ctrl/b/{backend}/soft-terminate"), None).await?;
            tokio::time::sleep(delay / 10).await;
        }
        if planned.fault == Fault::StopGuard && guarded_by(guard).is_some_and(|its| its == dir) {
            let _ = killpg(Pid::from_raw(guard), Signal::SIGSTOP);
        }
        let healed_us = boot_us();
        patiently(&format!("{backend} has ended"), async || {
            let answer = self.command(Method::GET, &format!("/pub/b/{backend}/status"), None).await?;
            if answer.read::<Value>()["status"] == "terminated" { Ok(()) } else { Err(answer.text) }
        })
        .await?;
        Ok(healed_us)
    }

    /// One of this run's guards, its backend, and the backend's directory.
    fn any_guard(&self, choice: u64) -> Result<(i32, String, PathBuf), String> {
        let pids = fs::read_dir("/proc").map_err(|error| error.to_string())?.flatten();
        let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let mut guards: Vec<_> = pids.filter_map(|pid| Some((pid, guarded_by(pid)?))).collect();
        guards.retain(|(_, dir)| dir.starts_with(&self.dir));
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
