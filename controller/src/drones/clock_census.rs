//! Decides whose clock is wrong when a controller measures a drone's clock beyond the tolerance (decision 0012).
//!
//! A controller with a wrong clock measures all its drones as off in one direction. So if most drones of a controller are off
//! in one direction, the controller is the suspect. Any other drone that is off gets no new key. The measurements come from
//! the recorded heartbeats, so all controllers agree.

use super::drone_clocks::FAULT_PPM;
use holdfast_state::backends::{Demand, DroneReads, DroneRecord};
use holdfast_tables::{ReadState, StateError, View};
use std::collections::BTreeMap;

/// A drone's clock rate relative to its controller's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pace {
    Tolerable,
    Fast,
    Slow,
}

/// Returns a drone's clock error in ppm and its class, or `None` if it is not measured yet.
fn measurement(drone: &DroneRecord) -> Option<(i64, Pace)> {
    let ppm = i64::from(drone.heartbeat?.clock_error_ppm?);
    let pace = match ppm {
        _ if ppm.abs() <= FAULT_PPM => Pace::Tolerable,
        1.. => Pace::Fast,
        _ => Pace::Slow,
    };
    Some((ppm, pace))
}

#[derive(Debug, Clone, Copy, Default)]
struct Tally {
    tolerable: usize,
    fast: usize,
    slow: usize,
}

/// A controller whose own clock is suspect, because most of its drones' clocks seem fast, or most seem slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SuspectController {
    pub member: u64,
    /// How many of the `measured` drones have a clock rate beyond the tolerance.
    pub off: usize,
    pub measured: usize,
    /// Whether the drones' clocks seem fast, which means that the controller's clock is slow.
    pub are_fast: bool,
}

/// The controllers whose clocks are suspect, by member id.
#[derive(Debug, Clone, Default)]
pub struct ClockCensus(BTreeMap<u64, SuspectController>);

impl ClockCensus {
    /// Finds the suspect controllers from the drones that are measured and not silent at `now_ms`.
    pub fn of<'a>(drones: impl IntoIterator<Item = &'a DroneRecord>, now_ms: u64, demand: &Demand) -> Self {
        let mut tallies = BTreeMap::<u64, Tally>::new();
        for drone in drones.into_iter().filter(|drone| !demand.is_silent(drone, now_ms)) {
            let Some((_, pace)) = measurement(drone) else { continue };
            let tally = tallies.entry(drone.session.controller).or_default();
            match pace {
                Pace::Tolerable => tally.tolerable += 1,
                Pace::Fast => tally.fast += 1,
                Pace::Slow => tally.slow += 1,
            }
        }
        // Suspect a controller only if at least two of its drones' clock rates are out of tolerance. Require
        // just one if no drone in the whole cluster is within tolerance.
        let off_min = if tallies.values().any(|tally| tally.tolerable > 0) { 2 } else { 1 };
        let suspects = tallies.into_iter().filter_map(|(member, Tally { tolerable, fast, slow })| {
            let off = fast.max(slow);
            let measured = tolerable + fast + slow;
            let suspect = SuspectController { member, off, measured, are_fast: fast > slow };
            (off >= off_min && 2 * off > measured).then_some((member, suspect))
        });
        Self(suspects.collect())
    }

    /// Finds the controllers with suspect clocks, from all drones with a recent heartbeat.
    pub fn read<R: ReadState>(view: &View<R>, now_ms: u64) -> Result<Self, StateError> {
        let Some(demand) = view.demand()? else { return Ok(Self::default()) };
        let mut drones = Vec::new();
        let since_ms = now_ms.saturating_sub(demand.any_heartbeat_age_ms_max());
        view.each_recent_drone(since_ms, |_, drone| drones.push(drone))?;
        Ok(Self::of(&drones, now_ms, &demand))
    }

    pub fn suspects(&self) -> impl Iterator<Item = &SuspectController> {
        self.0.values()
    }

    /// Returns a drone's clock error in ppm if it disqualifies the drone from getting new keys.
    pub fn fault_ppm(&self, drone: &DroneRecord) -> Option<i64> {
        let (ppm, pace) = measurement(drone).filter(|(_, pace)| *pace != Pace::Tolerable)?;
        let suspect = self.0.get(&drone.session.controller);
        suspect.is_none_or(|suspect| suspect.are_fast != (pace == Pace::Fast)).then_some(ppm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records::measured_drone;

    /// Takes each drone's controller and error in percent. Returns the positions of the excluded drones, and the suspects.
    fn judged(drones: &[(u64, i32)]) -> (Vec<usize>, Vec<u64>) {
        let drones =
            Vec::from_iter(drones.iter().map(|&(member, percent)| measured_drone(member, percent, 0)));
        let census = ClockCensus::of(&drones, 0, &Demand::new(Default::default(), 3));
        let excluded = (0..drones.len()).filter(|at| census.fault_ppm(&drones[*at]).is_some());
        (excluded.collect(), census.suspects().map(|suspect| suspect.member).collect())
    }

    #[test]
    fn a_drone_beyond_the_tolerance_is_excluded() {
        assert_eq!(judged(&[(1, 5), (1, -5), (1, 0)]), (vec![], vec![]));
        assert_eq!(judged(&[(1, 7), (1, 0), (1, 0)]), (vec![0], vec![]));
        assert_eq!(judged(&[(1, 0), (1, -7)]), (vec![1], vec![]), "half are not most");
        assert_eq!(judged(&[(1, 30), (1, -20), (1, 0)]), (vec![0, 1], vec![]), "no one clock explains both");
        assert_eq!(judged(&[(1, 0), (2, 30)]), (vec![1], vec![]), "alone at its controller");
    }

    #[test]
    fn a_controller_that_measures_most_drones_off_is_the_suspect() {
        assert_eq!(judged(&[(1, 30), (1, 30), (1, 0)]), (vec![], vec![1]));
        assert_eq!(judged(&[(1, -30)]), (vec![], vec![1]), "the cluster's only drone");
        assert_eq!(judged(&[(1, 30), (1, 30), (1, -30)]), (vec![2], vec![1]));
        assert_eq!(judged(&[(1, 9), (1, 9), (2, 9), (2, 0), (2, 0)]), (vec![2], vec![1]));
    }

    #[test]
    fn a_silent_drone_does_not_count() {
        let drones = [measured_drone(1, 30, 0), measured_drone(1, 30, 60_000), measured_drone(1, 0, 60_000)];
        let census = ClockCensus::of(&drones, 60_000, &Demand::new(Default::default(), 3));
        assert_eq!(census.fault_ppm(&drones[1]), Some(300_000));
    }
}
