//! Reads cluster time, and prints cluster times as times of day.

use crate::common::format::time;
use crate::common::output::Out;
use holdfast_api::http::ClockOffsets;
use holdfast_api::time::ClusterTime;
use holdfast_client::{Client, ClientError, RequestOptions};

/// How long the request for the offsets is retried, in milliseconds.
const DEADLINE_MS: u64 = 2_000;

/// The present cluster time, which is the only one to compare the times of keys and backends with.
pub(crate) async fn cluster_now(client: &Client) -> Result<ClusterTime, ClientError> {
    Ok(ClusterTime::from_ms(client.get_cluster().await?.cluster_time))
}

/// The default has no offsets, and prints cluster time as it is.
#[derive(Debug, Default)]
pub(crate) struct Clock(pub(crate) ClockOffsets);

impl Clock {
    /// Fetches the offsets, unless the output is JSON, which has cluster times. Errors are ignored.
    pub(crate) async fn read(client: &Client, out: &Out) -> Option<Self> {
        if out.json {
            return None;
        }
        let client =
            client.with_options(RequestOptions { deadline_ms: DEADLINE_MS, ..client.options().clone() });
        client.clock_offsets().await.ok().map(Self)
    }

    pub(crate) fn time(&self, cluster_ms: u64) -> String {
        time(self.0.time_of_day(cluster_ms))
    }
}
