//! Where a key URL leads: to the ready backend of its key, which is started if the key is free.
//!
//! A proxy names nothing but a host and a token, so it can start only what a valid token names.

use crate::app::App;
use crate::secrets::key_url::{self, KeyToken};
use crate::socket::End;
use crate::starts;
use crate::wakeups::{Subscription, Topic};
use futures::future::OptionFuture;
use holdfast_api::key_url::{Question, host_name};
use holdfast_api::proxy::{LeasedRoute, NoRoute, RouteInfo};
use holdfast_api::{BackendState, BackendStatus};
use holdfast_core::kv::{ReadState, StateError};
use holdfast_core::outcome::{Outcome, Refusal};
use holdfast_core::records::{BackendRecord, Template};
use holdfast_core::view::{Prospect, View};
use serde_json::Value;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a question is worked on. A proxy repeats it every 5 s while requests wait; nothing is started long after they have left.
const PATIENCE: Duration = Duration::from_secs(8);
/// Requests wait through a back-off of up to this many milliseconds.
const BACK_OFF_AWAITED_MS_MAX: u64 = 2_000;

/// The result of a lookup.
#[derive(Debug, PartialEq)]
pub enum Found {
    Route(Result<Box<LeasedRoute>, NoRoute>),
    /// The token of a question that starts nothing is valid.
    Valid {
        user: Option<String>,
        expires_in_ms: u64,
    },
    /// Nothing yet.
    Pending,
}

/// What to do about a question at some moment.
#[derive(Debug, PartialEq)]
enum Next {
    Respond(Found),
    /// Wait for a change of this backend, which holds the key.
    Await(String),
    Start(Box<Template>),
    Pause,
}

pub async fn find(app: &App, question: Question<'_>) -> Result<Found, End> {
    timeout(PATIENCE, follow(app, question)).await.unwrap_or(Ok(Found::Pending))
}

async fn follow(app: &App, question: Question<'_>) -> Result<Found, End> {
    let Some(token) = KeyToken::read(super::routes::token_secret(app).await?, question.token) else {
        return Ok(Found::Route(Err(NoRoute::Unknown)));
    };
    let (namespace, name) = (token.key.namespace.clone(), token.key.name.clone());
    let mut freed = app.wakeups.subscribe(Topic::Key { namespace, name });
    let mut awaited: Option<(String, Subscription)> = None;
    let mut point = app.read_when_possible().await.map_err(End::go_elsewhere)?;
    loop {
        let last = awaited.as_ref().map(|(id, _)| id.as_str());
        let holder = match decide(&point.view, point.now_ms, question, &token, last)? {
            Next::Respond(found) => return Ok(found),
            Next::Await(id) => Some(id),
            Next::Start(template) => start(app, &token, &template).await?,
            Next::Pause => None,
        };
        match holder {
            // The state is read again once the subscription has begun.
            Some(id) if last != Some(&id) => {
                awaited = Some((id.clone(), app.wakeups.subscribe(Topic::Backend(id))))
            }
            Some(_) => tokio::select! {
                () = freed.changed() => {}
                _ = OptionFuture::from(awaited.as_mut().map(|(_, backend)| backend.changed())) => {}
            },
            None => sleep(starts::ROUND).await,
        }
        point = app.store.local();
    }
}

/// Tries once to start the key. Returns the backend that holds it, once this replica knows of that.
async fn start(app: &App, token: &KeyToken, template: &Template) -> Result<Option<String>, StateError> {
    let local = app.store.local();
    let drones = app.drones.get(|| (app.store.local().view, local.now_ms)).await?;
    let presence = (local.now_ms, |id| app.closed_sessions.contains(id));
    let candidates = starts::candidates(&local.view, &drones, template, presence, &mut rand::rng())?;
    if candidates.is_empty() {
        return Ok(None);
    }
    let command = starts::command(token.key.clone(), token.template.clone(), token.starter(), candidates);
    let Ok(answer) = starts::propose(app, command).await else { return Ok(None) };
    let is_applied = app.store.wait_applied(answer.index, PATIENCE).await.is_ok();
    Ok(match answer.outcome {
        Outcome::Acquired(holder) | Outcome::Found(holder) | Outcome::HeldFor { holder, .. }
            if is_applied =>
        {
            Some(holder.backend_id)
        }
        _ => None,
    })
}

/// `last` is the backend that this question has waited for.
fn decide<R: ReadState>(
    view: &View<R>,
    now_ms: u64,
    question: Question,
    token: &KeyToken,
    last: Option<&str>,
) -> Result<Next, StateError> {
    let nowhere = |reason| Ok(Next::Respond(Found::Route(Err(reason))));
    let by = token.starter();
    let domain = match view.template_for(&token.key, &token.template, &by, now_ms)? {
        Ok(record) => record.template.key_domain,
        Err(refusal) => return nowhere(reason(&refusal)),
    };
    if domain.is_none_or(|domain| host_name(&key_url::host(&token.key, &domain)) != question.host) {
        return nowhere(NoRoute::WrongHost);
    }
    if !question.starts {
        let expires_in_ms = token.expires_at_ms.saturating_sub(now_ms);
        return Ok(Next::Respond(Found::Valid { user: token.user.clone(), expires_in_ms }));
    }
    let prospect = view.prospect(&token.key, &token.template, &by, now_ms)?;
    // Otherwise one request would restart a broken program for as long as it waits.
    if last.map_or(Ok(None), |id| view.backend(id))?.is_some_and(|last| has_failed(&last)) {
        return nowhere(NoRoute::Failing);
    }
    let (holder, ttl_ms) = match prospect {
        Prospect::Free(record) => return Ok(Next::Start(Box::new(record.template))),
        Prospect::Settled(Outcome::Found(holder) | Outcome::Leaving(holder)) => (holder, None),
        Prospect::Settled(Outcome::HeldFor { holder, ttl_ms, .. }) => (holder, Some(ttl_ms)),
        Prospect::Settled(Outcome::Refused(Refusal::BacksOff {
            wait_ms: ..=BACK_OFF_AWAITED_MS_MAX,
            ..
        })) => return Ok(Next::Pause),
        Prospect::Settled(Outcome::Refused(refusal)) => return nowhere(reason(&refusal)),
        Prospect::Settled(_) => return nowhere(NoRoute::Other),
    };
    let (BackendState::Ready { address }, false) = (holder.state, holder.is_waited_for) else {
        return Ok(Next::Await(holder.backend_id));
    };
    let info = RouteInfo {
        backend_id: holder.backend_id,
        address,
        secret_token: token.secret.clone(),
        cluster: holder.cluster,
        user: token.user.clone(),
        user_data: Some(Value::Object(token.auth.clone())),
        subdomain: None,
    };
    Ok(Next::Respond(Found::Route(Ok(Box::new(LeasedRoute { info, ttl_ms, exact_host: true })))))
}

/// Whether it has ended by its own fault, and was never ready.
fn has_failed(backend: &BackendRecord) -> bool {
    backend.state().status() == BackendStatus::Terminated
        && !backend.was_interrupted()
        && backend.history.iter().all(|(_, state)| state.status() != BackendStatus::Ready)
}

fn reason(refusal: &Refusal) -> NoRoute {
    match refusal {
        Refusal::UrlExpired => NoRoute::Expired,
        Refusal::UrlRevoked => NoRoute::Revoked,
        Refusal::Suspended => NoRoute::Suspended,
        Refusal::BacksOff { .. } => NoRoute::Failing,
        _ => NoRoute::Held,
    }
}
