//! Explains to operators why a key is not running.

use crate::drones::schedule::{DroneList, DronePresence};
use crate::drones::shortage::Shortage;
use crate::files::status::why_unavailable;
use crate::starts::{Placer, are_frozen};
use holdfast_api::alarms::rfc3339;
use holdfast_api::files::PinnedKey;
use holdfast_api::{BackendStatus, KeyConfig};
use holdfast_state::alarms::AlarmReads;
use holdfast_state::backends::{BackendReads, BackendRecord, DroneReads, Presence};
use holdfast_state::entry::{Refusal, catch_refusal};
use holdfast_state::kept::KeptReads;
use holdfast_state::starts::{StartDecision, StartReads, Starter};
use holdfast_state::templates;
use holdfast_tables::{ReadState, StateError, View};

/// Returns a phrase that completes "the key is", or `None` for a lock or a ready backend on a live drone.
pub fn why_not_running<R: ReadState>(
    view: &View<R>,
    drones: &DroneList,
    now_ms: u64,
    key: &KeyConfig,
) -> Result<Option<String>, StateError> {
    let Some(held) = view.held_key(key, now_ms)? else {
        return why_free(view, drones, now_ms, key).map(Some);
    };
    let Some(id) = held.backend_id() else { return Ok(None) };
    let Some(backend) = view.backend(id)? else { return Ok(None) };
    let silent_ms = view.drone(backend.drone.id)?.zip(view.demand()?).and_then(|(drone, demand)| {
        demand.is_silent(&drone, now_ms).then(|| now_ms.saturating_sub(drone.heard_at_ms()))
    });
    Ok(why_not_ready(id, &backend, silent_ms, held.expires_at_ms - now_ms))
}

pub fn shown_pin(pinned: templates::PinnedKey) -> PinnedKey {
    let setback = pinned.setback;
    PinnedKey {
        key: pinned.key,
        version: pinned.version,
        ahead: pinned.is_ahead,
        failed_version: setback.as_ref().map(|it| it.version),
        cause: setback.as_ref().map(|it| it.cause.clone()),
        backend: setback.and_then(|it| it.backend_id),
    }
}

/// Returns how many of the key's latest backends in a row were short-lived.
pub fn crashes<R: ReadState>(view: &View<R>, now_ms: u64, key: &KeyConfig) -> Result<u32, StateError> {
    Ok(view.last_backend(key)?.map_or(0, |(_, last)| last.crashes(now_ms)))
}

fn why_not_ready(id: &str, backend: &BackendRecord, silent_ms: Option<u64>, left_ms: u64) -> Option<String> {
    let (drone, status) = (&backend.drone.name, backend.state().status());
    let expiry = format!("the key expires in {} s", left_ms.div_ceil(1000));
    Some(match silent_ms {
        Some(ms) => {
            format!("unreachable: {drone}, which has {id}, has been silent for {} s; {expiry}", ms / 1000)
        }
        None if backend.drone.presence != Presence::Expected => {
            format!("unreachable: {drone} has not confirmed that it runs {id}; {expiry}")
        }
        None if backend.is_ending() => format!("terminating: {id} is ending on {drone}"),
        None if status == BackendStatus::Ready => return None,
        None => format!("starting: {id} is {status} on {drone}"),
    })
}

