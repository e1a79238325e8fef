//! Faults of the cluster that must end no backend and no command.

use super::backend::connect;
use super::{CONTROLLERS, TTL_S, Verdict};
use crate::beats::{Beats, phase_ms, sleep_until_ms};
use crate::child::Server;
use crate::holdfast::hosted::Hosted;
use crate::problem::{During, Result};
use futures::future::join_all;
use holdfast_api::LeaseConfig;
use holdfast_tests::harness::{LONG, boot_ms};
use holdfast_tests::power::clean_tmpfs_dir;
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::Duration;
use tokio::time::sleep;

/// Machines with holders in a run of a hiccup.
const MACHINES: u16 = 3;
/// `RestartSec` of the drone's systemd unit.
const DRONE_RESTART: Duration = Duration::from_secs(1);
/// Time for a holder whose deadline has passed to end, in milliseconds.
const END_MS: u64 = 2_000;
/// How much of a drone's log is shown when its backend has ended.
const LOG_END_BYTES: usize = 2_048;

/// A backend and a command of `holdfast run` on the host of one drone.
struct Holders {
    backend: Beats,
    command: Beats,
    wrapper: Server,
}

fn pools(drones: u16) -> Vec<String> {
    (0..drones).map(|drone| format!("p{drone}")).collect()
}

impl Holders {
    /// Starts both under keys that begin with `name`, and waits until they run.
    async fn start(hosted: &Hosted, dir: &Path, drone: u16, name: &str, ttl_s: Option<u64>) -> Result<Self> {
        let [backend, command] =
            ["backend", "command"].map(|kind| Beats::new(dir, format!("{name}-{kind}-{drone}")));
        let host = hosted.drones[usize::from(drone)].at;
        let wrapper = command.wrap(&hosted.net, host, &hosted.wrapper(&command.key, ttl_s))?;
        connect(hosted, &backend, &format!("p{drone}"), ttl_s).await?;
        backend.started().await?;
        command.started().await.during(wrapper.log_tail())?;
        Ok(Self { backend, command, wrapper })
    }

    /// Returns whether the backend and the command have ended, and prints the log of each that has.
    async fn ended(&self, hosted: &Hosted, drone: usize) -> [bool; 2] {
        let (backend_runs, command_runs) =
            tokio::join!(self.backend.is_undisturbed(), self.command.is_undisturbed());
        if !backend_runs {
            let log = hosted.drones[drone].process.log();
            let end = &log[log.floor_char_boundary(log.len().saturating_sub(LOG_END_BYTES))..];
            eprintln!("{} has ended; the log of its drone ends with:\n{end}", self.backend.key);
        }
        if !command_runs {
            eprintln!("{} has ended; its wrapper wrote:\n{}", self.command.key, self.wrapper.log_tail());
        }
        [!backend_runs, !command_runs]
    }
}

/// Checks the holders of all drones, which are in the order of the drones.
async fn ended(hosted: &Hosted, holders: &[Holders]) -> Vec<[bool; 2]> {
    join_all(holders.iter().enumerate().map(|(drone, holders)| holders.ended(hosted, drone))).await
}

fn verdict(checks: &[[bool; 2]]) -> Verdict {
    let [backends, commands] = [0, 1].map(|kind| checks.iter().filter(|ended| ended[kind]).count());
    let all = checks.len();
    Verdict {
        measured: format!("{backends} of {all} backends and {commands} of {all} commands ended"),
        is_met: backends + commands == 0,
    }
}

/// A short fault.
#[derive(Debug, Clone, Copy)]
pub enum Hiccup {
    /// `kill -9` of the leader.
    Kill,
    /// SIGSTOP of the leader.
    Freeze,
    /// No packet reaches or leaves the leader.
    CutOff,
    /// SIGTERM and a start of each controller in turn, the leader last.
    Rolling,
    /// What `systemctl reload` does, to every drone.
    Reload,
}

