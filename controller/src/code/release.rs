//! Garbage-collects templates' code: unpins code that no version or backend needs, and deletes it through a
//! drone once nothing is pinned. `apply` rechecks, so a late proposal is harmless.

use super::propose;
use crate::app::App;
use crate::blocking::read_state;
use crate::error::Failure;
use crate::files::jobs::StoreDrones;
use crate::files::status::store_drones;
use crate::http::prefix_search::row_range;
use holdfast_api::code::{CODE_NAMESPACE, code_key};
use holdfast_api::files_socket::FilesJob;
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::DroneRows;
use holdfast_state::files::{CodeAction, CodeReads, FileReads};
use holdfast_tables::{StateError, row_keys};
use std::time::Duration;

const POLL: Duration = Duration::from_secs(5);
const SCAN_ROWS: usize = 256;

struct UnneededCode {
    template: String,
    store: String,
    epoch: u64,
}

/// Periodically releases unused code while this controller is the leader.
pub async fn release_code(app: App) {
    while app.until_leader().await {
        let local = app.store.local();
        match read_state(move || find_unneeded(&local)).await {
            Ok((unneeded, drones)) => {
                for code in unneeded {
                    if let Err(Failure { message: error, .. }) = release(&app, &code, &drones).await {
                        tracing::warn!(template = code.template, error, "failed to delete unused code");
                    }
                }
            }
            Err(error) => tracing::warn!(%error, "cannot read which code is unused"),
        }
        tokio::time::sleep(POLL).await;
    }
}

fn find_unneeded(point: &ReadPoint) -> Result<(Vec<UnneededCode>, DroneRows), StateError> {
    let ReadPoint { view, now_ms, .. } = point;
    let (mut start, end) = row_range(None, Some(CODE_NAMESPACE), "");
    let mut found = Vec::new();
    loop {
        let page = view.files_from(&start, end.as_deref(), SCAN_ROWS)?;
        let Some((last, _)) = page.last() else { break };
        start = row_keys::after(row_keys::pair(CODE_NAMESPACE, &last.name));
        for (key, record) in page {
            if view.has_unneeded_code(&key.name, &record, *now_ms)?
                && let Some(store) = view.owned_files_store(&record.store)?
            {
                found.push(UnneededCode { template: key.name, store: record.store, epoch: store.epoch });
            }
        }
    }
    let drones = if found.is_empty() { Vec::new() } else { store_drones(view, *now_ms)? };
    Ok((found, drones))
}

async fn release(app: &App, code: &UnneededCode, drones: &DroneRows) -> Result<(), Failure> {
    let UnneededCode { template, store, epoch } = code;
    // Skip this code if no drone can delete it from its store, since each proposal costs a log entry.
    let Ok(drones) = StoreDrones::of(app, store, drones.clone()) else { return Ok(()) };
    let (record, index) = propose(app, template, (store.as_str(), *epoch), CodeAction::Release).await?;
    if record.checkpoints.pause.is_some_and(|pause| pause.token == index) {
        let key = code_key(template);
        let drones = drones.reading_format(record.format)?;
        drones.run(app, &FilesJob::Delete { key: key.clone(), token: index }).await?;
        drones.suggest_to_all(app, &FilesJob::Look { key });
        tracing::info!(template, "the unused code of a template is deleted");
    }
    Ok(())
}
