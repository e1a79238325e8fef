//! GET `/ctrl/cluster/reach` and `/ctrl/cluster/paths`: all members' [connectivity checks](crate::reach).

use crate::app::App;
use crate::error::Failure;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::reach::{PathTest, ReachSurvey, SURVEY_TIMEOUT, Voter};
use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use holdfast_api::delivery::ProxyPaths;
use holdfast_api::offer::BackendKind;
use holdfast_api::reach::{ProgramReach, Reach, ReachVerdict};
use holdfast_state::backends::DroneReads;
use std::collections::BTreeSet;

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/cluster/reach", "getReach", "Check which controllers drones and proxies reach")
            .about("Each connected drone and proxy connects to every controller it knows. Takes up to 16 s.")
            .answers::<Reach>("What each of them has found.")
            .serve(Users::Admins, reach),
        Operation::get("/ctrl/cluster/paths", "getProxyPaths", "Check that each proxy reaches each drone")
            .about("Each connected drone opens a port, and its cluster's proxies connect. Takes up to 40 s.")
            .answers::<ProxyPaths>("What the proxies have found.")
            .serve(Users::Admins, paths),
    ]
}

async fn paths(State(app): State<App>) -> Result<Json<ProxyPaths>, Failure> {
    let members: BTreeSet<u64> = app.store.status().members.iter().map(|member| member.id).collect();
    let test = PathTest { drones_at: members.clone(), drones: None, proxies_at: members };
    let mut paths = app.probers.test_paths(&app.store, test).await;
    let view = app.store.local().view;
    for path in std::mem::take(&mut paths.blocked) {
        let engine_publishes_ports =
            view.drone_by_name(&path.cluster, &path.drone)?.is_some_and(|(_, drone)| {
                !drone.offer.may_run(Some(BackendKind::Process)) && !drone.isolates_backends()
            });
        if engine_publishes_ports {
            paths.unchecked.push(format!("{path}, but Docker may bypass a firewall on that machine"));
        } else {
            paths.blocked.push(path);
        }
    }
    Ok(Json(paths))
}

async fn reach(State(app): State<App>) -> Json<Reach> {
    let members = app.store.status().members;
    let voters = members.iter().filter(|member| member.voter);
    let voters: Vec<Voter> = voters.map(|member| Voter { id: member.id, url: member.url.clone() }).collect();
    let surveys = members.iter().map(|member| survey_at(&app, member.id, voters.clone()));
    let surveys = join_all(surveys).await;
    let mut programs = Vec::new();
    let mut unasked = Vec::new();
    for (member, found) in members.iter().zip(surveys) {
        match found {
            Some(found) => programs.extend(found),
            None => unasked.push(member.id),
        }
    }
    // A drone or proxy that just moved to another controller is listed twice. Drop its dead session.
    let identity = |program: &ProgramReach| (program.kind, program.cluster.clone(), program.name.clone());
    programs.sort_by_cached_key(|program| (identity(program), program.verdict == ReachVerdict::Unknown));
    programs.dedup_by(|later, first| {
        later.verdict == ReachVerdict::Unknown && identity(later) == identity(first)
    });
    Json(Reach { programs, unasked })
}

async fn survey_at(app: &App, controller: u64, voters: Vec<Voter>) -> Option<Vec<ProgramReach>> {
    let survey = ReachSurvey { controller, voters };
    if controller == app.store.id() {
        return Some(app.probers.survey(&survey).await);
    }
    let response = app.store.relay(controller, serde_json::to_vec(&survey).ok()?, SURVEY_TIMEOUT).await?;
    serde_json::from_slice(&response).ok()
}
