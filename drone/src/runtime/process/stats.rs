//! Reports the resource usage of a backend's processes as Plane's `BackendMetrics`.
//!
//! The figures come from `/proc`, because most backends have no cgroup that counts memory. All backends report at the same
//! moments, so that one scan serves them all.

use crate::resources::memory::{cgroup_limit, machine_bytes};
use crate::runtime::agent_link::AgentLink;
use holdfast_api::http::BackendMetrics;
use holdfast_guard::{memory_cgroup_of, processes};
use nix::unistd::{SysconfVar, sysconf};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(30);
/// Interval between measurements until the first report.
const INTERVAL_FIRST: Duration = Duration::from_secs(5);
const SCAN_VALID: Duration = Duration::from_secs(2);
/// The length of a clock tick in `/proc`.
const TICK_NS: u64 = 10_000_000;
/// The names of the processes that supervise a backend. Their own CPU time and memory are not counted as the
/// backend's usage, but the CPU time of the children that they have reaped is.
const SUPERVISORS: [&str; 3] = ["holdfast-guard", "holdfast-init", "holdfast-deputy"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Used {
    cpu_ticks: u64,
    resident_pages: u64,
    /// The resident pages that belong to files or shared memory.
    file_pages: u64,
}

#[derive(Debug, Default)]
struct Scan {
    used: HashMap<i32, Used>,
    children: HashMap<i32, Vec<i32>>,
    /// The ticks of all CPUs since boot, including idle time.
    machine_ticks: u64,
}

impl Scan {
    fn read() -> Option<Self> {
        let machine = std::fs::read_to_string("/proc/stat").ok()?;
        // Sum the same CPU time fields of `/proc/stat` as a container engine does.
        let ticks =
            machine.split_ascii_whitespace().skip(1).take(7).filter_map(|field| field.parse::<u64>().ok());
        let mut scan = Self { machine_ticks: ticks.sum(), ..Self::default() };
        for pid in processes::pids().ok()? {
            if let [Ok(Some(stat)), Ok(Some(statm))] =
                ["stat", "statm"].map(|file| processes::read(pid, file))
            {
                scan.add(pid, &String::from_utf8_lossy(&stat), &String::from_utf8_lossy(&statm));
            }
        }
        Some(scan)
    }

    /// Adds a process from its `stat` and `statm` files (see proc(5)). Returns `None` if they do not parse.
    fn add(&mut self, pid: i32, stat: &str, statm: &str) -> Option<()> {
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(')')?;
        let field = |number: usize| rest.split_ascii_whitespace().nth(number - 3)?.parse::<u64>().ok();
        let pages = |at: usize| statm.split_ascii_whitespace().nth(at)?.parse::<u64>().ok();
        let mut used = Used { cpu_ticks: field(16)? + field(17)?, ..Used::default() };
        if !SUPERVISORS.contains(&name) {
            used.cpu_ticks += field(14)? + field(15)?;
            (used.resident_pages, used.file_pages) = (pages(1)?, pages(2)?);
        }
        self.children.entry(i32::try_from(field(4)?).ok()?).or_default().push(pid);
        self.used.insert(pid, used);
        Some(())
    }

    fn of_tree(&self, root: i32) -> Used {
        let (mut sum, mut pending) = (Used::default(), vec![root]);
        while let Some(pid) = pending.pop() {
            let used = self.used.get(&pid).copied().unwrap_or_default();
            sum.cpu_ticks += used.cpu_ticks;
            sum.resident_pages += used.resident_pages;
            sum.file_pages += used.file_pages;
            // A pid that was reused during the scan can make the root its own descendant.
            pending.extend(self.children.get(&pid).into_iter().flatten().filter(|child| **child != root));
        }
        sum
    }
}

#[derive(Debug, Clone)]
pub(super) struct Meter {
    began: Instant,
    /// The last scan and its end time. Locked during a scan, so that hung scans do not pile up.
    latest: Arc<Mutex<Option<(Instant, Scan)>>>,
}

impl Meter {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), latest: Arc::default() }
    }

    /// Sleeps until the next multiple of `interval`, and then returns the resource usage of `guard`'s process
    /// tree and the machine's total CPU ticks.
    async fn measure(&self, guard: i32, interval: Duration) -> Option<(Used, u64)> {
        sleep(interval - Duration::from_nanos_u128(self.began.elapsed().as_nanos() % interval.as_nanos()))
            .await;
        let mut latest = Arc::clone(&self.latest).lock_owned().await;
        if latest.as_ref().is_none_or(|(at, _)| at.elapsed() > SCAN_VALID) {
            let scan = move || {
                *latest = Scan::read().map(|scan| (Instant::now(), scan));
                latest
            };
            latest = spawn_blocking(scan).await.ok()?;
        }
        let (_, scan) = latest.as_ref().filter(|(_, scan)| scan.used.contains_key(&guard))?;
        Some((scan.of_tree(guard), scan.machine_ticks))
    }

    /// Periodically reports the usage of a guard's descendants. `group` names their cgroup. Never returns.
    pub(super) async fn report_usage(
        &self,
        (backend, group): (&str, &str),
        guard: i32,
        agent: &AgentLink,
    ) -> ! {
        let Ok(Some(page_bytes)) = sysconf(SysconfVar::PAGE_SIZE) else { std::future::pending().await };
        let page_bytes = page_bytes.unsigned_abs();
        let limit = || memory_cgroup_of(group).and_then(|dir| cgroup_limit(&dir)).or_else(machine_bytes);
        // The first sample is only the baseline for the CPU counters.
        let (mut last, mut interval, mut mem_limit) = (None, INTERVAL_FIRST, None);
        loop {
            let Some((used, machine_ticks)) = self.measure(guard, interval).await else { continue };
            let Some((cpu_before, machine_before)) = last.replace((used.cpu_ticks, machine_ticks)) else {
                continue;
            };
            (interval, mem_limit) = (INTERVAL, mem_limit.or_else(limit));
            let private_bytes = used.resident_pages.saturating_sub(used.file_pages) * page_bytes;
            agent.offer_metrics(BackendMetrics {
                backend_id: backend.to_owned(),
                mem_used: private_bytes,
                mem_total: used.resident_pages * page_bytes,
                mem_active: private_bytes,
                mem_inactive: used.file_pages * page_bytes,
                mem_unevictable: 0,
                mem_limit: mem_limit.unwrap_or_default(),
                cpu_used: used.cpu_ticks.saturating_sub(cpu_before).saturating_mul(TICK_NS),
                sys_cpu: machine_ticks.saturating_sub(machine_before).saturating_mul(TICK_NS),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_uses_what_all_below_its_guard_use_and_what_its_supervisors_have_reaped() {
        let mut scan = Scan::default();
        // The guard's parent has its own child's number, as after a reuse.
        for (pid, name, parent) in [
            (10, "holdfast-guard", 12),
            (11, "holdfast-init", 10),
            (12, "a) b", 10),
            (13, "orphan", 11),
            (20, "other", 1),
        ] {
            let stat =
                format!("{pid} ({name}) S {parent} 7 7 0 -1 4194304 0 0 0 0 100 200 1 2 20 0 1 0 4321");
            assert_eq!(scan.add(pid, &stat, "900 50 20 1 0 30 0\n"), Some(()));
        }
        assert_eq!(scan.add(14, "14 (cut", ""), None);
        assert_eq!(
            scan.of_tree(10),
            Used { cpu_ticks: 2 * 300 + 4 * 3, resident_pages: 100, file_pages: 40 }
        );
    }
}
