//! What the routes, the drones' sessions and the leader's loop share about alarms.

use crate::app::App;
use crate::error::Failure;
use crate::wall_clock::wall_ms;
use holdfast_api::alarms::{AlarmInfo, AlarmTime, rfc3339};
use holdfast_core::command::{AlarmCommand, Command};
use holdfast_core::records::AlarmRecord;
use holdfast_raft_store::ReadPoint;
use std::time::Duration;

/// The log has the leader's wall clock only to within this many milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 1_000;
/// How long this replica may take to apply an entry that it has proposed.
pub const APPLY_DEADLINE: Duration = Duration::from_secs(2);

pub fn describe(alarm: AlarmRecord) -> AlarmInfo {
    AlarmInfo { at: rfc3339(alarm.at_ms), due: alarm.rung_index.is_some(), template: alarm.template }
}

/// An alarm's time in milliseconds since 1970. The leader rings by its own clock, so `in_seconds` counts from that if this
/// controller's is behind. `point` must be linearizable, since only then is its time the present.
pub fn resolve(time: &AlarmTime, point: &ReadPoint) -> Result<u64, Failure> {
    let offset_ms = point.view.wall_clock()?.offsets.last().map(|(_, offset_ms)| *offset_ms);
    let leaders_ms = offset_ms.map_or(0, |offset_ms| point.now_ms.saturating_add_signed(offset_ms));
    Ok(time.resolve(wall_ms().max(leaders_ms.saturating_sub(CLOCK_TOLERANCE_MS)))?)
}

/// Rings one batch of the alarms that are due, and waits until this replica has it. While none is due, it reads one row.
pub async fn ring(app: &App) {
    let ring = async {
        let wall_ms = wall_ms();
        if app.store.local().view.alarm_counts()?.should_ring(wall_ms) {
            let answer = app.propose(Command::Alarm(AlarmCommand::Ring { wall_ms }), None).await?;
            app.store.wait_applied(answer.index, APPLY_DEADLINE).await?;
        }
        Ok::<_, Failure>(())
    };
    if let Err(error) = ring.await {
        tracing::debug!(%error, "alarms were not rung, and stay due");
    }
}
