//! Routes for the age and the result of backups.

use crate::app::App;
use crate::error::Failure;
use crate::files::backups::command;
use crate::health::backups::statuses;
use crate::http::args::{QueryArgs, Write};
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route, UPDATED};
use crate::http::responses::{Updated, update};
use axum::Json;
use axum::extract::State;
use holdfast_api::backend::message;
use holdfast_api::files::check_store;
use holdfast_api::files_backups::{BackupEvent, BackupList, BackupReport};
use holdfast_api::http::DrainResult;
use holdfast_api::time::WallTime;
use holdfast_state::files::{BackupChange, BackupReads};

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/files/backups", "listBackups", "Get the age and the result of backups")
            .reads()
            .answers::<BackupList>("One row for each target.")
            .serve(Users::ReadersOfAll, list),
        Operation::post("/ctrl/files/backups", "reportBackup", "Report what has become of a backup")
            .about(
                "`holdfast files backup` sends it. A 17th target displaces the one with the oldest backup.",
            )
            .body::<BackupReport>()
            .answers::<DrainResult>(UPDATED)
            .serve(Users::Admins, report),
    ]
}

async fn list(State(app): State<App>, query: QueryArgs) -> Result<Json<BackupList>, Failure> {
    let record = app.read(query.consistency()?).await?.view.backups()?;
    Ok(Json(BackupList { backups: statuses(record, WallTime::now()) }))
}

async fn report(State(app): State<App>, write: Write) -> Updated {
    let report: BackupReport = write.json()?;
    check_store("target", &report.target)?;
    if report.target.is_empty() {
        return Err(Failure::invalid("target", "must be the URL of a store"));
    }
    let change = match report.event {
        BackupEvent::Started => BackupChange::Started,
        BackupEvent::Succeeded => BackupChange::Succeeded { keep_ms: report.keep_ms.filter(|ms| *ms > 0) },
        BackupEvent::Failed => {
            BackupChange::Failed(message(report.failure.as_deref().unwrap_or("cause unknown")))
        }
        BackupEvent::Forgotten => BackupChange::Forgotten,
    };
    update(&app, command(&report.target, change, report.age_ms.unwrap_or(0)), write).await
}
