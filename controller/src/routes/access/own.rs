//! `GET /ctrl/access`: the permissions of the caller's own access token.

use crate::app::App;
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::settings::config::Access;
use axum::Json;
use axum::extract::State;
use holdfast_api::access_tokens::AccessInfo;

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/access", "getAccess", "Get the caller's permissions")
            .answers::<AccessInfo>("The caller's permissions.")
            .serve(Users::All, access),
    ]
}

async fn access(State(app): State<App>, caller: Caller) -> Json<AccessInfo> {
    let auth = match &app.settings.access {
        Access::Open | Access::Owner => "none",
        Access::Forward(_) => "forward",
        Access::Tokens { .. } => "tokens",
    };
    let token = caller.token();
    Json(AccessInfo {
        auth: auth.to_owned(),
        name: token.map(|token| token.name.clone()),
        grant: token.map(|token| token.grant.clone()),
        templates: caller.templates().map(<[_]>::to_vec),
    })
}
