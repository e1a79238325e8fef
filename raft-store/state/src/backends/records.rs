//! The records of a backend and of its subdomain. Times (`…_at_ms`) are cluster time.

use super::limits::{BACK_OFF_MS_MAX, BACK_OFF_MS_MIN, KEEP_ALIVE_COVERS_MS, START_FAILS_MS};
use super::placement_record::StartRecord;
use crate::entry::Refusal;
use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::codec::OneVersion;
use holdfast_types::backoff::Backoff;
use holdfast_types::files::SaveId;
use holdfast_types::{BackendState, BackendStatus, KeyConfig, TerminationKind, TerminationReason};
use std::net::SocketAddr;

appended_field!(
    BackendRecord,
    ttl_ms: Option<u64>,
    template: Option<BackendTemplate>,
    start: Option<StartRecord>,
    alarm_sequence: Option<u64>,
    ended_alarm_ms: Option<u64>,
    code: Option<SaveId>,
    is_tenants_program: bool
);

impl OneVersion for SubdomainRecord {}

/// Whether a drone has a backend that has not ended, as far as the controllers know. No value frees a key: only a `terminated`
/// report or the expiry does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum Presence {
    /// The drone has it, or its spawn is still to be delivered.
    #[default]
    Expected,
    /// Only with a Plane drone: the spawn was not acknowledged and is not sent again. A connect waits until the key is free.
    /// A report of a living state shows that the backend runs after all.
    Doubtful,
    /// The drone did not list it and does not get its spawn again, or it has ended but a Plane drone may start it again. Its
    /// key is not renewed, a connect waits until the key is free, and a report of a living state is answered by an order to
    /// kill it.
    Leaving,
}

/// `backends/{id}`: a backend that lives or has terminated lately.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendRecord {
    pub key: KeyConfig,
    pub cluster: String,
    pub drone: BackendDrone,
    /// The caller chose the backend's id.
    pub id_supplied: bool,
    pub token: u64,
    /// Every state with the time at which it was recorded, oldest first. The status rises with each, so there are at most
    /// eight.
    pub history: Vec<(u64, BackendState)>,
    /// The hardest end that was asked for.
    pub termination_asked: Option<(TerminationKind, TerminationReason)>,
    /// The end was asked for only because `activity` showed the backend idle. The drone ignores the order if it has seen a
    /// connection since, and then its next notice takes the order back.
    pub ends_as_idle: bool,
    pub limits: BackendLimits,
    pub access: BackendAccess,
    /// Log index and sub-number of the latest `Terminate` action, which may have been received and deleted since. (Those of
    /// the `Spawn` are `(token, 0)`.)
    pub terminate_action: Option<(u64, u32)>,
    /// What is known of its connections. `None` without `max_idle_seconds`.
    pub activity: Option<ActivityRecord>,
    /// The time under which `backend_ends` has it: [`Self::ends_at_ms`] at the last write.
    pub end_indexed_at_ms: Option<u64>,
    /// How many backends of the key have [failed to start](Self::failed_to_start) in a row, up to this one. It counts itself
    /// once it has ended.
    pub failed_starts: u32,
    /// The ttl of its key, for life; `None` if the key has the cluster's timeline.
    pub ttl_ms: Option<u64>,
    pub template: Option<BackendTemplate>,
    /// `None` if it was scheduled below format level 3.
    pub start: Option<StartRecord>,
    /// The number of its last change of its key's alarm.
    pub alarm_sequence: Option<u64>,
    /// The time of the alarm that started the backend, once the backend has moved or deleted that alarm.
    /// Recorded only for a backend with files.
    pub ended_alarm_ms: Option<u64>,
    /// The save of its template's code, which stays pinned until the backend has terminated.
    pub code: Option<SaveId>,
    /// A tenant has started it without a template. Recorded only for a backend with files.
    pub is_tenants_program: bool,
}

/// The drone that a backend was given to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendDrone {
    pub id: i32,
    pub presence: Presence,
    pub name: String,
    /// Data directory of the drone at the acquisition; `None` for a Plane drone. Only a drone that runs on the same one can
    /// say that the backend has ended.
    pub data_id: Option<String>,
    /// The spawn was sent to a Plane drone more than once, so two processes may have been started. A `terminated` report
    /// does not free the key.
    pub spawn_repeated: bool,
}

/// The time limits that the caller set for a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendLimits {
    /// When its lifetime is over.
    pub lifetime_ends_at_ms: Option<u64>,
    /// The backend ends after this time without a connection.
    pub max_idle_seconds: Option<u32>,
}

