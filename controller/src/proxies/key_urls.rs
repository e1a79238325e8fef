//! Resolves a key URL to the ready backend of its key, and starts one if the key is free.
//!
//! A proxy sends only a host and a token, so it can start only the key of a valid token or a public host.

use super::asking_proxy::AskingProxy;
use crate::app::App;
use crate::drones::schedule::DronePresence;
use crate::drones::shortage::Shortage;
use crate::files::writes::{save_mode, save_token};
use crate::secrets::key_url::{self, KeyToken};
use crate::secrets::proxy_secret;
use crate::settings::key_hosts;
use crate::settings::shared_settings::ClusterNames;
use crate::starts::{self, PlacedStart, Placer};
use crate::wakeups::{Subscription, Topic};
use crate::websocket::End;
use futures::future::OptionFuture;
use holdfast_api::files_record::SaveMode;
use holdfast_api::key_url::{Question, Verb, host_name};
use holdfast_api::proxy::{NoRoute, RouteInfo, TokenHolder};
use holdfast_api::{BackendState, BackendStatus, KeyConfig};
use holdfast_keys::KeyReads;
use holdfast_raft_store::ReadPoint;
use holdfast_state::access::issuer_id;
use holdfast_state::backends::{BackendReads, BackendRecord, DroneReads};
use holdfast_state::entry::{Acquisition, Refusal, catch_refusal};
use holdfast_state::hosts::HostRecord;
use holdfast_state::starts::{StartDecision, StartReads};
use holdfast_state::templates::{KeyVersionReads, Template, TemplateReads, TemplateRecord};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::DroneId;
use serde_json::Value;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Timeout of a lookup, so that no key is started for clients that left. Proxies repeat lookups every 5 s.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
/// Requests wait out a failing key's restart delay if it is at most this long, and otherwise fail.
const BACK_OFF_AWAITED_MS_MAX: u64 = 2_000;
/// Maximum backend starts that one lookup waits for.
const STARTS_MAX: usize = 4;
/// Requests fail instead of waiting once this many of a key's backends in a row have not become ready.
const NEVER_READY_MAX: u32 = 3;
/// How long requests wait for room on a drone, or for a drone that restarts.
const NO_DRONE_GRACE: Duration = Duration::from_secs(3);

#[derive(Debug, PartialEq)]
pub enum Found {
    Route(Result<Box<RouteInfo>, NoRoute>),
    /// The proxy only asked to validate a token ([`Verb::Check`]), and it is valid.
    Valid {
        user: Option<String>,
        expires_in_ms: u64,
        allowed_origins: Vec<String>,
    },
    /// The key is not started, because this proxy cannot delay responses until the key's files are saved.
    CannotHold,
    /// No drone could take the key for [`NO_DRONE_GRACE`].
    NoDrone {
        template: String,
        shortage: Shortage,
    },
    /// The lookup is still waiting, for a new reason. The caller resumes the search.
    Waits(NoRoute),
    /// The search hit [`SEARCH_TIMEOUT`]. The caller resumes it if the proxy has repeated the lookup.
    Pending,
}

/// The state of a route lookup, kept across the proxy's retries so that it counts every failed backend start.
#[derive(Debug, Default)]
pub struct Search {
    /// The backends whose starts this lookup has waited for, oldest first.
    starts: Vec<String>,
    reason: Option<NoRoute>,
    no_drone_since: Option<Instant>,
    /// When the search times out. Set only after the state has been read linearizably.
    ends_at: Option<Instant>,
}

impl Search {
    /// Returns true once `shortage` has lasted for [`NO_DRONE_GRACE`]. A connecting drone resets the timer.
    fn gives_up_on(&mut self, shortage: &Shortage, now: Instant) -> bool {
        let since = self.no_drone_since.unwrap_or(now);
        self.no_drone_since = (*shortage != Shortage::Connecting).then_some(since);
        self.no_drone_since.take_if(|since| now >= *since + NO_DRONE_GRACE).is_some()
    }
}

