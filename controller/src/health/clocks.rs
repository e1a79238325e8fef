//! Compares the rates of the controllers' clocks.
//!
//! Keys expire by the leader's clock, and any voter may lead next. So each follower measures cluster time
//! against its own clock, as controllers measure their drones. This also covers a cluster without drones.

use crate::app::App;
use crate::drones::drone_clocks::{Drift, FAULT_PPM};
use crate::fleet::failed_visits::LeaderClockRate;
use holdfast_api::health::{Finding, FindingKind, Health};
use std::time::{Duration, Instant};
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(2);
/// Reads of the leader's time that take longer are discarded, to keep the rate error within 4 % over 8 s.
const READ_MAX: Duration = Duration::from_millis(320);

/// Measures the clock of one leader at a time.
#[derive(Default)]
struct LeaderDrift {
    /// The term and the cluster time of the last sample of the leader's clock.
    last: (u64, u64),
    drift: Drift,
}

impl LeaderDrift {
    /// Adds a sample, and returns the leader's rate error in ppm once it is measured.
    fn read(&mut self, term: u64, cluster_ms: u64, own_ms: i64) -> Option<i64> {
        let (last_term, last_ms) = std::mem::replace(&mut self.last, (term, cluster_ms));
        // Restart measuring in a new term or if cluster time stalls, as it does until a term's first write.
        if term != last_term || cluster_ms <= last_ms {
            self.drift = Drift::default();
            return None;
        }
        self.drift.heartbeat(cluster_ms.cast_signed(), own_ms)
    }
}

/// Periodically measures the leader's clock rate, and stores it in `app.failed_visits`.
pub async fn measure_leader(app: App) {
    let follower = app.store.id();
    let began = Instant::now();
    let mut drift = LeaderDrift::default();
    loop {
        sleep(INTERVAL).await;
        let leader = app.leader_id();
        app.failed_visits.lock().leader_clock.take_if(|rate| Some(rate.leader) != leader);
        let Some(leader) = leader.filter(|id| *id != follower) else { continue };
        let asked = Instant::now();
        let Ok(point) = app.store.linearizable(READ_MAX).await else { continue };
        let heard = Instant::now();
        if heard - asked > READ_MAX {
            continue;
        }
        let own_ms = i64::try_from((heard - began).as_millis()).unwrap_or(i64::MAX);
        if let Some(ppm) = drift.read(point.term, point.now_ms, own_ms) {
            app.failed_visits.lock().leader_clock = Some(LeaderClockRate { follower, leader, ppm });
        }
    }
}

/// Reports wrong clock rates. Blames the leader if several followers measured its clock and all disagree.
pub fn judge(rates: impl IntoIterator<Item = LeaderClockRate>) -> Health {
    let (mut wrong, tolerable): (Vec<_>, Vec<_>) = rates.into_iter().partition(|it| it.ppm.abs() > FAULT_PPM);
    wrong.sort();
    let blames_leader = wrong.len() > 1 && tolerable.is_empty();
    let problems = wrong.into_iter().map(|LeaderClockRate { follower, leader, ppm }| {
        let percent = ppm.abs() / 10_000;
        let direction = if ppm > 0 { "faster" } else { "slower" };
        let suspect = if blames_leader { leader } else { follower };
        let message = format!(
            "the clock of controller {leader} runs {percent} % {direction} than that of controller {follower}, and leases \
             allow for 5 %"
        );
        let mut finding = Finding::of(FindingKind::ControllerClockWrong, message)
            .with_advice(format!("controller {suspect} is probably at fault, so repair its clock or replace it"));
        finding.member = Some(suspect);
        finding
    });
    Health::new(problems.collect(), Vec::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_that_could_not_write_at_first_has_no_slow_clock() {
        let mut drift = LeaderDrift::default();
        let rate =
            |own_ms: i64| drift.read(2, 100_000 + own_ms.cast_unsigned().saturating_sub(7_500), own_ms);
        let rates = Vec::from_iter((0..60_000).step_by(2_000).filter_map(rate));
        assert!(!rates.is_empty() && rates.iter().all(|ppm| *ppm == 0), "{rates:?}");
    }

    #[test]
    fn a_wrong_rate_is_blamed_on_the_leader_only_if_all_followers_measure_it() {
        let suspects = |percents: [i64; 2]| {
            let rate = |(follower, percent)| LeaderClockRate { follower, leader: 1, ppm: percent * 10_000 };
            let problems = judge((2..).zip(percents).map(rate)).problems;
            Vec::from_iter(problems.iter().filter_map(|problem| problem.member))
        };
        assert!(suspects([5, -5]).is_empty());
        assert_eq!(suspects([0, -20]), [3]);
        assert_eq!(suspects([20, 20]), [1, 1]);
    }
}