/// Which requests a proxy lets through to a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendAccess {
    /// One token for all connections, instead of one for each.
    pub static_token: Option<String>,
    /// Shows the backend that a request came through a proxy.
    pub secret_token: String,
    pub subdomain: Option<String>,
    /// Users whose tokens were revoked, oldest first; at most [`crate::backends::REVOKED_USERS_MAX`] and
    /// [`Revocation::EVERY_USER`].
    pub revocations: Vec<Revocation>,
}

impl BackendAccess {
    /// Whether the tokens of a user that were issued at that log index are revoked.
    pub fn is_revoked(&self, user: &str, issued_index: u64) -> bool {
        self.revocations.iter().any(|revocation| {
            issued_index < revocation.index
                && (revocation.user == user || revocation.user == Revocation::EVERY_USER)
        })
    }
}

impl BackendRecord {
    /// The latest state.
    pub fn state(&self) -> &BackendState {
        self.history.last().map_or(&BackendState::Scheduled, |(_, state)| state)
    }

    /// The address that it has or had, if it was ever started.
    pub fn last_address(&self) -> Option<SocketAddr> {
        self.history.iter().rev().find_map(|(_, state)| state.address())
    }

    /// Whether what its drone keeps under its id can only be its own output.
    ///
    /// A drone keeps output for longer than the controllers remember a generated id, so a caller can supply the id of another
    /// tenant's backend. No drone starts a backend whose id has a directory or a container, so a start proves that there was none.
    pub fn owns_output(&self) -> bool {
        !self.id_supplied
            || self.last_address().is_some()
            || matches!(self.state(), BackendState::Terminated { exit_code: Some(_), .. })
    }

    /// The name of the template that it was started from.
    pub fn template_name(&self) -> Option<&str> {
        self.template.as_ref().map(|template| template.name.as_str())
    }

    /// When it was scheduled.
    pub fn scheduled_at_ms(&self) -> u64 {
        self.history.first().map_or(0, |(at_ms, _)| *at_ms)
    }

    /// Whether an operator or the loss of its drone has ended it, which says nothing about its program.
    pub fn was_interrupted(&self) -> bool {
        use TerminationReason::{External, KeyExpired, Lost};
        matches!(self.termination_asked, Some((_, External)))
            || matches!(
                self.state(),
                BackendState::Terminated { reason: Some(External | KeyExpired | Lost), .. }
            )
    }

    /// When its end must be enforced by time alone. `None` if it has no such limit or is ending already, unless as idle,
    /// which may be taken back, or unless its drone has not been told yet.
    pub fn ends_at_ms(&self) -> Option<u64> {
        if let Some(at_ms) = self.template.as_ref().and_then(|template| template.drains_until_ms) {
            return (self.state().status() < BackendStatus::Terminating).then_some(at_ms);
        }
        let limits = [self.limits.lifetime_ends_at_ms, self.unused_until_ms()];
        let at_ms = limits.into_iter().flatten().min()?;
        (self.ends_as_idle || !self.is_ending()).then_some(at_ms)
    }

    /// When a backend of one of Plane's drones reaches its idle limit. Such a drone sees no connections, so only proxies say
    /// that the backend is in use. Our own drones end idle backends by their notices (`drones/time_limits.rs`).
    fn unused_until_ms(&self) -> Option<u64> {
        if self.drone.data_id.is_some() {
            return None;
        }
        let limit_ms = u64::from(self.limits.max_idle_seconds?) * 1000;
        let ready_at_ms = self.ready_at_ms()?;
        let kept_alive_at_ms = self.activity.as_ref().and_then(|activity| activity.kept_alive_at_ms);
        Some(match kept_alive_at_ms {
            Some(at_ms) => at_ms.saturating_add(limit_ms.max(KEEP_ALIVE_COVERS_MS)),
            None => ready_at_ms.saturating_add(limit_ms),
        })
    }

    /// Whether the next one would probably fail too, so that its key backs off: it has ended by itself with an error very soon,
    /// or without ever being ready.
    pub fn failed_to_start(&self) -> bool {
        if self.start.is_some() && self.has_failed() && !self.was_ready() && !self.exited_cleanly() {
            return true;
        }
        let (Some((scheduled_at_ms, _)), Some((ended_at_ms, state))) =
            (self.history.first(), self.history.last())
        else {
            return false;
        };
        let is_error = match state {
            BackendState::Terminated { termination: None, reason: None, exit_code, .. } => {
                exit_code.is_some_and(|code| code != 0)
            }
            BackendState::Terminated { termination: None, reason, .. } => {
                *reason == Some(TerminationReason::InternalError)
            }
            _ => false,
        };
        is_error
            && self.termination_asked.is_none()
            && ended_at_ms.saturating_sub(*scheduled_at_ms) < START_FAILS_MS
    }

