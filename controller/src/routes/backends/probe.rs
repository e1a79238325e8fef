//! `/ctrl/b/{backend}/probe`: the result of a backend's last probe, which only its drone knows.

use super::logs::DroneReader;
use crate::app::Consistency;
use crate::error::Failure;
use crate::http::args::{PathArgs, backend_in_path};
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use axum::Json;
use holdfast_api::BackendStatus;
use holdfast_api::output::{LastProbe, TextSource};

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/b/{backend}/probe", "getLastProbe", "Get the result of a backend's last probe")
            .of_backend()
            .answers::<LastProbe>("It waits up to 5 s for the backend's drone.")
            .checks_templates()
            .serve(Users::Readers, last_probe),
    ]
}

async fn last_probe(reader: DroneReader, PathArgs(id): PathArgs<String>) -> Result<Json<LastProbe>, Failure> {
    let id = backend_in_path(&id)?;
    let point = reader.app.read(Consistency::Linearizable).await?;
    let backend = point.view.backend(id)?.ok_or_else(|| Failure::unknown_backend(id))?;
    reader.caller.check_namespace(&backend.key.namespace)?;
    reader.caller.check_template(backend.template_name())?;
    let is_running =
        backend.last_address().is_some() && backend.state().status() != BackendStatus::Terminated;
    let drone = match point.view.drone(backend.drone.id)? {
        Some(drone) if is_running && !drone.is_plane() => drone,
        _ => return Ok(Json(LastProbe::default())),
    };
    if let Some(member) = reader.member_to_ask(&drone) {
        return Ok(Json(reader.json_from(member).await.unwrap_or_default()));
    }
    let lines = reader.lines(&drone, TextSource::LastProbe(id.to_owned())).await;
    Ok(Json(LastProbe { last_probe: lines.unwrap_or_default().pop() }))
}