#[derive(Debug, PartialEq)]
enum Next {
    Respond(Found),
    /// Wait for a change of this backend, which holds the key.
    Await(String, NoRoute),
    /// Start the key, unless this template version has already failed on every candidate drone (`failed_on`).
    Start {
        current: Box<TemplateRecord>,
        failed_on: Vec<DroneId>,
    },
    Pause(NoRoute),
}

pub async fn find(
    app: &App,
    question: Question<'_>,
    search: &mut Search,
    proxy: &AskingProxy,
) -> Result<Found, End> {
    let ends_at = search.ends_at.unwrap_or_else(|| Instant::now() + SEARCH_TIMEOUT);
    let found = timeout_at(ends_at, follow(app, question, search, proxy)).await;
    search.ends_at = found.is_ok().then_some(ends_at);
    found.unwrap_or(Ok(Found::Pending))
}

async fn follow(
    app: &App,
    question: Question<'_>,
    search: &mut Search,
    proxy: &AskingProxy,
) -> Result<Found, End> {
    let token = if question.token.is_empty() {
        let names = app.names.borrow().clone();
        token_of_host(&app.read_when_possible().await?, &names, question.host)?
    } else {
        KeyToken::read(super::routes::token_secret(app).await?, question.token).ok_or(NoRoute::Unknown)
    };
    let token = match token {
        Ok(token) => token,
        Err(reason) => return Ok(Found::Route(Err(reason))),
    };
    let mut freed = app.wakeups.subscribe(Topic::key(token.key.as_name()));
    let mut awaited: Option<(String, Subscription)> = None;
    let mut point = match search.ends_at {
        Some(_) => app.store.local(),
        None => app.read_when_possible().await?,
    };
    loop {
        let names = app.names.borrow().clone();
        let next = decide(&point.view, point.now_ms, question, &token, &search.starts, proxy, &names)?;
        let (holder, reason) = match next {
            Next::Respond(found) => return Ok(found),
            Next::Await(id, reason) => (Some(id), reason),
            Next::Pause(reason) => (None, reason),
            Next::Start { current, failed_on } => {
                let placed = place(app, &token, &current).await?;
                let is_repetition = placed.trial_version.is_none()
                    && placed.candidates.iter().all(|drone| failed_on.contains(drone));
                match placed.shortage {
                    None if is_repetition => return Ok(Found::Route(Err(NoRoute::Failing))),
                    None => (start(app, &token, placed).await, NoRoute::Starting),
                    Some(Shortage::Files { is_brief: false, .. } | Shortage::FilesNotAsked) => {
                        return Ok(Found::Route(Err(NoRoute::FilesUnavailable)));
                    }
                    Some(Shortage::ForeignFiles) => return Ok(Found::Route(Err(NoRoute::Held))),
                    Some(Shortage::Files { .. }) => (None, NoRoute::FilesUnavailable),
                    Some(shortage) if search.gives_up_on(&shortage, Instant::now()) => {
                        return Ok(Found::NoDrone { template: placed.template, shortage });
                    }
                    Some(_) => (None, NoRoute::NoDrone),
                }
            }
        };
        search.no_drone_since.take_if(|_| reason != NoRoute::NoDrone);
        if let Some(id) =
            holder.as_ref().filter(|id| reason == NoRoute::Starting && !search.starts.contains(id))
        {
            search.starts.push(id.clone());
        }
        if search.reason.replace(reason) != Some(reason) {
            return Ok(Found::Waits(reason));
        }
        match holder {
            // Subscribe, then read the state again before waiting, so that no change is missed.
            Some(id) if awaited.as_ref().is_none_or(|(last, _)| *last != id) => {
                awaited = Some((id.clone(), app.wakeups.subscribe(Topic::Backend(id))))
            }
            Some(_) => tokio::select! {
                () = freed.changed() => {}
                _ = OptionFuture::from(awaited.as_mut().map(|(_, backend)| backend.changed())) => {}
            },
            None => tokio::select! {
                () = freed.changed() => {}
                () = sleep(starts::START_INTERVAL) => {}
            },
        }
        point = app.store.local();
    }
}

