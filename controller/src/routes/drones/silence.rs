//! Refuses to declare a drone lost while its heartbeats arrive, or its keys would get second backends.
//!
//! A drone that has just died looks alive for a few heartbeats. So the request waits until the drone misses
//! them or sends another. A script can thus power a machine off and declare it lost at once.

use super::demand;
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::health::drone_state::has_missed_heartbeats;
use holdfast_api::ApiErrorKind;
use holdfast_state::backends::{Demand, DroneReads, DroneRecord};
use holdfast_state::entry::{Idempotency, IdempotencyReads};
use holdfast_state::files::FileReads;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(200);
/// A heartbeat recorded this soon after a request to declare its drone lost may predate the request.
const IN_FLIGHT_MS: u64 = 500;
/// How long a request to declare a drone lost waits for the drone to miss its heartbeats, before it is
/// refused. Chosen to fit within a client's timeout. A dead drone that runs Plane's software takes longer
/// than this to count as silent, so an early request for one is refused.
const WAIT_MS_MAX: u64 = 5_000;

#[derive(Debug, PartialEq, Eq)]
enum SilenceVerdict {
    Silent,
    Heard,
    Undecided,
}

/// Judges a drone at `now_ms`, for a request that arrived at `asked_ms`. Both are cluster time.
fn hearing(drone: &DroneRecord, demand: &Demand, asked_ms: u64, now_ms: u64) -> SilenceVerdict {
    if demand.is_silent(drone, now_ms) || has_missed_heartbeats(drone, now_ms) {
        SilenceVerdict::Silent
    } else if drone.heard_at_ms() > asked_ms + IN_FLIGHT_MS || now_ms > asked_ms + WAIT_MS_MAX {
        SilenceVerdict::Heard
    } else {
        SilenceVerdict::Undecided
    }
}

/// Waits until the drone may be declared lost. Fails with `ChangeUnsafe` if it still sends heartbeats.
pub(super) async fn confirm(
    app: &App,
    cluster: &str,
    name: &str,
    incarnation: &str,
    idempotency: Option<&Idempotency>,
) -> Result<(), Failure> {
    let mut point = app.read(Consistency::Linearizable).await?;
    let asked_ms = point.now_ms;
    loop {
        let view = &point.view;
        let is_replay = idempotency.map_or(Ok(None), |it| view.idempotency(&it.key))?.is_some();
        let drone = view.drone_by_name(cluster, name)?.filter(|(_, drone)| drone.incarnation == incarnation);
        // Skip the heartbeat check for a retry, or if the drone has restarted: the request changes nothing.
        let Some((_, drone)) = drone.filter(|_| !is_replay) else { return Ok(()) };
        if view.is_declared_lost(&drone)? {
            return Ok(());
        }
        match hearing(&drone, &demand(view)?, asked_ms, point.now_ms) {
            SilenceVerdict::Silent => return Ok(()),
            SilenceVerdict::Heard => {
                let age_ms = point.now_ms.saturating_sub(drone.heard_at_ms());
                let message = format!(
                    "drone {name} is not lost: it was heard from {age_ms} ms ago, so its keys could get second backends. \
                     Drain it, or stop it and try again"
                );
                return Err(Failure::new(ApiErrorKind::ChangeUnsafe, message));
            }
            SilenceVerdict::Undecided => tokio::time::sleep(POLL).await,
        }
        point = app.read(Consistency::Linearizable).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::SilenceVerdict::{Heard, Silent, Undecided};
    use super::*;
    use crate::test_records::{drone, heartbeat};

    const ASKED_MS: u64 = 100_000;

    fn judged(drone: DroneRecord, heard_ms: u64, now_ms: u64) -> SilenceVerdict {
        let drone = DroneRecord { heartbeat: Some(heartbeat(heard_ms, 1)), ..drone };
        hearing(&drone, &Demand::new(Default::default(), 3), ASKED_MS, now_ms)
    }

    #[test]
    fn a_drone_is_silent_after_three_missed_heartbeats_and_heard_after_a_new_one() {
        assert_eq!(judged(drone(), 95_000, ASKED_MS), Silent);
        assert_eq!(judged(drone(), 99_000, ASKED_MS), Undecided);
        assert_eq!(judged(drone(), 101_000, 101_000), Heard);
        assert_eq!(judged(drone(), 100_300, 104_000), Undecided, "that heartbeat was in flight");
        assert_eq!(judged(drone(), 100_300, 104_900), Silent);
        let reconnected = DroneRecord { registered_at_ms: 101_000, ..drone() };
        assert_eq!(judged(reconnected, 99_000, 101_000), Heard);
    }

    #[test]
    fn the_wait_for_a_drone_of_planes_ends_in_a_refusal_until_it_is_silent() {
        let plane = || DroneRecord { data_id: None, ..drone() };
        assert_eq!(judged(plane(), 99_000, 104_900), Undecided);
        assert_eq!(judged(plane(), 99_000, 105_100), Heard);
        assert_eq!(judged(plane(), 70_000, ASKED_MS), Silent);
    }
}
