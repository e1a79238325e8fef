//! A [`LeanDrone`] that runs by itself.

use super::behaviour::Behaviour;
use super::frames::SimError;
use super::identity::{Identity, LocalClock};
use super::lean::LeanDrone;
use super::manual::RECONNECT_PAUSE;
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

/// Interval of heartbeats and of checks for due renewals, unless the lease is so short that it needs more.
const TICK_MAX: Duration = Duration::from_millis(500);

/// Does what a drone does, but runs nothing. Ends when dropped.
pub struct AutoDrone {
    _task: AbortOnDropHandle<()>,
}

impl AutoDrone {
    /// Starts it. It stays with the first of `urls` as long as that answers, then goes to the next.
    pub fn start(urls: Vec<String>, identity: Identity) -> Self {
        Self { _task: AbortOnDropHandle::new(tokio::spawn(run(urls, identity))) }
    }
}

async fn run(urls: Vec<String>, identity: Identity) {
    let mut kept = Behaviour::brief(LocalClock::default());
    for url in urls.iter().cycle() {
        if let Ok(mut drone) = LeanDrone::connect(url, &identity, &mut kept).await {
            // It ends with the session, however that ends.
            let _ = session(&mut drone).await;
            kept = drone.close();
        }
        tokio::time::sleep(RECONNECT_PAUSE).await;
    }
}

async fn session(drone: &mut LeanDrone) -> Result<!, SimError> {
    let tick_every = TICK_MAX.min(drone.renew_after / 8);
    drone.set_heartbeat(tick_every);
    loop {
        let next_tick = Instant::now() + tick_every;
        while Instant::now() < next_tick {
            drone.turn(Some(next_tick)).await?;
        }
        drone.renew_by_deadlines();
        drone.flush().await?;
    }
}