/// Builds a key URL token without a user for a public host name, whose visitors need no token of their own.
/// The token counts as issued now, so no earlier revocation voids it.
fn token_of_host(
    point: &ReadPoint,
    names: &ClusterNames,
    host: &str,
) -> Result<Result<KeyToken, NoRoute>, StateError> {
    let Some(HostRecord { key, template, is_public }) = key_hosts::find(&point.view, names, host)? else {
        return Ok(Err(NoRoute::Unknown));
    };
    if !is_public {
        return Ok(Err(NoRoute::NeedsToken));
    }
    let first_version = point.view.template(&template)?.map_or(0, |stored| stored.first_version);
    Ok(Ok(KeyToken {
        key,
        template,
        user: None,
        auth: Default::default(),
        secret: String::new(),
        issuer: None,
        expires_at_ms: u64::MAX,
        issued_index: point.applied.max(first_version),
    }))
}

async fn place(app: &App, token: &KeyToken, current: &TemplateRecord) -> Result<PlacedStart, StateError> {
    let drones = app.drone_list().await?;
    let local = app.store.local();
    let presence = DronePresence { now_ms: local.now_ms, has_closed: |id| app.closed_sessions.contains(id) };
    let placer =
        Placer { view: &local.view, drones: &drones, presence: &presence, own_term: None, may_wait: true };
    placer.place(&token.key, &token.template, current, &mut rand::rng())
}

/// Tries once to start the key. Returns the id of its backend, after this replica has applied the entry.
async fn start(app: &App, token: &KeyToken, placed: PlacedStart) -> Option<String> {
    let answer = starts::propose(app, placed.command(token.starter())).await.ok()?;
    app.store.wait_applied(answer.index, SEARCH_TIMEOUT).await.ok()?;
    match answer.outcome.reply() {
        Ok(Acquisition::Held { holder, .. }) => Some(holder.backend_id),
        _ => None,
    }
}

