//! GET `/ctrl/cluster/clock`: how to show cluster times as times of day.

use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use axum::Json;
use axum::extract::State;
use holdfast_api::http::{ClockOffset, ClockOffsets};
use holdfast_api::time::{ClusterTime, WallTime};

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/cluster/clock", "getClockOffsets", "Convert cluster times to times of day")
            .answers::<ClockOffsets>(
                "The present offset, and the earlier ones that the cluster has recorded.",
            )
            .serve(Users::All, offsets),
    ]
}

async fn offsets(State(app): State<App>) -> Result<Json<ClockOffsets>, Failure> {
    let mut record = app.store.local().view.wall_clock()?;
    if record.offsets.is_empty() {
        let now_ms = app.read(Consistency::Linearizable).await?.now_ms;
        record.note(ClusterTime::from_ms(now_ms), WallTime::now());
    }
    let offsets = record
        .offsets
        .into_iter()
        .map(|(from, offset_ms)| ClockOffset { from: from.cluster_ms(), offset_ms });
    Ok(Json(ClockOffsets { offsets: offsets.collect() }))
}
