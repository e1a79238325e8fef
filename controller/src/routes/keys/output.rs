//! Serves a key's output of the last week. The state forgets old backends, so every drone is searched.

use super::named_key;
use crate::app::Consistency;
use crate::drones::live_sessions::WantedText;
use crate::error::Failure;
use crate::http::args::QueryArgs;
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::responses::scan;
use crate::routes::backends::logs::{DroneReader, responds_with_output, tail_in_query};
use axum::Json;
use axum::response::Response;
use futures::future::join_all;
use holdfast_api::output::{
    ArchiveScope, ArchivedBackend, KEY_OUTPUTS_MAX, KeyOutput, KeyOutputs, OUTPUT_KEEP_MS, TextSource,
};
use holdfast_api::schemas::integer;
use holdfast_api::{BackendStatus, KeyConfig};
use holdfast_keys::TOKEN_MAX;
use holdfast_raft_store::ReadPoint;
use holdfast_state::access::{KEY_REVOCATION_KEEP_MS, RevocationReads};
use holdfast_state::backends::{BackendReads, DroneReads, DroneRecord};
use holdfast_types::DroneId;
use std::collections::BTreeMap;
use std::str::FromStr;

// Deleting a key stores a revocation record, which also hides the key's archived output from before the
// deletion. So the record must outlast the archive, even if clocks are wrong.
const _: () = assert!(KEY_REVOCATION_KEEP_MS > 4 * OUTPUT_KEEP_MS);

pub fn routes() -> Vec<Route> {
    let of_key = |operation: Operation| operation.of_any_key().checks_templates();
    let archived = of_key(Operation::get("/ctrl/key/output", "getKeyOutput", "Read a key's archived output"))
        .required_query("archive", integer(0, i32::MAX as u64).into(), "As `/ctrl/key/outputs` lists it.")
        .required_query("fencing_token", integer(0, TOKEN_MAX).into(), "That of the backend.");
    vec![
        of_key(Operation::get(
            "/ctrl/key/outputs",
            "listKeyOutputs",
            "List a key's backends that have output",
        ))
        .about("It asks every drone, for up to 10 s. Drones archive output for a week.")
        .answers::<KeyOutputs>("Also for a key that is free, or was never used.")
        .serve(Users::Connectors, list),
        responds_with_output(archived).serve(Users::Connectors, read),
    ]
}

fn scope_of(point: &ReadPoint, caller: &Caller, key: KeyConfig) -> Result<ArchiveScope, Failure> {
    Ok(ArchiveScope {
        cluster_id: point.view.cluster()?.map(|cluster| cluster.cluster_id).unwrap_or_default(),
        token_min: point.view.deleted_at_index(&key)?,
        templates: caller.templates().map(<[String]>::to_vec),
        key,
    })
}

fn on_record(point: &ReadPoint, caller: &Caller, scope: &ArchiveScope) -> Result<Vec<KeyOutput>, Failure> {
    let mut outputs = Vec::new();
    for (id, backend) in point.view.backends_of_key(&scope.key, KEY_OUTPUTS_MAX)? {
        if backend.last_address().is_some()
            && backend.token.index() >= scope.token_min
            && caller.may_use(backend.template_name())
        {
            let end = backend.history.last().filter(|(_, state)| state.status() == BackendStatus::Terminated);
            outputs.push(KeyOutput {
                backend: id,
                drone: backend.drone.name.clone(),
                fencing_token: backend.token.0,
                ended_ago_ms: end.map(|(at_ms, _)| point.now_ms.saturating_sub(*at_ms)),
                archive: None,
            });
        }
    }
    Ok(outputs)
}

/// Returns the Holdfast drones heard from in the last week, by id. Only they can have archived output.
fn recent_drones(point: &ReadPoint) -> Result<BTreeMap<DroneId, DroneRecord>, Failure> {
    let since_ms = point.now_ms.saturating_sub(OUTPUT_KEEP_MS);
    let mut drones = BTreeMap::new();
    point.view.each_recent_drone(since_ms, |id, drone| {
        if !drone.is_plane() && drone.heard_at_ms() >= since_ms {
            drones.insert(id, drone);
        }
    })?;
    Ok(drones)
}

