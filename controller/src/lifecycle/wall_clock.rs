//! The leader's loop that records how far cluster time lags the wall clock ([`holdfast_tables::WallClockRecord`]).

use crate::app::App;
use crate::error::Failure;
use holdfast_api::time::{ClusterTime, WallTime};
use holdfast_state::log::Command;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(250);

pub async fn record_offsets(app: App) {
    while app.until_leader().await {
        if let Err(error) = compare(&app).await {
            tracing::debug!(%error, "the offset of the wall clock was not recorded");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn compare(app: &App) -> Result<(), Failure> {
    let local = app.store.local();
    let wall = WallTime::now();
    if local.view.wall_clock()?.note(ClusterTime::from_ms(local.now_ms), wall) {
        app.propose(Command::WallClock { wall_ms: wall.wall_ms() }, None).await?;
    }
    Ok(())
}