impl Hiccup {
    async fn begin(self, hosted: &mut Hosted, leader: usize) {
        match self {
            Self::Kill => hosted.controllers[leader].process.kill9(),
            Self::Freeze => hosted.controllers[leader].process.signal(Signal::SIGSTOP),
            Self::CutOff => hosted.net.cut_off(leader),
            Self::Rolling => {
                for step in 1..=CONTROLLERS {
                    let host = &mut hosted.controllers[(leader + step) % CONTROLLERS];
                    host.process.signal(Signal::SIGTERM);
                    host.process.wait(LONG).await;
                    host.process.start();
                    host.wait_ready().await;
                }
            }
            Self::Reload => {
                join_all(hosted.drones.iter_mut().map(async |host| {
                    host.process.signal(Signal::SIGHUP);
                    host.process.wait(LONG).await;
                    sleep(DRONE_RESTART).await;
                    host.process.start();
                }))
                .await;
            }
        }
    }

    fn heal(self, hosted: &mut Hosted, leader: usize) {
        match self {
            Self::Kill => hosted.controllers[leader].process.start(),
            Self::Freeze => hosted.controllers[leader].process.signal(Signal::SIGCONT),
            Self::CutOff => hosted.net.heal(),
            Self::Rolling | Self::Reload => {}
        }
    }
}

/// Makes a hiccup `runs` times, one after the other. Holders stay from run to run unless one has ended.
pub async fn hiccups(hiccup: Hiccup, runs: u16) -> Result<Verdict> {
    let (dir, mut hosted) =
        (clean_tmpfs_dir("beats-"), Hosted::start(CONTROLLERS, &pools(MACHINES), 0, &[]).await?);
    let lease = LeaseConfig::of_ttl(TTL_S * 1_000);
    let (mut holders, mut checks) = (Vec::new(), Vec::new());
    for run in 0..runs {
        if holders.is_empty() {
            for drone in 0..MACHINES {
                let name = format!("{hiccup:?}-{run}");
                holders.push(Holders::start(&hosted, dir.path(), drone, &name, Some(TTL_S)).await?);
                sleep(Duration::from_millis(lease.renew_ms) / u32::from(MACHINES)).await;
            }
        }
        let leader = hosted.leader().await;
        sleep(Duration::from_millis(phase_ms(lease.renew_ms, run, runs))).await;
        hiccup.begin(&mut hosted, leader).await;
        sleep(Duration::from_millis(lease.expiry_ms)).await;
        hiccup.heal(&mut hosted, leader);
        hosted.wait_whole().await;
        // An end that the healing causes is seen by the next run, and the last run has none after it.
        sleep(Duration::from_millis(if run + 1 == runs { lease.expiry_ms } else { END_MS })).await;
        let ended = ended(&hosted, &holders).await;
        if ended.as_flattened().contains(&true) {
            holders.clear();
        }
        checks.extend(ended);
    }
    Ok(verdict(&checks))
}

/// A time in which the leader and a follower are dead.
pub struct Outage {
    /// The holders' ttl, which is the cluster's ceiling too. `None` is the default lease.
    pub ttl_s: Option<u64>,
    /// From the kill until both are started again. They need some more time to elect a leader.
    pub length: Duration,
}

impl Outage {
    /// Makes one outage. Each run is a machine whose holders meet it at another point between two renewals.
    pub async fn measure(self, runs: u16) -> Result<Verdict> {
        let lease = LeaseConfig::default().or_ttl(self.ttl_s.map(|ttl_s| ttl_s * 1_000));
        let ceiling = self.ttl_s.map(|ttl_s| format!("--max-ttl={ttl_s}s"));
        let init: Vec<&str> = ceiling.as_deref().into_iter().collect();
        let (dir, mut hosted) =
            (clean_tmpfs_dir("beats-"), Hosted::start(CONTROLLERS, &pools(runs), 0, &init).await?);
        let (began_ms, mut holders) = (boot_ms(), Vec::new());
        for run in 0..runs {
            sleep_until_ms(began_ms + phase_ms(lease.renew_ms, run, runs)).await;
            holders.push(Holders::start(&hosted, dir.path(), run, "outage", self.ttl_s).await?);
        }
        let leader = hosted.leader().await;
        sleep_until_ms(began_ms + lease.renew_ms).await;
        let (dead, killed_ms) = ([leader, (leader + 1) % CONTROLLERS], boot_ms());
        dead.iter().for_each(|at| hosted.controllers[*at].process.kill9());
        sleep(self.length).await;
        dead.iter().for_each(|at| hosted.controllers[*at].process.start());
        // Whatever runs after this has been renewed since the outage.
        sleep_until_ms(killed_ms + lease.soft_terminate_ms + END_MS).await;
        Ok(verdict(&ended(&hosted, &holders).await))
    }
}
