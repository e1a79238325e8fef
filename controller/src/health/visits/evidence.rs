//! Finds the key, template and drone of each failure that a proxy reports, and whether its cause persists.

use crate::fleet::failed_visits::{FailingKey, KeyFault};
use crate::fleet::visited_keys::OwnedKey;
use crate::reach::printable;
use crate::secrets::key_url::KeyToken;
use holdfast_api::delivery::{BlockedPath, DeliveryFailure, DeliveryStep};
use holdfast_api::key_url::Question;
use holdfast_api::names::is_same_cluster;
use holdfast_api::{BackendState, BackendStatus, KeyConfig};
use holdfast_state::backends::{BackendReads, BackendRecord, DroneReads};
use holdfast_state::entry::catch_refusal;
use holdfast_state::hosts::HostReads;
use holdfast_state::kept::KeptReads;
use holdfast_state::proxies::ConnectedProxy;
use holdfast_state::starts::StartReads;
use holdfast_state::templates::KeyVersionReads;
use holdfast_state::templates::TemplateReads;
use holdfast_tables::{ReadState, StateError, View};
use std::collections::BTreeSet;

/// How long requests to a target must keep failing, with no success, before the failure is reported.
const LASTING_MS: u64 = 10_000;
/// How long after its last occurrence a request failure is reported, if the state cannot confirm its cause.
const RECENT_MS: u64 = 30_000;
/// A backend counts as stuck after this long in one state of its start.
const STARTING_MS_MAX: u64 = 5 * 60 * 1000;
/// A program counts as stuck if it is not ready after this long. Just below proxies' default timeout.
const WAITING_MS_MAX: u64 = 45_000;
const KEYS_MAX: usize = 512;

/// A proxy that cannot connect to a ready backend of a drone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SuspectPath {
    cluster: String,
    proxy: String,
    pub drone: String,
    pub drones_controller: u64,
}

impl SuspectPath {
    pub fn is(&self, path: &BlockedPath) -> bool {
        self.drone == path.drone && self.proxy == path.proxy && is_same_cluster(&self.cluster, &path.cluster)
    }
}

#[derive(Debug, Default)]
pub struct VisitEvidence {
    pub keys: Vec<FailingKey>,
    /// All keys with failed requests, including those whose failures are too brief or too old to report.
    pub unserved: BTreeSet<OwnedKey>,
    pub suspects: BTreeSet<SuspectPath>,
}

impl VisitEvidence {
    pub fn read<R: ReadState>(
        view: &View<R>,
        now_ms: u64,
        reports: &[(ConnectedProxy, Vec<DeliveryFailure>)],
    ) -> Result<Self, StateError> {
        let mut evidence = Self::default();
        for (proxy, failures) in reports {
            for failure in failures {
                match failure.step {
                    DeliveryStep::Route if failure.first_age_ms < LASTING_MS => {}
                    DeliveryStep::Route => evidence.add_route(view, now_ms, proxy, failure)?,
                    DeliveryStep::Connection | DeliveryStep::Response => {
                        evidence.add_backend(view, proxy, failure)?
                    }
                }
            }
        }
        evidence.keys.sort();
        evidence.keys.dedup();
        evidence.keys.sort_by_key(|key| key.fault);
        evidence.keys.truncate(KEYS_MAX);
        Ok(evidence)
    }

    fn add_route<R: ReadState>(
        &mut self,
        view: &View<R>,
        now_ms: u64,
        proxy: &ConnectedProxy,
        failure: &DeliveryFailure,
    ) -> Result<(), StateError> {
        let Some((key, template)) = key_and_template(view, now_ms, &failure.target)? else { return Ok(()) };
        let Some(current) = view.template(&template)? else { return Ok(()) };
        if !is_same_cluster(&current.template.cluster, &proxy.cluster)
            || view.key_rules(key.as_name())?.is_suspended
        {
            return Ok(());
        }
        let backends = Vec::from_iter(view.backends_of_key(&key, 2)?.into_iter().map(|(_, backend)| backend));
        let version = view.pin_of(&key)?.map_or(current.version, |(_, pin)| pin.version);
        if let Some((fault, cause)) = why_no_route(failure, &backends, version, now_ms) {
            let KeyConfig { namespace, name, .. } = key;
            self.unserved.insert((namespace.clone(), name.clone()));
            self.keys.push(FailingKey { namespace, name, fault, template: Some(template), cause });
        }
        Ok(())
    }

