//! Reads cluster time, and formats cluster times as wall-clock times.

use crate::common::format::time;
use crate::common::output::Out;
use crate::common::requests::adjusted;
use holdfast_api::http::ClockOffsets;
use holdfast_api::time::{ClusterTime, whole_ms};
use holdfast_client::{Client, ClientError};
use tokio::time::Instant;

const DEADLINE_MS: u64 = 2_000;

/// Returns the current cluster time, the only time comparable with those of keys and backends.
pub(crate) async fn cluster_now(client: &Client) -> Result<ClusterTime, ClientError> {
    Ok(ClusterTime::from_ms(client.get_cluster().await?.cluster_time))
}

pub(crate) fn elapsed_ms(since: Instant) -> u64 {
    whole_ms(since.elapsed())
}

/// Converts cluster time to wall-clock time. `Clock::default()` leaves times unchanged.
#[derive(Debug, Default)]
pub(crate) struct Clock(pub(crate) ClockOffsets);

impl Clock {
    /// Fetches the offsets from cluster time to wall time. Returns `None` if that fails or if `out` is JSON.
    pub(crate) async fn read(client: &Client, out: &Out) -> Option<Self> {
        if out.json {
            return None;
        }
        adjusted(client, |it| it.deadline_ms = DEADLINE_MS).clock_offsets().await.ok().map(Self)
    }

    pub(crate) fn time(&self, cluster_ms: u64) -> String {
        time(self.0.time_of_day(cluster_ms))
    }
}
