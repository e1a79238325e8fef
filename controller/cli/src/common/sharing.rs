//! The warning about drones that do not isolate their backends.

use super::format::clean;
use futures::TryStreamExt;
use holdfast_api::http::DroneInfo;
use holdfast_api::limits::LIST_LIMIT_MAX;
use holdfast_client::{Client, DroneFilter};

pub(crate) const WHAT_IS_SHARED: &str = "they reach each other and the private network, their ports need no \
     token, and processes share /tmp, terminals and localhost";
/// A drone that was heard of within this time is alive, in milliseconds. Drones send a heartbeat every 1.5 s.
pub(crate) const SILENT_MS: u64 = 5_000;
/// How many drones a warning names.
const NAMED_MAX: usize = 3;

/// Whether the drone is running. One that is full or draining has backends, although it is not ready.
pub(crate) fn is_running(drone: &DroneInfo) -> bool {
    drone.ready || drone.last_heartbeat_age_ms.is_some_and(|age_ms| age_ms < SILENT_MS)
}

/// The running drones without isolation. A token that may not list drones finds none.
pub(crate) async fn drones(client: &Client) -> Vec<DroneInfo> {
    let all = client.list_drones(DroneFilter { cluster: None, page_rows: Some(LIST_LIMIT_MAX) });
    let sharing = all.try_filter(|drone| std::future::ready(is_running(drone) && !drone.isolates_backends));
    sharing.try_collect().await.unwrap_or_default()
}

/// Says what the backends of these drones share, if there are any.
pub(crate) fn warning(drones: &[DroneInfo]) -> Option<String> {
    let names = Vec::from_iter(drones.iter().take(NAMED_MAX).map(|drone| clean(&drone.name))).join(", ");
    let more = match drones.len() {
        0 => return None,
        1..=NAMED_MAX => String::new(),
        all => format!(" and {} more", all - NAMED_MAX),
    };
    Some(format!(
        "backends on {names}{more} are not isolated: {WHAT_IS_SHARED}. Run `holdfast machines \
         isolate-backends`, or pass --isolate-backends to `holdfast dev` or to a drone that you start yourself"
    ))
}
