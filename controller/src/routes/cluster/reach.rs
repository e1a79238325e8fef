//! GET `/ctrl/cluster/reach`: joins the [surveys](crate::reach) of all members.

use crate::app::App;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::reach::{ReachSurvey, SURVEY_TIMEOUT, Voter};
use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use holdfast_api::reach::{ProgramReach, Reach, ReachVerdict};

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/cluster/reach", "getReach", "Check which controllers drones and proxies reach")
            .about("Each connected drone and proxy connects to every controller it knows. Takes up to 16 s.")
            .answers::<Reach>("What each of them has found.")
            .serve(Users::Admins, reach),
    ]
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
    // A program that has just moved also has a dead session, which is left out.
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
