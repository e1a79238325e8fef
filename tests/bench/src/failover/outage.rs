//! One measurement: a fault, and the longest time without an acknowledged write that follows it.

use super::{Fault, NODES, System};
use crate::problem::{Result, problem};
use futures::stream::{FuturesUnordered, StreamExt};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};
use tokio::time::MissedTickBehavior;

/// Interval of requests, which go to the remaining nodes in turn.
const PROBE_EVERY: Duration = Duration::from_millis(10);
/// Longest time for a measurement.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

fn strike(system: &mut impl System, fault: Fault, leader: usize) {
    match fault {
        Fault::Kill => system.node(leader).signal(Signal::SIGKILL),
        Fault::Stop => system.node(leader).signal(Signal::SIGSTOP),
        Fault::Terminate => system.node(leader).signal(Signal::SIGTERM),
        Fault::Partition => system.net().cut_off(leader),
        Fault::PowerOff => {
            let drone = system.drone().map(|drone| drone.at);
            drone.into_iter().chain([leader]).for_each(|host| system.net().cut_off(host));
            system.node(leader).signal(Signal::SIGKILL);
            if let Some(drone) = system.drone() {
                drone.process.signal(Signal::SIGKILL);
            }
        }
    }
}

fn heal(system: &mut impl System, fault: Fault, leader: usize) {
    system.net().heal();
    match fault {
        Fault::Partition => {}
        Fault::Stop => system.node(leader).signal(Signal::SIGCONT),
        Fault::Kill | Fault::Terminate | Fault::PowerOff => {
            system.node(leader).kill9();
            system.node(leader).start();
        }
    }
    if let Some(drone) = system.drone().filter(|_| fault == Fault::PowerOff) {
        drone.process.kill9();
        drone.process.start();
    }
}

/// Asks again and again for a key that was never written, whatever became of the earlier requests, until one succeeds.
async fn write(system: &impl System, lost: usize, key: &str) {
    let mut nodes = (0..NODES).filter(|node| *node != lost).cycle();
    let (client, mut probe) = (&system.client(), tokio::time::interval(PROBE_EVERY));
    probe.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sent = FuturesUnordered::new();
    loop {
        tokio::select! {
            _ = probe.tick() => {
                let request = nodes.next().map(|node| system.write(node, key));
                sent.extend(request.map(|(url, body)| async move { client.post(&url, body).await }));
            }
            Some(answer) = sent.next() => {
                if answer.is_ok_and(|answer| answer.status.is_success()) {
                    return;
                }
            }
        }
    }
}

/// Makes the fault, measures, and takes the fault back. `run` must be new to this cluster for this fault.
///
/// After SIGTERM the leader may still acknowledge writes, so they continue until one has begun after its exit.
pub async fn measure(system: &mut impl System, fault: Fault, run: usize) -> Result<Duration> {
    let leader = system.leader().await;
    let begin = Instant::now();
    strike(system, fault, leader);
    let (mut last, mut longest) = (begin, Duration::ZERO);
    for number in 0.. {
        let is_gone = fault != Fault::Terminate || system.node(leader).ended().is_some();
        let key = format!("{fault:?}-{run}-{number}");
        if tokio::time::timeout_at((begin + OUTAGE_MAX).into(), write(system, leader, &key)).await.is_err() {
            return problem(format!("no failover within {OUTAGE_MAX:?} after {}", fault.label()));
        }
        let next = last + PROBE_EVERY;
        (last, longest) = (Instant::now(), longest.max(last.elapsed()));
        if is_gone {
            break;
        }
        tokio::time::sleep_until(next.into()).await;
    }
    heal(system, fault, leader);
    Ok(longest)
}
