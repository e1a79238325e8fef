//! Administrators' routes for join tokens and machines.

use super::{NO_AUTHORITY, Removal, authority, controller_urls, propose, token_info, unusable};
use crate::app::{App, Consistency};
use crate::error::{Failure, shortened};
use crate::health::machines::Survey;
use crate::http::args::{PathArgs, QueryArgs, Write};
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route, UPDATED};
use crate::http::responses::{Updated, scan, update};
use axum::Json;
use axum::extract::State;
use holdfast_api::http::DrainResult;
use holdfast_api::machines::{CreateJoinToken, CreatedJoinToken, JoinTokenInfo, JoinTokenList, MachineList};
use holdfast_api::names::check_name;
use holdfast_api::schemas::{matching, of_type};
use holdfast_joining::{JoinToken, token_digest};
use holdfast_state::log::Command;
use holdfast_state::machines::{MachineCommand, MachineReads};
use utoipa::openapi::Type;

const DONE: DrainResult = DrainResult { updated: true, remaining: None };

pub fn routes() -> Vec<Route> {
    let name = || matching("^[a-z0-9-]+$", holdfast_api::limits::NAME_BYTES_MAX);
    vec![
        Operation::get("/ctrl/join-tokens", "listJoinTokens", "List the join tokens")
            .reads()
            .answers::<JoinTokenList>("Those that have not expired, without secrets.")
            .serve(Users::Admins, list_tokens),
        Operation::post("/ctrl/join-tokens", "createJoinToken", "Create a join token")
            .about("A name that is in use is rejected with 400.")
            .body::<CreateJoinToken>()
            .answers::<CreatedJoinToken>("The new token. It is returned only once.")
            .refuses(409, NO_AUTHORITY)
            .serve(Users::Admins, create_token),
        Operation::delete("/ctrl/join-tokens/{name}", "revokeJoinToken", "Revoke a join token")
            .in_path("name", name(), "The token's name.")
            .answers::<DrainResult>("No more machines join with it. Those that have joined stay.")
            .refuses(404, "`NotFound`: there is no such token.")
            .serve(Users::Admins, revoke_token),
        Operation::get("/ctrl/machines", "listMachines", "List the machines that have joined")
            .reads()
            .answers::<MachineList>("All of them.")
            .serve(Users::ReadersOfAll, list_machines),
        Operation::delete("/ctrl/machines/{name}", "removeMachine", "Remove a machine")
            .in_path("name", name(), "The machine's name.")
            .may_accept_loss()
            .query("stolen", of_type(Type::Boolean), "Also revoke the key URLs that its tokens have issued.")
            .answers::<DrainResult>("Its controller is no member any more, and its tokens are revoked.")
            .refuses(404, "`NotFound`: there is no such machine.")
            .refuses(409, "`ChangeInProgress`. `ChangeUnsafe`: the others could not continue without it.")
            .serve(Users::Admins, remove_machine),
        Operation::delete(
            "/ctrl/machines/{name}/key-urls",
            "revokeKeyUrlsOfMachine",
            "Revoke the key URLs of a removed machine",
        )
        .in_path("name", name(), "The name that it had. A present machine of that name is not affected.")
        .answers::<DrainResult>(UPDATED)
        .serve(Users::Admins, revoke_key_urls),
    ]
}

async fn list_tokens(State(app): State<App>, query: QueryArgs) -> Result<Json<JoinTokenList>, Failure> {
    let point = app.read(query.consistency()?).await?;
    let list = scan(move || {
        let all = point.view.join_tokens()?.into_iter().map(|(_, token)| token_info(token, point.now_ms));
        let mut join_tokens: Vec<_> = all.filter(|token| token.expires_in_ms > 0).collect();
        join_tokens.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(JoinTokenList { join_tokens })
    });
    Ok(Json(list.await?))
}

async fn create_token(State(app): State<App>, write: Write) -> Result<Json<CreatedJoinToken>, Failure> {
    let request: CreateJoinToken = write.json()?;
    request.check()?;
    let ca = authority(&app).await?.cas.api.certificate;
    let urls = controller_urls(&app.store.status().members);
    let addresses = urls.iter().filter_map(|url| url.strip_prefix("https://")).map(str::to_owned).collect();
    let token =
        JoinToken::new(addresses, &ca).ok_or_else(|| unusable("its API CA is not in PEM".to_owned()))?;
    let controllers = request.controllers();
    let CreateJoinToken { name, roles, expires_in_ms, .. } = request;
    let info = JoinTokenInfo {
        name: name.clone(),
        roles: roles.clone(),
        controllers_left: controllers,
        expires_in_ms,
    };
    let digest = token_digest(&token.secret());
    propose(&app, MachineCommand::CreateJoinToken { digest, name, roles, controllers, expires_in_ms })
        .await?;
    Ok(Json(CreatedJoinToken { token: token.reveal(), info }))
}

async fn revoke_token(
    State(app): State<App>,
    PathArgs(name): PathArgs<String>,
    write: Write,
) -> Result<Json<DrainResult>, Failure> {
    write.no_body()?;
    check_name("name", &name)?;
    propose(&app, MachineCommand::RevokeJoinToken { name }).await?;
    Ok(Json(DONE))
}

async fn list_machines(State(app): State<App>, query: QueryArgs) -> Result<Json<MachineList>, Failure> {
    let point = app.read(query.consistency()?).await?;
    let members = app.store.status().members;
    let list = scan(move || {
        let survey = Survey {
            view: &point.view,
            now_ms: point.now_ms,
            members: &members,
            reports: &app.machine_reports,
        };
        Ok(MachineList { machines: survey.all()? })
    });
    Ok(Json(list.await?))
}

async fn remove_machine(
    State(app): State<App>,
    PathArgs(name): PathArgs<String>,
    query: QueryArgs,
    write: Write,
) -> Result<Json<DrainResult>, Failure> {
    write.no_body()?;
    let point = app.read(Consistency::Linearizable).await?;
    let machines = scan(move || Ok(point.view.machines()?)).await?;
    let Some((digest, machine)) = machines.into_iter().find(|(_, machine)| machine.name == name) else {
        return Err(Failure::not_found(format!("there is no machine {:?}", shortened(&name))));
    };
    let how = Removal { accepts_loss: query.flag("accept_loss")?, is_stolen: query.flag("stolen")? };
    super::remove(&app, digest, &machine, how).await?;
    Ok(Json(DONE))
}

async fn revoke_key_urls(State(app): State<App>, PathArgs(name): PathArgs<String>, write: Write) -> Updated {
    write.no_body()?;
    check_name("name", &name)?;
    update(&app, Command::Machine(Box::new(MachineCommand::RevokeKeyUrls { name })), write).await
}