async fn search(reader: &DroneReader, id: DroneId, drone: DroneRecord, scope: &ArchiveScope) -> KeyOutputs {
    let Some(lines) = reader.lines(&drone, TextSource::ArchiveIndex(scope.clone())).await else {
        return KeyOutputs { outputs: Vec::new(), unsearched_drones: 1 };
    };
    let archived = lines.iter().filter_map(|line| serde_json::from_str::<ArchivedBackend>(line).ok());
    let outputs = archived.map(|archived| KeyOutput {
        backend: archived.backend,
        drone: drone.name.clone(),
        fencing_token: archived.token,
        ended_ago_ms: Some(archived.ended_ago_ms),
        archive: Some(id.0),
    });
    KeyOutputs { outputs: outputs.collect(), unsearched_drones: 0 }
}

/// Asks `member` to search its drones. If that fails, reports their count, `drones`, as unsearched.
async fn search_member(reader: &DroneReader, member: u64, drones: usize) -> KeyOutputs {
    reader.json_from(member).await.unwrap_or(KeyOutputs { outputs: Vec::new(), unsearched_drones: drones })
}

async fn list(reader: DroneReader, query: QueryArgs) -> Result<Json<KeyOutputs>, Failure> {
    let key = named_key(&reader.caller, &query)?;
    let point = reader.app.read(Consistency::Linearizable).await?;
    let caller = reader.caller.clone();
    let (mut outputs, drones, scope) = scan(move || {
        let scope = scope_of(&point, &caller, key)?;
        Ok((on_record(&point, &caller, &scope)?, recent_drones(&point)?, scope))
    })
    .await?;
    let mut own = Vec::new();
    let mut members = BTreeMap::<u64, usize>::new();
    for (id, drone) in drones {
        if drone.session.controller == reader.app.store.id() {
            own.push(search(&reader, id, drone, &scope));
        } else if let Some(member) = reader.member_to_ask(&drone) {
            *members.entry(member).or_default() += 1;
        }
    }
    let others: Vec<_> = members.into_iter().map(|(id, drones)| search_member(&reader, id, drones)).collect();
    let (own, others) = tokio::join!(join_all(own), join_all(others));
    let mut unsearched_drones = 0;
    for found in own.into_iter().chain(others) {
        outputs.extend(found.outputs);
        unsearched_drones += found.unsearched_drones;
    }
    // Prefer the archived entry of a backend, since the archive outlasts its record and directory.
    outputs.sort_by_key(|output| (output.fencing_token, output.archive.is_none()));
    outputs.dedup_by_key(|output| output.fencing_token);
    outputs.drain(..outputs.len().saturating_sub(KEY_OUTPUTS_MAX));
    Ok(Json(KeyOutputs { outputs, unsearched_drones }))
}

fn number<T: FromStr + Copy + TryInto<u64>>(query: &QueryArgs, name: &'static str) -> Result<T, Failure> {
    let number = query.text(name)?.and_then(|text| text.parse::<T>().ok());
    number
        .filter(|number| TryInto::<u64>::try_into(*number).is_ok_and(|number| number <= TOKEN_MAX))
        .ok_or_else(|| Failure::invalid(name, "must be a number that /ctrl/key/outputs has listed"))
}

async fn read(reader: DroneReader, query: QueryArgs) -> Result<Response, Failure> {
    let key = named_key(&reader.caller, &query)?;
    let archive = DroneId(number(&query, "archive")?);
    let token: u64 = number(&query, "fencing_token")?;
    let tail = tail_in_query(&query)?;
    let point = reader.app.read(Consistency::Linearizable).await?;
    let drone = point.view.drone(archive)?;
    let drone =
        drone.ok_or_else(|| Failure::not_found(format!("the drone with archive {archive} is gone")))?;
    let source = TextSource::Archived { scope: scope_of(&point, &reader.caller, key)?, token };
    reader.stream(&drone, WantedText::Other(Box::new(source)), tail).await
}
