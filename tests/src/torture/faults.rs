//! Making one fault, healing it, and waiting until what was hit works again.

use super::schedule::{Fault, Planned};
use super::site::{ENGINE_DRONE, Node, TortureHosts, UPGRADED_DRONE, poll_until};
use crate::checker::history::boot_us;
use crate::harness::binary;
use crate::hosts::{Host, Line, Lines};
use nix::sys::signal::Signal;
use serde::Serialize;
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::sleep;

/// Longest time in which a process that was asked to must end.
pub(super) const EXIT_WITHIN: Duration = Duration::from_secs(60);
/// Wall clocks of faulty hosts: minutes, days and years off.
const CLOCKS: [&str; 6] = ["+90", "-90", "+3600", "-86400", "+3650d", "-2y"];
/// Shortest and longest time of a slow sync, in milliseconds.
const SLOW_SYNC_MS: (u64, u64) = (20, 2_000);
/// How the name of a host of clients begins.
const CLIENT_HOST: &str = "clients-";

/// A fault that was made. Times are those of the history.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Made {
    pub(super) fault: Fault,
    /// The host, or the hosts.
    pub(super) target: String,
    pub(super) began_us: u64,
    /// When the fault was taken back.
    pub(super) healed_us: u64,
    /// When what was hit worked again.
    pub(super) recovered_us: u64,
    /// Why not.
    pub(super) problem: Option<String>,
}

impl Made {
    /// Whether it can keep controllers or drones from their work.
    pub(super) fn disturbs_cluster(&self) -> bool {
        !matches!(self.fault, Fault::ClockStep | Fault::GreedyBackend)
            && !matches!(self.fault, Fault::StoreDown | Fault::StoreSlow | Fault::StoreResponsesLost)
            && !self.target.starts_with(CLIENT_HOST)
    }
}

/// The index among `count` that a random number chooses.
fn index(choice: u64, count: usize) -> usize {
    usize::try_from(choice % count as u64).unwrap_or_default()
}

pub(super) fn pick<T: Copy>(all: &[T], choice: u64) -> T {
    all[index(choice, all.len())]
}

/// One of `nodes` whose process no other fault has, if there is one.
pub(super) async fn take<'a>(nodes: &[&'a Node], choice: u64) -> (&'a Node, MutexGuard<'a, Host>) {
    let first = index(choice, nodes.len());
    let turn = || (0..nodes.len()).map(|at| nodes[(first + at) % nodes.len()]);
    match turn().find_map(|node| Some((node, node.host.try_lock().ok()?))) {
        Some(taken) => taken,
        None => (nodes[first], nodes[first].host.lock().await),
    }
}

impl TortureHosts {
    /// Makes a fault at its time, which is now, and returns when everything that it hit works again.
    pub(super) async fn make_fault(&self, planned: Planned) -> Made {
        let (began_us, mut target) = (boot_us(), String::new());
        let lasts = Duration::from_millis(planned.lasts_ms);
        let done = match planned.fault {
            Fault::KillController | Fault::StopController => {
                self.end_or_stop(&self.members(), planned, lasts, &mut target).await
            }
            Fault::KillDrone | Fault::StopDrone => {
                let drones: Vec<&Node> = self.drones.iter().collect();
                self.end_or_stop(&drones, planned, lasts, &mut target).await
            }
            Fault::Partition
            | Fault::OneWayPartition
            | Fault::PartialPartition
            | Fault::Loss
            | Fault::Delay
            | Fault::SlowLink => self.hit_lines(planned, lasts, &mut target).await,
            Fault::DiskFull | Fault::SlowSync => self.hit_disk(planned, lasts, &mut target).await,
            Fault::AllDisksFull => self.fill_all_disks(lasts, &mut target).await,
            Fault::BadCertificates => self.spoil_certificates(planned.choice, lasts, &mut target).await,
            Fault::ClockStep => self.step_clock(planned.choice, lasts, &mut target).await,
            Fault::LostDisk => self.lose_disk(planned.choice, lasts, &mut target).await,
            Fault::RollingRestart => self.restart_all(lasts, &mut target).await,
            Fault::MemberReplacement => self.replace_member(planned.choice, &mut target).await,
            Fault::DroneUpgrade => self.upgrade_drone(planned.choice, lasts, &mut target).await,
            Fault::EngineRestart => self.restart_engine(planned.choice, lasts, &mut target).await,
            Fault::CopiedDataDir | Fault::ClonedDrone | Fault::ReplacedMachine => {
                self.change_machine(planned, lasts, &mut target).await
            }
            Fault::GreedyBackend => self.run_hog(planned, &mut target).await,
            Fault::StopGuard | Fault::HangingDisk => self.stall_guards(planned, lasts, &mut target).await,
            Fault::StoreDown | Fault::StoreSlow | Fault::StoreResponsesLost => {
                self.hit_store(planned, lasts, &mut target).await
            }
            Fault::DestroyedMachine => self.destroy_home(planned.choice, lasts, &mut target).await,
            Fault::LateCommit => self.commit_late(planned.choice, lasts, &mut target).await,
            Fault::PowerCutController | Fault::PowerCutAllControllers | Fault::PowerCutDrone => {
                self.hit_power(planned, lasts, &mut target).await
            }
            Fault::TornCopy => self.tear_copy(planned.choice, lasts, &mut target).await,
            Fault::EmptiedCopy | Fault::FlippedBits | Fault::LostCopy => {
                self.hit_copy(planned, lasts, &mut target).await
            }
            Fault::ReadOnlyCopies => self.make_copies_read_only(planned.choice, lasts, &mut target).await,
        };
        let recovered_us = boot_us();
        let (healed_us, problem) = match done {
            Ok(healed_us) => (healed_us, None),
            Err(problem) => (recovered_us, Some(problem)),
        };
        Made { fault: planned.fault, target, began_us, healed_us, recovered_us, problem }
    }

