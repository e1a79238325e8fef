//! Records the results of backups, which [`crate::health::backups`] evaluates.

use crate::app::App;
use crate::error::Failure;
use holdfast_api::time::WallTime;
use holdfast_state::files::{BackupChange, BackupReads};
use holdfast_state::log::Command;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);

fn normal(target: &str) -> &str {
    target.trim_end_matches('/')
}

pub fn command(target: &str, change: BackupChange, age_ms: u64) -> Command {
    let wall_ms = WallTime::now().wall_ms().saturating_sub(age_ms);
    Command::Backup { target: normal(target).to_owned(), wall_ms, change }
}

/// The leader's loop that records the backup target, so that backups show as overdue even if none ever runs.
pub async fn record_schedule(app: App) {
    while app.until_leader().await {
        if let Err(error) = schedule(&app).await {
            tracing::debug!(%error, "failed to record the backup target");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn schedule(app: &App) -> Result<(), Failure> {
    let Some(target) = app.names.borrow().backup_target.clone() else { return Ok(()) };
    let view = app.store.local().view;
    if view.backups()?.scheduled.as_deref() != Some(normal(&target)) {
        app.propose(command(&target, BackupChange::Scheduled, 0), None).await?;
    }
    Ok(())
}
