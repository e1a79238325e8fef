//! The machine of a holder loses its power. A run is two take-overs: of a command, and of a backend in a pool of two drones.

use super::backend::connect;
use super::{CONTROLLERS, TTL_S, Verdict};
use crate::beats::{Beats, phase_ms, sleep_until_ms};
use crate::holdfast::hosted::Hosted;
use crate::problem::{During, Result};
use crate::takeover::report::successor;
use crate::takeover::trial::{Fault, SETTLE_MS, Takeover, Trial};
use futures::future::{try_join, try_join_all};
use holdfast_api::LeaseConfig;
use holdfast_tests::harness::boot_ms;
use holdfast_tests::hosts::Host;
use holdfast_tests::power::clean_tmpfs_dir;
use std::time::Duration;
use tokio::time::sleep;

/// The bar for the start of a successor, in seconds after the power-off.
const SUCCESSOR_S_MAX: f64 = 6.5;
/// How long a key is watched after the power-off, in milliseconds.
const WATCH_MS: u64 = 12_000;
/// Time between the starts of two runs.
const STAGGER: Duration = Duration::from_millis(500);
/// Pause between two connects of the client that wants a new backend.
const CONNECT_EVERY: Duration = Duration::from_millis(100);

async fn backend(hosted: &Hosted, beats: Beats, pool: &str, phase_ms: u64) -> Result<Takeover> {
    let first = connect(hosted, &beats, pool, Some(TTL_S)).await?;
    let is_its_drone = |host: &&Host| Some(&host.process.label) == first.drone.as_ref();
    let host = hosted.drones.iter().find(is_its_drone).during("a backend on an unknown drone")?;
    sleep_until_ms(beats.started().await? + SETTLE_MS + phase_ms).await;
    let fault_ms = boot_ms();
    hosted.net.power_off(host.at);
    // Until the key expires, a connect returns the backend of the dead machine.
    while boot_ms() < fault_ms + WATCH_MS && beats.lives().len() < 2 {
        if let Err(problem) = connect(hosted, &beats, pool, Some(TTL_S)).await {
            eprintln!("{problem}");
        }
        sleep(CONNECT_EVERY).await;
    }
    sleep_until_ms(fault_ms + WATCH_MS).await;
    Takeover::of(&beats.lives(), fault_ms, boot_ms()).during(&beats.key)
}

/// Makes all runs against one cluster.
pub async fn measure(runs: u16) -> Result<Verdict> {
    let pools: Vec<String> = (0..2 * runs).map(|drone| format!("p{}", drone / 2)).collect();
    let (dir, hosted) =
        (clean_tmpfs_dir("beats-"), Hosted::start(CONTROLLERS, &pools, runs.into(), &[]).await?);
    let one = async |run: u16| {
        sleep(STAGGER * run.into()).await;
        let phase_ms = phase_ms(LeaseConfig::of_ttl(TTL_S * 1_000).renew_ms, run, runs);
        let [of_command, of_backend] =
            ["command", "backend"].map(|kind| Beats::new(dir.path(), format!("{kind}-{run}")));
        let command = Trial {
            net: &hosted.net,
            wrapper: hosted.wrapper(&of_command.key, Some(TTL_S)),
            beats: of_command,
            holder_at: CONTROLLERS + pools.len() + usize::from(run),
            waiter_at: hosted.client_at,
            fault: Fault::PowerOff,
            phase_ms,
            watch_ms: WATCH_MS,
        };
        try_join(command.run(), backend(&hosted, of_backend, &format!("p{run}"), phase_ms)).await
    };
    let (commands, backends): (Vec<_>, Vec<_>) = try_join_all((0..runs).map(one)).await?.into_iter().unzip();
    let all = || commands.iter().chain(&backends);
    let overlaps = all().filter(|run| run.overlap_s > 0.0).count();
    Ok(Verdict {
        measured: format!(
            "a command after {} s, a backend after {} s; {overlaps} overlaps",
            successor(&commands, 2),
            successor(&backends, 2)
        ),
        is_met: overlaps == 0 && all().all(|run| run.successor_s.is_some_and(|at_s| at_s <= SUCCESSOR_S_MAX)),
    })
}