/// Decides the next step of a lookup. `awaited` are the backends whose starts it has waited for.
fn decide<R: ReadState>(
    view: &View<R>,
    now_ms: u64,
    question: Question,
    token: &KeyToken,
    awaited: &[String],
    proxy: &AskingProxy,
    names: &ClusterNames,
) -> Result<Next, StateError> {
    let nowhere = |reason| Ok(Next::Respond(Found::Route(Err(reason))));
    let by = token.starter();
    let template = catch_refusal(view.template_for(&token.key, &token.template, &by, now_ms))?;
    let (template, version) = match template {
        Ok(record) => (record.template, record.version),
        Err(refusal) => return nowhere(reason(&refusal)),
    };
    let Template { cluster, key_domain, allowed_origins, .. } = template;
    let is_keys = |host: HostRecord| host.key.as_name() == token.key.as_name();
    let mut domains = key_domain.into_iter().flat_map(|domain| names.key_domains(domain));
    let is_own_host = domains.any(|domain| host_name(&key_url::host(&token.key, &domain)) == question.host)
        || key_hosts::find(view, names, question.host)?.is_some_and(is_keys);
    // The proxy must serve the template's cluster or the running backend's. These differ if the template has
    // moved to another cluster.
    if !is_own_host || !(proxy.serves(&cluster) || is_held_in_cluster(view, &token.key, proxy)?) {
        return nowhere(NoRoute::WrongHost);
    }
    if question.verb == Verb::Check {
        let expires_in_ms = token.expires_at_ms.saturating_sub(now_ms);
        return Ok(Next::Respond(Found::Valid { user: token.user.clone(), expires_in_ms, allowed_origins }));
    }
    let may_start = question.verb == Verb::Start;
    // Read the key's holder before the `awaited` backends. In the other order, a backend that fails between
    // the two reads would leave the key free without its failure being counted.
    let prospect = catch_refusal(view.start_decision(&token.key, &token.template, &by, now_ms))?;
    let tried =
        awaited.iter().filter_map(|id| view.backend(id).transpose()).collect::<Result<Vec<_>, _>>()?;
    if may_start && let Some(reason) = gives_up(&tried, version) {
        return nowhere(reason);
    }
    let (holder, ttl_ms) = match prospect {
        Ok(StartDecision::Free(_)) | Err(Refusal::BacksOff { .. } | Refusal::Suspended) if !may_start => {
            return nowhere(NoRoute::Asleep);
        }
        Ok(StartDecision::Free(current)) if !proxy.serves(&current.template.cluster) => {
            return nowhere(NoRoute::WrongHost);
        }
        Ok(StartDecision::Free(current)) if !can_hold(proxy, &current.template) => {
            return Ok(Next::Respond(Found::CannotHold));
        }
        Ok(StartDecision::Free(_)) if starts::are_frozen(view, now_ms)? => {
            return nowhere(NoRoute::Frozen);
        }
        Ok(StartDecision::Free(current)) => {
            // Avoid the drones on which this template version failed to start. Make an exception if the key
            // can fall back to its previous template version, which may well start on those drones.
            let can_go_back = view.key_versions(&token.key)?.is_some_and(|it| it.setback.is_some());
            let failed = tried.iter().filter(|backend| has_failed(backend, version) && !can_go_back);
            let failed_on = failed.map(|backend| backend.drone.id).collect();
            return Ok(Next::Start { current: Box::new(current), failed_on });
        }
        Ok(StartDecision::Held(Acquisition::Held { holder, own_ttl_ms, .. })) => (holder, own_ttl_ms),
        Ok(StartDecision::Held(Acquisition::Leaving(holder))) => (holder, None),
        Err(Refusal::BacksOff { wait_ms: ..=BACK_OFF_AWAITED_MS_MAX, .. }) => {
            return Ok(Next::Pause(NoRoute::BacksOff));
        }
        Err(refusal) => return nowhere(reason(&refusal)),
    };
    if !proxy.serves(&holder.cluster) && !holder.is_waited_for {
        return nowhere(NoRoute::WrongHost);
    }
    let (BackendState::Ready { address }, false) = (holder.state, holder.is_waited_for) else {
        let is_ending = holder.is_waited_for || has_silent_drone(view, &holder.backend_id, now_ms)?;
        if is_ending && !may_start {
            return nowhere(NoRoute::Asleep);
        }
        return Ok(Next::Await(
            holder.backend_id,
            if is_ending { NoRoute::Ending } else { NoRoute::Starting },
        ));
    };
    // The backend's record may have been deleted since the holder was read.
    let Some(backend) = view.backend(&holder.backend_id)? else { return Ok(Next::Pause(NoRoute::Ending)) };
    let route = RouteInfo {
        backend_id: holder.backend_id.clone(),
        address,
        secret_token: token.secret.clone(),
        cluster: holder.cluster,
        user: token.user.clone(),
        user_data: (!question.token.is_empty()).then(|| Value::Object(token.auth.clone())),
        subdomain: None,
        ttl_ms,
        exact_host: true,
        save_token: save_token(&backend),
        saves_always: save_mode(&backend) == Some(SaveMode::Always),
        proxy_secret: proxy_secret::of(view, backend.token)?,
        allowed_origins,
        key_id: Some(holdfast_api::key_url::label(&backend.key)),
        holder: Some(TokenHolder {
            backend: holder.backend_id,
            user: token.user.clone(),
            issuer: token.issuer.as_deref().map(|digest| issuer_id(digest).to_owned()),
            issued_index: token.issued_index,
            is_key_url: true,
        }),
    };
    Ok(Next::Respond(Found::Route(Ok(Box::new(route)))))
}

fn is_held_in_cluster<R: ReadState>(
    view: &View<R>,
    key: &KeyConfig,
    proxy: &AskingProxy,
) -> Result<bool, StateError> {
    let held = view.key(key.as_name())?;
    let backend = held.as_ref().and_then(|held| held.backend_id()).map_or(Ok(None), |id| view.backend(id))?;
    Ok(backend.is_some_and(|backend| proxy.serves(&backend.cluster)))
}

fn can_hold(proxy: &AskingProxy, template: &Template) -> bool {
    template.launch.options().files.as_ref().is_none_or(|files| proxy.can_hold(files.save))
}

