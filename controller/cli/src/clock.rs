//! Prints cluster times as times of day.

use crate::format::time;
use crate::output::Out;
use holdfast_api::ApiErrorKind;
use holdfast_api::http::{ClockOffset, ClockOffsets};
use holdfast_client::{Client, RequestOptions};
use std::time::UNIX_EPOCH;

/// How long the request for the offsets is retried, in milliseconds.
const DEADLINE_MS: u64 = 2_000;

/// This machine's time, in milliseconds since 1970.
pub(crate) fn wall_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// The default has no offsets, and prints cluster time as it is.
#[derive(Debug, Default)]
pub(crate) struct Clock(pub(crate) ClockOffsets);

impl Clock {
    /// Asks for the offsets, unless the output is JSON, which has cluster times. No command fails for want of them.
    pub(crate) async fn read(client: &Client, out: &Out) -> Option<Self> {
        if out.json {
            return None;
        }
        let client =
            client.with_options(RequestOptions { deadline_ms: DEADLINE_MS, ..client.options().clone() });
        match client.clock_offsets().await {
            // Controllers of version 0.3 lack the route. The present offset is right since their last outage.
            Err(error) if error.kind() == Some(ApiErrorKind::NotFound) => {
                let cluster_ms = client.get_cluster().await.ok()?.cluster_time;
                let mut clock = Self::default();
                let offset_ms = wall_ms().wrapping_sub(cluster_ms).cast_signed();
                clock.0.offsets.push(ClockOffset { from: 0, offset_ms });
                Some(clock)
            }
            offsets => offsets.ok().map(Self),
        }
    }

    pub(crate) fn time(&self, cluster_ms: u64) -> String {
        time(self.0.time_of_day(cluster_ms))
    }
}