    /// Waits until a controller serves or a drone can be scheduled to.
    async fn works(&self, node: &Node) -> Result<(), String> {
        if node.shim.is_none() {
            return self.wait_drone(node).await;
        }
        // It may be replaced at any moment, and a spare never serves.
        let serves = async || if self.spare().at == node.at { Ok(()) } else { node.is_ready().await };
        poll_until(&format!("{} serves", node.name), serves).await
    }

    /// Waits until the nodes that a fault has hit work again. Returns the time of the call, at which the fault was healed.
    pub(super) async fn recover(&self, hit: &[&Node]) -> Result<u64, String> {
        let healed_us = boot_us();
        for node in hit {
            self.works(node).await?;
        }
        Ok(healed_us)
    }

    async fn end_or_stop(
        &self,
        nodes: &[&Node],
        planned: Planned,
        lasts: Duration,
        target: &mut String,
    ) -> Result<u64, String> {
        let (node, mut host) = take(nodes, planned.choice).await;
        target.clone_from(&node.name);
        if matches!(planned.fault, Fault::StopController | Fault::StopDrone) {
            host.process.signal(Signal::SIGSTOP);
            sleep(lasts).await;
            host.process.signal(Signal::SIGCONT);
        } else {
            host.process.kill9();
            sleep(lasts).await;
            host.process.start();
        }
        drop(host);
        self.recover(&[node]).await
    }

    /// A member or, a third of the time, the host of a drone or of clients; with its name.
    fn any_host(&self, choice: u64) -> (usize, String, Option<&Node>) {
        let nodes: Vec<&Node> = match choice % 6 {
            0 => self.drones.iter().collect(),
            1 => Vec::new(),
            _ => self.members(),
        };
        let choice = choice / 6 % 1_000;
        if nodes.is_empty() {
            let number = index(choice, self.clients.len());
            let at = self.controllers.len() + self.drones.len() + number;
            return (at, format!("{CLIENT_HOST}{number}"), None);
        }
        let node = pick(&nodes, choice);
        (node.at, node.name.clone(), Some(node))
    }

    async fn hit_lines(&self, planned: Planned, lasts: Duration, target: &mut String) -> Result<u64, String> {
        let (lines, hit): (Lines, Vec<&Node>) = if planned.fault == Fault::PartialPartition {
            let mut members = self.members();
            let a = members.remove(index(planned.choice, members.len()));
            let b = pick(&members, planned.choice / 7);
            *target = format!("{} and {}", a.name, b.name);
            (Lines::from([((a.at, b.at), Line::CUT), ((b.at, a.at), Line::CUT)]), vec![a, b])
        } else {
            let line = match planned.fault {
                Fault::Loss => Line { loss: 0.3, ..Line::default() },
                Fault::Delay => Line { delay_ms: 200, jitter_ms: 100, ..Line::default() },
                Fault::SlowLink => Line { bits_per_s: Some(1_000_000), ..Line::default() },
                _ => Line::CUT,
            };
            let (at, name, node) = self.any_host(planned.choice);
            *target = name;
            let mut lines = self.lines_of(at, line);
            if planned.fault == Fault::OneWayPartition {
                let cuts_outgoing = planned.choice & (1 << 40) != 0;
                lines.retain(|(from, _), _| (*from == at) == cuts_outgoing);
            }
            (lines, node.into_iter().collect())
        };
        let id = self.break_lines(lines);
        sleep(lasts).await;
        self.mend_lines(id);
        self.recover(&hit).await
    }