    /// Why no backend of its key can be started now, after this one has failed to start.
    pub fn backs_off(&self, id: &str, now_ms: u64) -> Option<Refusal> {
        let back_off_ms = back_off_ms(self.failed_starts.checked_sub(2)?);
        let (ended_at_ms, _) = self.history.last()?;
        let wait_ms = ended_at_ms.saturating_add(back_off_ms).checked_sub(now_ms).filter(|ms| *ms > 0)?;
        Some(Refusal::BacksOff { wait_ms, failed_starts: self.failed_starts, cause: self.failure(id) })
    }

    /// Why it has ended, with the command that shows its output. `id` is its own.
    pub fn failure(&self, id: &str) -> String {
        format!("{}; see `holdfast backends logs {id}`", self.cause_of_end())
    }

    /// When it was given up, if its end was never observed.
    pub fn lost_at_ms(&self) -> Option<u64> {
        match self.history.last()? {
            (at_ms, BackendState::Terminated { reason: Some(TerminationReason::Lost), .. }) => Some(*at_ms),
            _ => None,
        }
    }

    /// Why it has ended, for people.
    pub fn cause_of_end(&self) -> String {
        match self.state() {
            BackendState::Terminated { message: Some(message), .. } => message.clone(),
            BackendState::Terminated { signal: Some(signal), .. } => format!("signal {signal} ended it"),
            BackendState::Terminated { exit_code: Some(code), .. } => format!("exit code {code}"),
            BackendState::Terminated { reason: Some(TerminationReason::Lost), .. } => {
                "its drone was lost".to_owned()
            }
            _ if self.was_ready() => "its exit code is not known".to_owned(),
            _ => "its drone could not run it".to_owned(),
        }
    }

    /// Whether its end was asked for or has begun.
    pub fn is_ending(&self) -> bool {
        self.termination_asked.is_some() || self.state().status() >= BackendStatus::Terminating
    }

    /// Whether a connect waits until its key is free, instead of getting this backend.
    pub fn is_waited_for(&self) -> bool {
        self.drone.presence != Presence::Expected || self.is_ending()
    }
}

/// The tokens that a user had for a backend are revoked.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Revocation {
    pub user: String,
    /// Log index of the revocation. Tokens that were issued later are valid.
    pub index: u64,
    pub at_ms: u64,
}

impl Revocation {
    /// The user of a revocation that replaces evicted older ones. No real user has a control character.
    pub const EVERY_USER: &str = "\0";
}

/// `supplied_ids/{subdomain}.{host}`: the namespace that a subdomain belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SubdomainRecord {
    pub namespace: String,
    /// Fencing token of the first backend that had it.
    pub first_token: u64,
    /// Whether a caller that may use only that namespace has started a backend with it.
    pub is_confined: bool,
    /// How many records of backends have it.
    pub backends: u64,
    /// The time under which `supplied_ends` has it, while no backend does.
    pub forget_at_ms: Option<u64>,
}

/// The last activity notice about a backend, and what proxies said.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ActivityRecord {
    /// Incarnation of the drone that sent the notice; empty before the first. Notices of different incarnations have no order.
    pub incarnation: String,
    /// Grows within the incarnation. An older notice that arrives late is ignored.
    pub activity_id: i64,
    /// `None` while the drone sees connections, and before its first notice.
    pub idle_since_ms: Option<u64>,
    /// When a proxy last said that the backend is in use.
    pub kept_alive_at_ms: Option<u64>,
}

/// The template that a backend was started from.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct BackendTemplate {
    pub name: String,
    pub version: u64,
    /// Whether that version has a `key_domain`, or its key had a host name at the start.
    pub has_urls: bool,
    /// When its drone gets the soft end that was requested ([`crate::backends::DRAIN_REQUESTS_MS`]).
    pub drains_until_ms: Option<u64>,
}

/// How long a key backs off once the shortest pause was doubled so often.
pub(crate) fn back_off_ms(doublings: u32) -> u64 {
    Backoff::from_ms(BACK_OFF_MS_MIN, BACK_OFF_MS_MAX).pause(doublings).as_millis() as u64
}
