//! Alarm helpers shared by the routes, the drones' sessions and the leader's loop.

use crate::app::{APPLY_DEADLINE, App};
use crate::error::Failure;
use holdfast_api::ApiErrorKind;
use holdfast_api::alarms::{AlarmInfo, AlarmTime, rfc3339};
use holdfast_api::time::{ClusterTime, WallTime};
use holdfast_raft_store::ReadPoint;
use holdfast_state::alarms::{AlarmCommand, AlarmReads, AlarmRecord};
use holdfast_state::log::Command;
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::KeyName;

/// Maximum skew between a follower's and the leader's wall clocks. The leader's is known only to within 1 s.
const SKEW_MS_MAX: u64 = 2_000;

pub fn describe(alarm: AlarmRecord) -> AlarmInfo {
    let due = alarm.rung_index.is_some();
    AlarmInfo { at: rfc3339(alarm.at_ms), due, template: alarm.template, awaits_save: false }
}

/// Describes the key's alarm. Without one, describes any ended alarm that still waits for a save of files.
pub fn shown_alarm<R: ReadState>(view: &View<R>, key: KeyName) -> Result<Option<AlarmInfo>, StateError> {
    if let Some(alarm) = view.alarm(key)? {
        return Ok(Some(describe(alarm)));
    }
    Ok(view.unsaved_alarm(key)?.map(|alarm| AlarmInfo {
        at: rfc3339(alarm.at_ms),
        due: false,
        template: alarm.template,
        awaits_save: true,
    }))
}

/// Converts an alarm's `time` to Unix milliseconds. Fails for a relative time if this follower's clock
/// differs from the leader's. `point` must be a linearizable read, so that its time is current.
pub fn resolve(app: &App, time: &AlarmTime, point: &ReadPoint) -> Result<u64, Failure> {
    let own = WallTime::now();
    let at_ms = time.resolve(own.wall_ms())?;
    let leads = app.leader_id() == Some(app.store.id());
    let leaders = point.view.wall_clock()?.leaders_time(ClusterTime::from_ms(point.now_ms));
    let skew_ms = leaders.map_or(0, |leaders| leaders.ms_since(own).max(own.ms_since(leaders)));
    if time.in_seconds.is_some() && !leads && skew_ms > SKEW_MS_MAX {
        let message = format!(
            "the clock of this controller differs from the leader's by {} s; synchronise the clocks, or ask the leader",
            skew_ms / 1000
        );
        return Err(Failure::new(ApiErrorKind::NoLeader, message));
    }
    Ok(at_ms)
}

/// Fires one batch of due alarms, and waits until this replica has applied that. Cheap if none is due.
pub async fn ring(app: &App) {
    let ring = async {
        let wall_ms = WallTime::now().wall_ms();
        if app.store.local().view.alarm_counts()?.should_ring(wall_ms) {
            let answer = app.propose(Command::Alarm(AlarmCommand::Ring { wall_ms }), None).await?;
            app.store.wait_applied(answer.index, APPLY_DEADLINE).await?;
        }
        Ok::<_, Failure>(())
    };
    if let Err(error) = ring.await {
        tracing::debug!(%error, "failed to ring alarms; they stay due");
    }
}
