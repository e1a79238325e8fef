//! The features that a drone must have to run an executable with its options.

use super::shortage::Shortage;
use holdfast_api::drone::MOUNT_BASE_LABEL;
use holdfast_api::limits::LABELS_MAX;
use holdfast_api::offer::BackendKind;
use holdfast_state::backends::{DroneRecord, Launch};

/// The drone features that an executable needs (none by default). The state machine does not check them.
#[derive(Debug, Clone, Copy, Default)]
pub struct LaunchNeeds {
    kind: Option<BackendKind>,
    has_mount: bool,
    /// Whether the launch sets options, such as health checks, that the Plane project's drones ignore.
    has_options: bool,
}

impl LaunchNeeds {
    pub fn of(launch: &Launch) -> Self {
        let options = launch.options();
        let has_options = options.ready.is_some()
            || options.live.is_some()
            || !options.allow.is_empty()
            || options.grace_seconds.or(options.drain_seconds).or(options.ready_timeout_seconds).is_some();
        Self { kind: launch.kind(), has_mount: launch.has_mount(), has_options }
    }

    pub fn lack(self, drone: &DroneRecord) -> Option<Shortage> {
        if !drone.offer.may_run(self.kind) {
            return self.kind.map(Shortage::Runtime);
        }
        if self.has_mount && !may_mount(drone) {
            return Some(Shortage::MountBase);
        }
        (self.has_options && drone.is_plane()).then_some(Shortage::RunOptions)
    }
}

/// Returns true if `drone` may have a `--mount-base`, which it normally announces by a label. Drones that
/// cannot send that label also count: Plane's drones, and those with the maximum number of labels.
pub fn may_mount(drone: &DroneRecord) -> bool {
    let labels = &drone.offer.labels;
    labels.contains_key(MOUNT_BASE_LABEL) || labels.len() >= LABELS_MAX || drone.is_plane()
}