    async fn hit_disk(&self, planned: Planned, lasts: Duration, target: &mut String) -> Result<u64, String> {
        let node = pick(&self.members(), planned.choice);
        target.clone_from(&node.name);
        let shim = node.shim.as_ref().ok_or("a controller without a shim")?;
        if planned.fault == Fault::DiskFull {
            node.fill_disk().map_err(|error| format!("filling a disk: {error}"))?;
            sleep(lasts).await;
            node.free_disk().map_err(|error| format!("emptying a disk: {error}"))?;
        } else {
            let (least_ms, most_ms) = SLOW_SYNC_MS;
            shim.delay_syncs_ms(least_ms + planned.choice / 7 % (most_ms - least_ms));
            sleep(lasts).await;
            shim.heal();
        }
        self.recover(&[node]).await
    }

    async fn step_clock(&self, choice: u64, lasts: Duration, target: &mut String) -> Result<u64, String> {
        let nodes: Vec<&Node> = self.members().into_iter().chain(&self.drones).collect();
        let (node, offset) = (pick(&nodes, choice), pick(&CLOCKS, choice / 7));
        *target = format!("{} by {offset}", node.name);
        node.set_clock(offset);
        sleep(lasts).await;
        node.set_clock("+0");
        self.recover(&[node]).await
    }

    async fn lose_disk(&self, choice: u64, lasts: Duration, target: &mut String) -> Result<u64, String> {
        let _membership = self.membership.lock().await;
        let (node, host) = take(&self.members(), choice).await;
        target.clone_from(&node.name);
        self.replace_disk(node, host, lasts).await
    }

    /// Destroys a member's machine, and replaces the member with one on an empty disk. The caller holds
    /// [`Self::membership`].
    pub(super) async fn replace_disk(
        &self,
        node: &Node,
        mut host: MutexGuard<'_, Host>,
        lasts: Duration,
    ) -> Result<u64, String> {
        node.replace_machine(&mut host);
        sleep(lasts).await;
        host.process.start();
        drop(host);
        let healed_us = boot_us();
        self.remove_member(&node.peer_addr).await?;
        self.add_member(node).await?;
        Ok(healed_us)
    }

    async fn restart_all(&self, pause: Duration, target: &mut String) -> Result<u64, String> {
        "all members".clone_into(target);
        for node in self.members() {
            let mut host = node.host.lock().await;
            host.process.signal(Signal::SIGTERM);
            host.process.wait(EXIT_WITHIN).await;
            host.process.start();
            drop(host);
            self.works(node).await?;
            sleep(pause).await;
        }
        Ok(boot_us())
    }

    async fn replace_member(&self, choice: u64, target: &mut String) -> Result<u64, String> {
        let _membership = self.membership.lock().await;
        let (old, spare) = (pick(&self.members(), choice), self.spare());
        *target = format!("{} by {}", old.name, spare.name);
        self.add_member(spare).await?;
        self.remove_member(&old.peer_addr).await?;
        self.set_spare(old);
        let mut host = old.host.lock().await;
        old.replace_machine(&mut host);
        host.process.start();
        Ok(boot_us())
    }

    async fn restart_engine(&self, choice: u64, lasts: Duration, target: &mut String) -> Result<u64, String> {
        let mut engine = self.engine.as_ref().ok_or("a site without an engine")?.lock().await;
        let (is_killed, live_restore) = (choice & 1 == 0, choice & 2 == 0);
        *target = format!(
            "{} by {}",
            self.drones[ENGINE_DRONE].name,
            if is_killed { "SIGKILL" } else { "SIGTERM" }
        );
        if is_killed {
            engine.dockerd.kill9();
        } else {
            engine.terminate().await;
        }
        sleep(lasts).await;
        engine.run(live_restore).map_err(|error| format!("starting the engine: {error}"))?;
        let healed_us = boot_us();
        self.wait_container().await?;
        Ok(healed_us)
    }

    async fn upgrade_drone(&self, choice: u64, pause: Duration, target: &mut String) -> Result<u64, String> {
        let drones: Vec<&Node> = self.drones.iter().collect();
        let (node, mut host) = take(&drones, choice).await;
        target.clone_from(&node.name);
        host.process.signal(Signal::SIGHUP);
        host.process.wait(EXIT_WITHIN).await;
        let (installed, upgraded) = (binary("holdfast-drone"), self.dir.join(UPGRADED_DRONE));
        let program = if host.process.program() == upgraded { installed } else { upgraded };
        host.process.set_program(&program);
        sleep(pause).await;
        host.process.start();
        drop(host);
        self.recover(&[node]).await
    }
}
