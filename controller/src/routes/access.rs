//! Access tokens: creating, listing and revoking them, and showing the caller's own permissions.

use crate::app::App;
use crate::error::Failure;
use crate::http::args::{QueryArgs, Write, encode_cursor};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::responses::scan;
use crate::secrets::ids;
use crate::settings::config::Access;
use axum::Json;
use axum::extract::State;
use holdfast_api::access_tokens::{
    AccessInfo, AccessTokenInfo, AccessTokenPage, CreateAccessToken, CreatedAccessToken,
};
use holdfast_api::http::DrainResult;
use holdfast_api::names::check_name;
use holdfast_api::schemas::AccessTokenName;
use holdfast_api::templates::TEMPLATES_PER_TOKEN_MAX;
use holdfast_api::{AccessRole, ApiErrorKind};
use holdfast_joining::token_digest;
use holdfast_state::access::{AccessReads, AccessTokenRecord};
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use std::time::Duration;
use utoipa::PartialSchema;

const APPLY_DEADLINE: Duration = Duration::from_secs(5);

fn info(token: AccessTokenRecord, now_ms: u64) -> AccessTokenInfo {
    AccessTokenInfo {
        name: token.name,
        grant: token.grant,
        created_at: token.created_at_ms,
        expires_in_ms: token.expires_at_ms.map(|at_ms| at_ms.saturating_sub(now_ms)),
        templates: token.templates,
    }
}

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/access", "getAccess", "Get the caller's permissions")
            .answers::<AccessInfo>("The caller's permissions.")
            .serve(Users::All, access),
        Operation::get("/ctrl/tokens", "listAccessTokens", "List the access tokens")
            .paged()
            .answers::<AccessTokenPage>("Sorted by name, without secrets.")
            .serve(Users::Admins, list),
        Operation::post("/ctrl/tokens", "createAccessToken", "Create an access token")
            .about("A name that is in use is rejected with 400.")
            .body::<CreateAccessToken>()
            .answers::<CreatedAccessToken>("The new token. Its secret is returned only once.")
            .serve(Users::Admins, create),
        Operation::delete("/ctrl/tokens", "revokeAccessToken", "Revoke an access token")
            .required_query("name", AccessTokenName::schema(), "The token's name.")
            .answers::<DrainResult>("The token is rejected from now on, and its sockets are closed.")
            .refuses(404, "`NotFound`: there is no such token.")
            .refuses(409, "`ChangeUnsafe`: no administrator would be left.")
            .serve(Users::Admins, revoke),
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

async fn list(State(app): State<App>, query: QueryArgs) -> Result<Json<AccessTokenPage>, Failure> {
    let limit = query.limit()?;
    let cursor = query.cursor()?;
    let point = app.read(query.consistency()?).await?;
    let page = scan(move || {
        // Access tokens are few, so read them all and sort by name.
        let mut tokens: Vec<_> = point.view.access_tokens()?.into_iter().map(|(_, token)| token).collect();
        tokens.retain(|token| cursor.as_ref().is_none_or(|cursor| token.name > *cursor));
        tokens.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let has_more = tokens.len() > limit;
        tokens.truncate(limit);
        let next_cursor = if has_more { tokens.last().map(|last| encode_cursor(&last.name)) } else { None };
        let tokens = tokens.into_iter().map(|token| info(token, point.now_ms)).collect();
        Ok(AccessTokenPage { tokens, next_cursor })
    });
    Ok(Json(page.await?))
}

/// Proposes a change and waits until it is applied here, so that a revoked token is refused at once.
pub async fn change(app: &App, command: Command) -> Result<u64, Failure> {
    let answer = app.propose(command, None).await?;
    if let Outcome::Refused(refusal) = answer.outcome {
        return Err(refusal.into());
    }
    app.store.wait_applied(answer.index, APPLY_DEADLINE).await.map_err(|error| {
        let message =
            format!("the cluster has made the change, but this controller has not applied it yet: {error}");
        Failure::new(ApiErrorKind::OutcomeUnknown, message)
    })?;
    Ok(answer.cluster_time_ms)
}

/// Creates an access token. Ignores `Idempotency-Key`, since the secret is not stored for a replay.
async fn create(State(app): State<App>, write: Write) -> Result<Json<CreatedAccessToken>, Failure> {
    let request: CreateAccessToken = write.json()?;
    request.check()?;
    let secret = ids::access_secret();
    let grant = request.grant();
    let CreateAccessToken { name, expires_in_ms, templates, .. } = request;
    if let Some(templates) = &templates {
        check_templates(&app, grant.role, templates)?;
    }
    let command = Command::CreateAccessToken {
        digest: token_digest(&secret),
        name: name.clone(),
        grant: grant.clone(),
        expires_in_ms,
        templates: templates.clone(),
    };
    let created_at = change(&app, command).await?;
    let token = AccessTokenInfo { name, grant, created_at, expires_in_ms, templates };
    Ok(Json(CreatedAccessToken { secret, token }))
}

fn check_templates(app: &App, role: AccessRole, templates: &[String]) -> Result<(), Failure> {
    let problem = if !matches!(app.settings.access, Access::Tokens { .. }) {
        "needs controllers with --auth tokens; this one would not enforce it".to_owned()
    } else if role != AccessRole::Connect {
        "can only be given with the role connect".to_owned()
    } else if !(1..=TEMPLATES_PER_TOKEN_MAX).contains(&templates.len()) {
        format!("must have 1 to {TEMPLATES_PER_TOKEN_MAX} names, got {}", templates.len())
    } else {
        return Ok(templates.iter().try_for_each(|name| check_name("templates", name))?);
    };
    Err(Failure::invalid("templates", problem))
}

async fn revoke(
    State(app): State<App>,
    query: QueryArgs,
    write: Write,
) -> Result<Json<DrainResult>, Failure> {
    let name = query.text("name")?.ok_or_else(|| Failure::invalid("name", "is missing"))?.to_owned();
    write.no_body()?;
    change(&app, Command::RevokeAccessToken { name }).await?;
    Ok(Json(DrainResult { updated: true, remaining: None }))
}
