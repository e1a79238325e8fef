use super::format::{clean, first_names};
use futures::TryStreamExt;
use holdfast_api::http::DroneInfo;
use holdfast_client::{Client, DroneFilter};

pub(crate) const WHAT_IS_SHARED: &str = "they reach each other and the private network, their ports need no \
     token, and processes share /tmp, terminals and localhost";
/// A drone counts as alive if its last heartbeat is younger than this. Heartbeats come every 1.5 s.
pub(crate) const SILENT_MS: u64 = 5_000;
const NAMED_MAX: usize = 10;

/// Returns true if the drone is running. A full or draining drone is running, although it is not ready.
pub(crate) fn is_running(drone: &DroneInfo) -> bool {
    drone.ready || drone.last_heartbeat_age_ms.is_some_and(|age_ms| age_ms < SILENT_MS)
}

/// Returns the running drones without isolation, or none if the token may not list drones.
pub(crate) async fn drones(client: &Client) -> Vec<DroneInfo> {
    let all = client.list_drones(DroneFilter::default());
    let sharing = all.try_filter(|drone| std::future::ready(is_running(drone) && !drone.isolates_backends));
    sharing.try_collect().await.unwrap_or_default()
}

pub(crate) fn names(drones: &[DroneInfo]) -> String {
    first_names(&Vec::from_iter(drones.iter().map(|drone| clean(&drone.name))), NAMED_MAX)
}

/// Returns the warning that `drones` do not isolate their backends, or `None` if the list is empty.
pub(crate) fn warning(drones: &[DroneInfo]) -> Option<String> {
    (!drones.is_empty()).then(|| format!(
        "backends on {} are not isolated: {WHAT_IS_SHARED}. Run `holdfast machines isolate-backends`, or pass \
         --isolate-backends to `holdfast dev` or to a drone that you start yourself",
        names(drones)
    ))
}