    fn add_backend<R: ReadState>(
        &mut self,
        view: &View<R>,
        proxy: &ConnectedProxy,
        failure: &DeliveryFailure,
    ) -> Result<(), StateError> {
        let Some(backend) = view.backend(&failure.target)? else { return Ok(()) };
        let Some(cause) = why_not_served(failure, &backend) else { return Ok(()) };
        if !is_same_cluster(&backend.cluster, &proxy.cluster) {
            return Ok(());
        }
        self.unserved.insert((backend.key.namespace.clone(), backend.key.name.clone()));
        if failure.step == DeliveryStep::Connection
            && failure.first_age_ms >= LASTING_MS
            && let Some(drone) = view.drone(backend.drone.id)?
        {
            self.suspects.insert(SuspectPath {
                cluster: drone.cluster,
                proxy: proxy.name.clone(),
                drone: drone.name,
                drones_controller: drone.session.controller,
            });
        }
        if keeps_recurring(failure) {
            self.keys.push(FailingKey {
                template: backend.template_name().map(str::to_owned),
                cause,
                namespace: backend.key.namespace,
                name: backend.key.name,
                fault: KeyFault::NotServing,
            });
        }
        Ok(())
    }
}

/// Resolves a proxy's route `question` to a key and template, if it has a valid token or a public host.
fn key_and_template<R: ReadState>(
    view: &View<R>,
    now_ms: u64,
    question: &str,
) -> Result<Option<(KeyConfig, String)>, StateError> {
    let Some(question) = Question::parse(question) else { return Ok(None) };
    if question.token.is_empty() {
        return Ok(view
            .host(question.host)?
            .filter(|host| host.is_public)
            .map(|host| (host.key, host.template)));
    }
    let token = view.cluster()?.and_then(|cluster| KeyToken::read(&cluster.token_secret, question.token));
    let Some(token) = token else { return Ok(None) };
    let template = catch_refusal(view.template_for(&token.key, &token.template, &token.starter(), now_ms))?;
    Ok(template.is_ok().then_some((token.key, token.template)))
}

fn keeps_recurring(failure: &DeliveryFailure) -> bool {
    failure.last_age_ms < RECENT_MS && failure.first_age_ms.saturating_sub(failure.last_age_ms) >= LASTING_MS
}

fn on_drone(backend: &BackendRecord, cause: &str) -> String {
    format!("on {}: {}", backend.drone.name, printable(cause))
}

/// Returns why a backend failed requests, or `None` for a deploy, idle stop, failover or clean exit. Failed
/// connections to an ended backend are ignored, since the proxy would keep reporting them even after requests
/// to the key's next backend succeed.
fn why_not_served(failure: &DeliveryFailure, backend: &BackendRecord) -> Option<String> {
    if failure.step == DeliveryStep::Response && backend.has_failed() {
        return Some(on_drone(backend, &backend.cause_of_end()));
    }
    (!backend.is_waited_for()).then(|| on_drone(backend, &failure.cause))
}

