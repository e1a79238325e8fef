//! Access tokens: creating, listing and revoking them.

use super::answers::{Page, scan};
use super::args::{QueryArgs, Write, encode_cursor, parse_object};
use crate::app::App;
use crate::error::Failure;
use crate::secrets::access_secrets::digest;
use crate::secrets::ids;
use crate::settings::config::Access;
use axum::Json;
use axum::extract::State;
use holdfast_api::access_tokens::{AccessTokenInfo, CreateAccessToken, CreatedAccessToken};
use holdfast_api::http::DrainResult;
use holdfast_api::names::check_name;
use holdfast_api::templates::{Extended, Restriction, TEMPLATES_PER_TOKEN_MAX};
use holdfast_api::{AccessRole, ApiErrorKind};
use holdfast_core::command::Command;
use holdfast_core::outcome::Outcome;
use holdfast_core::records::AccessTokenRecord;
use serde_json::{Map, Value};
use std::time::Duration;

/// How long this replica may take to apply a change that the leader has applied.
const APPLY_DEADLINE: Duration = Duration::from_secs(5);

type TokenRow = Extended<AccessTokenInfo, Restriction>;

fn info(token: AccessTokenRecord, now_ms: u64) -> TokenRow {
    let base = AccessTokenInfo {
        name: token.name,
        grant: token.grant,
        created_at: token.created_at_ms,
        expires_in_ms: token.expires_at_ms.map(|at_ms| at_ms.saturating_sub(now_ms)),
    };
    Extended { base, more: Restriction { templates: token.templates } }
}

/// GET `/ctrl/tokens?limit=&cursor=`, in the order of names.
pub async fn list(State(app): State<App>, query: QueryArgs) -> Result<Json<Page<TokenRow>>, Failure> {
    let (limit, cursor) = (query.limit()?, query.cursor()?);
    let point = app.read(query.consistency()?).await?;
    let page = scan(move || {
        // There are few enough to read them all.
        let mut tokens: Vec<_> = point.view.access_tokens()?.into_iter().map(|(_, token)| token).collect();
        tokens.retain(|token| cursor.as_ref().is_none_or(|cursor| token.name > *cursor));
        tokens.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let has_more = tokens.len() > limit;
        tokens.truncate(limit);
        let next_cursor = tokens.last().filter(|_| has_more).map(|last| encode_cursor(&last.name));
        let rows = tokens.into_iter().map(|token| info(token, point.now_ms)).collect();
        Ok(Page { name: "tokens", rows, index: None, next_cursor })
    });
    Ok(Json(page.await?))
}

/// Proposes a change, and waits until this replica has applied it: a revoked token is refused here from the answer on.
async fn change(app: &App, command: Command) -> Result<u64, Failure> {
    app.require_level(command.level()).await?;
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

/// POST `/ctrl/tokens`. An `Idempotency-Key` does not count: the secret is not kept, so it can't be shown again. A repeated
/// request is refused, since the name is in use.
pub async fn create(
    State(app): State<App>,
    write: Write,
) -> Result<Json<Extended<CreatedAccessToken, Restriction>>, Failure> {
    // The released type refuses every field that it lacks.
    let mut fields: Map<String, Value> = write.json()?;
    let request: CreateAccessToken = match fields.remove("templates") {
        Some(_) => parse_object(Value::Object(fields).to_string().as_bytes())?,
        None => write.json()?,
    };
    request.check()?;
    let more: Restriction = write.json()?;
    let (secret, grant) = (ids::access_secret(), request.grant());
    let CreateAccessToken { name, expires_in_ms, .. } = request;
    let command = {
        let (digest, name, grant) = (digest(&secret), name.clone(), grant.clone());
        match more.templates.clone() {
            None => Command::CreateAccessToken { digest, name, grant, expires_in_ms },
            Some(templates) => {
                check_templates(&app, grant.role, &templates)?;
                Command::CreateRestrictedToken { digest, name, grant, expires_in_ms, templates }
            }
        }
    };
    let created_at = change(&app, command).await?;
    let token = AccessTokenInfo { name, grant, created_at, expires_in_ms };
    Ok(Json(Extended { base: CreatedAccessToken { secret, token }, more }))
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

/// DELETE `/ctrl/tokens?name=`.
pub async fn revoke(
    State(app): State<App>,
    query: QueryArgs,
    write: Write,
) -> Result<Json<DrainResult>, Failure> {
    let name = query.text("name")?.ok_or_else(|| Failure::invalid("name", "is missing"))?.to_owned();
    write.ignored_body()?;
    change(&app, Command::RevokeAccessToken { name }).await?;
    Ok(Json(DrainResult { updated: true, remaining: None }))
}
