//! Routes that ask a backend's drone for its last health probe, or for the files that slow its saves.

use super::logs::DroneReader;
use crate::error::Failure;
use crate::http::args::{PathArgs, backend_in_path};
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use axum::Json;
use holdfast_api::output::{LastProbe, SlowFiles, TextSource};
use holdfast_api::{BackendStatus, KeyConfig};
use holdfast_state::backends::DroneReads;
use serde::de::DeserializeOwned;

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/b/{backend}/probe", "getLastProbe", "Get the result of a backend's last probe")
            .of_backend()
            .answers::<LastProbe>("It waits up to 5 s for the backend's drone.")
            .checks_templates()
            .serve(Users::Readers, last_probe),
        Operation::get("/ctrl/b/{backend}/slow-files", "getSlowFiles", "Name the files that make saves slow")
            .of_backend()
            .answers::<SlowFiles>("It waits up to 5 s for the backend's drone.")
            .checks_templates()
            .serve(Users::Connectors, slow_files),
    ]
}

async fn last_probe(reader: DroneReader, PathArgs(id): PathArgs<String>) -> Result<Json<LastProbe>, Failure> {
    let id = backend_in_path(&id)?;
    read_line(&reader, id, |_| TextSource::LastProbe(id.to_owned()), |last_probe| LastProbe { last_probe })
        .await
}

async fn slow_files(reader: DroneReader, PathArgs(id): PathArgs<String>) -> Result<Json<SlowFiles>, Failure> {
    let id = backend_in_path(&id)?;
    read_line(&reader, id, TextSource::SlowFiles, |slow_files| SlowFiles { slow_files }).await
}

/// Responds with one line of text from a running backend's drone. `source` selects it, given the key.
async fn read_line<T: Default + DeserializeOwned>(
    reader: &DroneReader,
    id: &str,
    source: impl FnOnce(KeyConfig) -> TextSource,
    response: impl FnOnce(Option<String>) -> T,
) -> Result<Json<T>, Failure> {
    let (point, backend) = reader.backend(id).await?;
    let is_running =
        backend.last_address().is_some() && backend.state().status() != BackendStatus::Terminated;
    let drone = match point.view.drone(backend.drone.id)? {
        Some(drone) if is_running && !drone.is_plane() => drone,
        _ => return Ok(Json(T::default())),
    };
    if let Some(member) = reader.member_to_ask(&drone) {
        return Ok(Json(reader.json_from(member).await.unwrap_or_default()));
    }
    let lines = reader.lines(&drone, source(backend.key.clone())).await;
    Ok(Json(response(lines.unwrap_or_default().pop())))
}