/// Returns the reason, if any, to give up a lookup that has waited for the backends in `tried`. Repeated
/// failed starts count only for the current template `version`, which may work even if a newer one fails.
fn gives_up(tried: &[BackendRecord], version: u64) -> Option<NoRoute> {
    let last = tried.last().filter(|last| last.state().status() == BackendStatus::Terminated)?;
    // The proxy treats `Exited` like a refused connection, and retries requests that are safe to retry.
    if last.was_ready() && last.ended_by_itself() {
        return Some(NoRoute::Exited);
    }
    let keeps_failing = has_failed(last, version) && last.never_ready() >= NEVER_READY_MAX;
    (keeps_failing || tried.len() >= STARTS_MAX).then_some(NoRoute::Failing)
}

/// Returns true if the backend ran `version` and failed by itself before it became ready.
fn has_failed(backend: &BackendRecord, version: u64) -> bool {
    backend.template_version() == Some(version)
        && backend.state().status() == BackendStatus::Terminated
        && !backend.was_interrupted()
        && !backend.was_ready()
}

fn has_silent_drone<R: ReadState>(view: &View<R>, backend: &str, now_ms: u64) -> Result<bool, StateError> {
    let drone = view.backend(backend)?.map_or(Ok(None), |backend| view.drone(backend.drone.id))?;
    Ok(drone.zip(view.demand()?).is_some_and(|(drone, demand)| demand.is_silent(&drone, now_ms)))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use holdfast_api::{TerminationKind, TerminationReason};
    use holdfast_state::backends::{BackendTemplate, StartRecord};

    const CURRENT: u64 = 7;
    const ON_TRIAL: u64 = 8;

    /// A backend that has exited by itself, after so many of its key that never became ready.
    fn exited(version: u64, last_status: BackendStatus, never_ready: u32) -> BackendRecord {
        let state = BackendState::Terminated {
            last_status,
            termination: None,
            reason: None,
            exit_code: Some(0),
            signal: None,
            message: None,
        };
        let start = StartRecord { never_ready, ..test_records::start(holdfast_api::StartCause::KeyUrl) };
        let template = BackendTemplate { name: "app".into(), version, has_urls: true, drains_until_ms: None };
        BackendRecord {
            history: vec![(1, state)],
            template: Some(template),
            start: Some(start),
            ..test_records::backend()
        }
    }

    #[test]
    fn a_question_gives_up_at_the_third_failure_in_a_row_unless_that_was_another_versions() {
        let after = |version, earlier| gives_up(&[exited(version, BackendStatus::Waiting, earlier)], CURRENT);
        assert_eq!([0, 1, 2].map(|earlier| after(CURRENT, earlier)), [None, None, Some(NoRoute::Failing)]);
        assert_eq!(after(ON_TRIAL, 2), None);
    }

    #[test]
    fn a_question_waits_for_only_a_few_starts_however_they_end() {
        let swept = BackendRecord {
            termination_asked: Some((TerminationKind::Soft, TerminationReason::Swept)),
            ..exited(ON_TRIAL, BackendStatus::Ready, 0)
        };
        for backend in [exited(ON_TRIAL, BackendStatus::Waiting, 0), swept] {
            let after = |starts| gives_up(&vec![backend.clone(); starts], CURRENT);
            assert_eq!([STARTS_MAX - 1, STARTS_MAX].map(after), [None, Some(NoRoute::Failing)]);
        }
        let job = exited(CURRENT, BackendStatus::Ready, 0);
        assert_eq!(gives_up(&[job], CURRENT), Some(NoRoute::Exited));
    }

    #[test]
    fn the_grace_for_a_drone_begins_again_after_one_was_connecting() {
        let mut search = Search::default();
        let begun = Instant::now();
        let passes =
            [(0, Shortage::Full), (2, Shortage::Connecting), (4, Shortage::Full), (5, Shortage::Full)];
        let gave_up = passes.map(|(at, shortage)| search.gives_up_on(&shortage, begun + NO_DRONE_GRACE * at));
        assert_eq!(gave_up, [false, false, false, true]);
    }
}