fn why_free<R: ReadState>(
    view: &View<R>,
    drones: &DroneList,
    now_ms: u64,
    key: &KeyConfig,
) -> Result<String, StateError> {
    let rules = view.key_rules(key.as_name())?;
    if rules.is_suspended {
        return Ok("suspended until `holdfast keys allow-renewal`".to_owned());
    }
    if let Some(by) = view.successors()?.superseded_by {
        return Ok(format!("frozen, because cluster {by} goes on in place of this one"));
    }
    if are_frozen(view, now_ms)? {
        return Ok(match view.quarantine_left_ms(now_ms)? {
            Some(ms) => format!("frozen for {} s more, because the cluster was restored", ms.div_ceil(1000)),
            None => "frozen, because the controllers' checksums differ".to_owned(),
        });
    }
    let is_kept = rules.keep.is_some();
    // A key without a keep-running rule will most likely be started from the same template as last time.
    let (template, tag) = match rules.keep {
        Some(keep) => (Some(keep.template), keep.tag),
        None => {
            let last = view.last_backend(key)?.and_then(|(_, last)| last.template);
            (last.map(|from| from.name), String::new())
        }
    };
    let key = KeyConfig { tag, ..key.clone() };
    let refusal = match template {
        None => why_unavailable(view, &key, now_ms)?.or(view.backoff_refusal(&key, now_ms)?),
        Some(name) => {
            let by = Starter::Connect { is_generated: false };
            match catch_refusal(view.start_decision(&key, &name, &by, now_ms))? {
                Ok(StartDecision::Free(record)) => {
                    let presence = DronePresence { now_ms, has_closed: |_| false };
                    let placer =
                        Placer { view, drones, presence: &presence, own_term: None, may_wait: false };
                    match placer.place(&key, &name, &record, &mut rand::rng())?.shortage {
                        Some(Shortage::Files { cause, is_brief }) => {
                            Some(Refusal::FilesUnavailable { cause, is_brief })
                        }
                        Some(Shortage::FilesNotAsked) => Some(Refusal::FilesNotAsked),
                        Some(Shortage::ForeignFiles) => is_kept.then_some(Refusal::ForeignFiles),
                        Some(shortage) => return Ok(format!("waiting for a drone: {shortage}")),
                        None => None,
                    }
                }
                Ok(StartDecision::Held(_)) => None,
                Err(refusal) => Some(refusal),
            }
        }
    };
    if let Some(alarm) = view.unsaved_alarm(key.as_name())?
        && !is_kept
    {
        let waited_s = now_ms.saturating_sub(alarm.since_ms) / 1000;
        return Ok(format!(
            "free, and has waited for {waited_s} s for a save of its files; if they are lost, its alarm of {} rings again; \
             see `holdfast files show`",
            rfc3339(alarm.at_ms)
        ));
    }
    Ok(match refusal {
        Some(Refusal::BacksOff { wait_ms, failed_starts, cause }) => {
            format!(
                "backing off for {} s after failure {failed_starts} in a row: {cause}",
                wait_ms.div_ceil(1000)
            )
        }
        Some(Refusal::FilesUnavailable { cause, .. }) => format!("waiting for its files: {cause}"),
        Some(refusal @ (Refusal::FilesNotAsked | Refusal::ForeignFiles)) => {
            format!("not started, because {refusal}")
        }
        Some(Refusal::NoSuchTemplate(_)) if is_kept => {
            "not started, because its template does not serve its namespace".to_owned()
        }
        _ if is_kept => "free, and due to be started".to_owned(),
        _ => match view.alarm(key.as_name())? {
            Some(alarm) => format!("free until its alarm at {}, or a request", rfc3339(alarm.at_ms)),
            None => "free until a request asks for it".to_owned(),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use holdfast_api::{BackendState, TerminationKind, TerminationReason};

    #[test]
    fn a_held_key_is_starting_only_while_its_backend_is() {
        let mut backend = test_records::backend();
        backend.drone.name = "dr-a".into();
        let why = |backend: &BackendRecord, silent_ms| why_not_ready("b", backend, silent_ms, 41_001);
        assert_eq!(why(&backend, None).unwrap(), "starting: b is scheduled on dr-a");
        let silent = "unreachable: dr-a, which has b, has been silent for 12 s; the key expires in 42 s";
        assert_eq!(why(&backend, Some(12_000)).unwrap(), silent);
        backend.history.push((1, BackendState::Ready { address: "127.0.0.1:1".parse().unwrap() }));
        assert_eq!(why(&backend, None), None);
        assert_eq!(why(&backend, Some(12_000)).unwrap(), silent);
        backend.termination_asked = Some((TerminationKind::Soft, TerminationReason::External));
        assert_eq!(why(&backend, None).unwrap(), "terminating: b is ending on dr-a");
        backend.drone.presence = Presence::Leaving;
        assert!(why(&backend, None).unwrap().starts_with("unreachable: dr-a has not confirmed"));
    }
}