/// Returns why a key has no route, or `None` if it recovered or is in a normal start, deploy or failover.
/// `backends` are its last two, newest first. `version` is the template version that it should run.
fn why_no_route(
    failure: &DeliveryFailure,
    backends: &[BackendRecord],
    version: u64,
    now_ms: u64,
) -> Option<(KeyFault, String)> {
    let failed_at_ms = now_ms.saturating_sub(failure.last_age_ms);
    let until_failure_ms = |(at_ms, _): &(u64, BackendState)| failed_at_ms.saturating_sub(*at_ms);
    let ended = match backends.first() {
        Some(holder) if holder.state().status() != BackendStatus::Terminated => {
            if holder.was_ready() {
                return None;
            }
            let waiting = holder.history.iter().find(|(_, state)| state.status() == BackendStatus::Waiting);
            if waiting.map_or(0, until_failure_ms) > WAITING_MS_MAX
                || now_ms.saturating_sub(holder.history.last()?.0) > STARTING_MS_MAX
            {
                return Some((KeyFault::NotReady, on_drone(holder, &failure.cause)));
            }
            backends.get(1)?
        }
        _ if failure.is_unplaced => {
            return keeps_recurring(failure).then(|| (KeyFault::Unplaced, failure.cause.clone()));
        }
        Some(last) if last.ended_by_itself() || until_failure_ms(last.history.last()?) < LASTING_MS => last,
        // No recent backend explains the failures, so report that none was started. The proxy has no better
        // cause, since visitors gave up before it could learn one.
        _ => {
            return keeps_recurring(failure)
                .then(|| (KeyFault::Unplaced, "no backend is started".to_owned()));
        }
    };
    if !ended.has_failed() || ended.template_version() != Some(version) {
        return None;
    }
    let has_exited = matches!(ended.state(), BackendState::Terminated { exit_code: Some(_), .. });
    let fault = if ended.start_succeeded() {
        keeps_recurring(failure).then_some(KeyFault::NotServing)?
    } else if has_exited || ended.last_address().is_some() {
        KeyFault::NotReady
    } else {
        KeyFault::NotRun
    };
    Some((fault, on_drone(ended, &ended.cause_of_end())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use KeyFault::{NotReady, NotRun, NotServing};
    use holdfast_api::{TerminationKind, TerminationReason};
    use holdfast_state::backends::BackendTemplate;

    const VERSION: u64 = 7;

    fn failure() -> DeliveryFailure {
        DeliveryFailure {
            step: DeliveryStep::Route,
            target: String::new(),
            cause: String::new(),
            is_unplaced: false,
            first_age_ms: 60_000,
            last_age_ms: 0,
        }
    }

    fn backend(state: BackendState) -> BackendRecord {
        let template =
            BackendTemplate { name: "app".into(), version: VERSION, has_urls: true, drains_until_ms: None };
        BackendRecord { history: vec![(0, state)], template: Some(template), ..test_records::backend() }
    }

    fn ended(last_status: BackendStatus, exit_code: Option<i32>) -> BackendRecord {
        backend(BackendState::Terminated {
            last_status,
            termination: None,
            reason: None,
            exit_code,
            signal: None,
            message: None,
        })
    }

    #[test]
    fn a_failover_a_slow_start_and_a_recovery_are_no_faults() {
        let failed = || ended(BackendStatus::Waiting, Some(1));
        let starting = || backend(BackendState::Scheduled);
        let lost = || backend(BackendState::lost(BackendStatus::Ready));
        let ready = backend(BackendState::Ready { address: ([127, 0, 0, 1], 1).into() });
        for (backends, fault) in [
            (vec![starting()], None),
            (vec![lost()], None),
            (vec![starting(), lost()], None),
            (vec![ready, failed()], None),
            (vec![failed()], Some(NotReady)),
            (vec![starting(), failed()], Some(NotReady)),
            (vec![ended(BackendStatus::Loading, None)], Some(NotRun)),
            (vec![ended(BackendStatus::Ready, Some(1))], Some(NotServing)),
            (vec![ended(BackendStatus::Ready, Some(0))], None),
        ] {
            let found = why_no_route(&failure(), &backends, VERSION, 1_000);
            assert_eq!(found.map(|(fault, _)| fault), fault, "{backends:?}");
        }
        assert_eq!(why_no_route(&failure(), &[failed()], VERSION + 1, 0), None, "a deploy may have fixed it");
        assert!(why_no_route(&failure(), &[starting()], VERSION, STARTING_MS_MAX + 1).is_some());
    }

    #[test]
    fn a_program_that_stays_unready_and_a_key_that_stays_free_are_faults() {
        let waiting = backend(BackendState::Waiting { address: ([127, 0, 0, 1], 1).into() });
        let lost = backend(BackendState::lost(BackendStatus::Ready));
        for (last, fault) in [(waiting, NotReady), (lost, KeyFault::Unplaced)] {
            let backends = [last];
            let at =
                |now_ms: u64| why_no_route(&failure(), &backends, VERSION, now_ms).map(|(fault, _)| fault);
            assert_eq!([5_000, 50_000].map(at), [None, Some(fault)]);
        }
    }

    #[test]
    fn a_crash_after_readiness_is_a_fault_and_a_clean_exit_or_an_idle_stop_is_not() {
        let why = |step, backend| why_not_served(&DeliveryFailure { step, ..failure() }, &backend);
        let exited = |code| ended(BackendStatus::Ready, Some(code));
        let asked = Some((TerminationKind::Soft, TerminationReason::Swept));
        assert!(why(DeliveryStep::Response, exited(1)).unwrap().ends_with("exit code 1"));
        assert_eq!(why(DeliveryStep::Response, exited(0)), None);
        assert_eq!(
            why(DeliveryStep::Response, BackendRecord { termination_asked: asked, ..exited(1) }),
            None
        );
        assert_eq!(why(DeliveryStep::Connection, exited(1)), None);
    }

    #[test]
    fn the_lack_of_a_drone_counts_only_while_it_recurs() {
        let counts = |(first_age_ms, last_age_ms)| {
            let failure = DeliveryFailure { is_unplaced: true, first_age_ms, last_age_ms, ..failure() };
            why_no_route(&failure, &[], VERSION, 0).is_some()
        };
        assert_eq!([(12_000, 0), (12_000, 9_000), (90_000, RECENT_MS)].map(counts), [true, false, false]);
    }
}
