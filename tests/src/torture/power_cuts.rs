//! Power cuts of controllers' and drones' machines, which then boot again on what their disks have kept.

use super::faults::{pick, take};
use super::file_keys::TEARING;
use super::schedule::{Fault, Planned};
use super::site::{Node, TortureHosts};
use super::store::StoreFault;
use crate::harness::{FileSystem, PowerCut};
use crate::hosts::{Host, Line};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep};

/// Long enough for a drone to see that a key's files have stopped changing, and to sync them.
const QUIET_FOR: Duration = Duration::from_secs(4);
/// Long enough for each writer to send a write.
const WRITES_ARRIVE_WITHIN: Duration = Duration::from_millis(800);

/// The number of power cuts, by role and file system.
#[derive(Debug, Default)]
pub(super) struct PowerCutCounts(Mutex<BTreeMap<(&'static str, FileSystem), usize>>);

impl PowerCutCounts {
    /// A line for the report.
    pub(super) fn line(&self) -> String {
        let counts = self.0.lock();
        let of_role = |role| {
            let count = |file_system| counts.get(&(role, file_system)).copied().unwrap_or(0);
            let parts = FileSystem::ALL.map(|file_system| format!("{} on {file_system}", count(file_system)));
            format!("of {role} {}", parts.join(" and "))
        };
        format!("power cuts with a reboot: {}; {}", of_role("controllers"), of_role("drones"))
    }
}

impl TortureHosts {
    /// Cuts the power of these machines together, and boots them after `lasts`.
    async fn cut_power(&self, mut hit: Vec<(&Node, MutexGuard<'_, Host>)>, cut: PowerCut, lasts: Duration) {
        // A machine without power closes no connection.
        let lines = hit.iter().flat_map(|(node, _)| self.lines_of(node.at, Line::CUT));
        let silence = self.break_lines(lines.collect());
        for (node, host) in &mut hit {
            host.process.power_off(cut);
            let role = if node.shim.is_some() { "controllers" } else { "drones" };
            *self.power_cuts.0.lock().entry((role, node.machine().file_system())).or_default() += 1;
        }
        sleep(lasts).await;
        self.mend_lines(silence);
        for (node, host) in &mut hit {
            host.process.start();
            // The cut may have undone the end of a full disk. One that stays full is noticed.
            let _ = node.free_disk();
        }
    }

    /// Cuts the power of one drone, of one controller or of all controllers.
    pub(super) async fn hit_power(
        &self,
        planned: Planned,
        lasts: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let mut hit = Vec::new();
        if planned.fault == Fault::PowerCutAllControllers {
            "all members".clone_into(target);
            for node in &self.controllers {
                hit.push((node, node.host.lock().await));
            }
        } else {
            let is_drone = planned.fault == Fault::PowerCutDrone;
            let nodes = if is_drone { self.store_drones().iter().collect() } else { self.members() };
            hit.push(take(&nodes, planned.choice).await);
            target.clone_from(&hit[0].0.name);
        }
        let nodes: Vec<&Node> = hit.iter().map(|(node, _)| *node).collect();
        let cut = pick(&[PowerCut::Sudden, PowerCut::AfterCommit], planned.choice >> 40);
        self.cut_power(hit, cut, lasts).await;
        self.recover(&nodes).await
    }

    /// Lets the keys whose files tear be quiet, then lets writes arrive that cannot be saved, and cuts the
    /// power under one of them.
    pub(super) async fn tear_copy(
        &self,
        choice: u64,
        lasts: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let one_at_a_time = self.aimed_at_home.lock().await;
        let (_, home) = self.busy_home(&TEARING, choice).await?;
        target.clone_from(&home.name);
        let host = home.host.lock().await;
        *self.quiet_until.lock() = Instant::now() + QUIET_FOR;
        sleep(QUIET_FOR).await;
        let down = self.fail_store_for(home, StoreFault::Down);
        sleep(WRITES_ARRIVE_WITHIN).await;
        tokio::join!(biased; self.cut_power(vec![(home, host)], PowerCut::AfterCommit, lasts), async { drop(down) });
        drop(one_at_a_time);
        self.recover(&[home]).await
    }
}
